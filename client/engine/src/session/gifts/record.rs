//! The giver's records of *gifts*: files that another member may read from the giver's stripes.
//!
//! A gift's *list* is a stripe with its paths and chunk locations. Its *code* is the text that the recipient gets, with
//! that stripe's id, its key and the expiry time. Each record is an entry in the vault's tree of snapshots, under a
//! prefix that no guest can write to. A prune keeps the stripes of all *open* gifts, meaning those that have not
//! expired or been ended.

use std::collections::BTreeSet;

use bytes::Bytes;
use potluck_proto::encoding::Decoder;
use potluck_proto::id::StripeId;
use potluck_proto::text::same_name;

use super::code::{GIFT_LIFETIME_MS, GiftCode};
use super::error::GiftError;
use super::list::GiftList;
use crate::cluster::ReadError;
use crate::human;
use crate::session::{Session, SessionError, State, Writer};
use crate::vault::entry::{Content, Entry, EntryKind, INLINE_LIMIT};
use crate::vault::tree::{Root, Scan, TreeChange};
use crate::vault::{NodeStore, path};

/// The key prefix of gift records in the snapshot tree.
const GIFT_PREFIX: &str = "gift/";

/// The giver's record of one gift.
pub(crate) struct GiftRecord {
    pub(crate) code: GiftCode,
    /// The path of what was given, in the giver's tree.
    pub(super) given_path: Bytes,
    /// The recipient's name.
    pub(super) recipient: String,
}

impl GiftRecord {
    fn key(&self) -> Bytes {
        [format!("{GIFT_PREFIX}{}/", self.code.stripe).as_bytes(), &self.given_path].concat().into()
    }

    pub(in crate::session) fn is_same_as(&self, other: &Self) -> bool {
        self.key() == other.key()
    }

    /// Returns the change that adds this record to the snapshot tree.
    pub(super) fn to_change(&self) -> TreeChange {
        let mut encoder = self.code.encode();
        encoder.bytes(self.recipient.as_bytes());
        (self.key(), Some(Entry::inline(EntryKind::File, encoder.into_bytes())))
    }

    fn decode(key: &Bytes, entry: &Entry) -> Option<Self> {
        let Content::Inline(value) = &entry.content else { return None };
        let mut decoder = Decoder::new(value);
        let code = GiftCode::decode(&mut decoder).ok()?;
        let given_path = key.slice_ref(key.strip_prefix(format!("{GIFT_PREFIX}{}/", code.stripe).as_bytes())?);
        Some(Self { code, given_path, recipient: decoder.text("recipient", INLINE_LIMIT).ok()?.into() })
    }

    /// Returns all records in a snapshot tree, skipping unreadable parts.
    async fn all(session: &Session, store: &impl NodeStore, root: &Root) -> Result<Vec<Self>, SessionError> {
        let mut scan = Scan::new(&session.inner.keys, root, GIFT_PREFIX.into());
        let mut records = Vec::new();
        loop {
            match scan.next(store).await {
                Ok(Some((key, entry))) => records.extend(Self::decode(&key, &entry)),
                Ok(None) => return Ok(records),
                // Skip the unreadable subtree, and fail only if there is none to skip. A prune or an erase finds the
                // same loss, and continues only if the user accepts it.
                Err(error) => {
                    scan.skip().ok_or(error)?;
                }
            }
        }
    }

    /// Returns the open gifts of a state.
    pub(crate) async fn list_open(session: &Session, state: &State) -> Result<Vec<Self>, SessionError> {
        let all = Self::all(session, &session.reader(state).with_catalog(), &state.snapshots).await?;
        Ok(all.into_iter().filter(|gift| gift.is_open(session.now_ms())).collect())
    }

    /// Returns whether the gift is still open. An expiry too far in the future comes from a wrong clock or a thief, and
    /// must not tie up the vault's space.
    fn is_open(&self, now_ms: u64) -> bool {
        (now_ms..now_ms.saturating_add(2 * GIFT_LIFETIME_MS)).contains(&self.code.until_ms())
    }

    /// Returns whether `key` is the path that was given, or lies above or below it.
    pub(crate) fn overlaps_path(&self, key: &[u8]) -> bool {
        let [Ok(given), Ok(other)] = [&self.given_path[..], key].map(path::dir) else { return false };
        given.starts_with(&other) || other.starts_with(&given)
    }

    /// Returns a description such as "the gift of /photos/holiday to Bob".
    pub(crate) fn label(&self) -> String {
        format!("the gift of /{} to {}", human::name(&self.given_path), human::name(self.recipient.as_bytes()))
    }

    /// Returns the stripes of the gift's files.
    pub(crate) async fn stripes(&self, session: &Session) -> Result<BTreeSet<StripeId>, GiftError> {
        Ok(fetch_list(session, &self.code).await?.stripes())
    }
}

