//! Starts a session: creates a vault, opens one, recovers one from its *recovery sheet* (the recovery phrase with some
//! node addresses), or joins one with a *device token* (a guest's keys, issued by the owner). A *short token* is a
//! short code with which an invite or a device token is fetched from a node.
//!
//! Setup can be interrupted and run again. The key file is written first and reused. Redeeming an invite again with the
//! same key returns the same certificate. The *profile* (the vault's local settings) is written last, and marks the
//! folder as complete. Keys from a sheet or a token are written only once the cluster has accepted them, so that wrong
//! ones do not block a second attempt.

pub mod device_replacement;
pub mod own_node;

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures_util::future::BoxFuture;
use potluck_net::Endpoint;
use potluck_proto::cert::{DeviceCert, Rights, VaultCert};
use potluck_proto::coding::availability;
use potluck_proto::coding::availability::ASSUMED_UPTIME;
use potluck_proto::head::SignedHead;
use potluck_proto::human::Address;
use potluck_proto::id::{ClusterId, DeviceId};
use potluck_proto::invite::{Invitation, ShortToken};
use potluck_proto::key::SecretKey;
use potluck_proto::member::MemberTable;
use potluck_proto::stripe::Scheme;
use potluck_proto::wire;
use potluck_sys::executor::Executor;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use tokio::time::Instant;
use zeroize::Zeroizing;

use self::own_node::OwnNode;
use super::access::vault_policy::VaultAccess;
use super::error::unless_lost;
use super::history::state::Heads;
use super::keyring::Keyring;
use super::outage::OutagePolicy;
use super::{CLOSE_TIMEOUT, Environment, Fetcher, Session, SessionError, SessionState, State};
use crate::cluster;
use crate::cluster::address::NodeAddress;
use crate::cluster::gate::ClientGate;
use crate::cluster::join::JoinError;
use crate::cluster::{Cluster, join};
use crate::local::catalog::Catalog;
use crate::local::copies::RegisteredCopies;
use crate::local::home::{HomeError, VaultFolder, VaultSettings};
use crate::local::shortcuts;
use crate::session::outage::Connection;
use crate::session::write::scheme_choice::SchemeChoice;
use crate::vault::commit::RootPointer;
use crate::vault::keyfile;
use crate::vault::keyfile::{DeviceSecrets, KdfCost, KeyAccess, Protection};
use crate::vault::keys::VaultSecret;
use crate::vault::sheet::{RecoverySheet, SheetNode};
use crate::vault::token::DeviceToken;

/// Timeout for a new vault's first commit. Its head replicas must find each other first.
const FIRST_COMMIT_TIMEOUT: Duration = Duration::from_secs(90);

/// How long cached node addresses are assumed to be current.
const CACHED_ADDRESS_LIFETIME: Duration = Duration::from_secs(3600);

/// Pause between attempts at the first commit.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// How long setup waits for optional work: the search for weakly coded data, or a change of the ring.
const OPTIONAL_WORK_TIMEOUT: Duration = Duration::from_secs(20);

/// The result of a recovery.
#[derive(Debug, Clone)]
pub struct RecoveredVault {
    /// The newest state found on any node. Show its date and freshness to the user.
    pub state: State,
}

/// An owned [`Protection`], which can be moved to another thread.
enum OwnedProtection {
    Passphrase(Zeroizing<String>, KdfCost),
    Bare,
}

impl OwnedProtection {
    fn new(protection: &Protection<'_>) -> Self {
        match protection {
            Protection::Passphrase(passphrase, cost) => Self::Passphrase(Zeroizing::new((*passphrase).into()), *cost),
            Protection::Bare => Self::Bare,
        }
    }

    fn passphrase(&self) -> Option<Zeroizing<String>> {
        match self {
            Self::Passphrase(passphrase, _) => Some(passphrase.clone()),
            Self::Bare => None,
        }
    }

    fn borrow(&self) -> Protection<'_> {
        match self {
            Self::Passphrase(passphrase, cost) => Protection::Passphrase(passphrase, *cost),
            Self::Bare => Protection::Bare,
        }
    }
}

