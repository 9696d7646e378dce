//! Gathers a node's status from all its parts.

use bytes::Bytes;
use potluck_proto::short::Reason;
use potluck_proto::wire;
use tokio::time::Instant;

use crate::core::{Core, SOFTWARE};
use crate::reach;
use crate::repair::counts::Counts;
use crate::repair::scores::Trust;

impl Core {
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
                false => self.excess().saturating_mul(1000) / self.config.background_budget,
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
            repair_left_ms: counts.repair_bytes * 1000 / self.config.background_budget,
            suspect: self.doubted(Trust::Suspect),
            excluded: self.doubted(Trust::Excluded),
            clock_ahead_ms: self.membership.clocks.ahead_ms(self.membership.now()),
            key_also_at: self.membership.key_also_at().iter().map(ToString::to_string).collect(),
            margin: None,
            vaults: Vec::new(),
            reach: Some(reach::status(self)),
            store: Some(wire::StoreStatus {
                segments: stats.segments,
                bytes: stats.bytes,
                live: stats.live,
                indexed: stats.indexed,
                gaps: stats.gaps,
                unusable: stats.unusable,
                failures: stats.failures,
            }),
        }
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
