//! Stores the time of each vault's last backup, as its devices report it, so that the other members can see it.
//!
//! Layout: FORMAT.md, "Last backups".

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use potluck_proto::id::VaultId;
use potluck_proto::wire;
use potluck_proto::wire::Code;
use potluck_sys::durable;
use serde::{Deserialize, Serialize};

use super::Vaults;
use crate::context::Subsystem;

/// The subfolder of the data folder that has one file for each vault.
const FOLDER: &str = "backups";

/// The maximum number of vaults in one answer.
const MAX_VAULTS: usize = 256;

/// How long a status reply waits for the files to be read.
const STATUS_TIMEOUT: Duration = Duration::from_millis(300);

/// The contents of one vault's file. Times are milliseconds since 1970.
#[derive(Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
struct LastBackupFile {
    /// When the last backup was made, or 0 if that is unknown.
    made_ms: u64,
    /// The owner wants the other members to be notified when the backups stop.
    tells_club: bool,
    /// When this node received the last change.
    told_ms: u64,
}

/// Reads a vault's file. A damaged one counts as missing, and the vault's next backup writes it again.
fn read(folder: &Path, vault: &VaultId) -> Option<LastBackupFile> {
    serde_json::from_slice(&durable::read(&folder.join(vault.to_string())).ok()??).ok()
}

/// Updates a vault's file from a device's report. The time never goes back, unless it lies in the future.
fn save(folder: &Path, vault: &VaultId, call: &wire::LastBackups, now_ms: u64) -> io::Result<()> {
    let old = read(folder, vault).unwrap_or_default();
    let made_ms = old.made_ms.max(call.made_ms).min(now_ms);
    let new = LastBackupFile { made_ms, tells_club: call.tells_club.unwrap_or(old.tells_club), ..old };
    if new == old {
        return Ok(());
    }
    std::fs::create_dir_all(folder)?;
    durable::replace(&folder.join(vault.to_string()), &serde_json::to_vec(&LastBackupFile { told_ms: now_ms, ..new })?)
}

impl Vaults {
    /// Returns when each vault's last backup was made, or nothing if the disk is too slow.
    pub(crate) async fn last_backups(&self) -> Vec<wire::LastBackup> {
        let folder = self.ctx.identity.folder.join(FOLDER);
        let vault_ids = Vec::from_iter(self.membership.view().table.vaults().map(|cert| cert.vault()).take(MAX_VAULTS));
        let all = self.ctx.executor.run(move || read_all(&folder, vault_ids));
        tokio::time::timeout(STATUS_TIMEOUT, all).await.ok().and_then(Result::ok).unwrap_or_default()
    }
}

fn read_all(folder: &Path, vault_ids: Vec<VaultId>) -> Vec<wire::LastBackup> {
    let last = |vault: VaultId| {
        let LastBackupFile { made_ms, tells_club, told_ms } = read(folder, &vault)?;
        Some(wire::LastBackup { vault: Bytes::copy_from_slice(vault.as_bytes()), made_ms, tells_club, told_ms })
    };
    vault_ids.into_iter().filter_map(last).collect()
}

/// Answers a `LastBackups` call with the times of all vaults. If the caller `may_report`, its own time is saved first.
pub(crate) async fn answer(
    vaults: &Arc<Vaults>,
    call: wire::LastBackups,
    may_report: bool,
) -> Result<wire::LastBackupsReply, wire::Error> {
    let own = wire::id("vault", &call.vault)?;
    let folder = vaults.ctx.identity.folder.join(FOLDER);
    let now_ms = vaults.ctx.now_ms();
    let vault_ids = Vec::from_iter(vaults.membership.view().table.vaults().map(|cert| cert.vault()).take(MAX_VAULTS));
    let all = vaults.blocking(move |_| {
        if may_report && let Err(error) = save(&folder, &own, &call, now_ms) {
            tracing::warn!(%error, "the time of a vault's last backup cannot be saved");
        }
        read_all(&folder, vault_ids)
    });
    all.await
        .map(|all| wire::LastBackupsReply { all })
        .map_err(|error| wire::Error::new(Code::Internal, error.to_string()))
}
