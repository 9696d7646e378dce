//! What the system says of a file, beside its bytes, and what a snapshot says it was made of.

use std::fs::Metadata;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::Path;

use bytes::Bytes;

use super::source::Found;
use crate::session::{Kept, Session};
use crate::vault::attributes::Attributes;
use crate::vault::entry::{Entry, Kind};
use crate::vault::path::PATH_LIMIT;
use crate::vault::snapshot::Snapshot;

/// Most bytes of the paths that a snapshot says it was made of, so that its entry holds them.
const PATHS: usize = 8 << 10;

/// File systems that may number their files anew at each mount, as `statfs` names them: FAT, exFAT, FUSE, two of SMB.
const RENUMBERING: [u32; 5] = [0x4d44, 0x2011_bab0, 0x6573_5546, 0xff53_4d42, 0xfe53_4d42];

/// What it is.
pub(super) fn kind(metadata: &Metadata) -> Kind {
    let kind = metadata.file_type();
    match () {
        () if kind.is_dir() => Kind::Dir,
        () if kind.is_symlink() => Kind::Symlink,
        () if kind.is_fifo() => Kind::Fifo,
        () if kind.is_socket() => Kind::Socket,
        () if kind.is_char_device() => Kind::CharDevice,
        () if kind.is_block_device() => Kind::BlockDevice,
        () => Kind::File,
    }
}

/// Since 1970.
pub(super) fn nanoseconds(seconds: i64, rest: i64) -> i64 {
    seconds.saturating_mul(1_000_000_000).saturating_add(rest)
}

/// Whether nobody has written to a file since. One that was deleted or replaced meanwhile was read whole.
pub(super) fn is_quiet(path: &Path, before: &Metadata) -> bool {
    let what = |metadata: &Metadata| (metadata.len(), metadata.mtime(), metadata.mtime_nsec());
    !std::fs::symlink_metadata(path).is_ok_and(|now| now.ino() == before.ino() && what(&now) != what(before))
}

/// The attributes of an entry, if the system says that nothing has happened to its file since.
pub(super) fn untouched(old: &Entry, found: &Found) -> Option<Attributes> {
    let (attributes, metadata) = (Attributes::of(old).ok()?, &found.metadata);
    let is_renumbered = || {
        let place = found.path.parent().filter(|_| metadata.is_symlink()).unwrap_or(&found.path);
        rustix::fs::statfs(place).is_ok_and(|about| RENUMBERING.contains(&(about.f_type as u32)))
    };
    let is_untouched = kind(metadata) == old.kind
        && (!metadata.is_file() || old.size == metadata.len())
        && old.mtime_ns == nanoseconds(metadata.mtime(), metadata.mtime_nsec())
        && attributes.ctime_ns == nanoseconds(metadata.ctime(), metadata.ctime_nsec())
        && (attributes.inode == metadata.ino() || is_renumbered())
        && (!metadata.is_dir() || attributes.device == u64::from(found.mounted));
    is_untouched.then_some(attributes)
}

/// The last snapshot of the same paths on the same machine, by a device that is trusted.
pub(super) fn parent(session: &Session, kept: &[Kept], about: &Snapshot) -> Option<Kept> {
    let of = |snapshot: &Snapshot| (snapshot.host.clone(), snapshot.device, snapshot.paths.clone());
    let same = |kept: &&Kept| session.trusts(kept) && of(&kept.snapshot) == of(about);
    kept.iter().filter(same).max_by_key(|kept| !kept.snapshot.is_ahead(session.now_ms())).cloned()
}

/// What a snapshot says was to be backed up: these paths, sorted, or, where that would be too long, the folders that they are in.
pub(super) fn summary(mut paths: Vec<&Path>) -> Vec<Bytes> {
    let depth = |path: &Path| path.components().count();
    for path in &mut paths {
        *path = path.ancestors().find(|path| path.as_os_str().len() <= PATH_LIMIT).unwrap_or(path);
    }
    loop {
        paths.sort();
        let deepest = paths.iter().map(|path| depth(path)).max().unwrap_or(0);
        if deepest <= 1 || paths.iter().map(|path| path.as_os_str().len()).sum::<usize>() <= PATHS {
            let mut told: Vec<Bytes> =
                paths.into_iter().map(|path| Bytes::copy_from_slice(path.as_os_str().as_bytes())).collect();
            told.sort();
            told.dedup();
            return told;
        }
        for path in paths.iter_mut().filter(|path| depth(path) == deepest) {
            *path = path.parent().unwrap_or(path);
        }
        // What lies in a folder follows it.
        paths.sort();
        paths.dedup_by(|path, folder| path.starts_with(folder));
    }
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use super::*;

    #[test]
    fn a_long_list_of_paths_is_told_by_its_folders() {
        let few = ["/b", "/a/x"].map(Path::new);
        assert_eq!(summary(few.to_vec()), ["/a/x", "/b"]);
        let of = |folder: &str, count: usize| (0..count).map(|n| PathBuf::from(format!("{folder}/{n:040}"))).collect();
        let (one, other): (Vec<PathBuf>, Vec<PathBuf>) = (of("/srv/photos/2026", 700), of("/srv/music", 20));
        let all: Vec<&Path> = one.iter().chain(&other).map(PathBuf::as_path).collect();
        let told = summary(all);
        assert_eq!((told.len(), &told[20][..]), (21, &b"/srv/photos/2026"[..]));
        let long = "x".repeat(5000);
        let long = [format!("/a/{long}"), format!("/b/{long}")];
        assert_eq!(summary(long.iter().map(Path::new).collect()), ["/a", "/b"]);
        assert_eq!(summary(vec![Path::new(&long[0])]), ["/a"]);
    }
}
