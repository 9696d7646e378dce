//! The task that builds the *overview*, the state of the whole cluster with its verdict, on demand. It asks all members
//! for their status.
//!
//! One such *round* runs at a time, however many clients ask, and its result is cached for a few seconds.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{self, StreamExt};
use potluck_proto::capacity::planner::FreeCapacity;
use potluck_proto::capacity::shares::Shares;
use potluck_proto::id::{NodeId, VaultId};
use potluck_proto::verdict::{ClusterAssessment, SafetyAnswer, Verdict};
use potluck_proto::wire::{self, StatusReply, reply, request};
use prost::Message;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::membership::View;
use crate::monitoring::Monitor;
use crate::monitoring::overview::{ClusterSnapshot, MemberWork};

/// The shortest time from one round's start to the next.
const MIN_ROUND_INTERVAL: Duration = Duration::from_secs(1);

/// A request for an overview that is older than this starts a round.
const REFRESH_AGE: Duration = Duration::from_secs(3);

/// A request for an overview that is older than this also waits for the round. A page that polls every five seconds
/// does not.
const WAIT_AGE: Duration = Duration::from_secs(7);

/// An overview that is older than this gives no verdict.
const EXPIRY_AGE: Duration = Duration::from_secs(12);

/// The time that one member has to answer.
const CALL_TIMEOUT: Duration = Duration::from_secs(3);
/// The time that all members together have.
const ROUND_TIMEOUT: Duration = Duration::from_secs(6);

/// The longest wait for a round. Prometheus gives a scrape ten seconds.
const MAX_WAIT: Duration = Duration::from_secs(8);

const ASKED_AT_ONCE: usize = 128;

/// A node with a shorter uptime may not have found all members that are up, so it asks the others too.
const STARTUP_PERIOD: Duration = Duration::from_secs(30);

/// A longer reply than this is ignored.
const MAX_REPLY_BYTES: usize = 256_000;
/// The bytes that each known node adds to that limit.
const REPLY_BYTES_PER_NODE: usize = 256;

/// After a longer pause between two rounds, a member may have come and gone unseen.
const MAX_ROUND_GAP_MS: u64 = 120_000;

/// What members have reported in earlier rounds, which still matters while they are down.
#[derive(Default)]
struct EarlierReports {
    /// The smallest number of shards (k + m) of any stripe that each member has reported.
    narrowest: BTreeMap<NodeId, u32>,
    /// The address of each member's HTTP server.
    pages: BTreeMap<NodeId, SocketAddr>,
    backed_up_ms: BTreeMap<VaultId, u64>,
    away_since_ms: BTreeMap<NodeId, u64>,
    /// The time of the last round, in milliseconds since 1970.
    last_round_ms: u64,
}

impl Monitor {
    /// Waits until the overview is current, for at most eight seconds.
    ///
    /// Await this before calling `verdict_json`, `cluster_json`, `cluster_metrics` or `discovery_json`. Otherwise the
    /// first request after a pause gets the verdict "unknown".
    pub async fn await_overview(&self) {
        let mut gathered = self.overview.gathered.subscribe();
        if !self.is_overview_fresh(WAIT_AGE) {
            self.overview.gather_wanted.notify_one();
            let _ = timeout(MAX_WAIT, gathered.changed()).await;
        }
    }

    /// Returns whether the overview can be served without a new round, given its `max_age`.
    fn is_overview_fresh(&self, max_age: Duration) -> bool {
        let Some(last) = self.overview.gathered.borrow().clone() else { return false };
        let lasts = match (last.overview.verdict.answer, last.overview.verdict.may_fail) {
            // The overview says that nothing is stored, which is no longer true.
            (SafetyAnswer::Yes, None) if self.store.usage().shards > 0 => Duration::ZERO,
            // Only a verdict that says how many nodes may fail lasts for `max_age`, and only while the same nodes are
            // up.
            (_, Some(_)) if last.view.up == self.membership.view().up => max_age,
            _ => MIN_ROUND_INTERVAL,
        };
        last.at.elapsed() < lasts
    }

