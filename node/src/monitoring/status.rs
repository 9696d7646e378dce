//! Builds a node's status reply from all its subsystems.
//!
//! Peers combine these replies into the verdict, and `potluck node status` and the HTTP server show them. `status`
//! returns the latest figures at once. `report` answers the `Status` call, and first waits briefly for current ones.
//!
//! The figures come from two places. The *count* is the inventory's summary of which nodes hold each vault's stripes. A
//! *pass* (or *survey*) is repair's scan of the local stripes.

use std::cmp::Reverse;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join;
use potluck_proto::verdict::shortfall::Reason;
use potluck_proto::verdict::{VAULTS_LIMIT, short_id_prefix, vault_prefix};
use potluck_proto::wire;
use tokio::time::Instant;

use super::Monitor;
use crate::context::SOFTWARE;
use crate::inventory::{report, sync};
use crate::membership::View;
use crate::membership::scores::Trust;
use crate::metrics::label::AuditResult;
use crate::network::reach;
use crate::repair::policy::counts::StripeCounts;
use crate::repair::policy::progress::RepairProgress;
use crate::storage::scrub::schedule;

/// The maximum number of absent members that a status names.
const ABSENCES_LIMIT: usize = 64;

/// How long a calling node waits for a new count and a new pass. After that it gets the last ones, which still give a
/// bound.
const NODE_WAIT: Duration = Duration::from_millis(1200);

/// The same for a command, which a person waits for.
const COMMAND_COUNT_WAIT: Duration = Duration::from_millis(500);
const COMMAND_PASS_WAIT: Duration = Duration::from_millis(250);

/// A call triggers a new pass if the last is older than this, while stripes need repair.
const MAX_PASS_AGE_WHILE_CHANGING: Duration = Duration::from_secs(2);
/// The same while none do.
const MAX_PASS_AGE: Duration = Duration::from_secs(300);

impl Monitor {
    /// Answers a `Status` call, with new figures if the last are outdated.
    ///
    /// `is_node` is false if the caller is a device. A device learns what each vault uses only if members are limited
    /// to shares of the space. A device that asks for a brief status is about to write, and gets the last figures at
    /// once.
    pub(crate) async fn report(&self, call: wire::Status, is_node: bool) -> wire::StatusReply {
        if call.brief && !is_node {
            return wire::StatusReply { up: Vec::new(), ..self.status() };
        }
        let last_backups = if is_node { self.vaults.last_backups().await } else { Vec::new() };
        let mut progress = self.repair.progress.subscribe();
        let last = progress.borrow().clone();
        let pass = async {
            if last.is_none_or(|last| self.is_outdated(&last)) {
                self.repair.alerts.pass_wanted.notify_one();
                while progress.changed().await.is_ok() && progress.borrow().as_ref().is_some_and(|it| it.is_interim) {}
            }
        };
        let (for_count, for_pass) =
            if is_node { (NODE_WAIT, NODE_WAIT) } else { (COMMAND_COUNT_WAIT, COMMAND_PASS_WAIT) };
        let began = Instant::now();
        let _ = join(sync::settle(&self.inventory_sync, for_count), tokio::time::timeout(for_pass, pass)).await;
        // A commit may have come while the pass ran.
        sync::settle(&self.inventory_sync, for_count.saturating_sub(began.elapsed())).await;
        let mut status = wire::StatusReply { usage_report: self.vaults.usage_report(), last_backups, ..self.status() };
        if call.brief {
            status.up.clear();
        }
        if is_node {
            status.vaults = self.largest_vaults();
            status.work = Some(self.work());
        }
        status
    }

    fn work(&self) -> wire::Work {
        let transport = self.ctx.endpoint.stats();
        let audits = |result| self.ctx.metrics.audits.with(result).get();
        wire::Work {
            received_bytes: transport.bytes_in,
            sent_bytes: transport.bytes_out,
            failed_requests: self.ctx.metrics.failed_requests(),
            audits_passed: audits(AuditResult::Passed),
            audits_failed: audits(AuditResult::Failed),
            audits_unanswered: audits(AuditResult::Unanswered),
            scrubbed_bytes: self.ctx.metrics.scrubbed_bytes.get(),
        }
    }

    /// Returns whether the figures of repair's last pass may no longer be true.
    fn is_outdated(&self, last: &RepairProgress) -> bool {
        let is_changing = last.is_changing || self.repair.alerts.has_moves();
        last.is_interim
            || self
                .repair
                .last_survey
                .lock()
                .as_ref()
                .is_none_or(|survey| !survey.up.iter().eq(self.membership.view().up.keys()))
            || last.shards != self.store.usage().shards
            || self.repair.alerts.has_losses()
            || last.at.elapsed() >= if is_changing { MAX_PASS_AGE_WHILE_CHANGING } else { MAX_PASS_AGE }
    }

    fn largest_vaults(&self) -> Vec<wire::VaultBytes> {
        let view = self.membership.view();
        let used = |vault| wire::VaultBytes { vault: vault_prefix(&vault), bytes: self.store.vault_bytes(&vault) };
        let mut all: Vec<_> = view.table.vaults().map(|cert| used(cert.vault())).filter(|it| it.bytes > 0).collect();
        all.sort_by_key(|vault| Reverse(vault.bytes));
        all.truncate(VAULTS_LIMIT);
        all
    }

