//! Creates a *gift*: a file or folder that another member may read from the stripes in which it is already stored.
//!
//! This builds the gift's *list* (its paths, and the location and key of each chunk), and stores it encrypted in a
//! stripe. It then commits a *record*, which makes prunes keep the gift's stripes. The result is the *code*: the text
//! with which the recipient finds and decrypts the list. No file contents are read.

use std::collections::BTreeMap;

use bytes::Bytes;
use potluck_proto::text::{excerpt, same_name};
use rand::RngExt;

use super::code::{GiftCode, ListKey};
use super::error::GiftError;
use super::list::{CHUNK_LIMIT, GiftChunk, GiftItem, GiftList, ITEM_LIMIT, LIST_LIMIT, is_plain};
use super::record::GiftRecord;
use crate::human;
use crate::session::{Reader, Session, Writer};
use crate::vault::content::{FilePart, FileParts};
use crate::vault::entry::{Entry, EntryKind};
use crate::vault::seal::ChunkKey;
use crate::vault::{VaultError, path};

/// A member who can receive gifts: one who has a vault and a node.
#[derive(Debug, Clone)]
pub struct Recipient {
    /// The member's name.
    pub name: String,
    /// The zone of the member's nodes, which identifies the member.
    zone: String,
}

impl Recipient {
    /// Returns all possible recipients other than this vault's owner, sorted by zone.
    #[must_use]
    pub fn all(session: &Session) -> Vec<Self> {
        let table = session.cluster().members().table();
        let own_zone = table.admin_records().owner(&session.vault_id()).map(|owner| owner.zone.as_str());
        let vaults = table.vaults().map(|cert| cert.vault());
        let named = vaults.filter_map(|vault| {
            Some((table.admin_records().zone_of_active_owner(&vault)?, table.admin_records().owner_name(&vault)?))
        });
        let by_zone = BTreeMap::from_iter(named.filter(|(zone, _)| Some(*zone) != own_zone));
        by_zone.into_iter().map(|(zone, name)| Self { name: name.into(), zone: zone.into() }).collect()
    }

    /// Finds a recipient by zone or by name.
    pub fn named(session: &Session, name: &str) -> Result<Self, GiftError> {
        let all = Self::all(session);
        // Prefer the zone: it is certified, while a node chooses its own name.
        let certified = all.iter().find(|it| same_name(&it.zone, name));
        certified.or_else(|| all.iter().find(|it| same_name(&it.name, name))).cloned().ok_or_else(|| {
            let names = Vec::from_iter(all.iter().map(|it| human::name(it.name.as_bytes())));
            let others = if names.is_empty() { "nobody yet".into() } else { names.join(", ") };
            GiftError::UnknownRecipient { name: excerpt(name), others }
        })
    }
}

/// A gift that has been created.
pub struct CreatedGift {
    /// The code to send to the recipient.
    pub code: GiftCode,
    /// The number of files in the gift.
    pub files: u64,
    /// Their total size.
    pub bytes: u64,
    /// The number of entries that were skipped: links, special files, and paths that are not plain relative paths.
    pub left_out: u64,
    /// The size of its list, before coding.
    pub list_bytes: u64,
}

