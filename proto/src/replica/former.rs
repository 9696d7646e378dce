//! Superseded heads of guests that no owner's head includes yet.
//!
//! A guest's snapshots are safe once an owner's device has merged them. Until then a thief with the guest's key could
//! publish a head without them. So replicas keep the earlier heads, and the owner's next commit merges them all.

use std::collections::BTreeSet;

use crate::encoding::{DecodeError, Decoder, Encoder};
use crate::head::{Causality, HEAD_LIMIT, HeadSet, SignedHead};
use crate::id::DeviceId;

/// Most former heads of one guest.
pub const FORMER_LIMIT: usize = 16;

/// The former heads of all guests, each with when it was replaced, in milliseconds since 1970 by the replica's clock.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Former(Vec<(u64, SignedHead)>);

impl Former {
    pub(super) fn iter(&self) -> impl Iterator<Item = &SignedHead> {
        self.0.iter().map(|(_, head)| head)
    }

    /// Updates the former heads after the stored heads have changed.
    pub(super) fn follow(&mut self, before: &HeadSet, held: &HeadSet, now_ms: u64) {
        let replaced = before.iter().filter(|head| head.is_guests() && !held.contains(&head.id()));
        self.0.extend(replaced.map(|head| (now_ms, head.clone())));
        let includes =
            |owners: &SignedHead, head: &SignedHead| !owners.is_guests() && owners.compare(head) == Causality::After;
        self.0.retain(|(_, head)| !held.iter().any(|owners| includes(owners, head)));
        let guests: BTreeSet<DeviceId> = self.iter().map(|head| head.device.device()).collect();
        guests.into_iter().for_each(|guest| self.thin(guest));
    }

    /// Drops the heads that were replaced soonest after their predecessors. However many heads a thief writes, pushing
    /// out the guest's takes as long as the guest took to write them. The last head always stays: a clone of the
    /// guest's machine may have written it concurrently, and the writer that replaced it is about to look for it.
    fn thin(&mut self, guest: DeviceId) {
        loop {
            let own = (0..self.0.len()).filter(|at| self.0[*at].1.device.device() == guest).collect::<Vec<_>>();
            let gap = |pair: &&[usize]| self.0[pair[1]].0.saturating_sub(self.0[pair[0]].0);
            match own[..own.len().saturating_sub(1)].windows(2).rev().min_by_key(gap) {
                Some(pair) if own.len() > FORMER_LIMIT => _ = self.0.remove(pair[1]),
                _ => return,
            }
        }
    }

    pub(super) fn encode(&self, encoder: &mut Encoder) {
        encoder.varint(self.0.len() as u64);
        self.0.iter().for_each(|(replaced_ms, head)| _ = encoder.u64(*replaced_ms).bytes(head.bytes()));
    }

    pub(super) fn decode(decoder: &mut Decoder<'_>) -> Result<Self, DecodeError> {
        let mut former = Vec::new();
        for _ in 0..decoder.count("former heads", 1 << 16)? {
            let replaced_ms = decoder.u64("replaced")?;
            let head = decoder.bytes("former head", HEAD_LIMIT)?;
            former.push((replaced_ms, SignedHead::decode(bytes::Bytes::copy_from_slice(head))?));
        }
        Ok(Self(former))
    }
}
