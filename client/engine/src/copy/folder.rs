//! The on-disk layout of a *copy* (an encrypted replica of a vault in a local folder), with blocking functions to read,
//! write and expire its files.
//!
//! An *update* brings a copy up to date with the cluster, and ends by writing a *state*. That is a manifest with the
//! vault's heads at that time, and the *leftovers*: the copy's stripes that those heads do not need.
//!
//! | file | contents |
//! |---|---|
//! | `potluck-copy` | the marker, which names the vault |
//! | `states/TIME` | one state |
//! | `blocks/XX/ID` | one stripe: its header and its data shards, without parity |
//! | `blocks/XX/ID.partial` | an empty flag: some 64 KiB blocks of the stripe were lost before it was copied |
//!
//! The folder `blocks/` holds stripes. Elsewhere in this file, a block is 64 KiB of a shard.
//!
//! Missing parent folders are never created, so nothing is written to the mount point of an unplugged disk.

use std::collections::BTreeSet;
use std::fs::{self, File, TryLockError};
use std::io::{self, ErrorKind, Read};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use potluck_proto::id::{Digest, StripeId, VaultId};
use potluck_proto::stripe::SignedHeader;
use potluck_proto::text::Text;
use potluck_sys::durable;

use super::error::CopyError;
use super::state::CopyState;
use crate::os::FileAt;

const MARKER_FILE: &str = "potluck-copy";
const MARKER_TITLE: &str = "potluck copy";
const VERSION: u16 = 1;
pub(crate) const STRIPES_FOLDER: &str = "blocks";
const STATES_FOLDER: &str = "states";
/// The extension of a partial stripe's flag file.
const PARTIAL_EXTENSION: &str = "partial";
const LOCK_FILE: &str = "lock";
const DISK_ID_FILE: &str = "potluck-copy.id";

/// The instructions and the standalone reader that make a copy usable without Potluck.
const HELP_FILES: [(&str, &str); 2] =
    [("README.txt", include_str!("README.txt")), ("read.py", include_str!("read.py"))];

/// Size limits in bytes: of the marker, of a stripe's header, and of a state with 4 million leftover stripes.
const MARKER_LIMIT: u64 = 4096;
const HEADER_LIMIT: u32 = 64 << 10;
const STATE_LIMIT: u64 = 80 << 20;

/// Returns whether a folder is a copy. `has_name` says whether the folder contains a name.
pub(crate) fn is_copy(has_name: impl Fn(&str) -> bool) -> bool {
    has_name(MARKER_FILE) && has_name(STRIPES_FOLDER) && has_name(STATES_FOLDER)
}

/// A folder with a copy of one vault.
#[derive(Debug, Clone)]
pub struct CopyFolder {
    path: PathBuf,
    vault: VaultId,
}

/// Lists the names in a folder. A missing folder counts as empty.
fn list_names(folder: &Path) -> Result<Vec<String>, CopyError> {
    let entries: Vec<_> = match fs::read_dir(folder).and_then(Iterator::collect) {
        Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
        entries => entries.map_err(CopyError::at(folder))?,
    };
    Ok(entries.iter().map(|entry| entry.file_name().to_string_lossy().into_owned()).collect())
}

fn create_folder(folder: &Path) -> Result<(), CopyError> {
    match fs::create_dir(folder) {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(()),
        result => result.map_err(CopyError::at(folder)),
    }
}

/// Creates the folder that contains `file`, but none above it.
fn create_parent_folder(file: &Path) -> Result<(), CopyError> {
    create_folder(&file.with_file_name(""))
}

fn remove_file(file: &Path) -> Result<(), CopyError> {
    fs::remove_file(file).map_err(CopyError::at(file))
}

fn sync_folder(folder: &Path) -> Result<(), CopyError> {
    durable::sync_folder(folder).map_err(CopyError::at(folder))
}

fn marker_text(vault: VaultId) -> String {
    format!("{MARKER_TITLE} {VERSION}\n{vault}\n")
}