impl VaultFolder {
    /// Returns whether the key file needs a passphrase, or `None` if there is no key file yet.
    pub fn needs_passphrase(&self) -> Result<Option<bool>, SessionError> {
        let Some(keyfile) = self.keyfile()? else { return Ok(None) };
        Ok(Some(keyfile::needs_passphrase(&keyfile)?))
    }

    /// Returns whether the key file is intact and `passphrase` is wrong. This takes as long as opening the file.
    pub fn is_wrong_passphrase(&self, passphrase: &str) -> Result<bool, SessionError> {
        let opened = self.keyfile()?.map(|keyfile| keyfile::read(&keyfile, Some(passphrase)));
        Ok(matches!(opened, Some(Err(keyfile::KeyfileError::WrongPassphrase))))
    }
}

/// Implements `Session::create`.
pub(super) fn create<'a>(
    env: &'a Environment,
    folder: VaultFolder,
    token: impl Into<Invitation>,
    protection: Protection<'a>,
    scheme: Option<Scheme>,
) -> BoxFuture<'a, Result<(Session, RecoverySheet), SessionError>> {
    Box::pin(create_vault(env, folder, token.into(), protection, scheme))
}

/// Implements `Session::recover`.
pub(super) async fn recover(
    env: &Environment,
    folder: VaultFolder,
    sheet: &RecoverySheet,
    protection: Protection<'_>,
) -> Result<(Session, RecoveredVault), SessionError> {
    let (session, heads) = find_vault(env, folder, sheet, protection).await?;
    finish_setup(session, heads).await
}

/// Implements `Session::recover_at`.
pub(super) async fn recover_at(
    env: &Environment,
    folder: VaultFolder,
    secret: VaultSecret,
    protection: Protection<'_>,
) -> Result<(Session, RecoveredVault), SessionError> {
    let gate = Arc::new(ClientGate::for_any_cluster());
    let endpoint = (env.bind)(&SecretKey::generate(&mut env.rng()?), gate.clone(), env.endpoint_limits())?;
    // Drop the node's key from the address. `initial_contacts` then has to connect to the node, which reveals its
    // cluster.
    let keyless = env.node.clone().map(NodeAddress::without_key);
    let nodes = initial_contacts(&Environment { node: keyless, ..env.clone() }, &endpoint, &[]).await;
    endpoint.close(CLOSE_TIMEOUT).await;
    let sheet = RecoverySheet { secret, nodes: nodes?, cluster: gate.cluster().ok_or(JoinError::Unconfirmed)? };
    let (session, heads) = find_vault(env, folder, &sheet, protection).await?;
    // Only a head that an owner's device has signed for this cluster proves that the node named the right one.
    if heads.heads.iter().all(|head| head.is_from_guest()) {
        session.close().await;
        return Err(JoinError::Unconfirmed.into());
    }
    finish_setup(session, heads).await
}

/// Fetches and decrypts the device token that a short token refers to.
pub async fn fetch_device_token(env: &Environment, short: ShortToken) -> Result<DeviceToken, SessionError> {
    let endpoint = anonymous_endpoint(env, short.cluster)?;
    let short = with_named_bootstrap(env, short).await;
    let key_bundle = join::fetch_key_bundle(&endpoint, &short).await;
    endpoint.close(CLOSE_TIMEOUT).await;
    let unsealed = DeviceToken::unseal(&short, &key_bundle?);
    Ok(unsealed.ok_or_else(|| JoinError::BadAnswer("the keys that it keeps are not this token's".into()))?)
}

/// Cancels the unredeemed half of an invite, so that nobody else can redeem it. An invite admits both a node and a
/// vault.
pub async fn void_invite(env: &Environment, invite: ShortToken) -> Result<(), SessionError> {
    let endpoint = anonymous_endpoint(env, invite.cluster)?;
    let invite = with_named_bootstrap(env, invite).await;
    let used = join::cancel_token(&endpoint, &invite).await;
    endpoint.close(CLOSE_TIMEOUT).await;
    Ok(used?)
}

