//! Finds a snapshot by the leading digits of its id, which is how users name snapshots.

use crate::session::ListedSnapshot;

/// The minimum number of digits that identify a snapshot.
pub const MIN_ID_DIGITS: usize = 4;

/// Why the given digits do not select exactly one snapshot. Each variant contains the input.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SnapshotIdError {
    /// The input is too short, or is not hexadecimal.
    #[error("{0:?} does not name a snapshot")]
    Malformed(String),
    /// No id begins with these digits.
    #[error("no snapshot's id begins with {0}")]
    Unknown(String),
    /// Several ids begin with these digits.
    #[error("several snapshots begin with {0}")]
    Ambiguous(String),
}

/// Returns the one snapshot whose id begins with `digits`, in upper or lower case.
pub(crate) fn find_by_id<'s>(
    snapshots: &'s [ListedSnapshot],
    digits: &str,
) -> Result<&'s ListedSnapshot, SnapshotIdError> {
    if digits.len() < MIN_ID_DIGITS || !digits.bytes().all(|digit| digit.is_ascii_hexdigit()) {
        return Err(SnapshotIdError::Malformed(digits.into()));
    }
    let prefix = digits.to_lowercase();
    let matches = || snapshots.iter().filter(|listed| listed.id.starts_with(&prefix));

    // A guest may have copied one of the owner's snapshots, id included. The owner's takes priority.
    let is_by_guest = |listed: &&ListedSnapshot| listed.guest.is_some();
    let best = matches().min_by_key(is_by_guest).ok_or_else(|| SnapshotIdError::Unknown(digits.into()))?;
    if matches().any(|listed| listed.id != best.id) {
        return Err(SnapshotIdError::Ambiguous(digits.into()));
    }
    Ok(best)
}
