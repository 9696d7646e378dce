//! Uploads a file whose bytes are pushed. It is cut as a file that is read, so equal bytes give equal contents.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::desk::{Desk, Lease, ObjectError, Shift};
use crate::session::write::intake::Named;
use crate::session::write::sealers::{Prepared, Sealed};
use crate::session::{Progress, SessionError, Stored};
use crate::vault::chunker::{CHUNK_FIRST, CHUNK_MAX, CHUNK_MIN, Chunker};
use crate::vault::content::{ContentBuilder, inline_file};
use crate::vault::entry::{Entry, Kind};
use crate::vault::{VaultError, seal};

/// Bytes that are gathered before they are cut.
const GATHERED: usize = CHUNK_MAX + CHUNK_MAX / 2;

/// How long a large upload waits for others to end.
const ROOM_WAIT: Duration = Duration::from_secs(3600);

/// A file that is being uploaded. After an error, drop it.
pub struct Incoming {
    desk: Arc<Desk>,
    large: Arc<Semaphore>,
    room: Option<OwnedSemaphorePermit>,
    lease: Option<Arc<Lease>>,
    uncut: Vec<u8>,
    file: ContentBuilder,
}

/// A whole file without a name: see [`super::Change::take`].
pub struct Uploaded {
    rest: Incoming,
    /// The chunks that are not packed yet. They need no turn of their own.
    last: Vec<Sealed>,
}

impl Incoming {
    pub(super) fn new(desk: Arc<Desk>, large: Arc<Semaphore>) -> Self {
        Self { desk, large, room: None, lease: None, uncut: Vec::new(), file: ContentBuilder::new() }
    }

    /// Adds bytes. It waits while the line is busy.
    pub fn write<'a>(&'a mut self, mut bytes: &'a [u8]) -> BoxFuture<'a, Result<(), ObjectError>> {
        Box::pin(async move {
            if self.room.is_none() && self.uncut.len() + bytes.len() > CHUNK_MIN {
                let room = tokio::time::timeout(ROOM_WAIT, self.large.clone().acquire_owned()).await;
                self.room = Some(room.ok().and_then(Result::ok).ok_or(ObjectError::Interrupted)?);
                self.uncut.reserve_exact(GATHERED - self.uncut.len());
            }
            while let Some(part) = bytes.split_off(..GATHERED - self.uncut.len()) {
                self.uncut.extend_from_slice(part);
                let chunks = self.seal(false).await?;
                let mut turn = self.desk.turn(false).await?;
                Box::pin(self.pack(&mut turn.shift, chunks)).await?;
            }
            self.uncut.extend_from_slice(bytes);
            Ok(())
        })
    }

    /// Ends the file.
    pub fn finish(mut self) -> BoxFuture<'static, Result<Uploaded, ObjectError>> {
        Box::pin(async move {
            let last = if self.inline().is_some() { Vec::new() } else { self.seal(true).await? };
            self.uncut.shrink_to_fit();
            Ok(Uploaded { rest: self, last })
        })
    }

    fn inline(&self) -> Option<Entry> {
        inline_file(&self.uncut).filter(|_| self.lease.is_none())
    }

    async fn seal(&mut self, is_last: bool) -> Result<Vec<Sealed>, ObjectError> {
        let mut first = (self.lease.is_none() && self.uncut.len() > CHUNK_MIN).then_some(CHUNK_FIRST);
        let lease = match &self.lease {
            Some(lease) => lease,
            None => self.lease.insert(self.desk.lease().await?),
        };
        let (sealers, mut uncut) = (lease.preparer.sealers.clone(), std::mem::take(&mut self.uncut));
        let sealed = lease.preparer.executor.run_on(uncut.len(), move || {
            let (chunker, mut chunks, mut from) = (Chunker::new(sealers.keys.chunking_seed()), Vec::new(), 0);
            while let Some(len) = first.take().or_else(|| chunker.cut(&uncut[from..], is_last)) {
                let plain = Bytes::copy_from_slice(&uncut[from..from + len]);
                chunks.push(Named { id: seal::chunk_id(&sealers.keys, &plain), plain });
                from += len;
            }
            uncut.drain(..from);
            (uncut, sealers.seal(chunks))
        });
        let chunks;
        (self.uncut, chunks) = sealed.await.map_err(SessionError::from)?;
        Ok(chunks.map_err(VaultError::from)?)
    }

    /// Returns whether a prune has come since the file began.
    async fn pack(&mut self, shift: &mut Shift, chunks: Vec<Sealed>) -> Result<bool, ObjectError> {
        let is_swept = shift.honours(self.lease.as_ref().ok_or(ObjectError::Interrupted)?)?;
        for chunk in chunks {
            let packed = shift.writer.upload.pack_new(chunk, &mut Stored::default(), &Progress::default()).await;
            let packed = shift.judge(packed)?;
            let listed = self.file.push_ref(&mut shift.writer.upload, packed).await;
            shift.judge(listed)?;
        }
        Ok(is_swept)
    }
}

impl Uploaded {
    /// The entry of a file that is short enough to lie in it. Putting that needs no room in the quota.
    #[must_use]
    pub fn inline(&self) -> Option<Entry> {
        self.rest.inline()
    }

    pub(super) async fn into_entry(self, shift: &mut Shift) -> Result<Entry, ObjectError> {
        let Self { mut rest, last } = self;
        if let Some(entry) = rest.inline() {
            let source = Prepared::<std::io::Cursor<Bytes>>::Inline(entry);
            let counted = shift.writer.upload.file(source, None, &Progress::default()).await;
            return Ok(shift.judge(counted)?.0);
        }
        // The prune has condemned the first stripes, which no tree named. The commit then has them held.
        let is_swept = Box::pin(rest.pack(shift, last)).await?;
        shift.writer.joined.mixed |= is_swept;
        let finished = rest.file.finish(&mut shift.writer.upload).await;
        let (size, content) = shift.judge(finished)?;
        Ok(Entry { size, content, ..Entry::inline(Kind::File, Bytes::new()) })
    }
}