/// Returns the member table and the terms of an invite, without redeeming it.
pub async fn preview(env: &Environment, invite: ShortToken) -> Result<wire::Redeemed, SessionError> {
    let endpoint = anonymous_endpoint(env, invite.cluster)?;
    let invite = with_named_bootstrap(env, invite).await;
    let shown = join::preview(&endpoint, &invite).await;
    endpoint.close(CLOSE_TIMEOUT).await;
    Ok(shown?)
}

impl OwnNode<'_> {
    /// Makes the node that has joined with this invite the vault's own node, if the former one is offline. The former
    /// node then counts as lost, and its label is returned.
    pub async fn claim_replacement(
        self,
        env: &Environment,
        invite: ShortToken,
    ) -> Result<Option<String>, SessionError> {
        let own_node = |table: &MemberTable| table.admin_records().owner(&self.session.vault_id())?.node;
        let former = own_node(&self.session.cluster().members().view().table);
        let endpoint = vault_key_endpoint(env, self.session.secret()?, invite.cluster)?;
        let claimed = join::claim_replacement_node(&endpoint, &with_named_bootstrap(env, invite).await).await;
        endpoint.close(CLOSE_TIMEOUT).await;
        self.session.cluster().members().merge(&claimed?);
        let table = self.session.cluster().members().view().table;
        let is_replaced = |node: &_| own_node(&table) != Some(*node) && table.record(node).is_some_and(|it| !it.left);
        let Some(former) = former.filter(is_replaced) else { return Ok(None) };
        // The members will shortly remove the former node from the ring. Until then, a write may lack its quorum.
        let deadline = Instant::now() + OPTIONAL_WORK_TIMEOUT;
        while self.session.cluster().connect().await?.ring.contains(&former) && Instant::now() < deadline {
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
        Ok(table.names().labels().remove(&former))
    }
}

/// Implements `Session::join_vault`.
pub(super) async fn join_vault(
    env: &Environment,
    folder: VaultFolder,
    token: &DeviceToken,
    protection: Protection<'_>,
) -> Result<(Session, RecoveredVault), SessionError> {
    let certs = (token.cert.clone(), token.vault_cert.clone());
    let table = fetch_members_with_token(env, token).await?;
    let secrets = DeviceSecrets { device: token.device.clone(), vault: KeyAccess::Keys(Box::new(token.keys.clone())) };
    let is_same = |existing: &DeviceSecrets| existing.device.public() == token.device.public();
    let secrets = prepare(env, &folder, protection, is_same, |_| secrets).await?;
    let session = connect_new_device(env, folder, secrets, certs, &table, None).await?;
    let heads = session.history().read_heads().await?;
    // A backup token can be used by only one computer. The first commit under its version vector entry claims it.
    let used = session.inner.cert.guest_number().filter(|_| session.rights().contains(Rights::WRITE));
    if let Some(number) = used
        && !session.inner.folder.has_written()
    {
        if heads.heads.iter().any(|head| head.vector.get(number) > 0) {
            session.close().await;
            return Err(SessionError::TokenUsed);
        }
        session.writer().await?.force_commit().await?;
    }
    finish_setup(session, heads).await
}

/// Implements `Session::open`.
pub(super) async fn open(
    env: &Environment,
    folder: VaultFolder,
    passphrase: Option<&str>,
) -> Result<Session, SessionError> {
    let (session, connect_error) = Session::open_allowing_offline(env, folder, passphrase).await?;
    connect_error.map_or(Ok(session), Err)
}

/// Implements `Session::open_allowing_offline`.
pub(super) async fn open_allowing_offline(
    env: &Environment,
    folder: VaultFolder,
    passphrase: Option<&str>,
) -> Result<(Session, Option<SessionError>), SessionError> {
    let profile = folder.profile()?;
    let keyfile = folder.keyfile()?.ok_or(SessionError::Mismatch("the key file is missing"))?;
    let passphrase = passphrase.map(|passphrase| Zeroizing::new(passphrase.to_string()));
    let secrets = decrypt_keyfile(env, keyfile, passphrase).await?;
    let certs = folder.certs()?;
    let table = folder.all_members()?;
    let session = assemble(env, folder, secrets, certs, &table, profile)?;

    let mut named = Ok(());
    if env.node.is_some() {
        named = session.connection().query_named_node(env).await;
    } else if session.inner.folder.has_members_newer_than(CACHED_ADDRESS_LIFETIME) {
        session.inner.cluster.heads().dial_replicas(session.vault_id());
    }
    // If the known addresses fail, try the DHT, unless this device was refused as revoked.
    if let Err(error) = session.inner.cluster.connect().await
        && (error.revoked || Box::pin(session.connection().connect_by_dht(env)).await.is_none())
    {
        // The named node's error is more useful than a report of outdated addresses.
        return Ok((session, Some(named.map_or_else(Into::into, |()| error.into()))));
    }
    session.connection().save_members();
    session.connection().check_clock_if_disputed().await;
    Ok((session, None))
}

