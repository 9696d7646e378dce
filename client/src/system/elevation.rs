//! Gets root rights through the desktop (pkexec), for the web UI, which has no terminal for sudo's prompt.
//!
//! To ask for the password only once, a *root helper* process stays alive. It runs an allow-list of commands for the
//! node's service, until its parent exits or it has been idle for too long. One of them is `potluck service call`,
//! which `execute_request` implements.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::Duration;

use potluck_engine::disks::MountedDisks;
use potluck_node::admin;
use potluck_node::admin::Request;
use potluck_proto::sync::Mutex;
use serde::{Deserialize, Serialize};

use super::error::SystemError;
use super::os::service_data;
use crate::child::WEB_UI_VARIABLE;

/// The subcommand that executes one request to the node.
pub(super) const CALL: [&str; 2] = ["service", "call"];

/// The flag before a subcommand that makes it report its error as JSON.
pub(super) const JSON_FLAG: &str = "--json";

/// The root helper exits after this long without a request. The desktop then asks for the password again.
const IDLE_TIMEOUT: Duration = Duration::from_secs(900);

/// The maximum size of a request. The largest holds a member table of up to 14 MiB, with four characters for each byte.
const REQUEST_LIMIT: u64 = 64 << 20;

/// The exit code and the output of a finished process.
#[derive(Serialize, Deserialize)]
pub(crate) struct ProcessOutput {
    pub(crate) code: Option<i32>,
    pub(crate) out: String,
    pub(crate) err: String,
}

/// The running root helper, and the pipe with its replies.
static HELPER: Mutex<Option<(Child, BufReader<ChildStdout>)>> = Mutex::new(None);

/// Runs `command` to completion with `input` on its standard input. The caller configures its standard error.
pub(crate) fn run(command: &mut Command, input: &str) -> io::Result<ProcessOutput> {
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
    if let Some(mut stdin) = child.stdin.take() {
        // If the child exits without reading, its own error is the better one.
        let _ = stdin.write_all(input.as_bytes());
    }
    let done = child.wait_with_output()?;
    let [out, err] = [done.stdout, done.stderr].map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
    Ok(ProcessOutput { code: done.status.code(), out, err })
}

/// Returns whether root rights must come from the desktop instead of sudo.
pub(super) fn uses_desktop_prompt() -> bool {
    std::env::var_os(WEB_UI_VARIABLE).is_some()
}

/// Runs this program as root through the helper, which is started if necessary.
pub(super) fn run_as_root(args: &[String], input: &str) -> Result<ProcessOutput, SystemError> {
    let mut cached = HELPER.lock();
    // Forget a helper that has exited.
    cached.take_if(|(helper, _)| !matches!(helper.try_wait(), Ok(None)));
    // The helper is put back only if it answers.
    let (mut helper, mut replies) =
        cached.take().map_or_else(start_helper, Ok).map_err(SystemError::ElevationDenied)?;
    let mut ask = || {
        let request = serde_json::to_string(&(args, input))? + "\n";
        helper.stdin.as_mut().ok_or(io::ErrorKind::BrokenPipe)?.write_all(request.as_bytes())?;
        let mut reply = String::new();
        replies.read_line(&mut reply)?;
        Ok::<ProcessOutput, io::Error>(serde_json::from_str(&reply)?)
    };
    let output = ask().map_err(|_| SystemError::ElevationDenied(io::Error::other("the password was not given")))?;
    *cached = Some((helper, replies));
    Ok(output)
}

fn start_helper() -> io::Result<(Child, BufReader<ChildStdout>)> {
    let mut pkexec = Command::new("pkexec");
    pkexec.arg("--disable-internal-agent").arg(std::env::current_exe()?).args(["service", "helper"]);
    let spawned = pkexec.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn();
    let mut helper = spawned.map_err(|error| io::Error::new(error.kind(), format!("pkexec: {error}")))?;
    let replies = BufReader::new(helper.stdout.take().ok_or(io::ErrorKind::BrokenPipe)?);
    Ok((helper, replies))
}

/// The helper's allow-list. It admits only subcommands of `potluck service`. The only paths that they may name are the
/// service's data directory and `disks`, the mount points of this computer's disks.
fn is_allowed(args: &[String], input: &str, disks: &[PathBuf]) -> bool {
    let words = Vec::from_iter(args.iter().map(String::as_str));
    match words.strip_prefix(&[JSON_FLAG]).unwrap_or(&words) {
        ["service", "prepare", flags @ ..] => {
            flags.iter().all(|flag| flag.strip_prefix("--disk=").is_some_and(|disk| disks.contains(&disk.into())))
        }
        ["service", "start" | "remove", ..] => true,
        ["service", "call", "--data", data] if Path::new(data) == service_data() => serde_json::from_str(input)
            .is_ok_and(|request: Request| request.folders().iter().all(|folder| disks.contains(folder))),
        _ => false,
    }
}

/// Runs `potluck service call`: reads one request to the node in `data`, executes it, and writes the result.
pub(crate) async fn execute_request(
    data: &Path,
    request: impl Read,
    mut reply: impl Write,
    parse_settings: admin::setup::SettingsParser,
) -> io::Result<()> {
    let outcome = admin::handle(data, serde_json::from_reader(request.take(REQUEST_LIMIT))?, parse_settings).await;
    serde_json::to_writer(&mut reply, &outcome)?;
    reply.flush()
}

/// Runs the root helper, which answers each line of `requests` with one line.
pub(crate) fn run_root_helper(requests: impl Read + Send + 'static, mut replies: impl Write) -> io::Result<()> {
    // Read on another thread, because only a channel can be awaited with a timeout.
    let (sender, lines) = std::sync::mpsc::sync_channel(0);
    std::thread::spawn(move || BufReader::new(requests).lines().try_for_each(|line| sender.send(line)));
    while let Ok(request) = lines.recv_timeout(IDLE_TIMEOUT) {
        let (args, input): (Vec<String>, String) = serde_json::from_str(&request?)?;
        if !is_allowed(&args, &input, &MountedDisks::now().storage_mounts()) {
            return Err(io::Error::other("only the commands of the node's service run as root"));
        }
        // Run `/proc/self/exe`, because the user could replace the program's file, but not the running executable.
        let output = run(Command::new("/proc/self/exe").args(args).stderr(Stdio::piped()), &input)?;
        writeln!(replies, "{}", serde_json::to_string(&output)?)?;
        replies.flush()?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_root_helper_accepts_only_the_data_directory_and_disk_roots() {
        let allows = |line: &str, request: &str| {
            let args = line.split(' ').map(|word| word.replace("DATA", &service_data().to_string_lossy()));
            is_allowed(&Vec::from_iter(args), request, &["/mnt/usb".into()])
        };
        let add = |disk: &str| {
            serde_json::to_string(&Request::AddDisks { disks: vec![disk.into()], move_shards: false, dry_run: false })
                .unwrap()
        };
        assert!(allows("service call --data DATA", &add("/mnt/usb")) && allows("service prepare --disk=/mnt/usb", ""));
        assert!(allows("--json service prepare --disk=/mnt/usb", ""));
        for (line, request) in [
            ("--json service prepare --disk=/etc", ""),
            ("--json node fsck --data DATA", ""),
            ("service call --data DATA", &add("/etc")[..]),
            ("service call --data /etc", "\"Ping\""),
            ("service call --data DATA", r#"{"Set":{"settings":[["Config","/etc/shadow"]]}}"#),
            ("service prepare --disk /etc", ""),
            ("service helper", ""),
            ("node fsck --data DATA", ""),
        ] {
            assert!(!allows(line, request), "{line} {request}");
        }
    }
}
