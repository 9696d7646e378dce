//! The staging folders of a vault on this machine: one for each mountpoint.
//!
//! One process at a time holds a folder's lock, and answers at its socket. So a command either asks that process or
//! takes the lock itself. Nothing here needs a key.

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
use super::control::{self, Line, Reply, Report, Request, SOCKET};
use super::error::{MountError, own_thread};

/// The file with the vault's id, a newline, and the path of the mountpoint.
const LABEL: &str = "mountpoint";

/// A folder gets this name before it is removed, so that a crash leaves no half of it in use.
const DISCARDED: &str = "discarded";

/// Hexadecimal digits in a folder's name.
const NAME_LEN: usize = 16;

/// How long a process may hold the lock without listening. It reads all staged changes first.
const START_DEADLINE: Duration = Duration::from_secs(120);

/// Interval between attempts at the lock.
const POLL: Duration = Duration::from_millis(50);

/// The staging folder of one mountpoint.
#[derive(Debug, Clone)]
pub struct Place {
    folder: PathBuf,
    mountpoint: PathBuf,
}

/// The result of a request to a staging folder.
pub enum Claim {
    /// Its process has done it. This is its last report.
    Answered(Report),
    /// It had no process, and the caller holds it now.
    Held(Box<Staging>),
}

impl Place {
    /// The place for a resolved mountpoint. Its folder need not exist.
    #[must_use]
    pub fn of(vault: &VaultFolder, mountpoint: &Path) -> Self {
        let hash = blake3::hash(mountpoint.as_os_str().as_bytes()).to_hex();
        Self { folder: vault.path().join(STAGING).join(&hash[..NAME_LEN]), mountpoint: mountpoint.into() }
    }

    /// The places that exist, sorted by mountpoint.
    pub fn all(vault: &VaultFolder) -> Result<Vec<Self>, MountError> {
        let above = anchor::present(vault.path())?;
        let entries = match fs::read_dir(&above).and_then(Iterator::collect::<io::Result<Vec<_>>>) {
            Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
            entries => entries.map_err(MountError::at(&above))?,
        };
        let is_hash = |name: &[u8]| name.len() == NAME_LEN && name.iter().all(u8::is_ascii_hexdigit);
        let folders = entries.iter().filter(|entry| is_hash(entry.file_name().as_bytes())).map(fs::DirEntry::path);
        let place =
            |folder: PathBuf| Self { mountpoint: label(&folder).map_or(folder.clone(), |label| label.1), folder };
        let mut places: Vec<Self> = folders.map(place).collect();
        places.sort_by(|left, right| left.mountpoint.cmp(&right.mountpoint));
        Ok(places)
    }

    /// The staging folder.
    #[must_use]
    pub fn folder(&self) -> &Path {
        &self.folder
    }

    /// Where the changes were made. If that is not known, the staging folder stands in.
    #[must_use]
    pub fn mountpoint(&self) -> &Path {
        &self.mountpoint
    }

    /// Whether the changes may be meant for this vault.
    #[must_use]
    pub fn is_for(&self, vault: VaultId) -> bool {
        label(&self.folder).is_none_or(|(named, _)| named == vault)
    }

    /// Locks all stagings of a vault that is to be deleted, as their changes would fill it again. Fails while a mount
    /// writes to one, or if one has [remains](Self::remains).
    pub async fn take_all(session: &Session) -> Result<Vec<(Self, Staging)>, MountError> {
        let mut held = Vec::new();
        for place in Self::all(session.folder())?.into_iter().filter(|place| place.is_for(session.vault_id())) {
            let staging = place.take().await?;
            if let Some(remains) = place.remains() {
                return Err(MountError::Remains(remains));
            }
            held.push((place, staging));
        }
        Ok(held)
    }

    /// A warning if the folder has the remains of a damaged journal. Only a person may remove them.
    #[must_use]
    pub fn remains(&self) -> Option<String> {
        let mut entries = fs::read_dir(&self.folder).ok()?.flatten();
        entries.any(|entry| entry.file_name().as_bytes().ends_with(b".kept")).then(|| {
            format!(
                "some writes to {} were lost to a crash or a damaged disk. Their raw data is in {}/*.kept: search those \
                 files if you miss something, then remove them",
                human::path(&self.mountpoint), human::path(&self.folder))
        })
    }

    /// What waits here.
    pub async fn report(&self) -> Result<Report, MountError> {
        Ok(match self.claim(Request::Status, |_| {}).await? {
            Claim::Answered(report) => report,
            Claim::Held(staging) => Report { waiting: staging.waiting(), torn: staging.torn(), ..Report::default() },
        })
    }

    /// Has the folder's process carry out a request, and shows its reports to `watch`. Without such a process, or if it
    /// dies meanwhile, this takes the lock.
    pub async fn claim(&self, request: Request, mut watch: impl FnMut(&Report)) -> Result<Claim, MountError> {
        let mut deadline = None;
        loop {
            if let Some(report) = self.ask(request, &mut watch).await? {
                return Ok(Claim::Answered(report));
            }
            let place = self.clone();
            match own_thread(move || place.open()).await? {
                Err(MountError::Staging(StagingError::Busy(_))) => sleep(POLL).await,
                opened => return opened.map(|staging| Claim::Held(Box::new(staging))),
            }
            if Instant::now() > *deadline.get_or_insert(Instant::now() + START_DEADLINE) {
                return Err(MountError::Silent(self.mountpoint.clone()));
            }
        }
    }

