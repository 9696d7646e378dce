//! The context that a front end passes to a setup or a leave, and the events that it receives in return.
//!
//! The *host* is the computer that is being set up, and a *front end* is the command line or the web UI. Code in
//! `system` and `operations` never prints. It reports a `SetupEvent`, which the front end puts into words.

mod events;

use std::sync::OnceLock;

use potluck_engine::local::home::{DEFAULT_VAULT, Home, HomeError, VaultFolder};
use potluck_engine::session::{Environment, Session, SessionError};
use potluck_engine::tasks::{Observer, waiting};
use potluck_engine::vault::keys::VaultSecret;
use zeroize::Zeroizing;

pub(crate) use self::events::{RevocationCause, SetupEvent, SetupListener};
use super::SystemError;

/// A vault's passphrase. `None` if the vault has none, or if no user is present to type it.
pub(crate) type Passphrase = Option<Zeroizing<String>>;

/// The local computer's vaults and network environment, with the front end's callbacks.
#[derive(Clone, Copy)]
pub(crate) struct HostContext<'a> {
    /// The folder that holds the vaults.
    pub(crate) home: &'a Home,
    /// The name of the vault that the user has selected, if any.
    pub(crate) vault: Option<&'a str>,
    /// That vault's recovery phrase, once the user has entered it.
    pub(crate) recovery_phrase: &'a OnceLock<VaultSecret>,
    pub(crate) environment: &'a Environment,
    /// Receives notice of long waits.
    pub(crate) observer: &'a dyn Observer,
    pub(crate) listener: &'a dyn SetupListener,
}

impl HostContext<'_> {
    /// Returns the selected vault, or else the only or the default one.
    pub(crate) fn existing_vault(&self) -> Result<VaultFolder, SessionError> {
        Ok(self.home.only_or_default(self.vault)?)
    }

    /// Like `existing_vault`, but if that vault does not exist, returns the folder in which a setup would create it.
    pub(crate) fn existing_or_new_vault(&self) -> Result<VaultFolder, SystemError> {
        match self.existing_vault() {
            Err(SessionError::Home(HomeError::NoVault(_) | HomeError::Unknown { .. })) => {
                Ok(self.home.vault(self.vault.unwrap_or(DEFAULT_VAULT))?)
            }
            found => Ok(found?),
        }
    }

    pub(crate) fn has_vault(&self) -> bool {
        self.existing_vault().is_ok()
    }

    /// Opens `vault`, and unlocks it if the user has entered the recovery phrase.
    pub(crate) async fn open(&self, vault: &VaultFolder, passphrase: &Passphrase) -> Result<Session, SessionError> {
        let open = Session::open(self.environment, vault.clone(), passphrase.as_ref().map(|text| text.as_str()));
        let session = waiting(self.observer, "any node of the cluster to answer", open).await?;
        self.listener.report(SetupEvent::VaultOpened(&session));
        self.unlock(&session).map(|()| session)
    }

    /// Gives the session the recovery phrase, if the user has entered it.
    pub(crate) fn unlock(&self, session: &Session) -> Result<(), SessionError> {
        match self.recovery_phrase.get() {
            Some(phrase) => session.access().provide_phrase(phrase.clone()),
            None => Ok(()),
        }
    }
}

/// Fails under sudo, where a new vault would belong to root.
pub(crate) fn refuse_sudo() -> Result<(), SystemError> {
    match std::env::var("SUDO_USER") {
        Ok(user) if user != "root" && crate::os::is_root() => Err(SystemError::UnderSudo),
        _ => Ok(()),
    }
}
