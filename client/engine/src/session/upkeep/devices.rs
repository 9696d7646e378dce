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
use crate::session::local::home::{DEFAULT_VAULT, valid_name};
use crate::session::{ListedSnapshot, Session, SessionError, State, Unlisted, VaultFolder};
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
        Ok(table.has_revoked(settings.vault, device))
    }
}

/// Timeout for merging a device's last writes before revoking it.
const BEFORE: Duration = Duration::from_secs(15);

pub(in crate::session) async fn devices(session: &Session, state: &State) -> Result<Vec<Device>, SessionError> {
    Ok(session.devices_that_are_listed(state).await?.0)
}

pub(in crate::session) async fn devices_that_are_listed(
    session: &Session,
    state: &State,
) -> Result<(Vec<Device>, Unlisted), SessionError> {
    let table = session.inner.cluster.members().view().table;
    if let Some(roster) = session.inner.keyring.follow()? {
        let listed = roster.devices.clone().into_iter();
        return Ok((
            listed.map(|(name, cert)| Device { name, revoked: table.revoked(&cert), cert }).collect(),
            Unlisted::default(),
        ));
    }
    let read = |key: &Bytes, entry: &Entry| {
        let Content::Inline(cert) = &entry.content else { return Ok(None) };
        let cert = DeviceCert::decode(cert)?;
        Ok(Some(Device { name: name_of(key), revoked: table.revoked(&cert), cert }))
    };
    session.list_records(state, FOLDER, true, read).await
}

pub(in crate::session) async fn add_device(
    session: &Session,
    name: &str,
    rights: Rights,
    expires_ms: u64,
) -> Result<DeviceToken, SessionError> {
    if !valid_name(name) {
        let why = "use letters, digits, '-', '_' and '.', but no leading '.'";
        return Err(SessionError::DeviceName { name: name.into(), why });
    }
    session.admit_device(name, rights, expires_ms).await
}

pub(in crate::session) async fn add_nightly(session: &Session) -> Result<DeviceToken, SessionError> {
    let known = session.devices(&session.state().await?).await?;
    let table = session.inner.cluster.members().view().table;
    let is_free = |(_, id): &(usize, &DeviceId)| {
        !known.iter().any(|device| device.cert.device() == **id) && !table.has_revoked(session.vault_id(), **id)
    };
    session.secret()?;
    let all_taken = SessionError::DeviceName { name: nightly(NIGHTLIES), why: "this vault has no number left" };
    let (number, _) = session.nightlies().iter().enumerate().find(is_free).ok_or(all_taken)?;
    session.admit_device(&nightly(number), Rights::READ.and(Rights::WRITE), 0).await
}

pub(in crate::session) fn owns(session: &Session, kept: &ListedSnapshot) -> bool {
    let is_revoked = |by| session.inner.cluster.members().view().table.distrusts(session.vault_id(), by);
    session.trusts(kept) || kept.by.is_some_and(|by| session.is_nightly(by) && !is_revoked(by))
}

pub(in crate::session) async fn shorten(session: &Session, token: &DeviceToken) -> Option<ShortToken> {
    let view = session.inner.cluster.members().view();
    let sealed = token.seal(session.inner.with_rng(|rng| rng.random()))?.into();
    let key_bundle = wire::KeyBundle { name: token.short(Vec::new()).name().0.to_vec().into(), sealed };
    let mut doors = Vec::new();
    for (node, door) in view.table.doors(None, |node| view.up.contains(node)) {
        let peer = view.table.peer(&node)?;
        let call = wire::request::Kind::KeyBundle(key_bundle.clone());
        match session.inner.endpoint.call(&peer, call, Vec::new(), KEY_BUNDLE_DEADLINE).await {
            Ok(_) => doors.push(door),
            Err(error) => tracing::debug!(node = %node.short(), %error, "a node does not take the parcel"),
        }
    }
    (!doors.is_empty()).then(|| token.short(doors))
}

pub(in crate::session) async fn revoke(session: &Session, names: &[&str], rekeys: bool) -> Result<(), SessionError> {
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
        return session.publish(&revocations).await;
    }
    match session.amend(&revocations, |_, _| ()).await {
        Ok(()) => session.turn_older_programs_away().await,
        // The nodes that are up can refuse the device at least.
        Err(why) => session.publish(&revocations).await.and(Err(SessionError::KeysUnchanged(Box::new(why)))),
    }
}

pub(in crate::session) async fn retire_device(session: &Session, device: DeviceId) -> Result<bool, SessionError> {
    session.publish_retirement(session.sign_retirement(device)?).await
}

impl Session {
    /// Needs the words. The result can be published later, without them.
    pub(crate) fn sign_retirement(&self, device: DeviceId) -> Result<Revocation, SessionError> {
        Ok(Revocation::retire(&self.secret()?.signing(), device))
    }

