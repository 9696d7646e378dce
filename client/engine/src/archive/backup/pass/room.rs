//! Compares a backup with its room before it uploads.
//!
//! The files' sizes only raise the doubt: a renamed folder adds nothing, and text shrinks. So a backup that seems too
//! large is weighed, which costs local reading but none of the line. A later try weighs only the files that changed.

use super::{Pass, Stoppable, name_in};
use crate::archive::backup::parent::{ParentScan, Unread};
use crate::archive::local::{allocated_len, open};
use crate::archive::report::Event;
use crate::archive::walk::Found;
use crate::session::{Journal, Reader, Session, SessionError, Weight, Writer};

/// A backup with fewer new bytes than this, and than its room, is spared a second walk.
const SMALL: u64 = 8 << 20;

/// Bytes of files that fit.
pub(super) struct Room {
    by_quota: u64,
    /// This is rough, so it only leads to a warning.
    on_cluster: u64,
}

impl Room {
    pub(super) async fn of(session: &Session) -> Self {
        let by_quota = session.quota().await.map_or(u64::MAX, |quota| quota.room(session.scheme_for_now()));
        Self { by_quota, on_cluster: session.room_for_puts(None) }
    }

    pub(super) fn matters_for(&self, new: u64) -> bool {
        new > SMALL.min(self.by_quota)
    }
}

impl Pass<'_> {
    /// Fails if the new data is certain to exceed the vault's share or quota.
    pub(super) async fn check_room(
        &mut self,
        room: Room,
        writer: &Writer,
        reader: &Reader,
    ) -> Result<(), SessionError> {
        let (mut parent, mut new) = (ParentScan::new(reader, self.backup.source, Unread::default()).await?, 0);
        for found in self.backup.source.walk().flatten() {
            if self.stopped() {
                return Ok(());
            }
            if self.is_to_read(&mut parent, &found).await? {
                new += allocated_len(&found.metadata);
            }
        }
        if new > room.by_quota {
            self.reporter.report(Event::QuotaShort { new, room: room.by_quota });
            if self.outweighs((new, room.by_quota), writer, reader).await? {
                return Err(SessionError::TooLarge { new, room: room.by_quota });
            }
        } else if new > room.on_cluster {
            self.reporter.report(Event::RoomShort { new, room: room.on_cluster });
        }
        Ok(())
    }

    async fn outweighs(
        &mut self,
        (new, room): (u64, u64),
        writer: &Writer,
        reader: &Reader,
    ) -> Result<bool, SessionError> {
        let mut parent = ParentScan::new(reader, self.backup.source, Unread::default()).await?;
        // A weight is too high once another backup has stored the same bytes, so each month weighs anew.
        let month = self.backup.session.now_ms() / (30 * 86_400_000);
        let (journal, mut bytes) = (self.backup.session.journal(&[b"weigh", &month.to_le_bytes()]), 0);
        let fits = journal.name(&[b"fits"]);
        if journal.number(fits).is_some_and(|fitted| new <= fitted) {
            return Ok(false);
        }
        for found in self.backup.source.walk().flatten() {
            if bytes > room || self.stopped() {
                break;
            }
            if self.is_to_read(&mut parent, &found).await? {
                bytes += self.weigh(&found, room - bytes, writer, &journal).await?;
            }
        }
        if journal.has_saved() {
            // The upload is about to outdate the weights. A run that resumes it need not spend hours here again.
            if bytes <= room && !self.stopped() {
                journal.end();
                journal.set(fits, &new.to_le_bytes());
            }
            journal.save();
        }
        Ok(bytes > room && !self.stopped())
    }

    /// The bytes that a file would add, or more than `room`. The journal keeps that for the next try.
    async fn weigh(&self, found: &Found, room: u64, writer: &Writer, journal: &Journal) -> Result<u64, SessionError> {
        let name = name_in(journal, &found.key, &found.metadata);
        if let Some(bytes) = journal.number(name) {
            return Ok(bytes);
        }
        // The backup itself reports the files that cannot be read.
        let Ok(file) = open(&found.path) else { return Ok(0) };
        let source = writer.prepare_sparse(Stoppable { file, stop: self.backup.stop.clone() });
        let mut weight = Weight::new(journal);
        match writer.weigh(source, &mut weight, room).await {
            Err(SessionError::Source(_)) => {}
            weighed => weighed?,
        }
        journal.set(name, &weight.bytes.to_le_bytes());
        journal.save_if_due();
        Ok(weight.bytes)
    }

    async fn is_to_read(&mut self, parent: &mut ParentScan<'_>, found: &Found) -> Result<bool, SessionError> {
        let (old, _) = parent.until(Some(&found.key.clone().into())).await?;
        Ok(found.metadata.is_file() && self.known(old.as_ref(), found).await.is_none())
    }
}
