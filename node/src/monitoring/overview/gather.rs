//! Asks the members for their status when somebody looks. However many look, one round runs at a time.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{self, StreamExt};
use potluck_proto::id::{NodeId, VaultId};
use potluck_proto::planner::Room;
use potluck_proto::shares::Shares;
use potluck_proto::verdict::{Answer, ClusterJudgement, Verdict};
use potluck_proto::wire::{self, StatusReply, reply, request};
use prost::Message;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::membership::View;
use crate::monitoring::Monitor;
use crate::monitoring::overview::{Gathered, MemberWork};

/// The shortest time from one round's start to the next.
const PAUSE: Duration = Duration::from_secs(1);

/// A look at an older overview starts a round.
const RENEWED: Duration = Duration::from_secs(3);

/// A look at an older overview waits for that round. A page that refreshes every five seconds does not wait.
const CURRENT: Duration = Duration::from_secs(7);

/// An older overview gives no verdict.
const EXPIRED: Duration = Duration::from_secs(12);

/// The time that one member has to answer, and all of them together.
const ASK_DEADLINE: Duration = Duration::from_secs(3);
const ROUND_DEADLINE: Duration = Duration::from_secs(6);

/// The longest wait for a round. Prometheus gives a scrape ten seconds.
const WAIT: Duration = Duration::from_secs(8);

const ASKED_AT_ONCE: usize = 128;

/// A node that has run for less may not have found all members that are up, so it asks the others too.
const SETTLING: Duration = Duration::from_secs(30);

/// A longer reply counts as silence. Lists of nodes add the second figure for each known node.
const REPLY_BYTES: usize = 256_000;
const REPLY_BYTES_A_NODE: usize = 256;

/// After a longer pause between two rounds, a member may have come and gone unseen.
const UNBROKEN_MS: u64 = 120_000;

/// What members said before, which still matters while they are silent.
#[derive(Default)]
struct Memory {
    narrowest: BTreeMap<NodeId, u32>,
    pages: BTreeMap<NodeId, SocketAddr>,
    backed_up_ms: BTreeMap<VaultId, u64>,
    away_since_ms: BTreeMap<NodeId, u64>,
    /// The time of the last round, in milliseconds since 1970.
    heard_ms: u64,
}

impl Monitor {
    /// Waits until the overview is current, for at most eight seconds. A request awaits this before it calls
    /// [`Monitor::verdict_json`], [`Monitor::cluster_json`], [`Monitor::cluster_metrics`] or [`Monitor::discovery_json`].
    /// Without it, the first look after a pause gets the answer "unknown".
    pub async fn await_overview(&self) {
        let mut gathered = self.overview.gathered.subscribe();
        if !self.overview_holds(CURRENT) {
            self.overview.gather_wanted.notify_one();
            let _ = timeout(WAIT, gathered.changed()).await;
        }
    }

    /// Whether the overview can be served without a new round, if it may be so `old`.
    fn overview_holds(&self, old: Duration) -> bool {
        let Some(last) = self.overview.gathered.borrow().clone() else { return false };
        let lasts = match (last.overview.verdict.answer, last.overview.verdict.may_fail) {
            // It says that nothing is stored.
            (Answer::Yes, None) if self.store.usage().shards > 0 => Duration::ZERO,
            (_, Some(_)) if last.view.up == self.membership.view().up => old,
            _ => PAUSE,
        };
        last.at.elapsed() < lasts
    }

    /// The latest overview, without its verdict if that has expired. Starts a round if one is due.
    pub(super) fn look(&self) -> Arc<Gathered> {
        if !self.overview_holds(RENEWED) {
            self.overview.gather_wanted.notify_one();
        }
        let last = self.overview.gathered.borrow().clone();
        let mut old = match last {
            Some(last) if last.at.elapsed() < EXPIRED => return last,
            Some(last) => Arc::unwrap_or_clone(last),
            None => Memory::default().judge(self.membership.view(), &[], Instant::now() - self.ctx.uptime()),
        };
        old.overview.verdict = Verdict::pending("this node is asking the other machines");
        old.wording = None;
        old.by_vault.values_mut().for_each(|verdict| verdict.clone_from(&old.overview.verdict));
        old.overview.majority = self.membership.view().majority();
        Arc::new(old)
    }
}

