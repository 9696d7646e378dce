//! Opens a vault from local folders alone: *copies* (encrypted replicas of a vault, usually on an external disk), and
//! the data directories of stopped nodes. It contacts no node and changes nothing in those folders.

mod fallback;

use std::sync::Arc;

use potluck_proto::cert::{DeviceCert, Rights};
use potluck_proto::key::SecretKey;
use zeroize::Zeroizing;

use crate::copy::{CopyError, FolderSources};
use crate::local::home::{Home, HomeError, VaultFolder, VaultSettings};
use crate::session::copies::update::CopyUpdateError;
use crate::session::setup::{assemble, decrypt_keyfile};
use crate::session::{Environment, Session, SessionError};
use crate::vault::keyfile::{DeviceSecrets, KeyAccess};
use crate::vault::keys::VaultSecret;

/// The credentials that decrypt a vault's folders.
pub enum FolderCredentials<'a> {
    /// The vault's recovery phrase.
    Phrase(VaultSecret),
    /// A device that is set up on this computer, with its passphrase.
    Device(&'a VaultFolder, Option<&'a str>),
}

/// Implements `Session::from_folders`: returns a session that reads only from `sources`. It shows their newest state,
/// unless that is incomplete and an earlier one lacks less. Fails with `CopyError::NoState` if they have no state.
pub(crate) async fn open(
    env: &Environment,
    sources: FolderSources,
    credentials: FolderCredentials<'_>,
) -> Result<Session, CopyUpdateError> {
    // Get a device's keys and certificate.
    let (secrets, cert) = match credentials {
        FolderCredentials::Phrase(secret) => {
            // Make up a device for this session. Its certificate never expires (0).
            let device = SecretKey::generate(&mut env.rng()?);
            let cert = DeviceCert::issue(&secret.signing(), device.public().into(), Rights::ALL, (env.clock)(), 0);
            (DeviceSecrets { device, vault: KeyAccess::Owner(secret) }, cert)
        }
        FolderCredentials::Device(folder, passphrase) => {
            let keyfile = folder.keyfile().map_err(SessionError::from)?;
            let keyfile = keyfile.ok_or(SessionError::Mismatch("the key file is missing"))?;
            let secrets = decrypt_keyfile(env, keyfile, passphrase.map(|text| Zeroizing::new(text.into()))).await?;
            (secrets, folder.certs().map_err(SessionError::from)?.0)
        }
    };

    let (vault_cert, table) = sources.table().ok_or(CopyError::NoState)?;
    let cluster = vault_cert.cluster();
    let vault = vault_cert.vault();
    let profile = VaultSettings {
        cluster,
        vault,
        scheme: None,
        recorded_scheme_choice: None,
        weakest_scheme_in_use: None,
        sheet: Vec::new(),
    };
    // Use a temporary vault folder, so that this session's state does not mix with what a real device has seen of the
    // cluster.
    let scratch = tempfile::Builder::new().prefix("potluck-").tempdir();
    let scratch = scratch.map_err(|source| SessionError::from(HomeError::Io { path: std::env::temp_dir(), source }))?;
    let folder = Home::at(scratch.path().into()).vault("copy").map_err(SessionError::from)?;
    folder.make().map_err(SessionError::from)?;

    let session = assemble(env, folder, secrets, (cert, vault_cert), table, profile)?;
    // The catalog caches metadata from the nodes. This session reads all metadata from a local disk anyway.
    session.inner.fetcher.catalog().disable();
    *session.inner.scratch.lock() = Some(scratch);
    let sources = Arc::new(sources);
    session.cluster().use_only_local_sources(sources.clone());
    if session.history().read_heads().await?.heads.is_empty() {
        session.close().await;
        return Err(CopyError::NoState.into());
    }
    // If the newest state is incomplete, this may switch the session to an earlier one.
    if let Some(warning) = fallback::choose_state(&session, &sources).await? {
        session.inner.fallback_warning.get_or_init(|| warning);
    }
    Ok(session)
}
