//! Uploads a file whose bytes a gateway pushes as they arrive. It is chunked exactly like a file that is read from
//! disk, so the two deduplicate against each other.
//!
//! A gateway calls `write` for each part, and then `finish`. Chunks are *sealed* (compressed and encrypted, unless they
//! are duplicates), *packed* into a stripe, and *placed* (stored on the nodes). The route depends on the file's size:
//!
//! - A tiny file is stored *inline*, in its tree entry.
//! - A *small* file, of up to `CHUNK_MIN` bytes, is one chunk. It is sent with the commit of the `Writer` that all
//!   requests share.
//! - A *large* file goes through that writer's *bulk uploader* (see `bulk`), which has stripes of its own.
//!
//! Only the shared writer and its bulk uploader know the file's stripes until a commit references them. So the upload
//! is *bound* to the writer, and fails if the writer does. `close_on_error` ends the writer after any error but a full
//! quota.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::bulk::LargeUpload;
use super::error::ObjectError;
use super::shared_writer::{OpenWriter, SharedWriter, UploadBinding, WriterUse};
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
    large_permits: Arc<Semaphore>,
    /// A permit from `large_permits`. Only a large file has this and `large_upload`.
    permit: Option<OwnedSemaphorePermit>,
    large_upload: Option<LargeUpload>,
    /// Ties the upload to one writer, from its first chunk on.
    binding: Option<Arc<UploadBinding>>,
    /// Whether the file may exceed the quota slightly.
    may_exceed_quota: bool,
    /// The bytes that have not been cut into chunks yet.
    uncut: Vec<u8>,
    /// Builds the file's chunk list from the chunks that are placed.
    content: ContentBuilder,
}

/// A completely received file that has no path yet. `into_entry` turns it into a tree entry.
pub struct UploadedObject {
    upload: ObjectUpload,
    /// The only chunk of a small file, which is sent with the commit. It is empty for an inline or a large file.
    small_file_chunks: Vec<SealOutcome>,
}

impl ObjectUpload {
    pub(super) fn new(shared_writer: Arc<SharedWriter>, large_permits: Arc<Semaphore>) -> Self {
        Self {
            shared_writer,
            large_permits,
            permit: None,
            large_upload: None,
            binding: None,
            may_exceed_quota: false,
            uncut: Vec::new(),
            content: ContentBuilder::default(),
        }
    }

    pub(super) fn allow_over_quota(self) -> Self {
        Self { may_exceed_quota: true, ..self }
    }

    fn is_large(&self) -> bool {
        self.permit.is_some()
    }

    fn has_sealed_chunks(&self) -> bool {
        self.binding.is_some()
    }

    /// Appends bytes to the file. Waits while the uplink is busy.
    pub fn write<'a>(&'a mut self, mut bytes: &'a [u8]) -> BoxFuture<'a, Result<(), ObjectError>> {
        Box::pin(async move {
            // A file that outgrows one chunk becomes large, and must wait for a permit.
            if !self.is_large() && self.uncut.len() + bytes.len() > CHUNK_MIN {
                let permit = tokio::time::timeout(PERMIT_TIMEOUT, self.large_permits.clone().acquire_owned()).await;
                self.permit = Some(permit.ok().and_then(Result::ok).ok_or(ObjectError::Busy)?);
                self.uncut.reserve_exact(BUFFER_LEN - self.uncut.len());
            }
            // Fill the buffer and send it, for as long as enough bytes remain.
            while let Some(part) = bytes.split_off(..BUFFER_LEN - self.uncut.len()) {
                self.uncut.extend_from_slice(part);
                let is_last = false;
                let chunks = self.seal(is_last).await?;
                Box::pin(self.send_chunks(chunks)).await?;
            }
            self.uncut.extend_from_slice(bytes);
            Ok(())
        })
    }

