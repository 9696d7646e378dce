//! Protects the uploaded beginning of a large file from garbage collection, until a later run uploads the rest.
//!
//! A prune keeps only what a tree points to. So the *draft*, the snapshot under construction, gets a special entry with
//! the chunks uploaded so far, and the next run deduplicates against them. That entry does not have the file's name,
//! and no complete snapshot contains one. Layout: FORMAT.md, "Half-sent files".

use std::collections::BTreeMap;

use bytes::Bytes;
use potluck_proto::id::Digest;

use crate::archive::walk::WalkEntry;
use crate::os::FileMetadata;
use crate::session::write::resumable;
use crate::session::{PackedFile, Reader, SessionError, SnapshotDraft, Writer};
use crate::vault::entry::{Content, Entry, EntryKind, HALF_SENT_PREFIX};
use crate::vault::tree::Scan;

/// A partial upload of up to this many bytes gets no entry. A stopped backup may have read this much ahead in each
/// queued file.
const MIN_RECORDED_BYTES: u64 = 8 << 20;

/// The draft's entries for partially uploaded files, by their keys.
#[derive(Default)]
pub(super) struct PartialUploads(BTreeMap<Bytes, Entry>);

/// Returns the key of the special entry for the file with this path key.
fn key_for(file: &[u8]) -> Bytes {
    format!("{HALF_SENT_PREFIX}{}", Digest::of(file)).into()
}

fn bytes_in(entry: &Entry) -> u64 {
    match &entry.content {
        Content::Inline(_) => 0,
        Content::Chunks(chunks) => chunks.iter().map(|chunk| chunk.size).sum(),
        Content::List { list, .. } => list.size,
    }
}

impl PartialUploads {
    /// Loads the entries that an interrupted run has left in `parent`, the snapshot that the draft starts from.
    pub(super) async fn load(parent: &Reader) -> Result<Self, SessionError> {
        let mut scan = Scan::new(parent.keys(), &parent.root, HALF_SENT_PREFIX.into());
        let mut entries = BTreeMap::new();
        while let Some((key, entry)) = scan.next(parent).await? {
            if entry.kind == EntryKind::HALF_SENT {
                entries.insert(key, entry);
            }
        }
        Ok(Self(entries))
    }

    /// Makes the draft point to `uploaded_part`, the uploaded beginning of a file.
    pub(super) async fn record(
        &mut self,
        writer: &mut Writer,
        draft: &mut SnapshotDraft,
        file: &WalkEntry,
        uploaded_part: PackedFile,
    ) -> Result<(), SessionError> {
        let key = key_for(&file.key);
        let mtime_ns = file.metadata.mtime_ns();
        // A run that reads the same file again may stop earlier than the last run did. Keep the longer upload.
        let earlier = self.0.get(&key).filter(|earlier| earlier.mtime_ns == mtime_ns);
        if uploaded_part.size() <= earlier.map_or(MIN_RECORDED_BYTES, bytes_in) {
            return Ok(());
        }
        let mut entry = Entry { mtime_ns, ..Entry::inline(EntryKind::HALF_SENT, Bytes::new()) };
        resumable::set_content(writer, &mut entry, uploaded_part).await?;
        // These bytes cannot be restored, so they do not count in the snapshot's size.
        entry.size = 0;
        self.0.insert(key.clone(), entry.clone());
        writer.set_in_draft(draft, key, Some(entry)).await
    }

    /// Removes the entry of a file that is now complete, if there is one.
    pub(super) async fn remove(
        &mut self,
        writer: &mut Writer,
        draft: &mut SnapshotDraft,
        file: &[u8],
    ) -> Result<(), SessionError> {
        if !self.0.is_empty()
            && let Some((key, _)) = self.0.remove_entry(&key_for(file))
        {
            writer.set_in_draft(draft, key, None).await?;
        }
        Ok(())
    }

    /// Removes all entries, before the snapshot is completed.
    pub(super) async fn clear(&mut self, writer: &mut Writer, draft: &mut SnapshotDraft) -> Result<(), SessionError> {
        while let Some((key, _)) = self.0.pop_first() {
            writer.set_in_draft(draft, key, None).await?;
        }
        Ok(())
    }
}
