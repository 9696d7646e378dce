//! Stores files that a program is writing: files that changed while they were read, and SQLite databases.
//!
//! Both are uploaded from a consistent local copy. A database and its *journals* (the `-wal` and `-journal` files) are
//! valid only together, so they are stored as a *group*: either all of them get new entries, or none. Any other file is
//! a group of one. A group's files are its *members*. The new snapshot is a *draft* that starts as a copy of the
//! *parent*, the last snapshot of the same paths. A file that cannot be stored consistently is recorded as a gap.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use super::entries::build_entry;
use super::gaps::StandIn;
use super::{BackupPass, JournalEntry, SnapshotInProgress, UploadedFile};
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
use crate::session::{Reader, SessionError, Writer};
use crate::vault::attributes::Attributes;
use crate::vault::entry::{Entry, EntryKind};
use crate::vault::gaps::GapKind;

/// The total time that one backup may spend on copying files that never stop changing.
const FAILED_COPY_TIME_LIMIT: Duration = Duration::from_secs(600);

/// One file of a group. The first member is the main file, and any others are its journals.
struct GroupMember {
    /// For a journal that does not exist, only the path is meaningful.
    file: WalkEntry,
    /// The file's entry in the parent.
    old_entry: Option<Entry>,
}

/// A possible database with its journals.
struct DatabaseGroup {
    members: Vec<GroupMember>,
    /// A journal exists on the disk or in the parent.
    has_journals: bool,
    /// The parent has all journals exactly as they are on the disk.
    are_journals_stored: bool,
}

impl DatabaseGroup {
    /// Returns the members other than the database itself.
    fn journals(&self) -> &[GroupMember] {
        &self.members[1..]
    }
}

/// The result of uploading a group.
enum GroupUpload {
    /// There is one element for each member, which is `None` if the member does not exist.
    Complete(Vec<Option<UploadedFile>>),
    /// A member could not be uploaded, and the reason has been recorded.
    Failed,
}

/// What `store_database` has done with a file.
#[derive(PartialEq, Eq)]
pub(super) enum DatabaseOutcome {
    /// The file was stored with its journals, or a gap was recorded.
    Handled,
    /// The file is no database, or nothing in its group has changed. The caller treats it as any other file.
    Ordinary,
}

/// An existing member of a group, or its local copy, as opened for the upload.
struct OpenedMember {
    metadata: Stat,
    reader: io::Result<BoundedReader>,
}

/// Returns whether the word "log" or "logs" is part of a path.
fn is_named_log(key: &[u8]) -> bool {
    let mut words = key.split(|byte| b"/._-".contains(byte));
    words.any(|word| word.eq_ignore_ascii_case(b"log") || word.eq_ignore_ascii_case(b"logs"))
}

/// Returns the current metadata of a path, if it is a regular file.
fn current_metadata(file: &WalkEntry) -> Option<Stat> {
    lstat(file.read_path()).ok().filter(|metadata| metadata.is_file())
}

/// Builds a regular file's entry with only its mode and modification time.
fn bare_entry(WalkEntry { metadata, .. }: &WalkEntry) -> Entry {
    Entry {
        mode: metadata.mode() & 0o7777,
        mtime_ns: metadata.mtime_ns(),
        ..Entry::inline(EntryKind::File, Bytes::new())
    }
}

/// Stores a file together with its journals, if it is a database that has changed. A file counts as a database if it
/// has SQLite's header, or has a file with a journal's name beside it on the disk or in the parent. `is_content_new`
/// means that the vault lacks the file's current content.
pub(super) async fn store_database(
    pass: &mut BackupPass<'_>,
    writer: &mut Writer,
    snapshot: &mut SnapshotInProgress,
    parent: &Reader,
    file: &WalkEntry,
    old_entry: Option<&Entry>,
    is_content_new: bool,
) -> Result<DatabaseOutcome, SessionError> {
    let Some(group) = find_journals(pass, writer, parent, file, old_entry).await? else {
        return Ok(DatabaseOutcome::Ordinary);
    };
    let has_changed = is_content_new || !group.are_journals_stored;
    let must_store_group = has_changed && (group.has_journals || databases::has_sqlite_header(file.read_path()));
    mark_journals_handled(pass, &group, must_store_group);
    if !must_store_group {
        return Ok(DatabaseOutcome::Ordinary);
    }

    for member in &group.members {
        let exists = current_metadata(&member.file).is_some();
        if exists && !pass.try_reserve_space(&member.file, writer, parent).await? {
            pass.recorder.record_no_space(file);
            return Ok(DatabaseOutcome::Handled);
        }
    }
    // Changes reach the draft in the order of their keys, so apply the queued ones first.
    pass.flush_queue(writer, snapshot).await?;
    let copies = copy_group(pass, &group.members, CopyKind::Database).await?;
    store_group(pass, writer, snapshot, group.members, copies).await?;
    Ok(DatabaseOutcome::Handled)
}

