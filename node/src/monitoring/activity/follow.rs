//! The task that samples the node's state every few seconds, and writes the changes to the activity history and the
//! log. The *activity history* is what the node's web page shows: figures for each hour, and events in plain words.

use std::sync::Arc;
use std::time::Duration;

use potluck_proto::human::{format_size, pluralize};
use potluck_proto::member::MemberStatus;
use tokio::sync::watch;
use tokio::time::Instant;

use super::changes::{NodeSnapshot, Presence};
use super::history::{ActivityEvent, HourlyFigures, Level};
use crate::context::{Subsystem, sleep_unless_stopped};
use crate::metrics::label::AuditResult;
use crate::monitoring::Monitor;
use crate::throttle::disk_hours;

/// The time between two samples. A shorter change may be missed.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);

/// Time that the other nodes get to answer after a start.
const STARTUP_PERIOD: Duration = Duration::from_secs(30);

/// The time between two lines about repair.
const REPAIR_LOG_INTERVAL: Duration = Duration::from_secs(60);

/// Keeps the history until `stop` is set.
pub(crate) async fn run(monitor: Arc<Monitor>, mut stop: watch::Receiver<bool>) {
    let mut state = sample(&monitor).at_start();
    let mut counted = HourlyFigures::default();
    let mut repair = RepairTotals::default();
    let mut saved = Instant::now();
    let mut repair_logged_at = Instant::now();
    let mut could_save = true;
    note(&monitor, ActivityEvent::routine("This node has started."));
    count(&monitor, &mut counted);
    while sleep_unless_stopped(&mut stop, SAMPLE_INTERVAL).await {
        let next = state.next(sample(&monitor), monitor.ctx.uptime() < STARTUP_PERIOD);
        let events =
            if next == state { vec![] } else { next.events(&state, &monitor.membership.view().table.names().labels()) };
        let is_important = events.iter().any(|event| !event.routine);
        for event in events {
            note(&monitor, event);
        }
        state = next;
        count(&monitor, &mut counted);
        if repair_logged_at.elapsed() >= REPAIR_LOG_INTERVAL {
            repair_logged_at = Instant::now();
            // The history gets one summary after repair has been idle for a whole interval.
            if !repair.log(&monitor) {
                repair.note(&monitor);
            }
        }
        if is_important || disk_hours::is_time_to_save(monitor.ctx.now_ms(), saved.elapsed()) {
            could_save = save(&monitor, could_save).await;
            saved = Instant::now();
        }
    }
    count(&monitor, &mut counted);
    repair.log(&monitor);
    repair.note(&monitor);
    note(&monitor, ActivityEvent::routine("This node has stopped."));
    save(&monitor, could_save).await;
}

fn sample(monitor: &Monitor) -> NodeSnapshot {
    let view = monitor.membership.view();
    let others = view.table.records().map(|record| record.node()).filter(|node| *node != view.me);
    let presence = |node| match view.table.status(&node) {
        Some(MemberStatus::Member) if view.is_up(&node) => Presence::Up,
        Some(MemberStatus::Member) => Presence::Away,
        Some(MemberStatus::Lost) => Presence::Lost,
        _ => Presence::Gone,
    };
    let unreadable = monitor.repair.last_survey.lock().as_ref().map_or(0, |survey| survey.counts.unreadable);
    NodeSnapshot {
        is_full: monitor.store.is_full(),
        is_cut_off: !view.has_majority() && !monitor.record.has_left(),
        unreadable,
        damaged: monitor.store.lost_count(),
        others: others.map(|node| (node, presence(node))).collect(),
    }
}

/// Adds the work since the counters were last read to the present hour. `counted` holds that last reading.
fn count(monitor: &Monitor, counted: &mut HourlyFigures) {
    let traffic = monitor.ctx.endpoint.stats();
    let results = [AuditResult::Passed, AuditResult::Failed, AuditResult::Unanswered];
    let now = HourlyFigures {
        start_ms: monitor.ctx.now_ms(),
        in_bytes: traffic.bytes_in,
        out_bytes: traffic.bytes_out,
        scrubbed_bytes: monitor.ctx.metrics.scrubbed_bytes.get(),
        audits: results.into_iter().map(|result| monitor.ctx.metrics.audits.with(result).get()).sum(),
        used_bytes: monitor.store.usage().live,
    };
    monitor.activity.history().count(std::mem::replace(counted, now), now);
}

/// Adds an event to the history, and logs it unless it is routine.
fn note(monitor: &Monitor, event: ActivityEvent) {
    match event.level {
        _ if event.routine => {}
        Level::Info => tracing::info!("{}", event.text),
        Level::Warn => tracing::warn!("{}", event.text),
        Level::Error => tracing::error!("{}", event.text),
    }
    monitor.activity.history().note(monitor.ctx.now_ms(), event);
}

/// Saves the history, and returns whether that worked. Only the first of several failures in a row is logged.
async fn save(monitor: &Arc<Monitor>, worked_before: bool) -> bool {
    let written = monitor.blocking(|monitor| monitor.activity.write(&monitor.ctx.identity.folder));
    let Err(error) = written.await.flatten() else { return true };
    if worked_before {
        tracing::warn!(%error, "the history of this node's activity cannot be saved: a restart will lose it");
    }
    false
}

/// Repair's counters as they were last logged and last added to the history: shards rebuilt, their bytes, shards moved.
#[derive(Default)]
struct RepairTotals {
    logged: [u64; 3],
    noted: [u64; 3],
}

impl RepairTotals {
    /// Logs the work since the last line. Returns whether there was any.
    fn log(&mut self, monitor: &Monitor) -> bool {
        let [rebuilt, rebuilt_bytes, moved] = Self::increase(monitor, &mut self.logged);
        if rebuilt + moved > 0 {
            let queued = monitor.ctx.metrics.repair_queue.get();
            tracing::info!(rebuilt, rebuilt_bytes, moved, queued, "shards that repair handled in the last minute");
        }
        rebuilt + moved > 0
    }

    /// Adds one summary of a whole period of repair to the history.
    fn note(&mut self, monitor: &Monitor) {
        let [rebuilt, bytes, moved] = Self::increase(monitor, &mut self.noted);
        let pieces = |count| pluralize(count, "piece of data", "pieces of data");
        if rebuilt > 0 {
            note(
                monitor,
                ActivityEvent::routine(format!("This node has rebuilt {} ({}).", pieces(rebuilt), format_size(bytes))),
            );
        }
        if moved > 0 {
            note(monitor, ActivityEvent::routine(format!("This node has moved {} to other machines.", pieces(moved))));
        }
    }

    /// Returns how much repair's counters have grown since `last`, and updates `last`.
    fn increase(monitor: &Monitor, last: &mut [u64; 3]) -> [u64; 3] {
        let metrics = &monitor.ctx.metrics;
        let now = [metrics.repaired_shards.get(), metrics.repaired_bytes.get(), metrics.rebalanced_shards.get()];
        let before = std::mem::replace(last, now);
        std::array::from_fn(|at| now[at] - before[at])
    }
}
