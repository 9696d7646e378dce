//! The private files through which commands and the running agent communicate: locks, requests and login codes.
//!
//! LOCAL-STATE.md, "The agent", has the layout. The *home* is the folder that holds a user's vaults. While the agent
//! re-executes itself, it briefly does not hold its lock, and a marker file shows that it will return.

use std::fs::{self, File, TryLockError};
use std::io::{self, Write};
use std::path::PathBuf;
use std::time::Duration;

use potluck_engine::human;
use potluck_engine::local::home::{Home, VaultFolder};
use potluck_sys::{durable, os};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::now_ms;

pub(crate) const LOG: &str = "log";
const LOCK: &str = "lock";
const PAUSE: &str = "pause";
const CODE: &str = "code";
const REEXEC_MARKER: &str = "renewing";

/// How long a login code for the web UI is valid, in milliseconds.
const CODE_LIFETIME_MS: u64 = 300_000;

/// How long a re-execution may take, in milliseconds.
const REEXEC_TIMEOUT_MS: u64 = 15_000;

/// How long to wait for a vault's work lock. A small backup, such as the one after an erase, finishes within this time.
const WORK_LOCK_TIMEOUT: Duration = Duration::from_secs(120);

/// The time between two attempts to take the work lock.
const WORK_LOCK_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The folder `.agent` beside a user's vaults.
#[derive(Clone)]
pub(crate) struct AgentFolder(PathBuf);

/// The running agent, as recorded in its lock file.
#[derive(Serialize, Deserialize)]
pub(crate) struct RunningAgent {
    pub(crate) pid: u32,
    /// The loopback port of the web UI.
    pub(crate) port: u16,
}

/// Returns a new random token, in hexadecimal.
pub(crate) fn random_token() -> String {
    human::hex(&rand::random::<[u8; 24]>())
}

/// Compares two tokens in constant time.
pub(crate) fn tokens_match(one: &str, other: &str) -> bool {
    blake3::hash(one.as_bytes()) == blake3::hash(other.as_bytes())
}

impl AgentFolder {
    pub(crate) fn of(home: &Home) -> Self {
        Self(home.path().join(".agent"))
    }

    /// Returns the agent folder of the home that contains `vault`.
    pub(crate) fn beside(vault: &VaultFolder) -> Self {
        Self(vault.path().with_file_name(".agent"))
    }

    /// Opens or creates a file in the folder, without truncating it.
    pub(crate) fn open(&self, name: &str) -> io::Result<File> {
        durable::make_folder(&self.0)?;
        os::private_file().read(true).write(true).create(true).truncate(false).open(self.0.join(name))
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.0.join(name)
    }

    /// Reads a JSON file. Returns `None` if it is missing or invalid.
    pub(crate) fn read<T: DeserializeOwned>(&self, name: &str) -> Option<T> {
        serde_json::from_slice(&fs::read(self.path(name)).ok()?).ok()
    }

    /// Replaces a JSON file atomically, but without syncing it.
    pub(crate) fn write(&self, name: &str, value: &impl Serialize) -> io::Result<()> {
        let mut draft = tempfile::NamedTempFile::new_in(&self.0)?;
        draft.write_all(&serde_json::to_vec(value)?)?;
        // Unlike `persist`, a rename also works on Windows while another process reads the file.
        let draft = draft.into_temp_path();
        os::retry_while_locked(|| fs::rename(&draft, self.path(name)))
    }

    /// Takes the lock that only one agent can hold. Returns `None` if another agent has it.
    pub(crate) async fn lock_agent(&self, port: u16) -> io::Result<Option<File>> {
        let mut file = self.open(LOCK)?;
        // Retry, because a command that checks for the agent holds the lock for a moment.
        for _ in 0..20 {
            match crate::os::try_lock_readable(&file) {
                Ok(()) => {
                    // Padding to a fixed length means that rewriting the file works on a full disk.
                    let text =
                        format!("{:64}", serde_json::to_string(&RunningAgent { pid: std::process::id(), port })?);
                    file.write_all(text.as_bytes())?;
                    self.end_reexec();
                    return Ok(Some(file));
                }
                Err(TryLockError::WouldBlock) => tokio::time::sleep(Duration::from_millis(50)).await,
                Err(TryLockError::Error(error)) => return Err(error),
            }
        }
        Ok(None)
    }

    /// Returns whether the open lock file `lock_file` is no longer at its path, as when the home was deleted, or an
    /// encrypted home folder was unmounted at logout.
    pub(crate) fn is_lock_file_gone(&self, lock_file: &File) -> bool {
        !crate::os::is_same_file(lock_file, &self.path(LOCK))
    }

    /// Returns the running agent, or `None` if no process holds the lock.
    pub(crate) fn running(&self) -> Option<RunningAgent> {
        let is_held = matches!(File::open(self.path(LOCK)).ok()?.try_lock_shared(), Err(TryLockError::WouldBlock));
        if is_held { self.read(LOCK) } else { None }
    }