    /// Returns the latest overview, without its verdict if that has expired. Starts a round if one is due.
    pub(super) fn latest_overview(&self) -> Arc<ClusterSnapshot> {
        if !self.is_overview_fresh(REFRESH_AGE) {
            self.overview.gather_wanted.notify_one();
        }
        let last = self.overview.gathered.borrow().clone();
        let mut old = match last {
            Some(last) if last.at.elapsed() < EXPIRY_AGE => return last,
            Some(last) => Arc::unwrap_or_clone(last),
            // There was no round yet, so build an overview without replies.
            None => EarlierReports::default().build_overview(
                self.membership.view(),
                &[],
                Instant::now() - self.ctx.uptime(),
            ),
        };
        old.overview.verdict = Verdict::pending("this node is asking the other machines");
        old.wording = None;
        for verdict in old.by_vault.values_mut() {
            verdict.clone_from(&old.overview.verdict);
        }
        old.overview.majority = self.membership.view().has_majority();
        Arc::new(old)
    }
}

/// Gathers on demand until `stop` is set.
pub(crate) async fn run(monitor: Arc<Monitor>, mut stop: watch::Receiver<bool>) {
    let mut earlier = EarlierReports::default();
    let rounds = async {
        loop {
            monitor.overview.gather_wanted.notified().await;
            if monitor.is_overview_fresh(REFRESH_AGE) {
                continue;
            }
            let view = monitor.membership.view();
            let at = Instant::now();
            let replies = ask_all(&monitor, &view).await;
            earlier.update_backups(&view, &replies, monitor.ctx.now_ms());
            earlier.update_absences(view.table.members().map(|record| record.node()), &replies, monitor.ctx.now_ms());
            monitor.overview.gathered.send_replace(Some(Arc::new(earlier.build_overview(view, &replies, at))));
            sleep_until(at + MIN_ROUND_INTERVAL).await;
        }
    };
    tokio::select! {
        biased;
        _ = stop.wait_for(|stop| *stop) => {}
        () = rounds => {}
    }
}

impl EarlierReports {
    /// Keeps the latest backup time of each vault over all replies. Any one node may have been off when a device
    /// reported it.
    fn update_backups(&mut self, view: &View, replies: &[(NodeId, StatusReply)], now_ms: u64) {
        for last in replies.iter().flat_map(|(_, status)| &status.last_backups) {
            // Ignore a time in the future, which would hide all real ones.
            let vault = VaultId::from_slice(&last.vault).filter(|it| view.table.vault(it).is_some());
            if let Some(vault) = vault.filter(|_| last.made_ms <= now_ms) {
                let known = self.backed_up_ms.entry(vault).or_default();
                *known = last.made_ms.max(*known);
            }
        }
    }

    /// Updates since when each member is down: since a round first missed it, or earlier if most of the others say so.
    fn update_absences(
        &mut self,
        members: impl Iterator<Item = NodeId>,
        replies: &[(NodeId, StatusReply)],
        now_ms: u64,
    ) {
        let mut reported: BTreeMap<NodeId, Vec<u64>> = BTreeMap::new();
        for absence in replies.iter().flat_map(|(_, status)| &status.absences) {
            if let Some(node) = NodeId::from_slice(&absence.node) {
                reported.entry(node).or_default().push(absence.ms);
            }
        }
        let is_unbroken = now_ms.abs_diff(self.last_round_ms) < MAX_ROUND_GAP_MS;
        let since_ms = |node: NodeId| {
            let mut lengths_ms = reported.remove(&node).unwrap_or_default();
            lengths_ms.sort_unstable_by_key(|ms| Reverse(*ms));
            // Take the longest absence that more than half of the replies confirm.
            let reported_ms = now_ms.saturating_sub(lengths_ms.get(replies.len() / 2).copied().unwrap_or(0));
            let seen_ms = self.away_since_ms.get(&node).copied().filter(|_| is_unbroken);
            (node, seen_ms.map_or(reported_ms, |seen_ms| seen_ms.min(reported_ms)))
        };
        let answered = BTreeSet::from_iter(replies.iter().map(|(node, _)| *node));
        self.away_since_ms = members.filter(|node| !answered.contains(node)).map(since_ms).collect();
        self.last_round_ms = now_ms;
    }

