//! Erases a path from backups: it rewrites the snapshots, repacks what held its bytes and names, and checks that.
//!
//! The old snapshots wait out the vault's delay like any forgotten ones. A run that is stopped can be repeated.

mod aliases;
mod contents;
pub mod exclusions;
mod live_path;
mod other_places;
mod rewriting;

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use bytes::Bytes;
use potluck_proto::id::StripeId;
use potluck_proto::text::same_name;
use serde::Serialize;

use self::contents::ErasedContents;
pub use self::live_path::LivePath;
pub(crate) use self::live_path::is_version_of;
pub use self::other_places::OtherPlaces;
use self::rewriting::{Extent, Target};
use crate::archive::{databases, hosts};
use crate::computers::facts::signer_of;
use crate::computers::own_devices;
use crate::file_group::COMPANION_SUFFIXES;
use crate::local::erasures::Erasures;
use crate::nightly::{AgentFile, Journal};
use crate::os::names;
use crate::session::gifts::{GiftRecord, record};
use crate::session::liveness::footprints;
use crate::session::maintenance::pruning;
use crate::session::{ListedSnapshot, Progress, Reader, Session, State, Writer};
use crate::tasks::prune::{Prune, PruneOptions};
use crate::tasks::{NEWEST_STATE, Notice, Observer, TaskError, waiting};
use crate::vault::snapshot::Snapshot;

/// Most lists of folders whose last backups are searched for links.
const LINK_LISTS: usize = 8;

/// What to erase.
pub struct Erasure {
    target: Target,
    reach: Reach,
    /// The same file under the other paths that links give it.
    aliases: Vec<Self>,
    /// The index of the alias without links, if the path itself has one.
    real: Option<usize>,
}

/// Where a path is erased.
#[derive(Clone, PartialEq, Eq)]
enum Reach {
    /// The live files and this computer's backups. Other computers lose only the contents that this one has had too.
    Everywhere,
    /// The backups of the computer with this name.
    Host(String),
    /// The live files and their snapshots. A file on a disk that is named like a conflict copy is another file.
    LiveFiles,
}

/// An erasure whose snapshots are rewritten. Pass it to [`Erasure::finish`].
#[must_use]
pub struct Rewritten(Vec<ErasedContents>);

/// What an erasure would take.
#[derive(Debug, Default, Serialize)]
pub struct ErasePreview {
    #[serde(skip)]
    snapshots: Vec<(ListedSnapshot, Extent)>,
    #[serde(skip)]
    contents: ErasedContents,
    /// The ids of the snapshots that lose the path or files in it, the oldest first.
    pub ids: Vec<String>,
    /// The paths that go: the given one, and those to which the links above it lead, as far as the vault has them.
    #[serde(skip)]
    pub paths: Vec<Vec<u8>>,
    /// The computers of those snapshots.
    pub hosts: BTreeSet<String>,
    /// The other computers whose backups keep something at the path, each with the most files that one backup keeps.
    pub kept_files: BTreeMap<String, u64>,
    /// How many snapshots have nothing else, and go as a whole.
    pub emptied: u64,
    /// The files beside it that go too, by what their names add to its name.
    pub companions: &'static [&'static str],
    pub in_present_files: bool,
    /// The keys of its conflict copies in the live files and their snapshots. They go too.
    #[serde(skip)]
    pub conflict_copies: BTreeSet<Bytes>,
    /// A change to it waits in a mount on this computer. The caller finds that out.
    pub is_staged: bool,
    /// The open gifts of that path, or of one above or below it.
    pub gifts: Vec<String>,
    /// The other open gifts. Each ends too if it keeps stripes that may hold the path.
    pub other_gifts: Vec<String>,
    /// The size of its largest version.
    pub bytes: u64,
}

/// How an erasure has ended.
#[derive(Debug, Serialize)]
pub struct Erased {
    /// The stripes that still hold some of it, as there was no room to repack them. Later prunes here go on.
    pub blocks_left: u64,
    /// Until when the nodes keep it for the vault's delay, in milliseconds since 1970. Their trash follows that.
    pub kept_until_ms: Option<u64>,
}

