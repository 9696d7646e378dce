//! A session is one device at work on a vault. It connects the vault's pure core to the cluster, clock and disk.
//!
//! A [`Session`] reads the newest [`State`] through a [`Reader`] and commits changes through a [`Writer`]. It decides
//! nothing about placement or quorums. It never prints or prompts: front ends do that.
//!
//! This file lists all that a session can do, and the work is done below it.
//! Five folders tell the story: `local` is the device's disk, `history` finds the newest state, `read` and `write` work
//! on files, and `upkeep` on the whole vault.

mod clock;
mod copies;
mod environment;
pub mod error;
mod file_groups;
pub mod gifts;
pub(crate) mod history;
mod keyring;
mod local;
mod outage;
pub mod progress;
pub(crate) mod read;
mod setup;
mod sheet;
mod upkeep;
pub(crate) mod write;

use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::Duration;

use futures_util::future::BoxFuture;
use potluck_net::Endpoint;
use potluck_proto::cert::{DeviceCert, Rights};
use potluck_proto::id::{ClusterId, DeviceId, NodeId, VaultId};
use potluck_proto::invite::{Invitation, ShortToken};
use potluck_proto::stripe::Scheme;
use potluck_proto::{scheme, wire};
use potluck_sys::executor::Executor;
use rand::rngs::StdRng;

pub(crate) use self::clock::OwnClock;
use self::environment::host_name;
pub use self::environment::{Bind, Environment, Speed};
pub use self::error::{Ended, SessionError, is_loss};
pub use self::history::past::{Moment, Past};
use self::history::state;
pub(crate) use self::history::state::CommitStamp;
pub use self::history::state::{Freshness, Rollback, State};
pub use self::local::catalog::fault::CatalogFault;
pub(crate) use self::local::catalog::journal::Journal;
pub use self::local::choices::Choices;
pub(crate) use self::local::choices::ErasedPath;
pub use self::local::copies::{Copies, KeptCopy};
pub(crate) use self::local::erasures::Erasures;
pub use self::local::home;
pub use self::local::home::{Home, HomeError, VaultFolder};
pub use self::local::lineage::{Lineage, Retired, Twin};
pub(crate) use self::local::omissions::Omissions;
pub use self::local::previews::Preview;
pub(crate) use self::local::recovery::{RecoveryStanding, UnaskedLoss};
pub(crate) use self::local::state_file::StateFile;
pub use self::outage::OUTAGE;
use self::outage::Outage;
pub use self::progress::Progress;
use self::read::fetch::Fetcher;
pub use self::read::file::{FileReader, FileStream};
pub use self::read::holes::{Holes, is_zeros};
pub use self::read::portion::Portion;
pub use self::read::read_ahead::ReadAhead;
use self::read::reader;
use self::read::reader::finding::Found;
pub use self::read::reader::{Differences, Listing, Reader, Scan};
pub use self::read::traversal::{Broken, Whose};
pub use self::setup::Recovered;
pub use self::setup::folders::Opener;
pub(crate) use self::setup::offline::pins::pin_bases;
pub(crate) use self::sheet::outdated_sheet;
pub use self::upkeep::checking::{Checked, Lacking};
pub use self::upkeep::copies::{UpdateError, UpdateOptions, Updated};
pub use self::upkeep::devices::Device;
pub use self::upkeep::losses::{Absent, Loss, Losses};
pub use self::upkeep::lost_state::LostState;
pub(crate) use self::upkeep::mending::Mended;
pub use self::upkeep::pruning::{Plan, Pruned};
pub use self::upkeep::recoding::Weak;
pub use self::upkeep::repack::Moved;
pub use self::upkeep::undoing::{Undo, Undone};
pub use self::upkeep::vault_policy::Guard;
pub(crate) use self::write::chunks::Chunks;
pub(crate) use self::write::copying::Copying;
pub use self::write::group::{Group, GroupError};
pub use self::write::objects;
pub use self::write::outcome::{Committed, Meta, Stored};
pub use self::write::quota::{Quota, room_on_nodes};
pub use self::write::snapshots::{Draft, ListedSnapshot, Unlisted, latest};
pub use self::write::splice::{Former, Span};
pub(crate) use self::write::unfinished::Taken;
pub(crate) use self::write::unpublished::UnpublishedUpload;
pub(crate) use self::write::weighing::Weight;
use self::write::writer;
pub use self::write::writer::{CHECKPOINT_INTERVAL, Preparing, Writer};
use crate::cluster::Cluster;
use crate::vault::entry::Entry;
use crate::vault::keyfile::{Access, DeviceSecrets, Protection};
use crate::vault::keys::{VaultKeys, VaultSecret};
use crate::vault::sheet::RecoverySheet;
use crate::vault::token::DeviceToken;

