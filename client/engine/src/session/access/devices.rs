//! Adds, lists and revokes the guest devices of a vault, such as an append-only laptop or a read-only friend.
//!
//! At first, each device's certificate is an entry in the *snapshot tree*, the tree of snapshots and other records that
//! each commit has. The first change of the vault's keys creates a vault policy. From then on, the policy's *roster* is
//! authoritative instead: its `devices` are all certificates by name, and its `holders` are the devices that get the
//! current keys.
//!
//! A *token* is the text with a device's keys that sets it up on another computer. The device's key is derived from the
//! vault's secret and the device's name, so the owner can show a token again.
//!
//! A *nightly device* is a guest that runs the scheduled backups on one of the owner's computers. It needs no
//! passphrase and cannot delete. A *locked computer* is an owner's computer whose key file no longer has the vault's
//! secret.
//!
//! Nodes refuse a *revoked* device. A revocation is of one of two kinds. A plain one also *distrusts* the device's
//! snapshots, as after a theft. A *retirement* is for a device that is no longer needed, and its snapshots stay
//! trusted.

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
use crate::session::{ListedSnapshot, Session, SessionError, State, UnreadableRecords, Writer};
use crate::vault::entry::{Content, Entry, EntryKind};
use crate::vault::token::DeviceToken;
use crate::vault::unwritable;

/// Key prefix of devices in the snapshot tree.
const DEVICE_PREFIX: &str = "device/";

/// The name prefix of a nightly device. Its number follows.
const NIGHTLY_PREFIX: &str = "nightly:";

/// Most nightly devices that a vault can ever have.
const MAX_NIGHTLY_DEVICES: usize = 256;

/// The expiry time of a certificate that never expires.
const NEVER_EXPIRES: u64 = 0;
/// How long a node may take to store a key bundle, which is an encrypted token.
const KEY_BUNDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// Timeout for merging a device's last writes before revoking it.
const LAST_MERGE_TIMEOUT: Duration = Duration::from_secs(15);

/// A handle for adding, listing and revoking the vault's devices.
#[derive(Clone, Copy)]
pub struct Devices<'a> {
    pub(crate) session: &'a Session,
}

impl Session {
    /// Returns the handle for the vault's devices.
    #[must_use]
    pub fn devices(&self) -> Devices<'_> {
        Devices { session: self }
    }
}

/// Returns the name of a nightly device. It cannot clash, because names chosen by users contain no colon.
fn nightly_name(number: usize) -> String {
    format!("{NIGHTLY_PREFIX}{}", number + 1)
}

/// A device that the vault's owner has admitted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Device {
    /// The name that the owner gave it.
    pub name: String,
    /// Its key, rights and validity period.
    pub cert: DeviceCert,
    /// Whether the owner has revoked its certificate.
    pub revoked: bool,
}

impl Device {
    /// Returns whether the device runs the scheduled backups on one of the owner's computers.
    #[must_use]
    pub(crate) fn is_nightly(&self) -> bool {
        (0..MAX_NIGHTLY_DEVICES).any(|number| nightly_name(number) == self.name)
    }
}

/// Returns the key of a device's entry in the snapshot tree.
fn entry_key(name: &str) -> Bytes {
    [DEVICE_PREFIX, name].concat().into()
}

fn name_from_key(key: &[u8]) -> String {
    String::from_utf8_lossy(key.strip_prefix(DEVICE_PREFIX.as_bytes()).unwrap_or(key)).into_owned()
}

impl UnreadableRecords {
    /// Returns the names of the devices whose entries cannot be read.
    pub fn devices(&self) -> impl Iterator<Item = String> {
        self.undecodable_keys.iter().map(|key| name_from_key(key))
    }
}

impl VaultFolder {
    /// Returns the id of the device that is set up in this folder.
    pub fn device(&self) -> Result<DeviceId, SessionError> {
        let (device_cert, _) = self.certs()?;
        Ok(device_cert.device())
    }

    /// Returns whether the vault had revoked a device when this folder's last session ended. Contacts no node.
    pub fn has_revoked(&self, device: DeviceId) -> Result<bool, SessionError> {
        let settings = self.settings()?;
        let mut table = MemberTable::new(settings.cluster);
        table.merge(&self.encoded_members()?.and_then(|bytes| Members::decode_table(&bytes)).unwrap_or_default());
        Ok(table.vault_states().has_revoked(settings.vault, device))
    }
}

/// When a revocation also changes the vault's keys.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Rekey {
    Always,
    IfVaultHasPolicy,
}

