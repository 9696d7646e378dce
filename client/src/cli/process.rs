//! A command's access to its process: the engine's environment, standard output and error, and Ctrl-C.
//!
//! The *environment* is the engine's clock, executor and network. Normally all of these are the real ones. A *hosted*
//! command runs as a task of another program, such as a test, which supplies the environment and captures the output.

use std::io::{self, Write};
use std::sync::Arc;

use potluck_engine::session::Environment;
use potluck_process::output;
use potluck_proto::sync::Mutex;
use tokio::sync::Notify;

tokio::task_local! {
    /// The host of the command that this task runs, if it is hosted.
    pub(super) static CURRENT: Option<Arc<Hosted>>;
}

/// The substitute for a process, for a command that runs inside another program.
pub struct Hosted {
    environment: Box<dyn Fn() -> Environment + Send + Sync>,
    pub(super) out: Mutex<Vec<u8>>,
    pub(super) err: Mutex<Vec<u8>>,
    interrupt: Notify,
}

impl Hosted {
    /// Creates a host. `environment` is called for each vault that a command opens.
    pub fn new(environment: impl Fn() -> Environment + Send + Sync + 'static) -> Arc<Self> {
        let out = Mutex::default();
        let err = Mutex::default();
        Arc::new(Self { environment: Box::new(environment), out, err, interrupt: Notify::new() })
    }

    /// Interrupts the command, as Ctrl-C would.
    pub fn interrupt(&self) {
        self.interrupt.notify_one();
    }

    pub(super) fn current() -> Option<Arc<Self>> {
        CURRENT.try_with(Clone::clone).ok().flatten()
    }

    pub(super) fn environment(&self) -> Environment {
        (self.environment)()
    }

    pub(super) async fn interrupted(&self) {
        self.interrupt.notified().await;
        // Pass the notification on, so that later calls return at once too.
        self.interrupt();
    }
}

/// Writes to this command's standard output. A closed pipe is no error.
pub(super) fn out(write: impl FnOnce(&mut dyn Write) -> io::Result<()>) -> io::Result<()> {
    match Hosted::current() {
        Some(hosted) => write(&mut *hosted.out.lock()),
        None => output::write(write),
    }
}

/// Writes a line to this command's standard error. Errors are ignored, as there is nowhere to report them.
pub(super) fn err(line: impl std::fmt::Display) {
    let _ = match Hosted::current() {
        Some(hosted) => writeln!(hosted.err.lock(), "{line}"),
        None => writeln!(io::stderr().lock(), "{line}"),
    };
}
