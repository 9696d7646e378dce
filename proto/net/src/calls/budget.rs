//! Limits the requests or bytes in flight, in total and per caller.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use potluck_proto::sync::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

use crate::limits::ADMISSION_TIME;
use crate::{Caller, Role};

/// A limit on work in flight. Each key has one share across all its connections. A vault's devices also have a common
/// share, because the owner can create any number of them.
pub(crate) struct Budget {
    size: usize,
    /// The share sizes of a key and of a vault.
    parts: [usize; 2],
    free: Arc<Semaphore>,
    shares: Mutex<BTreeMap<[u8; 32], Weak<Semaphore>>>,
}

/// The shares that limit a caller: the size and the free permits of each.
pub(crate) type Shares = Vec<(usize, Arc<Semaphore>)>;

impl Budget {
    /// Each key may use a third, each vault two thirds.
    pub(crate) fn in_thirds(size: usize) -> Self {
        Self::new(size, [size / 3, 2 * (size / 3)])
    }

    /// Each key and each vault may use three quarters: few callers fetch at once, and their answers are large.
    pub(crate) fn in_quarters(size: usize) -> Self {
        Self::new(size, [3 * (size / 4); 2])
    }

    fn new(size: usize, parts: [usize; 2]) -> Self {
        let size = whole(size);
        Self { size, parts: parts.map(whole), free: Arc::new(Semaphore::new(size)), shares: Mutex::default() }
    }

    pub(crate) fn shares_of(&self, caller: &Caller) -> Shares {
        let vault = match &caller.role {
            Role::Device(cert) => Some(cert.vault().0),
            Role::Node(_) | Role::Stranger => None,
        };
        [caller.key.0]
            .into_iter()
            .chain(vault)
            .zip(self.parts)
            .map(|(who, part)| (part, self.share(who, part)))
            .collect()
    }

    fn share(&self, who: [u8; 32], part: usize) -> Arc<Semaphore> {
        let mut shares = self.shares.lock();
        if let Some(share) = shares.get(&who).and_then(Weak::upgrade) {
            return share;
        }
        shares.retain(|_, share| share.strong_count() > 0);
        let share = Arc::new(Semaphore::new(part));
        shares.insert(who, Arc::downgrade(&share));
        share
    }

    /// Takes `count` from the caller's shares and then from the budget, always in this order. An oversized request
    /// takes everything. Returns `None` after waiting for [`ADMISSION_TIME`].
    pub(crate) async fn take(&self, shares: &Shares, count: usize) -> Option<Vec<OwnedSemaphorePermit>> {
        let taking = async {
            let mut taken = Vec::with_capacity(shares.len() + 1);
            for (part, share) in shares {
                taken.push(take(share, count, *part).await?);
            }
            taken.push(take(&self.free, count, self.size).await?);
            Some(taken)
        };
        timeout(ADMISSION_TIME, taking).await.ok()?
    }
}

/// A size in permits.
fn whole(size: usize) -> usize {
    size.clamp(1, u32::MAX as usize)
}

/// Takes `count` permits, capped at `all`. `None` means a closed semaphore, which never happens.
pub(crate) async fn take(free: &Arc<Semaphore>, count: usize, all: usize) -> Option<OwnedSemaphorePermit> {
    let permits = u32::try_from(count.min(all)).unwrap_or(u32::MAX);
    free.clone().acquire_many_owned(permits).await.ok()
}