impl<'a> Devices<'a> {
    /// Revokes a device permanently. Nodes refuse it from its next request on: some are notified now, and pass the
    /// revocation on to the rest. If the vault has a vault policy, its keys change too.
    pub async fn revoke(self, name: &str) -> Result<(), SessionError> {
        Box::pin(revoke(self.session, &[name], Rekey::IfVaultHasPolicy)).await
    }

    /// Revokes devices and always changes the keys. Programs that predate key changes can no longer read the vault.
    pub async fn revoke_and_rekey(self, names: &[&str]) -> Result<(), SessionError> {
        Box::pin(revoke(self.session, names, Rekey::Always)).await
    }

    /// Returns the locked computers and the devices admitted with tokens, sorted by name. Computers that hold the
    /// vault's secret are not listed.
    pub async fn list(self, state: &State) -> Result<Vec<Device>, SessionError> {
        let (devices, _) = self.list_readable(state).await?;
        Ok(devices)
    }

    /// Like `list`, but also reports the unreadable part of the list.
    pub async fn list_readable(self, state: &State) -> Result<(Vec<Device>, UnreadableRecords), SessionError> {
        let table = self.session.inner.cluster.members().view().table;
        if let Some(roster) = self.session.inner.keyring.load_roster()? {
            let devices = roster
                .devices
                .clone()
                .into_iter()
                .map(|(name, cert)| Device { name, revoked: table.vault_states().is_revoked(&cert), cert })
                .collect();
            return Ok((devices, UnreadableRecords::default()));
        }
        let decode_device = |key: &Bytes, entry: &Entry| {
            let Content::Inline(cert) = &entry.content else { return Ok(None) };
            let cert = DeviceCert::decode(cert)?;
            Ok(Some(Device { name: name_from_key(key), revoked: table.vault_states().is_revoked(&cert), cert }))
        };
        let skips_unreadable_parts = true;
        self.session.snapshot_list().list_records(state, DEVICE_PREFIX, skips_unreadable_parts, decode_device).await
    }

    /// Admits a device until `expires_ms` (0: forever) and returns its token. Repeating the call returns it again.
    pub async fn add(self, name: &str, rights: Rights, expires_ms: u64) -> Result<DeviceToken, SessionError> {
        if !valid_name(name) {
            let why = "use letters, digits, '-', '_' and '.', but no leading '.'";
            return Err(SessionError::DeviceName { name: name.into(), why });
        }
        self.admit_device(name, rights, expires_ms).await
    }

    /// Admits a new nightly device for one of the owner's computers.
    pub async fn add_nightly(self) -> Result<DeviceToken, SessionError> {
        let listed_devices = self.list(&self.session.state().await?).await?;
        let table = self.session.inner.cluster.members().view().table;
        let is_unused = |id: &DeviceId| {
            let is_listed = listed_devices.iter().any(|device| device.cert.device() == *id);
            !is_listed && !table.vault_states().has_revoked(self.session.vault_id(), *id)
        };
        // Fail here without the vault's secret, because `nightly_ids` would merely be empty.
        self.session.secret()?;
        let Some(number) = self.nightly_ids().iter().position(is_unused) else {
            let name = nightly_name(MAX_NIGHTLY_DEVICES);
            return Err(SessionError::DeviceName { name, why: "this vault has no number left" });
        };
        self.admit_device(&nightly_name(number), Rights::READ.union(Rights::WRITE), NEVER_EXPIRES).await
    }

    /// Stores an encrypted token on the nodes that a new computer contacts first. Returns the short token, which has
    /// the addresses of those nodes and the key for decrypting, or `None` if no node accepts it.
    pub async fn create_short_token(self, token: &DeviceToken) -> Option<ShortToken> {
        let view = self.session.inner.cluster.members().view();
        let sealed = token.seal(self.session.inner.with_rng(|rng| rng.random()))?.into();
        let key_bundle = wire::KeyBundle { name: token.short(Vec::new()).public_key().0.to_vec().into(), sealed };
        let mut addresses = Vec::new();
        for (node, address) in view.table.routes().bootstrap_addresses(None, |node| view.up.contains(node)) {
            let peer = view.table.routes().peer(&node)?;
            let call = wire::request::Kind::KeyBundle(key_bundle.clone());
            match self.session.inner.endpoint.call(&peer, call, Vec::new(), KEY_BUNDLE_TIMEOUT).await {
                Ok(_) => addresses.push(address),
                Err(error) => tracing::debug!(node = %node.short(), %error, "a node does not take the parcel"),
            }
        }
        (!addresses.is_empty()).then(|| token.short(addresses))
    }