/// Returns the vault that a copy's marker names, or `None` if the marker is damaged.
fn read_marker(copy: &Path) -> Result<Option<VaultId>, CopyError> {
    let marker = copy.join(MARKER_FILE);
    let file = File::open(&marker).map_err(|error| match error.kind() {
        ErrorKind::NotFound | ErrorKind::NotADirectory => CopyError::Absent(copy.into()),
        _ => CopyError::Io(marker.clone(), error),
    })?;
    let text = Text::read(file, MARKER_LIMIT).ok();
    let lines = text.iter().flat_map(Text::as_str).flat_map(str::lines);
    let mut lines = lines.map(str::trim).filter(|line| !line.is_empty());
    // The first line has the title and the format's version, and the second has the vault's id.
    let Some(version) = lines.next().and_then(|line| line.strip_prefix(MARKER_TITLE)?.trim().parse::<u16>().ok())
    else {
        return Ok(None);
    };
    if version > VERSION {
        return Err(CopyError::UnreadableFormat(marker));
    }
    Ok(lines.next().and_then(|line| line.parse().ok()))
}

impl CopyFolder {
    /// Opens the copy at `path`. The vault id comes from its last state, which has a checksum, or else from the marker.
    pub fn open(path: &Path) -> Result<Self, CopyError> {
        let vault_in_marker = read_marker(path)?;
        // Reading a state needs no vault id, so begin with a placeholder.
        let mut copy = Self { path: path.into(), vault: VaultId([0; 32]) };
        let vault_in_state = copy.newest_state()?.and_then(|state| state.vault());
        copy.vault =
            vault_in_state.or(vault_in_marker).ok_or_else(|| CopyError::UnreadableFormat(path.join(MARKER_FILE)))?;
        Ok(copy)
    }

    /// Opens a copy by reading only its marker, which is quicker than `open`. Fails unless the marker names `vault`.
    pub(crate) fn open_by_marker(path: &Path, vault: VaultId) -> Result<Self, CopyError> {
        if read_marker(path)? != Some(vault) {
            return Err(CopyError::OtherVault(path.into()));
        }
        Ok(Self { path: path.into(), vault })
    }

    /// Returns the id that distinguishes disks mounted at the same path. A copy of version 0.4 gets one at its next
    /// update.
    #[must_use]
    pub fn disk_id(path: &Path) -> Option<u64> {
        let text = Text::read(File::open(path.join(DISK_ID_FILE)).ok()?, MARKER_LIMIT).ok()?;
        text.as_str().ok()?.trim().parse().ok()
    }

    /// Returns the disk id. A copy without one is first given `now_ms` as its id.
    pub fn ensure_disk_id(&self, now_ms: u64) -> Result<u64, CopyError> {
        if let Some(id) = Self::disk_id(&self.path) {
            return Ok(id);
        }
        let file = self.path.join(DISK_ID_FILE);
        durable::replace(&file, format!("{now_ms}\n").as_bytes()).map_err(CopyError::at(&file))?;
        Ok(now_ms)
    }

    /// Opens the copy at `path`, and fails unless it belongs to `vault`.
    pub fn open_for(path: &Path, vault: VaultId) -> Result<Self, CopyError> {
        let copy = Self::open(path)?;
        if copy.vault != vault {
            return Err(CopyError::OtherVault(path.into()));
        }
        Ok(copy)
    }

    /// Opens a vault's copy, or creates one in a new or empty folder. The parent folder must exist.
    pub fn open_or_create(path: &Path, vault: VaultId) -> Result<Self, CopyError> {
        match Self::open_for(path, vault) {
            Err(CopyError::Absent(_)) => create_folder(path)?,
            copy => return copy,
        }
        let is_foreign = |name: &String| !name.starts_with(MARKER_FILE) && !name.starts_with('.');
        if list_names(path)?.iter().any(is_foreign) {
            return Err(CopyError::NotEmpty(path.into()));
        }
        // Make the new folder's entry in its parent durable.
        durable::sync_name(path).map_err(CopyError::at(path))?;
        // The marker is no secret, so it is written atomically with ordinary permissions.
        durable::replace_public(&path.join(MARKER_FILE), marker_text(vault).as_bytes()).map_err(CopyError::at(path))?;
        Ok(Self { path: path.into(), vault })
    }

    /// Returns the copy's folder.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the id of the copied vault.
    #[must_use]
    pub fn vault(&self) -> VaultId {
        self.vault
    }

