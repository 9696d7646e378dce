//! The private files through which commands and the running agent talk. Layout: LOCAL-STATE.md, "The agent".

use std::fs::{self, File, TryLockError};
use std::io::{self, Write};
use std::path::PathBuf;
use std::time::Duration;

use potluck_engine::human;
use potluck_engine::session::{Home, VaultFolder};
use potluck_sys::{durable, os};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::now_ms;

pub(crate) const LOG: &str = "log";
const LOCK: &str = "lock";
const PAUSE: &str = "pause";
const CODE: &str = "code";
const RENEWING: &str = "renewing";

/// How long the code in a page's address is good, in milliseconds.
const CODE_MS: u64 = 300_000;

/// How long an agent that renews itself may be without the lock, in milliseconds.
const RENEWAL_MS: u64 = 15_000;

/// How long a run waits for the one before it. A backup of few changes, such as follows an erasure, ends sooner.
const TURN_PATIENCE: Duration = Duration::from_secs(120);

/// The pause between two looks at whether that run has ended.
const TURN_POLL: Duration = Duration::from_millis(200);

/// The folder `.agent` beside a user's vaults.
#[derive(Clone)]
pub(crate) struct AgentFolder(PathBuf);

/// The agent that holds the lock.
#[derive(Serialize, Deserialize)]
pub(crate) struct Running {
    pub(crate) pid: u32,
    pub(crate) port: u16,
}

pub(crate) fn secret() -> String {
    human::hex(&rand::random::<[u8; 24]>())
}

/// Compares in constant time.
pub(crate) fn is_same(one: &str, other: &str) -> bool {
    blake3::hash(one.as_bytes()) == blake3::hash(other.as_bytes())
}

impl AgentFolder {
    pub(crate) fn of(home: &Home) -> Self {
        Self(home.path().join(".agent"))
    }

    /// That of a vault's home.
    pub(crate) fn beside(vault: &VaultFolder) -> Self {
        Self(vault.path().with_file_name(".agent"))
    }

    /// Opens a file there, and keeps what is in it.
    pub(crate) fn open(&self, name: &str) -> io::Result<File> {
        durable::make_folder(&self.0)?;
        os::private_file().read(true).write(true).create(true).truncate(false).open(self.0.join(name))
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.0.join(name)
    }

    pub(crate) fn read<T: DeserializeOwned>(&self, name: &str) -> Option<T> {
        serde_json::from_slice(&fs::read(self.path(name)).ok()?).ok()
    }

    /// Replaces a file that need not outlast a crash.
    pub(crate) fn write(&self, name: &str, value: &impl Serialize) -> io::Result<()> {
        let mut draft = tempfile::NamedTempFile::new_in(&self.0)?;
        draft.write_all(&serde_json::to_vec(value)?)?;
        // Unlike `persist`, this replaces a file that is being read on Windows too.
        let draft = draft.into_temp_path();
        os::when_free(|| fs::rename(&draft, self.path(name)))
    }

    /// Becomes the one agent; `None` if another is.
    pub(crate) async fn claim(&self, port: u16) -> io::Result<Option<File>> {
        let mut file = self.open(LOCK)?;
        // A command that looks for the agent holds the lock for a moment.
        for _ in 0..20 {
            match crate::os::try_lock_readable(&file) {
                Ok(()) => {
                    // The same length each time needs no new room on a full disk.
                    let text = format!("{:64}", serde_json::to_string(&Running { pid: std::process::id(), port })?);
                    file.write_all(text.as_bytes())?;
                    self.end_renewal();
                    return Ok(Some(file));
                }
                Err(TryLockError::WouldBlock) => tokio::time::sleep(Duration::from_millis(50)).await,
                Err(TryLockError::Error(error)) => return Err(error),
            }
        }
        Ok(None)
    }

    /// Whether the claimed file is gone, as with a home that was deleted or locked at logout.
    pub(crate) fn has_lost(&self, claim: &File) -> bool {
        !crate::os::is_same_file(claim, &self.path(LOCK))
    }

    pub(crate) fn running(&self) -> Option<Running> {
        let is_held = matches!(File::open(self.path(LOCK)).ok()?.try_lock_shared(), Err(TryLockError::WouldBlock));
        is_held.then(|| self.read(LOCK))?
    }

