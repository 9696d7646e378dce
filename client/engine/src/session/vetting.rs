//! When this device has first seen each machine of the cluster. See [`Arrivals`].

use potluck_proto::clocks::Stamp;
use potluck_proto::member::Arrivals;

use crate::session::outage::Connection;

const FILE: &str = "arrivals";

impl Connection<'_> {
    /// A damaged file begins anew, and all machines with it.
    pub(crate) fn arrivals(self) -> Arrivals {
        let bytes = self.session.folder().read(FILE).ok().flatten();
        bytes.and_then(|bytes| Arrivals::decode(&bytes).ok()).unwrap_or_default()
    }

    /// Notes the machines that are known now, and tells the cluster which are no longer new.
    pub(crate) fn vet_members(self) {
        // Most of the nodes may be the very ones in question, so their clocks can only lengthen the wait.
        let own_ms = self.session.inner.clock.own_ms();
        let behind_ms = self.session.cluster().clock_ahead_ms(own_ms).unwrap_or(0).min(0).unsigned_abs();
        let seen = Stamp { wall_ms: Some(own_ms.saturating_add(behind_ms)), running_ms: 0 };
        let mut arrivals = self.arrivals();
        let members = self.session.cluster().members();
        if arrivals.follow(&members.table(), seen)
            && let Err(error) = self.session.folder().replace(FILE, &arrivals.encode())
        {
            tracing::warn!(%error, "cannot save the list of arrivals");
        }
        members.set_aged(arrivals.aged_at(own_ms));
    }
}