/// Makes the walk skip the group's journals, and keeps their entries from counting as deleted:
///
/// - If the group will be stored, `store_group` sets or removes the entries of all its journals.
/// - Otherwise the group is unchanged. The journals that the parent has stay, and count as unchanged.
fn mark_journals_handled(pass: &mut BackupPass<'_>, group: &DatabaseGroup, will_store_group: bool) {
    for journal in group.journals() {
        let is_in_snapshot = will_store_group || journal.old_entry.is_some();
        let handling = if is_in_snapshot { JournalEntry::Keep } else { JournalEntry::AllowRemoval };
        pass.handled_journals.insert(journal.file.key.clone().into(), handling);
        if is_in_snapshot && !will_store_group {
            pass.recorder.count_unchanged();
        }
    }
}

/// Looks up the journals of a possible `database`, on the disk and in the parent.
///
/// A real journal is included even if a pattern excludes it, because its database would be invalid without it. But an
/// excluded file may have a journal's name and other contents. This then returns `None`, so that the caller treats
/// `database` as an ordinary file, and the exclusion applies.
async fn find_journals(
    pass: &mut BackupPass<'_>,
    writer: &mut Writer,
    parent: &Reader,
    database: &WalkEntry,
    old_entry: Option<&Entry>,
) -> Result<Option<DatabaseGroup>, SessionError> {
    let members = vec![GroupMember { file: database.clone(), old_entry: old_entry.cloned() }];
    let mut group = DatabaseGroup { members, has_journals: false, are_journals_stored: true };
    for suffix in JOURNAL_SUFFIXES {
        let mut journal = database.with_suffix(suffix);
        let is_excluded = pass.backup.source.filter.patterns.matches(&journal.key);
        let may_be_journal = || is_missing_or_empty(journal.read_path()) || databases::is_journal(journal.read_path());
        if is_excluded && !may_be_journal() {
            return Ok(None);
        }
        let old_entry = parent.get(&journal.key).await?;
        let metadata = current_metadata(&journal);
        let exists = metadata.is_some();
        if let Some(metadata) = metadata {
            journal.metadata = metadata;
        }
        let is_stored_as_it_is = match &old_entry {
            Some(entry) => {
                exists && pass.is_entry_current(entry, &journal) && !dedup::needs_lost_data(writer, entry).await
            }
            None => !exists,
        };
        group.are_journals_stored &= is_stored_as_it_is;
        group.has_journals |= exists || old_entry.is_some();
        group.members.push(GroupMember { file: journal, old_entry });
    }
    Ok(Some(group))
}

/// Stores a file that changed while it was being uploaded. It is uploaded again from a consistent copy. Once
/// `FAILED_COPY_TIME_LIMIT` is used up, the `first_upload` is stored instead, and marked as possibly inconsistent.
pub(super) async fn store_changing_file(
    pass: &mut BackupPass<'_>,
    writer: &mut Writer,
    snapshot: &mut SnapshotInProgress,
    file: WalkEntry,
    old_entry: Option<Entry>,
    mut first_upload: UploadedFile,
) -> Result<(), SessionError> {
    let member = GroupMember { file, old_entry };
    if pass.failed_copy_time >= FAILED_COPY_TIME_LIMIT {
        mark_changed_while_read(pass, &member, &mut first_upload.entry);
        return pass.add_file(writer, snapshot, member.file.key.into(), member.old_entry.as_ref(), first_upload).await;
    }
    let started_at = Instant::now();
    // A text log never stops growing, but a copy of its beginning is consistent.
    let copy_kind = if is_being_appended_to(&member) { CopyKind::AppendOnly } else { CopyKind::Ordinary };
    let members = vec![member];
    let copies = copy_group(pass, &members, copy_kind).await?;
    if copies.as_ref().is_some_and(|copies| !copies.is_consistent) {
        pass.failed_copy_time += started_at.elapsed();
    }
    store_group(pass, writer, snapshot, members, copies).await
}

/// Returns whether a file has grown since the walk found it, in the way that a text log does.
fn is_being_appended_to(GroupMember { file, old_entry }: &GroupMember) -> bool {
    // A file that is shorter than its last version is being rewritten, unless it is a log that was rotated.
    let may_be_log = old_entry.as_ref().is_none_or(|entry| entry.size <= file.size()) || is_named_log(&file.key);
    may_be_log && current_metadata(file).is_some_and(|current| current.len() > file.size())
}

/// Makes local copies of the members. Returns `None` if that is not possible, for example on a full disk.
async fn copy_group(
    pass: &BackupPass<'_>,
    members: &[GroupMember],
    kind: CopyKind,
) -> Result<Option<StableCopies>, SessionError> {
    let paths = members.iter().map(|member| member.file.read_path().into()).collect();
    make_stable_copies(pass.backup.session, paths, kind, &pass.backup.stop).await
}