/// How long closing an endpoint waits for calls in flight.
const CLOSE_DEADLINE: Duration = Duration::from_secs(1);

/// The state of a session. Readers, uploads and merges get only their parts of it.
struct Inner {
    folder: VaultFolder,
    executor: Executor,
    clock: Arc<clock::Clock>,
    endpoint: Endpoint,
    cluster: Cluster,
    secrets: DeviceSecrets,
    keys: VaultKeys,
    keyring: Arc<keyring::Keyring>,
    /// Set once this session has locked the machine.
    locked: OnceLock<()>,
    cert: DeviceCert,
    fetcher: Arc<Fetcher>,
    readers: Arc<read::Shared>,
    former: potluck_proto::sync::Mutex<Option<history::merging::FormerHeads>>,
    outage: Arc<Outage>,
    names: setup::offline::NameKeeper,
    /// Holds the `folder` of a session that has only copies.
    scratch: potluck_proto::sync::Mutex<Option<tempfile::TempDir>>,
    /// Set if such a session reads an earlier state than the newest. It holds the warning.
    fallback: OnceLock<String>,
    host: String,
    nightlies: OnceLock<Vec<DeviceId>>,
    profile: Mutex<home::VaultSettings>,
    rng: Mutex<StdRng>,
}

impl Inner {
    /// What belongs in the key file.
    fn stored_secrets(&self) -> DeviceSecrets {
        let locked = self.locked.get().map(|()| Access::Keys(Box::new(self.keys.clone())));
        DeviceSecrets {
            device: self.secrets.device.clone(),
            vault: locked.unwrap_or_else(|| self.secrets.vault.clone()),
        }
    }

