//! Uploads a file whose bytes a gateway pushes as they arrive. It is chunked exactly like a file that is read from
//! disk, so the two deduplicate against each other.
//!
//! Chunks are *sealed* (compressed and encrypted), *packed* into a stripe, and *placed* on the nodes with it. A small
//! file is a single chunk, which goes through the `Writer` that all requests share, and is sent with its commit. A
//! *large* file's chunks go through the bulk uploader, which has stripes of its own.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::bulk::LargeUpload;
use super::error::ObjectError;
use super::shared_writer::{SharedWriter, UploadBinding, WriterLease};
use crate::session::write::chunk_reader::HashedChunk;
use crate::session::write::sealers::{PreparedSource, SealOutcome};
use crate::session::{Progress, SessionError, UploadStats};
use crate::vault::chunker::{CHUNK_FIRST, CHUNK_MAX, CHUNK_MIN, Chunker};
use crate::vault::content::{ContentBuilder, inline_file};
use crate::vault::entry::{Entry, EntryKind};
use crate::vault::{VaultError, seal};

/// Bytes that are buffered before they are cut into chunks.
const BUFFER_LEN: usize = CHUNK_MAX + CHUNK_MAX / 2;

/// How long a large upload waits for others to end.
const PERMIT_TIMEOUT: Duration = Duration::from_secs(3600);

/// A file that is being uploaded. After an error, drop it.
pub struct ObjectUpload {
    shared_writer: Arc<SharedWriter>,
    /// Limits the number of concurrent large uploads.
    large: Arc<Semaphore>,
    /// A permit from `large`. Only a large file has this and `large_upload`.
    permit: Option<OwnedSemaphorePermit>,
    large_upload: Option<LargeUpload>,
    /// Ties the upload to one writer, from its first chunk on.
    binding: Option<Arc<UploadBinding>>,
    /// Whether the file may exceed the quota slightly.
    has_grace: bool,
    /// The bytes that have not been cut into chunks yet.
    uncut: Vec<u8>,
    /// The references to the chunks that are placed.
    file: ContentBuilder,
}

/// A completely received file that has no path yet. A transaction turns it into an entry.
pub struct UploadedObject {
    upload: ObjectUpload,
    /// The only chunk of a small file, which is sent with the commit.
    last: Vec<SealOutcome>,
}

impl ObjectUpload {
    pub(super) fn new(shared_writer: Arc<SharedWriter>, large: Arc<Semaphore>) -> Self {
        let (permit, large_upload, binding, uncut, file) = Default::default();
        Self { shared_writer, large, permit, large_upload, binding, has_grace: false, uncut, file }
    }

    pub(super) fn with_grace(self) -> Self {
        Self { has_grace: true, ..self }
    }

    /// Appends bytes to the file. Waits while the uplink is busy.
    pub fn write<'a>(&'a mut self, mut bytes: &'a [u8]) -> BoxFuture<'a, Result<(), ObjectError>> {
        Box::pin(async move {
            if self.permit.is_none() && self.uncut.len() + bytes.len() > CHUNK_MIN {
                let permit = tokio::time::timeout(PERMIT_TIMEOUT, self.large.clone().acquire_owned()).await;
                self.permit = Some(permit.ok().and_then(Result::ok).ok_or(ObjectError::Busy)?);
                self.uncut.reserve_exact(BUFFER_LEN - self.uncut.len());
            }
            // Fill the buffer and send it, for as long as enough bytes remain.
            while let Some(part) = bytes.split_off(..BUFFER_LEN - self.uncut.len()) {
                self.uncut.extend_from_slice(part);
                let chunks = self.seal(false).await?;
                Box::pin(self.send_chunks(chunks)).await?;
            }
            self.uncut.extend_from_slice(bytes);
            Ok(())
        })
    }

