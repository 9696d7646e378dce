//! The rule for a *large loss*: which deleted or rewritten files count, and how many of them should alarm the user.
//!
//! A large loss suggests an accident or ransomware. A file is *lost* if it was deleted or rewritten, but not if it was
//! only moved. `computers::comparison` applies the rule to a computer's backups, and the check for mass deletions
//! applies it to a vault's live files.

mod tagging;

pub(crate) use self::tagging::RewrittenPictures;
use crate::known_paths::{is_expendable, is_sidecar};
use crate::vault::tree::Difference;

/// The minimum number of lost files for which losing a quarter of a folder is a large loss.
pub(crate) const MIN_LOST_FILES: u64 = 10;

/// Losing this many photos, videos and documents is large in a folder of any size.
const MIN_PRECIOUS_FILES: u64 = 100;

/// Returns whether a change is irrelevant to the rule. `backed_up_folder` is the backed-up folder that contains the
/// file.
///
/// This applies to expendable files, such as those in the desktop's trash, and to edits of sidecar files, such as a
/// photo's `.xmp`. An ignored file is not recognised as the target of a move either, so a file that is moved into the
/// trash is lost.
pub(crate) fn is_ignored(difference: &Difference, backed_up_folder: &[u8]) -> bool {
    let is_modified = difference.left.is_some() && difference.right.is_some();
    is_expendable(&difference.key, backed_up_folder) || (is_sidecar(&difference.key) && is_modified)
}

/// The numbers of files that one backed-up folder, or a vault's live files, have lost.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct LossCounts {
    /// All deleted or rewritten files.
    pub(crate) files: u64,
    /// The photos, videos and documents among them.
    pub(crate) precious: u64,
    /// The *settled* files among them. A file is settled if it did not change between the two backups before the loss,
    /// which shows that the user was not working on it.
    pub(crate) settled: u64,
    /// The settled files that were deleted rather than rewritten.
    pub(crate) settled_deleted: u64,
}

impl LossCounts {
    /// Returns whether this loss is large for a folder that had `former_file_count` files. One of these is enough:
    ///
    /// - It includes at least 100 photos, videos and documents.
    /// - It includes at least ten files, and at least a quarter of the folder.
    /// - Its settled files are more than half of the folder, unless that is just one rewritten file.
    pub(crate) fn is_large(self, former_file_count: u64) -> bool {
        let has_many_precious_files = self.precious >= MIN_PRECIOUS_FILES;
        let is_quarter_of_folder = self.files >= MIN_LOST_FILES && 4 * self.files >= former_file_count;
        let is_more_than_one_edit = self.settled > 1 || self.settled_deleted > 0;
        let is_most_of_folder = 2 * self.settled > former_file_count && is_more_than_one_edit;
        has_many_precious_files || is_quarter_of_folder || is_most_of_folder
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::known_paths::is_photo_or_document;

    #[test]
    fn a_loss_is_large_by_its_share_or_by_its_photos() {
        let deleted = |files| LossCounts { files, precious: 0, settled: files, settled_deleted: files };
        assert!(deleted(10).is_large(40) && deleted(2).is_large(3) && deleted(1).is_large(1));
        assert!(!deleted(10).is_large(41) && !deleted(2).is_large(4) && !deleted(5000).is_large(200_000));
        assert!(!LossCounts { settled_deleted: 0, ..deleted(1) }.is_large(1), "the only file was edited");
        assert!(LossCounts { precious: 400, ..deleted(400) }.is_large(200_000));
        assert!(
            is_photo_or_document(b"Photos/A.JPG")
                && !is_photo_or_document(b".thumbnails/a.png")
                && !is_photo_or_document(b"src/main.rs")
        );
    }
}
