//! A process of this program that works for the agent, at low priority.

use std::io;
use std::path::Path;
use std::process::{ExitStatus, Stdio};
use std::sync::Arc;
use std::time::Duration;

use potluck_proto::os::running_time;
use potluck_proto::sync::Mutex;
use serde_json::Value;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, BufReader};
use tokio::process::ChildStderr;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::machine::agent::{options, usable};
use crate::os::Group;
use crate::session::VaultFolder;

/// Most warnings and errors that are kept of one run, and most bytes of a line.
const SAID_LIMIT: usize = 8;
const LINE_LIMIT: u64 = 16 << 10;

#[derive(Default)]
struct Heard {
    progress: Option<Value>,
    /// When the progress last changed.
    moved: Option<Instant>,
    said: Vec<String>,
}

pub(super) struct Worker {
    group: Group,
    heard: Arc<Mutex<Heard>>,
    listener: JoinHandle<()>,
    begun: Instant,
    /// When it is killed, once it has been asked to stop.
    kill_at: Option<Instant>,
}

impl Worker {
    pub(super) fn start(program: &Path, verb: &str, vault: &VaultFolder) -> io::Result<Self> {
        let mut group = Group::start(&usable(program), |command| {
            command.args(options(vault)).args(["agent", verb]).kill_on_drop(true);
            command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped());
        })?;
        let heard = Arc::<Mutex<Heard>>::default();
        let listener =
            tokio::spawn(listen(group.leader.stderr.take().ok_or(io::ErrorKind::BrokenPipe)?, heard.clone()));
        Ok(Self { group, heard, listener, begun: running_time(), kill_at: None })
    }

    pub(super) fn progress(&self) -> Option<Value> {
        self.heard.lock().progress.clone()
    }

    /// For how long it has shown no progress.
    pub(super) fn stalled(&self) -> Duration {
        running_time() - self.heard.lock().moved.unwrap_or(self.begun)
    }

    pub(super) fn is_stopping(&self) -> bool {
        self.kill_at.is_some()
    }

    /// Lets it store what it has read, for at most so long.
    pub(super) fn stop(&mut self, grace: Duration) {
        if !self.is_stopping() {
            self.group.ask_to_stop();
        }
        self.kill_at = self.kill_at.into_iter().chain([running_time() + grace]).min();
    }

    /// How it has ended and what it has complained of, once it has.
    pub(super) async fn ended(&mut self) -> Option<(ExitStatus, Vec<String>)> {
        if self.kill_at.is_some_and(|at| at <= running_time()) {
            self.group.kill();
        }
        let status = self.group.leader.try_wait().ok()??;
        // A command of the user's may have left a process that keeps the pipe open.
        let _ = tokio::time::timeout(Duration::from_secs(1), &mut self.listener).await;
        self.listener.abort();
        Some((status, std::mem::take(&mut self.heard.lock().said)))
    }
}

async fn listen(pipe: ChildStderr, heard: Arc<Mutex<Heard>>) {
    let (mut pipe, mut line) = (BufReader::new(pipe), Vec::new());
    while (&mut pipe).take(LINE_LIMIT).read_until(b'\n', &mut line).await.is_ok_and(|length| length > 0) {
        let (value, mut heard) = (serde_json::from_slice::<Value>(&line).unwrap_or_default(), heard.lock());
        let plain = String::from_utf8_lossy(&line);
        if value.get("progress").is_some() {
            if heard
                .progress
                .as_ref()
                .is_none_or(|old| ["bytes", "files", "sent_bytes"].iter().any(|key| old[key] != value[key]))
            {
                heard.moved = Some(running_time());
            }
            heard.progress = Some(value);
        } else if let Some(text) =
            value["error"].as_str().or(value["warning"].as_str()).or(value.is_null().then(|| plain.trim()))
        {
            // The first ones and the last are the most telling.
            heard.said.truncate(SAID_LIMIT - 1);
            heard.said.push(text.into());
        }
        line.clear();
    }
}