    /// As [`Self::claim`], but returns `None` instead of taking the lock.
    pub async fn ask(&self, request: Request, mut watch: impl FnMut(&Report)) -> Result<Option<Report>, MountError> {
        let Ok(mut line) = Line::dial(&self.folder).await else { return Ok(None) };
        let call = async {
            line.send(&request).await?;
            let mut last = None;
            loop {
                match line.receive().await? {
                    Reply::Report(report) => watch(last.insert(report)),
                    Reply::Done(done) => return io::Result::Ok(done.map(|()| last)),
                }
            }
        };
        match call.await {
            Ok(done) => done.map_err(|(why, code)| MountError::Told(why, code)),
            Err(error) if error.kind() == ErrorKind::TimedOut => Err(MountError::Silent(self.mountpoint.clone())),
            Err(error) if error.kind() == ErrorKind::InvalidData => {
                Err(MountError::Io(self.folder.join(SOCKET), error))
            }
            Err(_) => Ok(None),
        }
    }

    /// Takes the folder, also from a process that only uploads it.
    pub async fn take(&self) -> Result<Staging, MountError> {
        match self.claim(Request::Yield, |_| {}).await? {
            Claim::Held(staging) => Ok(*staging),
            Claim::Answered(report) => Err(MountError::Served(self.mountpoint.clone(), report.pid.unwrap_or_default())),
        }
    }

    /// Takes the folder for a new mount, and labels it.
    pub(super) async fn take_over(&self, vault: VaultId) -> Result<Staging, MountError> {
        let staging = self.take().await?;
        // A full disk must not keep a mount from starting.
        if label(&self.folder).is_none_or(|(named, _)| named != vault && staging.waiting().changes == 0) {
            let text = [format!("{vault}\n").as_bytes(), self.mountpoint.as_os_str().as_bytes()].concat();
            durable::replace(&self.folder.join(LABEL), &text).map_err(MountError::at(&self.folder))?;
        }
        Ok(staging)
    }

    fn open(&self) -> Result<Staging, MountError> {
        let vault = self.folder.ancestors().nth(2).unwrap_or(&self.folder);
        let above = anchor::present(vault)?;
        let make = |folder: &Path| {
            if !folder.exists() {
                durable::make_folder(folder)?;
                hand_over(folder);
                durable::sync_folder(&folder.with_file_name("."))?;
            }
            File::open(folder)
        };
        let turn = make(&above).and_then(|turn| anchor::cast(vault).map(|()| turn)).map_err(MountError::at(&above))?;
        // No folder is removed while somebody is about to lock it.
        if let Err(fs::TryLockError::WouldBlock) = turn.try_lock_shared() {
            return Err(StagingError::Busy(self.folder.clone()).into());
        }
        make(&self.folder).map_err(MountError::at(&self.folder))?;
        Ok(Staging::open(&self.folder)?)
    }

    pub(super) fn listen(&self) -> Result<UnixListener, MountError> {
        let path = self.folder.join(SOCKET);
        control::listen(&self.folder).inspect(|_| hand_over(&path)).map_err(MountError::at(&path))
    }

    /// Removes the folder with all its changes. The caller holds it.
    pub async fn discard(&self, _held: Staging) -> Result<(), MountError> {
        let turn = File::open(self.folder.with_file_name("")).map_err(MountError::at(&self.folder))?;
        let deadline = Instant::now() + START_DEADLINE;
        while let Err(error) = turn.try_lock() {
            if !matches!(error, fs::TryLockError::WouldBlock) || Instant::now() > deadline {
                return Err(MountError::Io(self.folder.clone(), error.into()));
            }
            sleep(POLL).await;
        }
        let discarded = self.folder.with_file_name(DISCARDED);
        // A crash may have left one. If it stays, renaming says so.
        let _ = fs::remove_dir_all(&discarded);
        let moved = fs::rename(&self.folder, &discarded).and_then(|()| turn.sync_all());
        moved.and_then(|()| fs::remove_dir_all(&discarded)).map_err(MountError::at(&self.folder))
    }
}

fn label(folder: &Path) -> Option<(VaultId, PathBuf)> {
    let text = fs::read(folder.join(LABEL)).ok()?;
    let mut parts = text.splitn(2, |byte| *byte == b'\n');
    Some((str::from_utf8(parts.next()?).ok()?.parse().ok()?, OsStr::from_bytes(parts.next()?).into()))
}

/// Root may mount a user's vault. That user must be able to upload what is left.
fn hand_over(made: &Path) {
    if let Ok(around) = fs::metadata(made.with_file_name(".")) {
        // This fails for all but root, and they need nothing.
        let _ = lchown(made, Some(around.uid()), None);
    }
}
