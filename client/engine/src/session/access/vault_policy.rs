//! What the vault's words decide: they lock machines, change the keys and set the delay, each by a new vault policy.

use std::time::Duration;

use potluck_proto::cert::{DeviceCert, Revocation, Rights};
use potluck_proto::vault_policy::{DEFAULT_DELAY, Terms};
use potluck_proto::wire;
use rand::RngExt;

use crate::cluster::{Round, Vote};
use crate::local::home::VaultFolder;
use crate::session::error::unless_lost;
use crate::session::write::footing::QUORUM_WAIT;
use crate::session::write::writer;
use crate::session::{Session, SessionError};
use crate::vault::commit::RootPointer;
use crate::vault::epochs::LAST_EPOCH;
use crate::vault::keyfile::{self, Protection};
use crate::vault::keys::VaultSecret;
use crate::vault::roster::Roster;
use crate::vault::unwritable;

/// Most attempts at a vault policy while another machine issues some too.
const ATTEMPTS: u32 = 8;

/// The longest pause before the second attempt. It grows with each.
const PAUSE: Duration = Duration::from_millis(500);

/// Precedes the name of a locked machine. No added device can have a colon in its name.
const MACHINE: &str = "machine:";

/// Most letters of a host's name in that name.
const HOST_LETTERS: usize = 32;

/// Manages the recovery phrase, the key file, the lock and the deletion grace period.
#[derive(Clone, Copy)]
pub struct VaultAccess<'a> {
    pub(crate) session: &'a Session,
}

impl Session {
    /// Manages the recovery phrase, the key file, the lock and the deletion grace period.
    #[must_use]
    pub fn access(&self) -> VaultAccess<'_> {
        VaultAccess { session: self }
    }
}

/// How well a vault is guarded against its own devices.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Guard {
    /// This machine's key file has the vault's secret.
    pub has_secret: bool,
    /// Some machine of this vault has been locked.
    pub was_locked: bool,
    /// How often the keys have changed.
    pub epoch: u16,
    /// How long the nodes are to keep what a device deletes.
    pub delay: Duration,
}

impl VaultFolder {
    /// Whether this is a locked machine whose key has no passphrase, and so serves at night too. It asks nobody.
    pub fn has_one_key(&self) -> Result<bool, SessionError> {
        let Some(cert) = wordless_cert(self)? else { return Ok(false) };
        Ok(cert.rights() == Rights::ALL && self.known_members()?.vault_states().vault_policy(&cert.vault()).is_some())
    }

    /// Whether this device can back up at night, and has no words with which to add another device for that.
    pub fn backs_up_itself(&self) -> Result<bool, SessionError> {
        Ok(wordless_cert(self)?.is_some_and(|cert| cert.rights().contains(Rights::WRITE)))
    }

    /// Whether this device may prune, and needs no passphrase for that.
    pub fn prunes_unasked(&self) -> Result<bool, SessionError> {
        let may = wordless_cert(self)?.is_none_or(|cert| cert.rights().contains(Rights::LIVE_SET));
        Ok(may && self.needs_passphrase()? == Some(false))
    }
}

/// The device's certificate, if its key file has neither a passphrase nor the vault's secret.
fn wordless_cert(folder: &VaultFolder) -> Result<Option<DeviceCert>, SessionError> {
    let is_bare = folder.is_set_up() && folder.needs_passphrase()? == Some(false);
    let Some(file) = folder.keyfile()?.filter(|_| is_bare) else { return Ok(None) };
    let lacks_secret = keyfile::read(&file, None)?.vault.secret().is_none();
    let cert = folder.certs()?.0;
    Ok(lacks_secret.then_some(cert))
}

fn has_machine(roster: &Roster) -> bool {
    roster.devices.keys().any(|name| name.starts_with(MACHINE))
}

