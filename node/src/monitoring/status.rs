//! Gathers a node's status from all its parts.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join;
use potluck_proto::id::NodeId;
use potluck_proto::short::Reason;
use potluck_proto::verdict::{VAULTS_LIMIT, long_mark, mark};
use potluck_proto::wire;
use tokio::time::Instant;

use super::overview::Counted;
use super::overview::arrivals::Bound;
use crate::core::{Core, SOFTWARE};
use crate::network::reach;
use crate::repair::decide::counts::Counts;
use crate::repair::decide::ledger::Share;
use crate::repair::decide::scores::Trust;
use crate::upkeep::scrubbing;
use crate::vaults::roll::call::basis;
use crate::vaults::roll::follow;

/// How long a node waits for a new count. After that it gets the old one, which still gives a bound.
const COUNT_WAIT: Duration = Duration::from_millis(1200);

/// The same for a command, which a person waits for.
const COMMAND_WAIT: Duration = Duration::from_millis(250);

/// A caller has a count renewed at this age: the first while stripes need repair, the second otherwise.
const CHANGING_COUNT_LASTS: Duration = Duration::from_secs(2);
const COUNT_LASTS: Duration = Duration::from_secs(300);

impl Core {
    /// The status for a caller, after a new count if the last is outdated. A device learns what each vault uses only
    /// while shares are on. One that asks briefly is about to write, and gets the last count at once.
    pub(crate) async fn report(&self, call: wire::Status, is_node: bool) -> wire::StatusReply {
        if call.brief && !is_node {
            return wire::StatusReply { up: Vec::new(), ..self.status() };
        }
        let (mut counts, mut calls) = (self.overview.counted.subscribe(), self.rolls.called.subscribe());
        let (last_count, last_call) = (counts.borrow().clone(), calls.borrow().clone());
        let count = async {
            if last_count.is_none_or(|last| self.is_outdated(&last)) {
                self.overview.count_wanted.notify_one();
                while counts.changed().await.is_ok() && counts.borrow().as_ref().is_some_and(|it| it.is_interim) {}
            }
        };
        let roll_call = async {
            if last_call.is_none_or(|last| !last.basis.is_as(&basis(self))) {
                self.rolls.wake.notify_one();
                let _ = calls.changed().await;
            }
        };
        let _ = tokio::time::timeout(if is_node { COUNT_WAIT } else { COMMAND_WAIT }, join(count, roll_call)).await;
        let mut status = wire::StatusReply { books: self.books(), ..self.status() };
        if call.brief {
            status.up.clear();
        }
        if is_node {
            status.vaults = self.largest_vaults();
        }
        status
    }

    fn is_outdated(&self, last: &Counted) -> bool {
        let is_changing = last.margin.is_changing || last.margin.has_unseen || self.alerts.has_moved();
        last.is_interim
            || last.predates(&self.membership.view())
            || self.surveyed().as_ref().is_none_or(|survey| !survey.up.iter().eq(last.view.up.keys()))
            || last.shards != self.store.usage().shards
            || !self.overview.arrivals.is_empty()
            || self.alerts.is_any()
            || last.has_lost_since.load(Ordering::Relaxed)
            || last.at.elapsed() >= if is_changing { CHANGING_COUNT_LASTS } else { COUNT_LASTS }
    }

    fn largest_vaults(&self) -> Vec<wire::VaultBytes> {
        let view = self.membership.view();
        let used = |vault| wire::VaultBytes { vault: long_mark(&vault), bytes: self.store.owned(&vault) };
        let mut all: Vec<_> = view.table.vaults().map(|cert| used(cert.vault())).filter(|it| it.bytes > 0).collect();
        all.sort_by_key(|vault| Reverse(vault.bytes));
        all.truncate(VAULTS_LIMIT);
        all
    }

    fn doubted(&self, trust: Trust) -> Vec<Bytes> {
        let doubted = self.scores.doubted().into_iter().filter(|(_, found)| *found == trust);
        doubted.map(|(node, _)| Bytes::copy_from_slice(node.as_bytes())).collect()
    }

