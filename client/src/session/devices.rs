//! The devices that a vault's owner lets in beside his own: a laptop that may only add, a friend who may only read.
//!
//! Which there are is written in the vault itself, in the tree of snapshots: one entry a device, which holds its certificate. Their keys derive
//! from the vault's secret and their names, so that the owner can show a token again.

use std::time::Duration;

use bytes::Bytes;
use potluck_proto::cert::{DeviceCert, Revocation, Rights};
use potluck_proto::id::DeviceId;
use potluck_proto::wire;

use super::home::valid_name;
use super::{Session, SessionError, State, Unlisted};
use crate::vault::entry::{Content, Entry, Kind};
use crate::vault::token::DeviceToken;
use crate::vault::unwritable;

/// What the keys of devices begin with in the tree of snapshots.
const FOLDER: &str = "device/";

/// A device that the vault's owner has let in.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Device {
    /// What the owner calls it.
    pub name: String,
    /// Its key, rights and times.
    pub cert: DeviceCert,
    /// The owner has taken its certificate back.
    pub revoked: bool,
}

fn key(name: &str) -> Bytes {
    [FOLDER, name].concat().into()
}

fn name_of(key: &[u8]) -> String {
    String::from_utf8_lossy(key.strip_prefix(FOLDER.as_bytes()).unwrap_or(key)).into_owned()
}

impl Unlisted {
    /// The names of the devices whose entries cannot be read.
    pub fn devices(&self) -> impl Iterator<Item = String> {
        self.unreadable.iter().map(|key| name_of(key))
    }
}

/// How long it may take to take in what a device has written, before it is revoked.
const BEFORE: Duration = Duration::from_secs(15);

impl Session {
    /// The devices that the vault's owner has let in with tokens, by name. Those that were set up with the vault's words are not among them.
    pub async fn devices(&self, state: &State) -> Result<Vec<Device>, SessionError> {
        Ok(self.devices_that_are_listed(state).await?.0)
    }

    /// As [`Session::devices`], and what cannot be read of their list.
    pub async fn devices_that_are_listed(&self, state: &State) -> Result<(Vec<Device>, Unlisted), SessionError> {
        let table = self.inner.cluster.members().view().table;
        let read = |key: &Bytes, entry: &Entry| {
            let Content::Inline(cert) = &entry.content else { return Ok(None) };
            let cert = DeviceCert::decode(cert)?;
            Ok(Some(Device { name: name_of(key), revoked: table.revoked(&cert), cert }))
        };
        self.list_records(state, FOLDER, true, read).await
    }

    /// Lets a device in, until `expires_ms` (0: no end), and gives the token that sets it up. The same again gives the same token again.
    pub async fn add_device(&self, name: &str, rights: Rights, expires_ms: u64) -> Result<DeviceToken, SessionError> {
        let secret = self.secret()?;
        let refused = |why| SessionError::DeviceName { name: name.into(), why };
        if !valid_name(name) {
            return Err(refused("use letters, digits, '-', '_' and '.', not first"));
        }
        let device = secret.device(name);
        let cert = DeviceCert::issue(
            &secret.signing(),
            DeviceId::from(device.public()),
            rights,
            (self.inner.clock)(),
            expires_ms,
        );
        if self.inner.cluster.members().view().table.revoked(&cert) {
            return Err(refused("a device of this name was revoked, and that is for ever"));
        }
        let mut writer = self.writer().await?;
        let known = self.devices(writer.base()).await?.into_iter().find(|device| device.name == name);
        let cert = match known {
            Some(known) if known.cert.rights() == rights && known.cert.expires_ms() == expires_ms => known.cert,
            Some(_) => return Err(refused("there is one of this name, with other rights or another end")),
            None => {
                DeviceCert::decode(cert.as_bytes()).map_err(unwritable("the device's certificate"))?;
                let entry = Entry::inline(Kind::File, cert.as_bytes().clone());
                writer.change_snapshots(vec![(key(name), Some(entry))]).await?;
                writer.commit().await?;
                cert
            }
        };
        let (keys, vault_cert) = (self.inner.keys.clone(), self.inner.folder.certs()?.1);
        Ok(DeviceToken { device, keys, cert, vault_cert, nodes: self.contacts() })
    }

    /// Takes a device's certificate back, for ever: nodes refuse it from the next call on. Some are told now, the others by them.
    pub async fn revoke_device(&self, name: &str) -> Result<(), SessionError> {
        let secret = self.secret()?;
        // What the device has written until now is in our own head first: once it is revoked, fewer listen to what it has said.
        let committed = async { self.writer().await?.begin().await };
        // A thief is not given long.
        match tokio::time::timeout(BEFORE, committed).await {
            Ok(Ok(_)) => {}
            Ok(Err(error)) => {
                tracing::warn!(%error, "what the device wrote last was not taken in before it was revoked")
            }
            Err(_) => {
                tracing::warn!("what the device wrote last was not taken in before it was revoked: that takes too long")
            }
        }
        let device = DeviceId::from(secret.device(name).public());
        let revocation = Revocation::issue(&secret.signing(), device, (self.inner.clock)());
        let revocations = vec![revocation.as_bytes().clone()];
        let members = self.inner.cluster.members();
        members.merge(&wire::Table { revocations, ..wire::Table::default() });
        self.inner.cluster.connect().await?;
        self.keep_members();
        Ok(())
    }
}
