//! Turns a mount's staged changes into operations on a vault `Writer`, without losing other devices' concurrent
//! changes. Each upload *freezes* (copies) the changes, calls `PreparedCommit::prepare`, and then commits the writer.
//!
//! A change applies to a *key*, a path in the vault. It either removes the key or *puts* a *draft* there: the file as
//! the mount shows it, made of a stored entry (its *origin*) and the ranges written over that. A *version* is a hash of
//! a file's content. A *file group* is a set of files that are only valid together, like a database and its journals.
//!
//! If the vault has a different version than the one that a change was based on, the vault's version is renamed to a
//! *conflict copy*. The mount's version keeps the name, since a program may still be writing to it. Another device's
//! edit wins over a removal and over a change of metadata only. If a file collides with a folder, the file becomes the
//! conflict copy. For a file group, these rules apply to all members at once.
//!
//! A change that cannot be stored is *held*: it stays staged, and the rest is committed without it. Changes that depend
//! on it are held too: the removal of its old name after a rename (or the vault would have neither name), any put that
//! needs that name, and the other members of its file group. A group is also held while a member is *unfinished*: new
//! or truncated, and still open for writing.
//!
//! Folder renames (*moves*) are never held. Keys are those after the moves, except for an origin's key and
//! `stored_key`.

mod error;
mod groups;
mod moves;
mod renames;
mod unpublished;

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;

use bytes::Bytes;

pub use self::error::UploadError;
use self::groups::GroupOutcome;
use self::moves::storable_key;
use self::unpublished::UploadedDraft;
use super::redirects::MovedTree;
use super::search::ChunkSearch;
use super::staging::{CommitOutcome, ContentVersion, Draft, DraftOrigin, FrozenChanges, StagedChange, UploadScope};
use super::view::BaseState;
use crate::cluster::ReadError;
use crate::file_group::FileGroup;
use crate::human;
use crate::session::read::reader::{ChunkLocations, SalvageOptions};
use crate::session::write::{history_lookup, splice};
use crate::session::{Progress, Session, SessionError, StoredVersion, UnpublishedUpload, Writer, is_loss};
use crate::vault::entry::{Content, Entry, EntryKind};
use crate::vault::merge::{Conflict, MergeSide, copy_name};

/// The mode of a recreated folder whose original mode is unknown. It must not expose files that were private.
const PRIVATE_MODE: u32 = 0o700;

/// A summary of what the writer is about to commit.
#[derive(Default)]
pub(super) struct PreparedCommit {
    /// The version that the commit gives each key; `None` for a removal.
    versions: BTreeMap<Bytes, Option<ContentVersion>>,
    /// The versions that the vault does not have at their keys yet.
    pub(super) new_versions: Vec<(Bytes, ContentVersion)>,
    pub(super) conflicts: Vec<Conflict>,
    /// The keys whose changes are left out.
    pub(super) held: BTreeSet<Bytes>,
    /// The keys that are held because they failed or are outside the upload's scope, and not just as dependents.
    pub(super) failed: BTreeSet<Bytes>,
    /// The drafts whose data is uploaded but not yet visible to other devices (see `unpublished`).
    uploaded: Vec<UploadedDraft>,
    /// The keys of all unpublished uploads that the staging has after the commit.
    unpublished: BTreeSet<Bytes>,
    /// The file groups in which another device's version wins.
    yielded: BTreeSet<FileGroup>,
    /// The error of the first change that failed.
    pub(super) first_error: Option<UploadError>,
    /// The files in which lost bytes were replaced by zeros, each with the number of those bytes.
    pub(super) zeroed: Vec<(Bytes, u64)>,
}

/// What one staged change does to the vault.
enum CommitStep {
    /// Nothing: another device's version stays.
    KeepTheirs,
    Remove,
    /// The mount has renamed a file to this key, and another device has edited it under its old name. Stores that edit.
    FollowRename(Entry),
    Put {
        entry: Entry,
        /// The vault does not have this version at this key yet.
        is_new: bool,
        /// Another device's version, which must become a conflict copy.
        foreign: Option<Box<Entry>>,
    },
}

/// The working state of `PreparedCommit::prepare`.
struct CommitBuilder<'a> {
    commit: PreparedCommit,
    session: &'a Session,
    writer: &'a mut Writer,
    /// The writer's base with the frozen moves applied, but without the frozen changes.
    before: MovedTree,
    frozen: &'a FrozenChanges,
    scope: UploadScope,
    /// The new locations of the chunks that a prune has moved since the drafts were made.
    found: Arc<ChunkLocations>,
    progress: &'a Progress,
    /// The file groups among the changes.
    groups: BTreeMap<FileGroup, GroupOutcome>,
}

