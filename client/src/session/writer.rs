//! Changing a vault: files are uploaded as they come, and become visible all at once when the writer commits.
//!
//! Until then nobody sees anything: a writer that is dropped leaves stripes that nothing points to, and the vault as it
//! was.

use std::collections::BTreeMap;
use std::io::Read;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use potluck_proto::cert::Rights;
use potluck_proto::head::VersionVector;
use potluck_proto::scheme;
use potluck_proto::stripe::Scheme;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::home::{Counter, SEATS, Seat};
use super::merging::Joined;
use super::outcome::{Committed, Meta, Stored};
use super::state::Heads;
use super::upload::{Prepared, Preparer, Upload};
use super::{Holes, HomeError, Progress, Session, SessionError, State};
use crate::cluster::Stale;
use crate::vault::entry::Entry;
use crate::vault::path;
use crate::vault::tree::{self, Change, Root};

/// Changes that are held back until they are folded into the tree.
pub(super) const HELD_BACK: usize = 10_000;

/// How long a writer waits for others on this machine to end, and for the one that ends soon: its seat knows the vault's chunks.
const SEAT_WAIT: Duration = Duration::from_secs(5);
const FIRST_SEAT_WAIT: Duration = Duration::from_secs(1);

/// How long a writer waits for a quorum to tell the newest state.
const QUORUM_WAIT: Duration = Duration::from_secs(30);

/// How long a long upload goes on before it commits what it has.
pub const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(600);

/// Time between two looks.
const PAUSE: Duration = Duration::from_millis(200);

/// A file that is being read: see [`Writer::prepare`].
pub struct Preparing<R>(JoinHandle<Result<Prepared<R>, SessionError>>);

impl<R> Preparing<R> {
    /// Its beginning, once that is read.
    pub(super) async fn ready(self) -> Result<Prepared<R>, SessionError> {
        self.0.await.map_err(|error| SessionError::Internal(error.to_string()))?
    }
}

impl Preparer {
    pub(super) fn begin<R: Read + Send + 'static>(&self, source: R) -> Preparing<R> {
        Preparing(tokio::spawn(self.clone().prepare(source)))
    }
}

/// A writer of a vault on this machine.
pub struct Writer {
    pub(super) session: Session,
    pub(super) seat: Seat,
    /// The state that changes are made to.
    pub(super) base: State,
    /// That state with the changes that were folded in, and where it comes from.
    pub(super) joined: Joined,
    /// Something was folded in that is not committed.
    pub(super) dirty: bool,
    /// A head was sent, and too few replicas were heard to say that they took it.
    pub(super) unacknowledged: bool,
    /// Something was moved to other stripes since the last commit, though no id says so.
    pub(super) moved: bool,
    /// Snapshots are drawn from older ones: parts of those may come in at any commit.
    pub(super) draws: bool,
    /// Changes not in the tree yet.
    pub(super) changes: BTreeMap<Bytes, Option<Entry>>,
    /// A directory that something was put into last: neither it nor one above it is a file.
    pub(super) open_dir: Bytes,
    /// What the checkpoints so far came to.
    pub(super) before: Option<Committed>,
    /// The counter of a head that most replicas refused, as another device had pruned the vault.
    pub(super) refused: Option<Counter>,
    /// Another machine was seen to write with this guest's key.
    pub(super) rival: bool,
    /// What the commit that is made says of the scheme of new data.
    pub(super) noting: Option<Option<Scheme>>,
    /// The counter of the last commit, if that was acknowledged and this is not written down yet.
    pub(super) acknowledged: Option<Counter>,
    /// What was seen since that was written down last, and when that was.
    pub(super) seen: Option<(VersionVector, u64)>,
    pub(super) remembered: Option<Instant>,
    /// When a quorum was heard last, if nobody else was writing then.
    pub(super) heard: Option<Instant>,
    /// When this writer began, or when a checkpoint was tried last.
    checked: Instant,
    pub(super) upload: Upload,
}

