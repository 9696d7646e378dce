//! The rule for a *large loss*: which deleted or rewritten files count, and how many of them should alarm the user.
//!
//! `computers::comparison` applies it to a computer's backups, and the check for mass deletions to a vault's live
//! files.

mod tagging;

pub(crate) use self::tagging::RewrittenPictures;
use crate::known_paths::{is_expendable, is_sidecar};
use crate::vault::tree::Difference;

/// Losing a quarter of a folder's files is large if they are at least this many. For fewer, it takes more than half.
pub(crate) const MIN_LOST_FILES: u64 = 10;

/// Losing this many photos, videos and documents is large in a folder of any size.
const MIN_PRECIOUS_FILES: u64 = 100;

/// Returns whether a change below the backed-up folder `backed_up` counts neither as a loss nor as the target of a
/// move. The trash is ignored in this way, so moving a file into it counts as a loss.
pub(crate) fn is_ignored(Difference { key, left, right }: &Difference, backed_up: &[u8]) -> bool {
    is_expendable(key, backed_up) || (is_sidecar(key) && left.is_some() && right.is_some())
}

/// The numbers of files that one backed-up folder, or a vault's live files, have lost.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct LossCounts {
    /// All deleted or rewritten files.
    pub(crate) files: u64,
    /// The photos, videos and documents among them.
    pub(crate) precious: u64,
    /// The *settled* files among them: those that were not in active use, as the two backups before had the same
    /// version.
    pub(crate) settled: u64,
    /// The settled files that were deleted rather than rewritten.
    pub(crate) deleted: u64,
}

impl LossCounts {
    /// Returns whether this loss is large for a folder that `had` so many files. It is if it includes 100 photos,
    /// videos and documents, or at least ten files and a quarter of the folder, or settled files that make up more than
    /// half of it. A single rewritten file is only an edit.
    pub(crate) fn is_large(self, had: u64) -> bool {
        let is_most = 2 * self.settled > had && (self.settled > 1 || self.deleted > 0);
        self.precious >= MIN_PRECIOUS_FILES || (self.files >= MIN_LOST_FILES && 4 * self.files >= had) || is_most
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::known_paths::is_precious;

    #[test]
    fn a_loss_is_large_by_its_share_or_by_its_photos() {
        let deleted = |files| LossCounts { files, precious: 0, settled: files, deleted: files };
        assert!(deleted(10).is_large(40) && deleted(2).is_large(3) && deleted(1).is_large(1));
        assert!(!deleted(10).is_large(41) && !deleted(2).is_large(4) && !deleted(5000).is_large(200_000));
        assert!(!LossCounts { deleted: 0, ..deleted(1) }.is_large(1), "the only file was edited");
        assert!(LossCounts { precious: 400, ..deleted(400) }.is_large(200_000));
        assert!(is_precious(b"Photos/A.JPG") && !is_precious(b".thumbnails/a.png") && !is_precious(b"src/main.rs"));
    }
}
