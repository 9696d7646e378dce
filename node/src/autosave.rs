//! Two tasks that save small files in the data directory while the node runs, so that a crash loses little.
//!
//! One keeps a copy of the member table outside the log. The other saves the daily usage figures and the *running
//! time*, the total time for which the node has run, by which the trash expires.
//!
//! The second task also renews this node's record in the member table when that is out of date. Peers may have declared
//! this node lost after a long absence; a newly signed record proves that the node is back.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use potluck_sys::durable;
use prost::Message;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};

use crate::context::{NodeContext, Subsystem};
use crate::identity::TABLE_FILE;
use crate::membership::Membership;
use crate::membership::own_record::is_declared_lost;
use crate::throttle::disk_hours;
use crate::vaults::Vaults;

/// The time between two saves of the running time, while the log changes.
const RUNNING_TIME_INTERVAL: Duration = Duration::from_secs(60);

/// The minimum time between two saves of the member table, per node in it. A large table is long, and changes often.
const TABLE_INTERVAL_PER_NODE: Duration = Duration::from_millis(200);

/// The time before a retry after saving the member table has failed, for example because the disk is full.
const TABLE_RETRY_INTERVAL: Duration = Duration::from_secs(60);

/// Decides when the running time is saved. An idle node saves only in the *disk hours*, the one hour in five that is
/// for routine disk work, so that its disk can spin down in between. A crash then only keeps the trash for longer.
struct SaveSchedule {
    saved_at: Instant,
    /// The size of the log at the last save.
    saved_log_bytes: u64,
}

impl SaveSchedule {
    /// Returns whether a save is due, and if so, counts it as made.
    fn claim_due_save(&mut self, vaults: &Vaults) -> bool {
        let log_bytes = vaults.store.with_table(|table| table.bytes());
        let has_log_changed = log_bytes != self.saved_log_bytes;
        let is_due = has_log_changed || disk_hours::is_time_to_save(vaults.ctx.now_ms(), self.saved_at.elapsed());
        if is_due {
            self.saved_at = Instant::now();
            self.saved_log_bytes = log_bytes;
        }
        is_due
    }
}

/// Until `stop` is set, periodically renews this node's record if it is out of date, and saves the running time and the
/// daily usage figures when that is due. If the node is declared lost, it renews the record at once.
///
/// `vaults` also serves as the handle to the store, the membership and this node's record.
pub(crate) async fn keep_saving_running_time(vaults: Arc<Vaults>, mut stop: watch::Receiver<bool>) {
    let mut views = vaults.membership.watch();
    let mut next_tick = Instant::now() + RUNNING_TIME_INTERVAL;
    let mut schedule = SaveSchedule { saved_at: Instant::now(), saved_log_bytes: 0 };
    // The task wakes early at most once between two ticks. If the new record cannot be written, the node stays declared
    // lost, which would otherwise cause a busy loop.
    let mut may_wake_early = true;
    loop {
        let declared_lost = async { views.wait_for(|view| is_declared_lost(view)).await.is_ok() };
        let is_lost = tokio::select! {
            biased;
            _ = stop.wait_for(|stop| *stop) => return,
            is_lost = declared_lost, if may_wake_early => is_lost,
            () = sleep_until(next_tick) => false,
        };
        if is_lost {
            tracing::warn!("this node was declared lost: announcing that it is back");
            may_wake_early = false;
        } else {
            next_tick = Instant::now() + RUNNING_TIME_INTERVAL;
            may_wake_early = true;
        }

        let must_save = schedule.claim_due_save(&vaults);
        let result = vaults.blocking(move |vaults| {
            // If this node was declared lost, `refresh` signs the new record that announces its return.
            vaults.own_record.refresh()?;
            if must_save {
                vaults.own_record.save_running_time()?;
                vaults.record_daily_usage()?;
            }
            Ok(())
        });
        if let Err(error) = result.await.flatten() {
            tracing::error!(%error, "the node's state cannot be written to disk");
        }
    }
}

/// Saves the member table outside the log, so that the node can find its peers if the log is lost. Blocks on the disk.
pub(crate) fn save_member_table(ctx: &NodeContext, membership: &Membership) -> io::Result<()> {
    let table = membership.view().table.to_wire().encode_to_vec();
    durable::replace(&ctx.identity.folder.join(TABLE_FILE), &table)
}

/// Saves the member table whenever it changes, until `stop` is set.
///
/// With an old copy, a node that loses its log would forget vaults and members, and could take its cluster for empty.
pub(crate) async fn keep_saving_member_table(
    ctx: Arc<NodeContext>,
    membership: Arc<Membership>,
    mut stop: watch::Receiver<bool>,
) {
    let mut views = membership.watch();
    let mut saved_digest = None;
    let save_changes = async {
        while let Ok(digest) = views.wait_for(|view| Some(view.digest) != saved_digest).await.map(|view| view.digest) {
            let save = {
                let ctx = ctx.clone();
                let membership = membership.clone();
                move || save_member_table(&ctx, &membership)
            };
            match ctx.executor.run(save).await.map_err(io::Error::other).flatten() {
                Ok(()) => saved_digest = Some(digest),
                Err(error) => {
                    tracing::warn!(%error, "the copy of the member table cannot be written");
                    sleep(TABLE_RETRY_INTERVAL).await;
                }
            }
            sleep(TABLE_INTERVAL_PER_NODE * membership.view().table.records().count() as u32).await;
        }
    };
    tokio::select! {
        biased;
        _ = stop.wait_for(|stop| *stop) => {}
        () = save_changes => {}
    }
}