impl VaultAccess<'_> {
    /// Rewrites the key file with new protection. Copies of the old file still open with the old passphrase.
    pub async fn protect(self, protection: Protection<'_>) -> Result<(), SessionError> {
        let inner = &self.session.inner;
        let rng = StdRng::from_rng(&mut *inner.rng.lock().unwrap_or_else(PoisonError::into_inner));
        write_keyfile(&inner.executor, &inner.folder, &inner.stored_secrets(), OwnedProtection::new(&protection), rng)
            .await
    }
}

/// Redeems the invite, connects as the vault's first device, and commits the empty state.
async fn create_vault(
    env: &Environment,
    folder: VaultFolder,
    token: Invitation,
    protection: Protection<'_>,
    scheme: Option<Scheme>,
) -> Result<(Session, RecoverySheet), SessionError> {
    let (secrets, vault) = prepare_owner(env, &folder, protection, None).await?;
    let endpoint = vault_key_endpoint(env, &vault, token.cluster())?;
    let redeemed = join::redeem_vault(&endpoint, &with_named_address(env, token).await, (env.clock)()).await;
    endpoint.close(CLOSE_TIMEOUT).await;
    let (vault_cert, table) = redeemed?;

    let cert = owner_cert(env, &folder, &secrets, &vault);
    let session = connect_new_device(env, folder, secrets, (cert, vault_cert), &table, scheme).await?;
    let fits = scheme.map_or(Ok(()), |scheme| {
        availability::check_cluster_size(scheme, session.inner.cluster.members().ring().len())
    });
    if let Err(error) = fits {
        session.close().await;
        return Err(SessionError::SchemeRefused(error));
    }

    commit_first_state(&session).await?;
    session.inner.folder.set_profile(&session.inner.profile())?;
    let sheet = session.access().recovery_sheet()?;
    Ok((session, sheet))
}

/// Connects as a new device of the sheet's vault, and returns the heads that name the sheet's cluster.
async fn find_vault(
    env: &Environment,
    folder: VaultFolder,
    sheet: &RecoverySheet,
    protection: Protection<'_>,
) -> Result<(Session, Heads), SessionError> {
    let endpoint = vault_key_endpoint(env, &sheet.secret, sheet.cluster)?;
    let fetched = match initial_contacts(env, &endpoint, &sheet.nodes).await {
        Ok(contacts) => join::fetch_vault(&endpoint, sheet.cluster, &contacts).await,
        Err(error) => Err(error),
    };
    endpoint.close(CLOSE_TIMEOUT).await;
    let (vault_cert, table) = fetched?;
    let (secrets, vault) = prepare_owner(env, &folder, protection, Some(&sheet.secret)).await?;
    let cert = owner_cert(env, &folder, &secrets, &vault);
    let session = connect_new_device(env, folder, secrets, (cert, vault_cert), &table, None).await?;
    let heads = session.history().read_heads_of_all().await?;
    Ok((session, heads))
}

/// Completes a new device's setup from the heads that it found.
async fn finish_setup(session: Session, heads: Heads) -> Result<(Session, RecoveredVault), SessionError> {
    session.copies().read_from_registered().await;
    let adopted = async {
        let state = session.history().load_state(&heads).await?;
        session.scheme_choice().adopt_scheme(&heads.heads, &state).await.map(|()| state)
    };
    let state = match adopted.await {
        // Fall back to the last readable state, so that an unreadable head left by a thief cannot lock the owner out.
        // An epoch above 0 means that the vault's keys have been changed.
        Err(why) if session.is_owner() && session.access().lock_status().epoch > 0 => {
            session.history().past().await.last_readable().await.ok_or(why)?
        }
        state => state?,
    };
    session.inner.folder.set_profile(&session.inner.profile())?;
    Ok((session, RecoveredVault { state }))
}

