//! The client's data directory (`Home`), which has one `VaultFolder` per vault. That holds the device's keys and
//! certificates, its settings (`profile.toml`), the cached member table, and the small state files that writers need.
//!
//! This module only handles files, and never contacts the cluster. Every file is replaced atomically, so a crash leaves
//! the old or the new contents. `profile.toml` is written last: a folder without it is an interrupted setup, which can
//! be resumed.
//!
//! A computer may have a second device for a vault: the *nightly device*, which runs the scheduled backups. Its folder
//! is inside the owner's, and they share the caches. A *seat* is a locked slot that gives each concurrent writer its
//! own version vector counter.

use std::fs::{self, File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use potluck_proto::capacity::planner::strength;
use potluck_proto::cert::{DeviceCert, VaultCert};
use potluck_proto::encoding::{DecodeError, Decoder, Encoder};
use potluck_proto::head::VersionVector;
use potluck_proto::id::{ClusterId, DeviceId, VaultId};
use potluck_proto::member::MemberTable;
use potluck_proto::stripe::Scheme;
use potluck_proto::text::{Text, TextError, bare, excerpt, expand_home, format_parse_error, same_name};
use potluck_proto::wire;
use potluck_sys::durable;
use prost::Message;
use serde::{Deserialize, Serialize};

use super::catalog::chunks::IndexOwner;
use crate::os::{FileAt, FileMetadata};
use crate::vault::sheet::SheetNode;

/// Environment variable that names the home folder.
pub const HOME_VARIABLE: &str = "POTLUCK_HOME";

/// The vault to use when there are several and none is named.
pub const DEFAULT_VAULT: &str = "default";

/// An empty file that marks a vault that was moved into another. Such a vault is selected only by its name.
pub const MOVED: &str = "moved";

/// Longest name of a vault, in bytes.
pub(crate) const NAME_LIMIT: usize = 64;

const PROFILE: &str = "profile.toml";
const KEYFILE: &str = "device.key";
const DEVICE_CERT: &str = "device.cert";
const VAULT_CERT: &str = "vault.cert";
const MEMBERS: &str = "members";
const COUNTER: &str = "counter";
const SEEN: &str = "seen";
const SEEN_LOCK: &str = "seen.lock";
const LIVE_SET_LOCK: &str = "sweep.lock";
const CHUNKS: &str = "chunks";
const LOCK: &str = "lock";
const NIGHTLY: &str = "nightly";
const WIDEST: &str = "widest.json";

/// The folder of the catalog.
pub(crate) const CATALOG: &str = "catalog";

/// The magic number of the file `CHUNKS`. That file holds the *generation* of the deduplication index: a random value
/// from which its keys are derived. Up to version 0.3, it was the index itself.
const GENERATION_MAGIC: &[u8; 8] = b"potgener";

/// The folder of the changes that mounts have not uploaded yet.
pub const STAGING: &str = "staging";

/// The folders that mounts fill with data of the vault itself.
pub const MOUNT_DATA_FOLDERS: [&str; 2] = [STAGING, "cache"];

/// Longest profile, in bytes.
const PROFILE_LIMIT: u64 = 1 << 20;

/// Newest format version of the small binary files.
const STATE_VERSION: u16 = 1;

/// Why a local folder cannot be used. Nothing was changed.
#[derive(Debug, thiserror::Error)]
pub enum HomeError {
    /// Neither the environment variable nor the platform names a folder.
    #[error("this system has no folder for a program's data: set {HOME_VARIABLE}")]
    NoFolder,
    /// The name is not a valid folder name.
    #[error("{0:?} cannot be a vault's name: use letters, digits, '-', '_' and '.', but no leading '.'")]
    Name(String),
    /// This computer has no vault.
    #[error(
        "there is no vault on this machine yet (in {}): 'potluck join' sets one up, and 'potluck recover' brings a \
         lost computer's files back. By hand, use 'potluck vault create', 'vault join' or 'vault recover'", .0.display()
    )]
    NoVault(PathBuf),
    /// No vault has this name.
    #[error("there is no vault {name:?} on this machine (available: {})", there.join(", "))]
    Unknown {
        /// The name asked for.
        name: String,
        /// The vaults that exist.
        there: Vec<String>,
    },
    /// There are several vaults, and none was named.
    #[error("there are several vaults on this machine: name one of {}", .0.join(", "))]
    Several(Vec<String>),
    /// A vault with this name already exists.
    #[error("there is a vault {0:?} on this machine already: choose another with --name")]
    AlreadyExists(String),
    /// All writer seats are taken. A guest has only one.
    #[error("another process is writing to vault {0:?}: wait for it to end")]
    Busy(String),
    /// A file is damaged.
    #[error("{} is damaged ({why}): recover the vault from its recovery sheet, under another --name", path.display())]
    Damaged {
        /// The file.
        path: PathBuf,
        /// What is wrong.
        why: String,
    },
    /// The operating system failed.
    #[error("{}: {source}{}", path.display(), advice(path, source))]
    Io {
        /// The file or folder.
        path: PathBuf,
        /// The system's error.
        source: io::Error,
    },
}

