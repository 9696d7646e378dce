//! Starts and finishes *segments*, the files of the store's log.
//!
//! When the *active* segment is full, the writer *seals* it: it appends a *footer* with all record headers, and then a
//! `Seal` block that says where the footer is. It continues in the *spare*, a segment that the background thread has
//! created in advance, or else creates one.

use std::io;
use std::sync::atomic::Ordering;

use potluck_proto::id::Digest;

use super::{ActiveSegment, AppendError, Log, SEGMENT_LIMIT, Writer, lock, segment_name};
use crate::store::segments::format::{
    BLOCK, RECORD_HEADER_LEN, RECORDS_LIMIT, RecordHeader, RecordKind, Seal, SegmentHeader,
};

/// A spare is created only if the disk has space for this many segments, so that it never takes the last free space
/// from deletions and compaction.
const MIN_FREE_SEGMENTS_FOR_SPARE: u64 = 4;

impl Log {
    /// Ensures that the active segment has space for a batch of `bytes` and `records`. Seals it if it is full.
    pub(super) fn rotate_if_needed(&self, writer: &mut Writer, bytes: u64, records: usize) -> Result<(), AppendError> {
        let fits = |active: &ActiveSegment| {
            active.position + bytes <= active.allocated && active.record_count() + records < RECORDS_LIMIT
        };
        if let Some(full) = writer.active.take_if(|active| !fits(active)) {
            self.publish_active(None);
            if let Some(not_queued) = self.background.try_queue_seal(full) {
                self.seal(not_queued);
            }
        }
        if writer.active.is_some() {
            return Ok(());
        }

        let begun = self.begin_segment(writer, bytes);
        self.is_out_of_files.store(begun.as_ref().is_err_and(crate::os::is_out_of_files), Ordering::Release);
        match begun {
            Ok(active) => {
                writer.active = Some(active);
                Ok(())
            }
            Err(error) => {
                tracing::error!(%error, "cannot create a new segment");
                if !self.is_out_of_files() {
                    self.record_whether_disk_at_fault(&error);
                    self.note_creation_failed(BLOCK as u64 + bytes);
                }
                Err(AppendError::from_io(&error))
            }
        }
    }

    /// Remembers that a segment of `len` bytes could not be created, unless a shorter one has failed already. The store
    /// then refuses puts until a segment of that length can be created again.
    fn note_creation_failed(&self, len: u64) {
        let shortest = match self.shortest_failed_len.load(Ordering::Acquire) {
            0 => len,
            earlier => earlier.min(len),
        };
        self.shortest_failed_len.store(shortest, Ordering::Release);
    }

    /// Starts a segment with space for a batch of `bytes`. Its name and header are durable on return.
    fn begin_segment(&self, writer: &mut Writer, bytes: u64) -> io::Result<ActiveSegment> {
        let begun = match self.background.take_spare() {
            Some(spare) if spare.position + bytes <= spare.allocated => spare,
            Some(too_small_spare) => {
                self.remove_unused(&too_small_spare);
                self.create_next_segment(writer, bytes)?
            }
            None => self.create_next_segment(writer, bytes)?,
        };
        self.note_creation_works(begun.allocated);
        // Tell other threads that it is active before the store's table lists it, so that compaction never picks it.
        self.publish_active(Some(&begun));
        lock(&self.table).sizes.begin_segment(begun.segment);
        Ok(begun)
    }

    /// Creates the segment with the next number. On a full disk it tries shorter lengths, down to one for this batch of
    /// `bytes` alone, because deletions must still work.
    fn create_next_segment(&self, writer: &mut Writer, bytes: u64) -> io::Result<ActiveSegment> {
        let segment = writer.next_segment;
        // The number is used up even if creation fails.
        writer.next_segment += 1;
        let min_len = BLOCK as u64 + bytes;
        let mut allocated = self.segment_bytes.max(min_len);
        loop {
            match self.create_segment(segment, allocated) {
                Err(error) if allocated > min_len && AppendError::from_io(&error) == AppendError::Full => {
                    allocated = (allocated / 2).next_multiple_of(BLOCK as u64).max(min_len);
                }
                result => return result,
            }
        }
    }

    pub(super) fn has_space_for_spare(&self) -> bool {
        self.disk.space().is_ok_and(|space| space.free >= MIN_FREE_SEGMENTS_FOR_SPARE * self.segment_bytes)
    }

    /// Creates an empty segment of `allocated` bytes. Its name and header are durable on return.
    pub(super) fn create_segment(&self, segment: u64, allocated: u64) -> io::Result<ActiveSegment> {
        if segment >= SEGMENT_LIMIT {
            return Err(io::Error::other("no numbers are left for new segments"));
        }
        let name = segment_name(segment);
        let file = self.disk.create(&name, allocated)?;
        let header = SegmentHeader { store: self.store_id, segment, created_ms: (self.clock)() };
        let begun = file
            .write_at(0, &[&header.encode()])
            .and_then(|()| file.sync_data())
            .and_then(|()| self.disk.sync_folder());
        if let Err(error) = begun {
            // It is empty, so recovery removes it if this fails.
            let _ = self.disk.unlink(&name);
            return Err(error);
        }
        Ok(ActiveSegment { file, segment, allocated, position: BLOCK as u64, footer: Vec::new() })
    }

    /// Writes the footer and seal. The records are already synced, so a failure only makes recovery scan them.
    pub(super) fn seal(&self, active: ActiveSegment) {
        let payload = &active.footer;
        let header = RecordHeader {
            sequence: (active.segment << 32) | active.record_count() as u64,
            store: self.store_id,
            segment: active.segment,
            offset: active.position,
            time_ms: (self.clock)(),
            payload_len: payload.len() as u32,
            payload_hash: Digest::of(payload),
            ..RecordHeader::bare(RecordKind::Footer, [0; 32], 0)
        };
        let end = active.position + header.record_len().next_multiple_of(BLOCK as u64);
        let seal = Seal {
            store: self.store_id,
            segment: active.segment,
            footer_offset: active.position,
            record_count: active.record_count() as u32,
            footer_hash: header.payload_hash,
            len: end + BLOCK as u64,
        };

        let mut bytes = vec![0; (seal.len - active.position) as usize];
        let payload_at = header.payload_at() as usize;
        let seal_at = (end - active.position) as usize;
        bytes[..RECORD_HEADER_LEN].copy_from_slice(&header.encode());
        bytes[payload_at..payload_at + payload.len()].copy_from_slice(payload);
        bytes[seal_at..].copy_from_slice(&seal.encode());
        let sealed = active
            .file
            .write_at(active.position, &[&bytes])
            .and_then(|()| active.file.set_len(seal.len))
            .and_then(|()| active.file.sync_data());
        if let Err(error) = sealed {
            tracing::warn!(%error, segment = active.segment, "a segment could not be sealed: the next start reads it whole");
        }
    }
}
