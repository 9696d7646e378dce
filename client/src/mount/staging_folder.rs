//! Finds, locks and removes a vault's staging folders on this computer. There is one for each mountpoint, and its
//! *journal* keeps the changes made there until they are uploaded. A `StagingFolder` is only the folder's location,
//! whereas a `Staging` is the opened journal, and holds the folder's lock.
//!
//! One process at a time holds a folder's lock, and serves its socket. So a command either sends a request to that
//! process, or takes the lock itself. Nothing here needs the vault's keys.
//!
//! The folders' parent, `VAULT/staging`, may be on another disk. The module `anchor` detects if that disk is unplugged.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, lchown};
use std::path::{Path, PathBuf};
use std::time::Duration;

use potluck_engine::human;
use potluck_engine::local::home::{STAGING, VaultFolder};
use potluck_engine::session::Session;
use potluck_engine::volume::staging::{Staging, StagingError};
use potluck_proto::id::VaultId;
use potluck_sys::durable;
use tokio::net::UnixListener;
use tokio::time::{Instant, sleep};

use super::anchor;
use super::control::{self, ControlConnection, ControlReply, ControlRequest, SOCKET, StagingReport};
use super::error::{MountError, run_on_new_thread};

/// The folder's *label*: the file with the vault's ID, a newline, and the path of the mountpoint.
const LABEL: &str = "mountpoint";

/// A folder is renamed to this before it is removed, so that a crash leaves no partly removed staging.
const DISCARDED: &str = "discarded";

/// The number of hexadecimal digits in a folder's name.
const NAME_LEN: usize = 16;

/// How long a process may hold the lock without listening. It replays the journal first.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(120);

/// The interval between two attempts to take the lock.
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The staging folder of one mountpoint.
#[derive(Debug, Clone)]
pub struct StagingFolder {
    path: PathBuf,
    mountpoint: PathBuf,
}

/// The result of a request to a staging folder.
pub(crate) enum RequestOutcome {
    /// The process that holds the folder has executed the request. This is its last report.
    Answered(StagingReport),
    /// No process held the folder, and the caller holds it now.
    Locked(Box<Staging>),
}

impl StagingFolder {
    /// Returns the staging folder for a resolved mountpoint. It need not exist.
    #[must_use]
    pub(crate) fn of(vault: &VaultFolder, mountpoint: &Path) -> Self {
        let hash = blake3::hash(mountpoint.as_os_str().as_bytes()).to_hex();
        Self { path: vault.path().join(STAGING).join(&hash[..NAME_LEN]), mountpoint: mountpoint.into() }
    }

    /// Lists the existing staging folders, sorted by mountpoint.
    pub(crate) fn all(vault: &VaultFolder) -> Result<Vec<Self>, MountError> {
        let parent = anchor::staging_root(vault.path())?;
        let entries = match fs::read_dir(&parent).and_then(Iterator::collect::<io::Result<Vec<_>>>) {
            Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
            entries => entries.map_err(MountError::at(&parent))?,
        };
        let is_hash = |name: &[u8]| name.len() == NAME_LEN && name.iter().all(u8::is_ascii_hexdigit);
        let folders = entries.iter().filter(|entry| is_hash(entry.file_name().as_bytes())).map(fs::DirEntry::path);
        let from_path =
            |path: PathBuf| Self { mountpoint: read_label(&path).map_or(path.clone(), |label| label.mountpoint), path };
        let mut staging_folders: Vec<Self> = folders.map(from_path).collect();
        staging_folders.sort_by(|left, right| left.mountpoint.cmp(&right.mountpoint));
        Ok(staging_folders)
    }

    /// Returns the path of the staging folder.
    #[must_use]
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the mountpoint or, if that is unknown, the path of the staging folder.
    #[must_use]
    pub(crate) fn mountpoint(&self) -> &Path {
        &self.mountpoint
    }

    /// Whether the changes are for this vault. A folder without a label matches any vault.
    #[must_use]
    pub(crate) fn is_for(&self, vault: VaultId) -> bool {
        read_label(&self.path).is_none_or(|label| label.vault == vault)
    }

    /// Locks all staging folders of a vault that is about to be deleted, so that they cannot upload into it again.
    /// Fails if one belongs to a running mount, or has the remains of a corrupt journal.
    pub(crate) async fn lock_all(session: &Session) -> Result<Vec<(Self, Staging)>, MountError> {
        let mut locked_folders = Vec::new();
        for staging_folder in
            Self::all(session.folder())?.into_iter().filter(|staging_folder| staging_folder.is_for(session.vault_id()))
        {
            let staging = staging_folder.lock().await?;
            if let Some(warning) = staging_folder.corrupt_journal_warning() {
                return Err(MountError::CorruptJournalKept(warning));
            }
            locked_folders.push((staging_folder, staging));
        }
        Ok(locked_folders)
    }

