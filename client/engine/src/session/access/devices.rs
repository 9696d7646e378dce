//! Guest devices that a vault's owner admits, such as an append-only laptop or a read-only friend.
//!
//! The snapshot tree has one entry per device, holding its certificate. A device's key derives from the vault's secret
//! and the device's name, so the owner can show a token again. Once there is a vault policy, its list counts instead.

use std::time::Duration;

use bytes::Bytes;
use potluck_proto::cert::{DeviceCert, Revocation, Rights};
use potluck_proto::id::DeviceId;
use potluck_proto::invite::ShortToken;
use potluck_proto::member::MemberTable;
use potluck_proto::wire;
use rand::RngExt;

use crate::cluster::Members;
use crate::local::home::{DEFAULT_VAULT, VaultFolder, valid_name};
use crate::session::write::snapshots::SnapshotList;
use crate::session::{ListedSnapshot, Session, SessionError, State, Unlisted};
use crate::vault::entry::{Content, Entry, Kind};
use crate::vault::token::DeviceToken;
use crate::vault::unwritable;

/// Key prefix of devices in the snapshot tree.
const FOLDER: &str = "device/";

/// Precedes the number of a nightly device.
const NIGHTLY: &str = "nightly:";

/// Most nightly devices that a vault can ever have.
const NIGHTLIES: usize = 256;

/// How long a node may take to keep a key bundle.
const KEY_BUNDLE_DEADLINE: Duration = Duration::from_secs(10);

/// Adds, lists and revokes the vault's devices.
#[derive(Clone, Copy)]
pub struct Devices<'a> {
    pub(crate) session: &'a Session,
}

impl Session {
    /// Adds, lists and revokes the vault's devices.
    #[must_use]
    pub fn devices(&self) -> Devices<'_> {
        Devices { session: self }
    }
}

/// The name of a nightly device. No other device can have a colon in its name.
fn nightly(number: usize) -> String {
    format!("{NIGHTLY}{}", number + 1)
}

/// A device that the vault's owner has admitted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Device {
    /// The name that the owner gave it.
    pub name: String,
    /// Its key, rights and validity period.
    pub cert: DeviceCert,
    /// The owner has revoked its certificate.
    pub revoked: bool,
}

impl Device {
    /// Whether it was made for the nightly backups of one of the owner's machines.
    #[must_use]
    pub fn is_nightly(&self) -> bool {
        (0..NIGHTLIES).any(|number| nightly(number) == self.name)
    }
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

impl VaultFolder {
    /// The id of the device that is set up in this folder.
    pub fn device(&self) -> Result<DeviceId, SessionError> {
        Ok(self.certs()?.0.device())
    }

    /// Whether the vault had revoked a device when this folder's last session ended. It asks nobody.
    pub fn has_revoked(&self, device: DeviceId) -> Result<bool, SessionError> {
        let settings = self.profile()?;
        let mut table = MemberTable::new(settings.cluster);
        table.merge(&self.members()?.and_then(|bytes| Members::decode_table(&bytes)).unwrap_or_default());
        Ok(table.vault_states().has_revoked(settings.vault, device))
    }
}

/// Timeout for merging a device's last writes before revoking it.
const BEFORE: Duration = Duration::from_secs(15);

impl<'a> Devices<'a> {
    /// Revokes a device for good. Nodes refuse it from its next call on: some are told now and tell the rest. If the
    /// vault's keys have ever changed, they change again.
    pub async fn revoke(self, name: &str) -> Result<(), SessionError> {
        Box::pin(revoke(self.session, &[name], false)).await
    }

    /// Revokes devices, and changes the keys in any case. Older programs cannot read the vault from then on.
    pub async fn revoke_and_rekey(self, names: &[&str]) -> Result<(), SessionError> {
        Box::pin(revoke(self.session, names, true)).await
    }

    /// The locked machines and the devices admitted with tokens, by name. Machines with the secret are not listed.
    pub async fn list(self, state: &State) -> Result<Vec<Device>, SessionError> {
        Ok(self.list_readable(state).await?.0)
    }

    /// Like [`Session::devices`], but also reports the unreadable part of the list.
    pub async fn list_readable(self, state: &State) -> Result<(Vec<Device>, Unlisted), SessionError> {
        let table = self.session.inner.cluster.members().view().table;
        if let Some(roster) = self.session.inner.keyring.follow()? {
            let listed = roster.devices.clone().into_iter();
            return Ok((
                listed
                    .map(|(name, cert)| Device { name, revoked: table.vault_states().revoked(&cert), cert })
                    .collect(),
                Unlisted::default(),
            ));
        }
        let read = |key: &Bytes, entry: &Entry| {
            let Content::Inline(cert) = &entry.content else { return Ok(None) };
            let cert = DeviceCert::decode(cert)?;
            Ok(Some(Device { name: name_of(key), revoked: table.vault_states().revoked(&cert), cert }))
        };
        self.session.snapshot_list().list_records(state, FOLDER, true, read).await
    }