/// Commits the first state unless one exists. Retries for a while, since a new cluster may still be settling.
async fn commit_first_state(session: &Session) -> Result<(), SessionError> {
    let deadline = Instant::now() + FIRST_COMMIT_TIMEOUT;
    loop {
        let result = try_first_commit(session).await;
        match result {
            Err(
                error @ (SessionError::NoQuorum(_)
                | SessionError::TooFewUp { .. }
                | SessionError::Head(_)
                | SessionError::Put(_)
                | SessionError::Contended { .. }),
            ) if Instant::now() < deadline => {
                tracing::debug!(%error, "the first state is not written yet");
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
            result => return result,
        }
    }
}

async fn try_first_commit(session: &Session) -> Result<(), SessionError> {
    session.cluster().heads().announce_new_vault(session.vault_id()).await;
    let writer = session.writer().await?;
    if writer.base().heads == 0 {
        writer.commit().await?;
    }
    Ok(())
}

impl SchemeChoice<'_> {
    /// Adopts the scheme recorded in the vault or, if only older programs have written, that of the newest commit.
    pub(super) async fn adopt_scheme(self, heads: &[SignedHead], state: &State) -> Result<(), SessionError> {
        let nodes = self.session.inner.cluster.members().ring().len();
        // The outer `None` is a lost record, the next one no record, and `chosen` is `None` for an automatic scheme.
        match unless_lost(self.recorded_choice(state).await)? {
            Some(Some(chosen)) => {
                self.adopt_choice(chosen.filter(|chosen| availability::check_cluster_size(*chosen, nodes).is_ok()))?
            }
            Some(None) => self.adopt_scheme_of_commit(heads, nodes).await?,
            // The record is lost, but the files matter more. Let the cluster's size decide.
            None => {}
        }
        // Record the weakest scheme of the existing data, which may be from when the cluster was smaller. Leave it
        // unknown if the vault is too large or nodes are offline, so that recovery is not delayed.
        let weakest = tokio::time::timeout(OPTIONAL_WORK_TIMEOUT, self.weakest(state)).await;
        let present = self.session.scheme();
        let coded = weakest.ok().and_then(Result::ok).map(|weakest| {
            // New data will use the current scheme, so count it too.
            weakest.filter(|weakest| weakest.m() < present.m()).unwrap_or(present)
        });
        self.session.change_profile(|profile| VaultSettings { coded, ..profile })
    }

    /// Infers the scheme from the stripe of the newest commit. Programs that record no scheme store data and commits in
    /// the same stripes.
    async fn adopt_scheme_of_commit(self, heads: &[SignedHead], nodes: usize) -> Result<(), SessionError> {
        let owners = heads.iter().filter(|head| !head.is_from_guest());
        let Some(newest) = owners.max_by_key(|head| (head.created_ms, head.id())) else { return Ok(()) };
        let root = RootPointer::open(&self.session.inner.keys, &newest.root)?;
        let used = self.session.inner.cluster.reader().header(root.pointer.stripe).await?.scheme;
        // Do not adopt a scheme that was merely the default for this or a smaller cluster.
        let suggested = (1..=nodes.min(availability::COMPUTED_FROM))
            .any(|nodes| used == availability::default_scheme(nodes, ASSUMED_UPTIME));
        let was_chosen = !suggested && availability::check_cluster_size(used, nodes).is_ok();
        let scheme = was_chosen.then_some(used);
        self.session.change_profile(|profile| VaultSettings { scheme, ..profile })
    }
}

