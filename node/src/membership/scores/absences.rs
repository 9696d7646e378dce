//! Stores each peer's current *absence*, the time for which it has been down, in that peer's entry of `PeerScores`. The
//! task in `membership::absence` computes the absences. They are kept here so that they survive a restart, and for
//! repair and the status to read.

use std::collections::BTreeMap;

use potluck_proto::id::NodeId;
use tokio::time::Instant;

use super::{Absence, PeerScores};

impl PeerScores {
    /// Returns the absences last given to `set_absences`.
    #[must_use]
    pub(crate) fn absences(&self) -> BTreeMap<NodeId, Absence> {
        let peers = self.peers.lock();
        let absences = peers.iter().filter(|(_, peer)| !peer.absence.time.is_zero());
        absences.map(|(node, peer)| (*node, peer.absence)).collect()
    }

    /// Returns when a peer went down, or `now` if this node has not noticed that.
    ///
    /// `generation` is the version of the peer's current member record, or `None` if it has none. A stored absence
    /// counts only for the same generation, because a newer record proves that the peer has run since.
    #[must_use]
    pub(crate) fn away_since(&self, node: &NodeId, generation: Option<u64>, now: Instant) -> Instant {
        let absence = self.peers.lock().get(node).map(|peer| peer.absence);
        let absence = absence.filter(|absence| Some(absence.generation) == generation);
        absence.and_then(|absence| now.checked_sub(absence.time)).unwrap_or(now)
    }

    /// Stores the absences, so that they survive a restart.
    pub(crate) fn set_absences(&self, absences: &BTreeMap<NodeId, Absence>) {
        for (node, peer) in self.peers.lock().iter_mut() {
            peer.absence = absences.get(node).copied().unwrap_or_default();
        }
    }

    /// Returns when the task in `membership::absence` last updated the absences, in milliseconds since 1970. After a
    /// restart, that task adds the time since then to them.
    pub(crate) fn absences_checked_ms(&self) -> Option<u64> {
        *self.checked_ms.lock()
    }

    pub(crate) fn set_absences_checked_ms(&self, checked_ms: Option<u64>) {
        *self.checked_ms.lock() = checked_ms;
    }
}