fn advice(path: &Path, source: &io::Error) -> String {
    if is_full(source) {
        ": make room on this machine's disk and try again. What the cluster has stored is not affected".into()
    } else {
        root_owned_advice(path, source)
    }
}

/// Returns whether an error means that the disk is full or its quota is exceeded.
pub(crate) fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// Returns advice if the error is caused by a file that an earlier version, run as root, left in the user's folder.
fn root_owned_advice(path: &Path, error: &io::Error) -> String {
    let folder = path.parent().unwrap_or(path);
    let user = crate::os::process::user();
    // The advice applies if root (0) owns the file and this user owns its folder.
    let owner_folder = [path, folder].map(|path| fs::metadata(path).ok()?.owner().map(|(user, _)| user));
    if error.kind() != io::ErrorKind::PermissionDenied || user == 0 || owner_folder != [Some(0), Some(user)] {
        return String::new();
    }
    format!(". It belongs to root: take it back with: sudo chown -R {user} {folder:?}")
}

/// Expands a leading `~` or `$HOME`, unless the literal path exists.
pub fn expanded(path: PathBuf) -> PathBuf {
    let expanded = expand_home(&path, std::env::home_dir().as_deref());
    // Earlier versions created a folder named `~` by mistake, and it may hold the keys. Paths that need no expansion
    // are not accessed, because their disk may hang.
    if expanded == path || (path.components().count() > 1 && path.exists()) { path } else { expanded }
}

fn io_at(path: &Path) -> impl FnOnce(io::Error) -> HomeError + '_ {
    move |source| HomeError::Io { path: path.into(), source }
}

/// The data directory, which holds the folders of all of this user's vaults on this computer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Home(PathBuf);

impl Home {
    /// Returns the home at this path, which need not exist yet.
    #[must_use]
    pub fn at(path: PathBuf) -> Self {
        Self(path)
    }

    /// Finds the home: `explicit`, then `$POTLUCK_HOME`, then the platform's data folder.
    pub fn find(explicit: Option<PathBuf>) -> Result<Self, HomeError> {
        let named =
            explicit.or_else(|| std::env::var_os(HOME_VARIABLE).filter(|path| !path.is_empty()).map(Into::into));
        if let Some(path) = named {
            return Ok(Self(expanded(path)));
        }
        let base = etcetera::choose_base_strategy().map_err(|_| HomeError::NoFolder)?;
        Ok(Self(crate::os::process::data_folder(&base).join("potluck")))
    }