impl Connection<'_> {
    /// Fetches the member table from the node that the user named, and saves that node's address for later sessions.
    async fn query_named_node(self, env: &Environment) -> Result<(), JoinError> {
        let inner = &self.session.inner;
        let contacts = initial_contacts(env, &inner.endpoint, &[]).await?;
        let table = join::fetch_members(&inner.endpoint, self.session.cluster_id(), &contacts).await?;
        inner.cluster.members().merge(&table);
        if let Some((named, found)) = env.node.clone().zip(contacts.first()) {
            let shortcut = named.with_key(found.node);
            if let Err(error) = shortcuts::save_shortcut(&inner.folder, &shortcut) {
                tracing::warn!(%error, "cannot save the named node's address");
            }
            inner.cluster.members().add_extra_addresses([shortcut]);
        }
        Ok(())
    }

    /// Connects through a node found in the DHT, if the cluster publishes its addresses there.
    async fn connect_by_dht(self, env: &Environment) -> Option<()> {
        if !env.has_dht() || !self.session.cluster().members().table().routes().uses_dht() {
            return None;
        }
        let hints = NodeAddress::any_of(env.dht_addresses(self.session.cluster_id().0).await);
        // Only the address at which a member has proved its key is kept.
        let found = join::identify_node(&self.session.inner.endpoint, &hints).await.ok()?;
        let proved = NodeAddress::from(Address::Numeric(*found.addresses.first()?)).with_key(found.node);
        self.query_named_node(&Environment { node: Some(proved), ..env.clone() }).await.ok()?;
        self.session.cluster().connect().await.ok().map(drop)
    }

    /// Saves the member table in the vault's folder, and records newly seen nodes.
    pub(super) fn save_members(self) {
        // The table is only a cache: the next session asks anyway.
        if let Err(error) = self.session.inner.folder.set_members(&self.session.inner.cluster.members().table_bytes()) {
            tracing::warn!(%error, "cannot save the member table");
        }
        self.vet_members();
    }
}

/// Fetches the member table, authenticating as the device in a token.
async fn fetch_members_with_token(env: &Environment, token: &DeviceToken) -> Result<wire::Table, SessionError> {
    let gate = Arc::new(ClientGate::device(token.cluster(), token.cert.clone(), token.vault_cert.clone()));
    let endpoint = (env.bind)(&token.device, gate, env.endpoint_limits())?;
    let table = match initial_contacts(env, &endpoint, &token.nodes).await {
        Ok(contacts) => join::fetch_members(&endpoint, token.cluster(), &contacts).await,
        Err(error) => Err(error),
    };
    endpoint.close(CLOSE_TIMEOUT).await;
    Ok(table?)
}

/// Like [`prepare`], for an owner's device. Also returns the vault's secret, which is generated if none is given.
async fn prepare_owner(
    env: &Environment,
    folder: &VaultFolder,
    protection: Protection<'_>,
    vault: Option<&VaultSecret>,
) -> Result<(DeviceSecrets, VaultSecret), SessionError> {
    let is_same = |existing: &DeviceSecrets| {
        existing.vault.secret().is_some_and(|existing| vault.is_none_or(|vault| vault == existing))
    };
    let make = |rng: &mut StdRng| {
        let vault = vault.cloned().unwrap_or_else(|| VaultSecret::generate(rng));
        DeviceSecrets { device: SecretKey::generate(rng), vault: KeyAccess::Owner(vault) }
    };
    let secrets = prepare(env, folder, protection, is_same, make).await?;
    let vault = secrets.vault.secret().cloned().ok_or(SessionError::NotOwner)?;
    Ok((secrets, vault))
}

/// Creates the folder, and this device's keys with `make`. Reuses the keys of an earlier attempt if they pass
/// `is_same`, and fails if they do not.
async fn prepare(
    env: &Environment,
    folder: &VaultFolder,
    protection: Protection<'_>,
    is_same: impl FnOnce(&DeviceSecrets) -> bool,
    make: impl FnOnce(&mut StdRng) -> DeviceSecrets,
) -> Result<DeviceSecrets, SessionError> {
    if folder.is_set_up() {
        return Err(HomeError::AlreadyExists(folder.name().into()).into());
    }
    folder.make()?;
    let wrap = OwnedProtection::new(&protection);
    if let Some(keyfile) = folder.keyfile()? {
        let is_bare = !keyfile::needs_passphrase(&keyfile)?;
        let secrets = decrypt_keyfile(env, keyfile, wrap.passphrase()).await?;
        if !is_same(&secrets) {
            return Err(SessionError::Mismatch("the setup of another vault was started here"));
        }
        if is_bare && wrap.passphrase().is_some() {
            write_keyfile(&env.executor, folder, &secrets, wrap, env.rng()?).await?;
        }
        return Ok(secrets);
    }
    let mut rng = env.rng()?;
    let secrets = make(&mut rng);
    write_keyfile(&env.executor, folder, &secrets, wrap, rng).await?;
    Ok(secrets)
}

