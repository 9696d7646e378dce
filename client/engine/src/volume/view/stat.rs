//! A mount's operations on metadata: reading and changing modes, owners, times and extended attributes. A *draft* is a
//! file as the mount shows it, including its uncommitted changes. An `Interruption` is an error, or a request to fetch
//! a part of the vault's tree and call again.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;

use super::View;
use super::base::Interruption;
use crate::vault::entry::{ENTRY_LIMIT, EntryKind, TARGET_LIMIT};
use crate::volume::VolumeError;
use crate::volume::settings::VolumeContent;
use crate::volume::staging::{Draft, DraftEdit, DraftMetadata};

const PERMISSIONS: u32 = 0o7777;
const SETUID: u32 = 0o4000;
pub(super) const SETGID: u32 = 0o2000;
const GROUP_EXECUTE: u32 = 0o010;

/// The stored form of mode 000, since an entry's mode 0 means "unknown".
const NO_PERMISSIONS: u32 = 0o10000;

/// The maximum size of a file's extended attributes. The rest of its entry is for a symlink's target, and 288 bytes for
/// the other fields.
const XATTRS_LIMIT: usize = ENTRY_LIMIT - TARGET_LIMIT - 288;

/// The maximum size of the two length fields of an extended attribute.
const XATTR_COST: usize = 4;

/// The user and group of the process behind a request.
#[derive(Debug, Clone, Copy, Default)]
pub struct Caller {
    /// The user ID.
    pub uid: u32,
    /// The group ID.
    pub gid: u32,
}

/// A file's attributes, as in `struct stat`. Times are nanoseconds since 1970.
#[derive(Debug, Clone, Copy)]
pub struct Stat {
    /// The inode number.
    pub ino: u64,
    /// A file, a folder, a link, a pipe or a socket.
    pub kind: EntryKind,
    /// The size in bytes.
    pub size: u64,
    /// The time of the last access.
    pub atime_ns: i64,
    /// The time of the last change to the content.
    pub mtime_ns: i64,
    /// The time of the last change to the content or the metadata.
    pub ctime_ns: i64,
    /// The permission bits.
    pub mode: u32,
    /// False for a file that was removed while it is open.
    pub has_name: bool,
    /// The owner's user ID.
    pub uid: u32,
    /// The owner's group ID.
    pub gid: u32,
}

/// A time that a request sets.
#[derive(Debug, Clone, Copy)]
pub enum NewTime {
    /// The time of the request.
    Now,
    /// Nanoseconds since 1970.
    At(i64),
}

/// The flags of `setxattr`: `XATTR_CREATE` and `XATTR_REPLACE`.
#[derive(Debug, Clone, Copy)]
pub struct XattrRule {
    /// Fail if the attribute exists.
    pub must_be_new: bool,
    /// Fail if the attribute does not exist.
    pub must_exist: bool,
}

/// The attributes that a `setattr` request changes. Fields that are `None` stay as they are.
#[derive(Debug, Clone, Copy, Default)]
pub struct SetStat {
    /// The permission bits.
    pub mode: Option<u32>,
    /// The owner's user ID.
    pub uid: Option<u32>,
    /// The owner's group ID.
    pub gid: Option<u32>,
    /// The size in bytes, which truncates or extends the file.
    pub size: Option<u64>,
    /// The time of the last access.
    pub atime: Option<NewTime>,
    /// The time of the last change to the content.
    pub mtime: Option<NewTime>,
}

/// Returns `None` for a kind that the mount hides. A vault must not give access to this computer's device files.
pub(super) fn visible_kind(kind: EntryKind) -> Option<EntryKind> {
    matches!(kind, EntryKind::File | EntryKind::Dir | EntryKind::Symlink | EntryKind::Fifo | EntryKind::Socket)
        .then_some(kind)
}

/// Returns the permission bits to show, with the usual defaults if the entry's mode is unknown (0).
pub(super) fn permissions(draft: &Draft) -> u32 {
    match (draft.kind(), draft.metadata.mode) {
        (EntryKind::Symlink, _) => 0o777,
        (EntryKind::Dir, 0) => 0o755,
        (_, 0) => 0o644,
        (_, mode) => mode & PERMISSIONS,
    }
}