    fn profile(&self) -> home::VaultSettings {
        self.profile.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn with_rng<T>(&self, draw: impl FnOnce(&mut StdRng) -> T) -> T {
        draw(&mut self.rng.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

/// One device of a vault, connected to its cluster. Clones share the session.
#[derive(Clone)]
pub struct Session {
    inner: Arc<Inner>,
}

/// This device and its settings.
impl Session {
    /// The vault.
    #[must_use]
    pub fn vault_id(&self) -> VaultId {
        self.inner.keys.vault()
    }

    /// The cluster that stores the vault.
    #[must_use]
    pub fn cluster_id(&self) -> ClusterId {
        self.inner.profile().cluster
    }

    /// The cluster client.
    #[must_use]
    pub fn cluster(&self) -> &Cluster {
        &self.inner.cluster
    }

    /// The vault's folder on this machine.
    #[must_use]
    pub fn folder(&self) -> &VaultFolder {
        &self.inner.folder
    }

    /// Why this machine's catalog cannot be used now. It costs one small write, and asks no node.
    pub async fn catalog_fault(&self) -> Option<CatalogFault> {
        let catalog = (!self.has_only_folders()).then(|| self.inner.fetcher.catalog().clone())?;
        self.blocking(move || catalog.probe()).await.ok()?
    }

    /// A warning with advice, if a job of this session had to do without the catalog.
    #[must_use]
    pub fn catalog_warning(&self) -> Option<String> {
        self.inner.fetcher.catalog().first_fault().map(|fault| format!("{fault}. {}", fault.advice()))
    }

    /// This device's id.
    #[must_use]
    pub fn device(&self) -> DeviceId {
        self.inner.cert.device()
    }

    /// This machine's name, as it is written into commits.
    #[must_use]
    pub fn host(&self) -> &str {
        &self.inner.host
    }

    /// The time of day, milliseconds since 1970, by this machine's clock. If most nodes say that this is off by more
    /// than a day, it is their time.
    #[must_use]
    pub fn now_ms(&self) -> u64 {
        self.inner.clock.now_ms()
    }

    /// The scheme for new stripes: the chosen one, or the one that the planner finds for the machines.
    #[must_use]
    pub fn scheme(&self) -> Scheme {
        self.chosen_scheme().unwrap_or_else(|| self.cluster().members().planned())
    }

    /// The scheme of a writer that begins now. The planner's gets less parity while too few machines are up and have
    /// room for it. A chosen one does without the shards of machines that have left, as far as a put may.
    #[must_use]
    pub fn scheme_for_now(&self) -> Scheme {
        write::scheme_choice::for_now(self)
    }

    /// The scheme that was chosen for this vault on this device; `None` while the planner decides.
    #[must_use]
    pub fn chosen_scheme(&self) -> Option<Scheme> {
        self.inner.profile().scheme
    }

    /// Sets the scheme for new stripes; `None` lets the planner decide. Existing stripes do not change.
    pub fn set_scheme(&self, scheme: Option<Scheme>) -> Result<(), SessionError> {
        if let Some(scheme) = scheme {
            scheme::fits(scheme, self.inner.cluster.members().ring().len())?;
        }
        self.change_profile(|profile| home::VaultSettings { scheme, noted: Some(String::new()), ..profile })
    }

    fn change_profile(
        &self,
        change: impl FnOnce(home::VaultSettings) -> home::VaultSettings,
    ) -> Result<(), SessionError> {
        let mut profile = self.inner.profile.lock().unwrap_or_else(PoisonError::into_inner);
        let changed = change(profile.clone());
        // Setup writes the profile last, because its presence marks the folder as complete.
        if changed != *profile && self.inner.folder.is_set_up() {
            self.inner.folder.set_profile(&changed)?;
        }
        *profile = changed;
        Ok(())
    }

    /// What this device may do.
    #[must_use]
    pub fn rights(&self) -> Rights {
        self.inner.cert.rights()
    }

    /// A guest may neither remove snapshots nor live set. It adds its own snapshots, and the owner's devices merge
    /// them.
    fn is_guest(&self) -> bool {
        self.inner.cert.guest_number().is_some()
    }

    /// Fails unless this device may change the current files.
    pub fn may_change(&self) -> Result<(), SessionError> {
        if self.is_guest() { Err(SessionError::NoRight("change the present files")) } else { Ok(()) }
    }

    /// Fails unless this device may remove snapshots and prune.
    pub fn may_remove(&self) -> Result<(), SessionError> {
        let may = self.rights().contains(Rights::LIVE_SET);
        if may { Ok(()) } else { Err(SessionError::NoRight("change or forget snapshots, or prune")) }
    }

    /// Whether this session has the vault's words: from the key file, or by [`Session::unlock`].
    #[must_use]
    pub fn is_owner(&self) -> bool {
        self.secret().is_ok()
    }

    /// The vault's secret, which only its owner's devices have.
    fn secret(&self) -> Result<&VaultSecret, SessionError> {
        self.inner.keyring.words.get().ok_or(SessionError::NotOwner)
    }

    /// Bytes sent and received so far. Shows whether a transfer is making progress.
    pub fn traffic(&self) -> u64 {
        self.inner.endpoint.traffic()
    }

    /// Completes the offline state after a commit, saves the member table and closes all connections.
    pub async fn close(self) {
        self.finish_names().await;
        self.keep_members();
        self.inner.cluster.settle().await;
        self.inner.fetcher.settle().await;
        // Do not wait for calls still in flight.
        self.inner.endpoint.close(Duration::ZERO).await;
        self.inner.scratch.lock().take();
    }
}

/// Opening.
impl Session {
    /// Creates a vault: redeems the invite, sets up this device and commits an empty state. An interrupted call resumes
    /// if repeated with the same protection. Show the sheet to the user: nothing else can recover the vault.
    ///
    /// The cluster reveals its size only after the invite is redeemed, so only then is too wide a scheme refused
    /// ([`SessionError::SchemeRefused`]). The keys stay in the folder and the invite stays valid for them: call again
    /// with another scheme.
    pub fn create<'a>(
        env: &'a Environment,
        folder: VaultFolder,
        token: impl Into<Invitation>,
        protection: Protection<'a>,
        scheme: Option<Scheme>,
    ) -> BoxFuture<'a, Result<(Session, RecoverySheet), SessionError>> {
        setup::create(env, folder, token, protection, scheme)
    }

    /// Sets this machine up as a new device from the recovery sheet alone. Asks every member for the vault's heads, not
    /// only the current replicas.
    ///
    /// New data uses the vault's last chosen scheme, unless the cluster is now too small for it. If only older programs
    /// have written, it uses the newest commit's scheme, unless that is the default for this or a smaller cluster.
    pub async fn recover(
        env: &Environment,
        folder: VaultFolder,
        sheet: &RecoverySheet,
        protection: Protection<'_>,
    ) -> Result<(Session, Recovered), SessionError> {
        setup::recover(env, folder, sheet, protection).await
    }

    /// Like [`Session::recover`], from the words and the node that `env` names. That node says which cluster it is in,
    /// and is believed only if one of the vault's own devices has signed a head for that cluster.
    pub async fn recover_at(
        env: &Environment,
        folder: VaultFolder,
        secret: VaultSecret,
        protection: Protection<'_>,
    ) -> Result<(Session, Recovered), SessionError> {
        setup::recover_at(env, folder, secret, protection).await
    }

    /// Fetches and opens the device token for which a short one stands.
    pub async fn lengthen(env: &Environment, short: ShortToken) -> Result<DeviceToken, SessionError> {
        setup::lengthen(env, short).await
    }

    /// Makes the node that has joined by this invite the vault's machine, if its former one is absent. That one then
    /// counts as lost, and its label is returned.
    pub async fn come_back(&self, env: &Environment, invite: ShortToken) -> Result<Option<String>, SessionError> {
        setup::come_back(self, env, invite).await
    }

    /// Voids the half of an invite that nobody has redeemed, so that nobody else can.
    pub async fn use_up(env: &Environment, invite: ShortToken) -> Result<(), SessionError> {
        setup::use_up(env, invite).await
    }

    /// The members and the terms of an invite, which stays unused. `None` if the inviter's version does not tell.
    pub async fn preview(env: &Environment, invite: ShortToken) -> Result<Option<wire::Redeemed>, SessionError> {
        setup::preview(env, invite).await
    }

    /// Sets this machine up as the device in a token, with the rights that the owner granted. Several machines may
    /// share a read-only token. The first machine to use a backup token claims it ([`SessionError::TokenUsed`]).
    pub async fn join_vault(
        env: &Environment,
        folder: VaultFolder,
        token: &DeviceToken,
        protection: Protection<'_>,
    ) -> Result<(Session, Recovered), SessionError> {
        setup::join_vault(env, folder, token, protection).await
    }

    /// Opens the vault of a folder and connects to its cluster.
    pub async fn open(
        env: &Environment,
        folder: VaultFolder,
        passphrase: Option<&str>,
    ) -> Result<Session, SessionError> {
        setup::open(env, folder, passphrase).await
    }

    /// Like [`Session::open`], but if no node answers or admits this device, returns the session with that error. It
    /// then reads only what is on this machine, until the cluster is back.
    pub async fn open_anyway(
        env: &Environment,
        folder: VaultFolder,
        passphrase: Option<&str>,
    ) -> Result<(Session, Option<SessionError>), SessionError> {
        setup::open_anyway(env, folder, passphrase).await
    }

    /// Rewrites the key file with new protection. Copies of the old file still open with the old passphrase.
    pub async fn protect(&self, protection: Protection<'_>) -> Result<(), SessionError> {
        setup::protect(self, protection).await
    }

    /// Like [`Session::join_vault`], for a folder that is set up. Fails with [`HomeError::Taken`] if it has another
    /// vault, or a device that nodes still admit. The old passphrase is not needed.
    pub async fn succeed(
        env: &Environment,
        folder: VaultFolder,
        token: &DeviceToken,
        protection: Protection<'_>,
    ) -> Result<(Session, Recovered), SessionError> {
        setup::succession::succeed(env, folder, token, protection).await
    }

    /// Gives a folder that is set up a new device, by the vault's words. The former device stays valid.
    pub async fn renew(
        env: &Environment,
        folder: &VaultFolder,
        words: VaultSecret,
        protection: Protection<'_>,
    ) -> Result<(), SessionError> {
        setup::succession::renew(env, folder, words, protection).await
    }
}

/// The newest state.
impl Session {
    /// The newest state, with concurrent heads merged in memory. Without a quorum it is marked possibly stale. Fails
    /// only if nothing can be read.
    pub async fn state(&self) -> Result<State, SessionError> {
        state::state(self).await
    }

    /// Like [`Session::state`], but fails without a quorum, or if this device has seen a newer state.
    pub async fn state_onwards(&self) -> Result<State, SessionError> {
        state::state_onwards(self).await
    }

    /// Like [`State::rollback`], for the device that makes this machine's nightly backups. It keeps its own record.
    /// If that is damaged, the device's own next run says so.
    pub async fn nightly_rollback(&self) -> Option<Rollback> {
        state::nightly_rollback(self).await
    }

    /// Accepts `shown` as the true state although this device has seen a newer one. Warn the user first. Does nothing
    /// unless [`State::rollback`] is set. If the newer state reappears, the two are merged.
    pub fn accept_rollback(&self, shown: &State) -> Result<(), SessionError> {
        state::accept_rollback(self, shown)
    }

    /// The same for the nightly device, after [`Session::nightly_rollback`] has found one.
    pub fn accept_nightly_rollback(&self, shown: &State) -> Result<(), SessionError> {
        state::accept_nightly_rollback(self, shown)
    }

    /// The state that sessions with a cache on disk keep for work without the cluster; `None` if the cache has lost it.
    pub async fn last_state(&self) -> Option<State> {
        setup::offline::last_state(self).await
    }

    /// A state without files, on which a mount can show its staged changes alone.
    pub async fn blank_state(&self) -> Result<State, SessionError> {
        setup::offline::blank_state(self).await
    }
}

/// Reading.
impl Session {
    /// Opens a state for reading. Later commits do not affect it.
    #[must_use]
    pub fn reader(&self, state: &State) -> Reader {
        reader::reader(self, state)
    }

    /// Looks for the content of older entries in a state's files, and then in the snapshots that this device trusts.
    pub async fn find_chunks(&self, state: &State, entries: &[&Entry]) -> Result<Found, SessionError> {
        reader::finding::find_chunks(self, state, entries).await
    }

    /// All snapshots that this program can decode, oldest first. Fails if part of the list is lost.
    pub async fn snapshots(&self, state: &State) -> Result<Vec<ListedSnapshot>, SessionError> {
        write::snapshots::snapshots(self, state).await
    }

    /// Like [`Session::snapshots`], but skips and reports unreadable parts of the list.
    pub async fn snapshots_that_are_listed(
        &self,
        state: &State,
    ) -> Result<(Vec<ListedSnapshot>, Unlisted), SessionError> {
        write::snapshots::snapshots_that_are_listed(self, state).await
    }

    /// Whether this device may build on a snapshot. The owner's devices trust each other's snapshots, and a guest
    /// trusts only its own.
    #[must_use]
    pub fn trusts(&self, kept: &ListedSnapshot) -> bool {
        write::snapshots::trusts(self, kept)
    }

    /// Whether two entries have the same kind and bytes, ignoring metadata.
    #[must_use]
    pub fn same_content(&self, left: &Entry, right: &Entry) -> bool {
        write::snapshots::same_content(self, left, right)
    }
}

/// Writing.
impl Session {
    /// Takes a writer's seat and reads the newest state from a quorum, waiting some seconds for each. Fails at once if
    /// too many nodes are known to be down.
    pub async fn writer(&self) -> Result<Writer, SessionError> {
        writer::writer(self).await
    }

    /// A writer whose commit gives up a lost state, and any newer one that only this device remembers. Warn the user
    /// first. Go on with [`Writer::hold_all`] and [`Writer::prune`]: the list of the last live set may be lost too.
    pub fn writer_without<'a>(&'a self, lost: &'a LostState) -> BoxFuture<'a, Result<Writer, SessionError>> {
        writer::writer_without(self, lost)
    }

    /// Starts a group of puts. It holds a writer until it is closed or dropped.
    pub async fn group(&self) -> Result<Group, SessionError> {
        write::group::group(self).await
    }

    /// The vault's shard bytes on all nodes, estimated from those that answer; `None` if none does.
    pub async fn on_nodes(&self) -> Option<u64> {
        write::quota::on_nodes(self).await
    }

    /// Like [`room_on_nodes`], but by the members' records alone. It asks nobody.
    #[must_use]
    pub fn room_by_records(&self) -> u64 {
        write::quota::room_by_records(self)
    }

    /// Whether the cluster has set a quota for the vault.
    #[must_use]
    pub fn has_quota(&self) -> bool {
        write::quota::has_quota(self)
    }

    /// The vault's quota, if the cluster has set one and can say how much of it is used.
    pub async fn quota(&self) -> Option<Quota> {
        write::quota::quota(self).await
    }

    /// Takes over the choice that another device has recorded in this state. Every writer does this when it begins.
    pub async fn follow_scheme(&self, state: &State) -> Result<(), SessionError> {
        write::scheme_choice::follow_scheme(self, state).await
    }

    /// Records the choice of [`Session::set_scheme`] in the vault now, rather than with this device's next commit.
    pub async fn record_scheme(&self) -> Result<(), SessionError> {
        write::scheme_choice::record_scheme(self).await
    }
}

/// Checking, pruning and recoding.
impl Session {
    /// Checks a state and all its snapshots, continuing past any damage. An interrupted check goes on where it was.
    /// If a prune has taken stripes of that state meanwhile, the result is about the newest state.
    pub async fn check(
        &self,
        state: &State,
        read: Option<Portion>,
        progress: &Progress,
    ) -> Result<Checked, SessionError> {
        upkeep::checking::check(self, state, read, progress).await
    }

    /// The commits of backup-only devices that a state lacks ([`State::lacks_commits`]). Reads no trees.
    pub async fn lost_commits(&self, state: &State) -> Result<Losses, SessionError> {
        upkeep::losses::lost_commits(self, state).await
    }

    /// Looks for owners' heads whose commits are out of reach. Without a quorum it finds none. A commit that can be
    /// fetched but not decoded is no loss: a newer program may have written it.
    pub async fn lost_state(&self) -> Result<Option<LostState>, SessionError> {
        upkeep::lost_state::lost_state(self).await
    }

    /// Plans a prune. A stripe is repacked if more than the fraction `dead` (0 to 1) of it is dead.
    pub async fn plan_prune(&self, state: &State, dead: f64) -> Result<Plan, SessionError> {
        upkeep::pruning::plan_prune(self, state, dead).await
    }

    /// Announces a live set to all reachable nodes and returns their progress.
    pub async fn follow_live_set(&self, live_set: u64) -> Vec<wire::FollowLiveSetReply> {
        upkeep::pruning::follow_live_set(self, live_set).await
    }

    /// Forgotten snapshots that a recent commit still lists, oldest first. Their data may be gone: see
    /// [`Writer::bring_back`].
    pub async fn forgotten(&self, state: &State) -> Result<Vec<ListedSnapshot>, SessionError> {
        upkeep::pruning::forgotten(self, state).await
    }

    /// Those that were forgotten within the usual trash time. This reads far fewer commits.
    pub async fn forgotten_recently(&self, state: &State) -> Result<Vec<ListedSnapshot>, SessionError> {
        upkeep::pruning::forgotten_recently(self, state).await
    }

    /// Finds the weak data of a state and its snapshots.
    pub async fn weak(&self, state: &State) -> Result<Weak, SessionError> {
        upkeep::recoding::weak(self, state, None).await
    }

    /// A warning with advice, if this device knows that older data has a weaker scheme, and may mend that.
    #[must_use]
    pub fn coding_doubt(&self) -> Option<String> {
        upkeep::recoding::coding_doubt(self)
    }

    /// Fewest shards that a stripe of the vault has, as far as this device knows.
    #[must_use]
    pub fn fewest_shards(&self) -> usize {
        upkeep::recoding::fewest_shards(self)
    }

    /// Records that all data in the vault has this scheme or a stronger one.
    pub fn set_coded(&self, scheme: Scheme) -> Result<(), SessionError> {
        upkeep::recoding::set_coded(self, scheme)
    }

    /// Whether the cluster's operator has ended the vault, which makes it read-only.
    #[must_use]
    pub fn ended(&self) -> Option<Ended> {
        upkeep::ending::ended(self)
    }
}

/// Devices and the recovery sheet.
impl Session {
    /// The locked machines and the devices admitted with tokens, by name. Machines with the secret are not listed.
    pub async fn devices(&self, state: &State) -> Result<Vec<Device>, SessionError> {
        upkeep::devices::devices(self, state).await
    }

    /// Like [`Session::devices`], but also reports the unreadable part of the list.
    pub async fn devices_that_are_listed(&self, state: &State) -> Result<(Vec<Device>, Unlisted), SessionError> {
        upkeep::devices::devices_that_are_listed(self, state).await
    }

    /// Admits a device until `expires_ms` (0: forever) and returns its token. Repeating the call returns it again.
    pub async fn add_device(&self, name: &str, rights: Rights, expires_ms: u64) -> Result<DeviceToken, SessionError> {
        upkeep::devices::add_device(self, name, rights, expires_ms).await
    }

    /// Admits a new device for the nightly backups of one of the owner's machines. It cannot delete.
    pub async fn add_nightly(&self) -> Result<DeviceToken, SessionError> {
        upkeep::devices::add_nightly(self).await
    }

    /// Whether a snapshot counts as this user's own when `latest` is chosen: it is [trusted](Session::trusts), or a
    /// nightly device has made it that is not revoked. One that is merely [retired](Session::retire_device) counts.
    #[must_use]
    pub fn owns(&self, kept: &ListedSnapshot) -> bool {
        upkeep::devices::owns(self, kept)
    }

    /// Leaves a token sealed with up to two members, and returns the short token that fetches it. `None` if no member
    /// takes it.
    pub async fn shorten(&self, token: &DeviceToken) -> Option<ShortToken> {
        upkeep::devices::shorten(self, token).await
    }

    /// Revokes a device for good. Nodes refuse it from its next call on: some are told now and tell the rest. If the
    /// vault's keys have ever changed, they change again.
    pub async fn revoke_device(&self, name: &str) -> Result<(), SessionError> {
        Box::pin(upkeep::devices::revoke(self, &[name], false)).await
    }

    /// Revokes devices, and changes the keys in any case. Older programs cannot read the vault from then on.
    pub async fn revoke_and_rekey(&self, names: &[&str]) -> Result<(), SessionError> {
        Box::pin(upkeep::devices::revoke(self, names, true)).await
    }

    /// Revokes a device that is no longer needed. Unlike a stolen one, it keeps its snapshots' claim to be the latest,
    /// and there is no hurry: if its last writes cannot be merged now, nothing is revoked and the result is false.
    pub async fn retire_device(&self, device: DeviceId) -> Result<bool, SessionError> {
        upkeep::devices::retire_device(self, device).await
    }

    /// The recovery sheet. Show it to the vault's owner only.
    pub fn recovery_sheet(&self) -> Result<RecoverySheet, SessionError> {
        sheet::recovery_sheet(self)
    }

    /// A warning if the recovery sheet that this device last showed is outdated: one of its nodes has left the cluster,
    /// or fewer than two still have the printed address.
    #[must_use]
    pub fn sheet_doubt(&self) -> Option<String> {
        sheet::sheet_doubt(self)
    }
}

/// The words, and the history that guards a vault against its own devices.
impl Session {
    /// Whether this machine is locked, and which delay holds.
    #[must_use]
    pub fn guard(&self) -> Guard {
        upkeep::vault_policy::guard(self)
    }

    /// Runs work that blocks its thread.
    pub(crate) async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, SessionError> {
        Ok(self.inner.executor.run(work).await?)
    }

    /// Lends the vault's words to this session. They are not stored.
    pub fn unlock(&self, words: VaultSecret) -> Result<(), SessionError> {
        upkeep::vault_policy::unlock(self, words)
    }

    /// Lists this machine as a device, and takes the secret out of its key file. Make sure first that the user has the
    /// words. A vault's first lock changes its keys and starts the delay, and older programs cannot read it any more.
    pub async fn lock(&self, protection: Protection<'_>) -> Result<(), SessionError> {
        Box::pin(upkeep::vault_policy::lock(self, protection)).await
    }

    /// Sets how long the nodes keep what a device deletes. It needs the words, and turns older programs away.
    pub async fn set_delay(&self, delay: Duration) -> Result<(), SessionError> {
        Box::pin(upkeep::vault_policy::set_delay(self, delay)).await
    }

    /// Ends the delay of all live sets up to this one. If there is a delay, it needs the words.
    pub async fn free(&self, live_set: u64) -> Result<(), SessionError> {
        Box::pin(upkeep::vault_policy::free(self, live_set)).await
    }

    /// The parts of a state that will be gone when a running delay ends, though nobody has deleted them. Only an
    /// altered program prunes that way. If the vault was pruned after `state`, the newest state is judged.
    pub async fn endangered(&self, state: &State) -> Result<u64, SessionError> {
        Box::pin(upkeep::pruning::endangered(self, state)).await
    }

    /// The earlier states that the nodes keep. It works even if the newest cannot be read.
    pub async fn past(&self) -> Past {
        Box::pin(history::past::past(self)).await
    }

    /// Brings back snapshots and present files as they were, beside what is new, in one commit.
    pub async fn undo(&self, past: &Past, undo: &Undo) -> Result<Undone, SessionError> {
        Box::pin(upkeep::undoing::undo(self, past, undo)).await
    }
}

/// Outages.
impl Session {
    /// Retries reads, puts and commits for up to `outage` while too few nodes are reachable to store anything.
    pub fn outlast(&self, outage: Duration) {
        outage::outlast(self, outage);
    }

    /// Like [`Session::outlast`], but waits only while no node is reachable. Even a few nodes may hold other data that
    /// the caller wants.
    pub fn outlast_silence(&self, outage: Duration) {
        outage::outlast_silence(self, outage);
    }

    /// Refreshes the member table and returns the nodes that are away.
    pub async fn nodes_away(&self) -> Vec<NodeId> {
        outage::nodes_away(self).await
    }
}

#[cfg(test)]
pub(crate) mod tests;
