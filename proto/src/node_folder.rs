//! The names of the files that a node owns in its data directory (node/FORMAT.md).
//!
//! That directory may be a whole disk that also has the user's files. So leaving the cluster deletes only these names,
//! and a restore does not overwrite them.

/// The file with the cluster key, which is kept when the node is removed.
pub const CLUSTER_KEY: &str = "cluster.key";

/// The settings file, which the node only reads.
pub const SETTINGS: &str = "node.toml";

/// All names but the cluster key's, in the order of deletion. The certificate marks the directory as a node's, so it is
/// deleted after the data.
#[rustfmt::skip]
pub const NAMES: &[&str] = &[
    "store", "table", "invites", "parcels", "running", "capacity", "peers", "http.token", "listening", "reserves",
    "endings", "activity", "scrub", "rolls", "attendance", "shares", "history", "pause", "watches.json", "watches.seen",
    "holders", "backups", "arrivals", "promises", "dht", SETTINGS, "node.key", "member.cert", "lock",
    "cluster.locked",
];