    /// The folder's path.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.0
    }

    /// Returns the names of the vaults that are set up, sorted.
    pub fn vaults(&self) -> Result<Vec<String>, HomeError> {
        let folders = match fs::read_dir(&self.0) {
            Ok(folders) => folders,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            Err(error) => return Err(io_at(&self.0)(error)),
        };
        let mut names = Vec::new();
        for folder in folders {
            let folder = folder.map_err(io_at(&self.0))?;
            let name = folder.file_name().to_string_lossy().into_owned();
            if valid_name(&name) && folder.path().join(PROFILE).is_file() {
                names.push(name);
            }
        }
        names.sort();
        Ok(names)
    }

    /// Returns the folder of the vault with this name, which need not exist yet.
    pub fn vault(&self, name: &str) -> Result<VaultFolder, HomeError> {
        if !valid_name(name) {
            return Err(HomeError::Name(excerpt(name)));
        }
        Ok(VaultFolder { name: name.into(), path: self.0.join(name), tolerate_full_disk: false })
    }

    /// Returns the folder of the named vault, which must be set up. Without a name, picks the only vault or
    /// [`DEFAULT_VAULT`].
    pub fn only_or_default(&self, name: Option<&str>) -> Result<VaultFolder, HomeError> {
        let mut available = self.vaults()?;
        let is_current = |name: &String| !self.0.join(name).join(MOVED).exists();
        if name.is_none() && available.iter().any(is_current) {
            available.retain(is_current);
        }

        match (name, &available[..]) {
            (_, []) => Err(HomeError::NoVault(self.0.clone())),
            (Some(name), _) if available.iter().any(|vault| vault == name) => self.vault(name),
            (Some(name), _) => {
                // Without an exact match, accept a single name that differs only in case, blanks or Unicode form.
                match available.iter().filter(|vault| same_name(vault, bare(name))).collect::<Vec<_>>()[..] {
                    [only] => self.vault(only),
                    _ => Err(HomeError::Unknown { name: excerpt(name), there: available }),
                }
            }
            (None, [only]) => self.vault(only),
            (None, _) if available.iter().any(|vault| vault == DEFAULT_VAULT) => self.vault(DEFAULT_VAULT),
            (None, _) => Err(HomeError::Several(available)),
        }
    }
}

/// Returns whether a folder is a vault's folder. `has` reports whether it contains a file of a given name.
pub(crate) fn is_vault_folder(has: impl Fn(&str) -> bool) -> bool {
    [VAULT_CERT, DEVICE_CERT, PROFILE].into_iter().all(has)
}

/// Returns whether `name` is allowed for a vault or a device.
pub(crate) fn valid_name(name: &str) -> bool {
    let letters = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
    letters && (1..=NAME_LIMIT).contains(&name.len()) && !name.starts_with('.')
}

/// A vault's local settings. Users may edit all but the ids.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VaultSettings {
    /// The cluster that stores the vault.
    #[serde(with = "text")]
    pub cluster: ClusterId,
    /// The vault.
    #[serde(with = "text")]
    pub vault: VaultId,
    /// The scheme that the user chose for new stripes; `None` lets the cluster's size decide.
    #[serde(default, with = "text_option", skip_serializing_if = "Option::is_none")]
    pub scheme: Option<Scheme>,
    /// The scheme choice that this device last recorded or found in the vault; empty if a new one is not recorded yet.
    #[serde(rename = "noted_scheme", default, skip_serializing_if = "Option::is_none")]
    pub(crate) noted: Option<String>,
    /// The weakest scheme of the vault's data that this device is aware of.
    #[serde(default, with = "text_option", skip_serializing_if = "Option::is_none")]
    pub coded: Option<Scheme>,
    /// The nodes on the recovery sheet that this device last showed.
    #[serde(rename = "sheet_nodes", default, with = "text_list", skip_serializing_if = "Vec::is_empty")]
    pub(crate) sheet: Vec<SheetNode>,
}

/// Serializes a value as a string.
mod text {
    use std::fmt::Display;
    use std::str::FromStr;

    use serde::de::Error;
    use serde::{Deserialize, Deserializer, Serializer};

    pub(crate) fn serialize<T: Display, S: Serializer>(value: &T, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(value)
    }

    pub(crate) fn deserialize<'de, T: FromStr<Err: Display>, D: Deserializer<'de>>(source: D) -> Result<T, D::Error> {
        String::deserialize(source)?.parse().map_err(D::Error::custom)
    }
}