/// Gathers on demand until `stop` is set.
pub async fn run(monitor: Arc<Monitor>, mut stop: watch::Receiver<bool>) {
    let mut memory = Memory::default();
    let rounds = async {
        loop {
            monitor.overview.gather_wanted.notified().await;
            if monitor.overview_holds(RENEWED) {
                continue;
            }
            let view = monitor.membership.view();
            let at = Instant::now();
            let replies = ask_all(&monitor, &view).await;
            memory.hear_of_backups(&view, &replies, monitor.ctx.now_ms());
            memory.hear_of_absences(view.table.members().map(|record| record.node()), &replies, monitor.ctx.now_ms());
            monitor.overview.gathered.send_replace(Some(Arc::new(memory.judge(view, &replies, at))));
            sleep_until(at + PAUSE).await;
        }
    };
    tokio::select! {
        biased;
        _ = stop.wait_for(|stop| *stop) => {}
        () = rounds => {}
    }
}

impl Memory {
    /// Any one node may have been off when a device told of its backup.
    fn hear_of_backups(&mut self, view: &View, replies: &[(NodeId, StatusReply)], now_ms: u64) {
        for last in replies.iter().flat_map(|(_, status)| &status.last_backups) {
            // A time in the future would count as new in every round.
            let vault = VaultId::from_slice(&last.vault).filter(|it| view.table.vault(it).is_some());
            if let Some(vault) = vault.filter(|_| last.made_ms <= now_ms) {
                let known = self.backed_up_ms.entry(vault).or_default();
                *known = last.made_ms.max(*known);
            }
        }
    }

    /// An absence began when a round first missed the member, or earlier if most of the others say so.
    fn hear_of_absences(
        &mut self,
        members: impl Iterator<Item = NodeId>,
        replies: &[(NodeId, StatusReply)],
        now_ms: u64,
    ) {
        let mut told: BTreeMap<NodeId, Vec<u64>> = BTreeMap::new();
        for absence in replies.iter().flat_map(|(_, status)| &status.absences) {
            if let Some(node) = NodeId::from_slice(&absence.node) {
                told.entry(node).or_default().push(absence.ms);
            }
        }
        let is_unbroken = now_ms.abs_diff(self.heard_ms) < UNBROKEN_MS;
        let since_ms = |node: NodeId| {
            let mut lengths_ms = told.remove(&node).unwrap_or_default();
            lengths_ms.sort_unstable_by_key(|ms| Reverse(*ms));
            let told_ms = now_ms.saturating_sub(lengths_ms.get(replies.len() / 2).copied().unwrap_or(0));
            let seen_ms = self.away_since_ms.get(&node).copied().filter(|_| is_unbroken);
            (node, seen_ms.map_or(told_ms, |seen_ms| seen_ms.min(told_ms)))
        };
        let heard = BTreeSet::from_iter(replies.iter().map(|(node, _)| *node));
        self.away_since_ms = members.filter(|node| !heard.contains(node)).map(since_ms).collect();
        self.heard_ms = now_ms;
    }