    /// Returns a warning if the folder has preserved segments of a corrupt journal. Only the user may remove them.
    #[must_use]
    pub(crate) fn corrupt_journal_warning(&self) -> Option<String> {
        let mut entries = fs::read_dir(&self.path).ok()?.flatten();
        entries.any(|entry| entry.file_name().as_bytes().ends_with(b".kept")).then(|| {
            format!(
                "some writes to {} were lost to a crash or a damaged disk. Their raw data is in {}/*.kept: search those \
                 files if you miss something, then remove them",
                human::path(&self.mountpoint), human::path(&self.path))
        })
    }

    /// Returns the state of the folder, including its pending changes.
    pub(crate) async fn report(&self) -> Result<StagingReport, MountError> {
        Ok(match self.request_or_lock(ControlRequest::Status, |_| {}).await? {
            RequestOutcome::Answered(report) => report,
            RequestOutcome::Locked(staging) => StagingReport {
                waiting: staging.pending_changes(),
                torn_bytes: staging.torn_bytes(),
                ..StagingReport::default()
            },
        })
    }

    /// Sends a request to the process that holds the folder, and passes its reports to `on_report`. If there is no such
    /// process, or if it dies meanwhile, this takes the lock instead.
    pub(crate) async fn request_or_lock(
        &self,
        request: ControlRequest,
        mut on_report: impl FnMut(&StagingReport),
    ) -> Result<RequestOutcome, MountError> {
        let mut deadline = None;
        loop {
            if let Some(report) = self.request_if_held(request, &mut on_report).await? {
                return Ok(RequestOutcome::Answered(report));
            }
            // Nobody has answered, so try the lock. It is busy while its holder is starting or exiting.
            let staging_folder = self.clone();
            match run_on_new_thread(move || staging_folder.open()).await? {
                Err(MountError::Staging(StagingError::Busy(_))) => sleep(LOCK_POLL_INTERVAL).await,
                opened => return opened.map(|staging| RequestOutcome::Locked(Box::new(staging))),
            }
            // The timeout counts from the first time that the lock was busy.
            if Instant::now() > *deadline.get_or_insert(Instant::now() + STARTUP_TIMEOUT) {
                return Err(MountError::Unresponsive(self.mountpoint.clone()));
            }
        }
    }

    /// Like [`Self::request_or_lock`], but returns `None` instead of taking the lock.
    pub(crate) async fn request_if_held(
        &self,
        request: ControlRequest,
        mut on_report: impl FnMut(&StagingReport),
    ) -> Result<Option<StagingReport>, MountError> {
        let Ok(mut connection) = ControlConnection::connect(&self.path).await else { return Ok(None) };
        match exchange(&mut connection, request, &mut on_report).await {
            Ok(Ok(last_report)) => Ok(last_report),
            Ok(Err(failure)) => Err(failure),
            Err(error) if error.kind() == ErrorKind::TimedOut => Err(MountError::Unresponsive(self.mountpoint.clone())),
            Err(error) if error.kind() == ErrorKind::InvalidData => Err(MountError::Io(self.path.join(SOCKET), error)),
            // The process has exited meanwhile.
            Err(_) => Ok(None),
        }
    }

    /// Takes the lock, or returns `None` if another process holds it.
    pub(super) async fn try_lock(&self) -> Result<Option<Staging>, MountError> {
        // A status request has no effect on the holder, and only shows that there is one.
        Ok(match self.request_or_lock(ControlRequest::Status, |_| {}).await? {
            RequestOutcome::Locked(staging) => Some(*staging),
            RequestOutcome::Answered(_) => None,
        })
    }

    /// Takes the lock. A process that is only uploading the folder is asked to release it.
    pub(crate) async fn lock(&self) -> Result<Staging, MountError> {
        match self.request_or_lock(ControlRequest::Yield, |_| {}).await? {
            RequestOutcome::Locked(staging) => Ok(*staging),
            RequestOutcome::Answered(report) => {
                Err(MountError::AlreadyMounted(self.mountpoint.clone(), report.pid.unwrap_or_default()))
            }
        }
    }

    /// Takes the lock for a new mount, and writes the folder's label.
    pub(super) async fn lock_for_mount(&self, vault: VaultId) -> Result<Staging, MountError> {
        let staging = self.lock().await?;
        // A correct label is not rewritten, so that a full disk does not prevent mounting. Another vault's label is
        // replaced only if the folder has no changes. Otherwise it stays, and makes the mount refuse those changes.
        let needs_label = match read_label(&self.path) {
            Some(label) => label.vault != vault && staging.pending_changes().changes == 0,
            None => true,
        };
        if needs_label {
            let text = [format!("{vault}\n").as_bytes(), self.mountpoint.as_os_str().as_bytes()].concat();
            durable::replace(&self.path.join(LABEL), &text).map_err(MountError::at(&self.path))?;
        }
        Ok(staging)
    }

