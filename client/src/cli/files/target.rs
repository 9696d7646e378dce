//! Computes the destination path for `put` and `get` from the names of the source and the target.
//!
//! A folder copied to a name becomes that name, whether it exists or not, so that a second run does the same as the
//! first. A trailing slash copies *into* a folder.

use potluck_engine::archive::paths::join;

/// The kind and name of what is copied.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CopySource<'a> {
    /// A file's name, which is empty for standard input.
    File(&'a [u8]),
    /// A folder's name, which is empty for the root.
    Folder(&'a [u8]),
}

/// Returns the path of the copy, or an error message.
///
/// `several` means that the command has more than one source. `target_is_folder` means that `target` is an existing
/// folder.
pub(crate) fn destination(
    source: CopySource<'_>,
    target: &[u8],
    several: bool,
    target_is_folder: bool,
) -> Result<Vec<u8>, &'static str> {
    let last = target.rsplit(|&byte| byte == b'/').next().unwrap_or(target);
    // The last part is empty if the path is empty or ends in a slash.
    let is_written_as_folder = matches!(last, b"" | b"." | b"..");
    let inside = match source {
        CopySource::File(_) => several || is_written_as_folder || target_is_folder,
        CopySource::Folder(_) => several || is_written_as_folder,
    };
    if !inside {
        return Ok(target.to_vec());
    }
    match source {
        CopySource::File(b"") => Err("standard input has no name: end the target with a file's name"),
        // The root has no name, so its contents go straight into the target.
        CopySource::Folder(b"") => Ok(target.to_vec()),
        CopySource::File(name) | CopySource::Folder(name) => Ok(join(target, name)),
    }
}

#[cfg(test)]
mod tests {
    use super::{CopySource, destination};

    fn text(source: CopySource<'_>, target: &str, several: bool, exists: bool) -> String {
        destination(source, target.as_bytes(), several, exists)
            .map_or_else(str::to_string, |path| String::from_utf8(path).unwrap())
    }

    #[test]
    fn a_folder_becomes_its_target_every_time() {
        let photos = CopySource::Folder(b"photos");
        assert_eq!(text(photos, "backup", false, false), "backup");
        assert_eq!(text(photos, "backup", false, true), "backup");
        assert_eq!(text(photos, "backup/", false, true), "backup/photos");
        assert_eq!(text(photos, "/", false, true), "/photos");
        assert_eq!(text(photos, ".", false, true), "./photos");
        assert_eq!(text(photos, "backup", true, false), "backup/photos");
        assert_eq!(text(CopySource::Folder(b""), "restore", false, false), "restore");
        assert_eq!(text(CopySource::Folder(b""), ".", false, true), ".");
    }

    #[test]
    fn a_file_goes_into_a_folder_or_gets_the_name() {
        let cat = CopySource::File(b"cat.jpg");
        assert_eq!(text(cat, "pets", false, false), "pets");
        assert_eq!(text(cat, "pets", false, true), "pets/cat.jpg");
        assert_eq!(text(cat, "pets/", false, false), "pets/cat.jpg");
        assert_eq!(text(cat, "", false, true), "cat.jpg");
        assert_eq!(text(cat, "pets", true, false), "pets/cat.jpg");
        assert!(destination(CopySource::File(b""), b"pets/", false, true).is_err());
        assert_eq!(text(CopySource::File(b""), "notes.txt", false, false), "notes.txt");
    }
}
