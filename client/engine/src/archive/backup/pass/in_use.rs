//! Stores files that a program is writing: files that changed while they were read, and SQLite databases.
//!
//! Both are uploaded from a consistent local copy (`frozen` in the code). A database and its journals (the `-wal` and
//! `-journal` files, "logs" in the code) are valid only together, so they are stored as a *group*: either all of them
//! get new entries, or none. Any other file is a group of one.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use super::{BackupPass, SnapshotInProgress};
use crate::archive::backup::stable_copy::{CopyKind, FileCopy, StableCopies, is_missing_or_empty, make_stable_copies};
use crate::archive::backup::stat::is_unmodified;
use crate::archive::databases;
use crate::archive::local::{BoundedReader, open};
use crate::archive::report::Event;
use crate::archive::walk::WalkEntry;
use crate::file_group::JOURNAL_SUFFIXES;
use crate::os::FileMetadata;
use crate::os::metadata::{Stat, lstat};
use crate::session::write::dedup;
use crate::session::{PackedFile, Reader, SessionError, Writer};
use crate::vault::attributes::Attributes;
use crate::vault::entry::{Entry, EntryKind};
use crate::vault::gaps::GapKind;

/// The total time that one backup may spend on copying files that never stop changing.
const UNSTABLE_COPY_TIME_LIMIT: Duration = Duration::from_secs(600);

/// One file of a group. A journal need not exist, in which case `found` has the database's metadata.
struct GroupMember {
    found: WalkEntry,
    /// The file's entry in the parent snapshot, which is the last backup of the same paths.
    old: Option<Entry>,
}

/// Returns whether the word "log" or "logs" is part of a path.
fn is_named_log(key: &[u8]) -> bool {
    let mut words = key.split(|byte| b"/._-".contains(byte));
    words.any(|word| word.eq_ignore_ascii_case(b"log") || word.eq_ignore_ascii_case(b"logs"))
}

/// Returns the current metadata of a path, if it is a regular file.
fn current_metadata(found: &WalkEntry) -> Option<Stat> {
    lstat(found.read_path()).ok().filter(|metadata| metadata.is_file())
}

/// Builds a regular file's entry with only its mode and modification time.
fn bare_entry(WalkEntry { metadata, .. }: &WalkEntry) -> Entry {
    Entry {
        mode: metadata.mode() & 0o7777,
        mtime_ns: metadata.mtime_ns(),
        ..Entry::inline(EntryKind::File, Bytes::new())
    }
}

