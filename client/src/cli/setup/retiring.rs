//! Revokes the nightly devices that this machine no longer uses, as copies of their keys may exist.
//!
//! That needs the cluster, and perhaps a passphrase. Ending the nightly backup must work without both, so a file lists
//! the devices until they are revoked.

use std::path::PathBuf;

use anyhow::{Context as _, ensure};
use potluck_proto::durable;
use potluck_proto::id::DeviceId;
use zeroize::Zeroizing;

use crate::cli::context::Context;
use crate::cli::failure::NoPassphrase;
use crate::cli::terminal::passphrase;
use crate::human;
use crate::session::{Session, VaultFolder};
use crate::tasks::waiting;

/// The devices of one vault that wait to be revoked.
pub(super) struct Retiring {
    vault: VaultFolder,
    /// Their ids, one after the other.
    list: PathBuf,
}

impl Retiring {
    pub(super) fn of(vault: &VaultFolder) -> Self {
        Self { vault: vault.clone(), list: vault.path().join("retiring") }
    }

    pub(super) fn is_any(&self) -> bool {
        self.list.exists()
    }

    fn read(&self) -> anyhow::Result<Vec<u8>> {
        Ok(durable::read(&self.list).with_context(|| human::path(&self.list))?.unwrap_or_default())
    }

    pub(super) fn add(&self, device: DeviceId) -> anyhow::Result<()> {
        let ids = [&self.read()?[..], device.as_bytes()].concat();
        durable::replace(&self.list, &ids).with_context(|| format!("cannot write {}", human::path(&self.list)))
    }

    /// Notes that all are revoked.
    pub(super) fn clear(&self) -> anyhow::Result<()> {
        if self.is_any() { std::fs::remove_file(&self.list).with_context(|| human::path(&self.list)) } else { Ok(()) }
    }

    /// The vault's passphrase; `None` if it has none, or if there is nobody to ask.
    pub(super) fn passphrase(&self, context: &Context<'_>) -> anyhow::Result<Option<Zeroizing<String>>> {
        let asked = || passphrase::ask(&context.options, &self.vault);
        match (self.vault.needs_passphrase()? == Some(true)).then(asked).transpose() {
            Err(error) if error.is::<NoPassphrase>() => Ok(None),
            answer => answer,
        }
    }

    /// Revokes them all. A failure is only a warning, which names the `command` to run again.
    pub(super) async fn revoke(&self, context: &Context<'_>, passphrase: Option<&Zeroizing<String>>, command: &str) {
        if !self.is_any() {
            return;
        }
        let revoked = Box::pin(self.try_revoke(context, passphrase.map(|text| text.as_str())));
        if let Err(error) = waiting(context.screen, "the cluster to revoke the nightly device", revoked).await {
            context.screen.warn(format!(
                "the nightly device is not revoked yet ({error:#}). Its key is deleted here, but a copy could still \
                 read the vault: run '{command} --vault {}' again",
                self.vault.name()
            ));
        }
    }

    async fn try_revoke(&self, context: &Context<'_>, passphrase: Option<&str>) -> anyhow::Result<()> {
        let ids = self.read()?;
        let session = Session::open(&context.environment, self.vault.clone(), passphrase).await?;
        let revoked = async {
            for id in ids.as_chunks().0 {
                ensure!(session.retire_device(DeviceId(*id)).await?, "its last backup cannot be read now");
            }
            self.clear()
        };
        let revoked = revoked.await;
        session.close().await;
        revoked
    }
}
