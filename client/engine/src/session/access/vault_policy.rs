//! Issues vault policies: the records, signed with the recovery phrase, that protect a vault against its own devices.
//!
//! A policy lists the devices that get the encryption keys (the *roster*), numbers the current keys (the *epoch*, which
//! each key change increments) and sets the deletion grace period. *Locking* a computer adds it to the roster and
//! removes the vault's secret from its key file.
//!
//! Policies are ordered by *rank*: the epoch in the upper 32 bits, and a serial number in the lower. As in Paxos, an
//! issuer first has a quorum of head replicas promise a rank to it, and then publishes the policy. It is *outbid* if
//! another issuer has been promised as much or more.

use std::time::Duration;

use potluck_proto::cert::{DeviceCert, Revocation, Rights};
use potluck_proto::records::vault_policy::{DEFAULT_DELAY, PolicyTerms};
use potluck_proto::wire;
use rand::RngExt;

use crate::cluster::{PolicyRound, PolicyVote};
use crate::local::home::VaultFolder;
use crate::session::error::unless_lost;
use crate::session::history::quorum::{QUORUM_TIMEOUT, read_quorum_heads};
use crate::session::{Session, SessionError};
use crate::vault::commit::RootPointer;
use crate::vault::epochs::LAST_EPOCH;
use crate::vault::keyfile::Protection;
use crate::vault::keys::VaultSecret;
use crate::vault::roster::Roster;
use crate::vault::{keyfile, unwritable};

/// The most attempts to issue a vault policy while another computer is issuing one too.
const MAX_ATTEMPTS: u32 = 8;

/// The longest pause before the second attempt. The limit grows linearly with each further attempt.
const RETRY_PAUSE: Duration = Duration::from_millis(500);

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

impl VaultFolder {
    /// Returns whether this is a locked computer whose key has no passphrase, so that the same key can run scheduled
    /// backups. Contacts no node.
    pub fn is_locked_without_passphrase(&self) -> Result<bool, SessionError> {
        let Some(cert) = unattended_cert(self)? else { return Ok(false) };
        Ok(cert.rights() == Rights::ALL && self.known_members()?.vault_states().vault_policy(&cert.vault()).is_some())
    }

    /// Returns whether this device runs scheduled backups itself: it can write without a passphrase, and lacks the
    /// recovery phrase that it would need to add a separate device for them.
    pub fn backs_up_itself(&self) -> Result<bool, SessionError> {
        Ok(unattended_cert(self)?.is_some_and(|cert| cert.rights().contains(Rights::WRITE)))
    }

    /// Returns whether this device may prune and needs no passphrase for that.
    pub fn can_prune_unattended(&self) -> Result<bool, SessionError> {
        let may = unattended_cert(self)?.is_none_or(|cert| cert.rights().contains(Rights::PRUNE));
        Ok(may && self.needs_passphrase()? == Some(false))
    }
}

