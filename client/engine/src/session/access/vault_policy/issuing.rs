//! Issues the next vault policy, even if another computer is issuing one at the same time.
//!
//! A policy consists of its *terms* (the key epoch and the deletion grace period) and its *roster* (the devices, and
//! which of them get the current keys). Policies are ordered by *rank*: the epoch, and then a serial number. As in
//! Paxos, an issuer first has a quorum of head replicas promise a rank to it, and then publishes the policy. It is
//! outbid, and tries again, if another issuer has been promised the same rank or a higher one.
//!
//! The entry point is `amend_policy`. Each attempt calls `draft`, `try_reserve` and `try_publish`.

use std::time::Duration;

use potluck_proto::cert::Revocation;
use potluck_proto::records::vault_policy::{PolicyTerms, PrepareRequest, VaultPolicy};
use potluck_proto::wire;
use rand::RngExt;

use super::VaultAccess;
use crate::cluster::{PolicyRound, PolicyVote};
use crate::session::history::quorum::{QUORUM_TIMEOUT, read_quorum_heads};
use crate::session::{Session, SessionError};
use crate::vault::epochs::LAST_EPOCH;
use crate::vault::keys::VaultSecret;
use crate::vault::roster::Roster;
use crate::vault::unwritable;

/// The most attempts to issue a vault policy while another computer is issuing one too.
const MAX_ATTEMPTS: u32 = 8;

/// The longest pause before the second attempt. The limit grows linearly with each further attempt.
const RETRY_PAUSE: Duration = Duration::from_millis(500);

impl VaultAccess<'_> {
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

    /// Returns the terms and the roster to start from if no policy is known, because the vault never had one or it is
    /// lost.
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
            // Admit only this vault's devices whose keys are derived from the recovery phrase and their names.
            if device.cert.device() == key.public().into() && device.cert.vault() == self.session.vault_id() {
                roster.admit(secret, &device.name, &key, device.cert);
            }
        }

        let non_guest_heads = heads.heads.iter().filter(|head| !head.is_from_guest());
        let newest_live_set = non_guest_heads.map(|head| head.live_set).max().unwrap_or(0);
        // Live sets up to `exempt_up_to` get no grace period. If the vault never had a policy, its earlier prunes had
        // none and stay exempt. If it had one that is now lost, they may be in their grace period, so none is exempt.
        let has_had_policy = self.session.inner.keys.newest_epoch().epoch > 0;
        let exempt_up_to = if has_had_policy { 0 } else { newest_live_set };
        // A policy allows a live set only if its serial number is at least the upper 32 bits of the live set's number.
        // Start from those bits, so that the new policy allows the vault's newest live set.
        let serial_number = PolicyTerms::policy_number_of_live_set(newest_live_set);
        Ok((PolicyTerms { exempt_up_to, number: serial_number, ..PolicyTerms::default() }, roster))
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
    prepare: PrepareRequest,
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

        // A new epoch, with new keys, starts in these cases:
        // - This is the vault's first policy.
        // - Heads name a later epoch whose policy is lost, so it is unknown who has that epoch's keys.
        // - A device is being revoked, or a revoked device has the current keys.
        let newest_epoch = session.inner.keys.newest_epoch().epoch;
        let lacks_newest_policy = terms.epoch == 0 || terms.epoch < newest_epoch;
        let is_new_epoch = lacks_newest_policy || !self.revocations.is_empty() || self.has_revoked_key_holder(&roster);
        terms.epoch = terms.epoch.max(newest_epoch);
        // This raises the serial number, and also the epoch if `is_new_epoch` is set.
        terms.advance_past(self.highest_rank_seen, is_new_epoch);
        if terms.epoch > LAST_EPOCH {
            return Err(SessionError::NoEpochLeft);
        }
        let prepare = terms.sign_prepare(&self.secret.signing());
        Ok(PolicyDraft { base, terms, roster, is_new_epoch, prepare })
    }

    /// Has a quorum promise the draft's rank. Returns false if the draft was outbid or is out of date.
    async fn try_reserve(&mut self, draft: &PolicyDraft) -> Result<bool, SessionError> {
        // A replica refuses if it has promised the draft's rank or a higher one. If the draft starts an epoch, it
        // refuses if it has promised any rank of that epoch. An epoch's keys depend only on the secret and the epoch's
        // number, so two attempts to start the same epoch would hand out the same keys.
        let lowest_conflicting_rank =
            if draft.is_new_epoch { lowest_rank_of(draft.terms.epoch) } else { draft.prepare.rank };
        self.highest_rank_seen = draft.prepare.rank;
        if !self.wins_vote(PolicyRound::Reserve { promise: &draft.prepare, lowest_conflicting_rank }).await? {
            return Ok(false);
        }
        // The vote may have brought a new revocation or a newer policy.
        let needs_new_epoch = !draft.is_new_epoch && self.has_revoked_key_holder(&draft.roster);
        Ok(!needs_new_epoch && self.is_newest_policy(draft.base.as_ref()))
    }

    /// Encrypts the keys for the devices that are still valid, and publishes the policy with the revocations. Returns
    /// false if another issuer's policy has won.
    async fn try_publish(&mut self, draft: PolicyDraft) -> Result<bool, SessionError> {
        let PolicyDraft { mut terms, mut roster, prepare, .. } = draft;
        let members = self.session.cluster().members();
        let revocations = self.revocations.iter().map(|revocation| revocation.as_bytes().clone()).collect();
        members.merge(&wire::Table { revocations, ..Default::default() });

        let table = members.table();
        // Use the earlier of the session's time, which the nodes may have corrected, and the local time, so that one
        // wrong clock cannot expire a device.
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
        Ok(self.wins_vote(PolicyRound::Publish(&prepare)).await? && self.is_newest_policy(Some(&vault_policy)))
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

/// Returns the rank with this epoch and the serial number 0.
fn lowest_rank_of(epoch: u16) -> u64 {
    u64::from(epoch) << 32
}