impl PreparedCommit {
    /// Uploads the data of the `frozen` changes in `scope` and applies them to `writer`. The caller then commits the
    /// writer. `search` locates the chunks that a prune has moved to other stripes.
    pub(super) async fn prepare(
        session: &Session,
        search: &ChunkSearch,
        writer: &mut Writer,
        frozen: &FrozenChanges,
        scope: UploadScope,
        progress: &Progress,
    ) -> Result<Self, UploadError> {
        let mut before = MovedTree::new(session.reader(writer.base()));
        before.apply(session, &frozen.moves).await?;
        let commit = Self::default();
        let found = Arc::default();
        let mut builder =
            CommitBuilder { commit, session, writer, before, frozen, scope, found, progress, groups: BTreeMap::new() };
        builder.decide_groups().await?;
        builder.find_origins(search).await?;
        let mut steps = builder.plan_steps().await?;
        builder.follow_renames(&mut steps).await?;
        Box::pin(builder.upload_unpublished()).await?;
        Box::pin(builder.move_entries()).await?;
        Box::pin(builder.copy_conflicting_groups(&steps)).await?;
        builder.apply_removals(&steps).await?;
        builder.apply_puts(steps).await?;
        Box::pin(builder.place_moved_folders()).await?;
        Ok(builder.commit)
    }

    /// Looks up the committed drafts in the new base. A merge with a concurrent commit may have displaced some of them.
    pub(super) async fn into_outcome(
        self,
        session: &Session,
        frozen: &FrozenChanges,
        base: &BaseState,
    ) -> Result<CommitOutcome, SessionError> {
        let mut drafts = HashMap::new();
        for (key, change) in &frozen.changes {
            if let (Some(draft), Some(Some(version))) = (&change.draft, self.versions.get(key))
                && let Some(entry) = base.reader.get(&storable_key(key)).await?
                && ContentVersion::of(&entry) == *version
            {
                let origin = DraftOrigin { key: storable_key(key), live_set: base.state.live_set, entry };
                drafts.insert(draft.id, Arc::new(Draft::of(origin)));
            }
        }
        for UploadedDraft { id, source, record } in self.uploaded {
            if let Some(entry) = UnpublishedUpload::get(session, &base.state, &record).await? {
                drafts
                    .insert(id, Arc::new(Draft::of(DraftOrigin { key: source, live_set: base.state.live_set, entry })));
            }
        }
        let Self { versions, held, yielded, unpublished, .. } = self;
        Ok(CommitOutcome { versions, drafts, held, yielded, unpublished, retained: BTreeSet::new() })
    }
}

/// Whether an error affects only one file, so that the other changes can still be committed.
fn concerns_one_file(error: &SessionError) -> bool {
    is_loss(error) || matches!(error, SessionError::Source(_))
}

/// Returns the keys of the puts that are impossible while the vault has a file at `key`: a file that replaces one of
/// its parent folders, and everything inside a folder that replaces the file.
fn clashing_puts<'f>(frozen: &'f FrozenChanges, key: &Bytes) -> Vec<&'f Bytes> {
    let above =
        (0..key.len()).filter(|end| key[*end] == b'/').filter_map(|end| frozen.changes.get_key_value(&key[..end]));
    let folder = Bytes::from([&key[..], b"/"].concat());
    let below = frozen.changes.range(folder.clone()..).take_while(|(other, _)| other.starts_with(&folder));
    above.chain(below).filter(|(_, change)| change.draft.is_some()).map(|(key, _)| key).collect()
}