    /// Ends the file. When this returns, a large file is stored on the nodes.
    pub fn finish(mut self) -> BoxFuture<'static, Result<UploadedObject, ObjectError>> {
        Box::pin(async move {
            let mut last = if self.inline().is_some() { Vec::new() } else { self.seal(true).await? };
            self.uncut.shrink_to_fit();
            if self.permit.is_some() {
                Box::pin(self.send_chunks(std::mem::take(&mut last))).await?.finish().await?;
            }
            Ok(UploadedObject { upload: self, last })
        })
    }

    /// Returns the entry if the file is short enough to be stored in it, without chunks.
    fn inline(&self) -> Option<Entry> {
        if self.binding.is_some() {
            return None;
        }
        inline_file(&self.uncut)
    }

    /// Cuts the buffered bytes into chunks and seals them. Unless `is_last`, the bytes after the last cut stay
    /// buffered.
    async fn seal(&mut self, is_last: bool) -> Result<Vec<SealOutcome>, ObjectError> {
        // A large file's first chunk has a fixed length.
        let mut first = (self.binding.is_none() && self.uncut.len() > CHUNK_MIN).then_some(CHUNK_FIRST);
        let lease = match &self.binding {
            Some(lease) => lease,
            None => self.binding.insert(self.shared_writer.binding().await?),
        };
        let preparer = if self.permit.is_some() { &lease.bulk.preparer } else { &lease.preparer };
        let sealers = preparer.sealers.clone();
        let mut uncut = std::mem::take(&mut self.uncut);
        let sealed = preparer.executor.run_sized(uncut.len(), move || {
            let chunker = Chunker::new(sealers.keys.chunking_seed());
            let mut chunks = Vec::new();
            let mut from = 0;
            while let Some(len) = first.take().or_else(|| chunker.cut(&uncut[from..], is_last)) {
                let plain = Bytes::copy_from_slice(&uncut[from..from + len]);
                chunks.push(HashedChunk { id: seal::chunk_id(&sealers.keys, &plain), plain });
                from += len;
            }
            uncut.drain(..from);
            (uncut, sealers.seal(chunks))
        });
        let chunks;
        (self.uncut, chunks) = sealed.await.map_err(SessionError::from)?;
        Ok(chunks.map_err(VaultError::from)?)
    }

    /// Charges the next chunks of a large file to the quota and packs them. It locks the writer only briefly.
    async fn send_chunks(&mut self, chunks: Vec<SealOutcome>) -> Result<&LargeUpload, ObjectError> {
        let bulk = self.binding.as_ref().ok_or(ObjectError::Interrupted)?.bulk.clone();
        let chunks = bulk.verify(chunks).await?;
        self.large_upload.get_or_insert_with(|| LargeUpload::new(bulk.clone())).wait_for_turn().await?;
        let new =
            chunks.iter().map(|chunk| if let SealOutcome::New(new) = chunk { new.stored_len() as u64 } else { 0 });
        let new = new.sum();
        loop {
            // If the quota seems full, retry once the stripes in flight are placed. Until then they are counted both
            // here and, in part, by the nodes.
            let was_sending = bulk.is_sending();
            match self.charge(new).await {
                Err(ObjectError::Session(_)) if was_sending || bulk.is_sending() => bulk.wait_until_placed().await?,
                charged => break charged?,
            }
        }
        let large_upload = self.large_upload.as_mut().ok_or(ObjectError::Interrupted)?;
        large_upload.pack(chunks).await?;
        Ok(large_upload)
    }

    /// Locks the writer, and charges `bytes` to the quota.
    async fn charge(&mut self, bytes: u64) -> Result<(), ObjectError> {
        let shift = &mut self.shared_writer.lock(false).await?.lease;
        self.catch_up(shift).await?;
        let charged = shift.writer.upload.charge_quota(bytes).await;
        shift.check(charged)
    }

    /// Prepares the writer for this file, and adds the chunks placed so far to the file's chunk list. Returns whether
    /// the vault has been pruned since the upload began.
    async fn catch_up(&mut self, shift: &mut WriterLease) -> Result<bool, ObjectError> {
        let was_pruned = shift.check_binding(self.binding.as_ref().ok_or(ObjectError::Interrupted)?)?;
        shift.writer.upload.may_exceed_quota = self.has_grace;
        for chunk in self.large_upload.as_mut().map(LargeUpload::take_placed).unwrap_or_default() {
            let listed = self.file.push_ref(&mut shift.writer.upload, chunk).await;
            shift.check(listed)?;
        }
        Ok(was_pruned)
    }
}

impl UploadedObject {
    /// Returns the entry if the file is short enough to be stored inline. Putting that entry needs no quota.
    #[must_use]
    pub fn inline(&self) -> Option<Entry> {
        self.upload.inline()
    }

    /// Stores the file's last chunk and its chunk list through the writer, and returns its entry.
    pub(super) async fn into_entry(self, shift: &mut WriterLease) -> Result<Entry, ObjectError> {
        let Self { mut upload, last } = self;
        if let Some(entry) = upload.inline() {
            shift.writer.upload.may_exceed_quota = upload.has_grace;
            let source = PreparedSource::<std::io::Cursor<Bytes>>::Inline(entry);
            let counted = shift.writer.upload.upload_file(source, None, &Progress::default()).await;
            return Ok(shift.check(counted)?.0);
        }
        // A prune during the upload has not listed the file's first stripes, since no tree referenced them. The flag
        // makes the commit protect them.
        let was_pruned = Box::pin(upload.catch_up(shift)).await?;
        shift.writer.working.has_mixed_live_sets |= was_pruned;
        for chunk in last {
            let packed = shift.writer.upload.pack_new(chunk, &mut UploadStats::default(), &Progress::default()).await;
            let packed = shift.check(packed)?;
            let listed = upload.file.push_ref(&mut shift.writer.upload, packed).await;
            shift.check(listed)?;
        }
        let finished = upload.file.finish(&mut shift.writer.upload).await;
        let (size, content) = shift.check(finished)?;
        Ok(Entry { size, content, ..Entry::inline(EntryKind::File, Bytes::new()) })
    }
}
