//! What a node tells people and Prometheus about itself and the cluster. Nothing here changes stored data.

pub(crate) mod activity;
pub mod http;
pub mod overview;
pub mod page;
pub mod stale_backups;
pub(crate) mod status;
