//! Supplies the contents of the node's HTTP server: progress while the node starts, then its metrics, health and
//! reports.
//!
//! `http` handles connections and access, and `page/` holds the files that a browser loads.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use potluck_proto::id::NodeId;
use potluck_proto::verdict::Verdict;
use potluck_proto::wire;

use super::http::{PageSource, Report};
use super::problems::problems_json;
use super::{Monitor, gauges};
use crate::network::reach;
use crate::store::segments::recovery::ReplayProgress;

/// The `PageSource` of a real node.
#[derive(Default)]
pub(crate) struct NodePage {
    /// Progress of opening the store.
    pub(crate) replay_progress: Arc<ReplayProgress>,
    /// The node, once it runs.
    running: OnceLock<Arc<Monitor>>,
}

impl NodePage {
    /// Switches from showing progress to showing the running node.
    pub(crate) fn set_running(&self, monitor: Arc<Monitor>) {
        let _ = self.running.set(monitor);
    }

    /// The running node, or a sentence about its start.
    fn monitor(&self) -> Result<&Arc<Monitor>, String> {
        self.running.get().ok_or_else(|| {
            let (read, segments) = self.replay_progress.read_and_total();
            format!("the node is starting: {read} of the log's {segments} segments are read")
        })
    }
}

impl PageSource for NodePage {
    fn metrics(&self) -> String {
        // An empty scrape is valid.
        let Some(monitor) = self.running.get() else { return "# the node is starting\n".into() };
        let status = monitor.status();
        let metrics = &monitor.ctx.metrics;
        let gauge = |value: u64| i64::try_from(value).unwrap_or(i64::MAX);
        metrics.capacity_bytes.set(gauge(status.capacity));
        metrics.used_bytes.set(gauge(status.used));
        metrics.trash_bytes.set(gauge(status.trash));
        metrics.trash_ready_bytes.set(gauge(status.trash_ready));
        metrics.full.set(i64::from(status.full));
        metrics.shards.set(gauge(status.shards));
        metrics.members.set(gauge(status.members));
        metrics.members_up.set(gauge(status.members_up));
        metrics.clock_offset_seconds.set(status.clock_ahead_ms.map_or(0.0, |ahead_ms| ahead_ms as f64 / 1000.0));
        gauges::update(monitor, &status);
        metrics.text(monitor.ctx.uptime(), Duration::from_millis(monitor.ctx.now_ms()))
    }

    fn health(&self) -> Result<(), String> {
        self.monitor()?.health()
    }

    fn status(&self) -> serde_json::Value {
        match self.running.get() {
            Some(monitor) => {
                let mut status = status_json(&monitor.status());
                status["verdict"] = monitor.verdict_json();
                status
            }
            None => {
                let (read, segments) = self.replay_progress.read_and_total();
                let verdict = Verdict::pending("the node is starting");
                serde_json::json!({ "starting": { "segments_read": read, "segments": segments }, "verdict": verdict })
            }
        }
    }

    fn report(&self, report: Report) -> Result<String, String> {
        let monitor = self.monitor()?;
        Ok(match report {
            Report::Cluster => monitor.cluster_json().to_string(),
            Report::Activity => monitor.activity_json().to_string(),
            Report::ClusterMetrics => monitor.cluster_metrics(),
            Report::Discovery => monitor.discovery_json().to_string(),
        })
    }

    /// Waits until the overview of the cluster is current. Returns at once while the node is starting.
    fn wait_until_current(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            if let Some(monitor) = self.running.get() {
                monitor.await_overview().await;
            }
        })
    }
}

