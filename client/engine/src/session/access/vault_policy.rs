//! Locks computers and sets the deletion grace period. Both amend the vault policy, which protects a vault against its
//! own devices.
//!
//! *Locking* a computer adds it to the *roster*, the policy's list of the devices that get the current keys, and then
//! removes the vault's secret (the recovery phrase) from its key file. Only that secret can sign a policy. So a thief
//! or ransomware on a locked computer can delete backups, but cannot shorten the grace period in which that can be
//! undone.

mod issuing;
mod unattended;

use std::time::Duration;

use potluck_proto::records::vault_policy::{DEFAULT_GRACE_PERIOD, PolicyTerms};

use crate::session::error::unless_lost;
use crate::session::{Session, SessionError};
use crate::vault::commit::RootPointer;
use crate::vault::keyfile::Protection;
use crate::vault::keys::VaultSecret;
use crate::vault::roster::Roster;

/// The name prefix of a locked computer. It cannot clash, because names chosen by users contain no colon.
const LOCKED_COMPUTER_PREFIX: &str = "machine:";

/// The most characters of the host name that go into a locked computer's name.
const MAX_HOST_CHARS: usize = 32;

/// A handle for the recovery phrase, the key file, the lock and the deletion grace period.
#[derive(Clone, Copy)]
pub struct VaultAccess<'a> {
    pub(crate) session: &'a Session,
}

impl Session {
    /// Returns the handle for the recovery phrase, the key file and the vault policy.
    #[must_use]
    pub fn access(&self) -> VaultAccess<'_> {
        VaultAccess { session: self }
    }
}

/// How well a vault is protected against its own devices.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LockStatus {
    /// Whether this computer's key file contains the vault's secret.
    pub has_secret: bool,
    /// Whether any computer of this vault has been locked.
    pub was_locked: bool,
    /// The number of times that the keys have changed.
    pub epoch: u16,
    /// The deletion grace period: how long nodes keep data that a device has deleted.
    pub grace_period: Duration,
}

fn has_locked_computer(roster: &Roster) -> bool {
    roster.devices.keys().any(|name| name.starts_with(LOCKED_COMPUTER_PREFIX))
}

impl VaultAccess<'_> {
    /// Adds this computer to the roster, and removes the vault's secret from its key file. The caller must first make
    /// sure that the user has the recovery phrase.
    ///
    /// A vault's first lock changes its keys and starts the deletion grace period. Programs that predate key changes
    /// can no longer read the vault.
    pub async fn lock(self, protection: Protection<'_>) -> Result<(), SessionError> {
        Box::pin(lock(self.session, protection)).await
    }

    /// Sets the deletion grace period. This needs the recovery phrase, and locks out programs that predate key changes.
    pub async fn set_grace_period(self, grace_period: Duration) -> Result<(), SessionError> {
        Box::pin(set_grace_period(self.session, grace_period)).await
    }

    /// Ends the grace period of all live sets up to number `live_set`, so that the nodes free the pruned data now. If
    /// the vault has a grace period, this needs the recovery phrase.
    pub async fn end_grace_period(self, live_set: u64) -> Result<(), SessionError> {
        Box::pin(end_grace_period(self.session, live_set)).await
    }

    /// Returns whether this computer is locked, and which grace period applies.
    #[must_use]
    pub fn lock_status(self) -> LockStatus {
        let table = self.session.cluster().members().table();
        let (epoch, grace_period) = table
            .vault_states()
            .vault_policy(&self.session.vault_id())
            .map(|policy| (policy.epoch, policy.grace_period))
            .unwrap_or_default();
        let was_locked =
            self.session.inner.keyring.load_roster().ok().flatten().is_some_and(|roster| has_locked_computer(&roster));
        LockStatus {
            was_locked,
            has_secret: self.session.inner.stored_secrets().vault.secret().is_some(),
            epoch,
            grace_period,
        }
    }

    /// Gives this session the recovery phrase. It is kept in memory only.
    pub fn provide_phrase(self, secret: VaultSecret) -> Result<(), SessionError> {
        if self.session.vault_id() != secret.signing().public().into() {
            return Err(SessionError::WrongPhrase);
        }
        self.session.inner.keyring.secret.get_or_init(|| secret);
        Ok(())
    }

    /// Makes the vault unusable for Potluck versions that predate key changes. If all non-guest heads still use the
    /// initial keys, this commits a head with the new keys, which such a version cannot open. It would otherwise go on
    /// writing with the initial keys, and its prunes would delete what a guest has written with the new ones.
    pub(crate) async fn lock_out_older_programs(self) -> Result<(), SessionError> {
        let initial_keys = self.session.secret()?.keys();
        let heads = self.session.history().read_heads().await?.heads;
        let mut non_guest_heads = heads.iter().filter(|head| !head.is_from_guest());
        let all_use_initial_keys = non_guest_heads.all(|head| RootPointer::decrypt(&initial_keys, &head.root).is_ok());
        if all_use_initial_keys {
            let committed = async { self.session.writer().await?.force_commit().await }.await;
            // Ignore a failure that is due to lost data.
            unless_lost(committed)?;
        }
        Ok(())
    }
}

/// Returns the name that this computer gets in the roster.
fn locked_computer_name(session: &Session) -> String {
    let allowed_chars =
        session.host().chars().filter(|letter| letter.is_ascii_alphanumeric() || "-_.".contains(*letter));
    let host = String::from_iter(allowed_chars.take(MAX_HOST_CHARS));
    format!("{LOCKED_COMPUTER_PREFIX}{host}-{}", session.device().short())
}

/// Implements `VaultAccess::lock`.
async fn lock(session: &Session, protection: Protection<'_>) -> Result<(), SessionError> {
    let secret = session.secret()?;
    let inner = &session.inner;
    session.require_prune_right()?;
    let name = locked_computer_name(session);
    let add_to_roster = |terms: &mut PolicyTerms, roster: &mut Roster| {
        if terms.grace_period.is_zero() && !has_locked_computer(roster) {
            terms.grace_period = DEFAULT_GRACE_PERIOD;
        }
        if !roster.holders.contains_key(&session.device()) {
            roster.admit(secret, &name, &inner.secrets.device, inner.cert.clone());
        }
    };
    // No device is revoked here. If this is the vault's first policy, `amend_policy` also changes the keys.
    session.access().amend_policy(&[], add_to_roster).await?;
    session.access().lock_out_older_programs().await?;
    // Save the member table, which has the new policy, before `protect` atomically removes the secret. Until then, the
    // lock can be repeated without the recovery sheet.
    inner.folder.set_encoded_members(&inner.cluster.members().table_bytes())?;
    // Setting `locked` makes `protect` leave the secret out when it rewrites the key file.
    inner.locked.get_or_init(|| ());
    session.access().protect(protection).await
}

/// Implements `VaultAccess::set_grace_period`.
async fn set_grace_period(session: &Session, grace_period: Duration) -> Result<(), SessionError> {
    session.access().amend_policy(&[], |terms, _| terms.grace_period = grace_period).await?;
    session.access().lock_out_older_programs().await
}

/// Implements `VaultAccess::end_grace_period`.
async fn end_grace_period(session: &Session, live_set: u64) -> Result<(), SessionError> {
    if session.access().lock_status().grace_period.is_zero() {
        return Ok(());
    }
    session.access().amend_policy(&[], |terms, _| terms.exempt_up_to = terms.exempt_up_to.max(live_set)).await
}