/// Serializes a list as strings.
mod text_list {
    use std::fmt::Display;
    use std::str::FromStr;

    use serde::de::Error;
    use serde::{Deserialize, Deserializer, Serializer};

    pub(crate) fn serialize<T: Display, S: Serializer>(values: &[T], serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(values.iter().map(T::to_string))
    }

    pub(crate) fn deserialize<'de, T: FromStr<Err: Display>, D: Deserializer<'de>>(
        source: D,
    ) -> Result<Vec<T>, D::Error> {
        let texts = Vec::<String>::deserialize(source)?;
        texts.iter().map(|text| text.parse().map_err(D::Error::custom)).collect()
    }
}

/// Serializes an optional value as a string.
mod text_option {
    use std::fmt::Display;
    use std::str::FromStr;

    use serde::de::Error;
    use serde::{Deserialize, Deserializer, Serializer};

    pub(crate) fn serialize<T: Display, S: Serializer>(value: &Option<T>, serializer: S) -> Result<S::Ok, S::Error> {
        match value {
            Some(value) => serializer.collect_str(value),
            None => serializer.serialize_none(),
        }
    }

    pub(crate) fn deserialize<'de, T: FromStr<Err: Display>, D: Deserializer<'de>>(
        source: D,
    ) -> Result<Option<T>, D::Error> {
        Option::<String>::deserialize(source)?.map(|text| text.parse().map_err(D::Error::custom)).transpose()
    }
}

/// A device's entry in version vectors.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct WriterCounter {
    /// The number that identifies the writer in version vectors.
    pub(crate) number: u64,
    /// The last counter value that the writer may have sent.
    pub(crate) counter: u64,
    /// Whether every head that was sent has been acknowledged, so that none is in flight or stranded on too few
    /// replicas.
    pub(crate) clean: bool,
}

/// The newest state that this device has seen. It is used to detect a rollback of the vault.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct SeenState {
    /// Its version vector.
    pub(crate) vector: VersionVector,
    /// When it was committed, milliseconds since 1970, by its writer's clock.
    pub(crate) committed_ms: u64,
}

/// The local folder of one vault.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VaultFolder {
    name: String,
    path: PathBuf,
    /// Whether commits continue while the disk is full, without saving all state files.
    tolerate_full_disk: bool,
}

/// The most concurrent writers per vault on this computer. Each acts like a separate device.
pub(crate) const MAX_WRITER_SEATS: usize = 8;

/// A writer's exclusive slot, with its own counter.
#[derive(Debug)]
pub(crate) struct WriterSeat {
    folder: VaultFolder,
    number: usize,
    _lock: File,
}

impl WriterSeat {
    /// Returns the saved counter, or `None` if it is missing or damaged. The writer then picks a new number.
    pub(crate) fn counter(&self) -> Result<Option<WriterCounter>, HomeError> {
        Ok(self
            .folder
            .read(&seat_file_name(COUNTER, self.number))?
            .and_then(|bytes| decode_checked(&bytes, decode_counter).ok()))
    }

    /// Saves the counter. It is durable when this returns.
    pub(crate) fn set_counter(&self, counter: &WriterCounter) -> Result<(), HomeError> {
        let mut encoder = Encoder::new();
        encoder.u16(STATE_VERSION).u64(counter.number).u64(counter.counter).u8(counter.clean.into());
        let file = seat_file_name(COUNTER, self.number);
        let bytes = with_checksum(encoder);
        match self.folder.replace(&file, &bytes) {
            Err(error) if is_tolerated_full_disk(&self.folder, &error) => {
                // The disk is full, so overwrite the file in place: its length does not change. If it ends up torn or
                // missing, the next writer picks a new number.
                let path = self.folder.path.join(file);
                match File::options().write(true).open(&path) {
                    Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
                    old => old.and_then(|old| old.write_all_at(&bytes, 0).and_then(|()| durable::sync_data(&old))),
                }
                .map_err(io_at(&path))
            }
            replaced => replaced,
        }
    }

