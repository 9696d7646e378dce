//! Plain values that go into a write and come out of it. They know nothing else of the session.

use crate::vault::merge::Conflict;

/// What a file has beside its bytes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Meta {
    /// Unix permission bits; 0 where unknown.
    pub mode: u32,
    /// Last modification, nanoseconds since 1970; 0 where unknown.
    pub mtime_ns: i64,
}

/// A file that was uploaded, to be committed.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Stored {
    /// Bytes in the file.
    pub size: u64,
    /// Chunks that it was cut into; 0 for one that lives in its entry.
    pub chunks: u64,
    /// Bytes of them that this upload had not seen before.
    pub new_bytes: u64,
}

/// A commit that was acknowledged; of a writer's last one, all of its commits together.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Committed {
    /// Stripes written, tree nodes included.
    pub stripes: u64,
    /// Bytes of shards that they have on all nodes together.
    pub bytes_stored: u64,
    /// How many nodes may be lost without losing any of what was written: the least over all stripes.
    pub losses_survived: usize,
    /// Why that is less than the scheme promises, until repair has made it whole.
    pub degraded: Option<String>,
    /// Files, directories and links in the vault now.
    pub files: u64,
    /// Bytes of all files in the vault now.
    pub bytes: u64,
    /// Other devices have written at the same time: the next read or commit merges.
    pub concurrent: usize,
    /// Paths that another device had changed too, and where its version was saved.
    pub conflicts: Vec<Conflict>,
    /// Another machine wrote with this device's key at the same time. What both stored is kept.
    pub rival: bool,
    /// Nothing had changed, so nothing was written.
    pub unchanged: bool,
}

impl Committed {
    /// What this commit and those before it of the same writer come to together.
    pub(super) fn after(mut self, before: Option<Committed>) -> Committed {
        let Some(before) = before else { return self };
        self.stripes += before.stripes;
        self.bytes_stored += before.bytes_stored;
        if before.losses_survived < self.losses_survived {
            (self.losses_survived, self.degraded) = (before.losses_survived, before.degraded);
        }
        self.concurrent = self.concurrent.max(before.concurrent);
        self.conflicts.splice(..0, before.conflicts);
        self.rival |= before.rival;
        self.unchanged &= before.unchanged;
        self
    }
}