    /// Admits a device until `expires_ms` (0: forever) and returns its token. Repeating the call returns it again.
    pub async fn add(self, name: &str, rights: Rights, expires_ms: u64) -> Result<DeviceToken, SessionError> {
        if !valid_name(name) {
            let why = "use letters, digits, '-', '_' and '.', but no leading '.'";
            return Err(SessionError::DeviceName { name: name.into(), why });
        }
        self.admit_device(name, rights, expires_ms).await
    }

    /// Admits a new device for the nightly backups of one of the owner's machines. It cannot delete.
    pub async fn add_nightly(self) -> Result<DeviceToken, SessionError> {
        let known = self.list(&self.session.state().await?).await?;
        let table = self.session.inner.cluster.members().view().table;
        let is_free = |(_, id): &(usize, &DeviceId)| {
            !known.iter().any(|device| device.cert.device() == **id)
                && !table.vault_states().has_revoked(self.session.vault_id(), **id)
        };
        self.session.secret()?;
        let all_taken = SessionError::DeviceName { name: nightly(NIGHTLIES), why: "this vault has no number left" };
        let (number, _) = self.nightlies().iter().enumerate().find(is_free).ok_or(all_taken)?;
        self.admit_device(&nightly(number), Rights::READ.and(Rights::WRITE), 0).await
    }

    /// Leaves a token sealed with up to two members, and returns the short token that fetches it. `None` if no member
    /// takes it.
    pub async fn shorten(self, token: &DeviceToken) -> Option<ShortToken> {
        let view = self.session.inner.cluster.members().view();
        let sealed = token.seal(self.session.inner.with_rng(|rng| rng.random()))?.into();
        let key_bundle = wire::KeyBundle { name: token.short(Vec::new()).name().0.to_vec().into(), sealed };
        let mut doors = Vec::new();
        for (node, door) in view.table.routes().doors(None, |node| view.up.contains(node)) {
            let peer = view.table.routes().peer(&node)?;
            let call = wire::request::Kind::KeyBundle(key_bundle.clone());
            match self.session.inner.endpoint.call(&peer, call, Vec::new(), KEY_BUNDLE_DEADLINE).await {
                Ok(_) => doors.push(door),
                Err(error) => tracing::debug!(node = %node.short(), %error, "a node does not take the parcel"),
            }
        }
        (!doors.is_empty()).then(|| token.short(doors))
    }

    /// Revokes a device that is no longer needed. Unlike a stolen one, it keeps its snapshots' claim to be the latest,
    /// and there is no hurry: if its last writes cannot be merged now, nothing is revoked and the result is false.
    pub async fn retire(self, device: DeviceId) -> Result<bool, SessionError> {
        self.publish_retirement(self.sign_retirement(device)?).await
    }

    /// Needs the words. The result can be published later, without them.
    pub(crate) fn sign_retirement(self, device: DeviceId) -> Result<Revocation, SessionError> {
        Ok(Revocation::retire(&self.session.secret()?.signing(), device))
    }

    /// Returns false, and retires nothing, if the device's last writes cannot be merged now.
    pub(crate) async fn publish_retirement(self, retirement: Revocation) -> Result<bool, SessionError> {
        self.session.writer().await?.begin().await?;
        if self
            .session
            .history()
            .read_heads()
            .await?
            .heads
            .iter()
            .any(|head| head.device.device() == retirement.device())
        {
            return Ok(false);
        }
        if self.session.inner.keyring.follow()?.is_some() {
            // The next index has the chunks that this machine inherits.
            self.session.inner.folder.forget_chunks()?;
        }
        self.publish(&[retirement]).await.map(|()| true)
    }

    /// The name of a device that is revoked and still has the newest keys. Nothing is written while there is one.
    pub(crate) fn revoked_key_holder(self) -> Result<Option<String>, SessionError> {
        let keyring = &self.session.inner.keyring;
        Ok(keyring.follow()?.and_then(|roster| keyring.leak(&roster).cloned()))
    }

    pub(crate) fn is_nightly(self, device: DeviceId) -> bool {
        match self.session.inner.keyring.follow() {
            Ok(Some(roster)) => {
                roster.devices.iter().any(|(name, it)| it.device() == device && name.starts_with(NIGHTLY))
            }
            _ => self.session.is_owner() && self.nightlies().contains(&device),
        }
    }

    /// This machine's nightly device. After a loss, the vault may no longer list it.
    pub(crate) fn own_nightly(self) -> Option<Device> {
        let (cert, _) = self.session.inner.folder.nightly_home().vault(DEFAULT_VAULT).ok()?.certs().ok()?;
        let name = nightly(self.nightlies().iter().position(|id| *id == cert.device())?);
        Some(Device { name, revoked: self.session.cluster().members().table().vault_states().revoked(&cert), cert })
    }

    /// The ids that nightly devices can have. Only the owner's devices know them.
    fn nightlies(self) -> &'a [DeviceId] {
        self.session.inner.nightlies.get_or_init(|| {
            let Ok(secret) = self.session.secret() else { return Vec::new() };
            (0..NIGHTLIES).map(|number| secret.device(&nightly(number)).public().into()).collect()
        })
    }