impl VaultAccess<'_> {
    /// Lists this machine as a device, and takes the secret out of its key file. Make sure first that the user has the
    /// words. A vault's first lock changes its keys and starts the delay, and older programs cannot read it any more.
    pub async fn lock(self, protection: Protection<'_>) -> Result<(), SessionError> {
        Box::pin(lock(self.session, protection)).await
    }

    /// Sets how long the nodes keep what a device deletes. It needs the words, and turns older programs away.
    pub async fn set_delay(self, delay: Duration) -> Result<(), SessionError> {
        Box::pin(set_delay(self.session, delay)).await
    }

    /// Ends the delay of all live sets up to this one. If there is a delay, it needs the words.
    pub async fn free(self, live_set: u64) -> Result<(), SessionError> {
        Box::pin(free(self.session, live_set)).await
    }

    /// Whether this machine is locked, and which delay holds.
    #[must_use]
    pub fn guard(self) -> Guard {
        let table = self.session.cluster().members().table();
        let (epoch, delay) = table
            .vault_states()
            .vault_policy(&self.session.vault_id())
            .map(|it| (it.epoch, it.delay))
            .unwrap_or_default();
        let was_locked = self.session.inner.keyring.follow().ok().flatten().is_some_and(|roster| has_machine(&roster));
        Guard { was_locked, has_secret: self.session.inner.stored_secrets().vault.secret().is_some(), epoch, delay }
    }

    /// Lends the vault's words to this session. They are not stored.
    pub fn unlock(self, words: VaultSecret) -> Result<(), SessionError> {
        if self.session.vault_id() != words.signing().public().into() {
            return Err(SessionError::OtherWords);
        }
        self.session.inner.keyring.words.get_or_init(|| words);
        Ok(())
    }

    /// Issues the next vault policy, together with these revocations. It begins an epoch if a revoked device has the
    /// keys.
    pub(crate) async fn amend(
        self,
        revocations: &[Revocation],
        change: impl Fn(&mut Terms, &mut Roster),
    ) -> Result<(), SessionError> {
        let words = self.session.secret()?;
        let members = self.session.cluster().members();
        let vault = self.session.vault_id();
        self.vote(Round::Share).await?;
        let mut promised = 0;
        for attempt in 0..ATTEMPTS {
            tokio::time::sleep(
                PAUSE.mul_f64(self.session.inner.with_rng(|rng| rng.random::<f64>()) * f64::from(attempt)),
            )
            .await;
            let base = members.table().vault_states().vault_policy(&vault).cloned();
            let (mut terms, mut roster) = match base.as_ref().zip(self.session.inner.keyring.follow()?) {
                Some((vault_policy, roster)) => (Terms::clone(vault_policy), Roster::clone(&roster)),
                None => Box::pin(self.first_vault_policy()).await?,
            };
            change(&mut terms, &mut roster);
            // Heads name a later epoch if its vault policy is lost. Nobody knows then who has its keys.
            let known = self.session.inner.keys.newest().epoch;
            let is_new = terms.epoch < known.max(1)
                || !revocations.is_empty()
                || self.session.inner.keyring.leak(&roster).is_some();
            terms.epoch = terms.epoch.max(known);
            terms.succeed(promised, is_new);
            if terms.epoch > LAST_EPOCH {
                return Err(SessionError::NoEpochLeft);
            }
            let promise = terms.promise(&words.signing());
            // New keys must not be those of another attempt.
            let taken = if is_new { u64::from(terms.epoch) << 32 } else { promise.rank };
            let outbid = self.vote(Round::Reserve(&promise, taken)).await?;
            promised = promise.rank.max(outbid.unwrap_or(0));
            let is_leaked = !is_new && self.session.inner.keyring.leak(&roster).is_some();
            if outbid.is_some() || is_leaked || members.table().vault_states().vault_policy(&vault) != base.as_ref() {
                continue;
            }
            let signed = revocations.iter().map(|revocation| revocation.as_bytes().clone()).collect();
            members.merge(&wire::Table { revocations: signed, ..Default::default() });
            let table = members.table();
            let now_ms = self.session.now_ms().min(self.session.inner.clock.own_ms());
            for gone in
                roster.devices.values().filter(|cert| table.vault_states().revoked(cert) || cert.expired(now_ms))
            {
                roster.holders.remove(&gone.device());
            }
            terms.keys = roster.seal(words, terms.epoch);
            let vault_policy = terms.sign(&words.signing()).map_err(unwritable("the list of devices"))?;
            members.merge(&wire::Table { vault_policies: vec![vault_policy.as_bytes().clone()], ..Default::default() });
            self.session.connection().keep_members();
            match self.vote(Round::Publish(&promise)).await? {
                None if members.table().vault_states().vault_policy(&vault) == Some(&vault_policy) => {
                    return self.session.inner.keyring.follow().map(drop);
                }
                outbid => promised = promised.max(outbid.unwrap_or(0)),
            }
        }
        Err(SessionError::Contended { attempts: ATTEMPTS })
    }

    /// Returns the rank by which another issuer has outbid this one, if one has.
    async fn vote(self, round: Round<'_>) -> Result<Option<u64>, SessionError> {
        match self
            .session
            .cluster()
            .heads()
            .vote_on_vault_policy(self.session.vault_id(), round)
            .await
            .map_err(SessionError::NoQuorum)?
        {
            Vote::Carried => Ok(None),
            Vote::Outbid(rank) => Ok(Some(rank)),
        }
    }

    /// What holds before there is a vault policy. Earlier prunes stay done, unless a lost vault policy may have delayed
    /// them.
    async fn first_vault_policy(self) -> Result<(Terms, Roster), SessionError> {
        let words = self.session.secret()?;
        let heads = writer::quorum(self.session, QUORUM_WAIT).await?;
        let mut roster = Roster::default();
        if let Some(rollback) = &heads.rollback {
            // The older state may lack devices, which would get no keys.
            return Err(SessionError::RolledBack { seen_ms: rollback.seen_ms });
        }
        for device in self
            .session
            .devices()
            .own_nightly()
            .into_iter()
            .chain(self.session.devices().list(&self.session.history().state_of(&heads).await?).await?)
        {
            let key = words.device(&device.name);
            if device.cert.device() == key.public().into() && device.cert.vault() == self.session.vault_id() {
                roster.admit(words, &device.name, &key, device.cert);
            }
        }
        let live_set = heads.heads.iter().filter(|head| !head.is_guests()).map(|head| head.live_set).max().unwrap_or(0);
        let freed = if self.session.inner.keys.newest().epoch == 0 { live_set } else { 0 };
        Ok((Terms { freed, number: Terms::number_for(live_set), ..Terms::default() }, roster))
    }

    /// Commits, unless an owner's head needs an epoch already. A program without epochs then stops at that head, and
    /// neither writes with the first keys nor prunes what a guest has written with the new.
    pub(crate) async fn turn_older_programs_away(self) -> Result<(), SessionError> {
        let first = self.session.secret()?.keys();
        let heads = self.session.history().read_heads().await?.heads;
        let mut owners = heads.iter().filter(|head| !head.is_guests());
        if owners.all(|head| RootPointer::open(&first, &head.root).is_ok()) {
            unless_lost(async { self.session.writer().await?.begin().await }.await)?;
        }
        Ok(())
    }
}

