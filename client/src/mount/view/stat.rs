//! Shows and changes modes, owners, times and extended attributes.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use fuser::{Errno, FileAttr, FileType, INodeNo, TimeOrNow};
use rustix::fs::XattrFlags;

use super::View;
use super::base::Stop;
use crate::mount::settings::Shows;
use crate::mount::staging::{Draft, Edit, Metadata};
use crate::vault::entry::{ENTRY_LIMIT, Kind, TARGET_LIMIT};

/// Preferred size of reads and writes, in bytes: the most that the kernel sends in one request.
const IO_SIZE: u32 = 1 << 20;

/// Bytes in a block, as `stat` counts them.
const BLOCK: u64 = 512;

const PERMISSIONS: u32 = 0o7777;
const SETUID: u32 = 0o4000;
pub(super) const SETGID: u32 = 0o2000;
const GROUP_RUNS: u32 = 0o010;

/// Stands for no permissions at all, since an entry's mode 0 means "unknown".
const NO_PERMISSIONS: u32 = 0o10000;

/// Most bytes of a file's extended attributes. The rest of its entry is for the content and the other fields.
const XATTRS_LIMIT: usize = ENTRY_LIMIT - TARGET_LIMIT - 288;

/// Most bytes that the two lengths of an extended attribute take.
const XATTR_COST: usize = 4;

/// The user and group of the process behind a request.
#[derive(Debug, Clone, Copy, Default)]
pub(in crate::mount) struct Caller {
    pub(in crate::mount) uid: u32,
    pub(in crate::mount) gid: u32,
}

/// The fields that a request sets.
#[derive(Debug, Clone, Copy, Default)]
pub(in crate::mount) struct SetStat {
    pub(in crate::mount) mode: Option<u32>,
    pub(in crate::mount) uid: Option<u32>,
    pub(in crate::mount) gid: Option<u32>,
    pub(in crate::mount) size: Option<u64>,
    pub(in crate::mount) atime: Option<TimeOrNow>,
    pub(in crate::mount) mtime: Option<TimeOrNow>,
}

/// `None` for a kind that is not shown. A vault must not give access to this machine's devices.
pub(super) fn file_type(kind: Kind) -> Option<FileType> {
    match kind {
        Kind::File => Some(FileType::RegularFile),
        Kind::Dir => Some(FileType::Directory),
        Kind::Symlink => Some(FileType::Symlink),
        Kind::Fifo => Some(FileType::NamedPipe),
        Kind::Socket => Some(FileType::Socket),
        Kind::CharDevice | Kind::BlockDevice | Kind::Snapshot | Kind::Other(_) => None,
    }
}

pub(super) fn permissions(draft: &Draft) -> u32 {
    match (draft.kind(), draft.metadata.mode) {
        (Kind::Symlink, _) => 0o777,
        (Kind::Dir, 0) => 0o755,
        (_, 0) => 0o644,
        (_, mode) => mode & PERMISSIONS,
    }
}

pub(super) fn stored_mode(mode: u32) -> u32 {
    if mode & PERMISSIONS == 0 { NO_PERMISSIONS } else { mode & PERMISSIONS }
}

/// Nanoseconds since 1970, saturating in the years 1677 and 2262.
pub(in crate::mount) fn nanoseconds(time: SystemTime) -> i64 {
    let count = |span: Duration| i64::try_from(span.as_nanos()).unwrap_or(i64::MAX);
    time.duration_since(UNIX_EPOCH).map_or_else(|before| -count(before.duration()), count)
}

/// A time from a request. Before 1970, fuser subtracts the kernel's fraction of a second where it should add it.
fn requested(time: TimeOrNow, now_ns: i64) -> i64 {
    let TimeOrNow::SpecificTime(time) = time else { return now_ns };
    let ns = nanoseconds(time);
    ns - 2 * (ns.min(0) % 1_000_000_000)
}

fn time(ns: i64) -> SystemTime {
    let since = Duration::from_nanos(ns.unsigned_abs());
    if ns < 0 { UNIX_EPOCH - since } else { UNIX_EPOCH + since }
}

/// Access lists and capabilities are neither shown nor taken, because the mount would not enforce them.
fn is_supported(xattr: &[u8]) -> bool {
    xattr.starts_with(b"user.") || xattr.starts_with(b"trusted.")
}

impl View {
    pub(super) fn owner(&self, draft: &Draft) -> (u32, u32) {
        draft.metadata.attributes.owner.unwrap_or(self.settings.owner)
    }

    /// The mount's own user is not stored, so the files also belong to whoever mounts them on another machine.
    pub(super) fn stored_owner(&self, uid: u32, gid: u32) -> Option<(u32, u32)> {
        let own = self.settings.owner;
        Some((self.settings.uid.map_or(uid, |_| own.0), self.settings.gid.map_or(gid, |_| own.1)))
            .filter(|ids| *ids != own)
    }

