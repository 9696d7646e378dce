//! Computes which stripes each snapshot and live file of a head depends on, by walking the vault's trees in the
//! oracle's own decoded copy of the stripes.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use futures_util::FutureExt;
use potluck_engine::vault::commit::{Commit, RootPointer};
use potluck_engine::vault::content::ContentRefs;
use potluck_engine::vault::entry::{Entry, EntryKind};
use potluck_engine::vault::keys::VaultKeys;
use potluck_engine::vault::pointer::PendingPointer;
use potluck_engine::vault::seal::Opener;
use potluck_engine::vault::snapshot::Snapshot;
use potluck_engine::vault::tree::{Root, Scan};
use potluck_engine::vault::{NodeStore, StoredObject, VaultError};
use potluck_proto::head::SignedHead;
use potluck_proto::id::{ChunkId, StripeId};
use potluck_proto::sync::Mutex;

use super::disks::ObservedDisks;

/// A unit of data whose survival the oracle checks.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::life) enum VaultItem {
    /// A snapshot, identified by its id.
    Snapshot(String),
    /// One version of a live file, identified by its size. No two contents have the same size, so a rename does not
    /// change the item.
    File(u64),
}

/// The stripes that are required to read each item.
pub(super) type RequiredStripes = BTreeMap<VaultItem, BTreeSet<StripeId>>;

/// Reads a vault from the stripes that the oracle has decoded, and records which stripes it accesses.
struct Reader<'a> {
    disks: &'a ObservedDisks,
    keys: &'a VaultKeys,
    opener: Mutex<Opener>,
    touched: Mutex<BTreeSet<StripeId>>,
}

/// Returns the stripes that each item of `head` needs, or `None` if the oracle could not decode the head's metadata.
pub(super) fn required_stripes(disks: &ObservedDisks, keys: &VaultKeys, head: &SignedHead) -> Option<RequiredStripes> {
    let reader = Reader { disks, keys, opener: Mutex::new(Opener::new(keys).ok()?), touched: Mutex::default() };
    reader.needs(head).now_or_never()?.ok()
}

impl Reader<'_> {
    async fn needs(&self, head: &SignedHead) -> Result<RequiredStripes, VaultError> {
        let commit = Commit::load(self, self.keys, &RootPointer::decrypt(self.keys, &head.root)?).await?;
        let of_commit = self.take();
        let mut needs = RequiredStripes::new();
        let files = self.entries(&commit.files).await?;
        let of_list = &of_commit | &self.take();
        for file in files.iter().filter(|entry| entry.kind == EntryKind::File) {
            self.touch(file).await?;
            needs.insert(VaultItem::File(file.size), &of_list | &self.take());
        }
        let records = self.entries(&commit.snapshots).await?;
        let of_list = &of_commit | &self.take();
        for snapshot in records.iter().filter(|entry| entry.kind == EntryKind::Snapshot).flat_map(Snapshot::from_entry)
        {
            for file in self.entries(&snapshot.files).await? {
                self.touch(&file).await?;
            }
            needs.insert(VaultItem::Snapshot(snapshot.id(self.keys)), &of_list | &self.take());
        }
        Ok(needs)
    }

    async fn entries(&self, root: &Root) -> Result<Vec<Entry>, VaultError> {
        let mut scan = Scan::new(self.keys, root, Bytes::new());
        let mut entries = Vec::new();
        while let Some((_, entry)) = scan.next(self).await? {
            entries.push(entry);
        }
        Ok(entries)
    }

    async fn touch(&self, file: &Entry) -> Result<(), VaultError> {
        let mut references = ContentRefs::of(file);
        while let Some((chunk, _)) = references.next_unless(self, self.keys, |_, _| false).await? {
            self.touched.lock().insert(chunk.pointer.sealed()?.stripe);
        }
        Ok(())
    }

    fn take(&self) -> BTreeSet<StripeId> {
        std::mem::take(&mut self.touched.lock())
    }
}

impl NodeStore for Reader<'_> {
    async fn load(&self, pointer: &PendingPointer) -> Result<Bytes, VaultError> {
        let at = pointer.sealed()?;
        let data = self.disks.stripes.get(&at.stripe).and_then(|stripe| stripe.data.as_ref());
        let stored = data.and_then(|data| data.get(at.offset as usize..)?.get(..at.len as usize));
        self.touched.lock().insert(at.stripe);
        Ok(self.opener.lock().open(&at.hash, stored.ok_or_else(|| VaultError::Store("never seen".into()))?)?)
    }

    async fn store(&mut self, _: &dyn StoredObject) -> Result<(ChunkId, PendingPointer), VaultError> {
        Err(VaultError::Store("the oracle only reads".into()))
    }
}
