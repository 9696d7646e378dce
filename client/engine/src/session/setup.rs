//! Sets a computer up as a device of a vault. It can create the vault, recover it from its *recovery sheet* (the
//! recovery phrase with some node addresses), or join it with a *device token* (a guest's keys, issued by the vault's
//! owner). `opening` starts the later sessions of that device.
//!
//! Setup can be interrupted and run again. The key file is written first and reused. Redeeming an invite again with the
//! same key returns the same certificate. The vault's local settings (`profile.toml`) are written last, and mark the
//! folder as complete. Keys from a sheet or a token are written only once the cluster has accepted them, so that wrong
//! ones do not block a second attempt.
//!
//! `env.node` is a node address that the user has given with `--node`. A `Protection` says whether a passphrase
//! encrypts the key file.

mod contacts;
mod device_keys;
pub mod device_replacement;
mod opening;
pub mod own_node;
mod scheme_adoption;
mod short_tokens;

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use potluck_proto::cert::{DeviceCert, Rights, VaultCert};
use potluck_proto::coding::availability;
use potluck_proto::invite::Invitation;
use potluck_proto::key::SecretKey;
use potluck_proto::stripe::Scheme;
use potluck_proto::wire;
use tokio::time::Instant;

use self::contacts::{fetch_members_with_token, initial_contacts, invite_with_user_address, vault_key_endpoint};
pub(super) use self::device_keys::decrypt_keyfile;
use self::device_keys::{load_or_create_keys, load_or_create_owner_keys, owner_cert};
pub(super) use self::opening::{assemble, open, open_allowing_offline};
pub use self::short_tokens::{fetch_device_token, preview, void_invite};
use super::history::state::Heads;
use super::{CLOSE_TIMEOUT, Environment, Session, SessionError, State};
use crate::cluster::address::NodeAddress;
use crate::cluster::gate::ClientGate;
use crate::cluster::join;
use crate::cluster::join::JoinError;
use crate::local::home::{VaultFolder, VaultSettings};
use crate::vault::keyfile::{DeviceSecrets, KeyAccess, Protection};
use crate::vault::keys::VaultSecret;
use crate::vault::sheet::RecoverySheet;
use crate::vault::token::DeviceToken;

/// Timeout for a new vault's first commit. Its head replicas must find each other first.
const FIRST_COMMIT_TIMEOUT: Duration = Duration::from_secs(90);

/// Pause between attempts at the first commit.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// How long setup waits for optional work: the search for weakly coded data (`scheme_adoption`), or a change of the
/// ring (`own_node`).
const OPTIONAL_WORK_TIMEOUT: Duration = Duration::from_secs(20);

/// What a new device has found when it recovered or joined a vault.
#[derive(Debug, Clone)]
pub struct RecoveredVault {
    /// The newest state found on any node. Show its date and freshness to the user.
    pub state: State,
}

/// Creates a vault with an invite. Returns its first session and its recovery sheet.
pub(super) fn create<'a>(
    env: &'a Environment,
    folder: VaultFolder,
    token: impl Into<Invitation>,
    protection: Protection<'a>,
    scheme: Option<Scheme>,
) -> BoxFuture<'a, Result<(Session, RecoverySheet), SessionError>> {
    Box::pin(create_vault(env, folder, token.into(), protection, scheme))
}

/// Sets up a new device from a vault's recovery sheet.
pub(super) async fn recover(
    env: &Environment,
    folder: VaultFolder,
    sheet: &RecoverySheet,
    protection: Protection<'_>,
) -> Result<(Session, RecoveredVault), SessionError> {
    let (session, heads) = find_vault(env, folder, sheet, protection).await?;
    finish_setup(session, heads).await
}