pub(crate) async fn lock(session: &Session, protection: Protection<'_>) -> Result<(), SessionError> {
    let words = session.secret()?;
    let inner = &session.inner;
    session.may_remove()?;
    let letters = session.host().chars().filter(|it| it.is_ascii_alphanumeric() || "-_.".contains(*it));
    let name = format!("{MACHINE}{}-{}", String::from_iter(letters.take(HOST_LETTERS)), session.device().short());
    let list = |terms: &mut Terms, roster: &mut Roster| {
        if terms.delay.is_zero() && !has_machine(roster) {
            terms.delay = DEFAULT_DELAY;
        }
        if !roster.holders.contains_key(&session.device()) {
            roster.admit(words, &name, &inner.secrets.device, inner.cert.clone());
        }
    };
    session.access().amend(&[], list).await?;
    session.access().turn_older_programs_away().await?;
    // The secret goes last, and in one step. Until then this can be run again without the paper.
    inner.folder.set_members(&inner.cluster.members().table_bytes())?;
    inner.locked.get_or_init(|| ());
    session.access().protect(protection).await
}

pub(crate) async fn set_delay(session: &Session, delay: Duration) -> Result<(), SessionError> {
    session.access().amend(&[], |terms, _| terms.delay = delay).await?;
    session.access().turn_older_programs_away().await
}

pub(crate) async fn free(session: &Session, live_set: u64) -> Result<(), SessionError> {
    if session.access().guard().delay.is_zero() {
        return Ok(());
    }
    session.access().amend(&[], |terms, _| terms.freed = terms.freed.max(live_set)).await
}
