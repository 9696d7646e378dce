//! The files of a copy. All calls block.
//!
//! Only the folder's first making creates a parent, so a disk that is unplugged leaves nothing on its mount point.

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
use super::state::Saved;
use crate::os::FileAt;

const MARK: &str = "potluck-copy";
const TITLE: &str = "potluck copy";
const VERSION: u16 = 1;
pub(crate) const BLOCKS: &str = "blocks";
const STATES: &str = "states";
/// The extension of the empty file that marks a stripe's file as partial.
const PARTIAL: &str = "partial";
const LOCK: &str = "lock";
const DISK_ID: &str = "potluck-copy.id";

/// What a stranger needs to read the copy.
const GUIDES: [(&str, &str); 2] = [("README.txt", include_str!("README.txt")), ("read.py", include_str!("read.py"))];

/// Most bytes of the mark, of a stripe's header, and of a state with a leftover for each of 4 million stripes.
const MARK_LIMIT: u64 = 4096;
const HEADER_LIMIT: u32 = 64 << 10;
const STATE_LIMIT: u64 = 80 << 20;

/// Whether a folder with these names is a copy.
pub(crate) fn is_copy(has: impl Fn(&str) -> bool) -> bool {
    has(MARK) && has(BLOCKS) && has(STATES)
}

/// A folder with a copy of one vault.
#[derive(Debug, Clone)]
pub struct CopyFolder {
    path: PathBuf,
    vault: VaultId,
}

/// The names in a folder, which may be missing.
fn names(folder: &Path) -> Result<Vec<String>, CopyError> {
    let entries: Vec<_> = match fs::read_dir(folder).and_then(Iterator::collect) {
        Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
        entries => entries.map_err(CopyError::at(folder))?,
    };
    Ok(entries.iter().map(|entry| entry.file_name().to_string_lossy().into_owned()).collect())
}

fn make(folder: &Path) -> Result<(), CopyError> {
    match fs::create_dir(folder) {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(()),
        made => made.map_err(CopyError::at(folder)),
    }
}

fn remove(file: &Path) -> Result<(), CopyError> {
    fs::remove_file(file).map_err(CopyError::at(file))
}

fn sync(folder: &Path) -> Result<(), CopyError> {
    durable::sync_folder(folder).map_err(CopyError::at(folder))
}

fn mark_of(vault: VaultId) -> String {
    format!("{TITLE} {VERSION}\n{vault}\n")
}

/// The vault that a copy's mark names; `None` if the mark is damaged.
fn read_mark(copy: &Path) -> Result<Option<VaultId>, CopyError> {
    let mark = copy.join(MARK);
    let file = File::open(&mark).map_err(|error| match error.kind() {
        ErrorKind::NotFound | ErrorKind::NotADirectory => CopyError::Absent(copy.into()),
        _ => CopyError::Io(mark.clone(), error),
    })?;
    let text = Text::read(file, MARK_LIMIT).ok();
    let lines = text.iter().flat_map(Text::as_str).flat_map(str::lines);
    let mut lines = lines.map(str::trim).filter(|line| !line.is_empty());
    match lines.next().and_then(|line| line.strip_prefix(TITLE)?.trim().parse::<u16>().ok()) {
        Some(version) if version > VERSION => Err(CopyError::Unknown(mark)),
        version => Ok(version.and_then(|_| lines.next()?.parse().ok())),
    }
}

impl CopyFolder {
    /// The copy at this path. Its states have checksums, so they are believed before its mark.
    pub fn open(path: &Path) -> Result<Self, CopyError> {
        let marked = read_mark(path)?;
        let any = Self { path: path.into(), vault: VaultId([0; 32]) };
        let vault = any.last_state(u64::MAX)?.and_then(|state| state.vault()).or(marked);
        Ok(Self { vault: vault.ok_or_else(|| CopyError::Unknown(path.join(MARK)))?, ..any })
    }

    /// The same by its mark alone, which is quicker, if that names this vault.
    pub(crate) fn marked(path: &Path, vault: VaultId) -> Result<Self, CopyError> {
        let is_ours = read_mark(path)? == Some(vault);
        is_ours.then(|| Self { path: path.into(), vault }).ok_or_else(|| CopyError::OtherVault(path.into()))
    }

