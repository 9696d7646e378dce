//! The processes of this program that work for the agent. All are started, stopped and rested by the same rules.

use std::io;
use std::path::Path;
use std::process::{ExitStatus, Stdio};
use std::sync::Arc;
use std::time::Duration;

use potluck_engine::session::VaultFolder;
use potluck_proto::sync::Mutex;
use potluck_sys::os::running_time;
use serde_json::Value;
use tokio::process::ChildStderr;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::child::{ChildEvent, each_event};
use crate::os::Group;
use crate::system::agent::{options, usable};
use crate::system::now_ms;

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

struct Process {
    group: Group,
    listener: JoinHandle<()>,
    /// When it is killed, once it has been asked to stop.
    kill_at: Option<Instant>,
}

/// One duty for one vault, with at most one process at a time.
#[derive(Default)]
pub(super) struct Worker {
    verb: &'static str,
    /// How long it may show no progress.
    deadline: Duration,
    /// The least time between two starts, while it `is_resting`.
    rest: Duration,
    pub(super) is_resting: bool,
    pub(super) begun_ms: u64,
    process: Option<Process>,
    heard: Arc<Mutex<Heard>>,
    /// What the last process has complained of.
    pub(super) said: Vec<String>,
}

pub(super) struct WorkerExit {
    pub(super) status: ExitStatus,
    pub(super) was_stopped: bool,
}

impl Worker {
    pub(super) fn new(verb: &'static str, deadline: Duration, rest: Duration) -> Self {
        Self { verb, deadline, rest, ..Self::default() }
    }

    pub(super) fn runs(&self) -> bool {
        self.process.is_some()
    }

    pub(super) fn has_rested(&self) -> bool {
        !self.is_resting || Duration::from_millis(now_ms().abs_diff(self.begun_ms)) >= self.rest
    }

    /// It does nothing while a process runs, or during a rest.
    pub(super) fn start(&mut self, program: &Path, vault: &VaultFolder) {
        if self.runs() || !self.has_rested() {
            return;
        }
        self.begun_ms = now_ms();
        self.is_resting = true;
        self.heard = Arc::new(Mutex::new(Heard { moved: Some(running_time()), ..Heard::default() }));
        let started = self.spawn(program, vault);
        self.process = started.inspect_err(|error| tracing::error!(%error, verb = self.verb, "cannot start")).ok();
    }

    fn spawn(&self, program: &Path, vault: &VaultFolder) -> io::Result<Process> {
        let mut group = Group::start(&usable(program), |command| {
            command.args(options(vault)).args(["agent", self.verb]);
            command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped());
        })?;
        let pipe = group.leader.stderr.take().ok_or(io::ErrorKind::BrokenPipe)?;
        Ok(Process { group, listener: tokio::spawn(listen(pipe, self.heard.clone())), kill_at: None })
    }

    pub(super) fn progress(&self) -> Option<Value> {
        self.heard.lock().progress.clone()
    }

    /// For how long its progress has stood still.
    pub(super) fn standstill(&self) -> Duration {
        let heard = self.heard.lock();
        heard.moved.filter(|_| self.runs()).map_or(Duration::ZERO, |at| running_time() - at)
    }

    /// Lets it store what it has read, for at most so long.
    pub(super) fn stop(&mut self, grace: Duration) {
        let Some(process) = &mut self.process else { return };
        if process.kill_at.is_none() {
            process.group.ask_to_stop();
        }
        process.kill_at = process.kill_at.into_iter().chain([running_time() + grace]).min();
    }

    /// Kills a process that is overdue. Once it has ended, this says how. After a failure the worker rests.
    pub(super) async fn reap(&mut self) -> Option<WorkerExit> {
        let process = self.process.as_mut()?;
        let is_stalled = self.heard.lock().moved.is_some_and(|at| running_time() - at > self.deadline);
        if is_stalled || process.kill_at.is_some_and(|at| at <= running_time()) {
            process.group.kill();
        }
        let status = process.group.leader.try_wait().ok()??;
        let was_stopped = process.kill_at.is_some();
        // A command of the user's may have left a process that keeps the pipe open.
        let _ = tokio::time::timeout(Duration::from_secs(1), &mut process.listener).await;
        process.listener.abort();
        if status.success() {
            process.group.release();
        } else {
            process.group.kill();
        }
        self.process = None;
        self.is_resting = !status.success() && !was_stopped;
        let said = std::mem::take(&mut self.heard.lock().said);
        // A worker that fails for days is logged once.
        if self.is_resting && (said.is_empty() || said != self.said) {
            tracing::warn!(verb = self.verb, %status, ?said, "a worker has failed");
        }
        self.said = said;
        Some(WorkerExit { status, was_stopped })
    }
}

async fn listen(pipe: ChildStderr, heard: Arc<Mutex<Heard>>) {
    each_event(pipe, LINE_LIMIT, |event| heard.lock().take(event)).await;
}

impl Heard {
    fn take(&mut self, event: ChildEvent) {
        match event {
            ChildEvent::Progress(now) => {
                let differs = |old: &Value| ["bytes", "files", "sent_bytes"].iter().any(|key| old[key] != now[key]);
                if self.progress.as_ref().is_none_or(differs) {
                    self.moved = Some(running_time());
                }
                self.progress = Some(now);
            }
            ChildEvent::Warning(message) | ChildEvent::Failure(message) => {
                // The first ones and the last are the most telling.
                self.said.truncate(SAID_LIMIT - 1);
                self.said.push(message.text);
            }
            ChildEvent::Question(_) | ChildEvent::Other => {}
        }
    }
}
