//! Uploads a file whose bytes are pushed. It is cut as a file that is read, so equal bytes give equal contents.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::bulk::Shipment;
use super::desk::{Desk, Lease, Shift};
use super::error::ObjectError;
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
    /// Only a large file has these two.
    room: Option<OwnedSemaphorePermit>,
    shipment: Option<Shipment>,
    lease: Option<Arc<Lease>>,
    has_grace: bool,
    uncut: Vec<u8>,
    file: ContentBuilder,
}

/// A whole file without a name: see [`super::Change::take`].
pub struct Uploaded {
    rest: Incoming,
    /// The chunk of a small file. It goes with the commit.
    last: Vec<Sealed>,
}

impl Incoming {
    pub(super) fn new(desk: Arc<Desk>, large: Arc<Semaphore>) -> Self {
        let (room, shipment, lease, uncut, file) = Default::default();
        Self { desk, large, room, shipment, lease, has_grace: false, uncut, file }
    }

    pub(super) fn with_grace(self) -> Self {
        Self { has_grace: true, ..self }
    }

    /// Adds bytes. It waits while the line is busy.
    pub fn write<'a>(&'a mut self, mut bytes: &'a [u8]) -> BoxFuture<'a, Result<(), ObjectError>> {
        Box::pin(async move {
            if self.room.is_none() && self.uncut.len() + bytes.len() > CHUNK_MIN {
                let room = tokio::time::timeout(ROOM_WAIT, self.large.clone().acquire_owned()).await;
                self.room = Some(room.ok().and_then(Result::ok).ok_or(ObjectError::Busy)?);
                self.uncut.reserve_exact(GATHERED - self.uncut.len());
            }
            while let Some(part) = bytes.split_off(..GATHERED - self.uncut.len()) {
                self.uncut.extend_from_slice(part);
                let chunks = self.seal(false).await?;
                Box::pin(self.ship(chunks)).await?;
            }
            self.uncut.extend_from_slice(bytes);
            Ok(())
        })
    }

    /// Ends the file. A large one is on the nodes' disks then.
    pub fn finish(mut self) -> BoxFuture<'static, Result<Uploaded, ObjectError>> {
        Box::pin(async move {
            let mut last = if self.inline().is_some() { Vec::new() } else { self.seal(true).await? };
            self.uncut.shrink_to_fit();
            if self.room.is_some() {
                Box::pin(self.ship(std::mem::take(&mut last))).await?.deliver().await?;
            }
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
        let preparer = if self.room.is_some() { &lease.bulk.preparer } else { &lease.preparer };
        let sealers = preparer.sealers.clone();
        let mut uncut = std::mem::take(&mut self.uncut);
        let sealed = preparer.executor.run_on(uncut.len(), move || {
            let chunker = Chunker::new(sealers.keys.chunking_seed());
            let mut chunks = Vec::new();
            let mut from = 0;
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

    /// Hands the next chunks of a large file to the line. It needs the writer only for moments.
    async fn ship(&mut self, chunks: Vec<Sealed>) -> Result<&Shipment, ObjectError> {
        let bulk = self.lease.as_ref().ok_or(ObjectError::Interrupted)?.bulk.clone();
        let chunks = bulk.verify(chunks).await?;
        self.shipment.get_or_insert_with(|| Shipment::new(bulk.clone())).queue().await?;
        let new = chunks.iter().map(|chunk| if let Sealed::New(new) = chunk { new.stored_len() as u64 } else { 0 });
        let new = new.sum();
        loop {
            // A stripe under way counts here, and in part on the nodes too.
            let was_sending = bulk.is_sending();
            match self.charge(new).await {
                Err(ObjectError::Session(_)) if was_sending || bulk.is_sending() => bulk.settle().await?,
                charged => break charged?,
            }
        }
        let shipment = self.shipment.as_mut().ok_or(ObjectError::Interrupted)?;
        shipment.pack(chunks).await?;
        Ok(shipment)
    }

    async fn charge(&mut self, bytes: u64) -> Result<(), ObjectError> {
        let shift = &mut self.desk.turn(false).await?.shift;
        self.catch_up(shift).await?;
        let charged = shift.writer.upload.make_room(bytes).await;
        shift.judge(charged)
    }

    /// Gets the writer ready for this file, and lists the chunks that are placed by now. Returns whether a prune has
    /// come since the file began.
    async fn catch_up(&mut self, shift: &mut Shift) -> Result<bool, ObjectError> {
        let is_swept = shift.honours(self.lease.as_ref().ok_or(ObjectError::Interrupted)?)?;
        shift.writer.upload.has_grace = self.has_grace;
        for chunk in self.shipment.as_mut().map(Shipment::placed).unwrap_or_default() {
            let listed = self.file.push_ref(&mut shift.writer.upload, chunk).await;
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
            shift.writer.upload.has_grace = rest.has_grace;
            let source = Prepared::<std::io::Cursor<Bytes>>::Inline(entry);
            let counted = shift.writer.upload.file(source, None, &Progress::default()).await;
            return Ok(shift.judge(counted)?.0);
        }
        // The prune has condemned the first stripes, which no tree named. The commit then has them held.
        let is_swept = Box::pin(rest.catch_up(shift)).await?;
        shift.writer.joined.mixed |= is_swept;
        for chunk in last {
            let packed = shift.writer.upload.pack_new(chunk, &mut Stored::default(), &Progress::default()).await;
            let packed = shift.judge(packed)?;
            let listed = rest.file.push_ref(&mut shift.writer.upload, packed).await;
            shift.judge(listed)?;
        }
        let finished = rest.file.finish(&mut shift.writer.upload).await;
        let (size, content) = shift.judge(finished)?;
        Ok(Entry { size, content, ..Entry::inline(Kind::File, Bytes::new()) })
    }
}