impl Session {
    /// Takes a writer's seat and begins at the newest state, which a quorum has to tell. Waits some seconds for both, but
    /// not for nodes that are known to be down: where too few are left, the error comes at once.
    pub async fn writer(&self) -> Result<Writer, SessionError> {
        self.writer_within(QUORUM_WAIT).await
    }

    /// As [`Session::writer`], with another patience for a quorum that tells the newest state.
    pub(super) fn writer_within(&self, patience: Duration) -> BoxFuture<'_, Result<Writer, SessionError>> {
        Box::pin(self.begin_writer(patience))
    }

    async fn begin_writer(&self, patience: Duration) -> Result<Writer, SessionError> {
        if !self.rights().contains(Rights::WRITE) {
            return Err(SessionError::NoRight("store anything"));
        }
        let seat = self.seat().await?;
        let mut heads = self.quorum(patience).await?;
        if let Some(rollback) = &heads.rollback {
            return Err(SessionError::RolledBack { seen_ms: rollback.seen_ms });
        }
        self.remember(&heads)?;
        let scheme = self.scheme();
        self.takes_changes()?;
        self.can_store(scheme).await?;
        // A guest has nothing to say of sweeps: what is written outlives all up to this one.
        let owners = heads.heads.iter().filter(|head| !head.is_guests());
        let sweep = owners.map(|head| head.sweep).max().unwrap_or(0);
        let mut upload = Upload::new(self.inner.clone(), scheme, sweep)?;
        let mut own = self.own_lane(&heads.heads);
        own.splice(..0, self.former(&heads.heads).await);
        let (mut joined, dirty) = (Joined { is_base: true, ..Joined::default() }, !self.is_guest() && own.len() != 1);
        self.join(&mut upload, &mut joined, &own).await?;
        if self.is_guest() {
            self.follow_owners(&mut joined, &heads.heads).await;
        }
        // Nobody is to build upon what is not in the next commit.
        heads.heads.retain(|head| !joined.left_out.contains(&head.id()));
        let base = self.state_of(&heads).await?;
        if self.holds_nothing(&base).await? {
            self.set_coded(scheme)?;
        }
        Ok(Writer {
            session: self.clone(),
            seat,
            base,
            joined,
            dirty,
            unacknowledged: false,
            moved: false,
            draws: false,
            changes: BTreeMap::new(),
            open_dir: Bytes::new(),
            before: None,
            refused: None,
            rival: false,
            noting: None,
            acknowledged: None,
            seen: None,
            remembered: None,
            heard: heads.stale.is_none().then(Instant::now),
            checked: Instant::now(),
            upload,
        })
    }

    /// Whether enough nodes are there, and not known to be down, to store anything.
    async fn can_store(&self, scheme: Scheme) -> Result<(), SessionError> {
        let (cluster, needed) = (&self.inner.cluster, scheme.degraded_minimum());
        let ring = cluster.members().ring();
        scheme::fits(scheme, ring.len())?;
        let up = || ring.nodes().iter().filter(|node| !cluster.members().is_down(node)).count();
        if up() < needed {
            cluster.refresh().await?;
        }
        match up() {
            up if up < needed => Err(SessionError::TooFewUp { up, admitted: ring.len(), needed, scheme }),
            _ => Ok(()),
        }
    }

    async fn seat(&self) -> Result<Seat, SessionError> {
        let began = Instant::now();
        loop {
            // A guest's heads have one number for ever.
            let one = self.is_guest() || began.elapsed() < FIRST_SEAT_WAIT;
            match self.inner.folder.seat(if one { 1 } else { SEATS }) {
                Err(HomeError::Busy(_)) if began.elapsed() < SEAT_WAIT => tokio::time::sleep(PAUSE).await,
                result => return Ok(result?),
            }
        }
    }

    /// Heads that a quorum told. One that has not settled will do, if it tells no less than this device has seen: what it
    /// may not know of others is merged later.
    async fn quorum(&self, patience: Duration) -> Result<Heads, SessionError> {
        let over = Instant::now() + patience;
        loop {
            let heads = self.read_heads().await?;
            match &heads.stale {
                None => return Ok(heads),
                Some(stale @ Stale::TooFew { .. }) if stale.is_hopeless() || Instant::now() >= over => {
                    return Err(SessionError::NoQuorum(stale.clone()));
                }
                Some(Stale::Unsettled { .. } | Stale::NotWrittenBack) if heads.rollback.is_none() => return Ok(heads),
                // Not yet a rollback: those that have not settled may still hear of the newer state.
                Some(stale @ (Stale::Unsettled { .. } | Stale::NotWrittenBack)) if Instant::now() >= over => {
                    return Err(SessionError::NoQuorum(stale.clone()));
                }
                Some(_) => tokio::time::sleep(PAUSE).await,
            }
        }
    }
}

