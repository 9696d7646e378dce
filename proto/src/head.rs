//! Heads: a device's signed pointers to a state of its vault, and the rule that decides which heads supersede others.
//!
//! A head *dominates* another if its version vector does. Heads that do not dominate each other are concurrent: head
//! replicas keep all of them, and a client merges their commits. A guest is a device that may not prune. Decoding
//! allows only the guest's own entry in its vector, so its head dominates only its earlier heads. Layout: FORMAT.md,
//! "Heads".
//!
//! A *device number* is a writer's slot in the version vector. Two slots hold counters that belong to no device. Every
//! head inherits its predecessors' counters, so these survive whichever program version writes the next head.
//!
//! A head also names the newest *live set* that its writer knew, which is the numbered list of needed stripes that a
//! prune publishes.
//!
//! Decoding errors call a live set by its old name, "sweep".

use std::collections::BTreeMap;
use std::fmt;

use crate::cert::{DeviceCert, Rights};
use crate::encoding::{DecodeError, Decoder, Encoder};
use crate::id::{ClusterId, Digest, HeadId, VaultId};
use crate::key::{SIGNATURE_LEN, SecretKey, SignatureContext};

/// The newest format version of a head.
pub(crate) const HEAD_VERSION: u16 = 1;

/// The most entries in a version vector. It has one for each device number that ever wrote.
pub const VECTOR_LIMIT: usize = 4096;

/// The reserved device number that counts accepted losses. If too many head replicas are gone for good, the others
/// report that heads may be lost. They stop once the vault's owner writes a head that raises this counter.
pub const ACCEPTED_LOSSES_SLOT: u64 = 0;

/// Another reserved device number. Its counter is the number of prunes that have given up lost files or snapshots.
pub const ABANDONED_DATA_SLOT: u64 = u64::MAX;

/// The longest root, in bytes. The root leads a client to the commit, and is opaque to nodes.
pub const ROOT_LIMIT: usize = 512;

/// The longest head, in bytes.
pub const HEAD_LIMIT: usize = 128 << 10;

/// The most concurrent heads that a replica accepts from writers. Reaching it means that nobody merges.
pub const CONCURRENT_LIMIT: usize = 64;

/// The most bytes of concurrent heads that a replica accepts from writers: 1.5 MiB.
pub(crate) const CONCURRENT_BYTES: usize = 3 << 19;

/// The size to which a set of heads may grow.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct HeadSetLimit {
    /// The most heads.
    pub(crate) heads: usize,
    /// The most bytes of all heads together.
    pub(crate) bytes: usize,
}

impl HeadSetLimit {
    /// The limit for heads from writers.
    pub(crate) const FROM_WRITERS: HeadSetLimit = HeadSetLimit { heads: CONCURRENT_LIMIT, bytes: CONCURRENT_BYTES };

    /// The limit for heads from other replicas, which may each have accepted different ones. The whole set still fits
    /// into one message, together with the replica lists.
    pub(crate) const FROM_REPLICAS: HeadSetLimit =
        HeadSetLimit { heads: 2 * CONCURRENT_LIMIT, bytes: 2 * CONCURRENT_BYTES };

    /// No limit, for sets that peers cannot fill.
    const NONE: HeadSetLimit = HeadSetLimit { heads: usize::MAX, bytes: usize::MAX };
}

const _: () = assert!(HeadSetLimit::FROM_REPLICAS.bytes + (1 << 20) <= crate::wire::MESSAGE_LIMIT);
const _: () = assert!(HEAD_LIMIT <= CONCURRENT_BYTES);

/// How many commits of each device number a state includes.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct VersionVector(BTreeMap<u64, u64>);

/// How two version vectors are ordered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Causality {
    /// The same.
    Equal,
    /// The left one includes all of the right one, and more.
    After,
    /// The right one includes all of the left one, and more.
    Before,
    /// Each has something that the other lacks.
    Concurrent,
}