    /// Locks the copy against other updates until the result is dropped, and cleans up after an interrupted update.
    pub(crate) fn lock_for_update(&self) -> Result<File, CopyError> {
        let open = File::options().create(true).truncate(false).write(true).open(self.path.join(LOCK_FILE));
        let lock = open.map_err(CopyError::at(&self.path))?;
        match lock.try_lock() {
            Err(TryLockError::WouldBlock) => return Err(CopyError::Busy(self.path.clone())),
            // Continue without a lock. Concurrent updates are safe: they only add files, and delete only what has long
            // been unneeded.
            Err(TryLockError::Error(error)) => tracing::debug!(%error, "the copy's disk has no locks"),
            Ok(()) => {}
        }

        create_folder(&self.path.join(STRIPES_FOLDER))?;
        create_folder(&self.path.join(STATES_FOLDER))?;
        // Delete the temporary files of writes that were interrupted.
        for folder in self.stripe_subfolders()?.into_iter().chain([self.path.join(STATES_FOLDER), self.path.clone()]) {
            durable::remove_drafts(&folder);
        }
        Ok(lock)
    }

    /// Writes the marker, README.txt and read.py, unless they are up to date.
    pub(crate) fn write_help_files(&self) -> Result<(), CopyError> {
        let marker = marker_text(self.vault);
        for (name, text) in [(MARKER_FILE, &marker[..])].into_iter().chain(HELP_FILES) {
            let path = self.path.join(name);
            let text = text.as_bytes();
            let is_current = fs::metadata(&path).is_ok_and(|metadata| {
                metadata.len() == text.len() as u64 && fs::read(&path).is_ok_and(|bytes| bytes == text)
            });
            if !is_current {
                durable::replace_public(&path, text).map_err(CopyError::at(&self.path))?;
            }
        }
        Ok(())
    }

    /// Returns the subfolders of `blocks/`, which are named by the first byte of their stripes' ids.
    fn stripe_subfolders(&self) -> Result<Vec<PathBuf>, CopyError> {
        let stripes_folder = self.path.join(STRIPES_FOLDER);
        let is_hex_byte = |name: &String| name.len() == 2 && u8::from_str_radix(name, 16).is_ok();
        Ok(list_names(&stripes_folder)?.into_iter().filter(is_hex_byte).map(|name| stripes_folder.join(name)).collect())
    }

    pub(super) fn stripe_path(&self, stripe: &StripeId) -> PathBuf {
        self.path.join(STRIPES_FOLDER).join(format!("{:02x}", stripe.0[0])).join(stripe.to_string())
    }

    pub(super) fn partial_flag_path(&self, stripe: &StripeId) -> PathBuf {
        self.stripe_path(stripe).with_extension(PARTIAL_EXTENSION)
    }

    /// Returns the stripes for which the copy has a file.
    pub(crate) fn stripes(&self) -> Result<BTreeSet<StripeId>, CopyError> {
        self.stripes_with_file(Self::stripe_path)
    }

    /// Returns the stripes whose files lack some blocks, because the cluster had lost them.
    pub(crate) fn partial_stripes(&self) -> Result<BTreeSet<StripeId>, CopyError> {
        self.stripes_with_file(Self::partial_flag_path)
    }

    /// Returns the stripes for which the file at `path_of` exists.
    fn stripes_with_file(&self, path_of: fn(&Self, &StripeId) -> PathBuf) -> Result<BTreeSet<StripeId>, CopyError> {
        let mut stripes = BTreeSet::new();
        for folder in self.stripe_subfolders()? {
            for name in list_names(&folder)? {
                let stripe = name.split('.').next().and_then(|stem| stem.parse().ok());
                stripes.extend(stripe.filter(|stripe| path_of(self, stripe) == folder.join(&name)));
            }
        }
        Ok(stripes)
    }

    /// Stores a stripe durably. The concatenation of `parts` is its data shards.
    pub(crate) fn store_stripe(&self, header: &SignedHeader, parts: &[Bytes]) -> Result<(), CopyError> {
        self.write_stripe_file(header, parts)?;
        self.remove_partial_flag(&header.id())
    }