/// What a path names.
struct Named {
    key: Bytes,
    entries: BTreeMap<Bytes, Entry>,
}

impl Writer {
    /// The state that this writer began with, or that it committed last.
    #[must_use]
    pub fn base(&self) -> &State {
        &self.base
    }

    /// The entry at exactly this key, with the changes made so far: to see whether a file is as it was.
    pub async fn get(&self, key: &[u8]) -> Result<Option<Entry>, SessionError> {
        match self.changes.get(key) {
            Some(change) => Ok(change.clone()),
            None => Ok(tree::get(&self.upload, &self.session.inner.keys, &self.joined.files, key).await?),
        }
    }

    /// Uploads a file and puts it at `key` ([`crate::vault::path::file`]). It is read on the executor. Chunks that this upload or the file's older
    /// version has are not sent again. [`SessionError::WrongKind`], before anything is read, where a directory is there or
    /// a file is in the place of a directory above it.
    pub async fn put_file(
        &mut self,
        key: Bytes,
        meta: Meta,
        source: impl Read + Send + 'static,
        progress: &Progress,
    ) -> Result<Stored, SessionError> {
        let old = self.place_for_file(&key).await?;
        let source = self.upload.preparer().prepare(source).await?;
        self.put_at(key, meta, old, source, progress).await
    }

