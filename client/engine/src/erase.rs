//! Permanently erases a path from a vault's backups and live files. This implements `--erase`.
//!
//! `preview` shows what would be removed. `rewrite` replaces each snapshot with a version that lacks the path. `finish`
//! repacks the stripes that held its data or its name, and verifies the result. Like any forgotten snapshots, the old
//! versions remain on the nodes for the vault's grace period. An interrupted run can be repeated.
//!
//! This has nothing to do with erasure coding. A *conflict copy* is the second version of a live file that a merge has
//! kept under another name. A *gift* is a file or folder that is shared with another member; it is *open* until it
//! expires or is ended.

mod aliases;
mod contents;
mod duplicates;
pub mod exclusions;
mod live_path;
mod rewriting;

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use bytes::Bytes;
use potluck_proto::id::StripeId;
use potluck_proto::text::same_name;
use serde::Serialize;

use self::contents::ErasedContents;
pub use self::duplicates::DuplicatePaths;
pub use self::live_path::LivePath;
pub(crate) use self::live_path::is_version_of;
use self::rewriting::{EraseExtent, EraseTarget};
use crate::archive::{databases, hosts};
use crate::computers::facts::signer_of;
use crate::computers::own_devices;
use crate::file_group::COMPANION_SUFFIXES;
use crate::local::erasures::Erasures;
use crate::nightly::{AgentFile, AgentJournal};
use crate::os::names;
use crate::session::gifts::{GiftRecord, record};
use crate::session::liveness::footprints;
use crate::session::maintenance::pruning;
use crate::session::{ListedSnapshot, Progress, Reader, Session, State, Writer};
use crate::tasks::prune::{Prune, PruneOptions};
use crate::tasks::{NEWEST_STATE, Notice, Observer, TaskError, waiting};
use crate::vault::snapshot::Snapshot;

/// The last backups of this many sets of paths are searched for links to the erased path.
const MAX_SEARCHED_PATH_SETS: usize = 8;

/// A request to erase one path.
pub struct Erasure {
    target: EraseTarget,
    scope: EraseScope,
    /// The erasures of the other paths under which the same file is reachable through links.
    aliases: Vec<Self>,
    /// The index of the alias that contains no links, if the path itself does contain one.
    real: Option<usize>,
}

/// Which snapshots a path is erased from.
#[derive(Clone, PartialEq, Eq)]
enum EraseScope {
    /// The live files and this computer's backups. Other computers' backups lose only contents that this one has had
    /// too.
    Everywhere,
    /// The backups of the computer with this name.
    Host(String),
    /// Only the live files and their snapshots. This is for conflict copies: in a backup, such a name is another file.
    LiveFiles,
}

/// An erasure whose snapshots are rewritten, with the erased contents of the path and of each alias. Pass it to
/// [`Erasure::finish`].
#[must_use]
pub struct RewrittenErasure(Vec<ErasedContents>);

/// What an erasure would remove.
#[derive(Debug, Default, Serialize)]
pub struct ErasePreview {
    #[serde(skip)]
    snapshots: Vec<(ListedSnapshot, EraseExtent)>,
    #[serde(skip)]
    contents: ErasedContents,
    /// The ids of the snapshots that lose the path or files in it, the oldest first.
    pub ids: Vec<String>,
    /// The paths that are removed: the given one and its aliases through links, as far as the vault has them.
    #[serde(skip)]
    pub paths: Vec<Vec<u8>>,
    /// The computers of those snapshots.
    pub hosts: BTreeSet<String>,
    /// The other computers whose backups keep files at the path, each with the largest number that one backup keeps.
    pub kept_files: BTreeMap<String, u64>,
    /// How many snapshots contain nothing else, and are forgotten entirely.
    pub emptied: u64,
    /// The suffixes of the database journals that are removed with it.
    pub companions: &'static [&'static str],
    /// Whether the live files have the path.
    #[serde(rename = "in_present_files")]
    pub in_live_files: bool,
    /// The keys of its conflict copies in the live files and their snapshots. They are removed too.
    #[serde(skip)]
    pub conflict_copies: BTreeSet<Bytes>,
    /// A mount on this computer has a change to it that is not uploaded yet. The caller sets this.
    pub is_staged: bool,
    /// The open gifts of that path, or of one above or below it.
    pub gifts: Vec<String>,
    /// The other open gifts. Each of them is ended too if it keeps stripes alive that may contain the path.
    pub other_gifts: Vec<String>,
    /// The size of its largest version, in bytes.
    pub bytes: u64,
}

