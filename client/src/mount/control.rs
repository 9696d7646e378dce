//! The socket in a staging folder, through which commands reach the process that holds the folder.
//!
//! A caller sends one request. It gets reports until the work is over, and then the result. Each message is a line of
//! JSON. Only the folder's owner can reach the socket, so no passphrase is needed.

use std::ffi::OsString;
use std::fs::{self, File, Permissions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{UnixListener, UnixStream};
use tokio::time::timeout;

use potluck_engine::volume::staging::Waiting;

pub(super) const SOCKET: &str = "socket";

/// Interval between reports on an upload.
pub(super) const PACE: Duration = Duration::from_millis(200);

/// How long the other side may be silent.
const SILENCE: Duration = Duration::from_secs(30);

/// Longest message, in bytes: a report with a hundred of the longest paths, all escaped.
const MESSAGE_LIMIT: u64 = 4 << 20;

/// What a caller wants.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Request {
    /// Only a report.
    Status,
    /// Upload all that is staged now.
    Flush,
    /// Unmount, upload everything and end.
    Unmount,
    /// Let go of the staging folder, unless a mount still needs it.
    Yield,
    /// Like `Flush`, with zeros in the place of stored parts that are lost.
    AcceptLoss,
    /// The steps of erasing a path follow, which have messages of their own.
    Erase,
}

/// The state of a staging folder.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Report {
    /// The process that holds the folder.
    pub pid: Option<u32>,
    /// Where its mount is now, if it has one.
    pub mounted: Option<OsString>,
    /// What the cluster lacks.
    pub waiting: Waiting,
    /// Bytes that were dropped just now, because a crash had left them incomplete.
    pub torn: u64,
    /// Why the process has no cluster.
    #[serde(default)]
    pub offline: Option<String>,
}

#[derive(Serialize, Deserialize)]
pub(super) enum Reply {
    Report(Report),
    /// A failure comes with its message and exit code.
    Done(Result<(), (String, u8)>),
}

/// A socket's path may have 107 bytes at most, so this one leads through the open folder.
fn short_path(folder: &File) -> PathBuf {
    format!("/proc/self/fd/{}/{SOCKET}", folder.as_raw_fd()).into()
}

/// Listens in a staging folder whose lock the caller holds.
pub(super) fn listen(folder: &Path) -> io::Result<UnixListener> {
    let folder = File::open(folder)?;
    let path = short_path(&folder);
    // If an old socket stays, binding says so.
    let _ = fs::remove_file(&path);
    let listener = UnixListener::bind(&path)?;
    fs::set_permissions(&path, Permissions::from_mode(0o600))?;
    Ok(listener)
}

/// One end of a call.
pub(super) struct Line(BufReader<UnixStream>);

impl Line {
    pub(super) fn new(stream: UnixStream) -> Self {
        Self(BufReader::new(stream))
    }

    pub(super) async fn dial(folder: &Path) -> io::Result<Self> {
        let folder = File::open(folder)?;
        UnixStream::connect(short_path(&folder)).await.map(Self::new)
    }

    pub(super) async fn send(&mut self, message: &impl Serialize) -> io::Result<()> {
        let mut line = serde_json::to_vec(message)?;
        line.push(b'\n');
        timeout(SILENCE, self.0.write_all(&line)).await?
    }

    pub(super) async fn receive<T: DeserializeOwned>(&mut self) -> io::Result<T> {
        self.receive_within(SILENCE).await
    }

    pub(super) async fn receive_within<T: DeserializeOwned>(&mut self, limit: Duration) -> io::Result<T> {
        let mut line = Vec::new();
        timeout(limit, (&mut self.0).take(MESSAGE_LIMIT).read_until(b'\n', &mut line)).await??;
        Ok(serde_json::from_slice(&line)?)
    }
}