    /// Begins to read a file on the executor, for [`Writer::put_prepared`]: of many small ones some dozen may be begun at
    /// once, each of which holds up to 256 KiB.
    pub fn prepare<R: Read + Send + 'static>(&self, source: R) -> Preparing<R> {
        self.preparer().begin(source)
    }

    /// As [`Writer::prepare`], for a file whose holes need not be read.
    pub fn prepare_sparse<R: Holes + Send + 'static>(&self, source: R) -> Preparing<R> {
        let prepared = self.preparer().prepare(source);
        Preparing(tokio::spawn(async {
            let mut prepared = prepared.await?;
            if let Prepared::Longer(intake) = &mut prepared {
                intake.skip_holes();
            }
            Ok(prepared)
        }))
    }

    pub(super) fn preparer(&self) -> Preparer {
        self.upload.preparer()
    }

    /// As [`Writer::put_file`], of a file that was begun before.
    pub async fn put_prepared<R: Read + Send + 'static>(
        &mut self,
        key: Bytes,
        meta: Meta,
        source: Preparing<R>,
        progress: &Progress,
    ) -> Result<Stored, SessionError> {
        let old = self.place_for_file(&key).await?;
        let source = source.ready().await?;
        self.put_at(key, meta, old, source, progress).await
    }

    async fn put_at<R: Read + Send + 'static>(
        &mut self,
        key: Bytes,
        meta: Meta,
        old: Option<Entry>,
        source: Prepared<R>,
        progress: &Progress,
    ) -> Result<Stored, SessionError> {
        let (mut entry, stored) = self.upload.file(source, old.as_ref(), progress).await?;
        (entry.mode, entry.mtime_ns) = (meta.mode, meta.mtime_ns);
        self.change(key, Some(entry)).await?;
        Progress::add(&progress.files, 1);
        Ok(stored)
    }

    /// Puts an entry at `key`: a directory's ends in `/`. [`SessionError::WrongKind`] as with [`Writer::put_file`].
    pub async fn put_entry(&mut self, key: Bytes, entry: Entry) -> Result<(), SessionError> {
        path::check_key(&key)?;
        self.place_for(&key).await?;
        self.change(key, Some(entry)).await
    }

    /// As [`Writer::place_for`], of a file's key.
    async fn place_for_file(&self, key: &Bytes) -> Result<Option<Entry>, SessionError> {
        path::check_key(key)?;
        if key.ends_with(b"/") {
            return Err(SessionError::WrongKind { path: lossy(key), is: "a directory's name, not a file's" });
        }
        self.place_for(key).await
    }

    /// What is at `key`, if there may be something: a name is a file's or a directory's, never both.
    async fn place_for(&self, key: &Bytes) -> Result<Option<Entry>, SessionError> {
        let old = self.get(key).await?;
        if old.is_some() {
            return Ok(old);
        }
        if !key.ends_with(b"/") && self.has_below(&path::dir_of(key)).await? {
            return Err(SessionError::WrongKind { path: lossy(key), is: "a directory: a file cannot take its place" });
        }
        let known = if key.starts_with(&self.open_dir) { self.open_dir.len() } else { 0 };
        let slashes = key.iter().enumerate().skip(known).filter(|(_, byte)| **byte == b'/').map(|(slash, _)| slash);
        for above in slashes.map(|slash| &key[..slash]) {
            if self.get(above).await?.is_some() {
                return Err(SessionError::WrongKind { path: lossy(above), is: "a file: nothing can be put into it" });
            }
        }
        Ok(None)
    }

    /// Whether anything is in the directory with this key, itself included.
    async fn has_below(&self, dir: &Bytes) -> Result<bool, SessionError> {
        let mut changed = self.changes.range(dir.clone()..).take_while(|(key, _)| key.starts_with(dir));
        if changed.any(|(_, change)| change.is_some()) {
            return Ok(true);
        }
        let mut scan = tree::Scan::new(&self.session.inner.keys, &self.joined.files, dir.clone());
        while let Some((key, _)) = scan.next(&self.upload).await? {
            // What is left of the changes here removes.
            if !self.changes.contains_key(&key) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Commits what was changed so far, if `interval` has passed since this writer began or the last time that this was
    /// tried: to be called after each file of a long upload with [`CHECKPOINT_INTERVAL`]. `None` if it is too early. After
    /// an error as after one of [`Writer::checkpoint`].
    pub async fn checkpoint_if_due(
        &mut self,
        interval: Duration,
        progress: &Progress,
    ) -> Result<Option<Committed>, SessionError> {
        if !self.is_checkpoint_due(interval) {
            return Ok(None);
        }
        let committed = self.checkpoint(progress).await;
        self.checked = Instant::now();
        committed.map(Some)
    }

    /// Whether it is time for [`Writer::checkpoint_if_due`].
    #[must_use]
    pub fn is_checkpoint_due(&self, interval: Duration) -> bool {
        self.checked.elapsed() >= interval
    }

    async fn change(&mut self, key: Bytes, entry: Option<Entry>) -> Result<(), SessionError> {
        self.session.may_change()?;
        self.open_dir = if entry.is_some() { key.slice(..path::parent(&key).len()) } else { Bytes::new() };
        self.changes.insert(key, entry);
        if self.changes.len() >= HELD_BACK { self.fold().await } else { Ok(()) }
    }

    /// Applies the changes held back to the tree, which nobody else sees yet.
    pub(super) async fn fold(&mut self) -> Result<(), SessionError> {
        if self.changes.is_empty() {
            return Ok(());
        }
        let changes = self.changes.iter().map(|(key, entry)| (key.clone(), entry.clone()));
        let changes: Vec<Change> = changes.collect();
        let keys = self.session.inner.keys.clone();
        let root = tree::apply(&mut self.upload, &keys, &self.joined.files, changes).await?;
        if root != self.joined.files {
            // The same files may lie elsewhere now, since what held them is lost.
            let id = |root: &Root| root.as_ref().map(|root| root.id);
            self.moved |= id(&root) == id(&self.joined.files);
            (self.dirty, self.joined.files) = (true, root);
        }
        self.changes.clear();
        Ok(())
    }

    /// What is at a path, with the changes made so far: the file, else the directory and all in it.
    async fn named(&self, path: &[u8]) -> Result<Named, SessionError> {
        let dir = path::dir(path)?;
        if !path.ends_with(b"/") && !dir.is_empty() {
            let key = path::file(path)?;
            if let Some(entry) = self.get(&key).await? {
                return Ok(Named { entries: BTreeMap::from([(key.clone(), entry)]), key });
            }
        }
        let entries = self.below(&dir).await?;
        if entries.is_empty() && !dir.is_empty() {
            return Err(SessionError::NotFound(lossy(path)));
        }
        Ok(Named { key: dir, entries })
    }

    async fn below(&self, dir: &Bytes) -> Result<BTreeMap<Bytes, Entry>, SessionError> {
        let mut scan = tree::Scan::new(&self.session.inner.keys, &self.joined.files, dir.clone());
        let mut entries = BTreeMap::new();
        while let Some((key, entry)) = scan.next(&self.upload).await? {
            entries.insert(key, entry);
        }
        for (key, change) in self.changes.range(dir.clone()..).take_while(|(key, _)| key.starts_with(dir)) {
            match change {
                Some(entry) => entries.insert(key.clone(), entry.clone()),
                None => entries.remove(key),
            };
        }
        Ok(entries)
    }

    /// Removes a file, or a directory: one that is not empty only with `recursive`. Says how many entries that were.
    pub async fn remove(&mut self, path: impl AsRef<[u8]>, recursive: bool) -> Result<u64, SessionError> {
        let named = self.named(path.as_ref()).await?;
        if !recursive && named.entries.keys().any(|key| *key != named.key) {
            let is = "a directory that is not empty";
            return Err(SessionError::WrongKind { path: lossy(path.as_ref()), is });
        }
        let count = named.entries.len() as u64;
        for key in named.entries.into_keys() {
            self.change(key, None).await?;
        }
        Ok(count)
    }

    /// Renames a file or a directory with all that is in it; a file at `to` is replaced. Says how many entries moved.
    pub async fn rename(&mut self, from: impl AsRef<[u8]>, to: impl AsRef<[u8]>) -> Result<u64, SessionError> {
        self.transfer(from.as_ref(), to.as_ref(), true).await
    }

    /// Copies a file or a directory with all that is in it, without moving a byte. Says how many entries were copied.
    pub async fn copy(&mut self, from: impl AsRef<[u8]>, to: impl AsRef<[u8]>) -> Result<u64, SessionError> {
        self.transfer(from.as_ref(), to.as_ref(), false).await
    }

    async fn transfer(&mut self, from: &[u8], to: &[u8], away: bool) -> Result<u64, SessionError> {
        let wrong = |path: &[u8], is| Err(SessionError::WrongKind { path: lossy(path), is });
        let named = self.named(from).await?;
        let is_dir = named.key.is_empty() || named.key.ends_with(b"/");
        let target = if is_dir { path::dir(to)? } else { path::file(to)? };
        if target == named.key {
            return Ok(0);
        }
        if is_dir && target.starts_with(&named.key) {
            return wrong(to, "inside the directory itself");
        }
        if !self.below(&path::dir(to)?).await?.is_empty() {
            return wrong(to, "a directory that is there already");
        }
        self.place_for(&target).await?;
        let count = named.entries.len() as u64;
        for (key, entry) in named.entries {
            let moved = Bytes::from([&target, &key[named.key.len()..]].concat());
            path::check_key(&moved)?;
            self.change(moved, Some(entry)).await?;
            if away {
                self.change(key, None).await?;
            }
        }
        Ok(count)
    }
}

fn lossy(path: &[u8]) -> String {
    String::from_utf8_lossy(path).into_owned()
}