    /// Records that the agent is about to release its lock, and will take it again as a new process.
    pub(crate) fn begin_reexec(&self) -> io::Result<()> {
        self.write(REEXEC_MARKER, &now_ms())
    }

    /// Removes the marker that `begin_reexec` has written.
    pub(crate) fn end_reexec(&self) {
        // If the removal fails, the marker expires by itself.
        let _ = fs::remove_file(self.path(REEXEC_MARKER));
    }

    /// Returns whether no agent is running, and none is about to return from a re-execution.
    pub(crate) fn is_absent(&self) -> bool {
        let is_reexecuting =
            || self.read::<u64>(REEXEC_MARKER).is_some_and(|since_ms| now_ms().abs_diff(since_ms) < REEXEC_TIMEOUT_MS);
        // Check the lock twice, because a re-execution may begin or end between the checks.
        self.running().is_none() && !is_reexecuting() && self.running().is_none()
    }

    /// Returns whether an agent was started here once, but is not running now.
    pub(crate) fn has_died(&self) -> bool {
        (self.path(LOCK).exists() || self.path(LOG).exists()) && self.is_absent()
    }

    pub(crate) fn paused_until_ms(&self) -> u64 {
        self.read(PAUSE).unwrap_or(0)
    }

    /// Pauses backups and repairs for `time`; zero resumes them. Returns the end of the pause in milliseconds since
    /// 1970, and the error if the local node could not be paused.
    pub(crate) fn pause(&self, time: Duration) -> io::Result<(u64, Option<io::Error>)> {
        let until_ms = if time.is_zero() { 0 } else { now_ms().saturating_add(time.as_millis() as u64) };
        durable::make_folder(&self.0)?;
        durable::replace(&self.path(PAUSE), until_ms.to_string().as_bytes())?;
        let home = self.0.with_file_name("");
        let node_error = super::node::pause(&home, until_ms, now_ms()).err();
        Ok((until_ms, node_error))
    }

    /// Takes the vault's work lock, which allows one backup at a time. Closing the file releases it.
    pub(crate) fn try_lock_work(&self, vault: &VaultFolder) -> io::Result<File> {
        let work_lock = self.open_work_lock(vault)?;
        work_lock.try_lock().map(|()| work_lock).map_err(io::Error::from)
    }

    /// Like `try_lock_work`, but waits up to `WORK_LOCK_TIMEOUT` for the lock.
    pub(crate) async fn lock_work(&self, vault: &VaultFolder) -> io::Result<File> {
        let work_lock = self.open_work_lock(vault)?;
        let deadline = Instant::now() + WORK_LOCK_TIMEOUT;
        loop {
            match work_lock.try_lock() {
                Ok(()) => return Ok(work_lock),
                Err(TryLockError::WouldBlock) if Instant::now() < deadline => {
                    tokio::time::sleep(WORK_LOCK_POLL_INTERVAL).await
                }
                Err(error) => return Err(error.into()),
            }
        }
    }

    fn open_work_lock(&self, vault: &VaultFolder) -> io::Result<File> {
        self.open(&format!("work-{}", vault.name()))
    }

    /// Asks the agent to back `vault` up now.
    pub(crate) fn request_run(&self, vault: &VaultFolder) -> io::Result<()> {
        self.open(&format!("now-{}", vault.name())).map(drop)
    }

    /// Consumes a pending request for a backup. Returns whether there was one.
    pub(crate) fn take_request(&self, vault: &VaultFolder) -> bool {
        fs::remove_file(self.path(&format!("now-{}", vault.name()))).is_ok()
    }

    /// Creates a one-time login code for the vault's web UI, and invalidates any earlier code.
    pub(crate) fn new_code(&self, vault: &VaultFolder) -> io::Result<String> {
        let code = random_token();
        // The file holds the code, the vault's name, and the time at which the code was created.
        self.write(CODE, &(&code, vault.name(), now_ms())).map(|()| code)
    }

    /// Returns whether an unused login code exists. The agent must not re-execute itself then, because the URL that the
    /// user was given contains the current port.
    pub(crate) fn has_unused_login_code(&self) -> bool {
        self.read::<(String, String, u64)>(CODE)
            .is_some_and(|(.., made_ms)| now_ms().abs_diff(made_ms) < CODE_LIFETIME_MS)
    }

    /// Consumes the login code if `presented` matches it, and returns the name of its vault.
    pub(crate) fn redeem(&self, presented: &str) -> Option<String> {
        let (code, vault, made_ms): (String, String, u64) = self.read(CODE)?;
        if !tokens_match(&code, presented) {
            return None;
        }
        fs::remove_file(self.path(CODE)).ok()?;
        (now_ms().abs_diff(made_ms) < CODE_LIFETIME_MS).then_some(vault)
    }
}