    /// Stores the remains of a lost stripe: verified `blocks`, each with its offset in the data. Other ranges keep the
    /// contents of an earlier file, or are zeros. If the result is the whole stripe, it is stored as complete.
    pub(crate) fn store_partial(&self, header: &SignedHeader, blocks: &[(u64, Bytes)]) -> Result<(), CopyError> {
        let file = self.stripe_path(&header.id());
        let mut data = match fs::read(&file) {
            // Skip the header's length and the header.
            Ok(bytes) => bytes.get(size_of::<u32>() + header.bytes().len()..).unwrap_or_default().to_vec(),
            Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
            // The file may hold the only surviving copy of some blocks, so do not replace it.
            Err(_) => return Ok(()),
        };
        data.resize(header.scheme.k() * header.shard_len as usize, 0);
        for (offset, block) in blocks {
            data[*offset as usize..][..block.len()].copy_from_slice(block);
        }
        if Self::is_intact(header, &data) {
            return self.store_stripe(header, &[data.into()]);
        }
        create_parent_folder(&file)?;
        durable::replace_public(&self.partial_flag_path(&header.id()), &[]).map_err(CopyError::at(&self.path))?;
        self.write_stripe_file(header, &[data.into()])
    }

    /// Writes a stripe's file: the header's length as a `u32`, the header, and the data shards.
    fn write_stripe_file(&self, header: &SignedHeader, parts: &[Bytes]) -> Result<(), CopyError> {
        let file = self.stripe_path(&header.id());
        let length = (header.bytes().len() as u32).to_le_bytes();
        create_parent_folder(&file)?;
        let mut slices = vec![&length[..], header.bytes()];
        slices.extend(parts.iter().map(|part| &part[..]));
        durable::replace_public(&file, &slices.concat()).map_err(CopyError::at(&self.path))
    }

    /// Removes the flag file that records a stripe as partial, if there is one.
    fn remove_partial_flag(&self, stripe: &StripeId) -> Result<(), CopyError> {
        let flag_file = self.partial_flag_path(stripe);
        if flag_file.exists() { remove_file(&flag_file) } else { Ok(()) }
    }

    /// Opens a stripe's file. Returns it with the stripe's header and the offset of the first shard.
    pub(super) fn open_stripe(&self, stripe: &StripeId) -> io::Result<(File, SignedHeader, u64)> {
        let file = File::open(self.stripe_path(stripe))?;
        let mut length = [0; 4];
        file.read_exact_at(&mut length, 0)?;
        let mut header = vec![0; u32::from_le_bytes(length).min(HEADER_LIMIT) as usize];
        file.read_exact_at(&mut header, length.len() as u64)?;
        let shards_offset = (length.len() + header.len()) as u64;
        Ok((file, SignedHeader::decode_known(header.into(), stripe).map_err(io::Error::other)?, shards_offset))
    }

    /// Reads a stripe's header and data shards. Returns `None` if the file is missing or damaged.
    pub(crate) fn load_stripe(&self, stripe: &StripeId) -> Option<(SignedHeader, Bytes)> {
        let (file, header, shards_offset) = self.open_stripe(stripe).ok()?;
        let mut data = vec![0; header.scheme.k() * header.shard_len as usize];
        file.read_exact_at(&mut data, shards_offset).ok()?;
        Self::is_intact(&header, &data).then(|| (header, data.into()))
    }

    /// Returns whether `data` matches the hashes of the data shards in `header`.
    pub(crate) fn is_intact(header: &SignedHeader, data: &[u8]) -> bool {
        data.chunks(header.shard_len as usize).map(Digest::of).eq(header.shards.iter().copied().take(header.scheme.k()))
    }

    fn state_path(&self, time_ms: u64) -> PathBuf {
        self.path.join(STATES_FOLDER).join(format!("{time_ms:016x}"))
    }

    /// Returns the times of the copy's states.
    pub(super) fn state_times(&self) -> Result<BTreeSet<u64>, CopyError> {
        let time = |name: String| u64::from_str_radix(&name, 16).ok().filter(|ms| format!("{ms:016x}") == name);
        Ok(list_names(&self.path.join(STATES_FOLDER))?.into_iter().filter_map(time).collect())
    }

    /// Reads the state with this time. Returns `None` if it is damaged or unreadable.
    fn state(&self, time_ms: u64) -> Result<Option<CopyState>, CopyError> {
        let path = self.state_path(time_ms);
        let mut bytes = Vec::new();
        if File::open(&path).and_then(|file| file.take(STATE_LIMIT).read_to_end(&mut bytes)).is_err() {
            return Ok(None);
        }
        match CopyState::decode(&bytes) {
            Ok(state) if state.time_ms == time_ms => Ok(Some(state)),
            Err(potluck_proto::encoding::DecodeError::Version { .. }) => Err(CopyError::UnreadableFormat(path)),
            Ok(_) | Err(_) => Ok(None),
        }
    }

