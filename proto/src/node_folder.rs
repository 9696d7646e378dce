//! The names that a node owns in its folder (node/FORMAT.md), which may be a whole disk with the user's files too.
//! Leaving deletes them, and a restore spares them.

/// The cluster's key, which outlasts the node.
pub const CLUSTER_KEY: &str = "cluster.key";

/// Its settings, which the node only reads.
pub const SETTINGS: &str = "node.toml";

/// All others, in the order of their deletion. The certificate makes it a node, so it follows the data.
#[rustfmt::skip]
pub const NAMES: &[&str] = &[
    "store", "table", "invites", "parcels", "running", "capacity", "peers", "http.token", "listening", "reserves",
    "endings", "activity", "scrub", "rolls", "attendance", "shares", "history", "pause", "watches.json", "watches.seen",
    "holders", "backups", "arrivals", "promises", "dht", SETTINGS, "node.key", "member.cert", "lock",
    "cluster.locked",
];