impl ErasePreview {
    #[must_use]
    pub fn is_empty(&self) -> bool {
        !self.changes_vault() && self.conflict_copies.is_empty() && !self.is_staged
    }

    /// Whether a mount shows the path or a copy of it. Otherwise the erasure need not wait for any mount's upload.
    #[must_use]
    pub fn concerns_mounts(&self) -> bool {
        self.in_present_files || self.is_staged || !self.conflict_copies.is_empty()
    }

    /// Whether the path itself is in the vault.
    fn changes_vault(&self) -> bool {
        !self.snapshots.is_empty() || self.in_present_files || !self.gifts.is_empty()
    }

    /// The times of the first and of the last snapshot.
    #[must_use]
    pub fn span_ms(&self) -> Option<[u64; 2]> {
        Some([self.snapshots.first()?, self.snapshots.last()?].map(|(listed, _)| listed.snapshot.time_ms))
    }

    /// Adds the preview for another path of the same file.
    fn merge(&mut self, other: Self) {
        for (listed, extent) in other.snapshots {
            if !self.ids.contains(&listed.id) {
                self.snapshots.push((listed, extent));
            }
        }
        self.snapshots.sort_by_key(|(listed, _)| listed.snapshot.time_ms);
        self.ids = self.snapshots.iter().map(|(listed, _)| listed.id.clone()).collect();
        self.paths.extend(other.paths);
        self.hosts.extend(other.hosts);
        for (host, files) in other.kept_files {
            *self.kept_files.entry(host).or_default() += files;
        }
        self.emptied += other.emptied;
        if self.companions.is_empty() {
            self.companions = other.companions;
        }
        self.in_present_files |= other.in_present_files;
        self.conflict_copies.extend(other.conflict_copies);
        self.gifts.retain(|gift| !other.gifts.contains(gift));
        self.gifts.extend(other.gifts);
        self.other_gifts.retain(|gift| !self.gifts.contains(gift));
        self.bytes = self.bytes.max(other.bytes);
    }

    /// The snapshots that lose the whole path.
    fn entirely_erased(&self) -> impl Iterator<Item = &ListedSnapshot> {
        self.snapshots.iter().filter(|(_, extent)| *extent == Extent::All).map(|(listed, _)| listed)
    }
}

fn refuse<T>(why: &str) -> Result<T, TaskError> {
    Err(io::Error::other(why).into())
}

impl Erasure {
    /// `path` is in the form of a snapshot's paths.
    pub fn of(path: &[u8], host: Option<String>) -> Result<Self, TaskError> {
        Ok(Self {
            target: Target::of(path)?,
            reach: host.map_or(Reach::Everywhere, Reach::Host),
            aliases: Vec::new(),
            real: None,
        })
    }

    /// Also erases the paths to which the links above the path lead on this computer, and those that lead to it through
    /// a link in its last backups. Links say nothing about the backups of another computer, so this changes nothing if
    /// one is named.
    pub async fn following_links(mut self, session: &Session, state: &State) -> Result<Self, TaskError> {
        if let Reach::Host(host) = &self.reach
            && !same_name(host, session.host())
            && !hosts::is_noted(session, host)
        {
            return Ok(self);
        }
        let Some(typed) = names::local(self.target.file()) else { return Ok(self) };
        let mut paths = aliases::of(&typed);
        let real = paths.last().unwrap_or(&typed).clone();
        let devices = own_devices(session);
        let mut lists = BTreeSet::new();
        let snapshots = session.snapshots(state).await?;
        for listed in snapshots.iter().rev().filter(|it| signer_of(it).is_some_and(|by| devices.contains(&by))) {
            if !listed.snapshot.complete || lists.len() == LINK_LISTS || !lists.insert(&listed.snapshot.paths) {
                continue;
            }
            let reader = session.reader(&state.at(&listed.snapshot)).with_catalog();
            for path in aliases::through_stored_links(&reader, &real).await? {
                if path != typed && !paths.contains(&path) {
                    paths.push(path);
                }
            }
        }
        for path in paths {
            self.aliases.push(Self { reach: self.reach.clone(), ..Self::of(&names::stored(&path), None)? });
        }
        self.real = self.aliases.iter().position(|alias| names::local(alias.target.file()).as_ref() == Some(&real));
        Ok(self)
    }

