//! The plain values that a `Writer` takes and returns: file metadata, and the results of uploads and commits.

use crate::vault::merge::Conflict;

/// A file's metadata.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Meta {
    /// Unix permission bits; 0 where unknown.
    pub mode: u32,
    /// Last modification, nanoseconds since 1970; 0 where unknown.
    pub mtime_ns: i64,
}

/// Statistics of a file that has been uploaded but not yet committed.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct UploadStats {
    /// Bytes in the file.
    pub size: u64,
    /// Its number of chunks; 0 for an inline file.
    pub(crate) chunks: u64,
    /// Bytes that were not deduplicated.
    pub new_bytes: u64,
}

/// An acknowledged commit. A writer's final commit reports the totals of all its commits.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CommitResult {
    /// Stripes written, tree nodes included.
    pub stripes: u64,
    /// Their shard bytes on all nodes.
    pub bytes_stored: u64,
    /// Node losses that the written data survives: the minimum over all stripes.
    pub losses_survived: usize,
    /// A warning if the data tolerates fewer losses than the vault's scheme should.
    pub degraded: Option<String>,
    /// Files, directories and links in the vault now.
    pub files: u64,
    /// Bytes of all files in the vault now.
    pub bytes: u64,
    /// Concurrent heads of other devices. The next read or commit merges them.
    pub concurrent: usize,
    /// Paths that another device had changed too, and where its version was saved.
    pub conflicts: Vec<Conflict>,
    /// Another machine wrote with this device's key at the same time. Both writes are kept.
    pub key_used_elsewhere: bool,
    /// Nothing had changed, so nothing was written.
    pub unchanged: bool,
}

impl CommitResult {
    /// Adds the totals of the writer's earlier commits.
    pub(in crate::session) fn with_earlier(mut self, before: Option<CommitResult>) -> CommitResult {
        let Some(before) = before else { return self };
        self.stripes += before.stripes;
        self.bytes_stored += before.bytes_stored;
        if before.losses_survived < self.losses_survived {
            self.losses_survived = before.losses_survived;
            self.degraded = before.degraded;
        }
        self.concurrent = self.concurrent.max(before.concurrent);
        self.conflicts.splice(..0, before.conflicts);
        self.key_used_elsewhere |= before.key_used_elsewhere;
        self.unchanged &= before.unchanged;
        self
    }
}