/// Stores all members of a group, or none. Without `copies`, it reads the original files.
async fn store_group(
    pass: &mut BackupPass<'_>,
    writer: &mut Writer,
    snapshot: &mut SnapshotInProgress,
    mut members: Vec<GroupMember>,
    copies: Option<StableCopies>,
) -> Result<(), SessionError> {
    let has_copies = copies.is_some();
    let are_copies_consistent = copies.as_ref().is_some_and(|copies| copies.is_consistent);
    let opened = match copies {
        Some(stable) => stable.copies.into_iter().map(open_copy).collect(),
        None => members.iter().map(open_original).collect(),
    };
    let GroupUpload::Complete(mut uploads) = upload_group(pass, writer, snapshot, &mut members, opened).await? else {
        return Ok(());
    };

    let is_consistent = if has_copies { are_copies_consistent } else { are_originals_unchanged(&members, &uploads) };
    let main_upload = uploads.first_mut().and_then(Option::as_mut);
    if !is_consistent && let Some(main_upload) = main_upload {
        let main_file = &members[0];
        mark_changed_while_read(pass, main_file, &mut main_upload.entry);
    }

    // Put the uploaded members into the draft, and remove those that no longer exist.
    for (GroupMember { file, old_entry }, upload) in members.into_iter().zip(uploads) {
        let key = Bytes::from(file.key);
        if let Some(upload) = upload {
            pass.add_file(writer, snapshot, key, old_entry.as_ref(), upload).await?;
        } else if old_entry.is_some_and(|entry| entry.kind == EntryKind::File) {
            pass.recorder.stats.gone += 1;
            writer.set_in_draft(&mut snapshot.draft, key, None).await?;
        }
    }
    Ok(())
}

/// Opens a member's local copy. Returns `None` if the original did not exist.
fn open_copy(mut copy: FileCopy) -> Option<OpenedMember> {
    let metadata = copy.metadata.take()?;
    Some(OpenedMember { metadata, reader: copy.open() })
}

/// Opens a member's original file. Returns `None` if it does not exist.
fn open_original(member: &GroupMember) -> Option<OpenedMember> {
    let metadata = current_metadata(&member.file)?;
    Some(OpenedMember { metadata, reader: open(member.file.read_path()) })
}

/// Uploads the members, and stops at the first one that fails. `opened` has one element for each member.
async fn upload_group(
    pass: &mut BackupPass<'_>,
    writer: &mut Writer,
    snapshot: &mut SnapshotInProgress,
    members: &mut [GroupMember],
    opened: Vec<Option<OpenedMember>>,
) -> Result<GroupUpload, SessionError> {
    let mut uploads = Vec::new();
    for (index, opened) in opened.into_iter().enumerate() {
        let Some(OpenedMember { metadata, reader }) = opened else {
            uploads.push(None);
            continue;
        };
        let is_journal = index > 0;
        let GroupMember { file, old_entry } = &mut members[index];
        file.metadata = metadata;
        // A journal that its program has deleted meanwhile has no attributes to read.
        let entry = build_entry(pass, file).unwrap_or_else(|_| bare_entry(file));
        let source = match reader {
            Ok(reader) => pass.start_chunking(writer, reader, file),
            // An empty journal that cannot be opened counts as absent.
            Err(_) if is_journal && file.size() == 0 => {
                uploads.push(None);
                continue;
            }
            Err(error) => {
                // The gap is the main file's, whichever member has failed.
                let main_file = &members[0];
                pass.recorder.record_unreadable(&main_file.file, error, main_file.old_entry.as_ref());
                return Ok(GroupUpload::Failed);
            }
        };
        let Some(content) = pass.upload_or_record_gap(writer, snapshot, file, old_entry.as_ref(), source).await? else {
            return Ok(GroupUpload::Failed);
        };
        uploads.push(Some(UploadedFile { entry, content }));
    }
    Ok(GroupUpload::Complete(uploads))
}

/// Returns whether none of the original files has changed, or has come into being, during the upload.
fn are_originals_unchanged(members: &[GroupMember], uploads: &[Option<UploadedFile>]) -> bool {
    members.iter().zip(uploads).all(|(GroupMember { file, .. }, upload)| match upload {
        Some(_) => is_unmodified(file.read_path(), &file.metadata),
        None => current_metadata(file).is_none_or(|metadata| metadata.len() == 0),
    })
}

/// Returns whether a stored version is consistent, or an earlier snapshot has a version that is.
fn is_or_follows_consistent_version(stored: &Entry) -> bool {
    // Only an inconsistent version has this mark.
    let Some(has_earlier_consistent_version) = Attributes::changed_while_read(stored) else { return true };
    has_earlier_consistent_version
}

/// Marks a member's new `entry` as possibly inconsistent, and records the gap.
fn mark_changed_while_read(pass: &mut BackupPass<'_>, member: &GroupMember, entry: &mut Entry) {
    let has_consistent_version = member.old_entry.as_ref().is_some_and(is_or_follows_consistent_version);
    Attributes::mark_changed_while_read(entry, has_consistent_version);
    let file = &member.file;
    let stand_in = StandIn::kept_if(has_consistent_version);
    let status = pass.recorder.record_gap(GapKind::ChangedWhileRead, &file.path, file.size(), stand_in);
    if status.is_unaccepted() {
        pass.recorder.stats.left_out += 1;
        pass.reporter.report(Event::ChangedWhileRead(&file.path));
    }
}
