//! Decides where the new snapshot gets a file's content from.
//!
//! It finds the file's last stored version, also after a move, and lets `recheck` compare the two. If the local file is
//! *damaged* (changed without a write), the snapshot keeps the stored version. If it is *altered* (either edited or
//! damaged), the new content is stored, and the entry is marked so that retention keeps the earlier version too.

use super::{BackupPass, QueuedChange};
use crate::archive::backup::recheck::RecheckResult;
use crate::archive::backup::stat::has_same_size_and_mtime;
use crate::archive::walk::WalkEntry;
use crate::os::FileMetadata;
use crate::session::write::dedup;
use crate::session::{Reader, Writer};
use crate::vault::attributes::Provenance;
use crate::vault::entry::Entry;
use crate::vault::gaps::GapKind;

/// Where the new snapshot gets a file's bytes from.
pub(super) enum ContentSource {
    /// The metadata decides, as usual.
    Undecided,
    /// This stored entry has the same content.
    Stored(Entry),
    /// The file must be read, whatever its metadata says.
    Disk,
    /// The file is damaged, and the snapshot keeps its intact version. The caller has nothing left to do.
    IntactVersion,
}

/// A file's entry under its former path, and the result of comparing the file with it.
struct MovedFile {
    stored: Entry,
    finding: RecheckResult,
}

impl BackupPass<'_> {
    /// Decides where a file's content comes from. `old` is its entry in the `parent`, the last snapshot of the same
    /// paths. For an altered file, this also sets `found.provenance.altered_ns`, which is the mark in the new entry.
    pub(super) async fn choose_content_source(
        &mut self,
        writer: &mut Writer,
        parent: &Reader,
        found: &mut WalkEntry,
        old: Option<&Entry>,
    ) -> ContentSource {
        if !found.metadata.is_file() {
            return ContentSource::Undecided;
        }
        // Find the last stored version: in the parent, in a backup of other paths, or under a former path.
        let other = match old {
            Some(old) if has_same_size_and_mtime(old, found) => None,
            _ => Box::pin(self.version_elsewhere(parent, found, old.is_some())).await,
        };
        let last = other.as_ref().map(|(reader, entry)| (reader, entry)).or(old.map(|old| (parent, old)));
        let mut moved = None;
        if last.is_none_or(|(_, stored)| !has_same_size_and_mtime(stored, found)) {
            moved = Box::pin(self.follow_move(found)).await;
        }
        if let Some(MovedFile { stored, finding }) = moved {
            if finding == RecheckResult::Altered && self.recorder.record_remark(GapKind::Altered, &found.path) {
                found.provenance.altered_ns = Some(found.metadata.mtime_ns());
            }
            return self.content_source(found, finding, &stored, Some(stored.clone()));
        }

        let Some((reader, stored)) = last else { return ContentSource::Undecided };
        let finding = if has_same_size_and_mtime(stored, found) && dedup::needs_lost_data(writer, stored).await {
            Box::pin(self.rechecks.examine_lost(reader, found, stored)).await
        } else {
            self.rechecks.examine(reader, found, stored).await
        };
        // The mark is inherited from earlier versions, until the user accepts the file.
        let altered_ns = match finding {
            RecheckResult::Altered => Some(found.metadata.mtime_ns()),
            _ => [stored].into_iter().chain(old).find_map(|entry| Provenance::of(entry).altered_ns),
        };
        let altered_ns = found.provenance.altered_ns.or(altered_ns);
        let is_remarked = altered_ns.is_some() && self.recorder.record_remark(GapKind::Altered, &found.path);
        found.provenance.altered_ns = if is_remarked { altered_ns } else { None };
        self.content_source(found, finding, stored, other.as_ref().map(|(_, entry)| entry.clone()))
    }

    /// Acts on the result of a comparison. `stand_in` is the `stored` version, or `None` if the draft already has that
    /// version at the file's path.
    fn content_source(
        &mut self,
        found: &WalkEntry,
        finding: RecheckResult,
        stored: &Entry,
        stand_in: Option<Entry>,
    ) -> ContentSource {
        match finding {
            RecheckResult::Same if !self.backup.options.reread => ContentSource::Stored(stored.clone()),
            RecheckResult::Inconclusive | RecheckResult::Same => ContentSource::Undecided,
            // `record_damaged` records the gap. It returns false if the user has accepted the damaged file.
            RecheckResult::Damaged if self.recorder.record_damaged(found) => {
                self.queue.extend(stand_in.map(|entry| QueuedChange::Done(found.key.clone().into(), Some(entry))));
                ContentSource::IntactVersion
            }
            RecheckResult::Damaged | RecheckResult::Altered | RecheckResult::Edited => ContentSource::Disk,
        }
    }

    /// Compares a file with the version that an earlier backup has under another path.
    async fn follow_move(&mut self, found: &WalkEntry) -> Option<MovedFile> {
        let (reader, stored) = self.related.find_moved(found, self.backup.session.now_ms()).await?;
        let finding = self.rechecks.examine_moved(&reader, found, &stored).await?;
        Some(MovedFile { stored, finding })
    }

    /// Returns the file's version in a backup of other paths, or the intact version of a damaged file that has moved.
    async fn version_elsewhere(
        &mut self,
        parent: &Reader,
        found: &WalkEntry,
        is_in_parent: bool,
    ) -> Option<(Reader, Entry)> {
        if let Some((reader, entry)) = self.related.newest(&found.key, is_in_parent).await {
            return Some((reader.clone(), entry));
        }
        for former in self.rechecks.former_keys(found) {
            for reader in [parent].into_iter().chain(self.related.last()) {
                if let Ok(Some(intact)) = reader.get(former.as_bytes()).await
                    && self.rechecks.has_moved(&former, reader, &intact, found).await
                {
                    return Some((reader.clone(), intact));
                }
            }
        }
        None
    }
}
