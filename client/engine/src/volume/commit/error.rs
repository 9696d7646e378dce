//! Why an upload failed.

use std::io;

use crate::session::SessionError;

/// Why an upload failed. The changes that it did not store stay staged.
#[derive(Debug, thiserror::Error)]
pub enum UploadError {
    /// The cluster did not take it.
    #[error("{0}")]
    Session(#[source] SessionError),
    /// A changed file needs parts of its stored version, and they cannot be read. Other files do not wait for it.
    #[error(
        "the unchanged parts of {path} cannot be read: {}. Its change is kept, and holds no other file back. If no \
         node that is away has those parts, {ACCEPT}. 'potluck put --reread' stores a good copy of the file",
        cause(source)
    )]
    Unreadable {
        /// The file.
        path: String,
        /// The cause.
        source: SessionError,
    },
    /// A changed file needs parts of a version that the vault does not have any more. Other files do not wait for it.
    #[error(
        "the unchanged parts of {path} are gone, because the version that was changed here was removed or replaced, \
         and pruned. Its change is kept, and holds no other file back: {ACCEPT}"
    )]
    Pruned {
        /// The file.
        path: String,
    },
    /// The local disk does not give a file's staged bytes back. Other files do not wait for it.
    #[error(
        "what was written to {path} cannot be read from this machine's disk: {source}. It holds no other file back: \
         save that file anew, or remove it"
    )]
    Damaged {
        /// The file.
        path: String,
        /// The system's error.
        source: io::Error,
    },
    /// The quota has no room for the changes. Removals do not wait for them.
    #[error(
        "the vault's quota has no room for the mount's new data: ask for more space, move new files out of the mount, \
         or remove others. {FREEING}"
    )]
    OverQuota(SessionError),
    /// The nodes have no room for the changes. Removals do not wait for them.
    #[error(
        "the machines' disks have no room for the mount's new data: ask for more space, move new files out of the \
         mount, or remove others. {FREEING}"
    )]
    Full(SessionError),
    /// The local disk failed.
    #[error("the staging on this machine's disk: {0}")]
    Disk(#[from] io::Error),
}

const FREEING: &str = "'potluck prune --now' frees the space of deleted files at once";

const ACCEPT: &str = "'potluck mount --flush --accept-loss' uploads the file with zeros in their place";

/// An error without the advice to wait for nodes, which may all be up.
fn cause(error: &SessionError) -> String {
    match error {
        SessionError::Read(why) => why.to_string(),
        other => other.to_string(),
    }
}

impl UploadError {
    pub(in crate::volume) fn is_for_room(&self) -> bool {
        matches!(self, Self::OverQuota(_) | Self::Full(_))
    }
}

impl From<SessionError> for UploadError {
    fn from(error: SessionError) -> Self {
        match &error {
            SessionError::OverQuota(_) => Self::OverQuota(error),
            SessionError::Put(put) if put.is_for_space() => Self::Full(error),
            _ => Self::Session(error),
        }
    }
}
