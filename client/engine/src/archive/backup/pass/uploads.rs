//! Uploads the files that a backup has decided to read, and applies its queued changes to the new snapshot.
//!
//! Several files are read and chunked at once, but the *draft*, the snapshot under construction, takes its changes in
//! the order of their paths. So the changes wait in a queue. A *checkpoint* commits the draft as an incomplete
//! snapshot, from which an interrupted backup resumes. An `old_entry` is a file's entry in the previous snapshot.

use bytes::Bytes;

use super::gaps::is_scratch;
use super::in_use::store_changing_file;
use super::space::SpaceCheck;
use super::withheld::WithheldFile;
use super::{
    BackupPass, FileSource, PendingFile, QueuedChange, SnapshotInProgress, StoppableReader, UploadedFile,
    file_version_id,
};
use crate::archive::backup::stat::is_unmodified;
use crate::archive::local::BoundedReader;
use crate::archive::secrets::SecretKind;
use crate::archive::walk::WalkEntry;
use crate::session::write::resumable;
use crate::session::{PackedFile, Progress, SessionError, Writer};
use crate::vault::entry::Entry;

/// The maximum number of changes that are queued behind a file that is still being read.
const QUEUE_LIMIT: usize = 4096;

impl BackupPass<'_> {
    /// Starts to read and chunk an opened `file` in the background, and to search it for the vault's secrets.
    pub(super) fn start_chunking(&self, writer: &Writer, handle: BoundedReader, file: &WalkEntry) -> FileSource {
        let reader = handle.with_secret_search(self.secrets_to_search(file));
        writer.prepare_sparse(StoppableReader { file: reader, stop: self.backup.stop.clone() })
    }

    /// Applies all queued changes to the draft.
    pub(super) async fn flush_queue(
        &mut self,
        writer: &mut Writer,
        snapshot: &mut SnapshotInProgress,
    ) -> Result<(), SessionError> {
        self.apply_queue_down_to(writer, snapshot, 0).await
    }

    /// Applies queued changes to the draft, in order, until at most `max_reading` files are still being read.
    pub(super) async fn apply_queue_down_to(
        &mut self,
        writer: &mut Writer,
        snapshot: &mut SnapshotInProgress,
        max_reading: usize,
    ) -> Result<(), SessionError> {
        while self.reading_count > max_reading
            || self.queue.len() > QUEUE_LIMIT
            || matches!(self.queue.front(), Some(QueuedChange::Ready(..)))
        {
            match self.queue.pop_front() {
                None => break,
                Some(QueuedChange::Ready(key, entry)) => writer.set_in_draft(&mut snapshot.draft, key, entry).await?,
                Some(QueuedChange::Reading(pending)) => {
                    self.reading_count -= 1;
                    self.finish_file(writer, snapshot, *pending).await?;
                    self.checkpoint_if_due(writer, snapshot).await?;
                }
            }
        }
        Ok(())
    }

    /// Uploads a file that is being read, and adds it to the draft. A file that has changed meanwhile is read again,
    /// unless it is a scratch file such as a lock.
    async fn finish_file(
        &mut self,
        writer: &mut Writer,
        snapshot: &mut SnapshotInProgress,
        pending: PendingFile,
    ) -> Result<(), SessionError> {
        let PendingFile { file, entry, old_entry, source } = pending;
        let Some(content) = self.upload_or_record_gap(writer, snapshot, &file, old_entry.as_ref(), source).await?
        else {
            return Ok(());
        };
        let uploaded = UploadedFile { entry, content };
        if !is_unmodified(file.read_path(), &file.metadata) && !is_scratch(&file.key) {
            return Box::pin(store_changing_file(self, writer, snapshot, file, old_entry, uploaded)).await;
        }
        self.add_file(writer, snapshot, file.key.into(), old_entry.as_ref(), uploaded).await
    }

    /// Counts an uploaded file, and adds it to the draft at the path `key`.
    pub(super) async fn add_file(
        &mut self,
        writer: &mut Writer,
        snapshot: &mut SnapshotInProgress,
        key: Bytes,
        old_entry: Option<&Entry>,
        uploaded: UploadedFile,
    ) -> Result<(), SessionError> {
        self.recorder.count_changed(old_entry, uploaded.content.size());
        Progress::add(&self.backup.progress.files, 1);
        self.partial_uploads.remove(writer, &mut snapshot.draft, &key).await?;
        writer.add_file_to_draft(&mut snapshot.draft, key, uploaded.entry, uploaded.content).await
    }

    /// Uploads a file. Returns `None` if the file gets no new entry, in which case the reason has been recorded.
    pub(super) async fn upload_or_record_gap(
        &mut self,
        writer: &mut Writer,
        snapshot: &mut SnapshotInProgress,
        file: &WalkEntry,
        old_entry: Option<&Entry>,
        source: FileSource,
    ) -> Result<Option<PackedFile>, SessionError> {
        match self.upload(writer, snapshot, file, source, old_entry).await {
            // The backup was stopped within this file. Keep the uploaded part for the next run.
            Ok(content) if self.is_stopped() && content.size() != file.metadata.len() => {
                self.partial_uploads.record(writer, &mut snapshot.draft, file, content).await?;
            }
            Ok(content) => return Ok(Some(content)),
            Err(SessionError::OverQuota(_)) => {
                self.space = SpaceCheck::exhausted(self.backup.session);
                self.recorder.record_no_space(file);
            }
            Err(SessionError::Source(error)) => match SecretKind::from_error(&error) {
                None => self.recorder.record_unreadable(file, error, old_entry),
                Some(secret) => self.withheld.push(WithheldFile { file: file.clone(), secret }),
            },
            Err(error) => return Err(error),
        }
        Ok(None)
    }

    /// Uploads a file's chunks with periodic checkpoints. It resumes at the last checkpoint of an earlier run.
    ///
    /// The uploaded part is recorded twice. The draft's entry in `partial_uploads` keeps a prune from deleting its
    /// chunks, and the local `resume_log` lets the next run skip reading them.
    async fn upload(
        &mut self,
        writer: &mut Writer,
        snapshot: &mut SnapshotInProgress,
        file: &WalkEntry,
        source: FileSource,
        old_entry: Option<&Entry>,
    ) -> Result<PackedFile, SessionError> {
        let version_id = file_version_id(&self.resume_log, &file.key, &file.metadata);
        let progress = &*self.backup.progress;
        let mut upload = resumable::begin_file(writer, source, old_entry, progress).await?;
        if !self.backup.options.reread {
            let saved_progress = (&self.resume_log, version_id);
            resumable::resume_file(
                writer,
                &mut upload,
                saved_progress,
                |reader, offset| reader.file.seek_to(offset),
                progress,
            )
            .await?;
        }
        loop {
            // `continue_file` returns `None` whenever it pauses for a checkpoint.
            if let Some(content) = resumable::continue_file(writer, &mut upload, progress).await? {
                return Ok(content);
            }
            let uploaded_part = upload.packed_so_far();
            self.partial_uploads.record(writer, &mut snapshot.draft, file, uploaded_part).await?;
            self.checkpoint_if_due(writer, snapshot).await?;
            upload.chunks.save(&self.resume_log, version_id);
        }
    }
}