    fn longest_absences(&self, view: &View) -> Vec<wire::Absence> {
        let away =
            self.repair.scores.absences().into_iter().filter(|(node, _)| view.ring.contains(node) && !view.is_up(node));
        let mut all = Vec::from_iter(away.map(|(node, absence)| wire::Absence {
            node: Bytes::copy_from_slice(node.as_bytes()),
            ms: absence.time.as_millis() as u64,
        }));
        all.sort_by_key(|absence| Reverse(absence.ms));
        all.truncate(ABSENCES_LIMIT);
        all
    }

    /// Returns the ids of the peers that have this reduced level of trust.
    fn doubted(&self, trust: Trust) -> Vec<Bytes> {
        let doubted = self.repair.scores.distrusted().into_iter().filter(|(_, found)| *found == trust);
        doubted.map(|(node, _)| Bytes::copy_from_slice(node.as_bytes())).collect()
    }

    /// Returns the node's current status, without waiting for anything.
    #[must_use]
    pub(crate) fn status(&self) -> wire::StatusReply {
        let view = self.membership.view();
        let usage = self.store.usage();
        let stats = self.store.stats();
        let (counts, survey_age_ms, survey_outdated) = match &*self.repair.last_survey.lock() {
            Some(survey) => {
                let age = survey.ended.elapsed().as_millis() as u64;
                (survey.counts, age, !survey.up.iter().eq(view.up.keys()))
            }
            // There was no pass yet. An age of `u64::MAX` means "never".
            None => (StripeCounts { unknown: usage.shards, ..StripeCounts::default() }, u64::MAX, true),
        };
        let progress = self.repair.progress.borrow().clone();
        let count = sync::count(&self.inventory_sync, &view);
        let mut margin = report::margin(&count);
        let repair_rate = self.repair.speed.lock().rate(&self.ctx.config);
        let repair_bytes = progress.as_ref().map_or(0, |progress| progress.repair_bytes);
        if let Some(progress) = progress {
            margin.replaced = progress.replaced.iter().map(|node| short_id_prefix(&node.0)).collect();
            margin.repairing_ms = (progress.repairing_bytes * 1000).div_ceil(repair_rate);
        }
        let record = view.table.record(&view.me);
        wire::StatusReply {
            node: Bytes::copy_from_slice(view.me.as_bytes()),
            software: SOFTWARE.into(),
            zone: self.ctx.identity.cert.zone().into(),
            uptime_ms: self.ctx.uptime().as_millis() as u64,
            capacity: record.map_or(0, |record| record.weight()),
            used: usage.live,
            trash: usage.trash,
            trash_ready: self.store.reclaimable_trash(),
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
            shortfalls: short_on_wire(&counts, Instant::now()),
            excess: self.record.excess_bytes(),
            excess_left_ms: if counts.is_stuck {
                u64::MAX
            } else {
                self.record.excess_bytes().saturating_mul(1000) / repair_rate
            },
            repair_queue: self.ctx.metrics.repair_queue.get().max(0) as u64,
            repaired_shards: self.ctx.metrics.repaired_shards.get(),
            repaired_bytes: self.ctx.metrics.repaired_bytes.get(),
            members: view.table.members().count() as u64,
            members_up: view.table.members().filter(|record| view.is_up(&record.node())).count() as u64,
            rebalanced_shards: self.ctx.metrics.rebalanced_shards.get(),
            moving_shards: self.ctx.metrics.moving_shards.get().max(0) as u64,
            corrupt_shards: self.store.lost_count(),
            full: self.store.is_full(),
            leaving: self.record.is_leaving(),
            left: self.record.has_left(),
            survey_age_ms,
            survey_outdated,
            http: self.http.map(|address| address.to_string()).unwrap_or_default(),
            up: view.up_on_wire(),
            repair_left_ms: repair_bytes * 1000 / repair_rate,
            repair_rate,
            scrub_ms: schedule::period(&self.ctx.config, stats.bytes).as_millis() as u64,
            suspect: self.doubted(Trust::Suspect),
            excluded: self.doubted(Trust::Excluded),
            clock_ahead_ms: self.membership.clocks.ahead_ms(self.membership.now()),
            key_also_at: self.membership.rival_addresses().iter().map(ToString::to_string).collect(),
            margin: Some(margin),
            count: Some(count),
            stalls: self.vaults.heads.stalls(),
            disk_holds: record.and_then(|record| self.record.disk_shortage(record.capacity)),
            absences: self.longest_absences(&view),
            governs: self.ctx.identity.cluster_key.is_some(),
            reach: Some(reach::status(&self.network)),
            store: Some(wire::StoreStatus {
                segments: stats.segments,
                bytes: stats.bytes,
                live: stats.live,
                indexed: stats.indexed,
                gaps: stats.gaps,
                unusable: stats.unusable,
                failures: stats.failures,
                deleted: self.storage.deleted_segments.load(Ordering::Relaxed),
            }),
            ..wire::StatusReply::default()
        }
    }
}

/// Returns the totals of the stripes that lack shards, for each reason that some stripe has.
fn short_on_wire(counts: &StripeCounts, now: Instant) -> Vec<wire::Shortfall> {
    let parts = Reason::ALL.iter().zip(&counts.short).filter(|(_, short)| short.stripes > 0);
    let wait_ms = |until: Instant| until.saturating_duration_since(now).as_millis() as u64;
    let totals = parts.map(|(reason, short)| wire::Shortfall {
        reason: (*reason).into(),
        stripes: short.stripes,
        bytes: short.bytes,
        wait_ms: short.until.map_or(0, wait_ms),
    });
    totals.collect()
}
