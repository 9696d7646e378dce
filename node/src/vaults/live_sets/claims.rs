//! Limits the live set numbers that devices *claim* when they store or reuse a stripe.
//!
//! Each prune publishes a live set, the list of the stripes that are still needed, with the next number. A stripe
//! survives all live sets up to the number that was claimed for it. With a number far ahead, a device could store data
//! that no prune removes, even after the device is revoked. So `calls::check_claimed_live_set` checks a high number
//! against the head replicas, and their answer is cached here. Numbers from nodes are not checked: nodes only pass them
//! on, and a refusal could cost a stripe that has few shards left.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use potluck_proto::id::VaultId;
use potluck_proto::sync::Mutex;
use tokio::time::Instant;

/// How far a device may be ahead of the newest agreed live set. A pruning device names the next live set before any
/// head does, and another prune may happen while an answer is cached.
const MAX_LEAD: u64 = 2;

/// How long the replicas' answer is cached. It limits how often a device with wrong numbers can have them asked.
const CACHE_LIFETIME: Duration = Duration::from_secs(10);

/// The maximum number of vaults in the cache. When it is full, claims are accepted unchecked.
const MAX_VAULTS: usize = 1024;

/// The latest answer of a vault's head replicas.
#[derive(Debug, Default)]
pub(crate) struct QuorumAnswer {
    pub(crate) at: Option<Instant>,
    /// The newest live set; `None` if no quorum of up-to-date replicas agreed on one.
    pub(crate) newest: Option<u64>,
}

impl QuorumAnswer {
    pub(crate) fn is_fresh(&self, now: Instant) -> bool {
        self.at.is_some_and(|at| now.saturating_duration_since(at) < CACHE_LIFETIME)
    }

    /// Returns whether a number is too far ahead of the quorum's.
    pub(crate) fn refuses(&self, number: u64) -> bool {
        self.newest.is_some_and(|newest| is_far_ahead(number, newest))
    }
}

/// Returns whether a claimed `number` is implausibly far beyond the `newest` known live set.
pub(crate) fn is_far_ahead(number: u64, newest: u64) -> bool {
    number > newest.saturating_add(MAX_LEAD)
}

/// The cached answers.
#[derive(Default)]
pub(crate) struct ClaimCache(Mutex<BTreeMap<VaultId, Arc<tokio::sync::Mutex<QuorumAnswer>>>>);

impl ClaimCache {
    /// Returns a vault's entry, which one task refreshes while the others wait. Returns `None` if the cache is full.
    pub(crate) fn entry(&self, vault: VaultId, now: Instant) -> Option<Arc<tokio::sync::Mutex<QuorumAnswer>>> {
        let mut answers = self.0.lock();
        if answers.len() >= MAX_VAULTS && !answers.contains_key(&vault) {
            // Evict the expired answers. Keep the locked ones, which are being refreshed.
            answers.retain(|_, answer| match answer.try_lock() {
                Ok(answer) => answer.is_fresh(now),
                Err(_) => true,
            });
        }
        let has_room = answers.len() < MAX_VAULTS || answers.contains_key(&vault);
        has_room.then(|| answers.entry(vault).or_default().clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_settled_quorum_refuses_and_only_what_is_far_ahead() {
        let answer = |newest| QuorumAnswer { at: None, newest };
        let refused = |newest, number| answer(newest).refuses(number);
        assert!(!refused(None, u64::MAX), "nobody knows");
        // A pruning device names the next live set.
        assert!(!refused(Some(0), 1) && !refused(Some(7), 9));
        assert!(refused(Some(0), 3) && refused(Some(7), 10) && refused(Some(7), u64::MAX));
    }

    #[test]
    fn answers_are_bounded_and_forgotten_for_others() {
        let claims = ClaimCache::default();
        let now = Instant::now();
        let vault = |number: u32| {
            let mut id = [0; 32];
            id[..4].copy_from_slice(&number.to_le_bytes());
            VaultId(id)
        };
        for number in 0..MAX_VAULTS as u32 {
            let answer = claims.entry(vault(number), now).unwrap();
            *answer.try_lock().unwrap() = QuorumAnswer { at: Some(now), newest: Some(1) };
        }
        assert!(claims.entry(vault(u32::MAX), now).is_none());
        assert!(claims.entry(vault(3), now).is_some());
        assert!(claims.entry(vault(u32::MAX), now + CACHE_LIFETIME).is_some());
    }
}
