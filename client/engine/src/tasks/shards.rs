//! Finds the nodes that hold a file's shards, and how many more node failures the file tolerates, for `potluck stat`.

use serde::Serialize;

use crate::session::{Reader, Session, SessionError};
use crate::vault::entry::Entry;

/// The locations of a file's shards, as reported by the reachable nodes.
#[derive(Debug, Serialize)]
pub struct FileShards {
    /// The nodes that hold shards of the file, sorted by zone and name.
    pub holders: Vec<ShardHolder>,
    /// How many more node failures the file tolerates. `None` if it is unreadable now.
    #[serde(rename = "may_fail")]
    pub tolerated_failures: Option<usize>,
    /// The unreachable nodes, which may hold further shards.
    #[serde(rename = "away")]
    pub unreachable: Vec<String>,
}

/// A node that holds shards of a file.
#[derive(Debug, Serialize)]
pub struct ShardHolder {
    /// The node's label.
    pub machine: String,
    /// The node's zone.
    pub zone: String,
    /// The first digits of the node's id.
    pub(crate) id: String,
    /// The number of the file's shards on the node.
    #[serde(rename = "pieces")]
    pub shards: u64,
}

/// Locates a file's shards without fetching its content. Returns `None` for a tiny file, whose content is stored inline
/// in the tree.
pub async fn of_file(session: &Session, reader: &Reader, file: &Entry) -> Result<Option<FileShards>, SessionError> {
    let stripes = Vec::from_iter(reader.open(file.clone()).stripes().await?);
    if stripes.is_empty() {
        return Ok(None);
    }
    let found = session.cluster().auditor().locate(&stripes).await;
    let table = session.cluster().members().table();
    let holder = |(node, shards)| ShardHolder {
        machine: table.names().plain_label(&node),
        zone: table.record(&node).map(|record| record.cert.zone().into()).unwrap_or_default(),
        id: node.short(),
        shards,
    };
    let mut holders = Vec::from_iter(found.shards.into_iter().map(holder));
    holders.sort_by(|left, right| (&left.zone, &left.machine).cmp(&(&right.zone, &right.machine)));
    let mut unreachable = Vec::from_iter(found.silent.iter().map(|node| table.names().plain_label(node)));
    unreachable.sort();
    Ok(Some(FileShards { holders, tolerated_failures: found.failures_tolerated, unreachable }))
}