/// A node's status as JSON, in the wire schema's terms.
#[must_use]
pub fn status_json(status: &wire::StatusReply) -> serde_json::Value {
    let id = |bytes: &Bytes| NodeId::from_slice(bytes).map(|node| node.to_string());
    serde_json::json!({
        "node": id(&status.node),
        "software": status.software,
        "zone": status.zone,
        "uptime_ms": status.uptime_ms,
        "problems": problems_json(status),
        "capacity_bytes": status.capacity,
        "used_bytes": status.used,
        "trash_bytes": status.trash,
        "trash_ready_bytes": status.trash_ready,
        "old_copies_bytes": status.old_copies.map_or(0, |copies| copies.bytes),
        "old_copies_left_ms": status.old_copies.map(|copies| copies.left_ms),
        "shards": status.shards,
        "stripes": {
            "whole": status.stripes_whole,
            "waiting": status.stripes_waiting,
            "degraded": status.stripes_degraded,
            "at_risk": status.stripes_at_risk,
            "unreadable": status.stripes_unreadable,
            "unconfirmed": status.stripes_unconfirmed,
            "malformed": status.stripes_malformed,
            "unknown": status.stripes_unknown,
            "by_spare_shards": status.stripes_by_spare,
        },
        "short_stripes": shortfalls_json(&status.shortfalls),
        "repair_queue": status.repair_queue,
        "repair_left_ms": status.repair_left_ms,
        "suspect": status.suspect.iter().filter_map(id).collect::<Vec<_>>(),
        "excluded": status.excluded.iter().filter_map(id).collect::<Vec<_>>(),
        "repaired_shards": status.repaired_shards,
        "repaired_bytes": status.repaired_bytes,
        "rebalanced_shards": status.rebalanced_shards,
        "moving_shards": status.moving_shards,
        "corrupt_shards": status.corrupt_shards,
        "members": status.members,
        "members_up": status.members_up,
        "store": status.store.map(|store| serde_json::json!({
            "segments": store.segments,
            "bytes": store.bytes,
            "live_bytes": store.live,
            "indexed_segments": store.indexed,
            "gaps": store.gaps,
            "unusable_segments": store.unusable,
            "failures": store.failures,
        })),
        "full": status.full,
        "excess_bytes": status.excess,
        "excess_left_ms": (status.excess_left_ms != u64::MAX).then_some(status.excess_left_ms),
        "leaving": status.leaving,
        "left": status.left,
        "survey_age_ms": (status.survey_age_ms != u64::MAX).then_some(status.survey_age_ms),
        "survey_outdated": status.survey_outdated,
        "http": status.http,
        "reach": status.reach.as_ref().map(reach::json),
        "key_also_at": status.key_also_at,
        "clock_ahead_ms": status.clock_ahead_ms,
        "up": status.up.iter().filter_map(id).collect::<Vec<_>>(),
    })
}

/// Returns the totals of the stripes that lack shards, keyed by the reason.
fn shortfalls_json(short: &[wire::Shortfall]) -> serde_json::Value {
    let parts = short.iter().map(|part| {
        let totals = serde_json::json!({ "stripes": part.stripes, "bytes": part.bytes, "wait_ms": part.wait_ms });
        (part.reason().name().to_string(), totals)
    });
    parts.collect::<serde_json::Map<_, _>>().into()
}

#[cfg(test)]
mod tests {
    use potluck_proto::verdict::shortfall::Reason;

    use super::*;

    #[test]
    fn a_status_says_why_stripes_lack_shards() {
        let shortfalls =
            vec![wire::Shortfall { reason: Reason::Full.into(), stripes: 3, bytes: 70, ..Default::default() }];
        let status = status_json(&wire::StatusReply { shortfalls, ..wire::StatusReply::default() });
        let expected = serde_json::json!({ "full": { "stripes": 3, "bytes": 70, "wait_ms": 0 } });
        assert_eq!(status["short_stripes"], expected);
    }

    #[test]
    fn a_node_that_starts_says_how_far_it_is() {
        let page = NodePage::default();
        page.replay_progress.begin(64);
        (0..12).for_each(|_| _ = page.replay_progress.step());
        assert_eq!(page.health().unwrap_err(), "the node is starting: 12 of the log's 64 segments are read");
        assert_eq!(page.status()["starting"], serde_json::json!({ "segments_read": 12, "segments": 64 }));
        assert_eq!(page.status()["verdict"]["answer"], "unknown");
        assert_eq!(page.report(Report::Cluster).err(), page.health().err());
        assert!(page.metrics().starts_with('#'));
    }
}
