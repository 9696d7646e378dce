//! Two paced background loops: scrub re-reads the log, and compaction reclaims space. Also updates the metrics.
//!
//! The modules below look after the rest of the disk: its `checkpoint` and `trash`, and `losses` of files. Others keep
//! what [`crate::vaults`] knows current: `sweeping`, `endings`, `history`, `shares` and `silence`.

pub(crate) mod schedule;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use potluck_proto::encoding::{Decoder, Encoder};
use potluck_proto::id::VaultId;
use potluck_proto::short::Reason;
use potluck_proto::wire;
use potluck_sys::durable;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::core::Core;
use crate::metrics::label::{Direction, FoundBy, HeadState, Loop, PeerTrust, StoreBytes, StripeState};
use crate::policy::shift;
use crate::store::segments::compaction::Step;
use crate::store::segments::format::Kind;
use crate::store::segments::scrub::{Cursor, Scrubbed};
use crate::store::segments::space::Need;

/// For this long after a start, scrub runs at any hour. The disk is turning, and may have been handled.
const SCRUB_AT_START: Duration = Duration::from_secs(600);

/// The cursor's file in the data folder.
const SCRUB_FILE: &str = "scrub";

/// Time between two checks for a segment worth compacting.
const COMPACT_INTERVAL: Duration = Duration::from_secs(5);

/// A look for work goes through all segments. So a large store with enough room looks less often.
const COMPACT_REST_A_SEGMENT: Duration = Duration::from_millis(2);

/// Most finished segments indexed in one step.
const INDEXED_AT_ONCE: usize = 4;

/// Waits for `time`. Returns false at once when `stop` is set.
pub(crate) async fn rest(stop: &mut watch::Receiver<bool>, time: Duration) -> bool {
    tokio::select! {
        biased;
        _ = stop.wait_for(|stop| *stop) => false,
        () = tokio::time::sleep(time) => true,
    }
}

/// Reads the whole log once in each period, until `stop` is set.
pub async fn scrub(core: Arc<Core>, mut stop: watch::Receiver<bool>) {
    core.metrics.loop_started(Loop::Scrub, core.uptime());
    let mut at = read_cursor(&core.identity.folder);
    let mut noted = Instant::now();
    let mut pause = schedule::PAUSE;
    while rest(&mut stop, pause).await {
        let stored = core.store.with_table(|table| table.bytes());
        let keeps_shifts = schedule::fits_in_shifts(&core.config, stored);
        let scrub_time = schedule::period(&core.config, stored) / if keeps_shifts { shift::ONE_IN } else { 1 };
        if keeps_shifts && core.uptime() > SCRUB_AT_START && !shift::is_on((core.clock)()) {
            core.metrics.loop_ran(Loop::Scrub, Duration::ZERO, core.uptime());
            pause = schedule::REST;
            continue;
        }
        let began = Instant::now();
        let shared = core.clone();
        let step = core.executor.run(move || shared.store.scrub(at, schedule::STEP)).await;
        let (next, bytes) = match step {
            Ok(Ok(found)) => {
                let done = (found.next, found.bytes);
                take_in_scrubbed(&core, found).await;
                done
            }
            Ok(Err(error)) => {
                tracing::error!(%error, "scrub cannot record what it found");
                (Some(at), 0)
            }
            Err(error) => {
                tracing::error!(%error, "scrub failed");
                (Some(at), 0)
            }
        };
        // Pause in proportion to the share of the log read. If nothing was, the pass is over or the disk is failing.
        let share = scrub_time.mul_f64(f64::min(bytes as f64 / stored.max(1) as f64, 1.0)).min(schedule::REST);
        pause = if bytes == 0 && next.is_none_or(|next| next == at) { schedule::REST } else { schedule::PAUSE };
        at = next.unwrap_or_default();
        *core.activity.scrub() = at;
        if noted.elapsed() >= shift::SAVE_INTERVAL {
            note_cursor(&core, at).await;
            noted = Instant::now();
        }
        core.pace(bytes as usize).await;
        pause = pause.max(share.saturating_sub(began.elapsed())).max(core.seek_pause(1));
        core.metrics.loop_ran(Loop::Scrub, began.elapsed(), core.uptime());
    }
    note_cursor(&core, at).await;
}

