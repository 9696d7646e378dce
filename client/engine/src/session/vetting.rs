//! Records when this device first saw each node of the cluster (its *arrival*).
//!
//! A thief who has stolen a node that can invite could admit many fake nodes, collect shards on them and then destroy
//! those. So a node counts as *vetted* only once it has been known for 30 days, or the cluster key has confirmed it.
//! While there are enough vetted nodes, the client does not rely on the others. See [`Arrivals`].

use potluck_proto::clocks::DualTimestamp;
use potluck_proto::member::Arrivals;

use crate::session::outage::Connection;

const FILE: &str = "arrivals";

impl Connection<'_> {
    /// Loads the arrival times. If the file is missing or damaged, the list starts empty and every node's wait starts
    /// again.
    pub(crate) fn arrivals(self) -> Arrivals {
        let bytes = self.session.folder().read(FILE).ok().flatten();
        bytes.and_then(|bytes| Arrivals::decode(&bytes).ok()).unwrap_or_default()
    }

    /// Records the arrival of the nodes that are known now, and notifies the cluster client of those that have been
    /// known for long enough to be vetted.
    pub(crate) fn vet_members(self) {
        // If the local clock is behind the nodes' clocks, date arrivals by theirs. Most nodes may be the very ones
        // being vetted, so their clocks may only lengthen the wait, never shorten it.
        let local_ms = self.session.inner.clock.local_ms();
        let arrival_ms = local_ms.saturating_add(self.local_clock_lag_ms(local_ms));
        // A node also counts its running time, but a client runs only briefly, and goes by the wall clock alone.
        let now = DualTimestamp { wall_ms: Some(arrival_ms), running_ms: 0 };

        let mut arrivals = self.arrivals();
        let members = self.session.cluster().members();
        let has_changed = arrivals.observe(&members.table(), now);
        if has_changed && let Err(error) = self.session.folder().replace(FILE, &arrivals.encode()) {
            tracing::warn!(%error, "cannot save the list of arrivals");
        }
        let vetted_by_age = arrivals.aged_by_wall_clock(local_ms);
        members.set_aged_nodes(vetted_by_age);
    }

    /// Returns how far the local clock is behind the nodes' clocks, or 0 if it is ahead or that is unknown.
    fn local_clock_lag_ms(self, local_ms: u64) -> u64 {
        match self.session.cluster().clock_ahead_ms(local_ms) {
            Some(ahead_ms) if ahead_ms < 0 => ahead_ms.unsigned_abs(),
            _ => 0,
        }
    }
}