/// Fetches, decrypts and decodes the list that a code refers to.
pub(super) async fn fetch_list(session: &Session, code: &GiftCode) -> Result<GiftList, GiftError> {
    let cluster = session.cluster();
    let header = cluster.reader().header(code.stripe).await.map_err(SessionError::from)?;
    let sealed = cluster.reader().read(code.stripe, 0..header.data_len.into()).await.map_err(SessionError::from)?;
    Ok(GiftList::decode(&code.key.open(&sealed)?)?)
}

/// The open gifts, and the stripes that a prune must keep for them.
#[derive(Default)]
pub(crate) struct PinnedGifts {
    /// The gifts whose lists were read, each with the stripes of its files.
    pub(crate) readable: Vec<(GiftRecord, BTreeSet<StripeId>)>,
    /// The gifts whose lists cannot be read, so that nothing can be kept for them.
    pub(crate) unreadable: Vec<(GiftRecord, GiftError)>,
}

impl PinnedGifts {
    /// Fetches the lists of the open gifts among `records`.
    pub(in crate::session) async fn load(session: &Session, mut records: Vec<GiftRecord>) -> Self {
        let mut pinned = Self::default();
        records.retain(|record| record.is_open(session.now_ms()));
        for record in records {
            match Box::pin(record.stripes(session)).await {
                Ok(stripes) => pinned.readable.push((record, stripes)),
                Err(why) => pinned.unreadable.push((record, why)),
            }
        }
        pinned
    }

    /// Returns all stripes to keep, including those of the lists themselves.
    pub(in crate::session) fn stripes(&self) -> BTreeSet<StripeId> {
        self.readable.iter().flat_map(|(record, files)| files.iter().chain([&record.code.stripe])).copied().collect()
    }
}

impl Writer {
    /// Returns the gift records that the next commit will have.
    pub(in crate::session) async fn gifts(&self) -> Result<Vec<GiftRecord>, SessionError> {
        GiftRecord::all(&self.session, &self.upload, &self.working.snapshots).await
    }
}

/// Prepares the gifts for a prune: removes the records of those that have expired or cannot be read, and returns the
/// open gifts with the stripes to keep for them. Fails if a gift's list lacks shards while some nodes are offline.
pub(in crate::session) async fn prune_gifts(writer: &mut Writer) -> Result<PinnedGifts, SessionError> {
    let now_ms = writer.session.now_ms();
    let (open, expired): (Vec<_>, Vec<_>) = writer.gifts().await?.into_iter().partition(|it| it.is_open(now_ms));
    let mut pinned = PinnedGifts::load(&writer.session, open).await;
    for (_, why) in &pinned.unreadable {
        // The missing shards of the list may be on a node that is only offline, so do not drop the gift.
        if let GiftError::Session(SessionError::Read(why @ ReadError::Unreadable { .. })) = why
            && !writer.session.connection().unreachable_nodes().await.is_empty()
        {
            return Err(why.clone().into());
        }
    }

    // Stop keeping lost stripes. The nodes would report one for as long as a live set lists it, even after the vault
    // has been repaired.
    let missing = writer.session.cluster().auditor().find_missing_on_reachable(&Vec::from_iter(pinned.stripes())).await;
    for lost in missing.lost(writer.upload.scheme().k()) {
        for (_, stripes) in &mut pinned.readable {
            stripes.remove(&lost);
        }
    }

    drop_gifts(writer, &expired).await?;
    for (record, _) in &pinned.unreadable {
        drop_gifts(writer, std::slice::from_ref(record)).await?;
    }
    Ok(pinned)
}

/// Removes these records in the next commit. Their codes stop working after the next prune.
pub(crate) async fn drop_gifts(writer: &mut Writer, gifts: &[GiftRecord]) -> Result<(), SessionError> {
    if gifts.is_empty() {
        return Ok(());
    }
    writer.change_snapshots(gifts.iter().map(|gift| (gift.key(), None)).collect()).await
}

/// Ends the open gifts to the member named `to` whose path is one of the paths in `keys`, or lies above or below one.
/// Commits, and returns their descriptions. Fails if no gift matches.
pub async fn end_gifts(session: &Session, keys: &[&[u8]], to: &str) -> Result<Vec<String>, GiftError> {
    session.require_prune_right().map_err(|_| GiftError::NoRight)?;
    let mut writer = session.writer().await?;
    let is_selected =
        |gift: &GiftRecord| same_name(&gift.recipient, to) && keys.iter().any(|key| gift.overlaps_path(key));
    let (selected, others): (Vec<_>, Vec<_>) =
        GiftRecord::list_open(session, writer.base()).await?.into_iter().partition(is_selected);
    if selected.is_empty() {
        return Err(GiftError::UnknownGift(others.iter().map(GiftRecord::label).collect()));
    }
    drop_gifts(&mut writer, &selected).await?;
    writer.commit().await?;
    Ok(selected.iter().map(GiftRecord::label).collect())
}
