//! Lists the mounted file systems of macOS, and identifies their disks. `volumes.rs` has the same functions for Linux.

#![expect(unsafe_code, reason = "rustix does not wrap getfsstat")]

use std::time::UNIX_EPOCH;

use crate::os::Volume;

/// Most mounts that are listed.
const MAX_MOUNTS: usize = 256;

/// Converts a zero-terminated C string.
fn text(chars: &[libc::c_char]) -> String {
    let bytes = chars.iter().take_while(|character| **character != 0).map(|character| character.cast_unsigned());
    String::from_utf8_lossy(&Vec::from_iter(bytes)).into()
}

/// Returns the mounted file systems without accessing them.
pub(crate) fn all() -> Vec<Volume> {
    let mut mounts = Vec::<libc::statfs>::with_capacity(MAX_MOUNTS);
    let bytes = (MAX_MOUNTS * size_of::<libc::statfs>()) as libc::c_int;
    // SAFETY: the buffer has so many bytes, and the call returns how many entries it has filled.
    unsafe {
        let count = libc::getfsstat(mounts.as_mut_ptr(), bytes, libc::MNT_NOWAIT);
        mounts.set_len(usize::try_from(count).unwrap_or(0).min(MAX_MOUNTS));
    }
    let volume = |mount: &libc::statfs| Volume {
        path: text(&mount.f_mntonname).into(),
        file_system: text(&mount.f_fstypename),
        source: text(&mount.f_mntfromname),
        subfolder: String::new(),
        is_removable: text(&mount.f_mntonname).starts_with("/Volumes/"),
    };
    mounts.iter().map(volume).collect()
}

/// Identifies a file system by the time at which it was formatted. FAT does not record that.
pub(crate) fn identity(volume: &Volume) -> Option<String> {
    let root_metadata = ["apfs", "hfs"].contains(&volume.file_system.as_str()).then(|| volume.path.metadata())?;
    Some(root_metadata.ok()?.created().ok()?.duration_since(UNIX_EPOCH).ok()?.as_nanos().to_string())
}

/// Returns the drive that a volume is on. For example, `/dev/disk3s1` is on drive 3.
pub(crate) fn drives(volume: &Volume) -> Vec<String> {
    let number = volume.source.strip_prefix("/dev/disk").and_then(|rest| rest.split('s').next());
    vec![number.unwrap_or(&volume.source).into()]
}