    /// Retires a device that is no longer needed. Nodes then refuse it, but its snapshots can still count as the
    /// latest.
    ///
    /// Returns false, and revokes nothing, if the device's last writes cannot be merged now.
    pub async fn retire(self, device: DeviceId) -> Result<bool, SessionError> {
        self.publish_retirement(self.sign_retirement(device)?).await
    }

    /// Signs a retirement, which needs the recovery phrase. The result can be published later without the phrase.
    pub(crate) fn sign_retirement(self, device: DeviceId) -> Result<Revocation, SessionError> {
        Ok(Revocation::retire(&self.session.secret()?.signing(), device))
    }

    /// Merges the device's last writes, and publishes its retirement. Returns false, and retires nothing, if they
    /// cannot be merged now.
    pub(crate) async fn publish_retirement(self, retirement: Revocation) -> Result<bool, SessionError> {
        self.session.writer().await?.force_commit().await?;
        let heads = self.session.history().read_heads().await?.heads;
        // Our new head supersedes every head that it has merged, so a remaining head of the device is unmerged.
        if heads.iter().any(|head| head.device.device() == retirement.device()) {
            return Ok(false);
        }
        if self.session.inner.keyring.load_roster()?.is_some() {
            // Rebuild the chunk index, so that it includes the chunks that this computer inherits from the device.
            self.session.inner.folder.reset_chunk_index()?;
        }
        self.publish(&[retirement]).await?;
        Ok(true)
    }

    /// Returns the name of a revoked device that still has the newest keys. Nothing is written while there is one.
    pub(crate) fn revoked_key_holder(self) -> Result<Option<String>, SessionError> {
        let keyring = &self.session.inner.keyring;
        Ok(keyring.load_roster()?.and_then(|roster| keyring.revoked_key_holder(&roster).cloned()))
    }

    /// Returns whether `device` is one of the vault's nightly devices.
    pub(crate) fn is_nightly(self, device: DeviceId) -> bool {
        match self.session.inner.keyring.load_roster() {
            Ok(Some(roster)) => {
                roster.devices.iter().any(|(name, cert)| cert.device() == device && name.starts_with(NIGHTLY_PREFIX))
            }
            _ => self.session.is_owner() && self.nightly_ids().contains(&device),
        }
    }

    /// Returns this computer's nightly device. After a data loss, the vault may no longer list it.
    pub(crate) fn local_nightly_device(self) -> Option<Device> {
        let (cert, _) = self.session.inner.folder.nightly_home().vault(DEFAULT_VAULT).ok()?.certs().ok()?;
        let name = nightly_name(self.nightly_ids().iter().position(|id| *id == cert.device())?);
        Some(Device { name, revoked: self.session.cluster().members().table().vault_states().is_revoked(&cert), cert })
    }

    /// Returns the ids that nightly devices can have. Empty without the vault's secret, from which they are derived.
    fn nightly_ids(self) -> &'a [DeviceId] {
        self.session.inner.nightly_ids.get_or_init(|| {
            let Ok(secret) = self.session.secret() else { return Vec::new() };
            (0..MAX_NIGHTLY_DEVICES).map(|number| secret.device(&nightly_name(number)).public().into()).collect()
        })
    }

    /// Issues or reuses the device's certificate, records it in the snapshot tree or the roster, and builds its token.
    async fn admit_device(self, name: &str, rights: Rights, expires_ms: u64) -> Result<DeviceToken, SessionError> {
        let secret = self.session.secret()?;
        let refusal = |why| SessionError::DeviceName { name: name.into(), why };
        let device_key = secret.device(name);
        let device_id = DeviceId::from(device_key.public());
        let new_cert = DeviceCert::issue(&secret.signing(), device_id, rights, self.session.now_ms(), expires_ms);
        if self.session.inner.cluster.members().view().table.vault_states().is_revoked(&new_cert) {
            return Err(refusal("a device with this name was revoked permanently"));
        }

        let keyring = &self.session.inner.keyring;
        let writer = self.session.writer().await?;
        let existing = self.list(writer.base()).await?.into_iter().find(|device| device.name == name);
        let cert = if let Some(existing) = existing {
            if existing.cert.rights() != rights || existing.cert.expires_ms() != expires_ms {
                return Err(refusal("a device with this name has different rights or a different expiry"));
            }
            existing.cert
        } else {
            if keyring.load_roster()?.is_none() {
                add_to_snapshot_tree(writer, name, &new_cert).await?;
            }
            new_cert
        };

        let needs_roster_entry =
            keyring.load_roster()?.is_some_and(|roster| !roster.holders.contains_key(&cert.device()));
        if needs_roster_entry {
            let access = self.session.access();
            Box::pin(access.amend_policy(&[], |_, roster| roster.admit(secret, name, &device_key, cert.clone())))
                .await?;
        }

        let keys = self.session.inner.keys.clone();
        let (_, vault_cert) = self.session.inner.folder.certs()?;
        Ok(DeviceToken { device: device_key, keys, cert, vault_cert, nodes: self.session.access().bootstrap_nodes() })
    }

    /// Adds revocations to the member table and sends them to the cluster.
    pub(crate) async fn publish(self, revocations: &[Revocation]) -> Result<(), SessionError> {
        let revocations = revocations.iter().map(|revocation| revocation.as_bytes().clone()).collect();
        let members = self.session.inner.cluster.members();
        members.merge(&wire::Table { revocations, ..wire::Table::default() });
        self.session.inner.cluster.connect().await?;
        self.session.connection().save_members();
        Ok(())
    }
}

