//! Runs one kind of the agent's work, such as a backup, in a child process of this program.
//!
//! A worker tracks its child's progress, kills it if it stalls, and backs off after a failure. Timeouts are measured
//! with `running_time`, which stands still while the computer sleeps, and only the backoff with the wall clock. A
//! *hook* is a command that the user has configured to run before or after a backup.

use std::io;
use std::path::Path;
use std::process::{ExitStatus, Stdio};
use std::sync::Arc;
use std::time::Duration;

use potluck_engine::local::home::VaultFolder;
use potluck_proto::sync::Mutex;
use potluck_sys::os::running_time;
use serde_json::Value;
use tokio::process::ChildStderr;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::child::{ChildEvent, for_each_event};
use crate::os::Group;
use crate::system::agent::{child_options, executable_path};
use crate::system::now_ms;

/// The maximum number of warnings and errors kept from one run, and the maximum length of a line in bytes.
const MAX_MESSAGES: usize = 8;
const LINE_LIMIT: u64 = 16 << 10;

/// What a child has reported on standard error so far.
#[derive(Default)]
struct ChildOutput {
    progress: Option<Value>,
    /// When the progress last changed.
    last_progress_at: Option<Instant>,
    messages: Vec<String>,
}

/// A running child, with its process group and the task that reads its standard error.
struct Process {
    group: Group,
    output_reader: JoinHandle<()>,
    /// When the process will be killed, once it has been asked to stop.
    kill_at: Option<Instant>,
}

/// One kind of work for one vault, with at most one process at a time.
#[derive(Default)]
pub(super) struct Worker {
    /// The subcommand of `potluck agent` that does the work.
    verb: &'static str,
    /// How long the process may run without progress.
    stall_timeout: Duration,
    /// The minimum time between two starts while `is_backing_off` is set.
    backoff: Duration,
    pub(super) is_backing_off: bool,
    /// When the last process was started, in milliseconds since 1970.
    pub(super) begun_ms: u64,
    process: Option<Process>,
    output: Arc<Mutex<ChildOutput>>,
    /// The warnings and errors of the last process.
    pub(super) messages: Vec<String>,
}

pub(super) struct WorkerExit {
    pub(super) status: ExitStatus,
    /// Whether the agent had asked the process to stop.
    pub(super) was_stopped: bool,
}

impl Worker {
    pub(super) fn new(verb: &'static str, stall_timeout: Duration, backoff: Duration) -> Self {
        Self { verb, stall_timeout, backoff, ..Self::default() }
    }

    pub(super) fn is_running(&self) -> bool {
        self.process.is_some()
    }

    pub(super) fn has_backoff_elapsed(&self) -> bool {
        !self.is_backing_off || Duration::from_millis(now_ms().abs_diff(self.begun_ms)) >= self.backoff
    }

    /// Starts the process, unless one is running or the worker is backing off.
    pub(super) fn start(&mut self, program: &Path, vault: &VaultFolder) {
        if self.is_running() || !self.has_backoff_elapsed() {
            return;
        }
        self.begun_ms = now_ms();
        // Assume a failure until `reap` sees otherwise, so that a process that cannot start is not retried at once.
        self.is_backing_off = true;
        self.output =
            Arc::new(Mutex::new(ChildOutput { last_progress_at: Some(running_time()), ..ChildOutput::default() }));
        let started = self.spawn(program, vault);
        self.process = started.inspect_err(|error| tracing::error!(%error, verb = self.verb, "cannot start")).ok();
    }

    fn spawn(&self, program: &Path, vault: &VaultFolder) -> io::Result<Process> {
        let mut group = Group::start(&executable_path(program), |command| {
            command.args(child_options(vault)).args(["agent", self.verb]);
            command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped());
        })?;
        let pipe = group.leader.stderr.take().ok_or(io::ErrorKind::BrokenPipe)?;
        Ok(Process { group, output_reader: tokio::spawn(read_output(pipe, self.output.clone())), kill_at: None })
    }

    pub(super) fn progress(&self) -> Option<Value> {
        self.output.lock().progress.clone()
    }

    /// Returns how long the running process has made no progress.
    pub(super) fn stalled_for(&self) -> Duration {
        let output = self.output.lock();
        output.last_progress_at.filter(|_| self.is_running()).map_or(Duration::ZERO, |at| running_time() - at)
    }

    /// Asks the process to stop. It gets at most `grace` to store what it has read.
    pub(super) fn stop(&mut self, grace: Duration) {
        let Some(process) = &mut self.process else { return };
        if process.kill_at.is_none() {
            process.group.ask_to_stop();
        }
        // A second request can only bring the deadline forward.
        let deadline = running_time() + grace;
        process.kill_at = Some(process.kill_at.map_or(deadline, |earlier| earlier.min(deadline)));
    }

    /// Kills an overdue process, and returns its exit once it has ended. A failure starts the backoff.
    pub(super) async fn reap(&mut self) -> Option<WorkerExit> {
        let process = self.process.as_mut()?;
        let is_stalled = self.output.lock().last_progress_at.is_some_and(|at| running_time() - at > self.stall_timeout);
        if is_stalled || process.kill_at.is_some_and(|at| at <= running_time()) {
            process.group.kill();
        }
        let status = process.group.leader.try_wait().ok()??;
        let was_stopped = process.kill_at.is_some();
        // A hook may have left a process behind that keeps the pipe open.
        let _ = tokio::time::timeout(Duration::from_secs(1), &mut process.output_reader).await;
        process.output_reader.abort();
        // After a success, let the processes that hooks have started live on.
        if status.success() {
            process.group.release();
        } else {
            process.group.kill();
        }
        self.process = None;
        self.is_backing_off = !status.success() && !was_stopped;
        let messages = std::mem::take(&mut self.output.lock().messages);
        // Log a repeated failure only once.
        if self.is_backing_off && (messages.is_empty() || messages != self.messages) {
            tracing::warn!(verb = self.verb, %status, said = ?messages, "a worker has failed");
        }
        self.messages = messages;
        Some(WorkerExit { status, was_stopped })
    }
}

/// Records the events that a child writes to `pipe`, until the pipe closes.
async fn read_output(pipe: ChildStderr, output: Arc<Mutex<ChildOutput>>) {
    for_each_event(pipe, LINE_LIMIT, |event| output.lock().record(event)).await;
}

impl ChildOutput {
    fn record(&mut self, event: ChildEvent) {
        match event {
            ChildEvent::Progress(progress) => {
                let has_advanced =
                    |old: &Value| ["bytes", "files", "sent_bytes"].iter().any(|key| old[key] != progress[key]);
                if self.progress.as_ref().is_none_or(has_advanced) {
                    self.last_progress_at = Some(running_time());
                }
                self.progress = Some(progress);
            }
            ChildEvent::Warning(message) | ChildEvent::Failure(message) => {
                // Keep the first messages and the last one, which explain the most.
                self.messages.truncate(MAX_MESSAGES - 1);
                self.messages.push(message.text);
            }
            ChildEvent::Question(_) | ChildEvent::Other => {}
        }
    }
}