    /// The path at which a backup of this computer would find the file now, in the form of a snapshot's paths.
    #[must_use]
    pub fn real_path(&self) -> Vec<u8> {
        self.real.map_or(self, |index| &self.aliases[index]).target.path()
    }

    fn with_aliases(&self) -> impl Iterator<Item = &Self> {
        std::iter::once(self).chain(&self.aliases)
    }

    /// The path among the live files, unless it is erased only from one computer's backups.
    #[must_use]
    pub fn live_path(&self) -> Option<LivePath> {
        if self.reach == Reach::Everywhere { LivePath::new(self.target.file()).ok() } else { None }
    }

    /// Whether an earlier erasure on this computer has left something to repack.
    #[must_use]
    pub fn is_unfinished(session: &Session) -> bool {
        !Erasures::of(session.folder()).stripes.is_empty()
    }

    /// Fails unless all backups can be read. It changes nothing.
    pub async fn preview(&self, session: &Session, state: &State) -> Result<ErasePreview, TaskError> {
        let mut preview = self.preview_after(session, state, ErasedContents::default()).await?;
        for alias in &self.aliases {
            preview.merge(Box::pin(alias.preview_after(session, state, ErasedContents::default())).await?);
        }
        Ok(preview)
    }

    /// Whether the path goes out of a snapshot whatever it has there.
    fn erases_entirely(&self, session: &Session, listed: &ListedSnapshot) -> bool {
        let snapshot = &listed.snapshot;
        match (&self.reach, signer_of(listed)) {
            (Reach::Host(host), _) => same_name(host, &snapshot.host),
            // The present files belong to all computers.
            _ if snapshot.is_of_present_files() => true,
            // Neither sign is enough alone: two computers can have one name, and a clone has its original's key.
            (Reach::LiveFiles, _) => false,
            (Reach::Everywhere, Some(device)) => {
                own_devices(session).contains(&device) && same_name(session.host(), &snapshot.host)
            }
            (Reach::Everywhere, None) => hosts::is_noted(session, &snapshot.host),
        }
    }