impl VersionVector {
    /// Returns the counter of a device number; 0 if that device never wrote.
    #[must_use]
    pub fn get(&self, device_number: u64) -> u64 {
        self.0.get(&device_number).copied().unwrap_or(0)
    }

    /// Sets the counter of a device number.
    pub fn set(&mut self, device_number: u64, counter: u64) {
        self.0.insert(device_number, counter);
    }

    /// Returns the pairs of device number and counter, ordered by device number.
    pub fn entries(&self) -> impl Iterator<Item = (u64, u64)> + '_ {
        self.0.iter().map(|(&number, &counter)| (number, counter))
    }

    /// Raises each counter to at least that of `other`.
    pub fn join(&mut self, other: &VersionVector) {
        for (number, counter) in other.entries() {
            let own = self.0.entry(number).or_default();
            *own = counter.max(*own);
        }
    }

    /// Compares this vector with `other`.
    #[must_use]
    pub fn compare(&self, other: &VersionVector) -> Causality {
        let more = self.entries().any(|(number, counter)| counter > other.get(number));
        let less = other.entries().any(|(number, counter)| counter > self.get(number));
        match (more, less) {
            (false, false) => Causality::Equal,
            (true, false) => Causality::After,
            (false, true) => Causality::Before,
            (true, true) => Causality::Concurrent,
        }
    }

    /// Writes the vector.
    pub fn encode(&self, encoder: &mut Encoder) {
        encoder.varint(self.0.len() as u64);
        for (number, counter) in self.entries() {
            encoder.u64(number).varint(counter);
        }
    }

    /// Reads what [`VersionVector::encode`] wrote. Unsorted, duplicate and zero entries are refused.
    pub fn decode(decoder: &mut Decoder<'_>) -> Result<Self, DecodeError> {
        let mut vector = BTreeMap::new();
        for _ in 0..decoder.count("version vector", VECTOR_LIMIT)? {
            let number = decoder.u64("device number")?;
            let counter = decoder.varint("counter")?;
            if counter == 0 || vector.last_key_value().is_some_and(|(&last, _)| last >= number) {
                return Err(DecodeError::Invalid { field: "version vector", why: "not in canonical order" });
            }
            vector.insert(number, counter);
        }
        Ok(Self(vector))
    }
}

/// The record that a device signs to publish a new state of its vault.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Head {
    /// The cluster that the head is for. It is invalid in any other.
    pub cluster: ClusterId,
    /// The writer's certificate.
    pub device: DeviceCert,
    /// The commits that this state includes.
    pub vector: VersionVector,
    /// The number of the newest live set that the writer knew.
    pub live_set: u64,
    /// That live set's hash; zero at live set 0.
    pub live_set_hash: Digest,
    /// Milliseconds since 1970 by the writer's clock. Informational only.
    pub created_ms: u64,
    /// Where the commit is, as the client wrote it; nodes cannot read it.
    pub root: Vec<u8>,
}

/// A head with its exact bytes, its id and a checked signature.
#[derive(Clone, PartialEq, Eq)]
pub struct SignedHead {
    head: Head,
    bytes: bytes::Bytes,
    id: HeadId,
}

impl Head {
    /// Signs the head with the device key that its certificate names.
    #[must_use]
    pub fn sign(self, device: &SecretKey) -> SignedHead {
        let mut encoder = Encoder::new();
        encoder.u16(HEAD_VERSION).raw(self.cluster.as_bytes()).bytes(self.device.as_bytes());
        self.vector.encode(&mut encoder);
        encoder.u64(self.live_set).raw(self.live_set_hash.as_bytes()).u64(self.created_ms).bytes(&self.root);
        let bytes = crate::signed::seal(encoder, SignatureContext::Head, device);
        let id = HeadId(*blake3::hash(&bytes).as_bytes());
        SignedHead { head: self, bytes, id }
    }

    /// Whether the writer is a guest: a device that may neither remove snapshots nor publish live sets.
    #[must_use]
    pub fn is_from_guest(&self) -> bool {
        self.device.guest_number().is_some()
    }
}