/// Commits the entry with a device's certificate.
async fn add_to_snapshot_tree(mut writer: Writer, name: &str, cert: &DeviceCert) -> Result<(), SessionError> {
    // Never commit a record that cannot be read back.
    DeviceCert::decode(cert.as_bytes()).map_err(unwritable("the device's certificate"))?;
    let entry = Entry::inline(EntryKind::File, cert.as_bytes().clone());
    writer.change_snapshots(vec![(entry_key(name), Some(entry))]).await?;
    writer.commit().await?;
    Ok(())
}
impl SnapshotList<'_> {
    /// Returns whether a snapshot counts as the user's own when the latest one is chosen. That is the case if this
    /// device may build on it (see `trusts`), or if it was made by a nightly device that is not distrusted.
    #[must_use]
    pub fn counts_as_own(self, snapshot: &ListedSnapshot) -> bool {
        if self.trusts(snapshot) {
            return true;
        }
        let Some(guest) = snapshot.guest else { return false };
        let is_distrusted = || {
            self.session.inner.cluster.members().view().table.vault_states().distrusts(self.session.vault_id(), guest)
        };
        self.session.devices().is_nightly(guest) && !is_distrusted()
    }

    /// Returns whether a snapshot was made by a nightly device whose work a locked computer has taken over. Such a
    /// device is retired: it is revoked, but its snapshots still count as the user's own.
    pub(crate) fn is_by_replaced_nightly(self, snapshot: &ListedSnapshot) -> bool {
        let table = self.session.cluster().members().table();
        let vault = self.session.vault_id();
        let has_vault_policy = table.vault_states().vault_policy(&vault).is_some();
        let is_by_revoked_guest = snapshot.guest.is_some_and(|guest| table.vault_states().has_revoked(vault, guest));
        has_vault_policy && is_by_revoked_guest && self.counts_as_own(snapshot)
    }
}

/// Merges the other devices' writes into this device's head before a revocation. Afterwards, a revoked device's head
/// counts only if several replicas have it. A failure is only logged.
async fn merge_last_writes(session: &Session) {
    let committed = async { session.writer().await?.force_commit().await };
    // The merge has a timeout, because a thief can use the device until it is revoked.
    match tokio::time::timeout(LAST_MERGE_TIMEOUT, committed).await {
        Ok(Ok(_)) => {}
        Ok(Err(error)) => {
            tracing::warn!(%error, "cannot merge the device's last writes before revoking it")
        }
        Err(_) => {
            tracing::warn!("timed out merging the device's last writes before revoking it")
        }
    }
}

/// Revokes the devices with these names, and changes the vault's keys if `rekey` requires it.
async fn revoke(session: &Session, names: &[&str], rekey: Rekey) -> Result<(), SessionError> {
    let secret = session.secret()?;
    merge_last_writes(session).await;

    let roster = session.inner.keyring.load_roster()?;
    let id_in_roster = |name: &str| Some(roster.as_ref()?.devices.get(name)?.device());
    let devices = Vec::from_iter(
        names.iter().map(|name| id_in_roster(name).unwrap_or_else(|| secret.device(name).public().into())),
    );
    if devices.contains(&session.device()) {
        return Err(SessionError::NoRight("revoke itself"));
    }
    let revocations =
        Vec::from_iter(devices.iter().map(|device| Revocation::issue(&secret.signing(), *device, session.now_ms())));
    if rekey == Rekey::IfVaultHasPolicy && roster.is_none() {
        return session.devices().publish(&revocations).await;
    }
    if let Err(error) = session.access().amend_policy(&revocations, |_, _| ()).await {
        // Publish the revocations anyway, so that at least the nodes that are up refuse the device.
        session.devices().publish(&revocations).await?;
        return Err(SessionError::KeysUnchanged(Box::new(error)));
    }
    // Programs that predate key changes would go on writing with the keys that the revoked devices know.
    session.access().lock_out_older_programs().await
}
