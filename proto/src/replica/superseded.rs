//! Keeps the superseded heads of guests (devices that may not prune) until an owner's head includes them.
//!
//! A guest's snapshots are safe once an owner's device has merged them. Until then a thief with the guest's key could
//! publish a head without them. So replicas keep the earlier heads, and the owner's next commit merges them all.

use std::collections::BTreeSet;

use crate::encoding::{DecodeError, Decoder, Encoder};
use crate::head::{Causality, HEAD_LIMIT, HeadSet, SignedHead};
use crate::id::DeviceId;

/// The most superseded heads that are kept for one guest.
pub const MAX_SUPERSEDED_HEADS: usize = 16;

/// The superseded heads of all guests, in the order in which they were replaced.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct SupersededHeads(Vec<SupersededHead>);

#[derive(Debug, Clone, PartialEq, Eq)]
struct SupersededHead {
    /// When the head was replaced, in milliseconds since 1970 by the replica's clock.
    replaced_ms: u64,
    head: SignedHead,
}

impl SupersededHead {
    /// Returns the device that wrote the head.
    fn guest(&self) -> DeviceId {
        let device_cert = &self.head.device;
        device_cert.device()
    }
}

impl SupersededHeads {
    pub(super) fn iter(&self) -> impl Iterator<Item = &SignedHead> {
        self.0.iter().map(|entry| &entry.head)
    }

    /// Updates the list after the replica's newest heads have changed from `before` to `current`. It adds the guests'
    /// heads that were replaced, and drops those that an owner's head now includes.
    pub(super) fn record_replaced(&mut self, before: &HeadSet, current: &HeadSet, now_ms: u64) {
        let replaced = before.iter().filter(|head| head.is_from_guest() && !current.contains(&head.id()));
        self.0.extend(replaced.map(|head| SupersededHead { replaced_ms: now_ms, head: head.clone() }));

        let is_merged = |head: &SignedHead| {
            current.iter().any(|newest| !newest.is_from_guest() && newest.compare(head) == Causality::After)
        };
        self.0.retain(|entry| !is_merged(&entry.head));

        let guests: BTreeSet<DeviceId> = self.0.iter().map(SupersededHead::guest).collect();
        for guest in guests {
            while let Some(index) = self.index_to_evict(guest) {
                self.0.remove(index);
            }
        }
    }

    /// Returns the head to drop if a guest has too many: the one with the shortest gap in time to its predecessor.
    /// Among equals, the newest is dropped.
    ///
    /// For example, a guest has written a head each day, and then a thief writes one each second. The thief's heads are
    /// a second apart, so they go first, and the guest's stay.
    ///
    /// The most recently replaced head always stays. Two copies of one machine may write with the same key, and the one
    /// that has just replaced the other's head still needs to read that head in order to merge it.
    fn index_to_evict(&self, guest: DeviceId) -> Option<usize> {
        let mut indices = Vec::from_iter((0..self.0.len()).filter(|index| self.0[*index].guest() == guest));
        if indices.len() <= MAX_SUPERSEDED_HEADS {
            return None;
        }
        // Spare the most recently replaced head.
        indices.pop();
        let gap_ms =
            |earlier: usize, later: usize| self.0[later].replaced_ms.saturating_sub(self.0[earlier].replaced_ms);
        let neighbours = indices.iter().zip(&indices[1..]);
        // `min_by_key` takes the first of equals, which in reverse order is the newest.
        let (_, later) = neighbours.rev().min_by_key(|(earlier, later)| gap_ms(**earlier, **later))?;
        Some(*later)
    }

    pub(super) fn encode(&self, encoder: &mut Encoder) {
        encoder.varint(self.0.len() as u64);
        for entry in &self.0 {
            encoder.u64(entry.replaced_ms).bytes(entry.head.bytes());
        }
    }

    pub(super) fn decode(decoder: &mut Decoder<'_>) -> Result<Self, DecodeError> {
        let mut entries = Vec::new();
        for _ in 0..decoder.count("former heads", 1 << 16)? {
            let replaced_ms = decoder.u64("replaced")?;
            let head = decoder.bytes("former head", HEAD_LIMIT)?;
            entries
                .push(SupersededHead { replaced_ms, head: SignedHead::decode(bytes::Bytes::copy_from_slice(head))? });
        }
        Ok(Self(entries))
    }
}
