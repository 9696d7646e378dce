//! The task that expires old entries of each vault's head history, and saves the history to disk.
//!
//! The *head history* has a vault's earlier heads, from which its owner can get back what a device has deleted. An
//! entry expires once the data that only it needs has passed both the deletion grace period and its time in the trash.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use potluck_proto::id::VaultId;
use potluck_sys::durable;
use tokio::sync::watch;

use crate::context::Subsystem;
use crate::os::owner;
use crate::vaults::Vaults;
use crate::vaults::history::FOLDER;
use crate::vaults::history::timeline::Timeline;

/// The time between two saves.
const INTERVAL: Duration = Duration::from_secs(60);

/// Saves the history until `stop` is set, and once more then.
pub(crate) async fn run(vaults: Arc<Vaults>, mut stop: watch::Receiver<bool>) {
    let mut unsaved = BTreeSet::new();
    loop {
        let is_last = tokio::time::timeout(INTERVAL, stop.wait_for(|stop| *stop)).await.is_ok();
        unsaved.append(&mut vaults.heads.history.unsaved.lock());
        for (vault, timeline) in vaults.heads.history.timelines.lock().iter_mut() {
            // Heads that name an older live set than the newest one whose grace period is over begin to expire.
            let has_changed = timeline.expire(
                vaults.ctx.running_ms(),
                vaults.live_sets.newest_past_grace_period(vault),
                vaults.ctx.config.trash_time,
            );
            unsaved.extend(has_changed.then_some(*vault));
        }
        for vault in unsaved.clone() {
            match vaults.blocking(move |vaults| save(vaults, &vault)).await.map_err(io::Error::other).flatten() {
                Ok(()) => _ = unsaved.remove(&vault),
                Err(error) => tracing::warn!(%vault, %error, "a vault's history cannot be saved: will retry"),
            }
        }
        if is_last {
            return;
        }
    }
}

fn save(vaults: &Vaults, vault: &VaultId) -> io::Result<()> {
    let folder = vaults.ctx.config.data.join(FOLDER);
    if !folder.exists() {
        durable::make_folder(&folder)?;
        // If the node runs as root, give the new folder to the owner of the data folder.
        owner::hand_over(&folder);
    }
    durable::replace(&folder.join(vault.to_string()), &vaults.heads.history.with(vault, Timeline::encode))
}