    /// Ends the file. When this returns, a large file is stored on the nodes.
    pub fn finish(mut self) -> BoxFuture<'static, Result<UploadedObject, ObjectError>> {
        Box::pin(async move {
            let is_last = true;
            let chunks = if self.inline().is_some() { Vec::new() } else { self.seal(is_last).await? };
            self.uncut.shrink_to_fit();
            if !self.is_large() {
                return Ok(UploadedObject { upload: self, small_file_chunks: chunks });
            }
            Box::pin(self.send_chunks(chunks)).await?.finish().await?;
            Ok(UploadedObject { upload: self, small_file_chunks: Vec::new() })
        })
    }

    /// Returns the entry if the file is short enough to be stored in it, without chunks.
    fn inline(&self) -> Option<Entry> {
        if self.has_sealed_chunks() {
            return None;
        }
        inline_file(&self.uncut)
    }

    /// Cuts the buffered bytes into chunks and seals them. Unless `is_last`, the bytes after the last cut stay
    /// buffered.
    async fn seal(&mut self, is_last: bool) -> Result<Vec<SealOutcome>, ObjectError> {
        // A large file's first chunk has a fixed, short length, so that its first bytes are cheap to fetch.
        let mut fixed_first_len = (!self.has_sealed_chunks() && self.uncut.len() > CHUNK_MIN).then_some(CHUNK_FIRST);
        let is_large = self.is_large();
        let binding = match &self.binding {
            Some(binding) => binding,
            None => self.binding.insert(self.shared_writer.binding().await?),
        };

        // Cut and seal on the executor. The buffer moves there, and comes back with the bytes after the last cut.
        let preparer = if is_large { &binding.bulk.preparer } else { &binding.preparer };
        let sealers = preparer.sealers.clone();
        let mut uncut = std::mem::take(&mut self.uncut);
        let sealed = preparer.executor.run_sized(uncut.len(), move || {
            let chunker = Chunker::new(sealers.keys.chunking_seed());
            let mut chunks = Vec::new();
            let mut from = 0;
            while let Some(len) = fixed_first_len.take().or_else(|| chunker.cut(&uncut[from..], is_last)) {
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

    /// Charges the next chunks of a large file to the quota and packs them. It locks the writer only briefly. Returns
    /// the file's `LargeUpload`, so that the caller can finish it.
    async fn send_chunks(&mut self, chunks: Vec<SealOutcome>) -> Result<&LargeUpload, ObjectError> {
        let bulk = self.binding.as_ref().ok_or(ObjectError::Interrupted)?.bulk.clone();
        // Chunks that deduplicate against unreadable stripes become new chunks again.
        let chunks = bulk.recheck_duplicates(chunks).await?;
        // Large files take turns to append to the open stripe.
        self.large_upload.get_or_insert_with(|| LargeUpload::new(bulk.clone())).wait_for_turn().await?;
        let new_bytes = new_stored_bytes(&chunks);
        loop {
            let was_sending = bulk.is_sending();
            match self.append_placed_and_charge(new_bytes).await {
                // The quota may only seem full, because the stripes in flight are counted both here and, in part, by
                // the nodes. So try again once they are placed.
                Err(ObjectError::Session(_)) if was_sending || bulk.is_sending() => bulk.wait_until_placed().await?,
                charged => break charged?,
            }
        }
        let large_upload = self.large_upload.as_mut().ok_or(ObjectError::Interrupted)?;
        large_upload.pack(chunks).await?;
        Ok(large_upload)
    }

    /// Locks the writer, adds the chunks placed so far to the chunk list, and charges `bytes` to the quota.
    async fn append_placed_and_charge(&mut self, bytes: u64) -> Result<(), ObjectError> {
        let open = &mut self.shared_writer.lock(WriterUse::Upload).await?.open;
        self.append_placed_chunks(open).await?;
        let charged = open.writer.upload.charge_quota(bytes).await;
        open.close_on_error(charged)
    }

    fn binding(&self) -> Result<&UploadBinding, ObjectError> {
        self.binding.as_deref().ok_or(ObjectError::Interrupted)
    }

    /// Adds the chunks placed so far to the file's chunk list, and tells the writer whether this file may exceed the
    /// quota. Fails if the upload is bound to another writer.
    async fn append_placed_chunks(&mut self, open: &mut OpenWriter) -> Result<(), ObjectError> {
        open.ensure_bound(self.binding()?)?;
        open.writer.upload.may_exceed_quota = self.may_exceed_quota;
        for chunk in self.large_upload.as_mut().map(LargeUpload::take_placed).unwrap_or_default() {
            let appended = self.content.push_ref(&mut open.writer.upload, chunk).await;
            open.close_on_error(appended)?;
        }
        Ok(())
    }
}

/// Returns the stored size of the new chunks among these. Duplicates take no space.
fn new_stored_bytes(chunks: &[SealOutcome]) -> u64 {
    let mut bytes = 0;
    for chunk in chunks {
        if let SealOutcome::New(new_chunk) = chunk {
            bytes += new_chunk.stored_len() as u64;
        }
    }
    bytes
}

impl UploadedObject {
    /// Returns the entry if the file is short enough to be stored inline. Unlike `into_entry`, this charges no quota.
    #[must_use]
    pub fn inline(&self) -> Option<Entry> {
        self.upload.inline()
    }

    /// Stores the file's last chunk and its chunk list through the writer, and returns its entry.
    pub(super) async fn into_entry(self, open: &mut OpenWriter) -> Result<Entry, ObjectError> {
        let Self { mut upload, small_file_chunks } = self;
        if let Some(entry) = upload.inline() {
            open.writer.upload.may_exceed_quota = upload.may_exceed_quota;
            let source = PreparedSource::<std::io::Cursor<Bytes>>::Inline(entry);
            // Nothing is uploaded for an inline file. This only charges it to the quota.
            let charged = open.writer.upload.upload_file(source, None, &Progress::default()).await;
            let (entry, _) = open.close_on_error(charged)?;
            return Ok(entry);
        }
        Box::pin(upload.append_placed_chunks(open)).await?;
        // If a prune ran during the upload, its live set omits the file's first stripes, since no tree referenced them.
        // The commit must then place holds on them, which make the nodes keep them.
        open.writer.working.needs_holds |= open.was_pruned_since(upload.binding()?);
        for chunk in small_file_chunks {
            let packed = open
                .writer
                .upload
                .pack_unless_duplicate(chunk, &mut UploadStats::default(), &Progress::default())
                .await;
            let packed = open.close_on_error(packed)?;
            let appended = upload.content.push_ref(&mut open.writer.upload, packed).await;
            open.close_on_error(appended)?;
        }
        let finished = upload.content.finish(&mut open.writer.upload).await;
        let (size, content) = open.close_on_error(finished)?;
        Ok(Entry { size, content, ..Entry::inline(EntryKind::File, Bytes::new()) })
    }
}