    /// Builds the overview from the replies of one round.
    fn build_overview(&mut self, view: Arc<View>, replies: &[(NodeId, StatusReply)], at: Instant) -> ClusterSnapshot {
        for (node, status) in replies {
            self.narrowest.remove(node);
            self.narrowest.extend(status.margin.as_ref().and_then(|margin| Some((*node, margin.narrowest?))));
            self.pages.remove(node);
            self.pages.extend(status.http.parse().map(|page: SocketAddr| (*node, page)));
        }
        let narrowest =
            view.table.members_ignoring_votes().filter_map(|node| self.narrowest.get(&node)).min().map(|n| *n as usize);
        let reports = replies.iter().map(|(node, status)| (*node, status));
        let (ClusterAssessment { overview, by_vault, vaults_without_quorum }, wording) =
            ClusterAssessment::new(&view.table, &view.ring, reports, narrowest);
        let answered: BTreeMap<_, _> = replies.iter().map(|(node, status)| (node, status)).collect();
        let scheme = view.layout().scheme();
        let planned = (scheme, FreeCapacity::of(&view.table, scheme, |node| answered.get(node).copied()));
        let books = replies.iter().filter_map(|(node, status)| Some((*node, status.usage_report.as_ref()?)));
        let shares = Shares::of(&view.table, &view.layout().disks(), books).without_departed(&view.table, None);
        let work = |status: &StatusReply| MemberWork { repaired_bytes: status.repaired_bytes, rest: status.work };
        ClusterSnapshot {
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

/// Asks the members for their status, and returns the replies that arrive in time.
async fn ask_all(monitor: &Monitor, view: &View) -> Vec<(NodeId, StatusReply)> {
    let mut nodes: Vec<NodeId> = view.table.members().map(|record| record.node()).collect();
    nodes.retain(|node| view.is_up(node) || monitor.ctx.uptime() < STARTUP_PERIOD);
    nodes.sort_by_key(|node| !view.is_up(node));
    let replies = stream::iter(nodes).map(|node| async move { Some((node, ask(monitor, view, node).await?)) });
    let replies = replies.buffer_unordered(ASKED_AT_ONCE).take_until(sleep(ROUND_TIMEOUT));
    replies.filter_map(std::future::ready).collect().await
}

async fn ask(monitor: &Monitor, view: &View, node: NodeId) -> Option<StatusReply> {
    let call = wire::Status { brief: true };
    if node == view.me {
        return Some(monitor.report(call, true).await);
    }
    let most = MAX_REPLY_BYTES + REPLY_BYTES_PER_NODE * view.table.records().count();
    let peer = view.peer(&node)?;
    let mut views = monitor.membership.watch();
    let answer = tokio::select! {
        biased;
        answer = monitor.ctx.endpoint.call(&peer, request::Kind::Status(call), Vec::new(), CALL_TIMEOUT) => answer,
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
        let mut earlier = EarlierReports::default();
        let mut round = |now_ms: u64, away_for_ms: Option<u64>, is_back: bool| {
            let absence = away_for_ms.map(|ms| wire::Absence { node: away.0.to_vec().into(), ms });
            let mut replies = vec![(witness, StatusReply { absences: Vec::from_iter(absence), ..Default::default() })];
            replies.extend(is_back.then(|| (away, StatusReply::default())));
            earlier.update_absences([away, witness].into_iter(), &replies, now_ms);
            Vec::from_iter(earlier.away_since_ms.values().copied())
        };
        assert_eq!(round(1_000_000, None, false), [1_000_000]);
        assert_eq!(round(1_070_000, Some(60_000), false), [1_000_000]);
        assert_eq!(round(9_000_000, Some(3_000_000), false), [6_000_000]);
        assert!(round(9_010_000, None, true).is_empty());
    }
}