    /// See [`VaultFolder::reset_chunk_index`].
    pub(crate) fn reset_chunk_index(&self) -> Result<(), HomeError> {
        self.folder.reset_chunk_index()
    }
}

/// Returns the name of a per-seat file.
fn seat_file_name(file: &str, number: usize) -> String {
    if number == 0 { file.into() } else { format!("{file}.{number}") }
}

impl VaultFolder {
    /// Returns the vault's name on this computer.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The folder's path.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns whether the vault's setup is complete.
    #[must_use]
    pub fn is_set_up(&self) -> bool {
        self.path.join(PROFILE).is_file()
    }

    /// Returns the same folder for a session that must commit even if the disk is full, because only committing frees
    /// space.
    pub fn tolerate_full_disk(self) -> Self {
        Self { tolerate_full_disk: true, ..self }
    }

    pub(crate) fn make(&self) -> Result<(), HomeError> {
        durable::make_folder(&self.path).map_err(io_at(&self.path))
    }

    pub(crate) fn read(&self, file: &str) -> Result<Option<Vec<u8>>, HomeError> {
        let path = self.path.join(file);
        durable::read(&path).map_err(io_at(&path))
    }

    pub(crate) fn replace(&self, file: &str, contents: &[u8]) -> Result<(), HomeError> {
        let path = self.path.join(file);
        durable::replace(&path, contents).map_err(io_at(&path))
    }

    /// Reads the vault's settings. Fails with [`HomeError::NoVault`] if the vault is not set up.
    pub fn profile(&self) -> Result<VaultSettings, HomeError> {
        let path = self.path.join(PROFILE);
        let text = match File::open(&path).map_err(TextError::Read).and_then(|file| Text::read(file, PROFILE_LIMIT)) {
            Err(TextError::Read(error)) if error.kind() == io::ErrorKind::NotFound => {
                Err(HomeError::NoVault(self.path.clone()))
            }
            Err(TextError::Read(source)) => Err(HomeError::Io { path, source }),
            read => read.map_err(|error| damaged(self, PROFILE, error)),
        }?;
        let text = text.as_str().map_err(|error| damaged(self, PROFILE, error))?;
        let why =
            |error: toml::de::Error| format_parse_error(text, error.span().map(|span| span.start), error.message());
        toml::from_str(text).map_err(|error| damaged(self, PROFILE, why(error)))
    }

    pub(crate) fn set_profile(&self, profile: &VaultSettings) -> Result<(), HomeError> {
        let text = toml::to_string(profile).map_err(|error| damaged(self, PROFILE, error))?;
        self.replace(PROFILE, text.as_bytes())
    }

    pub(crate) fn keyfile(&self) -> Result<Option<Vec<u8>>, HomeError> {
        self.read(KEYFILE)
    }

    pub(crate) fn set_keyfile(&self, bytes: &[u8]) -> Result<(), HomeError> {
        self.replace(KEYFILE, bytes)
    }

    pub(crate) fn certs(&self) -> Result<(DeviceCert, VaultCert), HomeError> {
        let missing = |file| damaged(self, file, "it is missing");
        let device = self.read(DEVICE_CERT)?.ok_or_else(|| missing(DEVICE_CERT))?;
        let vault = self.read(VAULT_CERT)?.ok_or_else(|| missing(VAULT_CERT))?;
        let device = DeviceCert::decode(&device).map_err(|error| damaged(self, DEVICE_CERT, error))?;
        let vault = VaultCert::decode(&vault).map_err(|error| damaged(self, VAULT_CERT, error))?;
        Ok((device, vault))
    }

    pub(crate) fn set_certs(&self, device: &DeviceCert, vault: &VaultCert) -> Result<(), HomeError> {
        self.replace(DEVICE_CERT, device.as_bytes())?;
        self.replace(VAULT_CERT, vault.as_bytes())
    }

