//! Builds this node's usage report: the space that each vault takes here, and the space that each member contributes.
//!
//! A member's contribution is its nodes' usable capacity, reduced by their uptime and audit results as seen from here.
//! It determines the member's *share*, the space that the member may use. A member is identified by its nodes' zone.
//!
//! The wire and the stored samples call a vault's usage `taken`, and a member's contribution `earned`.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::io;

use potluck_proto::capacity::shares::member_hash;
use potluck_proto::member::FILL_PARTS;
use potluck_proto::verdict::{VAULTS_LIMIT, vault_prefix};
use potluck_proto::wire::UsageReport;
use potluck_proto::wire::usage_report::{Earned, Taken};

use crate::membership::View;
use crate::vaults::Vaults;
use crate::vaults::shares::history::UsageSample;

/// A peer that should hold a shard of this many local stripes is certain to be audited within a month.
const MIN_STRIPES_FOR_AUDIT: f64 = 50.0;

impl Vaults {
    /// Returns this node's usage report, or `None` while shares are off.
    pub(crate) fn usage_report(&self) -> Option<UsageReport> {
        let UsageSample { taken: usage, earned: measured_contributions } = self.sample(&self.membership.view())?;
        let history = self.shares.history.lock();
        // A contribution may fall only slowly. So the history has a floor for each: its value at the last daily sample,
        // less the allowed fall.
        let mut smoothed_contributions = measured_contributions.clone();
        history.raise_to_floors(&mut smoothed_contributions);
        let usage = usage.into_iter().map(|(vault, bytes)| Taken { vault, bytes, daily: history.daily_growth(vault) });
        let contributions = smoothed_contributions.into_iter().map(|(member, bytes)| {
            let bytes_added_by_floor = bytes - measured_contributions.get(&member).unwrap_or(&0);
            Earned { member, bytes, raised: bytes_added_by_floor }
        });
        Some(UsageReport {
            taken: largest(usage.collect(), |entry| entry.bytes),
            earned: largest(contributions.collect(), |entry| entry.bytes),
        })
    }

    /// Adds a sample to the history if a day has passed. Blocks on the disk.
    pub(crate) fn record_daily_usage(&self) -> io::Result<()> {
        let before = self.shares.history.lock().clone();
        let now_ms = self.ctx.now_ms();
        if before.is_due(now_ms)
            && let Some(sample) = self.sample(&self.membership.view())
        {
            let next = before.after_sample(sample, now_ms);
            next.write(&self.ctx.identity.folder)?;
            *self.shares.history.lock() = next;
        }
        Ok(())
    }

    /// Measures the current usage and contributions. Returns `None` while shares are off.
    fn sample(&self, view: &View) -> Option<UsageSample> {
        if !view.table.admin_records().are_shares_enforced() {
            return None;
        }
        let disks = view.capacity_model().usable_space();
        let local_stripes_per_cluster_byte = self.store.usage().shards as f64 / disks.total().max(1) as f64;
        let own_uptime = self.own_record.uptime_percent().map(|percent| f64::from(percent) / 100.0);
        let mean_uptime = self.scores.mean_uptime(own_uptime);
        let mut contributions: BTreeMap<u64, u64> = BTreeMap::new();
        for record in view.table.members() {
            // A stripe has at most one shard on a node, so a disk that is far larger than the others cannot be filled.
            let usable_bytes = disks.usable(&record.node());
            // A peer should hold a part of this node's stripes that is proportional to its size. If that part is large
            // and the peer has still had no audit in a month, it evidently holds nothing, and contributes nothing.
            let expected_shared_stripes = usable_bytes as f64 * local_stripes_per_cluster_byte;
            let should_have_been_audited = expected_shared_stripes >= MIN_STRIPES_FOR_AUDIT;
            let reliability = self.scores.credited_fraction(&record.node(), should_have_been_audited, mean_uptime);
            let capacity = if record.full {
                usable_bytes.min(capacity_of_full_node(record.used(), record.weight()))
            } else {
                usable_bytes
            };
            let sum = contributions.entry(member_hash(record.cert.zone())).or_default();
            *sum = sum.saturating_add((capacity as f64 * reliability) as u64);
        }
        let usage = view.table.vaults().map(|cert| (vault_prefix(&cert.vault()), self.charged_bytes(&cert.vault())));
        Some(UsageSample { taken: usage.filter(|(_, bytes)| *bytes > 0).collect(), earned: contributions })
    }
}

/// Returns the capacity that counts for a full node. That goes by the bytes that it has `used`, because a node could
/// otherwise earn a large share by offering much and claiming to be full.
fn capacity_of_full_node(used: u64, offered: u64) -> u64 {
    // The node's record rounds its usage down to a sixteenth of its offer, so round up.
    let stored = used.saturating_add(offered / FILL_PARTS);
    // A share is four fifths of a capacity. So add a quarter, which makes the share equal to what the node stores.
    stored.saturating_add(stored / 4)
}

/// Returns the `VAULTS_LIMIT` entries with the most bytes.
fn largest<T>(mut entries: Vec<T>, bytes: fn(&T) -> u64) -> Vec<T> {
    entries.sort_by_key(|entry| Reverse(bytes(entry)));
    entries.truncate(VAULTS_LIMIT);
    entries
}
