//! The loop that looks at the node every few seconds, and writes what has changed to the history and the log.

use std::sync::Arc;
use std::time::Duration;

use potluck_proto::human::{many, rough};
use potluck_proto::member::Standing;
use tokio::sync::watch;
use tokio::time::Instant;

use super::changes::{Presence, State};
use super::history::{Event, Hour, Level};
use crate::context::sleep_unless_stopped;
use crate::metrics::label::AuditResult;
use crate::monitoring::Monitor;
use crate::policy::shift;

/// Time between two looks. A shorter change may go untold.
const TICK: Duration = Duration::from_secs(5);

/// Time that the other nodes get to answer after a start.
const STARTING: Duration = Duration::from_secs(30);

/// Time between two lines about repair.
const REPAIR_INTERVAL: Duration = Duration::from_secs(60);

/// Keeps the history until `stop` is set.
pub(crate) async fn run(monitor: Arc<Monitor>, mut stop: watch::Receiver<bool>) {
    let mut state = look(&monitor).at_start();
    let mut counted = Hour::default();
    let mut repair = RepairTotals::default();
    let mut saved = Instant::now();
    let mut summed = Instant::now();
    let mut could_save = true;
    note(&monitor, Event::routine("This node has started."));
    count(&monitor, &mut counted);
    while sleep_unless_stopped(&mut stop, TICK).await {
        let next = state.next(look(&monitor), monitor.ctx.uptime() < STARTING);
        let events =
            if next == state { vec![] } else { next.events(&state, &monitor.membership.view().table.names().labels()) };
        let matters = events.iter().any(|event| !event.routine);
        events.into_iter().for_each(|event| note(&monitor, event));
        state = next;
        count(&monitor, &mut counted);
        if summed.elapsed() >= REPAIR_INTERVAL {
            summed = Instant::now();
            if !repair.log(&monitor) {
                repair.note(&monitor);
            }
        }
        if matters || shift::is_time_to_save(monitor.ctx.now_ms(), saved.elapsed()) {
            (could_save, saved) = (save(&monitor, could_save).await, Instant::now());
        }
    }
    count(&monitor, &mut counted);
    repair.log(&monitor);
    repair.note(&monitor);
    note(&monitor, Event::routine("This node has stopped."));
    save(&monitor, could_save).await;
}

fn look(monitor: &Monitor) -> State {
    let view = monitor.membership.view();
    let others = view.table.records().map(|record| record.node()).filter(|node| *node != view.me);
    let presence = |node| match view.table.standing(&node) {
        Some(Standing::Member) if view.is_up(&node) => Presence::Up,
        Some(Standing::Member) => Presence::Away,
        Some(Standing::Lost) => Presence::Lost,
        _ => Presence::Gone,
    };
    let unreadable = monitor.repair.last_survey.lock().as_ref().map_or(0, |survey| survey.counts.unreadable);
    State {
        is_full: monitor.store.full(),
        is_cut_off: !view.majority() && !monitor.record.has_left(),
        unreadable,
        damaged: monitor.store.lost(),
        others: others.map(|node| (node, presence(node))).collect(),
    }
}

/// Adds the work since the counters were last read to the present hour.
fn count(monitor: &Monitor, counted: &mut Hour) {
    let traffic = monitor.ctx.endpoint.stats();
    let results = [AuditResult::Passed, AuditResult::Failed, AuditResult::Unanswered];
    let now = Hour {
        start_ms: monitor.ctx.now_ms(),
        in_bytes: traffic.bytes_in,
        out_bytes: traffic.bytes_out,
        scrubbed_bytes: monitor.ctx.metrics.scrubbed_bytes.get(),
        audits: results.into_iter().map(|result| monitor.ctx.metrics.audits.with(result).get()).sum(),
        used_bytes: monitor.store.usage().live,
    };
    monitor.activity.history().count(std::mem::replace(counted, now), now);
}

fn note(monitor: &Monitor, event: Event) {
    match event.level {
        _ if event.routine => {}
        Level::Info => tracing::info!("{}", event.text),
        Level::Warn => tracing::warn!("{}", event.text),
        Level::Error => tracing::error!("{}", event.text),
    }
    monitor.activity.history().note(monitor.ctx.now_ms(), event);
}

/// Returns whether it worked. Only the first of several failures in a row is logged.
async fn save(monitor: &Arc<Monitor>, worked_before: bool) -> bool {
    let shared = monitor.clone();
    let written = monitor.ctx.executor.run(move || shared.activity.write(&shared.ctx.identity.folder)).await;
    let Err(error) = written.map_err(std::io::Error::other).flatten() else { return true };
    if worked_before {
        tracing::warn!(%error, "the history of this node's activity cannot be saved: a restart will lose it");
    }
    false
}

/// Repair's counters as they were last told: shards rebuilt, their bytes, and shards moved.
#[derive(Default)]
struct RepairTotals {
    logged: [u64; 3],
    noted: [u64; 3],
}

impl RepairTotals {
    /// Logs the work since the last line. Returns whether there was any.
    fn log(&mut self, monitor: &Monitor) -> bool {
        let [rebuilt, rebuilt_bytes, moved] = Self::news(monitor, &mut self.logged);
        if rebuilt + moved > 0 {
            let queued = monitor.ctx.metrics.repair_queue.get();
            tracing::info!(rebuilt, rebuilt_bytes, moved, queued, "shards that repair handled in the last minute");
        }
        rebuilt + moved > 0
    }

    /// Sums up a whole spell of work in the history.
    fn note(&mut self, monitor: &Monitor) {
        let [rebuilt, bytes, moved] = Self::news(monitor, &mut self.noted);
        let pieces = |count| many(count, "piece of data", "pieces of data");
        if rebuilt > 0 {
            note(monitor, Event::routine(format!("This node has rebuilt {} ({}).", pieces(rebuilt), rough(bytes))));
        }
        if moved > 0 {
            note(monitor, Event::routine(format!("This node has moved {} to other machines.", pieces(moved))));
        }
    }

    fn news(monitor: &Monitor, told: &mut [u64; 3]) -> [u64; 3] {
        let metrics = &monitor.ctx.metrics;
        let now = [metrics.repaired_shards.get(), metrics.repaired_bytes.get(), metrics.rebalanced_shards.get()];
        let before = std::mem::replace(told, now);
        std::array::from_fn(|at| now[at] - before[at])
    }
}