/// Gives a file or folder to the member `to`, and commits. `key` and `entry` are its path and entry as
/// [`Reader::lookup`] returned them. The reader must be for this writer's base state or one of its snapshots; otherwise
/// a prune may have freed the data.
pub async fn give(
    mut writer: Writer,
    reader: &Reader,
    (key, entry): (Bytes, Entry),
    to: &Recipient,
) -> Result<CreatedGift, GiftError> {
    let session = writer.session.clone();
    session.require_prune_right().map_err(|_| GiftError::NoRight)?;
    if key.is_empty() || !matches!(entry.kind, EntryKind::File | EntryKind::Dir) {
        return Err(GiftError::NotGivable);
    }

    // List the entry, and everything below it if it is a folder.
    let reader = &reader.clone().with_catalog();
    let now_ns = session.now_ms().cast_signed().saturating_mul(1_000_000);
    let list = GiftList { to: to.zone.clone(), items: Vec::new() };
    let mut builder = ListBuilder { reader, list, now_ns, left_out: 0, chunks: 0, path_and_inline_bytes: 0 };
    let parent_len = path::parent(&key).len();
    builder.add(&key[parent_len..], &entry).await?;
    let mut scan = reader.scan_whole(key.clone());
    while entry.kind == EntryKind::Dir
        && let Some((key, entry)) = scan.next().await?
    {
        builder.add(&key[parent_len..], &entry).await?;
    }
    let ListBuilder { list, left_out, .. } = builder;
    let encoded = list.encode();
    if encoded.len() > LIST_LIMIT {
        return Err(GiftError::TooLarge);
    }
    // Never store a list that the recipient's decoder would reject.
    GiftList::decode(&encoded)?;
    let list_bytes = encoded.len() as u64;

    // Store the list, and commit the record.
    let list_key = ListKey::new(session.inner.with_rng(RngExt::random), session.now_ms());
    // The list has its own key, so it is stored without the vault's encryption.
    let code = GiftCode { stripe: writer.upload.put_plain(list_key.seal(encoded)?).await?, key: list_key };
    let record = GiftRecord { code: code.clone(), given_path: key, recipient: to.name.clone() };
    // The records of gifts are stored in the snapshot tree, under a prefix of their own.
    writer.change_snapshots(vec![record.to_change()]).await?;
    writer.commit().await?;
    Ok(CreatedGift { code, files: list.files(), bytes: list.bytes(), left_out, list_bytes })
}

/// Collects the entries of a gift, and enforces the list's limits along the way.
struct ListBuilder<'a> {
    reader: &'a Reader,
    list: GiftList,
    /// The time given to a file that has none. The recipient distinguishes versions by size and time.
    now_ns: i64,
    left_out: u64,
    chunks: usize,
    /// The total bytes of the paths and of the files that are stored inline.
    path_and_inline_bytes: usize,
}

impl ListBuilder<'_> {
    /// Adds an entry under the path `key`, which is relative to the parent of what is given, and ends in a slash for a
    /// folder.
    async fn add(&mut self, key: &[u8], entry: &Entry) -> Result<(), GiftError> {
        let kind_of_key = if key.ends_with(b"/") { EntryKind::Dir } else { EntryKind::File };
        if entry.kind != kind_of_key || !is_plain(key) {
            self.left_out += 1;
            return Ok(());
        }
        // Add missing parent folders. In the live files, a folder need not have an entry of its own.
        for folder in (0..key.len()).filter(|at| key[*at] == b'/').map(|at| &key[..=at]) {
            if !self.list.has(folder) {
                self.push(GiftItem { key: Bytes::copy_from_slice(folder), ..GiftItem::default() })?;
            }
        }
        if entry.kind == EntryKind::Dir {
            return Ok(());
        }

        // A file's contents are either inline, or chunks, of which the list gets the location and the key.
        let mtime_ns = entry.modified_ns().filter(|ns| *ns != 0).unwrap_or(self.now_ns);
        let mut item = GiftItem { key: Bytes::copy_from_slice(key), mtime_ns, ..GiftItem::default() };
        let mut parts = FileParts::whole(entry);
        while let Some(part) = parts.next(self.reader, self.reader.keys()).await? {
            match part {
                FilePart::Inline(bytes) => item.inline = Bytes::copy_from_slice(&bytes),
                FilePart::Chunk { .. } if self.chunks == CHUNK_LIMIT => return Err(GiftError::TooLarge),
                FilePart::Chunk { chunk, .. } => {
                    let at = chunk.pointer.sealed().map_err(VaultError::from)?;
                    let key = ChunkKey::of(self.reader.keys(), &at.hash, chunk.size).map_err(VaultError::from)?;
                    item.chunks.push(GiftChunk { stripe: at.stripe, offset: at.offset, len: at.len, key });
                    self.chunks += 1;
                }
            }
        }
        self.push(item)
    }

    fn push(&mut self, item: GiftItem) -> Result<(), GiftError> {
        self.path_and_inline_bytes += item.key.len() + item.inline.len();
        self.list.items.push(item);
        let fits = self.list.items.len() <= ITEM_LIMIT && self.path_and_inline_bytes <= LIST_LIMIT;
        if fits { Ok(()) } else { Err(GiftError::TooLarge) }
    }
}
