//! Numbers of sweeps that devices name for what they store or hold on to.
//!
//! What is stored outlives all sweeps up to the one that is named for it. So a device that names one which its vault
//! has not come to makes what no prune removes, also after the device was revoked. Nodes are believed: what they name,
//! they were told, and it saves stripes that have few shards.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use potluck_proto::id::VaultId;
use tokio::time::Instant;

/// How far a device may be ahead of the newest sweep that heads agree on. A device that prunes names the next one
/// before any head does, and another prune may come in the time for which an answer is remembered.
const AHEAD: u64 = 2;

/// How long it is remembered what head replicas have said: a device that names wrong numbers has them asked so often,
/// and no more.
const REMEMBERED: Duration = Duration::from_secs(10);

/// Vaults whose answers are remembered. Beyond them, devices are believed.
const VAULTS: usize = 1024;

/// What the head replicas of a vault said last.
#[derive(Debug, Default)]
pub(super) struct Answer {
    /// When that was.
    pub(super) at: Option<Instant>,
    /// The newest sweep; `None` if no settled quorum agreed on one.
    pub(super) newest: Option<u64>,
}

impl Answer {
    pub(super) fn is_fresh(&self, now: Instant) -> bool {
        self.at.is_some_and(|at| now.saturating_duration_since(at) < REMEMBERED)
    }

    /// Whether a number is far from what a settled quorum knows.
    pub(super) fn refuses(&self, number: u64) -> bool {
        self.newest.is_some_and(|newest| is_ahead(number, newest))
    }
}

pub(super) fn is_ahead(number: u64, newest: u64) -> bool {
    number > newest.saturating_add(AHEAD)
}

/// What head replicas were asked about.
#[derive(Default)]
pub(super) struct Claims(Mutex<BTreeMap<VaultId, Arc<tokio::sync::Mutex<Answer>>>>);

impl Claims {
    /// The answer about a vault, for one to ask for while others wait; `None` if there is no room for it.
    pub(super) fn about(&self, vault: VaultId, now: Instant) -> Option<Arc<tokio::sync::Mutex<Answer>>> {
        let mut answers = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if answers.len() >= VAULTS && !answers.contains_key(&vault) {
            // One that cannot be locked is being asked for.
            answers.retain(|_, answer| !answer.try_lock().is_ok_and(|answer| !answer.is_fresh(now)));
        }
        let has_room = answers.len() < VAULTS || answers.contains_key(&vault);
        has_room.then(|| answers.entry(vault).or_default().clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_settled_quorum_refuses_and_only_what_is_far_ahead() {
        let answer = |newest| Answer { at: None, newest };
        let refused = |newest, number| answer(newest).refuses(number);
        assert!(!refused(None, u64::MAX), "nobody knows");
        // Whoever prunes names the next one.
        assert!(!refused(Some(0), 1) && !refused(Some(7), 9));
        assert!(refused(Some(0), 3) && refused(Some(7), 10) && refused(Some(7), u64::MAX));
    }

    #[test]
    fn answers_are_bounded_and_forgotten_for_others() {
        let (claims, now) = (Claims::default(), Instant::now());
        let vault = |number: u32| {
            let mut id = [0; 32];
            id[..4].copy_from_slice(&number.to_le_bytes());
            VaultId(id)
        };
        for number in 0..VAULTS as u32 {
            let answer = claims.about(vault(number), now).unwrap();
            *answer.try_lock().unwrap() = Answer { at: Some(now), newest: Some(1) };
        }
        assert!(claims.about(vault(u32::MAX), now).is_none());
        assert!(claims.about(vault(3), now).is_some());
        assert!(claims.about(vault(u32::MAX), now + REMEMBERED).is_some());
    }
}