/// Converts permission bits to the form that an entry stores.
pub(super) fn stored_mode(mode: u32) -> u32 {
    if mode & PERMISSIONS == 0 { NO_PERMISSIONS } else { mode & PERMISSIONS }
}

/// Converts a time to nanoseconds since 1970, saturating in the years 1677 and 2262.
pub fn nanoseconds(time: SystemTime) -> i64 {
    let count = |span: Duration| i64::try_from(span.as_nanos()).unwrap_or(i64::MAX);
    time.duration_since(UNIX_EPOCH).map_or_else(|before| -count(before.duration()), count)
}

/// Access control lists and capabilities are neither shown nor accepted, because the mount would not enforce them.
fn is_supported(xattr: &[u8]) -> bool {
    xattr.starts_with(b"user.") || xattr.starts_with(b"trusted.")
}

impl View {
    pub(super) fn owner(&self, draft: &Draft) -> (u32, u32) {
        draft.metadata.attributes.owner.unwrap_or(self.settings.owner)
    }

    /// Returns the owner to store. The mount's own user is stored as `None`, so that the files belong to whoever mounts
    /// them on another computer.
    pub(super) fn stored_owner(&self, uid: u32, gid: u32) -> Option<(u32, u32)> {
        let (own_uid, own_gid) = self.settings.owner;
        // If a mount option overrides the owner that is shown, the real one is not stored either.
        let uid = if self.settings.uid.is_some() { own_uid } else { uid };
        let gid = if self.settings.gid.is_some() { own_gid } else { gid };
        ((uid, gid) != self.settings.owner).then_some((uid, gid))
    }

    /// Builds the attributes that programs see. `key` is the file's path, or `None` if it has lost its name.
    pub(super) fn stat_of(&self, ino: u64, key: Option<&[u8]>, draft: &Draft) -> Stat {
        let DraftMetadata { mtime_ns, attributes, .. } = &draft.metadata;
        let mut mode = permissions(draft);
        let mut owner = self.owner(draft);
        // Files in snapshots belong to the mounting user, and have no setuid, setgid or sticky bit.
        if self.settings.content == VolumeContent::Snapshot || self.is_in_snapshot(ino, key) {
            mode &= 0o777;
            owner = self.settings.owner;
        }
        Stat {
            ino,
            kind: visible_kind(draft.kind()).unwrap_or(EntryKind::File),
            size: draft.size,
            atime_ns: attributes.atime_ns.unwrap_or(*mtime_ns),
            mtime_ns: *mtime_ns,
            ctime_ns: if attributes.ctime_ns == 0 { *mtime_ns } else { attributes.ctime_ns },
            mode: mode & !self.settings.umask.unwrap_or(0),
            has_name: key.is_some(),
            uid: self.settings.uid.unwrap_or(owner.0),
            gid: self.settings.gid.unwrap_or(owner.1),
        }
    }

    /// Returns an inode's attributes. If its name now leads to another file, the inode loses that name.
    pub fn stat(&mut self, ino: u64) -> Result<Stat, Interruption> {
        let (key, draft) = self.resolve_or_detach(ino)?;
        Ok(self.stat_of(ino, key.as_deref(), &draft))
    }

    /// Changes an inode's metadata, and updates its `ctime`.
    fn update_metadata(
        &mut self,
        ino: u64,
        change: impl FnOnce(&Self, &Draft, &mut DraftMetadata) -> Result<(), VolumeError>,
    ) -> Result<(), Interruption> {
        self.edit(ino, |view, draft| {
            let mut metadata = draft.metadata.clone();
            metadata.attributes.ctime_ns = view.overlay.now_ns;
            change(view, draft, &mut metadata)?;
            Ok((metadata != draft.metadata).then_some(DraftEdit::SetMetadata(metadata)))
        })
    }