    /// What tells the copy at this path from one on another disk. Copies of version 0.4 get it at their next update.
    #[must_use]
    pub fn disk_id(path: &Path) -> Option<u64> {
        Text::read(File::open(path.join(DISK_ID)).ok()?, MARK_LIMIT).ok()?.as_str().ok()?.trim().parse().ok()
    }

    /// Returns that id. A copy without one gets the present time for it.
    pub fn identify(&self, now_ms: u64) -> Result<u64, CopyError> {
        let file = self.path.join(DISK_ID);
        let give = || durable::replace(&file, format!("{now_ms}\n").as_bytes()).map_err(CopyError::at(&file));
        Self::disk_id(&self.path).map_or_else(|| give().map(|()| now_ms), Ok)
    }

    /// The copy at this path, if it is of this vault.
    pub fn of(path: &Path, vault: VaultId) -> Result<Self, CopyError> {
        Some(Self::open(path)?).filter(|copy| copy.vault == vault).ok_or(CopyError::OtherVault(path.into()))
    }

    /// Opens a vault's copy, or begins one in a new or empty folder. The folder above it must exist.
    pub fn begin(path: &Path, vault: VaultId) -> Result<Self, CopyError> {
        match Self::of(path, vault) {
            Err(CopyError::Absent(_)) => make(path)?,
            copy => return copy,
        }
        if names(path)?.iter().any(|name| !name.starts_with(MARK) && !name.starts_with('.')) {
            return Err(CopyError::NotEmpty(path.into()));
        }
        durable::sync_name(path).map_err(CopyError::at(path))?;
        durable::publish(&path.join(MARK), mark_of(vault).as_bytes()).map_err(CopyError::at(path))?;
        Ok(Self { path: path.into(), vault })
    }

    /// Where it is.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Its vault.
    #[must_use]
    pub fn vault(&self) -> VaultId {
        self.vault
    }

    /// Shuts other updates out until the result is dropped, and tidies up after an interrupted one.
    pub(crate) fn take(&self) -> Result<File, CopyError> {
        let open = File::options().create(true).truncate(false).write(true).open(self.path.join(LOCK));
        let lock = open.map_err(CopyError::at(&self.path))?;
        match lock.try_lock() {
            Err(TryLockError::WouldBlock) => return Err(CopyError::Busy(self.path.clone())),
            // Two updates at once only add files, and delete what neither has needed for a week.
            Err(TryLockError::Error(error)) => tracing::debug!(%error, "the copy's disk has no locks"),
            Ok(()) => {}
        }
        [BLOCKS, STATES].iter().try_for_each(|name| make(&self.path.join(name)))?;
        let folders = self.block_folders()?.into_iter().chain([self.path.join(STATES), self.path.clone()]);
        folders.for_each(|folder| durable::remove_drafts(&folder));
        Ok(lock)
    }

    /// Writes the mark, the text and the reader, unless they are right.
    pub(crate) fn write_guides(&self) -> Result<(), CopyError> {
        let mark = mark_of(self.vault);
        for (name, text) in [(MARK, &mark[..])].into_iter().chain(GUIDES) {
            let path = self.path.join(name);
            let text = text.as_bytes();
            if !fs::metadata(&path)
                .is_ok_and(|it| it.len() == text.len() as u64 && fs::read(&path).is_ok_and(|it| it == text))
            {
                durable::publish(&path, text).map_err(CopyError::at(&self.path))?;
            }
        }
        Ok(())
    }

    fn block_folders(&self) -> Result<Vec<PathBuf>, CopyError> {
        let blocks = self.path.join(BLOCKS);
        let is_ours = |name: &String| name.len() == 2 && u8::from_str_radix(name, 16).is_ok();
        Ok(names(&blocks)?.into_iter().filter(is_ours).map(|name| blocks.join(name)).collect())
    }

    pub(super) fn file_of(&self, stripe: &StripeId) -> PathBuf {
        self.path.join(BLOCKS).join(format!("{:02x}", stripe.0[0])).join(stripe.to_string())
    }

    pub(super) fn partial_mark(&self, stripe: &StripeId) -> PathBuf {
        self.file_of(stripe).with_extension(PARTIAL)
    }

    /// The stripes that it has a file for.
    pub(crate) fn stripes(&self) -> Result<BTreeSet<StripeId>, CopyError> {
        self.list(Self::file_of)
    }