/// Writes a device's secrets to its folder.
async fn write_keyfile(
    executor: &Executor,
    folder: &VaultFolder,
    secrets: &DeviceSecrets,
    wrap: OwnedProtection,
    mut rng: StdRng,
) -> Result<(), SessionError> {
    let existing = secrets.clone();
    let written = executor.run(move || keyfile::write(&existing, &wrap.borrow(), &mut rng)).await?;
    Ok(folder.set_keyfile(&written?)?)
}

/// Decrypts a key file. This runs on the executor, because deriving the key from a passphrase is slow.
pub(in crate::session) async fn decrypt_keyfile(
    env: &Environment,
    keyfile: Vec<u8>,
    passphrase: Option<Zeroizing<String>>,
) -> Result<DeviceSecrets, SessionError> {
    let read = move || keyfile::read(&keyfile, passphrase.as_ref().map(|passphrase| passphrase.as_str()));
    Ok(env.executor.run(read).await??)
}

/// Returns the nodes to contact first: the one that the user named, if any, and the `given` ones.
async fn initial_contacts(
    env: &Environment,
    endpoint: &Endpoint,
    given: &[SheetNode],
) -> Result<Vec<SheetNode>, JoinError> {
    let Some(named) = &env.node else { return Ok(given.to_vec()) };
    match join::identify_node(endpoint, named).await {
        Ok(node) => Ok([&[node], given].concat()),
        Err(error) if given.is_empty() => Err(error),
        Err(error) => {
            tracing::warn!(%error, "cannot use the named node");
            Ok(given.to_vec())
        }
    }
}

/// Adds the node address that the user gave to an invite. A `Single` invite sends its secret to that address, so it
/// gets none that has a key other than the inviter's.
async fn with_named_address(env: &Environment, token: Invitation) -> Invitation {
    match token {
        Invitation::Short(token) => Invitation::Short(with_named_bootstrap(env, token).await),
        Invitation::Single(mut token) => {
            if let Some(named) = env.node.as_ref().filter(|named| named.key.is_none_or(|key| key == token.inviter)) {
                token.addresses.splice(..0, named.resolve().await.unwrap_or_default());
            }
            Invitation::Single(token)
        }
    }
}

/// Adds the node address that the user gave to a short token's bootstrap addresses.
async fn with_named_bootstrap(env: &Environment, mut token: ShortToken) -> ShortToken {
    if let Some(named) = &env.node {
        token.addresses.extend(named.resolve().await.unwrap_or_default().into_iter().map(Address::Numeric));
    }
    token
}

/// Binds an endpoint with a throwaway key.
fn anonymous_endpoint(env: &Environment, cluster: ClusterId) -> Result<Endpoint, SessionError> {
    let gate = Arc::new(ClientGate::anonymous(cluster));
    Ok((env.bind)(&SecretKey::generate(&mut env.rng()?), gate, env.endpoint_limits())?)
}

/// Binds an endpoint that authenticates with the vault's own key.
fn vault_key_endpoint(env: &Environment, vault: &VaultSecret, cluster: ClusterId) -> Result<Endpoint, SessionError> {
    let gate = Arc::new(ClientGate::anonymous(cluster));
    Ok((env.bind)(&vault.signing(), gate, env.endpoint_limits())?)
}

