//! The *overlay* merges a mount's *staged* (uncommitted) changes with the *base*, a committed state of the vault, into
//! one ordered map. It maps *keys* (paths; a folder's ends in `/`) to *drafts* (files as the mount shows them).
//!
//! At each key, a staged change hides the base's entry. So does a *retained* file, the old version of an open database
//! that is kept in memory (see `databases`). Staged folder renames (*moves*) change the keys at which the base's
//! entries appear. The overlay has no inodes; the `View` adds those.
//!
//! An operation returns an `Interruption` if it needs a *tree node* (a page of the base) that is not loaded or is lost.

mod empty_ranges;
mod moves;

use std::collections::BTreeMap;
use std::io;
use std::ops::Bound::{Included, Unbounded};
use std::sync::Arc;

use bytes::Bytes;

pub(super) use self::empty_ranges::EmptyRanges;
use self::moves::{AppliedMoves, SeekResult};
use super::base::{BaseState, Interruption, SNAPSHOTS, TreeNodes, next_key};
use super::{KeyedDraft, stat};
use crate::vault::entry::{Entry, EntryKind};
use crate::vault::path;
use crate::vault::tree::EntryDetail;
use crate::volume::staging::{ContentVersion, Draft, DraftOrigin, StagedChange, StagedPut, Staging};

/// The name of the folder of snapshots. A file of the vault with this name hides that folder.
const SNAPSHOTS_NAME: &[u8] = b".snapshots";

/// An entry that a scan has found. A plain listing needs no draft, so a stored entry's is only built on demand.
#[expect(clippy::large_enum_variant, reason = "it is never stored, and a box would cost what it saves")]
pub(super) enum ScanItem {
    Staged(Arc<Draft>),
    Stored(DraftOrigin),
}

impl ScanItem {
    pub(super) fn kind(&self) -> EntryKind {
        match self {
            Self::Staged(draft) => draft.kind(),
            Self::Stored(origin) => origin.entry.kind,
        }
    }

    pub(super) fn into_draft(self) -> Arc<Draft> {
        match self {
            Self::Staged(draft) => draft,
            Self::Stored(origin) => Arc::new(Draft::of(origin)),
        }
    }
}

/// Returns the draft of a folder that has no entry of its own.
pub(super) fn implied_folder() -> Arc<Draft> {
    Arc::new(Draft::new(Entry::dir()))
}

/// The files of a mount, by key.
pub(in crate::volume) struct Overlay {
    pub(in crate::volume) base: Arc<BaseState>,
    /// `None` in a read-only mount.
    pub(in crate::volume) staging: Option<Staging>,
    /// The tree nodes that have been fetched for the running operation.
    pub(in crate::volume) nodes: TreeNodes,
    /// The time of the running operation, in nanoseconds since 1970.
    pub(in crate::volume) now_ns: i64,
    /// The members of open databases that hide the base. No member of these groups is staged.
    pub(super) retained: BTreeMap<Bytes, StagedPut>,
    /// A cache of the key ranges in which nothing is visible.
    pub(super) empty_ranges: EmptyRanges,
    moves: AppliedMoves,
}

impl Overlay {
    pub(super) fn new(base: BaseState, staging: Option<Staging>) -> Self {
        let first_move = staging.as_ref().map_or(0, |staging| staging.first_move_missing_in(&base.state));
        Self {
            base: Arc::new(base),
            staging,
            nodes: TreeNodes::default(),
            now_ns: 0,
            retained: BTreeMap::new(),
            empty_ranges: EmptyRanges::default(),
            moves: AppliedMoves::starting_at(first_move),
        }
    }

    /// Discards what was derived from the staged changes, because a commit is about to drop some of them.
    pub(super) fn reset_caches(&mut self) {
        self.moves = AppliedMoves::default();
        self.empty_ranges = EmptyRanges::default();
    }

    pub(in crate::volume) fn changes(&self) -> &BTreeMap<Bytes, StagedChange> {
        static NONE: BTreeMap<Bytes, StagedChange> = BTreeMap::new();
        self.staging.as_ref().map_or(&NONE, Staging::changes)
    }

    pub(super) fn now_ms(&self) -> u64 {
        self.now_ns.max(0) as u64 / 1_000_000
    }

    /// Returns the first draft below `folder` whose key is at least `from`.
    pub(in crate::volume) fn first_draft(
        &mut self,
        folder: &[u8],
        from: Bytes,
    ) -> Result<Option<KeyedDraft>, Interruption> {
        Ok(self.seek(folder, from, EntryDetail::Whole)?.map(|(key, met)| (key, met.into_draft())))
    }

    /// Returns the first staged or retained key at or after `from`, with its draft (`None` for a removal).
    fn first_local(&self, from: &[u8]) -> Option<(&Bytes, Option<&Arc<Draft>>)> {
        let range = (Included(from), Unbounded);
        let staged = self.changes().range::<[u8], _>(range).next().map(|(key, change)| (key, change.visible_draft()));
        let retained = self.retained.range::<[u8], _>(range).next().map(|(key, member)| (key, member.draft.as_ref()));
        staged.into_iter().chain(retained).min_by_key(|(key, _)| *key)
    }

    /// Returns the first visible entry below `folder` whose key is at least `start`.
    pub(super) fn seek(
        &mut self,
        folder: &[u8],
        start: Bytes,
        detail: EntryDetail,
    ) -> Result<Option<(Bytes, ScanItem)>, Interruption> {
        let mut from = start.clone();
        let met = self.skip_removed(folder, &mut from, detail);
        self.empty_ranges.insert(start..from);
        met
    }