/// The result of an erasure.
#[derive(Debug, Serialize)]
pub struct EraseResult {
    /// The number of stripes that still contain erased data, because there was no space to repack them. Later prunes on
    /// this computer continue the work.
    pub blocks_left: u64,
    /// When the vault's grace period for the erased data ends, in milliseconds since 1970. It then moves to the trash.
    pub kept_until_ms: Option<u64>,
}

impl ErasePreview {
    /// Returns whether there is nothing to erase.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        !self.changes_vault() && self.conflict_copies.is_empty() && !self.is_staged
    }

    /// Returns whether a mount shows the path or a copy of it. If not, the erasure need not wait for any mount's
    /// upload.
    #[must_use]
    pub fn concerns_mounts(&self) -> bool {
        self.in_live_files || self.is_staged || !self.conflict_copies.is_empty()
    }

    /// Returns whether the vault has the path itself.
    fn changes_vault(&self) -> bool {
        !self.snapshots.is_empty() || self.in_live_files || !self.gifts.is_empty()
    }

    /// Returns the times of the first and of the last affected snapshot.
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
        self.in_live_files |= other.in_live_files;
        self.conflict_copies.extend(other.conflict_copies);
        self.gifts.retain(|gift| !other.gifts.contains(gift));
        self.gifts.extend(other.gifts);
        self.other_gifts.retain(|gift| !self.gifts.contains(gift));
        self.bytes = self.bytes.max(other.bytes);
    }

    /// Returns the snapshots that lose the whole path.
    fn entirely_erased(&self) -> impl Iterator<Item = &ListedSnapshot> {
        self.snapshots.iter().filter(|(_, extent)| *extent == EraseExtent::All).map(|(listed, _)| listed)
    }
}

fn refuse<T>(reason: &str) -> Result<T, TaskError> {
    Err(io::Error::other(reason).into())
}

impl Erasure {
    /// Creates an erasure of `path`, in the form of a snapshot's paths. With a `host`, it affects only that computer's
    /// backups.
    pub fn of(path: &[u8], host: Option<String>) -> Result<Self, TaskError> {
        Ok(Self {
            target: EraseTarget::of(path)?,
            scope: host.map_or(EraseScope::Everywhere, EraseScope::Host),
            aliases: Vec::new(),
            real: None,
        })
    }

