//! Standard streams that can go away: pipes, and terminals that hang up.

use std::fs::{File, Metadata};
use std::io::{self, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

/// Copies its input for as long as that works, and discards the rest. It ends when its last writer does.
const RELAY: &str = "trap '' HUP INT QUIT TERM; cat 2>/dev/null; exec cat >/dev/null";

/// How long the relays may take to pass the last output on. A program in the background keeps them running for longer.
const RELAY_DEADLINE: Duration = Duration::from_millis(200);
const POLL: Duration = Duration::from_millis(2);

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

/// What a child gets in the place of one of this process's streams.
///
/// A pipe gets a relay, as SIGPIPE would kill the child. The relay is a process of its own, because a server that the
/// child starts may go on writing after this process has ended.
fn lasting(stream: &impl AsFd, relays: &mut Vec<Child>) -> io::Result<OwnedFd> {
    let (file, metadata) = duplicate(stream)?;
    if is_hung_up(stream) {
        return Ok(File::options().write(true).open("/dev/null")?.into());
    }
    if !metadata.file_type().is_fifo() {
        return Ok(file.into());
    }
    let (reader, writer) = io::pipe()?;
    let mut relay = Command::new("sh");
    relay.args(["-c", RELAY]).current_dir("/").stdin(reader).stdout(file).stderr(Stdio::null());
    relays.push(relay.spawn()?);
    Ok(writer.into())
}

pub(crate) fn spawn_with_lasting_errors(mut command: Command) -> io::Result<Child> {
    // The relay ends with the child, and nothing needs to wait for it.
    command.stderr(lasting(&io::stderr(), &mut Vec::new())?).spawn()
}

pub(crate) fn run_with_lasting_output(mut command: Command) -> io::Result<ExitStatus> {
    let mut relays = Vec::new();
    let out = lasting(&io::stdout(), &mut relays)?;
    let identity = |(_, metadata): (File, Metadata)| (metadata.dev(), metadata.ino());
    // Two relays into one pipe would reorder the lines.
    let is_shared = !relays.is_empty() && identity(duplicate(&io::stdout())?) == identity(duplicate(&io::stderr())?);
    let err = if is_shared { out.try_clone()? } else { lasting(&io::stderr(), &mut relays)? };
    let status = command.stdout(out).stderr(err).status();
    // This closes the relays' input.
    drop(command);
    let deadline = Instant::now() + RELAY_DEADLINE;
    for relay in &mut relays {
        while matches!(relay.try_wait(), Ok(None)) && Instant::now() < deadline {
            std::thread::sleep(POLL);
        }
    }
    status
}
