//! Lists and identifies the Windows drives that have a letter. `unix/volumes.rs` documents the contract.

use windows_sys::Win32::System::WindowsProgramming::{DRIVE_FIXED, DRIVE_REMOTE, DRIVE_REMOVABLE};

use super::{calls, metadata};
use crate::os::{FileIdentity, Volume};

pub(crate) fn all() -> Vec<Volume> {
    let drive = |letter: u8| {
        let kind = calls::drive_type(letter);
        [DRIVE_FIXED, DRIVE_REMOTE, DRIVE_REMOVABLE].contains(&kind).then(|| Volume {
            path: format!(r"{}:\", char::from(letter)).into(),
            file_system: if kind == DRIVE_REMOTE { "cifs".into() } else { String::new() },
            is_removable: kind == DRIVE_REMOVABLE,
            ..Volume::default()
        })
    };
    (b'C'..=b'Z').filter_map(drive).collect()
}

/// Returns the volume's serial number.
pub(crate) fn identity(volume: &Volume) -> Option<String> {
    Some(metadata::stat(&volume.path).ok()?.dev()).filter(|serial| *serial != 0).map(|serial| format!("{serial:x}"))
}

/// Counts each letter as a drive of its own, even if it is only a partition.
pub(crate) fn drives(volume: &Volume) -> Vec<String> {
    vec![volume.path.to_string_lossy().into()]
}