    /// Adds the aliases of the path: where the links above it lead on this computer, and the paths that lead to it
    /// through a link in this computer's last backups. This does nothing if the erasure names another computer.
    pub async fn following_links(mut self, session: &Session, state: &State) -> Result<Self, TaskError> {
        if let EraseScope::Host(host) = &self.scope
            && !same_name(host, session.host())
            && !hosts::has_used_host_name(session, host)
        {
            return Ok(self);
        }
        let Some(typed) = names::local(self.target.file()) else { return Ok(self) };
        let mut paths = aliases::through_local_links(&typed);
        let real = paths.last().unwrap_or(&typed).clone();

        let devices = own_devices(session);
        let mut lists = BTreeSet::new();
        let snapshots = session.snapshots(state).await?;
        for listed in snapshots.iter().rev().filter(|it| signer_of(it).is_some_and(|by| devices.contains(&by))) {
            if !listed.snapshot.complete
                || lists.len() == MAX_SEARCHED_PATH_SETS
                || !lists.insert(&listed.snapshot.paths)
            {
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
            self.aliases.push(Self { scope: self.scope.clone(), ..Self::of(&names::stored(&path), None)? });
        }
        self.real = self.aliases.iter().position(|alias| names::local(alias.target.file()).as_ref() == Some(&real));
        Ok(self)
    }

    /// Returns the path at which a backup of this computer would now find the file, in the form of a snapshot's paths.
    #[must_use]
    pub fn real_path(&self) -> Vec<u8> {
        self.real.map_or(self, |index| &self.aliases[index]).target.path()
    }

    fn with_aliases(&self) -> impl Iterator<Item = &Self> {
        std::iter::once(self).chain(&self.aliases)
    }

    /// Returns the path among the live files, unless it is erased only from one computer's backups.
    #[must_use]
    pub fn live_path(&self) -> Option<LivePath> {
        if self.scope == EraseScope::Everywhere { LivePath::new(self.target.file()).ok() } else { None }
    }

    /// Returns whether an earlier erasure on this computer has left stripes to repack.
    #[must_use]
    pub fn is_unfinished(session: &Session) -> bool {
        !Erasures::of(session.folder()).stripes.is_empty()
    }

    /// Returns what the erasure would remove, without changing anything. It fails unless all backups can be read.
    pub async fn preview(&self, session: &Session, state: &State) -> Result<ErasePreview, TaskError> {
        let mut preview = self.preview_after(session, state, ErasedContents::default()).await?;
        for alias in &self.aliases {
            preview.merge(Box::pin(alias.preview_after(session, state, ErasedContents::default())).await?);
        }
        Ok(preview)
    }

    /// Returns whether the path is removed from this snapshot regardless of its contents there.
    fn erases_entirely(&self, session: &Session, listed: &ListedSnapshot) -> bool {
        let snapshot = &listed.snapshot;
        match (&self.scope, signer_of(listed)) {
            (EraseScope::Host(host), _) => same_name(host, &snapshot.host),
            // The live files belong to all computers.
            _ if snapshot.is_of_live_files() => true,
            (EraseScope::LiveFiles, _) => false,
            // Both the key and the name must match: two computers can have one name, and a clone has its original's
            // key.
            (EraseScope::Everywhere, Some(device)) => {
                own_devices(session).contains(&device) && same_name(session.host(), &snapshot.host)
            }
            (EraseScope::Everywhere, None) => hosts::has_used_host_name(session, &snapshot.host),
        }
    }

    /// Builds the preview for one path. `contents` are the fingerprints of the files that were already removed from
    /// this computer's snapshots. Other computers' snapshots lose only files with such contents.
    async fn preview_after(
        &self,
        session: &Session,
        state: &State,
        contents: ErasedContents,
    ) -> Result<ErasePreview, TaskError> {
        let (all, unlisted) = session.snapshot_list().readable(state).await?;
        if state.has_unmerged_owner || unlisted.lost > 0 || !unlisted.unreadable.is_empty() {
            return refuse(
                "some backups cannot be read now, and may have that path. Try again when more machines are on",
            );
        }

        // The live files, and the conflict copies.
        let tree_of = |listed: &ListedSnapshot| session.reader(&state.at(&listed.snapshot)).with_catalog();
        let mut preview = ErasePreview { contents, ..ErasePreview::default() };
        let live = session.reader(state);
        if !matches!(self.scope, EraseScope::Host(_))
            && let Some(bytes) = self.target.bytes_in(&live).await?
        {
            preview.bytes = bytes;
            preview.in_live_files = true;
        }
        if let Some(path) = self.live_path() {
            preview.conflict_copies = path.copies_in(&live).await?;
            for listed in all.iter().filter(|listed| listed.snapshot.is_of_live_files()) {
                preview.conflict_copies.extend(path.copies_in(&tree_of(listed)).await?);
            }
        }

        // The snapshots that have the path, and the contents that this computer has had there.
        let mut affected = Vec::new();
        for listed in all {
            let is_entire = self.erases_entirely(session, &listed);
            if (is_entire || self.scope == EraseScope::Everywhere)
                && let Some(bytes) = self.target.bytes_in(&tree_of(&listed)).await?
            {
                affected.push((listed, bytes, is_entire));
            }
        }
        if affected.iter().any(|(.., is_entire)| !is_entire) {
            preview.contents.add(session, &self.target, &live).await?;
            for (listed, ..) in affected.iter().filter(|(.., is_entire)| *is_entire) {
                preview.contents.add(session, &self.target, &tree_of(listed)).await?;
            }
        }

        // How much each of those snapshots loses.
        let is_ours = preview.in_live_files || affected.iter().any(|(.., is_entire)| *is_entire);
        let mut links = 0;
        for (listed, mut bytes, is_entire) in affected {
            let tree = tree_of(&listed);
            let mut extent = EraseExtent::All;
            if !is_entire {
                let division = preview.contents.divide(session, &self.target, &tree).await?;
                // The other computer keeps the files that this one has never had.
                if division.kept > 0 || (division.erased.is_empty() && !is_ours) {
                    let kept = preview.kept_files.entry(listed.snapshot.host.clone()).or_default();
                    *kept = division.kept.max(*kept);
                    if division.erased.is_empty() {
                        continue;
                    }
                    extent = EraseExtent::SharedContents;
                    bytes = division.erased_bytes;
                }
            }
            links += usize::from(self.target.is_link_in(&tree).await?);
            if preview.companions.is_empty() && self.target.is_database_in(&tree).await? {
                preview.companions = &COMPANION_SUFFIXES;
            }
            preview.emptied += u64::from(extent == EraseExtent::All && self.target.is_all_of(&listed.snapshot));
            preview.bytes = preview.bytes.max(bytes);
            preview.hosts.insert(listed.snapshot.host.clone());
            preview.ids.push(listed.id.clone());
            preview.snapshots.push((listed, extent));
        }
        if self.scope != EraseScope::LiveFiles && links > 0 && links == preview.ids.len() {
            return refuse("that is only a link. Name the file or folder that it leads to");
        }

        for gift in GiftRecord::list_open(session, state).await? {
            let list = if gift.touches(self.target.file()) { &mut preview.gifts } else { &mut preview.other_gifts };
            list.push(gift.label());
        }
        if !preview.is_empty() {
            preview.paths.push(self.target.path());
        }
        Ok(preview)
    }

    /// Finds the other paths that have the same contents as one of the erased files. The erasure does not remove those.
    pub async fn other_places(
        &self,
        preview: &ErasePreview,
        session: &Session,
        state: &State,
    ) -> Result<DuplicatePaths, TaskError> {
        let targets = Vec::from_iter(self.with_aliases().map(|erasure| &erasure.target));
        Ok(duplicates::find(&targets, preview, session, state).await?)
    }

    /// Removes the path and its conflict copies from the snapshots and the live files.
    pub async fn rewrite(&self, session: &Session, observer: &dyn Observer) -> Result<RewrittenErasure, TaskError> {
        session.may_remove()?;
        let mut contents = Vec::new();
        for erasure in self.with_aliases() {
            let preview = Box::pin(erasure.rewrite_path(session, observer)).await?;
            for copy in &preview.conflict_copies {
                let copy = Self {
                    target: EraseTarget::of(copy)?,
                    scope: EraseScope::LiveFiles,
                    aliases: Vec::new(),
                    real: None,
                };
                Box::pin(copy.rewrite_path(session, observer)).await?;
            }
            contents.push(preview.contents);
        }
        Ok(RewrittenErasure(contents))
    }

    /// Removes the data from this computer's caches and from the cluster, and verifies the result.
    ///
    /// With `now`, it also ends the grace period of everything that was deleted. That needs the vault's recovery
    /// phrase.
    pub async fn finish(
        &self,
        session: &Session,
        RewrittenErasure(contents): RewrittenErasure,
        now: bool,
        progress: &Progress,
        observer: &dyn Observer,
    ) -> Result<EraseResult, TaskError> {
        Box::pin(session.maintenance().evict_erased_contents(&session.state().await?)).await?;
        let prune = Box::pin(Prune::plan(session, &PruneOptions { now, ..PruneOptions::default() }, observer)).await?;
        Box::pin(prune.accept().await?.run(progress, observer)).await?;

        // Verify that the path is gone, and keep only the stripes that still have to be repacked in the local record.
        let state = session.state().await?;
        for (erasure, contents) in self.with_aliases().zip(contents) {
            if !erasure.preview_after(session, &state, contents).await?.is_empty() {
                return refuse("another computer has backed that path up meanwhile. Leave it out there, and try again");
            }
        }
        session.maintenance().evict_erased_names(&state).await?;
        let needed = session.liveness().needed_stripes(&state).await?;
        Erasures::change(session.folder(), |it| {
            it.stripes.retain(|id| id.parse().is_ok_and(|id| needed.contains(&id)))
        })?;
        let delay_ms = session.access().lock_status().grace_period.as_millis() as u64;
        Ok(EraseResult {
            blocks_left: Erasures::of(session.folder()).stripes.len() as u64,
            kept_until_ms: (delay_ms > 0 && !now).then(|| session.now_ms() + delay_ms),
        })
    }

    /// Ends the gifts of the path, and the gifts that would keep alive one of the `tainted` stripes, which may contain
    /// its data. Returns the ended gifts.
    async fn end_gifts(&self, writer: &mut Writer, tainted: &[StripeId]) -> Result<Vec<GiftRecord>, TaskError> {
        let session = writer.session().clone();
        let gifts = GiftRecord::list_open(&session, writer.base()).await?;
        if gifts.is_empty() {
            return Ok(gifts);
        }
        let mut clean = pruning::live_stripes(writer, &Progress::default()).await?;
        for stripe in tainted {
            clean.remove(stripe);
        }
        let mut ended = Vec::new();
        for gift in gifts {
            if gift.touches(self.target.file()) || !gift.stripes(&session).await.is_ok_and(|it| it.is_subset(&clean)) {
                ended.push(gift);
            }
        }
        record::drop_gifts(writer, &ended).await?;
        Ok(ended)
    }

    /// Removes one path from all snapshots and from the live files in one commit. Returns the preview that it has
    /// applied.
    async fn rewrite_path(&self, session: &Session, observer: &dyn Observer) -> Result<ErasePreview, TaskError> {
        let mut writer = waiting(observer, NEWEST_STATE, session.writer()).await?;
        let state = pruning::commit_pending_merge(&mut writer).await?.clone();
        let preview = self.preview_after(session, &state, ErasedContents::default()).await?;
        if !preview.changes_vault() {
            return Ok(preview);
        }

        let vault = session.folder();
        let mut journal = AgentJournal::read(vault);
        for (old, extent) in &preview.snapshots {
            let reader = session.reader(&state.at(&old.snapshot)).with_catalog();
            let only = match extent {
                EraseExtent::All => None,
                EraseExtent::SharedContents => {
                    Some(preview.contents.divide(session, &self.target, &reader).await?.erased)
                }
            };
            let id = self.target.rewrite(&mut writer, &reader, old, only.as_deref()).await?;
            // A record of a mass deletion names the snapshot before it by id, so update it to the rewritten version.
            for loss in journal.chores.large_losses.iter_mut().filter(|loss| loss.before.as_ref() == Some(&old.id)) {
                loss.before.clone_from(&id);
            }
        }
        if preview.in_live_files {
            self.remove_live(&mut writer, &session.reader(&state)).await?;
        }

        // Record the affected stripes now. After the commit, nothing shows which stripes held the path.
        let stripes = footprints::stripes_with_dropped_data(&mut writer).await?;
        let ended = self.end_gifts(&mut writer, &stripes).await?;
        Erasures::change(vault, |erasures| {
            erasures.stripes.extend(stripes.iter().map(ToString::to_string));
            let replaced = preview.snapshots.iter().map(|(old, _)| Snapshot::identity(&old.snapshot));
            erasures.add_replaced(replaced, session.now_ms());
        })?;
        writer.commit().await?;

        if self.scope != EraseScope::LiveFiles
            && let Some(newest) = preview.entirely_erased().max_by_key(|it| it.snapshot.complete)
        {
            exclusions::record_erased_backup(session, &self.target.name, newest)?;
        }
        for gift in &ended {
            observer.notice(Notice::GiftEnded(&gift.label()));
        }
        if !journal.chores.large_losses.is_empty() {
            journal.write(vault).map_err(io::Error::other)?;
        }
        Ok(preview)
    }

    /// Removes the path from the `live` files, with its journals if it is a database.
    async fn remove_live(&self, writer: &mut Writer, live: &Reader) -> Result<(), TaskError> {
        if self.target.is_database_in(live).await? {
            for journal in COMPANION_SUFFIXES.map(|suffix| databases::key_with_suffix(self.target.file(), suffix)) {
                if live.get(&journal).await?.is_some() {
                    writer.remove_entry(journal).await?;
                }
            }
        }
        writer.remove(self.target.file(), true).await?;
        Ok(())
    }
}