impl CommitBuilder<'_> {
    /// Whether `entry`, the vault's file at `key`, was written by another device after `change` began.
    fn is_foreign(&self, key: &Bytes, change: &StagedChange, entry: &Entry) -> bool {
        let version = ContentVersion::of(entry);
        entry.kind != EntryKind::Dir && Some(version) != change.base_version && !self.frozen.has_sent(key, version)
    }

    /// Searches the vault, in one pass, for all origins whose chunks a prune has moved.
    async fn find_origins(&mut self, search: &ChunkSearch) -> Result<(), SessionError> {
        let mut moved = Vec::new();
        for (key, change) in &self.frozen.changes {
            for draft in change.drafts() {
                // An error can be ignored here, because `plan_step` gets it again.
                if matches!(self.live_entry(key, &draft.origin).await, Ok(None)) && draft.needs_origin() {
                    moved.push(&draft.origin.entry);
                }
            }
        }
        if !moved.is_empty() {
            self.found = search.find(self.session, self.writer.base(), &moved).await?;
        }
        Ok(())
    }

    /// Uploads the data, and returns the steps of the changes that are not held.
    async fn plan_steps(&mut self) -> Result<BTreeMap<Bytes, CommitStep>, UploadError> {
        let frozen = self.frozen;
        let unfinished = self.unfinished_groups();
        let members = unfinished.iter().flat_map(|group| group.members_in(&frozen.changes));
        self.hold(members.map(|(key, _)| key).collect());
        let mut steps = BTreeMap::new();
        for (key, change) in &frozen.changes {
            if self.commit.held.contains(key) {
                continue;
            }
            match self.plan_step(key, change).await {
                Ok(Some(step)) => _ = steps.insert(key.clone(), step),
                Ok(None) => _ = self.commit.failed.insert(key.clone()),
                Err(error) => self.record_failure(key, change.draft.as_deref(), error).await?,
            }
        }
        self.hold(frozen.changes.keys().filter(|key| self.commit.failed.contains(*key)).collect());
        steps.retain(|key, _| !self.commit.held.contains(key));
        self.commit.zeroed.retain(|(key, _)| steps.contains_key(key));
        Ok(steps)
    }

    /// Holds the changes at `keys`, and all changes that depend on them.
    fn hold(&mut self, keys: Vec<&Bytes>) {
        let frozen = self.frozen;
        let mut pending = keys;
        let mut held_groups = HashSet::new();
        while let Some(key) = pending.pop() {
            if !self.commit.held.insert(key.clone()) {
                continue;
            }
            // Also hold the puts that need this name, the rest of the file group, and the change at a renamed file's
            // old name.
            pending.extend(clashing_puts(frozen, key));
            if let Some(group) = FileGroup::of(key).filter(|group| self.groups.contains_key(group))
                && held_groups.insert(group.clone())
            {
                pending.extend(group.members_in(&frozen.changes).into_iter().map(|(member, _)| member));
            }
            if let Some(draft) = &frozen.changes[key].draft
                && let Some((source, _)) = frozen.changes.get_key_value(&self.before.shown_key(&draft.origin.key))
            {
                pending.push(source);
            }
        }
    }

    /// Records that a draft cannot be stored. Returns the error if it affects more than this file.
    async fn record_failure(
        &mut self,
        key: &Bytes,
        draft: Option<&Draft>,
        error: SessionError,
    ) -> Result<(), UploadError> {
        if !concerns_one_file(&error) {
            return Err(error.into());
        }
        if self.commit.first_error.is_none() {
            self.commit.first_error = Some(self.explain(key, draft, error).await);
        }
        self.commit.failed.insert(key.clone());
        Ok(())
    }

    /// Chooses the `UploadError` that tells the user why a file cannot be stored.
    async fn explain(&self, key: &Bytes, draft: Option<&Draft>, source: SessionError) -> UploadError {
        let is_pruned = match draft {
            Some(draft) => matches!(self.live_entry(key, &draft.origin).await, Ok(None)),
            None => false,
        };
        // A complete search of the vault has not found the chunks.
        let is_nowhere = self.found.is_complete() && matches!(source, SessionError::Read(ReadError::NotFound { .. }));
        match (human::name(key), source) {
            (path, SessionError::Source(source)) => UploadError::Damaged { path, source },
            (path, _) if is_pruned && (is_nowhere || self.session.cluster().unresponsive_nodes().is_empty()) => {
                UploadError::Pruned { path }
            }
            (path, source) => UploadError::Unreadable { path, source },
        }
    }

    /// Decides what a change does to the vault, and uploads its data. Returns `None` if it is outside the scope.
    async fn plan_step(&mut self, key: &Bytes, change: &StagedChange) -> Result<Option<CommitStep>, SessionError> {
        let outcome = self.outcome_of(key);
        if outcome == Some(GroupOutcome::Theirs) {
            return Ok(Some(CommitStep::KeepTheirs));
        }
        let old = self.before.get(key).await?;
        let was = old.as_ref().map(ContentVersion::of);
        // Conflicts in a file group (`outcome` is set) are handled for the whole group, and not here.
        let foreign = old.clone().filter(|old| outcome.is_none() && self.is_foreign(key, change, old)).map(Box::new);
        let Some(draft) = &change.draft else {
            return Ok(Some(if old.is_some() && foreign.is_none() {
                CommitStep::Remove
            } else {
                CommitStep::KeepTheirs
            }));
        };
        // The mount has changed only the metadata, so the other device's edit wins.
        if foreign.is_some()
            && draft.is_unwritten()
            && change.base_version == Some(ContentVersion::of(&draft.origin.entry))
        {
            return Ok(Some(CommitStep::KeepTheirs));
        }
        let entry = match old {
            // An earlier attempt has already committed this content.
            Some(old) if self.frozen.has_sent_all(key, change, ContentVersion::of(&old)) => Some(old),
            _ => self.upload_content(key, draft, old.as_ref()).await?,
        };
        Ok(entry.map(|entry| {
            let is_new = was != Some(ContentVersion::of(&entry));
            CommitStep::Put { entry: draft.metadata.apply_to(entry), is_new, foreign: foreign.filter(|_| is_new) }
        }))
    }

    /// Uploads a draft's new bytes and returns an entry with its content, or `None` if the scope excludes data. `old`
    /// is the entry that the vault currently has at `key`.
    async fn upload_content(
        &mut self,
        key: &Bytes,
        draft: &Draft,
        old: Option<&Entry>,
    ) -> Result<Option<Entry>, SessionError> {
        let live_entry = self.live_entry(key, &draft.origin).await?;
        if live_entry.is_some() && draft.is_unwritten() {
            return Ok(live_entry);
        }
        if self.scope == UploadScope::NoData {
            return Ok(None);
        }
        let former =
            StoredVersion { entry: live_entry.as_ref().unwrap_or(&draft.origin.entry), is_alive: live_entry.is_some() };
        let mut salvage = SalvageOptions {
            locations: Some(&self.found),
            accepts_loss: self.scope == UploadScope::AcceptLoss,
            lost_bytes: 0,
        };
        let spans = draft.spans(0..draft.size);
        let (size, content) =
            splice::splice_with_salvage(self.writer, &mut salvage, former, spans, old, self.progress).await?;
        if salvage.lost_bytes > 0 {
            self.commit.zeroed.push((key.clone(), salvage.lost_bytes));
        }
        Ok(Some(Entry { size, content, ..former.entry.clone() }))
    }

    /// Applies the removals, each folder after its contents. They precede the puts, as a file may take a folder's name.
    async fn apply_removals(&mut self, steps: &BTreeMap<Bytes, CommitStep>) -> Result<(), SessionError> {
        let mut removed = HashSet::new();
        let frozen = self.frozen;
        for (key, step) in steps.iter().rev().filter(|(key, _)| frozen.changes[*key].draft.is_none()) {
            let is_folder = key.ends_with(b"/");
            // A folder's removal is held while any change inside the folder is held.
            if is_folder && self.commit.held.range(key.clone()..).next().is_some_and(|held| held.starts_with(key)) {
                self.commit.held.insert(key.clone());
                continue;
            }
            if matches!(step, CommitStep::Remove) && (!is_folder || self.becomes_empty(key, &removed).await?) {
                self.writer.remove_entry(storable_key(key)).await?;
                removed.insert(key.clone());
                // For a member of a file group, a retry must be able to recognize the removal as this mount's own.
                if self.outcome_of(key).is_some() {
                    self.commit.new_versions.push((key.clone(), ContentVersion::ABSENT));
                }
            }
            self.commit.versions.insert(key.clone(), None);
        }
        Ok(())
    }

    /// Writes the new entries to the writer, along with any missing parent folders and conflict copies.
    async fn apply_puts(&mut self, steps: BTreeMap<Bytes, CommitStep>) -> Result<(), SessionError> {
        let mut folders = HashSet::new();
        for (key, step) in steps {
            let (entry, is_new, foreign) = match step {
                CommitStep::Put { entry, is_new, foreign } => (entry, is_new, foreign),
                // This is another device's content, so open files and later changes must not be based on it.
                CommitStep::FollowRename(theirs) => {
                    self.put(&key, theirs).await?;
                    continue;
                }
                CommitStep::KeepTheirs | CommitStep::Remove => continue,
            };
            self.commit.versions.insert(key.clone(), Some(ContentVersion::of(&entry)));
            if is_new {
                self.commit.new_versions.push((key.clone(), ContentVersion::of(&entry)));
                self.recreate_parents(&key, &mut folders).await?;
            }
            if let Some(theirs) = foreign {
                let writer = self.writer_of(&key, &theirs).await;
                self.put_conflict_copy(&key, *theirs, writer).await?;
            }
            self.put(&key, entry).await?;
        }
        Ok(())
    }

    /// Whether all of a folder's contents are in `removed`. If not, the folder keeps its entry and thus its mode.
    async fn becomes_empty(&self, folder: &Bytes, removed: &HashSet<Bytes>) -> Result<bool, SessionError> {
        let mut below = self.before.scan(folder);
        loop {
            match below.next().await {
                Ok(Some(found)) if found.key == folder || removed.contains(&found.key) => {}
                Err(error) if !is_loss(&error) => return Err(error),
                next => return Ok(matches!(next, Ok(None))),
            }
        }
    }

    /// Recreates the parent folders of `key` that another device has removed, with their former metadata. `seen` has
    /// the folders that have been checked already.
    async fn recreate_parents(&mut self, key: &Bytes, seen: &mut HashSet<Bytes>) -> Result<(), SessionError> {
        for folder in (1..key.len()).filter(|end| key[end - 1] == b'/').map(|end| key.slice(..end)) {
            if !self.frozen.changes.contains_key(&folder)
                && seen.insert(folder.clone())
                && matches!(self.before.has_name(&folder).await, Ok(false))
            {
                let former = history_lookup::deleted_folder_entry(self.writer, &folder).await;
                self.put(&folder, former.unwrap_or_else(|| Entry { mode: PRIVATE_MODE, ..Entry::dir() })).await?;
            }
        }
        Ok(())
    }

    /// Writes one entry. If a file and a folder collide, the file becomes a conflict copy.
    async fn put(&mut self, key: &Bytes, entry: Entry) -> Result<(), SessionError> {
        let key = storable_key(key);
        match self.writer.put_entry(key.clone(), entry.clone()).await {
            Err(SessionError::WrongKind { .. }) => self.put_colliding(&key, entry).await,
            put => put,
        }
    }

    /// Returns the name of the device that stored an entry.
    async fn writer_of(&mut self, key: &Bytes, entry: &Entry) -> String {
        history_lookup::last_writing_host(self.writer, &self.before.stored_key(key).unwrap_or_default(), entry).await
    }

    /// Returns an entry with the origin's content whose chunks are all in the live set, so that a commit may refer to
    /// them. Returns `None` if a prune may have dropped them, and no search has found them elsewhere.
    async fn live_entry(&self, key: &Bytes, origin: &DraftOrigin) -> Result<Option<Entry>, SessionError> {
        if matches!(origin.entry.content, Content::Inline(_)) {
            return Ok(Some(origin.entry.clone()));
        }
        for key in [Some(origin.key.clone()), self.before.stored_key(key)].into_iter().flatten() {
            if let Some(entry) = self.before.stored.get(&key).await?
                && ContentVersion::of(&entry) == ContentVersion::of(&origin.entry)
            {
                return Ok(Some(entry));
            }
        }
        let is_unpruned = origin.live_set.is_some() && origin.live_set == self.writer.base().live_set;
        Ok(if is_unpruned { Some(origin.entry.clone()) } else { self.found.entry(&origin.entry) })
    }

    /// Stores an entry that collides with a file at a parent's path, or with a folder at its own path.
    async fn put_colliding(&mut self, key: &Bytes, entry: Entry) -> Result<(), SessionError> {
        if self.displace_file_above(key).await? {
            self.writer.put_entry(key.clone(), entry).await
        } else {
            self.put_conflict_copy(key, entry, self.session.host().into()).await
        }
    }

    /// Turns a file at the path of one of `key`'s parent folders into a conflict copy. Returns whether there was one.
    async fn displace_file_above(&mut self, key: &Bytes) -> Result<bool, SessionError> {
        for above in (0..key.len()).filter(|end| key[*end] == b'/').map(|end| key.slice(..end)) {
            if let Some(file) = self.writer.get(&above).await? {
                self.writer.remove_entry(above.clone()).await?;
                let writer = self.writer_of(&above, &file).await;
                self.put_conflict_copy(&above, file, writer).await?;
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Stores `entry`, which `device` wrote, as a conflict copy of `path`.
    async fn put_conflict_copy(&mut self, path: &Bytes, entry: Entry, device: String) -> Result<(), SessionError> {
        let side = MergeSide { files: None, device, time_ms: self.session.now_ms() };
        let mut number = 0;
        loop {
            number += 1;
            let copy = copy_name(path, &entry, &side, number);
            let is_taken = self.frozen.changes.contains_key(&copy)
                || self.writer.get(&copy).await?.is_some()
                || self.before.has_name(&copy).await?;
            if !is_taken {
                self.commit.conflicts.push(Conflict { path: path.clone(), copy: copy.clone() });
                return self.writer.put_entry(storable_key(&copy), entry).await;
            }
        }
    }
}