    /// Changes an inode's attributes, and returns the new ones.
    pub fn set_stat(&mut self, ino: u64, set: SetStat, caller: Caller) -> Result<Stat, Interruption> {
        let is_chown = set.uid.or(set.gid).is_some();
        if let Some(size) = set.size {
            self.truncate(ino, size)?;
        }
        // The setuid and setgid bits are cleared by a change of owner, by a truncation unless root makes it, and by an
        // empty request, which the kernel sends for that purpose alone.
        let is_empty_request = set.mode.is_none() && set.size.is_none() && set.atime.or(set.mtime).is_none();
        let is_unprivileged_truncation = set.size.is_some() && caller.uid != 0;
        if is_chown || is_empty_request || is_unprivileged_truncation {
            self.drop_privileges(ino)?;
        }
        self.update_metadata(ino, |view, draft, metadata| {
            metadata.mode = set.mode.map_or(metadata.mode, stored_mode);
            if is_chown {
                let (uid, gid) = view.owner(draft);
                metadata.attributes.owner = view.stored_owner(set.uid.unwrap_or(uid), set.gid.unwrap_or(gid));
            }
            let [atime, mtime] = [set.atime, set.mtime].map(|time| match time? {
                NewTime::Now => Some(view.overlay.now_ns),
                NewTime::At(ns) => Some(ns),
            });
            if atime.or(mtime).is_some() {
                // A file without a stored `atime` shows its `mtime`. Store that value before `mtime` changes.
                metadata.attributes.atime_ns = atime.or(metadata.attributes.atime_ns).or(Some(metadata.mtime_ns));
                metadata.mtime_ns = mtime.unwrap_or(metadata.mtime_ns);
            }
            Ok(())
        })?;
        self.stat(ino)
    }

    /// Clears a program's setuid and setgid bits, because its content or its owner changes.
    pub fn drop_privileges(&mut self, ino: u64) -> Result<(), Interruption> {
        self.edit(ino, |_, draft| {
            let mode = permissions(draft);
            // Without group execute permission, the setgid bit grants nothing, and stays.
            let bits = mode & if mode & GROUP_EXECUTE == 0 { SETUID } else { SETUID | SETGID };
            let without =
                || DraftEdit::SetMetadata(DraftMetadata { mode: stored_mode(mode & !bits), ..draft.metadata.clone() });
            Ok((bits != 0 && draft.kind() != EntryKind::Dir).then(without))
        })
    }

    /// Returns the value of an extended attribute.
    pub fn xattr(&mut self, ino: u64, name: &[u8]) -> Result<Bytes, Interruption> {
        if !is_supported(name) {
            return Err(VolumeError::Unsupported.into());
        }
        let (_, draft) = self.resolve_or_detach(ino)?;
        let found = draft.metadata.attributes.xattrs.iter().find(|(existing, _)| existing == name);
        Ok(found.ok_or(VolumeError::NoXattr)?.1.clone())
    }

    /// Returns the names of the extended attributes, each followed by a zero byte.
    pub fn xattr_names(&mut self, ino: u64) -> Result<Bytes, Interruption> {
        let (_, draft) = self.resolve_or_detach(ino)?;
        let shown = draft.metadata.attributes.xattrs.iter().filter(|(name, _)| is_supported(name));
        Ok(shown.flat_map(|(name, _)| name.iter().copied().chain([0])).collect())
    }

    /// Sets an extended attribute, or removes it if `value` is `None`.
    pub fn set_xattr(
        &mut self,
        ino: u64,
        name: &Bytes,
        value: Option<&Bytes>,
        rule: XattrRule,
    ) -> Result<(), Interruption> {
        self.update_metadata(ino, |_, _, metadata| {
            let all = &mut metadata.attributes.xattrs;
            match all.iter().position(|(existing, _)| existing == name) {
                _ if !is_supported(name) => return Err(VolumeError::Unsupported),
                Some(_) if rule.must_be_new => return Err(VolumeError::Exists),
                None if rule.must_exist => return Err(VolumeError::NoXattr),
                Some(old) => _ = all.remove(old),
                None => {}
            }
            all.extend(value.map(|value| (name.clone(), value.clone())));
            all.sort();
            let len: usize = all.iter().map(|(name, value)| name.len() + value.len() + XATTR_COST).sum();
            if value.is_some() && len > XATTRS_LIMIT { Err(VolumeError::NoSpace) } else { Ok(()) }
        })
    }
}