    /// Returns the last intact state that is no later than `until_ms`.
    pub(crate) fn last_state(&self, until_ms: u64) -> Result<Option<CopyState>, CopyError> {
        for time_ms in self.state_times()?.range(..=until_ms).rev() {
            if let Some(state) = self.state(*time_ms)? {
                return Ok(Some(state));
            }
        }
        Ok(None)
    }

    /// Returns the last intact state.
    pub(super) fn newest_state(&self) -> Result<Option<CopyState>, CopyError> {
        self.last_state(u64::MAX)
    }

    /// Returns whether a state file, intact or not, is later than `time_ms`.
    pub(super) fn has_state_after(&self, time_ms: u64) -> Result<bool, CopyError> {
        Ok(self.state_times()?.last() > Some(&time_ms))
    }

    /// Returns the intact states, oldest first, without their leftovers.
    pub(crate) fn states(&self) -> Vec<CopyState> {
        let states = self.state_times().into_iter().flatten().filter_map(|time_ms| self.state(time_ms).ok()?);
        states.map(|state| CopyState { leftovers: Default::default(), ..state }).collect()
    }

    /// Makes all stripes durable, and then this state.
    pub(crate) fn commit_state(&self, state: &CopyState) -> Result<(), CopyError> {
        // A backup that runs concurrently with this update may have stored a stripe without syncing its folder yet.
        let folders = self.stripe_subfolders()?.into_iter().chain([self.path.join(STRIPES_FOLDER), self.path.clone()]);
        for folder in folders {
            sync_folder(&folder)?;
        }
        durable::replace_public(&self.state_path(state.time_ms), &state.encode()).map_err(CopyError::at(&self.path))
    }

    /// Deletes the states before the one that was current at `cutoff_ms`, and the stripes that only they needed.
    /// Returns the deleted stripes. Only the `candidates` are considered: the stripes that the vault no longer needs.
    ///
    /// For example, with states of Monday, Wednesday and Friday and a cutoff on Thursday, Monday's state is deleted. So
    /// is each candidate that has been a leftover since Wednesday's state.
    ///
    /// Nothing is deleted if the oldest state to be kept or the newest one lacks data that the cluster had lost,
    /// because earlier states may still have that data.
    pub(crate) fn expire(&self, cutoff_ms: u64, candidates: &BTreeSet<StripeId>) -> Result<Vec<StripeId>, CopyError> {
        let (Some(oldest_kept), Some(newest)) = (self.last_state(cutoff_ms)?, self.newest_state()?) else {
            return Ok(Vec::new());
        };
        if oldest_kept.prevents_expiry() || newest.prevents_expiry() {
            return Ok(Vec::new());
        }

        for superseded_ms in self.state_times()?.range(..oldest_kept.time_ms) {
            remove_file(&self.state_path(*superseded_ms))?;
        }
        // The states must be gone for good before their stripes are.
        sync_folder(&self.path.join(STATES_FOLDER))?;

        let expired_stripes = newest.unneeded_since(oldest_kept.time_ms, candidates);
        for stripe in &expired_stripes {
            self.delete_stripe(stripe)?;
        }
        Ok(expired_stripes)
    }

    /// Returns how many of the `wanted_bytes` would not fit on the disk even if these stripes were deleted.
    pub(crate) fn missing_space_after_deleting<'a>(
        &self,
        wanted_bytes: u64,
        stripes: impl Iterator<Item = &'a StripeId>,
    ) -> Result<u64, CopyError> {
        let free = potluck_sys::os::disk_space(&self.path).map_err(CopyError::at(&self.path))?.free;
        let sizes = stripes.flat_map(|stripe| self.stripe_path(stripe).metadata()).map(|file| file.len());
        Ok(wanted_bytes.saturating_sub(free.saturating_add(sizes.sum())))
    }

    /// Deletes a stripe, even if the last state needs it.
    pub(crate) fn delete_stripe(&self, stripe: &StripeId) -> Result<(), CopyError> {
        remove_file(&self.stripe_path(stripe))?;
        self.remove_partial_flag(stripe)
    }
}