impl SignedHead {
    /// Reads a head and checks its device's certificate, right to write and signature.
    pub fn decode(bytes: bytes::Bytes) -> Result<Self, DecodeError> {
        if bytes.len() > HEAD_LIMIT {
            return Err(DecodeError::Invalid { field: "head", why: "longer than its limit" });
        }
        let mut decoder = Decoder::new(&bytes);
        decoder.version("head", HEAD_VERSION)?;
        let cluster = decoder.id("cluster")?;
        let device = DeviceCert::decode(decoder.bytes("device certificate", crate::cert::CERT_LIMIT)?)?;
        let vector = VersionVector::decode(&mut decoder)?;
        let live_set = decoder.u64("sweep")?;
        let live_set_hash = decoder.id("sweep hash")?;
        let created_ms = decoder.u64("created")?;
        let root = decoder.bytes("root", ROOT_LIMIT)?.to_vec();
        decoder.raw("signature", SIGNATURE_LEN)?;
        decoder.finish()?;
        if !device.rights().contains(Rights::WRITE) {
            return Err(DecodeError::Invalid { field: "device certificate", why: "without the right to write" });
        }
        if let Some(number) = device.guest_number()
            && !vector.entries().map(|(named, _)| named).eq([number])
        {
            return Err(DecodeError::Invalid { field: "version vector", why: "a guest names another device's number" });
        }
        crate::signed::check(&bytes, SignatureContext::Head, device.device().into(), "head")?;
        let id = HeadId(*blake3::hash(&bytes).as_bytes());
        // Copy the bytes: a head lives long, and the buffer that it came in may be far larger.
        let bytes = bytes::Bytes::copy_from_slice(&bytes);
        Ok(Self { head: Head { cluster, device, vector, live_set, live_set_hash, created_ms, root }, bytes, id })
    }

    /// Returns the head's id, which is the BLAKE3 hash of its bytes.
    #[must_use]
    pub fn id(&self) -> HeadId {
        self.id
    }

    /// Returns the vault that the head belongs to.
    #[must_use]
    pub fn vault(&self) -> VaultId {
        self.head.device.vault()
    }

    /// Returns the signed bytes.
    #[must_use]
    pub fn bytes(&self) -> &bytes::Bytes {
        &self.bytes
    }

    /// Compares two heads by their vectors. If a guest's heads have equal vectors, the greater id wins, so each guest
    /// has one head. Other heads with equal vectors are both kept.
    #[must_use]
    pub fn compare(&self, other: &SignedHead) -> Causality {
        let order = self.vector.compare(&other.vector);
        let is_tie_between_guest_heads =
            order == Causality::Equal && self.id != other.id && self.is_from_guest() && other.is_from_guest();
        if !is_tie_between_guest_heads {
            return order;
        }
        if self.id > other.id { Causality::After } else { Causality::Before }
    }
}

impl std::ops::Deref for SignedHead {
    type Target = Head;

    fn deref(&self) -> &Head {
        &self.head
    }
}

impl fmt::Debug for SignedHead {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SignedHead({} {:?})", self.id.short(), self.head.vector)
    }
}

/// The outcome of offering a head to a `HeadSet`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OfferOutcome {
    /// The head is maximal, and was added.
    New,
    /// The set already has the head.
    Known,
    /// A head in the set dominates the offered one.
    Dominated,
    /// The head is maximal, but the set would exceed its limit. Nothing was changed.
    OverLimit,
}

/// The maximal heads: those that no other offered head dominates. Equal vectors with different bytes are concurrent.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HeadSet(BTreeMap<HeadId, SignedHead>);

impl HeadSet {
    /// Adds a head, and drops those that it dominates.
    pub fn offer(&mut self, head: SignedHead) -> OfferOutcome {
        self.offer_within(head, HeadSetLimit::NONE)
    }