/// Sets up a new device from the vault's secret and `env.node`. The cluster's id, which a sheet would have, is asked of
/// that node.
pub(super) async fn recover_at(
    env: &Environment,
    folder: VaultFolder,
    secret: VaultSecret,
    protection: Protection<'_>,
) -> Result<(Session, RecoveredVault), SessionError> {
    // Learn the cluster's id. A gate verifies an endpoint's peers; this one accepts any cluster, and remembers its id.
    let gate = Arc::new(ClientGate::for_any_cluster());
    let endpoint = (env.bind)(&SecretKey::generate(&mut env.rng()?), gate.clone(), env.endpoint_limits())?;
    // Drop the node's key from the address. `initial_contacts` then has to connect to the node, which reveals its
    // cluster.
    let address_without_key = env.node.clone().map(NodeAddress::without_key);
    let nodes = initial_contacts(&Environment { node: address_without_key, ..env.clone() }, &endpoint, &[]).await;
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

/// Sets this computer up as the device in a token.
pub(super) async fn join_vault(
    env: &Environment,
    folder: VaultFolder,
    token: &DeviceToken,
    protection: Protection<'_>,
) -> Result<(Session, RecoveredVault), SessionError> {
    let certs = (token.cert.clone(), token.vault_cert.clone());
    let table = fetch_members_with_token(env, token).await?;
    let secrets = DeviceSecrets { device: token.device.clone(), vault: KeyAccess::Keys(Box::new(token.keys.clone())) };
    let has_token_key = |existing: &DeviceSecrets| existing.device.public() == token.device.public();
    let secrets = load_or_create_keys(env, &folder, protection, has_token_key, |_| secrets).await?;
    let session = connect_new_device(env, folder, secrets, certs, &table, None).await?;
    let heads = session.history().read_heads().await?;

    // Only one computer may use a token that can write, so a computer that has not written yet must claim it.
    if let Some(guest_number) = session.inner.cert.guest_number()
        && session.rights().contains(Rights::WRITE)
        && !session.inner.folder.has_written()
    {
        // The first commit claims the token. Version vectors count each guest's commits under its number.
        let is_claimed = heads.heads.iter().any(|head| head.vector.get(guest_number) > 0);
        if is_claimed {
            session.close().await;
            return Err(SessionError::TokenUsed);
        }
        session.writer().await?.force_commit().await?;
    }
    finish_setup(session, heads).await
}

/// Redeems the invite, connects as the vault's first device, and commits the empty state.
async fn create_vault(
    env: &Environment,
    folder: VaultFolder,
    token: Invitation,
    protection: Protection<'_>,
    scheme: Option<Scheme>,
) -> Result<(Session, RecoverySheet), SessionError> {
    let (secrets, vault) = load_or_create_owner_keys(env, &folder, protection, None).await?;
    let endpoint = vault_key_endpoint(env, &vault, token.cluster())?;
    let redeemed = join::redeem_vault(&endpoint, &invite_with_user_address(env, token).await, (env.clock)()).await;
    endpoint.close(CLOSE_TIMEOUT).await;
    let (vault_cert, table) = redeemed?;

    let cert = owner_cert(env, &folder, &secrets, &vault);
    let session = connect_new_device(env, folder, secrets, (cert, vault_cert), &table, scheme).await?;
    let size_check = scheme.map_or(Ok(()), |scheme| {
        availability::check_cluster_size(scheme, session.inner.cluster.members().ring().len())
    });
    if let Err(error) = size_check {
        session.close().await;
        return Err(SessionError::SchemeRefused(error));
    }

    commit_first_state(&session).await?;
    session.inner.folder.set_settings(&session.inner.profile())?;
    let sheet = session.access().recovery_sheet()?;
    Ok((session, sheet))
}

/// Connects as a new device of the sheet's vault. Returns the session, and the heads that any member has for this vault
/// and cluster.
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
    let (secrets, vault) = load_or_create_owner_keys(env, &folder, protection, Some(&sheet.secret)).await?;
    let cert = owner_cert(env, &folder, &secrets, &vault);
    let session = connect_new_device(env, folder, secrets, (cert, vault_cert), &table, None).await?;
    let heads = session.history().read_heads_of_all().await?;
    Ok((session, heads))
}

/// Completes a new device's setup from the heads that it found: loads the newest state, adopts the vault's scheme, and
/// writes the settings.
async fn finish_setup(session: Session, heads: Heads) -> Result<(Session, RecoveredVault), SessionError> {
    // Copies of the vault in local folders are faster to read than the nodes.
    session.copies().read_from_registered().await;
    let load_newest_state = async {
        let state = session.history().load_state(&heads).await?;
        session.scheme_choice().adopt_scheme(&heads.heads, &state).await.map(|()| state)
    };
    let have_keys_changed = || session.access().lock_status().epoch > 0;
    let state = match load_newest_state.await {
        // Fall back to the last readable state, so that an unreadable head left by a thief cannot lock the owner out.
        Err(why) if session.is_owner() && have_keys_changed() => {
            session.history().past().await.last_readable().await.ok_or(why)?
        }
        state => state?,
    };
    session.inner.folder.set_settings(&session.inner.profile())?;
    Ok((session, RecoveredVault { state }))
}

/// Commits the first state unless one exists. Retries for a while, since a new cluster may still be settling.
async fn commit_first_state(session: &Session) -> Result<(), SessionError> {
    let deadline = Instant::now() + FIRST_COMMIT_TIMEOUT;
    loop {
        match try_first_commit(session).await {
            Err(error) if is_transient(&error) && Instant::now() < deadline => {
                tracing::debug!(%error, "the first state is not written yet");
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
            result => return result,
        }
    }
}

fn is_transient(error: &SessionError) -> bool {
    matches!(
        error,
        SessionError::NoQuorum(_)
            | SessionError::TooFewUp { .. }
            | SessionError::Head(_)
            | SessionError::Put(_)
            | SessionError::Contended { .. }
    )
}

async fn try_first_commit(session: &Session) -> Result<(), SessionError> {
    session.cluster().heads().announce_new_vault(session.vault_id()).await;
    let writer = session.writer().await?;
    if writer.base().head_count == 0 {
        writer.commit().await?;
    }
    Ok(())
}

/// Saves a new device's certificates and connects it. `scheme` is the user's choice, if any. Does not write the
/// settings.
async fn connect_new_device(
    env: &Environment,
    folder: VaultFolder,
    secrets: DeviceSecrets,
    (device_cert, vault_cert): (DeviceCert, VaultCert),
    table: &wire::Table,
    scheme: Option<Scheme>,
) -> Result<Session, SessionError> {
    folder.set_certs(&device_cert, &vault_cert)?;
    let cluster = vault_cert.cluster();
    let vault = vault_cert.vault();
    let profile = VaultSettings {
        cluster,
        vault,
        scheme,
        recorded_scheme_choice: None,
        weakest_scheme_in_use: None,
        sheet: Vec::new(),
    };
    let session = assemble(env, folder, secrets, (device_cert, vault_cert), table, profile)?;
    if env.node.is_some()
        && let Err(error) = session.connection().query_user_given_node(env).await
    {
        tracing::debug!(%error, "cannot use the named node");
    }
    session.inner.cluster.connect().await?;
    session.connection().save_members();
    Ok(session)
}
