//! Reports the time of the vault's last backup to the nodes. They cannot find it out themselves, because only the
//! vault's own devices can read its snapshots.

use std::time::Duration;

use bytes::Bytes;
use potluck_proto::wire::{self, reply, request};

use super::Maintenance;
use crate::local::choices::UserChoices;

/// The timeout is short, because the report is not worth delaying a command for.
const REPORT_TIMEOUT: Duration = Duration::from_secs(2);

impl Maintenance<'_> {
    /// Reports to some nodes that a backup has just completed.
    pub async fn report_backup(self) {
        self.session
            .cluster()
            .notify_connected(&self.last_backups_request(Some(self.session.now_ms())), REPORT_TIMEOUT)
            .await;
    }

    /// Builds a report of this vault's last backup at `made_ms`, or 0 if unknown. It includes whether the other members
    /// may be notified when the backups stop.
    fn last_backups_request(self, made_ms: Option<u64>) -> request::Kind {
        let vault = Bytes::copy_from_slice(self.session.vault_id().as_bytes());
        let tells_club = UserChoices::of(self.session.folder()).notifies_members;
        request::Kind::LastBackups(wire::LastBackups { vault, made_ms: made_ms.unwrap_or(0), tells_club })
    }

    /// Reports the time of the last backup, if it is known. Returns the times that the answering nodes have for all
    /// vaults.
    pub(crate) async fn exchange_last_backups(self, made_ms: Option<u64>) -> Vec<wire::LastBackup> {
        let call = self.last_backups_request(made_ms);
        let backup_times =
            |(_, reply)| if let reply::Kind::LastBackups(reply) = reply { reply.all } else { Vec::new() };
        // Ask all nodes that may hold shards.
        self.session.cluster().ask_up_members(call, REPORT_TIMEOUT).await.into_iter().flat_map(backup_times).collect()
    }
}