    /// Like [`HeadSet::offer`], but refuses a head that would grow the set beyond `limit`, and then drops none. A head
    /// that does not grow the set always fits.
    pub(crate) fn offer_within(&mut self, head: SignedHead, limit: HeadSetLimit) -> OfferOutcome {
        if self.0.contains_key(&head.id) {
            return OfferOutcome::Known;
        }
        if self.0.values().any(|held| head.compare(held) == Causality::Before) {
            return OfferOutcome::Dominated;
        }

        // Compute the size that the set would have with the new head, and without those that it dominates.
        let mut heads = 1;
        let mut bytes = head.bytes.len();
        for kept in self.0.values().filter(|held| head.compare(held) != Causality::After) {
            heads += 1;
            bytes += kept.bytes.len();
        }
        let has_too_many = heads > limit.heads && heads > self.len();
        let is_too_large = bytes > limit.bytes && bytes > self.bytes();
        if has_too_many || is_too_large {
            return OfferOutcome::OverLimit;
        }

        // The head fits, and replaces those that it dominates.
        self.0.retain(|_, held| head.compare(held) != Causality::After);
        self.0.insert(head.id, head);
        OfferOutcome::New
    }

    /// Returns the heads, ordered by id.
    pub fn iter(&self) -> impl Iterator<Item = &SignedHead> {
        self.0.values()
    }

    /// Whether the set has the head with this id.
    #[must_use]
    pub fn contains(&self, head: &HeadId) -> bool {
        self.0.contains_key(head)
    }

    /// Returns the number of concurrent heads.
    #[must_use]
    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns the total length of the heads, in bytes.
    #[must_use]
    pub(crate) fn bytes(&self) -> usize {
        self.iter().map(|head| head.bytes.len()).sum()
    }

    /// Whether no head is known.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the number of the newest live set that a head names, ignoring guests' heads.
    #[must_use]
    pub(crate) fn live_set(&self) -> u64 {
        self.iter().filter(|head| !head.is_from_guest()).map(|head| head.live_set).max().unwrap_or(0)
    }

    /// Returns how many losses of heads the vault's owner has accepted ([`ACCEPTED_LOSSES_SLOT`]).
    #[must_use]
    pub fn accepted_loss_count(&self) -> u64 {
        self.iter()
            .filter(|head| !head.is_from_guest())
            .map(|head| head.vector.get(ACCEPTED_LOSSES_SLOT))
            .max()
            .unwrap_or(0)
    }

