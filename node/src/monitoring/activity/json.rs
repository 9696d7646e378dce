//! Formats the node's activity as JSON, for `/api/v1/activity` and the node's web page.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use crate::metrics::label::AuditResult;
use crate::monitoring::Monitor;
use crate::monitoring::problems::problems_json;
use crate::network::reach;
use crate::store::segments::scrub::ScrubCursor;
use crate::store::segments::table::SegmentStats;

impl Monitor {
    /// Returns this node's problems, disk usage, hourly figures and events. Damage and audits are counted since its
    /// start.
    #[must_use]
    pub fn activity_json(&self) -> Value {
        let status = self.status();
        let at = *self.storage.scrub_cursor.lock();
        let progress = self.store.with_table(|table| progress(table.segments(), at)).filter(|_| status.shards > 0);
        let audits = |result| self.ctx.metrics.audits.with(result).get();
        let history = self.activity.history();
        let events = history.events().map(|(time, it)| json!({ "time_ms": time, "level": it.level, "text": it.text }));
        json!({
            "problems": problems_json(&status),
            "disk": {
                "used_bytes": status.used,
                "trash_bytes": status.trash,
                "capacity_bytes": status.capacity,
                "full": status.full,
            },
            "scrub": { "progress": progress, "damaged": status.corrupt_shards },
            "audits": {
                "passed": audits(AuditResult::Passed),
                "failed": audits(AuditResult::Failed),
                "unanswered": audits(AuditResult::Unanswered),
            },
            "reached": reach::describe(&status.reach.unwrap_or_default()),
            "hours": history.hours(self.ctx.now_ms()),
            "events": events.collect::<Value>(),
        })
    }
}

/// Returns the fraction of the log that lies before scrub's cursor.
fn progress(segments: &BTreeMap<u64, SegmentStats>, at: ScrubCursor) -> Option<f64> {
    let all: u64 = segments.values().map(|facts| facts.bytes).sum();
    let before: u64 = segments.range(..at.segment).map(|(_, facts)| facts.bytes).sum();
    let within = segments.get(&at.segment).map_or(0, |facts| facts.bytes.min(at.offset));
    (all > 0).then(|| (before + within) as f64 / all as f64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_counts_only_the_segments_that_exist() {
        let segments = [1, 3].map(|number| (number, SegmentStats { bytes: 100, ..SegmentStats::default() })).into();
        let found = [0, 2, 3, 4].map(|segment| progress(&segments, ScrubCursor { segment, offset: 50 }));
        assert_eq!(found, [0.0, 0.5, 0.75, 1.0].map(Some));
    }
}
