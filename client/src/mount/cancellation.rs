//! Cancels a waiting FUSE request when the calling program is being terminated, or the computer is about to suspend.
//!
//! The kernel blocks even a killed program until its request is answered. FUSE can report that a signal has arrived,
//! but not which one. So a waiting request polls `/proc` for the signals that are pending for the calling thread.

use std::time::{Duration, Instant};

use fuser::{Errno, Request};
use potluck_engine::volume::VolumeError;
use rustix::process::Signal;

use super::suspend::SuspendWatch;
use super::translate::errno;

/// The interval between two checks for signals.
const SIGNAL_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The thread that has made a request.
#[derive(Clone, Copy)]
pub(super) struct CallingThread {
    /// The thread's ID; 0 for the kernel itself, and for a thread in a PID namespace that this process cannot see.
    thread: u32,
    /// A termination signal cancels the request even if the program has a handler for it.
    cancels_on_handled: bool,
}

impl From<&Request> for CallingThread {
    fn from(request: &Request) -> Self {
        Self { thread: request.pid(), cancels_on_handled: true }
    }
}

impl CallingThread {
    /// Like `from`, but ignores signals that the program handles. A read may be filling a mapped page, and failing it
    /// would kill the program with SIGBUS.
    pub(super) fn of_read(request: &Request) -> Self {
        Self { cancels_on_handled: false, ..request.into() }
    }

    /// Runs `work`. Fails with `EINTR` after a termination signal, or with `EIO` before a suspend.
    pub(super) async fn run_cancellable<T>(
        self,
        suspend: &SuspendWatch,
        work: impl Future<Output = Result<T, VolumeError>>,
    ) -> Result<T, Errno> {
        let stopped = async {
            let began = Instant::now();
            loop {
                tokio::time::sleep(SIGNAL_POLL_INTERVAL).await;
                let status = std::fs::read(format!("/proc/{}/status", self.thread)).unwrap_or_default();
                if self.has_pending_termination(&String::from_utf8_lossy(&status)) {
                    return Err(Errno::EINTR);
                }
                // Use `EIO` here, because many programs would repeat the call after `EINTR` and block the suspend
                // again.
                if suspend.must_end(began.elapsed()) {
                    return Err(Errno::EIO);
                }
            }
        };
        tokio::select! {
            biased;
            done = work => done.map_err(errno),
            stopped = stopped => stopped,
        }
    }

    /// Whether a termination signal is pending. Other signals do not count, as few programs expect `EINTR` from a file.
    fn has_pending_termination(self, status: &str) -> bool {
        let mask = |name| signal_mask(status, name);
        let bit = |signal: Signal| 1 << (signal.as_raw() - 1);
        // The kernel turns other fatal signals into SIGKILL for each thread.
        let terminating: u64 = [Signal::INT, Signal::QUIT, Signal::KILL, Signal::TERM].map(bit).iter().sum();
        let pending_for_thread = mask("SigPnd:");
        let pending_for_process = mask("ShdPnd:");
        let blocked = mask("SigBlk:");
        let handled = mask("SigCgt:");
        let exempt = if self.cancels_on_handled { blocked } else { blocked | handled };
        (pending_for_thread | pending_for_process) & terminating & !exempt != 0
    }
}

/// Parses a signal mask from a `status` file in `/proc`. The lowest bit is signal 1.
fn signal_mask(status: &str, name: &str) -> u64 {
    let mask = status.lines().find_map(|line| line.strip_prefix(name));
    mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok()).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_signal_to_stop_ends_a_wait() {
        let stops = |status| {
            [true, false].map(|cancels_on_handled| {
                CallingThread { thread: 1, cancels_on_handled }.has_pending_termination(status)
            })
        };
        assert_eq!(stops("SigPnd:\t0000000000000100\n"), [true, true], "SIGKILL");
        assert_eq!(stops("ShdPnd:\t0000000000000002\nSigCgt:\t0000000000000002\n"), [true, false], "a handled Ctrl-C");
        assert_eq!(stops("ShdPnd:\t0000000000004000\nSigBlk:\t0000000000004000\n"), [false, false], "blocked");
        assert_eq!(stops("ShdPnd:\t0000000000012000\n"), [false, false], "SIGALRM and SIGCHLD");
        assert_eq!(stops(""), [false, false]);
    }
}
