//! Runs the real `potluck` client as a user would, with its own home folder and passphrase.

use std::ffi::OsStr;
use std::io::PipeWriter;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::Result;

use super::running::{FinishedProcess, RunningProcess};

/// Timeout for a short command.
const COMMAND_TIME: Duration = Duration::from_secs(120);

/// One installation of the client.
#[derive(Debug, Clone)]
pub struct Client {
    program: PathBuf,
    home: PathBuf,
    passphrase: String,
}

impl Client {
    pub(super) fn new(program: PathBuf, home: PathBuf) -> Self {
        Self { program, home, passphrase: "a passphrase for tests".into() }
    }

    /// The same installation, with another passphrase typed.
    #[must_use]
    pub fn with_passphrase(&self, passphrase: &str) -> Self {
        Self { passphrase: passphrase.into(), ..self.clone() }
    }

    /// The home folder.
    #[must_use]
    pub fn home(&self) -> &Path {
        &self.home
    }

    /// The command `potluck WORDS` with nothing on standard input.
    #[must_use]
    pub fn command<S: AsRef<OsStr>>(&self, words: impl IntoIterator<Item = S>) -> Command {
        let mut command = super::clean(&self.program);
        command.args(words).stdin(Stdio::null());
        command.env("POTLUCK_HOME", &self.home).env("POTLUCK_PASSPHRASE", &self.passphrase);
        command
    }

    /// Runs a command to completion.
    ///
    /// # Errors
    /// It cannot be started or takes over two minutes. The caller checks the exit code.
    pub fn run<S: AsRef<OsStr>>(&self, words: impl IntoIterator<Item = S>) -> Result<FinishedProcess> {
        self.start(words)?.wait(COMMAND_TIME)
    }

    /// Starts a command.
    ///
    /// # Errors
    /// It cannot be started.
    pub fn start<S: AsRef<OsStr>>(&self, words: impl IntoIterator<Item = S>) -> Result<RunningProcess> {
        RunningProcess::capture(self.command(words))
    }

    /// Starts a command that reads what is written to the returned pipe.
    ///
    /// # Errors
    /// It cannot be started.
    pub fn start_fed<S: AsRef<OsStr>>(
        &self,
        words: impl IntoIterator<Item = S>,
    ) -> Result<(RunningProcess, PipeWriter)> {
        let (reader, writer) = std::io::pipe()?;
        let mut command = self.command(words);
        command.stdin(reader);
        Ok((RunningProcess::capture(command)?, writer))
    }

    /// Starts a command and discards its standard output.
    ///
    /// # Errors
    /// It cannot be started.
    pub fn start_discarding<S: AsRef<OsStr>>(&self, words: impl IntoIterator<Item = S>) -> Result<RunningProcess> {
        RunningProcess::discard(self.command(words))
    }
}
