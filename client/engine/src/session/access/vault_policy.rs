//! Issues vault policies: the records, signed with the recovery phrase, that protect a vault against its own devices.
//!
//! A policy's *terms* number the current keys (the *epoch*, which each key change increments) and set the deletion
//! grace period (`delay`). Live sets up to the number `exempt_up_to` get no grace period. Its *roster* has the
//! certificates of all `devices`, and the `holders`, which are the devices that get the current keys. *Locking* a
//! computer adds it to the roster and removes the vault's secret (the recovery phrase) from its key file.
//!
//! Policies are ordered by *rank*: the epoch in the upper 32 bits, and a serial number in the lower. As in Paxos, an
//! issuer first has a quorum of head replicas promise a rank to it, and then publishes the policy. It is *outbid* if
//! another issuer has been promised as much or more.

use std::time::Duration;

use potluck_proto::cert::{DeviceCert, Revocation, Rights};
use potluck_proto::records::vault_policy::{DEFAULT_GRACE_PERIOD, PolicyTerms, PrepareRequest, VaultPolicy};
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
        let has_right = unattended_cert(self)?.is_none_or(|cert| cert.rights().contains(Rights::PRUNE));
        Ok(has_right && self.needs_passphrase()? == Some(false))
    }
}

/// Returns the device's certificate if its key file has neither a passphrase nor the vault's secret.
fn unattended_cert(folder: &VaultFolder) -> Result<Option<DeviceCert>, SessionError> {
    let is_unprotected = folder.is_set_up() && folder.needs_passphrase()? == Some(false);
    let Some(file) = folder.keyfile()? else { return Ok(None) };
    if !is_unprotected {
        return Ok(None);
    }
    let passphrase = None;
    let lacks_secret = keyfile::read(&file, passphrase)?.vault.secret().is_none();
    let (device_cert, _) = folder.certs()?;
    Ok(lacks_secret.then_some(device_cert))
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
        let secret = self.session.secret()?;
        // Exchange the newest known policy with the replicas, so that the first draft builds on it.
        self.vote(PolicyRound::Share).await?;

        let mut issuer = PolicyIssuer { session: self.session, secret, revocations, highest_rank_seen: 0 };
        for attempt in 0..MAX_ATTEMPTS {
            let jitter = self.session.inner.with_rng(|rng| rng.random::<f64>());
            tokio::time::sleep(RETRY_PAUSE.mul_f64(jitter * f64::from(attempt))).await;
            let draft = issuer.draft(&change).await?;
            if issuer.try_reserve(&draft).await? && issuer.try_publish(draft).await? {
                // Loading the new roster gives this session the new keys.
                self.session.inner.keyring.load_roster()?;
                return Ok(());
            }
        }
        Err(SessionError::Contended { attempts: MAX_ATTEMPTS })
    }

    /// Runs one voting round among the head replicas.
    async fn vote(self, round: PolicyRound<'_>) -> Result<PolicyVote, SessionError> {
        let vault = self.session.vault_id();
        self.session.cluster().heads().vote_on_vault_policy(vault, round).await.map_err(SessionError::NoQuorum)
    }

    /// Returns the terms and the roster that describe a vault without a policy. Earlier prunes get no grace period,
    /// unless a lost vault policy may have given them one.
    async fn first_vault_policy(self) -> Result<(PolicyTerms, Roster), SessionError> {
        let secret = self.session.secret()?;
        let heads = read_quorum_heads(self.session, QUORUM_TIMEOUT).await?;
        let mut roster = Roster::default();
        if let Some(rollback) = &heads.rollback {
            // The older state may lack devices, which would get no keys.
            return Err(SessionError::RolledBack { seen_ms: rollback.seen_ms });
        }

        // After a data loss, the vault may no longer list the device that runs this computer's scheduled backups.
        let local_nightly_device = self.session.devices().local_nightly_device();
        let state = self.session.history().state_of(&heads).await?;
        let listed_devices = self.session.devices().list(&state).await?;
        for device in local_nightly_device.into_iter().chain(listed_devices) {
            let key = secret.device(&device.name);
            if device.cert.device() == key.public().into() && device.cert.vault() == self.session.vault_id() {
                roster.admit(secret, &device.name, &key, device.cert);
            }
        }
        let non_guest_heads = heads.heads.iter().filter(|head| !head.is_from_guest());
        let newest_live_set = non_guest_heads.map(|head| head.live_set).max().unwrap_or(0);
        let has_had_policy = self.session.inner.keys.newest_epoch().epoch > 0;
        let exempt_up_to = if has_had_policy { 0 } else { newest_live_set };
        let serial_number = PolicyTerms::policy_number_of_live_set(newest_live_set);
        Ok((PolicyTerms { exempt_up_to, number: serial_number, ..PolicyTerms::default() }, roster))
    }

    /// Commits a head with the new keys, unless a head that is not a guest's uses them already. A program that predates
    /// key changes cannot open that head, so it neither writes with the initial keys nor prunes what a guest has
    /// written with the new ones.
    pub(crate) async fn lock_out_older_programs(self) -> Result<(), SessionError> {
        let initial_keys = self.session.secret()?.keys();
        let heads = self.session.history().read_heads().await?.heads;
        let mut non_guest_heads = heads.iter().filter(|head| !head.is_from_guest());
        if non_guest_heads.all(|head| RootPointer::decrypt(&initial_keys, &head.root).is_ok()) {
            let committed = async { self.session.writer().await?.force_commit().await }.await;
            // Ignore a failure that is due to lost data.
            unless_lost(committed)?;
        }
        Ok(())
    }
}

