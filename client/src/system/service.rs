//! What the node's services have in common on all systems. Each is in `os`.

use std::fs;
use std::io::Write;
use std::path::Path;
use std::process::{Command, Stdio};

use potluck_node::identity;

use super::error::{MachineError, step};

pub(crate) const VERSION: &str = env!("CARGO_PKG_VERSION");

/// The exit code of `node run` if this node already runs elsewhere. A restart would disturb that instance.
pub(crate) const RUNS_ELSEWHERE: u8 = 10;

/// Something that the administrator should hear. The step has succeeded.
pub(crate) enum ServiceNotice {
    /// The service's copy is newer than this program, and stays.
    KeepsNewer,
    /// This program replaces that copy.
    Replaces,
    /// The user's timers run only during a login.
    #[allow(dead_code, reason = "on Windows that is always so")]
    NoLinger(MachineError),
}

/// Runs a program of the system, which must succeed.
pub(super) fn run(command: &mut Command, input: &str) -> Result<(), MachineError> {
    let words = [command.get_program()].into_iter().chain(command.get_args());
    let line = words.map(|word| word.to_string_lossy()).collect::<Vec<_>>().join(" ");
    let child = command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped()).spawn();
    let mut child = child.map_err(|error| MachineError::Process(format!("'{line}' cannot be run: {error}")))?;
    // A program that ends without reading says why.
    let _ = child.stdin.take().map(|mut pipe| pipe.write_all(input.as_bytes()));
    let done = child.wait_with_output()?;
    if !done.status.success() {
        let said = String::from_utf8_lossy(&done.stderr);
        return Err(MachineError::Process(format!("'{line}' failed: {}", said.trim())));
    }
    Ok(())
}

/// Whether that program has a later version than this one. An older program may not read a newer one's data.
pub(super) fn is_newer(program: &Path) -> bool {
    let numbers = |text: &str| -> Vec<u32> {
        text.split(|letter: char| !letter.is_ascii_digit()).filter_map(|part| part.parse().ok()).take(3).collect()
    };
    let said = Command::new(program).arg("--version").output();
    said.is_ok_and(|said| numbers(&String::from_utf8_lossy(&said.stdout)) > numbers(VERSION))
}

/// Deletes a node that does not run.
pub(super) fn erase_node(data: &Path) -> Result<(), MachineError> {
    identity::erase(data).map_err(step("the node is not deleted"))?;
    // The folder stays if it holds anything else, or is a disk of its own.
    let _ = fs::remove_dir(data);
    Ok(())
}

/// This program's bytes, if the service's `copy` is missing or has others.
pub(super) fn replacement(copy: &Path, tell: &impl Fn(ServiceNotice)) -> Result<Option<Vec<u8>>, MachineError> {
    let program = fs::read(std::env::current_exe()?).map_err(step("cannot read this program"))?;
    match fs::read(copy) {
        Ok(installed) if installed == program => return Ok(None),
        Ok(_) => tell(ServiceNotice::Replaces),
        Err(_) => {}
    }
    Ok(Some(program))
}

/// As [`replacement`], but a newer copy stays.
#[allow(dead_code, reason = "systemd's newer copy also keeps its unit")]
pub(super) fn update_for(copy: &Path, tell: &impl Fn(ServiceNotice)) -> Result<Option<Vec<u8>>, MachineError> {
    if is_newer(copy) {
        tell(ServiceNotice::KeepsNewer);
        return Ok(None);
    }
    replacement(copy, tell)
}