impl BackupPass<'_> {
    /// Stores a file together with its journals, if it is a database that has changed. `is_stored` means that the vault
    /// already has the main file's content.
    ///
    /// Returns false if the caller must treat it as an ordinary file. The journals are recorded in `handled_journals`,
    /// so that the walk skips them.
    pub(super) async fn store_database(
        &mut self,
        (writer, work, parent): (&mut Writer, &mut SnapshotInProgress, &Reader),
        (found, old): (&WalkEntry, Option<&Entry>),
        is_stored: bool,
    ) -> Result<bool, SessionError> {
        let mut members = vec![GroupMember { found: found.clone(), old: old.cloned() }];
        let mut has_logs = false;
        let mut are_logs_stored = true;
        for log in JOURNAL_SUFFIXES {
            let mut found = found.with_suffix(log);
            // A database is invalid without its journal, so a pattern excludes only a file that merely has such a name.
            let is_excluded = self.backup.source.filter.patterns.matches(&found.key);
            if is_excluded && !is_missing_or_empty(found.read_path()) && !databases::is_log(found.read_path()) {
                return Ok(false);
            }
            let old = parent.get(&found.key).await?;
            let metadata = current_metadata(&found);
            let exists = metadata.is_some();
            if let Some(metadata) = metadata {
                found.metadata = metadata;
            }
            are_logs_stored &= match &old {
                Some(old) => exists && self.is_entry_current(old, &found) && !dedup::needs_lost_data(writer, old).await,
                None => !exists,
            };
            has_logs |= exists || old.is_some();
            members.push(GroupMember { found, old });
        }

        // The group needs no special handling if nothing in it has changed, or if the file is not a database.
        let is_skipped =
            (is_stored && are_logs_stored) || !(has_logs || databases::has_sqlite_header(found.read_path()));
        for GroupMember { found, old } in &members[1..] {
            // `stays` keeps the journal's entry from being removed as deleted if the walk does not find the file.
            let stays = !is_skipped || old.is_some();
            self.handled_journals.insert(found.key.clone().into(), stays);
            self.recorder.stats.unchanged += u64::from(is_skipped && stays);
        }
        if is_skipped {
            return Ok(false);
        }

        for member in members.iter().filter(|member| current_metadata(&member.found).is_some()) {
            if !self.fits(&member.found, writer, parent).await? {
                self.recorder.record_no_space(found);
                return Ok(true);
            }
        }
        self.drain(writer, work, 0).await?;
        let frozen = self.copy_group(&members, CopyKind::Database).await?;
        self.store_together(writer, work, members, frozen).await?;
        Ok(true)
    }

    /// Stores a file that changed while it was being uploaded. It is uploaded again from a consistent copy. Once
    /// `UNSTABLE_COPY_TIME_LIMIT` is used up, the `entry` and `content` of the first upload are stored instead, and
    /// marked as possibly inconsistent.
    pub(super) async fn store_changing_file(
        &mut self,
        (writer, work): (&mut Writer, &mut SnapshotInProgress),
        (found, old): (WalkEntry, Option<Entry>),
        (mut entry, content): (Entry, PackedFile),
    ) -> Result<(), SessionError> {
        let members = vec![GroupMember { found, old }];
        let GroupMember { found, old } = &members[0];
        let started_at = Instant::now();
        // A file that is shorter than its last version is being rewritten, unless it is a log that was rotated.
        let may_be_log = old.as_ref().is_none_or(|old| old.size <= found.size()) || is_named_log(&found.key);
        let has_grown = may_be_log && current_metadata(found).is_some_and(|now| now.len() > found.size());
        if self.unstable_copy_time < UNSTABLE_COPY_TIME_LIMIT {
            let frozen = self.copy_group(&members, if has_grown { CopyKind::Log } else { CopyKind::Ordinary }).await?;
            if frozen.as_ref().is_some_and(|frozen| !frozen.is_consistent) {
                self.unstable_copy_time += started_at.elapsed();
            }
            return self.store_together(writer, work, members, frozen).await;
        }
        self.mark_changed_while_read(found, old.as_ref(), &mut entry);
        self.add_file(writer, work, (found.key.clone().into(), old.is_some()), entry, content).await
    }

    /// Makes local copies of the members. Returns `None` if that is not possible, for example on a full disk.
    async fn copy_group(
        &self,
        members: &[GroupMember],
        nature: CopyKind,
    ) -> Result<Option<StableCopies>, SessionError> {
        let paths = members.iter().map(|member| member.found.read_path().into()).collect();
        make_stable_copies(self.backup.session, paths, nature, &self.backup.stop).await
    }

    /// Stores all of the files, or none. If no copies could be made, it reads the original files.
    async fn store_together(
        &mut self,
        writer: &mut Writer,
        work: &mut SnapshotInProgress,
        mut members: Vec<GroupMember>,
        frozen: Option<StableCopies>,
    ) -> Result<(), SessionError> {
        let is_sound = frozen.as_ref().map(|frozen| frozen.is_consistent);
        let from_copy = |mut copy: FileCopy| copy.metadata.take().map(|metadata| (metadata, copy.open()));
        let from_file = |GroupMember { found, .. }: &GroupMember| {
            current_metadata(found).map(|metadata| (metadata, open(found.read_path())))
        };
        let sources: Vec<Option<(Stat, io::Result<BoundedReader>)>> = match frozen {
            Some(frozen) => frozen.copies.into_iter().map(from_copy).collect(),
            None => members.iter().map(from_file).collect(),
        };

        // Upload each member. `None` stands for one that does not exist.
        let mut stored = Vec::new();
        for (GroupMember { found, old }, source) in members.iter_mut().zip(sources) {
            let Some((metadata, file)) = source else {
                stored.push(None);
                continue;
            };
            found.metadata = metadata;
            // A journal that its program has deleted meanwhile has no attributes to read.
            let entry = self.build_entry(found).unwrap_or_else(|_| bare_entry(found));
            let source = match file {
                Ok(file) => self.prepare(writer, file, found),
                // An empty journal that cannot be opened counts as absent.
                Err(_) if found.size() == 0 && !stored.is_empty() => {
                    stored.push(None);
                    continue;
                }
                Err(error) => {
                    self.recorder.record_unreadable(&members[0].found, error, members[0].old.as_ref());
                    return Ok(());
                }
            };
            let Some(content) = self.upload_or_record_gap(writer, work, (found, old.as_ref()), source).await? else {
                return Ok(());
            };
            stored.push(Some((entry, content)));
        }

        // If the originals were read, the upload is consistent only if none of them has changed meanwhile.
        let is_unchanged = |(GroupMember { found, .. }, stored): (&GroupMember, &Option<_>)| match stored {
            Some(_) => is_unmodified(found.read_path(), &found.metadata),
            None => current_metadata(found).is_none_or(|metadata| metadata.len() == 0),
        };
        if !is_sound.unwrap_or_else(|| members.iter().zip(&stored).all(is_unchanged))
            && let Some(Some((entry, _))) = stored.first_mut()
        {
            self.mark_changed_while_read(&members[0].found, members[0].old.as_ref(), entry);
        }

        for (GroupMember { found, old }, stored) in members.into_iter().zip(stored) {
            let key = Bytes::from(found.key);
            match stored {
                Some((entry, content)) => self.add_file(writer, work, (key, old.is_some()), entry, content).await?,
                None if old.is_some_and(|old| old.kind == EntryKind::File) => {
                    self.recorder.stats.gone += 1;
                    writer.set_in_draft(&mut work.draft, key, None).await?;
                }
                None => {}
            }
        }
        Ok(())
    }

    /// Marks an entry as possibly inconsistent, and records the gap.
    fn mark_changed_while_read(&mut self, found: &WalkEntry, old: Option<&Entry>, entry: &mut Entry) {
        let has_consistent_version = old.is_some_and(|old| Attributes::changed_while_read(old).unwrap_or(true));
        Attributes::mark_changed_while_read(entry, has_consistent_version);
        if self.recorder.record_gap(GapKind::Changed, &found.path, found.size(), has_consistent_version) {
            self.recorder.stats.left_out += 1;
            self.reporter.report(Event::ChangedWhileRead(&found.path));
        }
    }
}
