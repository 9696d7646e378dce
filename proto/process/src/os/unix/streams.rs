//! Keeps child processes alive when this process's output goes away, because a pipe is closed or a terminal hangs up.
//!
//! Instead of writing to a pipe directly, a child writes to a *relay*: a small shell process that forwards the output
//! while it can, and then discards it.

use std::fs::{File, Metadata};
use std::io::{self, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

/// The relay's script. It ends when its last writer closes the pipe.
const RELAY_SCRIPT: &str = "trap '' HUP INT QUIT TERM; cat 2>/dev/null; exec cat >/dev/null";

/// How long to wait for the relays to forward the last output. A background process that the child has started keeps
/// them running for longer.
const RELAY_DEADLINE: Duration = Duration::from_millis(200);
const POLL_INTERVAL: Duration = Duration::from_millis(2);

fn duplicate(stream: &impl AsFd) -> io::Result<(File, Metadata)> {
    let file = File::from(stream.as_fd().try_clone_to_owned()?);
    let metadata = file.metadata()?;
    Ok((file, metadata))
}

/// Whether a stream goes to a terminal that has hung up. Even an empty write fails there.
pub(crate) fn is_hung_up(stream: &impl AsFd) -> bool {
    let Ok((mut file, metadata)) = duplicate(stream) else { return false };
    metadata.file_type().is_char_device() && file.write(&[]).is_err_and(|error| error.raw_os_error() == Some(libc::EIO))
}

/// Returns the descriptor that a child gets instead of one of this process's output streams.
///
/// A pipe gets a relay, as SIGPIPE would kill the child. The relay is a process of its own, because a server that the
/// child starts may go on writing after this process has ended.
fn protected_stream(stream: &impl AsFd, relays: &mut Vec<Child>) -> io::Result<OwnedFd> {
    let (file, metadata) = duplicate(stream)?;
    if is_hung_up(stream) {
        return Ok(File::options().write(true).open("/dev/null")?.into());
    }
    if !metadata.file_type().is_fifo() {
        return Ok(file.into());
    }
    let (reader, writer) = io::pipe()?;
    let mut relay = Command::new("sh");
    relay.args(["-c", RELAY_SCRIPT]).current_dir("/").stdin(reader).stdout(file).stderr(Stdio::null());
    relays.push(relay.spawn()?);
    Ok(writer.into())
}

/// Starts a command that shares this process's standard error, and survives if that goes away.
pub(crate) fn spawn_with_protected_stderr(mut command: Command) -> io::Result<Child> {
    // The relay ends with the child, and nothing needs to wait for it.
    command.stderr(protected_stream(&io::stderr(), &mut Vec::new())?).spawn()
}

/// Runs a command that shares this process's standard output and error, and survives if they go away.
pub(crate) fn run_with_protected_output(mut command: Command) -> io::Result<ExitStatus> {
    let mut relays = Vec::new();
    let out = protected_stream(&io::stdout(), &mut relays)?;
    let identity = |(_, metadata): (File, Metadata)| (metadata.dev(), metadata.ino());
    // Two relays into one pipe would reorder the lines.
    let is_shared = !relays.is_empty() && identity(duplicate(&io::stdout())?) == identity(duplicate(&io::stderr())?);
    let err = if is_shared { out.try_clone()? } else { protected_stream(&io::stderr(), &mut relays)? };
    let status = command.stdout(out).stderr(err).status();
    // This closes the relays' input.
    drop(command);
    let deadline = Instant::now() + RELAY_DEADLINE;
    for relay in &mut relays {
        while matches!(relay.try_wait(), Ok(None)) && Instant::now() < deadline {
            std::thread::sleep(POLL_INTERVAL);
        }
    }
    status
}