/// The next vault policy, before its keys are encrypted and it is signed.
struct PolicyDraft {
    /// The policy that it amends, if the vault has one.
    base: Option<VaultPolicy>,
    terms: PolicyTerms,
    roster: Roster,
    is_new_epoch: bool,
    /// The signed request for the draft's rank.
    promise: PrepareRequest,
}

/// The state that the attempts of one `amend_policy` call share.
struct PolicyIssuer<'a> {
    session: &'a Session,
    secret: &'a VaultSecret,
    revocations: &'a [Revocation],
    /// The highest rank that this issuer or another one is known to have asked for.
    highest_rank_seen: u64,
}

impl PolicyIssuer<'_> {
    /// Applies `change` to the newest known policy, and gives the result a rank above all that were seen.
    async fn draft(&self, change: &impl Fn(&mut PolicyTerms, &mut Roster)) -> Result<PolicyDraft, SessionError> {
        let session = self.session;
        let base = session.cluster().members().table().vault_states().vault_policy(&session.vault_id()).cloned();
        let (mut terms, mut roster) = match base.as_ref().zip(session.inner.keyring.load_roster()?) {
            Some((vault_policy, roster)) => (PolicyTerms::clone(vault_policy), Roster::clone(&roster)),
            None => Box::pin(session.access().first_vault_policy()).await?,
        };
        change(&mut terms, &mut roster);

        // Heads can name a later epoch whose vault policy is lost. It is then unknown who has that epoch's keys, so
        // start a new one. A vault's first policy also starts one.
        let newest_epoch = session.inner.keys.newest_epoch().epoch;
        let lacks_newest_policy = terms.epoch == 0 || terms.epoch < newest_epoch;
        let is_new_epoch = lacks_newest_policy || !self.revocations.is_empty() || self.has_revoked_key_holder(&roster);
        terms.epoch = terms.epoch.max(newest_epoch);
        terms.advance_past(self.highest_rank_seen, is_new_epoch);
        if terms.epoch > LAST_EPOCH {
            return Err(SessionError::NoEpochLeft);
        }
        let promise = terms.sign_prepare(&self.secret.signing());
        Ok(PolicyDraft { base, terms, roster, is_new_epoch, promise })
    }

    /// Has a quorum promise the draft's rank. Returns false if the draft was outbid or is out of date.
    async fn try_reserve(&mut self, draft: &PolicyDraft) -> Result<bool, SessionError> {
        // Replicas refuse if they have promised `conflict_rank` or more. For a new epoch, that is the epoch's lowest
        // rank, so that two attempts never hand out the same new keys.
        let conflict_rank = if draft.is_new_epoch { u64::from(draft.terms.epoch) << 32 } else { draft.promise.rank };
        self.highest_rank_seen = draft.promise.rank;
        if !self.wins_vote(PolicyRound::Reserve(&draft.promise, conflict_rank)).await? {
            return Ok(false);
        }
        // The vote may have brought a new revocation or a newer policy.
        let needs_new_epoch = !draft.is_new_epoch && self.has_revoked_key_holder(&draft.roster);
        Ok(!needs_new_epoch && self.is_newest_policy(draft.base.as_ref()))
    }

    /// Encrypts the keys for the devices that are still valid, and publishes the policy with the revocations. Returns
    /// false if another issuer's policy has won.
    async fn try_publish(&mut self, draft: PolicyDraft) -> Result<bool, SessionError> {
        let PolicyDraft { mut terms, mut roster, promise, .. } = draft;
        let members = self.session.cluster().members();
        let revocations = self.revocations.iter().map(|revocation| revocation.as_bytes().clone()).collect();
        members.merge(&wire::Table { revocations, ..Default::default() });

        let table = members.table();
        let now_ms = self.session.now_ms().min(self.session.inner.clock.local_ms());
        for cert in roster.devices.values() {
            if table.vault_states().is_revoked(cert) || cert.is_expired(now_ms) {
                roster.holders.remove(&cert.device());
            }
        }
        terms.keys = roster.seal(self.secret, terms.epoch);

        let vault_policy = terms.sign(&self.secret.signing()).map_err(unwritable("the list of devices"))?;
        members.merge(&wire::Table { vault_policies: vec![vault_policy.as_bytes().clone()], ..Default::default() });
        self.session.connection().save_members();
        Ok(self.wins_vote(PolicyRound::Publish(&promise)).await? && self.is_newest_policy(Some(&vault_policy)))
    }

    /// Runs a voting round, and returns whether it was carried. If not, remembers the rank that has outbid it.
    async fn wins_vote(&mut self, round: PolicyRound<'_>) -> Result<bool, SessionError> {
        match self.session.access().vote(round).await? {
            PolicyVote::Accepted => Ok(true),
            PolicyVote::Outbid(rank) => {
                self.highest_rank_seen = self.highest_rank_seen.max(rank);
                Ok(false)
            }
        }
    }

    fn has_revoked_key_holder(&self, roster: &Roster) -> bool {
        self.session.inner.keyring.revoked_key_holder(roster).is_some()
    }

    fn is_newest_policy(&self, policy: Option<&VaultPolicy>) -> bool {
        self.session.cluster().members().table().vault_states().vault_policy(&self.session.vault_id()) == policy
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
    session.may_remove()?;
    let name = locked_computer_name(session);
    let add_to_roster = |terms: &mut PolicyTerms, roster: &mut Roster| {
        if terms.grace_period.is_zero() && !has_locked_computer(roster) {
            terms.grace_period = DEFAULT_GRACE_PERIOD;
        }
        if !roster.holders.contains_key(&session.device()) {
            roster.admit(secret, &name, &inner.secrets.device, inner.cert.clone());
        }
    };
    session.access().amend_policy(&[], add_to_roster).await?;
    session.access().lock_out_older_programs().await?;
    // The secret is removed last, and atomically. Until then, the lock can be repeated without the recovery sheet.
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