    /// The preview for an erasure that has already removed some `contents` from this computer's snapshots.
    async fn preview_after(
        &self,
        session: &Session,
        state: &State,
        contents: ErasedContents,
    ) -> Result<ErasePreview, TaskError> {
        let (all, unlisted) = session.snapshot_list().readable(state).await?;
        if state.unread || unlisted.lost > 0 || !unlisted.unreadable.is_empty() {
            return refuse(
                "some backups cannot be read now, and may have that path. Try again when more machines are on",
            );
        }
        let tree_of = |listed: &ListedSnapshot| session.reader(&state.at(&listed.snapshot)).with_catalog();
        let mut preview = ErasePreview { contents, ..ErasePreview::default() };
        let present = session.reader(state);
        if !matches!(self.reach, Reach::Host(_))
            && let Some(bytes) = self.target.bytes_in(&present).await?
        {
            preview.bytes = bytes;
            preview.in_present_files = true;
        }
        if let Some(path) = self.live_path() {
            preview.conflict_copies = path.copies_in(&present).await?;
            for listed in all.iter().filter(|listed| listed.snapshot.is_of_present_files()) {
                preview.conflict_copies.extend(path.copies_in(&tree_of(listed)).await?);
            }
        }
        let mut holders = Vec::new();
        for listed in all {
            let is_entire = self.erases_entirely(session, &listed);
            if (is_entire || self.reach == Reach::Everywhere)
                && let Some(bytes) = self.target.bytes_in(&tree_of(&listed)).await?
            {
                holders.push((listed, bytes, is_entire));
            }
        }
        if holders.iter().any(|(.., is_entire)| !is_entire) {
            preview.contents.add(session, &self.target, &present).await?;
            for (listed, ..) in holders.iter().filter(|(.., is_entire)| *is_entire) {
                preview.contents.add(session, &self.target, &tree_of(listed)).await?;
            }
        }
        let is_ours = preview.in_present_files || holders.iter().any(|(.., is_entire)| *is_entire);
        let mut links = 0;
        for (listed, mut bytes, is_entire) in holders {
            let tree = tree_of(&listed);
            let mut extent = Extent::All;
            if !is_entire {
                let division = preview.contents.divide(session, &self.target, &tree).await?;
                if division.kept > 0 || (division.erased.is_empty() && !is_ours) {
                    let kept = preview.kept_files.entry(listed.snapshot.host.clone()).or_default();
                    *kept = division.kept.max(*kept);
                    if division.erased.is_empty() {
                        continue;
                    }
                    extent = Extent::SharedContents;
                    bytes = division.erased_bytes;
                }
            }
            links += usize::from(self.target.is_link_in(&tree).await?);
            if preview.companions.is_empty() && self.target.is_database_in(&tree).await? {
                preview.companions = &COMPANION_SUFFIXES;
            }
            preview.emptied += u64::from(extent == Extent::All && self.target.is_all_of(&listed.snapshot));
            preview.bytes = preview.bytes.max(bytes);
            preview.hosts.insert(listed.snapshot.host.clone());
            preview.ids.push(listed.id.clone());
            preview.snapshots.push((listed, extent));
        }
        if self.reach != Reach::LiveFiles && links > 0 && links == preview.ids.len() {
            return refuse("that is only a link. Name the file or folder that it leads to");
        }
        for gift in GiftRecord::open(session, state).await? {
            let list = if gift.touches(self.target.file()) { &mut preview.gifts } else { &mut preview.other_gifts };
            list.push(gift.label());
        }
        if !preview.is_empty() {
            preview.paths.push(self.target.path());
        }
        Ok(preview)
    }

    /// The other paths that have the contents of one of its files. The erasure leaves those alone.
    pub async fn other_places(
        &self,
        preview: &ErasePreview,
        session: &Session,
        state: &State,
    ) -> Result<OtherPlaces, TaskError> {
        let targets = Vec::from_iter(self.with_aliases().map(|erasure| &erasure.target));
        Ok(other_places::find(&targets, preview, session, state).await?)
    }

    /// Removes the path and its conflict copies from the snapshots and the live files.
    pub async fn rewrite(&self, session: &Session, observer: &dyn Observer) -> Result<Rewritten, TaskError> {
        session.may_remove()?;
        let mut contents = Vec::new();
        for erasure in self.with_aliases() {
            let preview = Box::pin(erasure.rewrite_path(session, observer)).await?;
            for copy in &preview.conflict_copies {
                let copy = Self { target: Target::of(copy)?, reach: Reach::LiveFiles, aliases: Vec::new(), real: None };
                Box::pin(copy.rewrite_path(session, observer)).await?;
            }
            contents.push(preview.contents);
        }
        Ok(Rewritten(contents))
    }

    /// Removes the bytes from this computer's caches and from the cluster, and checks the result.
    ///
    /// With `now`, it also ends the delay of all that has been deleted, for which the session needs the vault's words.
    pub async fn finish(
        &self,
        session: &Session,
        Rewritten(contents): Rewritten,
        now: bool,
        progress: &Progress,
        observer: &dyn Observer,
    ) -> Result<Erased, TaskError> {
        Box::pin(session.maintenance().forget_cached(&session.state().await?)).await?;
        let prune = Box::pin(Prune::plan(session, &PruneOptions { now, ..PruneOptions::default() }, observer)).await?;
        Box::pin(prune.accept().await?.run(progress, observer)).await?;

        let state = session.state().await?;
        for (erasure, contents) in self.with_aliases().zip(contents) {
            if !erasure.preview_after(session, &state, contents).await?.is_empty() {
                return refuse("another computer has backed that path up meanwhile. Leave it out there, and try again");
            }
        }
        session.maintenance().forget_erased_names(&state).await?;
        let needed = session.liveness().needed_stripes(&state).await?;
        Erasures::change(session.folder(), |it| {
            it.stripes.retain(|id| id.parse().is_ok_and(|id| needed.contains(&id)))
        })?;
        let delay_ms = session.access().guard().delay.as_millis() as u64;
        Ok(Erased {
            blocks_left: Erasures::of(session.folder()).stripes.len() as u64,
            kept_until_ms: (delay_ms > 0 && !now).then(|| session.now_ms() + delay_ms),
        })
    }