    /// The stripes whose files lack some blocks, because the cluster had lost those.
    pub(crate) fn partial_stripes(&self) -> Result<BTreeSet<StripeId>, CopyError> {
        self.list(Self::partial_mark)
    }

    fn list(&self, path_of: fn(&Self, &StripeId) -> PathBuf) -> Result<BTreeSet<StripeId>, CopyError> {
        let mut all = BTreeSet::new();
        for folder in self.block_folders()? {
            for name in names(&folder)? {
                let stripe = name.split('.').next().and_then(|stem| stem.parse().ok());
                all.extend(stripe.filter(|stripe| path_of(self, stripe) == folder.join(&name)));
            }
        }
        Ok(all)
    }

    /// Stores a stripe durably. Its data shards are these `parts`, one after the other.
    pub(crate) fn store(&self, header: &SignedHeader, parts: &[Bytes]) -> Result<(), CopyError> {
        self.write(header, parts)?;
        self.unmark(&header.id())
    }

    /// Stores what is left of a lost stripe: verified `blocks`, each with its offset in the data. The rest stays as an
    /// earlier file has it, or else is zeros. If both together are the whole stripe, it is stored as such.
    pub(crate) fn store_partial(&self, header: &SignedHeader, blocks: &[(u64, Bytes)]) -> Result<(), CopyError> {
        let file = self.file_of(&header.id());
        let mut data = match fs::read(&file) {
            Ok(bytes) => bytes.get(size_of::<u32>() + header.bytes().len()..).unwrap_or_default().to_vec(),
            Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
            // Its readable parts may be the only ones, so it is not replaced.
            Err(_) => return Ok(()),
        };
        data.resize(header.scheme.k() * header.shard_len as usize, 0);
        for (offset, block) in blocks {
            data[*offset as usize..][..block.len()].copy_from_slice(block);
        }
        if Self::is_sound(header, &data) {
            return self.store(header, &[data.into()]);
        }
        make(&file.with_file_name(""))?;
        durable::publish(&self.partial_mark(&header.id()), &[]).map_err(CopyError::at(&self.path))?;
        self.write(header, &[data.into()])
    }

    fn write(&self, header: &SignedHeader, parts: &[Bytes]) -> Result<(), CopyError> {
        let file = self.file_of(&header.id());
        let length = (header.bytes().len() as u32).to_le_bytes();
        make(&file.with_file_name(""))?;
        let bytes = Vec::from_iter([&length[..], header.bytes()].into_iter().chain(parts.iter().map(|it| &it[..])));
        durable::publish(&file, &bytes.concat()).map_err(CopyError::at(&self.path))
    }

    /// Removes a stripe's mark as partial, if it has one.
    fn unmark(&self, stripe: &StripeId) -> Result<(), CopyError> {
        let mark = self.partial_mark(stripe);
        if mark.exists() { remove(&mark) } else { Ok(()) }
    }

    /// A stripe's file, its header, and where its first shard begins.
    pub(super) fn front(&self, stripe: &StripeId) -> io::Result<(File, SignedHeader, u64)> {
        let file = File::open(self.file_of(stripe))?;
        let mut length = [0; 4];
        file.read_exact_at(&mut length, 0)?;
        let mut header = vec![0; u32::from_le_bytes(length).min(HEADER_LIMIT) as usize];
        file.read_exact_at(&mut header, length.len() as u64)?;
        let start = (length.len() + header.len()) as u64;
        Ok((file, SignedHeader::decode_known(header.into(), stripe).map_err(io::Error::other)?, start))
    }

    /// A stripe with its data shards, if every byte is right.
    pub(crate) fn load(&self, stripe: &StripeId) -> Option<(SignedHeader, Bytes)> {
        let (file, header, start) = self.front(stripe).ok()?;
        let mut data = vec![0; header.scheme.k() * header.shard_len as usize];
        file.read_exact_at(&mut data, start).ok()?;
        Self::is_sound(&header, &data).then(|| (header, data.into()))
    }

    /// Whether these are a stripe's data shards.
    pub(crate) fn is_sound(header: &SignedHeader, data: &[u8]) -> bool {
        data.chunks(header.shard_len as usize).map(Digest::of).eq(header.shards.iter().copied().take(header.scheme.k()))
    }