    async fn admit_device(self, name: &str, rights: Rights, expires_ms: u64) -> Result<DeviceToken, SessionError> {
        let secret = self.session.secret()?;
        let refused = |why| SessionError::DeviceName { name: name.into(), why };
        let device = secret.device(name);
        let cert = DeviceCert::issue(
            &secret.signing(),
            DeviceId::from(device.public()),
            rights,
            self.session.now_ms(),
            expires_ms,
        );
        if self.session.inner.cluster.members().view().table.vault_states().revoked(&cert) {
            return Err(refused("a device with this name was revoked permanently"));
        }
        let mut writer = self.session.writer().await?;
        let known = self.list(writer.base()).await?.into_iter().find(|device| device.name == name);
        let cert = match known {
            Some(known) if known.cert.rights() == rights && known.cert.expires_ms() == expires_ms => known.cert,
            Some(_) => return Err(refused("a device with this name has different rights or a different expiry")),
            None if self.session.inner.keyring.follow()?.is_some() => cert,
            None => {
                DeviceCert::decode(cert.as_bytes()).map_err(unwritable("the device's certificate"))?;
                let entry = Entry::inline(Kind::File, cert.as_bytes().clone());
                writer.change_snapshots(vec![(key(name), Some(entry))]).await?;
                writer.commit().await?;
                cert
            }
        };
        if self.session.inner.keyring.follow()?.is_some_and(|roster| !roster.holders.contains_key(&cert.device())) {
            Box::pin(self.session.access().amend(&[], |_, roster| roster.admit(secret, name, &device, cert.clone())))
                .await?;
        }
        let keys = self.session.inner.keys.clone();
        let vault_cert = self.session.inner.folder.certs()?.1;
        Ok(DeviceToken { device, keys, cert, vault_cert, nodes: self.session.access().contacts() })
    }

    pub(crate) async fn publish(self, revocations: &[Revocation]) -> Result<(), SessionError> {
        let revocations = revocations.iter().map(|revocation| revocation.as_bytes().clone()).collect();
        let members = self.session.inner.cluster.members();
        members.merge(&wire::Table { revocations, ..wire::Table::default() });
        self.session.inner.cluster.connect().await?;
        self.session.connection().keep_members();
        Ok(())
    }
}

impl SnapshotList<'_> {
    /// Whether a snapshot counts as this user's own when `latest` is chosen: it is [trusted](Session::trusts), or a
    /// nightly device has made it that is not revoked. One that is merely [retired](Session::retire_device) counts.
    #[must_use]
    pub fn owns(self, kept: &ListedSnapshot) -> bool {
        let is_revoked = |by| {
            self.session.inner.cluster.members().view().table.vault_states().distrusts(self.session.vault_id(), by)
        };
        self.trusts(kept) || kept.by.is_some_and(|by| self.session.devices().is_nightly(by) && !is_revoked(by))
    }

    /// Whether a snapshot is of a nightly device whose work a locked machine has taken over.
    pub(crate) fn inherits(self, kept: &ListedSnapshot) -> bool {
        let table = self.session.cluster().members().table();
        let vault = self.session.vault_id();
        table.vault_states().vault_policy(&vault).is_some()
            && kept.by.is_some_and(|by| table.vault_states().has_revoked(vault, by))
            && self.owns(kept)
    }
}

pub(crate) async fn revoke(session: &Session, names: &[&str], rekeys: bool) -> Result<(), SessionError> {
    let secret = session.secret()?;
    // Merge the device's writes into our head first, because a revoked device's heads need more witnesses.
    let committed = async { session.writer().await?.begin().await };
    // Do not give a thief much time.
    match tokio::time::timeout(BEFORE, committed).await {
        Ok(Ok(_)) => {}
        Ok(Err(error)) => {
            tracing::warn!(%error, "cannot merge the device's last writes before revoking it")
        }
        Err(_) => {
            tracing::warn!("timed out merging the device's last writes before revoking it")
        }
    }
    let roster = session.inner.keyring.follow()?;
    let listed = |name: &str| Some(roster.as_ref()?.devices.get(name)?.device());
    let devices =
        Vec::from_iter(names.iter().map(|name| listed(name).unwrap_or_else(|| secret.device(name).public().into())));
    if devices.contains(&session.device()) {
        return Err(SessionError::NoRight("revoke itself"));
    }
    let revocations =
        Vec::from_iter(devices.iter().map(|it| Revocation::issue(&secret.signing(), *it, session.now_ms())));
    if !rekeys && roster.is_none() {
        return session.devices().publish(&revocations).await;
    }
    match session.access().amend(&revocations, |_, _| ()).await {
        Ok(()) => session.access().turn_older_programs_away().await,
        // The nodes that are up can refuse the device at least.
        Err(why) => session.devices().publish(&revocations).await.and(Err(SessionError::KeysUnchanged(Box::new(why)))),
    }
}
