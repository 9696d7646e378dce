//! The implementation of signal handling and of child processes' output for Windows. Ctrl-C counts as SIGINT, and all
//! other requests to stop as SIGTERM.

use std::io;
use std::process::{Child, Command, ExitStatus};
use std::sync::OnceLock;

use potluck_sys::os::Termination;
use tokio::signal::windows::{CtrlC, ctrl_c};

use super::{INTERRUPT, SignalNumber, TERMINATE};

/// No process dies by a signal here, so it exits with the code for an interruption.
const INTERRUPTED: i32 = 130;

static CAUGHT: OnceLock<SignalNumber> = OnceLock::new();

pub(crate) struct Listener {
    ctrl_c: CtrlC,
    termination: Termination,
}

impl Listener {
    pub(crate) fn new() -> io::Result<Self> {
        static RECORDER: OnceLock<()> = OnceLock::new();
        let open = || Ok::<_, io::Error>(Self { ctrl_c: ctrl_c()?, termination: Termination::listen()? });
        if RECORDER.set(()).is_ok() {
            // A request counts even if it arrives while nobody else listens.
            let mut recorder = open()?;
            tokio::spawn(async move { recorder.next().await });
        }
        open()
    }

    pub(crate) async fn next(&mut self) -> SignalNumber {
        let number = tokio::select! {
            _ = self.ctrl_c.recv() => INTERRUPT,
            () = self.termination.asked() => TERMINATE,
        };
        CAUGHT.get_or_init(|| number);
        number
    }
}

pub(crate) fn caught() -> Option<SignalNumber> {
    CAUGHT.get().copied()
}

/// The prompt itself sends Ctrl-C to all processes of the console.
pub(crate) fn forward_ctrl_c<T>(prompt: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    prompt()
}

pub(crate) fn raise(_: SignalNumber) -> ! {
    std::process::exit(INTERRUPTED)
}

pub(crate) fn is_hung_up<T>(_: &T) -> bool {
    false
}

/// A write to a closed pipe kills no process here.
pub(crate) fn run_with_lasting_output(mut command: Command) -> io::Result<ExitStatus> {
    command.status()
}

pub(crate) fn spawn_with_lasting_errors(mut command: Command) -> io::Result<Child> {
    command.spawn()
}