    /// Whether a head may be added, judged by the live set that it names. Nodes delete the stripes that a live set
    /// omits, and these rules keep a head from depending on such a stripe:
    ///
    /// - A head that names an older live set than the stored heads is refused, as it may refer to pruned stripes.
    /// - Any other head of a guest is allowed, because its live set is ignored.
    /// - A head that names a newer live set must dominate all stored heads, or their stripes might be deleted.
    /// - Two concurrent prunes can publish different live sets with the same number. A head that names one of them must
    ///   dominate the heads that name the other.
    #[must_use]
    pub(crate) fn live_set_allows(&self, head: &Head) -> bool {
        let dominates = |held: &SignedHead| head.vector.compare(&held.vector) == Causality::After;
        match head.live_set.cmp(&self.live_set()) {
            std::cmp::Ordering::Less => false,
            _ if head.is_from_guest() => true,
            std::cmp::Ordering::Equal => {
                let names_rival_live_set = |held: &&SignedHead| {
                    !held.is_from_guest() && held.live_set == head.live_set && held.live_set_hash != head.live_set_hash
                };
                self.iter().filter(names_rival_live_set).all(dominates)
            }
            std::cmp::Ordering::Greater => self.iter().all(dominates),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::{any, prop_assert, prop_assert_eq, proptest};

    use super::*;
    use crate::id::DeviceId;

    fn head(entries: &[(u64, u64)], salt: u8) -> SignedHead {
        let vault = SecretKey::from_seed(&[1; 32]);
        let device = SecretKey::from_seed(&[2; 32]);
        let cert = DeviceCert::issue(&vault, DeviceId::from(device.public()), Rights::ALL, 0, 0);
        let vector = VersionVector(entries.iter().copied().filter(|entry| entry.1 > 0).collect());
        let cluster = ClusterId([3; 32]);
        let live_set_hash = Digest([0; 32]);
        Head { cluster, device: cert, vector, live_set: 0, live_set_hash, created_ms: 0, root: vec![salt] }
            .sign(&device)
    }

    fn set(heads: &[SignedHead]) -> HeadSet {
        let mut set = HeadSet::default();
        heads.iter().for_each(|head| {
            set.offer(head.clone());
        });
        set
    }

    #[test]
    fn round_trip_and_every_changed_bit_is_refused() {
        let head = head(&[(1, 2), (7, 300)], 9);
        assert_eq!(SignedHead::decode(head.bytes().clone()).unwrap(), head);
        for position in 0..head.bytes().len() {
            let mut bytes = head.bytes().to_vec();
            bytes[position] ^= 4;
            assert!(SignedHead::decode(bytes.into()).is_err(), "byte {position}");
        }
    }

    #[test]
    fn a_reader_cannot_write_heads() {
        let vault = SecretKey::from_seed(&[1; 32]);
        let device = SecretKey::from_seed(&[2; 32]);
        let cert = DeviceCert::issue(&vault, device.public().into(), Rights::READ, 0, 0);
        let forged = Head { device: cert, ..(*head(&[(1, 1)], 0)).clone() }.sign(&device);
        assert!(SignedHead::decode(forged.bytes().clone()).is_err());
    }

    /// A head of the guest with this key, which names these counters; 0 stands for the guest's own number.
    fn guests(key: u8, entries: &[(u64, u64)], live_set: u64, salt: u8) -> SignedHead {
        let vault = SecretKey::from_seed(&[1; 32]);
        let device = SecretKey::from_seed(&[key; 32]);
        let rights = Rights::READ.union(Rights::WRITE);
        let cert = DeviceCert::issue(&vault, device.public().into(), rights, 0, 0);
        let own = cert.guest_number().unwrap();
        let mut vector = VersionVector::default();
        entries.iter().for_each(|&(number, counter)| vector.set(if number == 0 { own } else { number }, counter));
        Head { device: cert, vector, live_set, root: vec![salt], ..(*head(&[], 0)).clone() }.sign(&device)
    }

    #[test]
    fn a_guests_head_replaces_only_that_guests_heads() {
        let is_taken = |head: SignedHead| SignedHead::decode(head.bytes().clone()).is_ok();
        assert!(is_taken(guests(3, &[(0, u64::MAX)], 0, 0)));
        assert!(!is_taken(guests(3, &[(0, 1), (1, 9)], 0, 0)) && !is_taken(guests(3, &[(1, 9)], 0, 0)));
        assert!(!is_taken(guests(3, &[], 0, 0)));

        let owners = head(&[(1, 1)], 0);
        let mut held = set(&[owners.clone(), guests(3, &[(0, 1)], 0, 0), guests(4, &[(0, 1)], 0, 0)]);
        assert_eq!(held.len(), 3);
        assert_eq!(held.offer(guests(3, &[(0, 2)], 0, 0)), OfferOutcome::New);
        // Only one of its heads with equal counters stays, in whatever order they arrive.
        let mut twins = [guests(3, &[(0, 2)], 0, 1), guests(3, &[(0, 2)], 0, 2), guests(3, &[(0, 2)], 0, 0)];
        twins.iter().for_each(|twin| _ = held.offer(twin.clone()));
        twins.sort_by_key(SignedHead::id);
        assert!(held.len() == 3 && held.contains(&twins[2].id()) && held.contains(&owners.id()));
        // The owner's next head includes them all.
        let numbers = [3, 4].map(|key| guests(key, &[(0, 1)], 0, 0).device.guest_number().unwrap());
        let mut entries = vec![(1, 2), (numbers[0], 2), (numbers[1], 1)];
        entries.sort_unstable();
        held.offer(head(&entries, 0));
        assert_eq!(held.len(), 1);
    }

    #[test]
    fn the_live_set_in_a_guests_head_is_ignored() {
        let held = set(&[head(&[(1, 1)], 0), guests(3, &[(0, 1)], u64::MAX, 0)]);
        assert_eq!(held.live_set(), 0);
        assert!(held.live_set_allows(&head(&[(1, 2)], 0)));
        let device = SecretKey::from_seed(&[2; 32]);
        let pruned = set(&[Head { live_set: 5, ..(*head(&[(1, 2)], 0)).clone() }.sign(&device)]);
        assert!(!pruned.live_set_allows(&guests(3, &[(0, 1)], 4, 0)), "it has to hear of the sweep first");
        assert!(pruned.live_set_allows(&guests(3, &[(0, 1)], 5, 0)));
    }

    #[test]
    fn equal_vectors_with_different_bytes_are_concurrent() {
        let mut set = set(&[head(&[(1, 1)], 1), head(&[(1, 1)], 2)]);
        assert_eq!(set.len(), 2);
        assert_eq!(set.offer(head(&[(1, 2)], 3)), OfferOutcome::New);
        assert_eq!(set.len(), 1);
        assert_eq!(set.offer(head(&[(1, 1)], 1)), OfferOutcome::Dominated);
        assert_eq!(set.offer(head(&[(1, 2)], 3)), OfferOutcome::Known);
    }

    #[test]
    fn a_head_with_a_new_live_set_must_dominate_and_excludes_older_live_sets() {
        let held = set(&[head(&[(1, 1)], 1), head(&[(2, 1)], 2)]);
        let with_live_set = |entries: &[(u64, u64)], live_set| Head { live_set, ..(*head(entries, 0)).clone() };
        assert!(!held.live_set_allows(&with_live_set(&[(1, 2)], 1)));
        assert!(held.live_set_allows(&with_live_set(&[(1, 2), (2, 1)], 1)));
        let device = SecretKey::from_seed(&[2; 32]);
        let pruned = set(&[with_live_set(&[(1, 2), (2, 1)], 1).sign(&device)]);
        assert!(!pruned.live_set_allows(&with_live_set(&[(1, 9), (2, 9)], 0)));
        // A different live set with the same number requires a full merge first.
        let other = |entries: &[(u64, u64)]| Head { live_set_hash: Digest([9; 32]), ..with_live_set(entries, 1) };
        assert!(!pruned.live_set_allows(&other(&[(1, 1), (2, 2)])));
        assert!(pruned.live_set_allows(&other(&[(1, 3), (2, 1)])));
        assert!(pruned.live_set_allows(&with_live_set(&[(1, 1), (2, 2)], 1)));
    }

    proptest! {
        #[test]
        fn offering_is_commutative_associative_idempotent(
            raw in proptest::collection::vec(((0u64..4, 0u64..4, 0u64..4), 0u8..2), 0..8),
            split in 0usize..8,
        ) {
            let heads: Vec<_> =
                raw.iter().map(|&((a, b, c), salt)| head(&[(1, a), (2, b), (3, c)], salt)).collect();
            let forward = set(&heads);
            let mut reversed = heads.clone();
            reversed.reverse();
            prop_assert_eq!(&forward, &set(&reversed));
            let (left, right) = heads.split_at(split.min(heads.len()));
            let mut joined = set(left);
            set(right).iter().for_each(|head| { joined.offer(head.clone()); });
            prop_assert_eq!(&forward, &joined);
            let mut again = forward.clone();
            heads.iter().for_each(|head| { again.offer(head.clone()); });
            prop_assert_eq!(&forward, &again);
            // Nothing is lost: each head is included in some maximal one.
            for head in &heads {
                let included =
                    |max: &SignedHead| matches!(max.vector.compare(&head.vector), Causality::After | Causality::Equal);
                prop_assert!(forward.iter().any(included));
            }
        }

        #[test]
        fn any_bytes_are_read_without_panic(bytes in any::<Vec<u8>>()) {
            let _ = SignedHead::decode(bytes.into());
        }
    }
}