    /// Takes over the keys and certificates of another folder of the same vault, and removes that folder. The device
    /// certificate is replaced last, so an interrupted call can be repeated.
    pub(crate) fn take_device(&self, other: &Self) -> Result<(), HomeError> {
        let counters = (0..MAX_WRITER_SEATS).map(|number| seat_file_name(COUNTER, number));
        for file in counters.chain([KEYFILE, VAULT_CERT, DEVICE_CERT].map(Into::into)) {
            match (other.read(&file)?, self.path.join(&file)) {
                (Some(bytes), _) => self.replace(&file, &bytes)?,
                (None, path) if path.exists() => fs::remove_file(&path).map_err(io_at(&path))?,
                (None, _) => {}
            }
        }
        fs::remove_dir_all(&other.path).map_err(io_at(&other.path))
    }

    /// Returns the home of the nightly device, which runs this vault's scheduled backups.
    #[must_use]
    pub fn nightly_home(&self) -> Home {
        Home(self.path.join(NIGHTLY))
    }

    /// Returns the path of the profile for the scheduled backups.
    #[must_use]
    pub fn nightly_profile(&self) -> PathBuf {
        self.path.join("nightly.toml")
    }

    /// Returns the folder of the nightly device, if it is set up.
    pub(crate) fn nightly_device(&self) -> Option<VaultFolder> {
        self.nightly_home().vault(DEFAULT_VAULT).ok().filter(VaultFolder::is_set_up)
    }

    /// Returns the weakest scheme, on a ring of `nodes`, that this device or its nightly device has recorded.
    pub(crate) fn weakest_coded(&self, nodes: usize) -> Option<Scheme> {
        let known = [self.clone()].into_iter().chain(self.nightly_device()).filter_map(|it| it.profile().ok()?.coded);
        let too_wide = self.widest_coded().filter(|scheme| scheme.n() > nodes);
        known.chain(too_wide).min_by_key(|scheme| strength(*scheme, nodes))
    }

    /// Returns the recorded scheme with the largest k. It becomes the weakest when the cluster shrinks.
    pub(crate) fn widest_coded(&self) -> Option<Scheme> {
        serde_json::from_slice::<String>(&self.shared_folder().read(WIDEST).ok()??).ok()?.parse().ok()
    }

    pub(crate) fn set_widest_coded(&self, scheme: Scheme) -> Result<(), HomeError> {
        self.shared_folder().replace(WIDEST, format!("\"{scheme}\"").as_bytes())
    }

    /// Returns the cached member table merged with the nightly device's, because an owner's table may be years old.
    /// Damaged tables are skipped.
    pub(crate) fn all_members(&self) -> Result<wire::Table, HomeError> {
        let nightly_table = self.nightly_home().vault(DEFAULT_VAULT)?.members();
        let mut all = wire::Table::default();
        for bytes in self.members()?.into_iter().chain(nightly_table.ok().flatten()) {
            let mut more = all.clone();
            if more.merge(&bytes[..]).is_ok() {
                all = more;
            }
        }
        Ok(all)
    }

    /// Returns the cached member table, verified.
    pub fn known_members(&self) -> Result<MemberTable, HomeError> {
        let mut table = MemberTable::new(self.profile()?.cluster);
        table.merge(&self.all_members()?);
        Ok(table)
    }

    /// Adds the valid records of a table to the cached one.
    pub fn add_members(&self, more: &wire::Table) -> Result<(), HomeError> {
        let mut table = self.known_members()?;
        table.merge(more);
        self.replace(MEMBERS, &table.to_wire().encode_to_vec())
    }

    /// Returns the cached member table, still encoded, or `None` if there is none.
    pub(crate) fn members(&self) -> Result<Option<Vec<u8>>, HomeError> {
        self.read(MEMBERS)
    }

    pub(crate) fn set_members(&self, bytes: &[u8]) -> Result<(), HomeError> {
        // Every command saves the table, but it seldom changes. Skip the sync if it is the same.
        if matches!(self.members(), Ok(Some(saved)) if saved == bytes) {
            let path = self.path.join(MEMBERS);
            let saved = File::options().append(true).open(&path);
            return saved.and_then(|file| file.set_modified(SystemTime::now())).map_err(io_at(&path));
        }
        self.replace(MEMBERS, bytes)
    }