    /// The node's state, as peers, operators and the HTTP page see it.
    #[must_use]
    pub fn status(&self) -> wire::StatusReply {
        let view = self.membership.view();
        let (usage, stats) = (self.store.usage(), self.store.stats());
        let (counts, survey_age_ms, survey_outdated) = match &*self.surveyed() {
            Some(survey) => {
                let age = survey.ended.elapsed().as_millis() as u64;
                (survey.counts, age, !survey.up.iter().eq(view.up.keys()))
            }
            None => (Counts { unknown: usage.shards, ..Counts::default() }, u64::MAX, true),
        };
        let arrived = self.overview.arrivals.bound(&view);
        let (counted, called) = (self.overview.counted.borrow().clone(), self.rolls.called.borrow().clone());
        let lags = follow::lags(self, &view);
        let uncalled = || wire::RollCall { age_ms: u64::MAX, lags, ..wire::RollCall::default() };
        let repair_rate = self.overview.repair_speed.lock().rate(&self.config);
        let repair_bytes = counted.as_ref().map_or(0, |counted| counted.repair_bytes);
        let record = view.table.record(&view.me);
        wire::StatusReply {
            node: Bytes::copy_from_slice(view.me.as_bytes()),
            software: SOFTWARE.into(),
            zone: self.identity.cert.zone().into(),
            uptime_ms: self.uptime().as_millis() as u64,
            capacity: record.map_or(0, |record| record.weight()),
            used: usage.live,
            trash: usage.trash,
            trash_ready: self.store.ready(),
            shards: usage.shards,
            stripes_whole: counts.whole,
            stripes_waiting: counts.waiting,
            stripes_degraded: counts.degraded,
            stripes_at_risk: counts.at_risk,
            stripes_unreadable: counts.unreadable,
            stripes_unconfirmed: counts.unconfirmed,
            stripes_by_spare: counts.by_spare.to_vec(),
            stripes_malformed: counts.malformed,
            stripes_unknown: counts.unknown,
            short: short_on_wire(&counts, Instant::now()),
            excess: self.excess(),
            excess_left_ms: match counts.is_stuck {
                true => u64::MAX,
                false => self.excess().saturating_mul(1000) / repair_rate,
            },
            repair_queue: self.metrics.repair_queue.get().max(0) as u64,
            repaired_shards: self.metrics.repaired_shards.get(),
            repaired_bytes: self.metrics.repaired_bytes.get(),
            members: view.table.members().count() as u64,
            members_up: view.table.members().filter(|record| view.is_up(&record.node())).count() as u64,
            rebalanced_shards: self.metrics.rebalanced_shards.get(),
            moving_shards: self.metrics.moving_shards.get().max(0) as u64,
            corrupt_shards: self.store.lost(),
            full: self.store.full(),
            leaving: self.leaving(),
            left: self.left(),
            survey_age_ms,
            survey_outdated,
            http: self.http.map(|address| address.to_string()).unwrap_or_default(),
            up: view.up_on_wire(),
            repair_left_ms: repair_bytes * 1000 / repair_rate,
            repair_rate,
            scrub_ms: scrubbing::period(&self.config, stats.bytes).as_millis() as u64,
            suspect: self.doubted(Trust::Suspect),
            excluded: self.doubted(Trust::Excluded),
            clock_ahead_ms: self.membership.clocks.ahead_ms(self.membership.now()),
            key_also_at: self.membership.key_also_at().iter().map(ToString::to_string).collect(),
            margin: Some(margin_on_wire(counted.as_deref(), usage.shards, &arrived, repair_rate)),
            roll_call: Some(called.map_or_else(uncalled, |called| called.to_wire(&basis(self), lags))),
            vaults: Vec::new(),
            books: None,
            governs: self.identity.cluster_key.is_some(),
            reach: Some(reach::status(self)),
            store: Some(wire::StoreStatus {
                segments: stats.segments,
                bytes: stats.bytes,
                live: stats.live,
                indexed: stats.indexed,
                gaps: stats.gaps,
                unusable: stats.unusable,
                failures: stats.failures,
                deleted: self.overview.deleted.load(Ordering::Relaxed),
            }),
        }
    }
}

/// The margin of a node that now holds so many `shards`, some of which have just `arrived`. Repair's `rate` is in
/// bytes/s.
fn margin_on_wire(counted: Option<&Counted>, shards: u64, arrived: &Bound, rate: u64) -> wire::Margin {
    let Some(counted @ Counted { margin, view, .. }) = counted else {
        return wire::Margin { age_ms: u64::MAX, partial: true, ..wire::Margin::default() };
    };
    let marks = |nodes: &BTreeSet<NodeId>| nodes.iter().map(|node| mark(&node.0)).collect();
    let share = |share: &Share| wire::Share { bytes: share.bytes, vaults: share.vaults.iter().copied().collect() };
    let up: BTreeSet<NodeId> = view.table.members().map(|it| it.node()).filter(|node| view.is_up(node)).collect();
    // A shard that another node has sent since may share its stripe with any node that was up.
    let has_uncounted = margin.has_unseen || shards > counted.shards;
    let possible = &(if has_uncounted { &up } else { &margin.possible } | &arrived.possible);
    let counted_spare = margin.spare.map(|spare| spare as u32);
    let spare = counted_spare.into_iter().chain(arrived.spare).min();
    let narrowest = margin.narrowest.into_iter().chain(arrived.narrowest).min_by_key(|scheme| scheme.n());
    let uncounted = arrived.spare.map(|spare| margin.vital_among(arrived.possible.iter().copied(), spare as usize));
    let vital = margin.vital.iter().copied().chain(uncounted.into_iter().flatten()).collect();
    wire::Margin {
        age_ms: counted.at.elapsed().as_millis() as u64,
        partial: margin.has_unseen || arrived.is_open || (has_uncounted && spare.is_none()),
        reached: up.len() as u32,
        holders: marks(&margin.holders),
        possible: marks(&(possible - &margin.holders)),
        narrowest: narrowest.map(|scheme| scheme.n() as u32),
        narrowest_k: narrowest.map_or(0, |scheme| scheme.k() as u32),
        spare,
        weakest: (spare == counted_spare).then(|| share(&margin.weakest)),
        vital: marks(&vital),
        unreadable: margin.unreadable.as_ref().map(share),
        needed: margin.needed as u32,
        awaited: marks(&margin.awaited),
        replaced: marks(&margin.replaced),
        doubtful: margin.doubtful,
        repairing_ms: (margin.repairing_bytes * 1000).div_ceil(rate),
    }
}

/// The reasons that at least one short stripe has.
fn short_on_wire(counts: &Counts, now: Instant) -> Vec<wire::Short> {
    let parts = Reason::ALL.iter().zip(&counts.short).filter(|(_, short)| short.stripes > 0);
    let wait_ms = |until: Instant| until.saturating_duration_since(now).as_millis() as u64;
    let told = parts.map(|(reason, short)| wire::Short {
        reason: (*reason).into(),
        stripes: short.stripes,
        bytes: short.bytes,
        wait_ms: short.until.map_or(0, wait_ms),
    });
    told.collect()
}