/// Issues the certificate of an owner's device, or reuses the one from an earlier attempt.
fn owner_cert(env: &Environment, folder: &VaultFolder, secrets: &DeviceSecrets, vault: &VaultSecret) -> DeviceCert {
    let signing = vault.signing();
    let device = DeviceId::from(secrets.device.public());
    let existing = folder.certs().ok().map(|(cert, _)| cert);
    existing
        .filter(|cert| cert.device() == device && cert.vault() == signing.public().into())
        .unwrap_or_else(|| DeviceCert::issue(&signing, device, Rights::ALL, (env.clock)(), 0))
}

/// Connects a vault that was just admitted or recovered. Does not write the profile.
async fn connect_new_device(
    env: &Environment,
    folder: VaultFolder,
    secrets: DeviceSecrets,
    certs: (DeviceCert, VaultCert),
    table: &wire::Table,
    scheme: Option<Scheme>,
) -> Result<Session, SessionError> {
    folder.set_certs(&certs.0, &certs.1)?;
    let cluster = certs.1.cluster();
    let vault = certs.1.vault();
    let profile = VaultSettings { cluster, vault, scheme, noted: None, coded: None, sheet: Vec::new() };
    let session = assemble(env, folder, secrets, certs, table, profile)?;
    if env.node.is_some()
        && let Err(error) = session.connection().query_named_node(env).await
    {
        tracing::debug!(%error, "cannot use the named node");
    }
    session.inner.cluster.connect().await?;
    session.connection().save_members();
    Ok(session)
}

/// Builds a session without sending anything.
pub(super) fn assemble(
    env: &Environment,
    folder: VaultFolder,
    secrets: DeviceSecrets,
    (cert, vault_cert): (DeviceCert, VaultCert),
    table: &wire::Table,
    profile: VaultSettings,
) -> Result<Session, SessionError> {
    let keys = secrets.vault.keys();
    if keys.vault() != profile.vault || cert.vault() != profile.vault || vault_cert.vault() != profile.vault {
        return Err(SessionError::Mismatch("keys, certificates and profile name different vaults"));
    }
    if cert.device() != DeviceId::from(secrets.device.public()) {
        return Err(SessionError::Mismatch("the certificate is for another device"));
    }
    if vault_cert.cluster() != profile.cluster {
        return Err(SessionError::Mismatch("the certificate is for another cluster"));
    }
    let gate = Arc::new(ClientGate::device(profile.cluster, cert.clone(), vault_cert));
    let endpoint = (env.bind)(&secrets.device, gate, env.endpoint_limits())?;
    let mut rng = env.rng()?;
    let cluster = Cluster::new(cluster::ClusterOptions {
        endpoint: endpoint.clone(),
        executor: env.executor.clone(),
        cluster: profile.cluster,
        table: table.clone(),
        rng: StdRng::seed_from_u64(rng.next_u64()),
        download_limit: env.speed.download,
    });
    cluster.members().add_extra_addresses(shortcuts::shortcuts(&folder)?);
    cluster.set_copies(RegisteredCopies::of(&folder).all.into_keys().collect());
    let outage = Arc::new(OutagePolicy::new(cluster.clone()));
    let catalog = Catalog::new(folder.catalog(), &keys);
    let fetcher = Arc::new(Fetcher::new(cluster.clone(), env.executor.clone(), keys.clone(), outage.clone(), catalog));
    let readers = Arc::new(super::read::ReaderContext::new(keys.clone(), env.executor.clone(), fetcher.clone()));
    let keyring = Arc::new(Keyring::new(&secrets, keys.clone(), cluster.clone()));
    if let Err(error) = keyring.load_roster() {
        tracing::debug!(%error, "the saved charter has no keys for this device: the cluster may have a newer one");
    }
    let inner = SessionState {
        keyring,
        locked: Default::default(),
        folder,
        executor: env.executor.clone(),
        clock: Arc::new(super::clock::SessionClock::new(env.clock.clone())),
        endpoint,
        cluster,
        secrets,
        keys,
        cert,
        fetcher,
        readers,
        former_heads: Default::default(),
        names: Default::default(),
        scratch: Default::default(),
        fallback_warning: Default::default(),
        outage,
        host: super::host_name(),
        nightly_ids: Default::default(),
        profile: Mutex::new(profile),
        rng: Mutex::new(rng),
    };
    Ok(Session { inner: Arc::new(inner) })
}