    fn judge(&mut self, view: Arc<View>, replies: &[(NodeId, StatusReply)], at: Instant) -> Gathered {
        for (node, status) in replies {
            self.narrowest.remove(node);
            self.narrowest.extend(status.margin.as_ref().and_then(|margin| Some((*node, margin.narrowest?))));
            self.pages.remove(node);
            self.pages.extend(status.http.parse().map(|page: SocketAddr| (*node, page)));
        }
        let narrowest = view.table.electors().filter_map(|node| self.narrowest.get(&node)).min().map(|n| *n as usize);
        let reports = replies.iter().map(|(node, status)| (*node, status));
        let (ClusterJudgement { overview, by_vault, vaults_without_quorum }, wording) =
            ClusterJudgement::with_wording(&view.table, &view.ring, reports, narrowest);
        let heard: BTreeMap<_, _> = replies.iter().map(|(node, status)| (node, status)).collect();
        let scheme = view.club().scheme();
        let planned = (scheme, Room::of(&view.table, scheme, |node| heard.get(node).copied()));
        let books = replies.iter().filter_map(|(node, status)| Some((*node, status.books.as_ref()?)));
        let shares = Shares::of(&view.table, &view.club().disks(), books).without_departed(&view.table, None);
        let work = |status: &StatusReply| MemberWork { repaired_bytes: status.repaired_bytes, rest: status.work };
        Gathered {
            work: replies.iter().map(|(node, status)| (*node, work(status))).collect(),
            away_since_ms: self.away_since_ms.clone(),
            overview,
            wording: Some(wording),
            by_vault,
            vaults_without_quorum,
            planned,
            shares,
            pages: self.pages.clone(),
            backed_up_ms: self.backed_up_ms.clone(),
            view,
            at,
        }
    }
}

async fn ask_all(monitor: &Monitor, view: &View) -> Vec<(NodeId, StatusReply)> {
    let mut nodes: Vec<NodeId> = view.table.members().map(|record| record.node()).collect();
    nodes.retain(|node| view.is_up(node) || monitor.ctx.uptime() < SETTLING);
    nodes.sort_by_key(|node| !view.is_up(node));
    let replies = stream::iter(nodes).map(|node| async move { Some((node, ask(monitor, view, node).await?)) });
    let replies = replies.buffer_unordered(ASKED_AT_ONCE).take_until(sleep(ROUND_DEADLINE));
    replies.filter_map(std::future::ready).collect().await
}

async fn ask(monitor: &Monitor, view: &View, node: NodeId) -> Option<StatusReply> {
    let call = wire::Status { brief: true };
    if node == view.me {
        return Some(monitor.report(call, true).await);
    }
    let most = REPLY_BYTES + REPLY_BYTES_A_NODE * view.table.records().count();
    let peer = view.peer(&node)?;
    let mut views = monitor.membership.watch();
    let answer = tokio::select! {
        biased;
        answer = monitor.ctx.endpoint.call(&peer, request::Kind::Status(call), Vec::new(), ASK_DEADLINE) => answer,
        _ = views.wait_for(|now| view.is_up(&node) && !now.is_up(&node)) => return None,
    };
    match answer {
        Ok((reply::Kind::Status(status), _)) if status.encoded_len() <= most => Some(status),
        Ok(_) => None,
        Err(error) => {
            tracing::debug!(%error, "a node did not tell its status");
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_absence_keeps_its_start_until_the_member_answers_or_nobody_has_looked() {
        let [away, witness] = [NodeId([1; 32]), NodeId([2; 32])];
        let mut memory = Memory::default();
        let mut round = |now_ms: u64, away_for_ms: Option<u64>, is_back: bool| {
            let absence = away_for_ms.map(|ms| wire::Absence { node: away.0.to_vec().into(), ms });
            let mut replies = vec![(witness, StatusReply { absences: Vec::from_iter(absence), ..Default::default() })];
            replies.extend(is_back.then(|| (away, StatusReply::default())));
            memory.hear_of_absences([away, witness].into_iter(), &replies, now_ms);
            Vec::from_iter(memory.away_since_ms.values().copied())
        };
        assert_eq!(round(1_000_000, None, false), [1_000_000]);
        assert_eq!(round(1_070_000, Some(60_000), false), [1_000_000]);
        assert_eq!(round(9_000_000, Some(3_000_000), false), [6_000_000]);
        assert!(round(9_010_000, None, true).is_empty());
    }
}