/// Returns the device's certificate if its key file has neither a passphrase nor the vault's secret.
fn unattended_cert(folder: &VaultFolder) -> Result<Option<DeviceCert>, SessionError> {
    let is_bare = folder.is_set_up() && folder.needs_passphrase()? == Some(false);
    let file = folder.keyfile()?;
    let (Some(file), true) = (file, is_bare) else { return Ok(None) };
    let lacks_secret = keyfile::read(&file, None)?.vault.secret().is_none();
    let cert = folder.certs()?.0;
    Ok(lacks_secret.then_some(cert))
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
    pub async fn set_grace_period(self, delay: Duration) -> Result<(), SessionError> {
        Box::pin(set_delay(self.session, delay)).await
    }

    /// Ends the grace period of all live sets up to number `live_set`, so that the nodes free the pruned data now. If
    /// the vault has a grace period, this needs the recovery phrase.
    pub async fn end_grace_period(self, live_set: u64) -> Result<(), SessionError> {
        Box::pin(free(self.session, live_set)).await
    }

    /// Returns whether this computer is locked, and which grace period applies.
    #[must_use]
    pub fn lock_status(self) -> LockStatus {
        let table = self.session.cluster().members().table();
        let (epoch, grace_period) = table
            .vault_states()
            .vault_policy(&self.session.vault_id())
            .map(|it| (it.epoch, it.delay))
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
    pub fn unlock(self, words: VaultSecret) -> Result<(), SessionError> {
        if self.session.vault_id() != words.signing().public().into() {
            return Err(SessionError::WrongPhrase);
        }
        self.session.inner.keyring.secret.get_or_init(|| words);
        Ok(())
    }

    /// Issues the next vault policy with `change` applied, together with these revocations. Starts a new epoch if a
    /// revoked device has the current keys.
    ///
    /// Each attempt reserves a rank with a quorum of the head replicas and then publishes the policy. If another issuer
    /// outbids it, the next attempt starts from the newest policy.
    pub(crate) async fn amend_policy(
        self,
        revocations: &[Revocation],
        change: impl Fn(&mut PolicyTerms, &mut Roster),
    ) -> Result<(), SessionError> {
        let words = self.session.secret()?;
        let members = self.session.cluster().members();
        let vault = self.session.vault_id();
        self.vote(PolicyRound::Share).await?;

        // The highest rank that an attempt of ours or of another issuer is known to have asked for.
        let mut promised = 0;
        for attempt in 0..MAX_ATTEMPTS {
            let jitter = self.session.inner.with_rng(|rng| rng.random::<f64>());
            tokio::time::sleep(RETRY_PAUSE.mul_f64(jitter * f64::from(attempt))).await;
            let base = members.table().vault_states().vault_policy(&vault).cloned();
            let (mut terms, mut roster) = match base.as_ref().zip(self.session.inner.keyring.load_roster()?) {
                Some((vault_policy, roster)) => (PolicyTerms::clone(vault_policy), Roster::clone(&roster)),
                None => Box::pin(self.first_vault_policy()).await?,
            };
            change(&mut terms, &mut roster);
            // Heads can name a later epoch whose vault policy is lost. It is then unknown who has that epoch's keys, so
            // start a new one. A vault's first policy also starts one.
            let known = self.session.inner.keys.newest_epoch().epoch;
            let is_new_epoch = terms.epoch < known.max(1)
                || !revocations.is_empty()
                || self.session.inner.keyring.revoked_key_holder(&roster).is_some();
            terms.epoch = terms.epoch.max(known);
            terms.advance_past(promised, is_new_epoch);
            if terms.epoch > LAST_EPOCH {
                return Err(SessionError::NoEpochLeft);
            }

            let promise = terms.promise(&words.signing());
            // Replicas refuse if they have promised `taken` or more. For a new epoch, that is the epoch's lowest rank,
            // so that two attempts never hand out the same new keys.
            let taken = if is_new_epoch { u64::from(terms.epoch) << 32 } else { promise.rank };
            let outbid = self.vote(PolicyRound::Reserve(&promise, taken)).await?;
            promised = promise.rank.max(outbid.unwrap_or(0));
            // The vote may have brought a new revocation or a newer policy. If so, start again.
            let is_leaked = !is_new_epoch && self.session.inner.keyring.revoked_key_holder(&roster).is_some();
            if outbid.is_some() || is_leaked || members.table().vault_states().vault_policy(&vault) != base.as_ref() {
                continue;
            }

            // Encrypt the keys for the devices that are still valid, and publish the policy.
            let signed = revocations.iter().map(|revocation| revocation.as_bytes().clone()).collect();
            members.merge(&wire::Table { revocations: signed, ..Default::default() });
            let table = members.table();
            let now_ms = self.session.now_ms().min(self.session.inner.clock.local_ms());
            for invalid in
                roster.devices.values().filter(|cert| table.vault_states().is_revoked(cert) || cert.is_expired(now_ms))
            {
                roster.holders.remove(&invalid.device());
            }
            terms.keys = roster.seal(words, terms.epoch);
            let vault_policy = terms.sign(&words.signing()).map_err(unwritable("the list of devices"))?;
            members.merge(&wire::Table { vault_policies: vec![vault_policy.as_bytes().clone()], ..Default::default() });
            self.session.connection().save_members();
            match self.vote(PolicyRound::Publish(&promise)).await? {
                None if members.table().vault_states().vault_policy(&vault) == Some(&vault_policy) => {
                    return self.session.inner.keyring.load_roster().map(drop);
                }
                outbid => promised = promised.max(outbid.unwrap_or(0)),
            }
        }
        Err(SessionError::Contended { attempts: MAX_ATTEMPTS })
    }

    /// Runs one voting round. Returns the rank with which another issuer has outbid this one, if any.
    async fn vote(self, round: PolicyRound<'_>) -> Result<Option<u64>, SessionError> {
        match self
            .session
            .cluster()
            .heads()
            .vote_on_vault_policy(self.session.vault_id(), round)
            .await
            .map_err(SessionError::NoQuorum)?
        {
            PolicyVote::Carried => Ok(None),
            PolicyVote::Outbid(rank) => Ok(Some(rank)),
        }
    }

    /// Returns the terms and the roster that describe a vault without a policy. Earlier prunes get no grace period,
    /// unless a lost vault policy may have given them one.
    async fn first_vault_policy(self) -> Result<(PolicyTerms, Roster), SessionError> {
        let words = self.session.secret()?;
        let heads = read_quorum_heads(self.session, QUORUM_TIMEOUT).await?;
        let mut roster = Roster::default();
        if let Some(rollback) = &heads.rollback {
            // The older state may lack devices, which would get no keys.
            return Err(SessionError::RolledBack { seen_ms: rollback.seen_ms });
        }

        let own_nightly = self.session.devices().own_nightly();
        let state = self.session.history().state_of(&heads).await?;
        let listed = self.session.devices().list(&state).await?;
        for device in own_nightly.into_iter().chain(listed) {
            let key = words.device(&device.name);
            if device.cert.device() == key.public().into() && device.cert.vault() == self.session.vault_id() {
                roster.admit(words, &device.name, &key, device.cert);
            }
        }
        let live_set =
            heads.heads.iter().filter(|head| !head.is_from_guest()).map(|head| head.live_set).max().unwrap_or(0);
        let exempt_up_to = if self.session.inner.keys.newest_epoch().epoch == 0 { live_set } else { 0 };
        Ok((PolicyTerms { exempt_up_to, number: PolicyTerms::number_for(live_set), ..PolicyTerms::default() }, roster))
    }

    /// Commits a head with the new keys, unless an owner's head uses them already. A program that predates key changes
    /// cannot open that head, so it neither writes with the initial keys nor prunes what a guest has written with the
    /// new ones.
    pub(crate) async fn lock_out_older_programs(self) -> Result<(), SessionError> {
        let first = self.session.secret()?.keys();
        let heads = self.session.history().read_heads().await?.heads;
        let mut owners = heads.iter().filter(|head| !head.is_from_guest());
        if owners.all(|head| RootPointer::open(&first, &head.root).is_ok()) {
            unless_lost(async { self.session.writer().await?.force_commit().await }.await)?;
        }
        Ok(())
    }
}

/// Implements `VaultAccess::lock`.
async fn lock(session: &Session, protection: Protection<'_>) -> Result<(), SessionError> {
    let words = session.secret()?;
    let inner = &session.inner;
    session.may_remove()?;
    let letters = session.host().chars().filter(|it| it.is_ascii_alphanumeric() || "-_.".contains(*it));
    let name = format!(
        "{LOCKED_COMPUTER_PREFIX}{}-{}",
        String::from_iter(letters.take(MAX_HOST_CHARS)),
        session.device().short()
    );
    let list = |terms: &mut PolicyTerms, roster: &mut Roster| {
        if terms.delay.is_zero() && !has_locked_computer(roster) {
            terms.delay = DEFAULT_DELAY;
        }
        if !roster.holders.contains_key(&session.device()) {
            roster.admit(words, &name, &inner.secrets.device, inner.cert.clone());
        }
    };
    session.access().amend_policy(&[], list).await?;
    session.access().lock_out_older_programs().await?;
    // The secret is removed last, and atomically. Until then, the lock can be repeated without the recovery sheet.
    inner.folder.set_members(&inner.cluster.members().table_bytes())?;
    inner.locked.get_or_init(|| ());
    session.access().protect(protection).await
}

/// Implements `VaultAccess::set_grace_period`.
async fn set_delay(session: &Session, delay: Duration) -> Result<(), SessionError> {
    session.access().amend_policy(&[], |terms, _| terms.delay = delay).await?;
    session.access().lock_out_older_programs().await
}

/// Implements `VaultAccess::end_grace_period`.
async fn free(session: &Session, live_set: u64) -> Result<(), SessionError> {
    if session.access().lock_status().grace_period.is_zero() {
        return Ok(());
    }
    session.access().amend_policy(&[], |terms, _| terms.exempt_up_to = terms.exempt_up_to.max(live_set)).await
}