    /// Returns whether the cached member table was confirmed within `age`.
    pub(crate) fn has_members_newer_than(&self, age: Duration) -> bool {
        let saved = fs::metadata(self.path.join(MEMBERS)).and_then(|saved| saved.modified());
        saved.is_ok_and(|at| at.elapsed().is_ok_and(|since| since < age))
    }

    /// Returns whether this device has ever written to the vault from this folder.
    pub(crate) fn has_written(&self) -> bool {
        self.path.join(COUNTER).is_file()
    }

    /// Locks the `seen` file against other local processes, which also update it. Dropping the file unlocks it.
    pub(crate) fn lock_seen(&self) -> Result<File, HomeError> {
        let path = self.path.join(SEEN_LOCK);
        let file = durable::open(&path).map_err(io_at(&path))?;
        file.lock().map_err(io_at(&path))?;
        Ok(file)
    }

    /// Takes a lock that asks this computer's gateways to pause their commits during a prune. A commit with a new live
    /// set must come after all other commits, and might otherwise never succeed. If the lock cannot be taken, the prune
    /// only risks losing that race.
    pub(crate) fn claim_live_set(&self) -> Option<File> {
        durable::open(&self.path.join(LIVE_SET_LOCK)).ok().filter(|file| file.lock_shared().is_ok())
    }

    /// Returns whether a prune on this computer holds the lock of `claim_live_set`.
    pub(crate) fn is_live_set_claimed(&self) -> bool {
        File::open(self.path.join(LIVE_SET_LOCK))
            .is_ok_and(|file| matches!(file.try_lock(), Err(TryLockError::WouldBlock)))
    }

    /// Returns the newest state seen. Damage is an error, because it could hide the rollback that this file guards
    /// against.
    pub(crate) fn seen(&self) -> Result<SeenState, HomeError> {
        let Some(bytes) = self.read(SEEN)? else { return Ok(SeenState::default()) };
        decode_checked(&bytes, decode_seen).map_err(|error| damaged(self, SEEN, error))
    }

    /// Returns the owner's folder if this is the folder of its nightly device, and otherwise this folder.
    pub(crate) fn shared_folder(&self) -> Self {
        Self { path: self.shared_dir().into(), ..self.clone() }
    }

    /// Returns the directory of the files that this computer's devices of the vault share.
    pub(crate) fn shared_dir(&self) -> &Path {
        owner_folder(self).unwrap_or(&self.path)
    }

    /// Returns the catalog's directory. A nightly device shares its owner's.
    pub(crate) fn catalog(&self) -> PathBuf {
        self.shared_dir().join(CATALOG)
    }

    /// Returns the identity of this device's chunk index. If it has none yet, `random` supplies a new generation.
    pub(crate) fn index_owner(
        &self,
        device: DeviceId,
        random: impl FnOnce() -> [u8; 32],
    ) -> Result<IndexOwner, HomeError> {
        let _lock = self.lock_seen()?;
        let path = self.path.join(CHUNKS);
        // The file has 8 bytes of magic, and then 32 of the generation.
        let mut saved = [[0; 8]; 5];
        let read = File::open(&path).and_then(|file| file.read_exact_at(saved.as_flattened_mut(), 0));
        let mut generation = [0; 32];
        if read.is_ok() && saved[0] == *GENERATION_MAGIC {
            generation.copy_from_slice(saved[1..].as_flattened());
        } else {
            self.reset_chunk_index()?;
            generation = random();
            self.replace(CHUNKS, &[&GENERATION_MAGIC[..], &generation].concat())?;
        }
        Ok(IndexOwner { device, is_nightly: owner_folder(self).is_some(), generation })
    }

