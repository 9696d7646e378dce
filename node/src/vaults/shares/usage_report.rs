//! Builds this node's usage report: the space that each vault takes here, and the space that each member contributes.
//!
//! A member's contribution is its nodes' usable capacity, reduced by their uptime and audit results as seen from here.
//! It determines the member's *share*, the space that the member may use. In the code, usage is `taken` and
//! contribution is `earned`.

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
        let UsageSample { taken, mut earned } = self.sample(&self.membership.view())?;
        let history = self.shares.history.lock();
        // The history lets a contribution fall only slowly. `raised` is the part that remains only for that reason.
        let present = earned.clone();
        history.raise(&mut earned);
        let taken = taken.into_iter().map(|(vault, bytes)| Taken { vault, bytes, daily: history.daily(vault) });
        let earned = earned.into_iter().map(|(member, bytes)| Earned {
            member,
            bytes,
            raised: bytes - present.get(&member).unwrap_or(&0),
        });
        Some(UsageReport {
            taken: largest(taken.collect(), |it| it.bytes),
            earned: largest(earned.collect(), |it| it.bytes),
        })
    }

    /// Adds a sample to the history if a day has passed. Blocks on the disk.
    pub(crate) fn record_daily_usage(&self) -> io::Result<()> {
        let before = self.shares.history.lock().clone();
        let now_ms = self.ctx.now_ms();
        if before.is_due(now_ms)
            && let Some(sample) = self.sample(&self.membership.view())
        {
            let next = before.next(sample, now_ms);
            next.write(&self.ctx.identity.folder)?;
            *self.shares.history.lock() = next;
        }
        Ok(())
    }

    /// Measures the current usage and contributions. Returns `None` while shares are off.
    fn sample(&self, view: &View) -> Option<UsageSample> {
        let disks = view.table.admin_records().has_shares().then(|| view.layout().disks())?;
        let stripes_per_byte = self.store.usage().shards as f64 / disks.total().max(1) as f64;
        let mut earned: BTreeMap<u64, u64> = BTreeMap::new();
        let usual = self.scores.usual_uptime(self.record.uptime_percent().map(|percent| f64::from(percent) / 100.0));
        for record in view.table.members() {
            let usable = disks.usable(&record.node());
            let merit = self.scores.credited_fraction(
                &record.node(),
                usable as f64 * stripes_per_byte >= MIN_STRIPES_FOR_AUDIT,
                usual,
            );
            // A full node contributes what it holds, whatever it offers. Its record rounds the used space down, so one
            // unit is added. A further quarter is added because shares fill only four fifths of a disk.
            let held = record.used().saturating_add(record.weight() / FILL_PARTS);
            let real = if record.full { held.saturating_add(held / 4) } else { usable };
            let sum = earned.entry(member_hash(record.cert.zone())).or_default();
            *sum = sum.saturating_add((usable.min(real) as f64 * merit) as u64);
        }
        let taken = view.table.vaults().map(|cert| (vault_prefix(&cert.vault()), self.charged_bytes(&cert.vault())));
        Some(UsageSample { taken: taken.filter(|(_, bytes)| *bytes > 0).collect(), earned })
    }
}

/// Returns the `VAULTS_LIMIT` entries with the most bytes.
fn largest<T>(mut entries: Vec<T>, bytes: fn(&T) -> u64) -> Vec<T> {
    entries.sort_by_key(|entry| Reverse(bytes(entry)));
    entries.truncate(VAULTS_LIMIT);
    entries
}