async fn take_in_scrubbed(core: &Arc<Core>, found: Scrubbed) {
    core.metrics.scrubbed_bytes.inc_by(found.bytes);
    core.metrics.store_mended.inc_by(found.mended);
    for stripe in found.lost {
        core.found_corrupt(stripe, FoundBy::Scrub);
    }
    for (kind, key) in found.facts {
        tracing::warn!(?kind, "rewriting a record that scrub found damaged");
        core.metrics.store_mended.inc();
        rewrite(core, kind, key).await;
    }
}

/// Stores a head, member record or live set again, from memory.
pub(crate) async fn rewrite(core: &Arc<Core>, kind: Kind, key: [u8; 32]) {
    let written = match kind {
        Kind::Head => core.heads.rewrite(VaultId(key)).await.map_err(|error| error.message),
        Kind::LiveSet => {
            let written = core.blocking(move |core| core.live_sets.write(VaultId(key))).await;
            written.map_err(|error| error.to_string()).and_then(|done| done.map_err(|error| error.to_string()))
        }
        _ => core.blocking(|core| core.membership.rewrite()).await.flatten().map_err(|error| error.to_string()),
    };
    if let Err(error) = written {
        tracing::error!(?kind, error, "a damaged record could not be rewritten");
    }
}

/// The saved cursor, or the beginning of the log.
fn read_cursor(folder: &Path) -> Cursor {
    let read = || {
        let bytes = durable::read(&folder.join(SCRUB_FILE)).ok()??;
        let mut decoder = Decoder::new(&bytes);
        let cursor = Cursor { segment: decoder.u64("segment").ok()?, offset: decoder.u64("offset").ok()? };
        decoder.finish().ok().map(|()| cursor)
    };
    read().unwrap_or_default()
}

async fn note_cursor(core: &Arc<Core>, at: Cursor) {
    let path = core.identity.folder.join(SCRUB_FILE);
    let mut encoder = Encoder::new();
    encoder.u64(at.segment).u64(at.offset);
    let noted = core.executor.run(move || durable::replace(&path, encoder.as_slice())).await;
    if let Ok(Err(error)) = noted {
        tracing::warn!(%error, "scrub's progress cannot be saved: a restart will lose it");
    }
}

/// Reclaims the space of dead records and keeps the index up to date, until `stop` is set.
pub async fn compact(core: Arc<Core>, mut stop: watch::Receiver<bool>) {
    core.metrics.loop_started(Loop::Compact, core.uptime());
    let mut rests_until = Instant::now();
    while rest(&mut stop, COMPACT_INTERVAL).await {
        let began = Instant::now();
        if began < rests_until && core.store.need() == Need::None {
            continue;
        }
        loop {
            let shared = core.clone();
            match core.executor.run(move || shared.store.compact_step()).await {
                Ok(Ok(Step::Idle)) => break,
                Ok(Ok(Step::Copied(bytes))) => {
                    core.metrics.compaction_copied_bytes.inc_by(bytes);
                    // Refusing puts for lack of space is worse than a busy disk.
                    if core.store.need() < Need::Urgent {
                        // Read, written, and read back.
                        core.pace(3 * bytes as usize).await;
                    }
                }
                Ok(Ok(Step::Emptied(done))) => {
                    core.metrics.compaction_freed_bytes.inc_by(done.bytes - done.copied.min(done.bytes));
                    tracing::debug!(segment = done.segment, bytes = done.bytes, copied = done.copied, "emptied");
                }
                Ok(Err(error)) => {
                    tracing::error!(%error, "a segment could not be emptied");
                    break;
                }
                Err(error) => {
                    tracing::error!(%error, "compaction failed");
                    break;
                }
            }
            if *stop.borrow() {
                return;
            }
        }
        let shared = core.clone();
        match core.executor.run(move || shared.store.index_segments(INDEXED_AT_ONCE)).await {
            Ok(0) => {
                let segments = core.store.with_table(|table| table.segments().len());
                rests_until = began + COMPACT_REST_A_SEGMENT * segments as u32;
            }
            Ok(_) => {}
            Err(error) => tracing::error!(%error, "the index cannot be kept up to date"),
        }
        core.metrics.loop_ran(Loop::Compact, began.elapsed(), core.uptime());
    }
}