    /// Ends the gifts of the path, and those that would keep a stripe alive which may hold some of its bytes.
    async fn end_gifts(&self, writer: &mut Writer, tainted: &[StripeId]) -> Result<Vec<GiftRecord>, TaskError> {
        let session = writer.session().clone();
        let gifts = GiftRecord::open(&session, writer.base()).await?;
        if gifts.is_empty() {
            return Ok(gifts);
        }
        let mut clean = pruning::alive(writer, &Progress::default()).await?;
        tainted.iter().for_each(|stripe| _ = clean.remove(stripe));
        let mut ended = Vec::new();
        for gift in gifts {
            if gift.touches(self.target.file()) || !gift.stripes(&session).await.is_ok_and(|it| it.is_subset(&clean)) {
                ended.push(gift);
            }
        }
        record::drop_gifts(writer, &ended).await?;
        Ok(ended)
    }

    /// Replaces all snapshots in one commit. Returns what it has gone by.
    async fn rewrite_path(&self, session: &Session, observer: &dyn Observer) -> Result<ErasePreview, TaskError> {
        let mut writer = waiting(observer, NEWEST_STATE, session.writer()).await?;
        let state = pruning::settle(&mut writer).await?.clone();
        let preview = self.preview_after(session, &state, ErasedContents::default()).await?;
        if !preview.changes_vault() {
            return Ok(preview);
        }
        let vault = session.folder();
        let mut journal = Journal::read(vault);
        for (old, extent) in &preview.snapshots {
            let reader = session.reader(&state.at(&old.snapshot)).with_catalog();
            let only = match extent {
                Extent::All => None,
                Extent::SharedContents => Some(preview.contents.divide(session, &self.target, &reader).await?.erased),
            };
            let id = self.target.rewrite(&mut writer, &reader, old, only.as_deref()).await?;
            let losses = journal.chores.shrunk.iter_mut().filter(|loss| loss.before.as_ref() == Some(&old.id));
            losses.for_each(|loss| loss.before.clone_from(&id));
        }
        if preview.in_present_files {
            self.remove_live(&mut writer, &session.reader(&state)).await?;
        }
        // After the commit, nothing could tell any more which stripes held the path.
        let stripes = footprints::stripes_with_dropped_data(&mut writer).await?;
        let ended = self.end_gifts(&mut writer, &stripes).await?;
        Erasures::change(vault, |erasures| {
            erasures.stripes.extend(stripes.iter().map(ToString::to_string));
            let replaced = preview.snapshots.iter().map(|(old, _)| Snapshot::identity(&old.snapshot));
            erasures.add_replaced(replaced, session.now_ms());
        })?;
        writer.commit().await?;
        if self.reach != Reach::LiveFiles
            && let Some(newest) = preview.entirely_erased().max_by_key(|it| it.snapshot.complete)
        {
            exclusions::note_erased(session, &self.target.name, newest)?;
        }
        ended.iter().for_each(|gift| observer.notice(Notice::GiftEnded(&gift.label())));
        if !journal.chores.shrunk.is_empty() {
            journal.write(vault).map_err(io::Error::other)?;
        }
        Ok(preview)
    }

    /// Removes the path from the `live` files, with its journals if it is a database.
    async fn remove_live(&self, writer: &mut Writer, live: &Reader) -> Result<(), TaskError> {
        if self.target.is_database_in(live).await? {
            for journal in COMPANION_SUFFIXES.map(|suffix| databases::key_of(self.target.file(), suffix)) {
                if live.get(&journal).await?.is_some() {
                    writer.remove_entry(journal).await?;
                }
            }
        }
        writer.remove(self.target.file(), true).await?;
        Ok(())
    }
}
