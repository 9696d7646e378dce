//! How other nodes and clients find and reach this node.
//!
//! `reach` tests whether the node is publicly reachable, and `mapping` asks the router to forward its port. `beacon`
//! finds members on the LAN, and `dht` finds them on the internet after all addresses have changed. `rival` detects a
//! second process that uses this node's key. The transport itself is the crate `potluck-net`.

pub(crate) mod beacon;
pub(crate) mod dht;
pub mod mapping;
pub mod reach;
pub mod rival;

use std::sync::Arc;

use potluck_net::ReachabilityTest;
use potluck_proto::sync::Mutex;
use tokio::time::Instant;

use self::mapping::Mapping;
use crate::context::{NodeContext, Subsystem};
use crate::membership::Membership;
use crate::membership::handle::SwimHandle;
use crate::membership::own_record::OwnRecord;
pub use crate::os::route;

/// The handle of the network subsystem.
pub(crate) struct Network {
    pub(crate) ctx: Arc<NodeContext>,
    pub(crate) membership: Arc<Membership>,
    pub(crate) swim: SwimHandle,
    pub(crate) own_record: Arc<OwnRecord>,

    /// The ports that the router forwards to this node.
    pub(crate) mapping: Arc<Mapping>,
    pub(crate) last_reach_test: Mutex<LastReachabilityTest>,
    /// Whose choice counts for publishing on the DHT while `dht` is not set: the founder's, as under version 0.5, or
    /// only the owner's.
    pub(crate) dht_consent_source: dht::ConsentSource,
}

/// The result of asking some members to dial this node.
#[derive(Default)]
pub(crate) struct LastReachabilityTest {
    /// What each of those members observed.
    witnesses: Vec<ReachabilityTest>,
    /// When the test ended, or `None` before the first test.
    ended_at: Option<Instant>,
}

impl Subsystem for Network {
    fn context(&self) -> &NodeContext {
        &self.ctx
    }
}

impl Network {
    /// Renews this node's record at once if its addresses have changed.
    async fn publish_addresses(self: &Arc<Self>) {
        if let Err(error) = self.blocking(|network| network.own_record.refresh()).await.flatten() {
            tracing::error!(%error, "this node's record cannot be written to disk");
        }
    }
}
