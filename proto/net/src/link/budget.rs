//! Admission control for incoming requests: limits the requests or bytes in flight, in total and per caller.
//!
//! A *budget* is the endpoint-wide limit. A *share* is the part of it that one caller may hold at a time. A caller is
//! identified by its public *key*, and a device also by its vault.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use potluck_proto::sync::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

use crate::limits::ADMISSION_TIMEOUT;
use crate::{Caller, PeerRole};

/// A limit on work in flight. Each key has one share across all its connections. A vault's devices also have a common
/// share, because the owner can create any number of them.
pub(crate) struct Budget {
    size: usize,
    /// The size of each key's share.
    key_share_size: usize,
    /// The size of the share that all devices of one vault have in common.
    vault_share_size: usize,
    free: Arc<Semaphore>,
    /// The shares in use, by key or vault id.
    shares: Mutex<BTreeMap<[u8; 32], Weak<Semaphore>>>,
}

/// One key's or vault's part of a budget.
pub(crate) struct Share {
    size: usize,
    free: Arc<Semaphore>,
}

/// The shares that limit one caller: its key's and, for a device, its vault's.
pub(crate) type Shares = Vec<Share>;

impl Budget {
    /// Each key may use a third, each vault two thirds.
    pub(crate) fn in_thirds(size: usize) -> Self {
        Self::new(size, size / 3, 2 * (size / 3))
    }

    /// Each key and each vault may use three quarters. This suits the budget for responses, because few callers
    /// download at once, and each needs much memory.
    pub(crate) fn in_quarters(size: usize) -> Self {
        Self::new(size, 3 * (size / 4), 3 * (size / 4))
    }

    fn new(size: usize, key_share_size: usize, vault_share_size: usize) -> Self {
        let size = clamp_permits(size);
        Self {
            size,
            key_share_size: clamp_permits(key_share_size),
            vault_share_size: clamp_permits(vault_share_size),
            free: Arc::new(Semaphore::new(size)),
            shares: Mutex::default(),
        }
    }

    /// Returns the shares that apply to `caller`.
    pub(crate) fn shares_of(&self, caller: &Caller) -> Shares {
        let mut shares = vec![self.share(caller.key.0, self.key_share_size)];
        if let PeerRole::Device(cert) = &caller.role {
            shares.push(self.share(cert.vault().0, self.vault_share_size));
        }
        shares
    }

    /// Returns the share of a key or vault, and creates it if no connection holds it.
    fn share(&self, owner: [u8; 32], size: usize) -> Share {
        let mut shares = self.shares.lock();
        if let Some(free) = shares.get(&owner).and_then(Weak::upgrade) {
            return Share { size, free };
        }

        shares.retain(|_, share| share.strong_count() > 0);
        let free = Arc::new(Semaphore::new(size));
        shares.insert(owner, Arc::downgrade(&free));
        Share { size, free }
    }

    /// Takes `count` from the caller's shares and then from the budget, always in this order. An oversized request
    /// takes everything. Returns `None` after waiting for [`ADMISSION_TIMEOUT`].
    pub(crate) async fn take(&self, shares: &Shares, count: usize) -> Option<Vec<OwnedSemaphorePermit>> {
        let acquisition = async {
            let mut permits = Vec::with_capacity(shares.len() + 1);
            for share in shares {
                permits.push(take(&share.free, count, share.size).await?);
            }
            permits.push(take(&self.free, count, self.size).await?);
            Some(permits)
        };
        timeout(ADMISSION_TIMEOUT, acquisition).await.ok()?
    }
}

/// Clamps a size to the number of permits that can be acquired at once.
fn clamp_permits(size: usize) -> usize {
    size.clamp(1, u32::MAX as usize)
}

/// Takes `count` permits, capped at `capacity`. `None` means a closed semaphore, which never happens.
pub(crate) async fn take(free: &Arc<Semaphore>, count: usize, capacity: usize) -> Option<OwnedSemaphorePermit> {
    let permits = u32::try_from(count.min(capacity)).unwrap_or(u32::MAX);
    free.clone().acquire_many_owned(permits).await.ok()
}
