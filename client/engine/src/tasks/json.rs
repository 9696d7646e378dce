//! The `--json` representations of snapshots, entries, check reports, prune plans and losses.
//!
//! Scripts depend on every field, so the names are spelled out here rather than derived from the Rust types.

use serde::{Serialize, Serializer};
use serde_json::{Value, json};

use crate::human;
use crate::session::{CheckReport, DegradedStripe, ListedSnapshot, PrunePlan, TreeLoss, UnreadableItem};
use crate::vault::entry::{Entry, EntryKind};

impl Serialize for ListedSnapshot {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let ListedSnapshot { id, snapshot, .. } = self;
        let (entries, bytes) = snapshot.files.as_ref().map_or((0, 0), |root| (root.count, root.size));
        let mut value = json!({
            "id": id,
            "time_ms": snapshot.time_ms,
            "host": snapshot.host,
            "paths": snapshot.paths.iter().map(|path| String::from_utf8_lossy(path)).collect::<Vec<_>>(),
            "tags": snapshot.tags,
            "complete": snapshot.complete,
            "entries": entries,
            "bytes": bytes,
            "new_bytes": snapshot.new_bytes,
            "not_read": snapshot.left_out,
            "seconds": snapshot.took_ms as f64 / 1e3,
            "device": self.guest.map(|device| device.to_string()),
        });
        if snapshot.paths.iter().any(|path| str::from_utf8(path).is_err()) {
            value["paths_hex"] = snapshot.paths.iter().map(|path| human::hex(path)).collect();
        }
        value.serialize(serializer)
    }
}

impl Serialize for TreeLoss {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        json!({ "of": self.tree.name(), "entries": self.entries, "bytes": self.bytes, "why": self.why })
            .serialize(serializer)
    }
}

impl Serialize for UnreadableItem {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut value = json!({ "why": self.error.to_string(), "of": self.tree.name() });
        set_path(&mut value, "path", &self.near);
        value.serialize(serializer)
    }
}

impl Serialize for DegradedStripe {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let (needed, shards) = self.scheme.map(|scheme| (scheme.k(), scheme.n())).unzip();
        json!({ "stripe": self.stripe.to_string(), "proved": self.proved, "needed": needed, "shards": shards })
            .serialize(serializer)
    }
}

impl Serialize for CheckReport {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        json!({
            "entries": self.entries,
            "stripes": self.stripes,
            "whole": self.complete_stripes,
            "lacking": self.degraded,
            "unproved": self.failed_proofs,
            "nodes_away": self.unavailable_nodes,
            "read_bytes": self.bytes_read,
            "wrong": self.unreadable_parts,
            "lost": self.losses.all,
        })
        .serialize(serializer)
    }
}

impl Serialize for PrunePlan {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        json!({
            "stripes": self.stripe_count,
            "needed_bytes": self.needed_bytes,
            "moved_bytes": self.bytes_to_move,
            "freed_by_moving_bytes": self.freed_bytes,
            "lost": self.losses.all,
        })
        .serialize(serializer)
    }
}

/// Returns the JSON object for the entry at `key`. `target` is the target of a symbolic link.
pub fn entry_object(key: &[u8], entry: &Entry, target: Option<&[u8]>) -> Value {
    let mut value = json!({
        "kind": kind_name(entry.kind),
        "size": entry.size,
        "mode": format!("{:04o}", entry.mode),
        "mtime_ns": entry.mtime_ns,
    });
    set_path(&mut value, "path", key);
    if let Some(target) = target {
        set_path(&mut value, "target", target);
    }
    value
}

/// Sets a JSON field to a path. A path that is not UTF-8 also appears in hexadecimal, as `FIELD_hex`.
pub fn set_path(value: &mut Value, field: &str, path: &[u8]) {
    value[field] = String::from_utf8_lossy(path).into();
    if str::from_utf8(path).is_err() {
        value[format!("{field}_hex")] = human::hex(path).into();
    }
}

/// Returns the name of an entry kind, as it appears in JSON.
pub fn kind_name(kind: EntryKind) -> &'static str {
    match kind {
        EntryKind::File => "file",
        EntryKind::Dir => "dir",
        EntryKind::Symlink => "symlink",
        EntryKind::Fifo => "fifo",
        EntryKind::Socket => "socket",
        EntryKind::CharDevice => "character device",
        EntryKind::BlockDevice => "block device",
        EntryKind::Snapshot => "snapshot",
        EntryKind::Other(_) => "other",
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::session::Progress;

    #[tokio::test]
    async fn a_path_that_is_not_utf8_also_appears_in_hex() {
        let (session, _nodes) = crate::session::tests::losses::with_lost_leaves("").await;
        let state = session.state().await.unwrap();
        let mut part =
            session.maintenance().check(&state, None, &Progress::default()).await.unwrap().unreadable_parts.remove(0);
        assert!(json!(part).get("path_hex").is_none());
        part.near = Bytes::from_static(b"a\xff");
        assert_eq!(json!(part)["path_hex"], "61ff");
    }
}