    pub(super) fn stat_of(&self, ino: u64, key: Option<&[u8]>, draft: &Draft) -> FileAttr {
        let Metadata { mtime_ns, attributes, .. } = &draft.metadata;
        let (mut mode, mut owner) = (permissions(draft), self.owner(draft));
        if self.settings.shows == Shows::Snapshot || self.is_past(ino, key) {
            (mode, owner) = (mode & 0o777, self.settings.owner);
        }
        FileAttr {
            ino: INodeNo(ino),
            size: draft.size,
            blocks: draft.size.div_ceil(BLOCK),
            atime: time(attributes.atime_ns.unwrap_or(*mtime_ns)),
            mtime: time(*mtime_ns),
            ctime: time(if attributes.ctime_ns == 0 { *mtime_ns } else { attributes.ctime_ns }),
            crtime: time(*mtime_ns),
            kind: file_type(draft.kind()).unwrap_or(FileType::RegularFile),
            perm: (mode & !self.settings.umask.unwrap_or(0)) as u16,
            // For a folder, 1 tells `find` that its subfolders are not counted.
            nlink: key.is_some().into(),
            uid: self.settings.uid.unwrap_or(owner.0),
            gid: self.settings.gid.unwrap_or(owner.1),
            rdev: 0,
            blksize: IO_SIZE,
            flags: 0,
        }
    }

    pub(in crate::mount) fn stat(&mut self, ino: u64) -> Result<FileAttr, Stop> {
        let (key, draft) = self.resolve(ino)?;
        Ok(self.stat_of(ino, key.as_deref(), &draft))
    }

    /// Changes an inode's metadata, and its status time with it.
    fn describe(
        &mut self,
        ino: u64,
        change: impl FnOnce(&Self, &Draft, &mut Metadata) -> Result<(), Errno>,
    ) -> Result<(), Stop> {
        self.edit(ino, |view, draft| {
            let mut metadata = draft.metadata.clone();
            metadata.attributes.ctime_ns = view.now_ns;
            change(view, draft, &mut metadata)?;
            Ok((metadata != draft.metadata).then_some(Edit::Describe(metadata)))
        })
    }

    pub(in crate::mount) fn set_stat(&mut self, ino: u64, set: SetStat, caller: Caller) -> Result<FileAttr, Stop> {
        let is_chown = set.uid.or(set.gid).is_some();
        if let Some(size) = set.size {
            self.truncate(ino, size)?;
        }
        // The kernel sets nothing when it only wants the privileges dropped.
        let is_bare = set.mode.is_none() && set.size.is_none() && set.atime.or(set.mtime).is_none();
        if is_chown || is_bare || (set.size.is_some() && caller.uid != 0) {
            self.drop_privileges(ino)?;
        }
        self.describe(ino, |view, draft, metadata| {
            metadata.mode = set.mode.map_or(metadata.mode, stored_mode);
            if is_chown {
                let (uid, gid) = view.owner(draft);
                metadata.attributes.owner = view.stored_owner(set.uid.unwrap_or(uid), set.gid.unwrap_or(gid));
            }
            let [atime, mtime] = [set.atime, set.mtime].map(|time| Some(requested(time?, view.now_ns)));
            if atime.or(mtime).is_some() {
                metadata.attributes.atime_ns = atime.or(metadata.attributes.atime_ns).or(Some(metadata.mtime_ns));
                metadata.mtime_ns = mtime.unwrap_or(metadata.mtime_ns);
            }
            Ok(())
        })?;
        self.stat(ino)
    }

    /// Clears a program's setuid and setgid bits, because its content or its owner changes.
    pub(in crate::mount) fn drop_privileges(&mut self, ino: u64) -> Result<(), Stop> {
        self.edit(ino, |_, draft| {
            let mode = permissions(draft);
            let bits = mode & if mode & GROUP_RUNS == 0 { SETUID } else { SETUID | SETGID };
            let without = || Edit::Describe(Metadata { mode: stored_mode(mode & !bits), ..draft.metadata.clone() });
            Ok((bits != 0 && draft.kind() != Kind::Dir).then(without))
        })
    }

    pub(in crate::mount) fn xattr(&mut self, ino: u64, name: &[u8]) -> Result<Bytes, Stop> {
        if !is_supported(name) {
            return Err(Errno::EOPNOTSUPP.into());
        }
        let (_, draft) = self.resolve(ino)?;
        let found = draft.metadata.attributes.xattrs.iter().find(|(have, _)| have == name);
        Ok(found.ok_or(Errno::NO_XATTR)?.1.clone())
    }

    /// The names, each followed by a zero byte.
    pub(in crate::mount) fn xattr_names(&mut self, ino: u64) -> Result<Bytes, Stop> {
        let (_, draft) = self.resolve(ino)?;
        let shown = draft.metadata.attributes.xattrs.iter().filter(|(name, _)| is_supported(name));
        Ok(shown.flat_map(|(name, _)| name.iter().copied().chain([0])).collect())
    }

    /// Sets an extended attribute, or removes it.
    pub(in crate::mount) fn set_xattr(
        &mut self,
        ino: u64,
        name: &Bytes,
        value: Option<&Bytes>,
        flags: XattrFlags,
    ) -> Result<(), Stop> {
        self.describe(ino, |_, _, metadata| {
            let all = &mut metadata.attributes.xattrs;
            match all.iter().position(|(have, _)| have == name) {
                _ if !is_supported(name) => return Err(Errno::EOPNOTSUPP),
                Some(_) if flags.contains(XattrFlags::CREATE) => return Err(Errno::EEXIST),
                None if flags.contains(XattrFlags::REPLACE) => return Err(Errno::NO_XATTR),
                Some(old) => _ = all.remove(old),
                None => {}
            }
            all.extend(value.map(|value| (name.clone(), value.clone())));
            all.sort();
            let len: usize = all.iter().map(|(name, value)| name.len() + value.len() + XATTR_COST).sum();
            if value.is_some() && len > XATTRS_LIMIT { Err(Errno::ENOSPC) } else { Ok(()) }
        })
    }
}
