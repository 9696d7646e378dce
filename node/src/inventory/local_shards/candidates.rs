//! Collects the local stripes that may be missing from the inventory's *list* of the stripes that must exist.
//!
//! A writer adds its stripes to the list when it commits, but the list may have been lost since. So local stripes that
//! have gained a shard or passed an audit become *candidates*. `sync::maintenance` takes them, and adds those that have
//! enough holders to the list.

use std::collections::BTreeSet;

use potluck_proto::id::StripeId;

use super::LocalShards;

/// The maximum number of candidates. Beyond it, all stripes are checked instead.
const MAX_CANDIDATES: usize = 65_536;

/// The local stripes that may have to be added to the inventory's list.
pub(crate) enum Candidates {
    /// Every local stripe must be checked, as after a start.
    All,
    Only(BTreeSet<StripeId>),
}

impl LocalShards {
    /// Adds candidates for listing.
    pub(crate) fn add_listing_candidates(&self, stripes: impl IntoIterator<Item = StripeId>) {
        let mut candidates = self.candidates.lock();
        let Candidates::Only(selected) = &mut *candidates else { return };
        selected.extend(stripes);
        if selected.len() > MAX_CANDIDATES {
            *candidates = Candidates::All;
        }
    }

    /// Makes every local stripe a candidate for listing.
    pub(crate) fn make_all_listing_candidates(&self) {
        *self.candidates.lock() = Candidates::All;
    }

    /// Takes the candidates, and leaves none.
    pub(crate) fn take_candidates(&self) -> Candidates {
        std::mem::replace(&mut *self.candidates.lock(), Candidates::Only(BTreeSet::new()))
    }
}