    /// Creates the folder if necessary, locks it and replays its journal. Fails with `Busy` if another process holds
    /// it.
    fn open(&self) -> Result<Staging, MountError> {
        // The folder is `VAULT/staging/NAME`.
        let vault = self.path.ancestors().nth(2).unwrap_or(&self.path);
        let parent = anchor::staging_root(vault)?;
        let parent_lock = open_or_create_folder(&parent).map_err(MountError::at(&parent))?;
        // If the parent is on another disk, mark it, so that its absence is noticed later.
        anchor::create_if_needed(vault).map_err(MountError::at(&parent))?;
        // The shared lock on the parent keeps `discard` from removing a folder that is about to be locked.
        if let Err(fs::TryLockError::WouldBlock) = parent_lock.try_lock_shared() {
            return Err(StagingError::Busy(self.path.clone()).into());
        }
        open_or_create_folder(&self.path).map_err(MountError::at(&self.path))?;
        Ok(Staging::open(&self.path)?)
    }

    /// Creates the folder's socket. The caller must hold the lock.
    pub(super) fn listen(&self) -> Result<UnixListener, MountError> {
        let path = self.path.join(SOCKET);
        control::listen(&self.path).inspect(|_| inherit_owner(&path)).map_err(MountError::at(&path))
    }

    /// Removes the folder with all its changes. `_held` proves that the caller holds its lock.
    pub(crate) async fn discard(&self, _held: Staging) -> Result<(), MountError> {
        let parent = self.path.with_file_name("");
        let parent_lock = File::open(parent).map_err(MountError::at(&self.path))?;
        // Lock the parent exclusively, which waits for other processes that are opening a staging folder.
        let deadline = Instant::now() + STARTUP_TIMEOUT;
        while let Err(error) = parent_lock.try_lock() {
            if !matches!(error, fs::TryLockError::WouldBlock) || Instant::now() > deadline {
                return Err(MountError::Io(self.path.clone(), error.into()));
            }
            sleep(LOCK_POLL_INTERVAL).await;
        }
        let discarded = self.path.with_file_name(DISCARDED);
        // A crash may have left such a folder. If it cannot be removed, `rename` reports the error.
        let _ = fs::remove_dir_all(&discarded);
        let moved = fs::rename(&self.path, &discarded).and_then(|()| parent_lock.sync_all());
        moved.and_then(|()| fs::remove_dir_all(&discarded)).map_err(MountError::at(&self.path))
    }
}

/// Sends `request`, and passes each report to `on_report` until the result arrives. Returns the last report. The outer
/// error is a failure of the connection, and the inner one a failure that the other process has replied with.
async fn exchange(
    connection: &mut ControlConnection,
    request: ControlRequest,
    on_report: &mut impl FnMut(&StagingReport),
) -> io::Result<Result<Option<StagingReport>, MountError>> {
    connection.send(&request).await?;
    let mut last_report = None;
    loop {
        match connection.receive().await? {
            ControlReply::Report(report) => on_report(last_report.insert(report)),
            ControlReply::Done(Ok(())) => return Ok(Ok(last_report)),
            ControlReply::Done(Err((message, exit_code))) => return Ok(Err(MountError::Remote(message, exit_code))),
        }
    }
}

/// The contents of a folder's `LABEL` file.
struct Label {
    vault: VaultId,
    mountpoint: PathBuf,
}

fn read_label(folder: &Path) -> Option<Label> {
    let text = fs::read(folder.join(LABEL)).ok()?;
    let mut lines = text.splitn(2, |byte| *byte == b'\n');
    let vault = str::from_utf8(lines.next()?).ok()?.parse().ok()?;
    Some(Label { vault, mountpoint: OsStr::from_bytes(lines.next()?).into() })
}

/// Opens a folder. If it is missing, first creates it durably.
fn open_or_create_folder(folder: &Path) -> io::Result<File> {
    if !folder.exists() {
        durable::make_folder(folder)?;
        inherit_owner(folder);
        durable::sync_folder(&parent_of(folder))?;
    }
    File::open(folder)
}

fn parent_of(path: &Path) -> PathBuf {
    path.with_file_name(".")
}

/// Gives a new file the owner of its folder. Root may mount a user's vault, who must be able to upload what is left.
fn inherit_owner(path: &Path) {
    if let Ok(parent) = fs::metadata(parent_of(path)) {
        // This fails for everyone but root, and nobody else needs it.
        let _ = lchown(path, Some(parent.uid()), None);
    }
}
