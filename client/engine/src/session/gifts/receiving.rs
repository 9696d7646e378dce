//! Opens a *gift* (a file or folder that another member has shared) for its recipient.
//!
//! The gift's *code* finds and decrypts its *list*, which has its paths and the location and key of each chunk. The
//! list is turned into a tree in memory, from which an ordinary restore reads the files.
//!
//! A member is identified by the *zone* in the certificates of their nodes.

use std::collections::HashMap;

use bytes::Bytes;
use potluck_proto::id::{ChunkId, Digest};

use super::code::GiftCode;
use super::error::GiftError;
use super::list::{GiftChunk, GiftItem};
use super::record::fetch_list;
use crate::cluster::ReadError;
use crate::human;
use crate::session::history::state::store_in_memory;
use crate::session::{Reader, Session, SessionError};
use crate::vault::content::ContentBuilder;
use crate::vault::entry::{ChunkRef, Entry, EntryKind};
use crate::vault::keys::VaultKeys;
use crate::vault::pointer::{PendingPointer, StripeRef};
use crate::vault::seal::ChunkKey;
use crate::vault::{NodeStore, StoredObject, VaultError, path, tree};

/// An opened gift for this member.
pub struct ReceivedGift {
    /// The name of the member who gave it, escaped for display.
    pub from: String,
    /// The name of its one file or folder.
    pub name: Bytes,
    /// The number of files in the gift.
    pub files: u64,
    /// Their total size.
    pub bytes: u64,
    pub(crate) reader: Reader,
}

impl ReceivedGift {
    /// Fetches and decrypts a gift's list. This switches the session to reading gifts, so it is of no use for anything
    /// else afterwards.
    pub async fn open(session: &Session, code: &GiftCode) -> Result<Self, GiftError> {
        let table = session.cluster().members().table();
        let own_zone = table.admin_records().zone_of_active_owner(&session.vault_id()).ok_or(GiftError::NoNode)?;
        if session.now_ms() > code.until_ms() {
            return Err(GiftError::Expired(code.until_ms()));
        }
        session.cluster().enable_gift_reads();
        let list = match fetch_list(session, code).await {
            Err(GiftError::Session(SessionError::Read(ReadError::NotFound { .. } | ReadError::Unreadable { .. }))) => {
                return Err(Self::obstacle(session).await.map_or(GiftError::Gone, GiftError::OutOfReach));
            }
            list => list?,
        };
        // The list names its recipient by the zone of that member's nodes.
        if list.to != own_zone {
            let vault = table
                .vaults()
                .map(|cert| cert.vault())
                .find(|it| table.admin_records().zone_of_active_owner(it) == Some(&list.to));
            let name = vault.and_then(|vault| table.admin_records().owner_name(&vault)).unwrap_or(&list.to);
            return Err(GiftError::ForAnother(human::name(name.as_bytes())));
        }
        let giver = session.cluster().reader().header(code.stripe).await.map_err(SessionError::from)?.vault;
        let from =
            table.admin_records().owner_name(&giver).map_or_else(|| format!("vault {}", giver.short()), String::from);
        let name = list.keys().next().map(|key| key.slice_ref(path::name(key))).unwrap_or_default();
        Ok(Self {
            from: human::name(from.as_bytes()),
            name,
            files: list.files(),
            bytes: list.bytes(),
            reader: MemoryTree::reader(session, list.items).await?,
        })
    }

    /// Returns what must happen before all nodes can serve gifts, such as "nas is on", or `None` if they all can.
    pub async fn obstacle(session: &Session) -> Option<String> {
        let away = session.connection().unreachable_nodes().await;
        let table = session.cluster().members().table();
        let ring = session.cluster().members().ring();
        let mut conditions = Vec::new();
        for (node, label) in table.names().labels() {
            if ring.contains(&node) && away.contains(&node) {
                conditions.push(format!("{label} is on"));
            }
        }
        if conditions.is_empty() { None } else { Some(conditions.join(" and ")) }
    }
}

/// Tree nodes and chunk lists that exist only in memory, and the keys of their chunks. Both are indexed by the hash in
/// their pointer.
struct MemoryTree {
    keys: VaultKeys,
    objects: HashMap<Digest, Bytes>,
    chunk_keys: HashMap<Digest, ChunkKey>,
}

impl MemoryTree {
    /// Builds the tree of a gift's items, and returns a reader for it.
    async fn reader(session: &Session, items: Vec<GiftItem>) -> Result<Reader, SessionError> {
        let keys = &session.inner.keys;
        let mut store = Self { keys: keys.clone(), objects: HashMap::new(), chunk_keys: HashMap::new() };
        let mut changes = Vec::with_capacity(items.len());
        for item in items {
            changes.push((item.key.clone(), Some(store.entry(item).await?)));
        }
        let root = tree::apply(&mut store, keys, &None, changes).await?;
        session.gift_reader(root, store.objects, store.chunk_keys)
    }

    /// Converts an item into a tree entry, and records the keys of its chunks.
    async fn entry(&mut self, item: GiftItem) -> Result<Entry, VaultError> {
        let kind = if item.is_folder() { EntryKind::Dir } else { EntryKind::File };
        let mut entry = Entry { mtime_ns: item.mtime_ns, ..Entry::inline(kind, item.inline) };
        let mut content = ContentBuilder::new();
        for GiftChunk { stripe, offset, len, key } in item.chunks {
            // Derive the chunk's id by hashing its key. The giver chooses the key, but cannot find one whose hash
            // equals a given id. So a gift's chunk cannot be mistaken for one of the recipient's own.
            let hash = Digest::of(&[&key.key[..], &key.nonce, &key.size.to_le_bytes()].concat());
            let pointer = PendingPointer { stripe: StripeRef::Sealed(stripe), offset, len, hash };
            content.push_ref(self, ChunkRef { id: ChunkId(hash.0), size: key.size.into(), pointer }).await?;
            self.chunk_keys.insert(hash, key);
        }
        if !content.is_empty() {
            (entry.size, entry.content) = content.finish(self).await?;
        }
        Ok(entry)
    }
}

impl NodeStore for MemoryTree {
    async fn load(&self, pointer: &PendingPointer) -> Result<Bytes, VaultError> {
        self.objects.get(&pointer.hash).cloned().ok_or(VaultError::WrongId("a part of a gift"))
    }

    async fn store(&mut self, object: &dyn StoredObject) -> Result<(ChunkId, PendingPointer), VaultError> {
        store_in_memory(&mut self.objects, &self.keys, object)
    }
}