    fn file_at(&self, time_ms: u64) -> PathBuf {
        self.path.join(STATES).join(format!("{time_ms:016x}"))
    }

    /// The times of its states, oldest first.
    pub(super) fn times(&self) -> Result<BTreeSet<u64>, CopyError> {
        let time = |name: String| u64::from_str_radix(&name, 16).ok().filter(|ms| format!("{ms:016x}") == name);
        Ok(names(&self.path.join(STATES))?.into_iter().filter_map(time).collect())
    }

    /// The state of this time, unless it is damaged.
    fn state(&self, time_ms: u64) -> Result<Option<Saved>, CopyError> {
        let path = self.file_at(time_ms);
        let mut bytes = Vec::new();
        let read = File::open(&path).and_then(|file| file.take(STATE_LIMIT).read_to_end(&mut bytes));
        match read.map(|_| Saved::decode(&bytes)) {
            Ok(Ok(saved)) => Ok(Some(saved).filter(|it| it.time_ms == time_ms)),
            Ok(Err(potluck_proto::encoding::DecodeError::Version { .. })) => Err(CopyError::Unknown(path)),
            Ok(Err(_)) | Err(_) => Ok(None),
        }
    }

    /// Its last sound state up to this time.
    pub(crate) fn last_state(&self, until_ms: u64) -> Result<Option<Saved>, CopyError> {
        self.times()?.range(..=until_ms).rev().find_map(|time_ms| self.state(*time_ms).transpose()).transpose()
    }

    /// Whether a state after this one is damaged.
    pub(super) fn has_later(&self, time_ms: u64) -> Result<bool, CopyError> {
        Ok(self.times()?.last() > Some(&time_ms))
    }

    /// Its sound states, oldest first, without their leftovers.
    pub(crate) fn states(&self) -> Vec<Saved> {
        let states = self.times().into_iter().flatten().filter_map(|time_ms| self.state(time_ms).ok()?);
        states.map(|saved| Saved { leftovers: Default::default(), ..saved }).collect()
    }

    /// Makes all stripes durable, and then this state.
    pub(crate) fn commit(&self, state: &Saved) -> Result<(), CopyError> {
        // A backup beside this update may have renamed a stripe without syncing yet.
        let folders = self.block_folders()?.into_iter().chain([self.path.join(BLOCKS), self.path.clone()]);
        folders.into_iter().try_for_each(|folder| sync(&folder))?;
        durable::publish(&self.file_at(state.time_ms), &state.encode()).map_err(CopyError::at(&self.path))
    }

    /// Deletes the states that were outdated by this time, and then those of the `unneeded` stripes that only they
    /// need. Returns these stripes. An incomplete state outdates none.
    pub(crate) fn expire(&self, time_ms: u64, unneeded: &BTreeSet<StripeId>) -> Result<Vec<StripeId>, CopyError> {
        let (Some(first), Some(last)) = (self.last_state(time_ms)?, self.last_state(u64::MAX)?) else {
            return Ok(Vec::new());
        };
        if first.holds_leftovers_back() || last.holds_leftovers_back() {
            return Ok(Vec::new());
        }
        self.times()?.range(..first.time_ms).try_for_each(|time_ms| remove(&self.file_at(*time_ms)))?;
        sync(&self.path.join(STATES))?;
        let expired = last.unneeded_by(first.time_ms, unneeded);
        expired.iter().try_for_each(|stripe| self.discard(stripe)).map(|()| expired)
    }

    /// How many of the `wanted` bytes would not fit even without these stripes.
    pub(crate) fn lacking_without<'a>(
        &self,
        wanted: u64,
        stripes: impl Iterator<Item = &'a StripeId>,
    ) -> Result<u64, CopyError> {
        let free = potluck_sys::os::disk_space(&self.path).map_err(CopyError::at(&self.path))?.free;
        let sizes = stripes.flat_map(|stripe| self.file_of(stripe).metadata()).map(|file| file.len());
        Ok(wanted.saturating_sub(free.saturating_add(sizes.sum())))
    }

    /// Deletes a stripe, even if the last state needs it.
    pub(crate) fn discard(&self, stripe: &StripeId) -> Result<(), CopyError> {
        remove(&self.file_of(stripe))?;
        self.unmark(stripe)
    }
}
