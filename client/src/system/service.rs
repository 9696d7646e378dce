//! The parts of installing the node's service that all platforms share. The platform-specific parts are in `os`.
//!
//! The service runs its own *copy* of this executable, which a join installs and updates.

use std::fs;
use std::io::Write;
use std::path::Path;
use std::process::{Command, Stdio};

use potluck_node::identity;

use super::error::{SystemError, step};

pub(crate) const VERSION: &str = env!("CARGO_PKG_VERSION");

/// The exit code of `node run` if this node is already running elsewhere. A service manager must not restart it then.
pub(crate) const RUNS_ELSEWHERE: u8 = 10;

/// A message for the administrator about a step that has succeeded.
pub(crate) enum ServiceNotice {
    /// The service's installed executable is newer than this one, and is kept.
    KeepsNewer,
    /// This executable replaces the installed one.
    Replaces,
    /// The user's services run only while the user is logged in, because systemd's "lingering" or its equivalent could
    /// not be enabled.
    #[allow(dead_code, reason = "unused on Windows, where the user's programs always need a login")]
    NoLinger(SystemError),
}

/// Runs a system program with `input` on its standard input, and fails unless it succeeds.
pub(super) fn run(command: &mut Command, input: &str) -> Result<(), SystemError> {
    let arguments = [command.get_program()].into_iter().chain(command.get_args());
    let command_line = arguments.map(|word| word.to_string_lossy()).collect::<Vec<_>>().join(" ");
    let child = command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped()).spawn();
    let mut child = child.map_err(|error| SystemError::Process(format!("'{command_line}' cannot be run: {error}")))?;
    if let Some(mut stdin) = child.stdin.take() {
        // If the program exits without reading, its own error is the better one.
        let _ = stdin.write_all(input.as_bytes());
    }
    let result = child.wait_with_output()?;
    if !result.status.success() {
        let output = String::from_utf8_lossy(&result.stderr);
        return Err(SystemError::Process(format!("'{command_line}' failed: {}", output.trim())));
    }
    Ok(())
}

/// Returns whether `program` has a later version than this one. A downgrade might be unable to read the node's data.
pub(super) fn is_newer(program: &Path) -> bool {
    let numbers = |text: &str| -> Vec<u32> {
        text.split(|letter: char| !letter.is_ascii_digit()).filter_map(|part| part.parse().ok()).take(3).collect()
    };
    let output = Command::new(program).arg("--version").output();
    output.is_ok_and(|output| numbers(&String::from_utf8_lossy(&output.stdout)) > numbers(VERSION))
}

/// Deletes the data of a stopped node.
pub(super) fn erase_node(data: &Path) -> Result<(), SystemError> {
    identity::erase(data).map_err(step("the node is not deleted"))?;
    // The directory stays if it holds other files, or is a mount point.
    let _ = fs::remove_dir(data);
    Ok(())
}

/// Returns this executable's bytes if the service's copy at `installed_path` is missing or differs.
pub(super) fn executable_if_different(
    installed_path: &Path,
    report: &impl Fn(ServiceNotice),
) -> Result<Option<Vec<u8>>, SystemError> {
    let program_bytes = fs::read(std::env::current_exe()?).map_err(step("cannot read this program"))?;
    match fs::read(installed_path) {
        Ok(installed_bytes) if installed_bytes == program_bytes => return Ok(None),
        Ok(_) => report(ServiceNotice::Replaces),
        Err(_) => {}
    }
    Ok(Some(program_bytes))
}

/// Like `executable_if_different`, but returns `None` if the copy is newer.
#[allow(dead_code, reason = "unused on Linux, which checks for a newer copy itself in order to keep its unit too")]
pub(super) fn executable_unless_downgrade(
    installed_path: &Path,
    report: &impl Fn(ServiceNotice),
) -> Result<Option<Vec<u8>>, SystemError> {
    if is_newer(installed_path) {
        report(ServiceNotice::KeepsNewer);
        return Ok(None);
    }
    executable_if_different(installed_path, report)
}