    /// Makes this device's chunk index unreadable by deleting its generation, and deletes the indexes of older
    /// versions. A writer that has the index open keeps using it.
    pub(crate) fn reset_chunk_index(&self) -> Result<(), HomeError> {
        for path in (0..MAX_WRITER_SEATS).map(|number| self.path.join(seat_file_name(CHUNKS, number))) {
            match fs::remove_file(&path) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(io_at(&path)(error)),
                Err(_) => {}
                // Sync the deletion. An index that came back after a power cut would name chunks that are gone.
                Ok(()) => durable::sync_name(&path).map_err(io_at(&path))?,
            }
        }
        Ok(())
    }

    pub(crate) fn set_seen(&self, seen: &SeenState) -> Result<(), HomeError> {
        let mut encoder = Encoder::new();
        encoder.u16(STATE_VERSION).u64(seen.committed_ms);
        seen.vector.encode(&mut encoder);
        match self.replace(SEEN, &with_checksum(encoder)) {
            // At worst, a rollback is detected later.
            Err(error) if is_tolerated_full_disk(self, &error) => Ok(()),
            result => result,
        }
    }

    /// Takes the first free seat out of `seats`, or fails with [`HomeError::Busy`].
    pub(crate) fn seat(&self, seats: usize) -> Result<WriterSeat, HomeError> {
        for number in 0..seats {
            let path = self.path.join(seat_file_name(LOCK, number));
            let file = durable::open(&path).map_err(io_at(&path))?;
            match file.try_lock() {
                Ok(()) => return Ok(WriterSeat { folder: self.clone(), number, _lock: file }),
                Err(TryLockError::WouldBlock) => {}
                Err(TryLockError::Error(source)) => return Err(HomeError::Io { path, source }),
            }
        }
        Err(HomeError::Busy(self.name.clone()))
    }
}

/// Returns whether the error is a full disk, and the folder is set to tolerate that.
fn is_tolerated_full_disk(folder: &VaultFolder, error: &HomeError) -> bool {
    folder.tolerate_full_disk && matches!(error, HomeError::Io { source, .. } if is_full(source))
}

fn damaged(folder: &VaultFolder, file: &str, why: impl ToString) -> HomeError {
    HomeError::Damaged { path: folder.path.join(file), why: why.to_string() }
}

/// Returns the owner's folder, if this is the folder of its nightly device.
fn owner_folder(folder: &VaultFolder) -> Option<&Path> {
    let above = folder.path.parent().filter(|home| home.ends_with(NIGHTLY))?.parent()?;
    is_vault_folder(|file| above.join(file).is_file()).then_some(above)
}

const CHECKSUM_LEN: usize = 16;

/// Appends a truncated BLAKE3 checksum.
fn with_checksum(encoder: Encoder) -> Vec<u8> {
    let mut bytes = encoder.into_bytes();
    let sum = blake3::hash(&bytes);
    bytes.extend_from_slice(&sum.as_bytes()[..CHECKSUM_LEN]);
    bytes
}

/// Verifies the checksum and the version of a state file, and decodes the rest with `read`.
fn decode_checked<T>(
    bytes: &[u8],
    read: impl FnOnce(&mut Decoder<'_>) -> Result<T, DecodeError>,
) -> Result<T, DecodeError> {
    let damaged = DecodeError::Invalid { field: "checksum", why: "does not match" };
    let split = bytes.len().checked_sub(CHECKSUM_LEN).ok_or_else(|| damaged.clone())?;
    let (body, sum) = bytes.split_at(split);
    if blake3::hash(body).as_bytes()[..CHECKSUM_LEN] != *sum {
        return Err(damaged);
    }
    let mut decoder = Decoder::new(body);
    decoder.version("state file", STATE_VERSION)?;
    let value = read(&mut decoder)?;
    decoder.finish()?;
    Ok(value)
}

fn decode_counter(decoder: &mut Decoder<'_>) -> Result<WriterCounter, DecodeError> {
    let number = decoder.u64("device number")?;
    let counter = decoder.u64("counter")?;
    Ok(WriterCounter { number, counter, clean: decoder.u8("clean")? == 1 })
}

fn decode_seen(decoder: &mut Decoder<'_>) -> Result<SeenState, DecodeError> {
    let committed_ms = decoder.u64("committed")?;
    Ok(SeenState { vector: VersionVector::decode(decoder)?, committed_ms })
}

#[cfg(test)]
mod tests;
