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

impl SupersededHeads {
    pub(super) fn iter(&self) -> impl Iterator<Item = &SignedHead> {
        self.0.iter().map(|entry| &entry.head)
    }

    /// Updates the list after the replica's maximal heads have changed from `before` to `current`.
    pub(super) fn follow(&mut self, before: &HeadSet, current: &HeadSet, now_ms: u64) {
        let replaced = before.iter().filter(|head| head.is_from_guest() && !current.contains(&head.id()));
        self.0.extend(replaced.map(|head| SupersededHead { replaced_ms: now_ms, head: head.clone() }));

        let is_merged = |head: &SignedHead| {
            current.iter().any(|other| !other.is_from_guest() && other.compare(head) == Causality::After)
        };
        self.0.retain(|entry| !is_merged(&entry.head));

        let guests: BTreeSet<DeviceId> = self.iter().map(|head| head.device.device()).collect();
        for guest in guests {
            self.enforce_limit(guest);
        }
    }

    /// Enforces the limit for one guest. It repeatedly drops the head that was replaced soonest after its predecessor.
    ///
    /// So a burst of heads from a thief only displaces itself: to push out the guest's own heads, the thief needs as
    /// much time as the guest took to write them. The last head always stays: a clone of the guest's machine may have
    /// written it concurrently, and the writer that replaced it is about to look for it.
    fn enforce_limit(&mut self, guest: DeviceId) {
        loop {
            let indices =
                Vec::from_iter((0..self.0.len()).filter(|index| self.0[*index].head.device.device() == guest));
            if indices.len() <= MAX_SUPERSEDED_HEADS {
                return;
            }
            let all_but_last = &indices[..indices.len() - 1];
            let gap = |pair: &&[usize]| self.0[pair[1]].replaced_ms.saturating_sub(self.0[pair[0]].replaced_ms);
            let Some(closest) = all_but_last.windows(2).rev().min_by_key(gap) else { return };
            self.0.remove(closest[1]);
        }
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
