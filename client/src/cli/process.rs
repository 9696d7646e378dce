//! What a command takes from its process: surroundings, output and signals. Another program may supply them.

use std::io::{self, Write};
use std::sync::Arc;

use potluck_engine::session::Environment;
use potluck_process::output;
use potluck_proto::sync::Mutex;
use tokio::sync::Notify;

tokio::task_local! {
    pub(super) static CURRENT: Option<Arc<Hosted>>;
}

/// The process of a command that runs inside another program.
pub struct Hosted {
    environment: Box<dyn Fn() -> Environment + Send + Sync>,
    pub(super) out: Mutex<Vec<u8>>,
    pub(super) err: Mutex<Vec<u8>>,
    interrupt: Notify,
}

impl Hosted {
    /// A process that calls `environment` for each vault that it opens.
    pub fn new(environment: impl Fn() -> Environment + Send + Sync + 'static) -> Arc<Self> {
        let out = Mutex::default();
        let err = Mutex::default();
        Arc::new(Self { environment: Box::new(environment), out, err, interrupt: Notify::new() })
    }

    /// Does what Ctrl-C does.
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
        // The next listener hears it too.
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

/// Writes a line to this command's standard error. If that is closed, there is nobody left to tell.
pub(super) fn err(line: impl std::fmt::Display) {
    let _ = match Hosted::current() {
        Some(hosted) => writeln!(hosted.err.lock(), "{line}"),
        None => writeln!(io::stderr().lock(), "{line}"),
    };
}