    /// Says that the agent is about to let go of the lock, and will take it again as a new process.
    pub(crate) fn begin_renewal(&self) -> io::Result<()> {
        self.write(RENEWING, &now_ms())
    }

    pub(crate) fn end_renewal(&self) {
        // A file that stays expires.
        let _ = fs::remove_file(self.path(RENEWING));
    }

    /// Whether no agent runs, and none is about to come back from a renewal.
    pub(crate) fn is_vacant(&self) -> bool {
        let is_renewing =
            || self.read::<u64>(RENEWING).is_some_and(|since_ms| now_ms().abs_diff(since_ms) < RENEWAL_MS);
        // A renewal may begin or end between two of these looks.
        self.running().is_none() && !is_renewing() && self.running().is_none()
    }

    /// Whether an agent was started here, and does not run.
    pub(crate) fn has_died(&self) -> bool {
        (self.path(LOCK).exists() || self.path(LOG).exists()) && self.is_vacant()
    }

    pub(crate) fn paused_until_ms(&self) -> u64 {
        self.read(PAUSE).unwrap_or(0)
    }

    /// Pauses for so long; zero resumes. Returns the end, and why this machine's node will not hear of it.
    pub(crate) fn pause(&self, time: Duration) -> io::Result<(u64, Option<io::Error>)> {
        let until_ms = if time.is_zero() { 0 } else { now_ms().saturating_add(time.as_millis() as u64) };
        durable::make_folder(&self.0)?;
        durable::replace(&self.path(PAUSE), until_ms.to_string().as_bytes())?;
        Ok((until_ms, super::node::pause(&self.0.with_file_name(""), until_ms, now_ms()).err()))
    }

    /// Becomes the one run that works for a vault, for as long as the file is open.
    pub(crate) fn turn(&self, vault: &VaultFolder) -> io::Result<File> {
        let turn = self.open_turn(vault)?;
        turn.try_lock().map(|()| turn).map_err(io::Error::from)
    }

    /// Takes the [`turn`](Self::turn) as soon as the run that has it ends, or fails after [`TURN_PATIENCE`].
    pub(crate) async fn next_turn(&self, vault: &VaultFolder) -> io::Result<File> {
        let turn = self.open_turn(vault)?;
        let deadline = Instant::now() + TURN_PATIENCE;
        loop {
            match turn.try_lock() {
                Ok(()) => return Ok(turn),
                Err(TryLockError::WouldBlock) if Instant::now() < deadline => tokio::time::sleep(TURN_POLL).await,
                Err(error) => return Err(error.into()),
            }
        }
    }

    fn open_turn(&self, vault: &VaultFolder) -> io::Result<File> {
        self.open(&format!("work-{}", vault.name()))
    }

    /// Asks for a backup now.
    pub(crate) fn request(&self, vault: &VaultFolder) -> io::Result<()> {
        self.open(&format!("now-{}", vault.name())).map(drop)
    }

    pub(crate) fn take_request(&self, vault: &VaultFolder) -> bool {
        fs::remove_file(self.path(&format!("now-{}", vault.name()))).is_ok()
    }

    /// Makes the code that opens a vault's page once. An earlier code is void.
    pub(crate) fn new_code(&self, vault: &VaultFolder) -> io::Result<String> {
        let code = secret();
        self.write(CODE, &(&code, vault.name(), now_ms())).map(|()| code)
    }

    /// Whether a code is out that names the present port.
    pub(crate) fn awaits_visitor(&self) -> bool {
        self.read::<(String, String, u64)>(CODE).is_some_and(|(.., made_ms)| now_ms().abs_diff(made_ms) < CODE_MS)
    }

    /// Uses a code up, and returns the name of its vault.
    pub(crate) fn redeem(&self, shown: &str) -> Option<String> {
        let (code, vault, made_ms): (String, String, u64) = self.read(CODE)?;
        (is_same(&code, shown) && fs::remove_file(self.path(CODE)).is_ok() && now_ms().abs_diff(made_ms) < CODE_MS)
            .then_some(vault)
    }
}
