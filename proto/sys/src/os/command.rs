//! Runs one of the system's own programs, for facts that have no system call.

use std::process::{Command, Stdio};

/// Runs a program and returns its standard output, trimmed; `None` if it cannot be started or fails.
#[must_use]
pub fn command_output(program: &str, arguments: &[&str]) -> Option<String> {
    let output = Command::new(program).args(arguments).stdin(Stdio::null()).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().into())
}
