//! What a node reports about itself and the cluster, to people and to Prometheus. Nothing here changes stored data.
//!
//! `status` describes this node, `overview` combines the statuses of all members, and `activity` keeps a history.
//! `http` and `page` serve all three, and `problems` presents what is wrong with this node. `stale_backups` sends a
//! notification when a vault's backups stop.

pub(crate) mod activity;
mod gauges;
pub mod http;
pub mod overview;
pub mod page;
mod problems;
pub mod stale_backups;
pub(crate) mod status;

use std::net::SocketAddr;
use std::sync::Arc;

use self::activity::Activity;
use self::overview::OverviewCache;
use crate::context::{NodeContext, Subsystem};
use crate::inventory::sync::InventorySync;
use crate::membership::Membership;
use crate::membership::own_record::OwnRecord;
use crate::network::Network;
use crate::repair::Repair;
use crate::storage::Storage;
use crate::store::segments::SegmentStore;
use crate::vaults::Vaults;

/// The handle of the monitoring subsystem. It reads the state of all other subsystems.
pub struct Monitor {
    pub(crate) ctx: Arc<NodeContext>,
    pub(crate) membership: Arc<Membership>,
    pub(crate) own_record: Arc<OwnRecord>,
    pub(crate) store: Arc<SegmentStore>,
    pub(crate) vaults: Arc<Vaults>,
    pub(crate) inventory_sync: Arc<InventorySync>,
    pub(crate) repair: Arc<Repair>,
    pub(crate) storage: Arc<Storage>,
    pub(crate) network: Arc<Network>,

    pub(crate) activity: Activity,
    pub(crate) overview: OverviewCache,
    /// The address of the HTTP server, if it is enabled.
    pub(crate) http: Option<SocketAddr>,
}

impl Subsystem for Monitor {
    fn context(&self) -> &NodeContext {
        &self.ctx
    }
}