/// Puts the loops' results into the metrics.
pub(crate) fn show(core: &Core, status: &wire::StatusReply) {
    let stripes = [
        (StripeState::Whole, status.stripes_whole),
        (StripeState::Waiting, status.stripes_waiting),
        (StripeState::Degraded, status.stripes_degraded),
        (StripeState::AtRisk, status.stripes_at_risk),
        (StripeState::Unreadable, status.stripes_unreadable),
        (StripeState::Unconfirmed, status.stripes_unconfirmed),
        (StripeState::Malformed, status.stripes_malformed),
        (StripeState::Unknown, status.stripes_unknown),
    ];
    for (state, count) in stripes {
        core.metrics.stripes.with(state).set(i64::try_from(count).unwrap_or(i64::MAX));
    }
    for reason in Reason::ALL {
        let part = status.short.iter().find(|part| part.reason() == reason);
        let (stripes, bytes) = part.map_or((0, 0), |part| (part.stripes, part.bytes));
        core.metrics.short_stripes.with(reason).set(i64::try_from(stripes).unwrap_or(i64::MAX));
        core.metrics.short_bytes.with(reason).set(i64::try_from(bytes).unwrap_or(i64::MAX));
    }
    let heads = core.heads.counts();
    for (state, count) in [
        (HeadState::Settled, heads.settled),
        (HeadState::Unsettled, heads.unsettled),
        (HeadState::Behind, heads.behind),
    ] {
        core.metrics.heads.with(state).set(i64::try_from(count).unwrap_or(i64::MAX));
    }
    let view = core.membership.view();
    core.metrics.few_zones.set(view.ring.has_few_zones(view.club().scheme()).into());
    let gauge = |value: u64| i64::try_from(value).unwrap_or(i64::MAX);
    let suspect = status.suspect.len() as u64;
    let excluded = status.excluded.len() as u64;
    core.metrics.peers.with(PeerTrust::Suspect).set(gauge(suspect));
    core.metrics.peers.with(PeerTrust::Excluded).set(gauge(excluded));
    core.metrics.peers.with(PeerTrust::Full).set(gauge(status.members.saturating_sub(1 + suspect + excluded)));
    let stats = core.store.stats();
    core.metrics.store_segments.set(gauge(stats.segments));
    core.metrics.store_bytes.with(StoreBytes::Live).set(gauge(stats.live));
    core.metrics.store_bytes.with(StoreBytes::Dead).set(gauge(stats.bytes.saturating_sub(stats.live)));
    core.metrics.store_gaps.set(gauge(stats.gaps + stats.unusable));
    core.metrics.store_indexed.set(gauge(stats.indexed));
    let transport = core.endpoint.stats();
    core.metrics.transport_connections.set(transport.connections as i64);
    let counters = [
        (&core.metrics.store_failures, stats.failures),
        (core.metrics.transport_bytes.with(Direction::In), transport.bytes_in),
        (core.metrics.transport_bytes.with(Direction::Out), transport.bytes_out),
        (&core.metrics.transport_datagrams_dropped, transport.datagrams_dropped),
    ];
    for (counter, value) in counters {
        counter.inc_by(value.saturating_sub(counter.get()));
    }
}