    /// Advances `from` past staged removals, to the next visible entry.
    fn skip_removed(
        &mut self,
        folder: &[u8],
        from: &mut Bytes,
        detail: EntryDetail,
    ) -> Result<Option<(Bytes, ScanItem)>, Interruption> {
        while from.starts_with(folder) {
            if let Some(end) = self.empty_ranges.end_of(from) {
                *from = end.clone();
                continue;
            }
            let staged = self.first_local(from).map(|(key, draft)| (key.clone(), draft.cloned().map(ScanItem::Staged)));
            let stored = match &staged {
                Some((key, _)) if key == from => SeekResult::Nothing,
                _ => self.seek_stored(from, detail)?,
            };
            // Take whichever comes first. At equal keys, the local change wins. `met` is `None` for a removal.
            let (key, met) = match (stored, staged) {
                (SeekResult::At(key, _) | SeekResult::NothingBefore(key), Some(staged)) if staged.0 <= key => staged,
                (SeekResult::At(key, origin), _) => (key, Some(ScanItem::Stored(origin))),
                (SeekResult::NothingBefore(key), _) => {
                    *from = key;
                    continue;
                }
                (SeekResult::Nothing, Some(staged)) => staged,
                (SeekResult::Nothing, None) => break,
            };
            match met {
                _ if !key.starts_with(folder) => break,
                Some(met) => return Ok(Some((key, met))),
                None => *from = next_key(&key),
            }
        }
        Ok(None)
    }

    /// Returns the entry that the base stores at exactly this key, ignoring staged moves.
    pub(in crate::volume) fn base_entry(&mut self, key: &[u8]) -> Result<Option<DraftOrigin>, Interruption> {
        Ok(self.base.seek(&mut self.nodes, key, EntryDetail::Whole)?.filter(|origin| origin.key == key))
    }

    /// Returns the draft at a key. A folder exists if it has an entry, or contains anything readable.
    pub(super) fn draft_at(&mut self, key: &Bytes) -> Result<Option<Arc<Draft>>, Interruption> {
        if !key.ends_with(b"/") {
            return match self.first_local(key) {
                Some((found, draft)) if found == key => Ok(draft.cloned()),
                _ => Ok(self.stored_at(key)?.map(|origin| Arc::new(Draft::of(origin)))),
            };
        }
        let mut from = key.clone();
        loop {
            match self.first_draft(key, from.clone()) {
                Ok(Some((found, draft))) if found == key && draft.version == ContentVersion::FOLDER => {
                    return Ok(Some(draft));
                }
                // Nothing readable was found after skipping a lost tree node, so it is unknown whether the folder
                // exists.
                Ok(None) if from != key => return Err(Interruption::LostTreeNode(None)),
                Ok(None) if key != SNAPSHOTS => return Ok(None),
                Ok(_) => return Ok(Some(implied_folder())),
                Err(Interruption::LostTreeNode(Some(next))) if next.starts_with(key) => from = next,
                Err(stop) => return Err(stop),
            }
        }
    }

    /// Whether a draft is staged at a key or, for a folder, below it.
    pub(super) fn has_staged(&self, key: &Bytes) -> bool {
        self.staging.as_ref().is_some_and(|staging| staging.has_draft_at_or_below(key))
    }

    /// Looks up a name in a folder. The result is a file or a subfolder.
    pub(super) fn find(&mut self, folder: &[u8], name: &[u8]) -> Result<Option<KeyedDraft>, Interruption> {
        let file = Bytes::from([folder, name].concat());
        // Try the file first, unless this mount has staged a folder of that name.
        let mut keys = [path::dir_of(&file), file];
        if !self.has_staged(&keys[0]) {
            keys.reverse();
        }
        let mut lost = None;
        for key in keys {
            match self.draft_at(&key) {
                Ok(Some(draft)) if stat::visible_kind(draft.kind()).is_some() => return Ok(Some((key, draft))),
                Ok(_) => {}
                Err(stop @ Interruption::LostTreeNode(_)) => lost = Some(stop),
                Err(stop) => return Err(stop),
            }
        }
        if folder.is_empty() && name == SNAPSHOTS_NAME {
            return Ok(Some((SNAPSHOTS.into(), implied_folder())));
        }
        lost.map_or(Ok(None), Err)
    }

    /// Stages entries unchanged, so that a new base does not replace them.
    pub(in crate::volume) fn pin(&mut self, pins: Vec<StagedPut>, now_ms: u64) -> io::Result<()> {
        if !pins.is_empty() {
            self.empty_ranges = EmptyRanges::default();
        }
        self.staging.as_mut().map_or(Ok(()), |staging| staging.pin(pins, now_ms))
    }

    /// Replaces the base. The caller must first have passed the entries that the new base must not replace to `pin`.
    pub(in crate::volume) fn set_base(&mut self, base: BaseState) {
        let mut first_move = 0;
        if let Some(staging) = &mut self.staging {
            staging.set_base(base.state.encoded_heads());
            first_move = staging.first_move_missing_in(&base.state);
        }
        if base.state.files_id() != self.base.state.files_id() || first_move != self.moves.first {
            self.moves = AppliedMoves::starting_at(first_move);
            self.empty_ranges = EmptyRanges::default();
        }
        self.base = Arc::new(base);
    }
}
