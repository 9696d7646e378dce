//! The signals that end a mount.

use std::{fs, io};

use tokio::signal::unix::{self, SignalKind, signal};

use super::waiter::signals;

#[derive(Clone, Copy)]
pub(super) enum Signal {
    /// Ctrl-C.
    Interrupt,
    /// SIGTERM or SIGHUP.
    Terminate,
}

pub(super) struct Signals {
    interrupt: unix::Signal,
    terminate: unix::Signal,
    hang_up: unix::Signal,
    outlives_terminal: bool,
}

impl Signals {
    pub(super) fn catch() -> io::Result<Self> {
        Ok(Self {
            outlives_terminal: ignores_hang_up(),
            interrupt: signal(SignalKind::interrupt())?,
            terminate: signal(SignalKind::terminate())?,
            hang_up: signal(SignalKind::hangup())?,
        })
    }

    pub(super) async fn next(&mut self) -> Signal {
        tokio::select! {
            _ = self.interrupt.recv() => Signal::Interrupt,
            _ = self.terminate.recv() => Signal::Terminate,
            _ = self.hang_up.recv(), if !self.outlives_terminal => Signal::Terminate,
        }
    }
}

/// Whether the process was started with SIGHUP ignored, as by `nohup`.
fn ignores_hang_up() -> bool {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    signals(&status, "SigIgn:") & 1 == 1
}
