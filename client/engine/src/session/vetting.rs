//! Records when this device first saw each node of the cluster (its *arrival*). A node counts as *vetted*, and so as
//! unlikely to be a thief's fake, once it has been known for a while. See [`Arrivals`].

use potluck_proto::clocks::DualTimestamp;
use potluck_proto::member::Arrivals;

use crate::session::outage::Connection;

const FILE: &str = "arrivals";

impl Connection<'_> {
    /// Loads the arrival times. If the file is missing or damaged, the list starts empty and all nodes count as new.
    pub(crate) fn arrivals(self) -> Arrivals {
        let bytes = self.session.folder().read(FILE).ok().flatten();
        bytes.and_then(|bytes| Arrivals::decode(&bytes).ok()).unwrap_or_default()
    }

    /// Records the nodes that are known now, and updates the member table with those that are no longer new.
    pub(crate) fn vet_members(self) {
        // If the local clock is behind the nodes' clocks, date arrivals by theirs. Most nodes may be the very ones
        // being vetted, so their clocks may only lengthen the wait, never shorten it.
        let own_ms = self.session.inner.clock.local_ms();
        let behind_ms = self.session.cluster().clock_ahead_ms(own_ms).unwrap_or(0).min(0).unsigned_abs();
        let seen = DualTimestamp { wall_ms: Some(own_ms.saturating_add(behind_ms)), running_ms: 0 };
        let mut arrivals = self.arrivals();
        let members = self.session.cluster().members();
        if arrivals.observe(&members.table(), seen)
            && let Err(error) = self.session.folder().replace(FILE, &arrivals.encode())
        {
            tracing::warn!(%error, "cannot save the list of arrivals");
        }
        members.set_aged(arrivals.aged_at(own_ms));
    }
}