    /// Returns false, and retires nothing, if the device's last writes cannot be merged now.
    pub(crate) async fn publish_retirement(&self, retirement: Revocation) -> Result<bool, SessionError> {
        self.writer().await?.begin().await?;
        if self.read_heads().await?.heads.iter().any(|head| head.device.device() == retirement.device()) {
            return Ok(false);
        }
        if self.inner.keyring.follow()?.is_some() {
            // The next index has the chunks that this machine inherits.
            self.inner.folder.forget_chunks()?;
        }
        self.publish(&[retirement]).await.map(|()| true)
    }

    /// The name of a device that is revoked and still has the newest keys. Nothing is written while there is one.
    pub(crate) fn revoked_key_holder(&self) -> Result<Option<String>, SessionError> {
        let keyring = &self.inner.keyring;
        Ok(keyring.follow()?.and_then(|roster| keyring.leak(&roster).cloned()))
    }

    pub(super) fn is_nightly(&self, device: DeviceId) -> bool {
        match self.inner.keyring.follow() {
            Ok(Some(roster)) => {
                roster.devices.iter().any(|(name, it)| it.device() == device && name.starts_with(NIGHTLY))
            }
            _ => self.is_owner() && self.nightlies().contains(&device),
        }
    }

    /// Whether a snapshot is of a nightly device whose work a locked machine has taken over.
    pub(in crate::session) fn inherits(&self, kept: &ListedSnapshot) -> bool {
        let table = self.cluster().members().table();
        let vault = self.vault_id();
        table.vault_policy(&vault).is_some()
            && kept.by.is_some_and(|by| table.has_revoked(vault, by))
            && self.owns(kept)
    }

    /// This machine's nightly device. After a loss, the vault may no longer list it.
    pub(super) fn own_nightly(&self) -> Option<Device> {
        let (cert, _) = self.inner.folder.nightly_home().vault(DEFAULT_VAULT).ok()?.certs().ok()?;
        let name = nightly(self.nightlies().iter().position(|id| *id == cert.device())?);
        Some(Device { name, revoked: self.cluster().members().table().revoked(&cert), cert })
    }

    /// The ids that nightly devices can have. Only the owner's devices know them.
    fn nightlies(&self) -> &[DeviceId] {
        self.inner.nightlies.get_or_init(|| {
            let Ok(secret) = self.secret() else { return Vec::new() };
            (0..NIGHTLIES).map(|number| secret.device(&nightly(number)).public().into()).collect()
        })
    }

    async fn admit_device(&self, name: &str, rights: Rights, expires_ms: u64) -> Result<DeviceToken, SessionError> {
        let secret = self.secret()?;
        let refused = |why| SessionError::DeviceName { name: name.into(), why };
        let device = secret.device(name);
        let cert =
            DeviceCert::issue(&secret.signing(), DeviceId::from(device.public()), rights, self.now_ms(), expires_ms);
        if self.inner.cluster.members().view().table.revoked(&cert) {
            return Err(refused("a device with this name was revoked permanently"));
        }
        let mut writer = self.writer().await?;
        let known = self.devices(writer.base()).await?.into_iter().find(|device| device.name == name);
        let cert = match known {
            Some(known) if known.cert.rights() == rights && known.cert.expires_ms() == expires_ms => known.cert,
            Some(_) => return Err(refused("a device with this name has different rights or a different expiry")),
            None if self.inner.keyring.follow()?.is_some() => cert,
            None => {
                DeviceCert::decode(cert.as_bytes()).map_err(unwritable("the device's certificate"))?;
                let entry = Entry::inline(Kind::File, cert.as_bytes().clone());
                writer.change_snapshots(vec![(key(name), Some(entry))]).await?;
                writer.commit().await?;
                cert
            }
        };
        if self.inner.keyring.follow()?.is_some_and(|roster| !roster.holders.contains_key(&cert.device())) {
            Box::pin(self.amend(&[], |_, roster| roster.admit(secret, name, &device, cert.clone()))).await?;
        }
        let keys = self.inner.keys.clone();
        let vault_cert = self.inner.folder.certs()?.1;
        Ok(DeviceToken { device, keys, cert, vault_cert, nodes: self.contacts() })
    }

    pub(in crate::session) async fn publish(&self, revocations: &[Revocation]) -> Result<(), SessionError> {
        let revocations = revocations.iter().map(|revocation| revocation.as_bytes().clone()).collect();
        let members = self.inner.cluster.members();
        members.merge(&wire::Table { revocations, ..wire::Table::default() });
        self.inner.cluster.connect().await?;
        self.keep_members();
        Ok(())
    }
}
