//! The rule for a large loss: which files count, and how many are many.
//!
//! `computers::comparison` applies it to a computer's backups, and `tasks::deletions` to a vault's present files.

mod tagging;

pub(crate) use self::tagging::RewrittenPictures;
use crate::known_paths::{comes_and_goes, is_sidecar};
use crate::vault::tree::Difference;

/// A quarter of a folder's files is a large loss from this number on. Below it, more than half of them is.
pub(crate) const FEW: u64 = 10;

/// So many photos, films and documents are a large loss in a folder of any size.
const PRECIOUS: u64 = 100;

/// Whether a change below the `kept` folder is neither a loss nor the arrival of a file that has moved. So the way into
/// the trash is a loss.
pub(crate) fn is_ignored(Difference { key, left, right }: &Difference, kept: &[u8]) -> bool {
    comes_and_goes(key, kept) || (is_sidecar(key) && left.is_some() && right.is_some())
}

/// What one kept folder, or a vault's present files, have lost.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Loss {
    pub(crate) files: u64,
    pub(crate) precious: u64,
    /// The files that two backups in a row had, and the deleted ones among them.
    pub(crate) settled: u64,
    pub(crate) deleted: u64,
}

impl Loss {
    /// `had` is the number of the folder's files before. One rewritten file is an edit, however small the folder is.
    pub(crate) fn is_large(self, had: u64) -> bool {
        let is_most = 2 * self.settled > had && (self.settled > 1 || self.deleted > 0);
        self.precious >= PRECIOUS || (self.files >= FEW && 4 * self.files >= had) || is_most
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::known_paths::is_precious;

    #[test]
    fn a_loss_is_large_by_its_share_or_by_its_photos() {
        let deleted = |files| Loss { files, precious: 0, settled: files, deleted: files };
        assert!(deleted(10).is_large(40) && deleted(2).is_large(3) && deleted(1).is_large(1));
        assert!(!deleted(10).is_large(41) && !deleted(2).is_large(4) && !deleted(5000).is_large(200_000));
        assert!(!Loss { deleted: 0, ..deleted(1) }.is_large(1), "the only file was edited");
        assert!(Loss { precious: 400, ..deleted(400) }.is_large(200_000));
        assert!(is_precious(b"Photos/A.JPG") && !is_precious(b".thumbnails/a.png") && !is_precious(b"src/main.rs"));
    }
}
