//! Tells the nodes when this vault was last backed up, since only its own devices can read its snapshots.

use std::time::Duration;

use bytes::Bytes;
use potluck_proto::wire::{self, reply, request};

use super::Maintenance;
use crate::local::choices::Choices;

/// Nobody should wait for this.
const DEADLINE: Duration = Duration::from_secs(2);

impl Maintenance<'_> {
    /// Tells some nodes that a backup has just been completed.
    pub async fn tell_of_backup(self) {
        self.session.cluster().tell_some(&self.last_backups_call(Some(self.session.now_ms())), DEADLINE).await;
    }

    fn last_backups_call(self, made_ms: Option<u64>) -> request::Kind {
        let vault = Bytes::copy_from_slice(self.session.vault_id().as_bytes());
        let tells_club = Choices::of(self.session.folder()).tells_club;
        request::Kind::LastBackups(wire::LastBackups { vault, made_ms: made_ms.unwrap_or(0), tells_club })
    }

    /// Tells that time, if it is known. Returns what each node that answers knows of all vaults.
    pub(crate) async fn exchange_last_backups(self, made_ms: Option<u64>) -> Vec<wire::LastBackup> {
        let call = self.last_backups_call(made_ms);
        let all = |(_, reply)| if let reply::Kind::LastBackups(reply) = reply { reply.all } else { Vec::new() };
        self.session.cluster().ask_holders(call, DEADLINE).await.into_iter().flat_map(all).collect()
    }
}
