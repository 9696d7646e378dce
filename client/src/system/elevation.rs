//! Gets an administrator's rights from the desktop, for a set-up that has no terminal for sudo's question.
//!
//! The desktop asks once: a process of this program stays root, and runs the node's requests until its caller ends.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::Duration;

use potluck_engine::disks::MountedDisks;
use potluck_node::admin;
use potluck_node::admin::Request;
use potluck_proto::sync::Mutex;
use serde::{Deserialize, Serialize};

use super::FOR_PAGE;
use super::error::MachineError;
use super::os::service_data;

/// The command that carries a request to the node out.
pub(super) const CALL: [&str; 2] = ["service", "call"];

/// The helper ends after so long without a request. The desktop then asks again.
const IDLE: Duration = Duration::from_secs(900);

/// Most bytes of a request. The longest has a member table of up to 14 MiB, with four characters for each byte.
const REQUEST_LIMIT: u64 = 64 << 20;

/// How a process has ended.
#[derive(Serialize, Deserialize)]
pub(crate) struct Ended {
    pub(crate) code: Option<i32>,
    pub(crate) out: String,
    pub(crate) err: String,
}

static HELPER: Mutex<Option<(Child, BufReader<ChildStdout>)>> = Mutex::new(None);

/// Runs a program to its end, with this standard input. The caller says where its standard error goes.
pub(crate) fn run(command: &mut Command, input: &str) -> io::Result<Ended> {
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
    // A child that ends without reading says why.
    let _ = child.stdin.take().map(|mut pipe| pipe.write_all(input.as_bytes()));
    let done = child.wait_with_output()?;
    let [out, err] = [done.stdout, done.stderr].map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
    Ok(Ended { code: done.status.code(), out, err })
}

pub(super) fn come_from_desktop() -> bool {
    std::env::var_os(FOR_PAGE).is_some()
}

/// Runs this program as root, with these arguments and this standard input.
pub(super) fn run_as_root(words: &[String], input: &str) -> Result<Ended, MachineError> {
    let mut kept = HELPER.lock();
    kept.take_if(|(helper, _)| !matches!(helper.try_wait(), Ok(None)));
    let (mut helper, mut replies) = kept.take().map_or_else(start, Ok).map_err(MachineError::NoRights)?;
    let mut ask = || {
        let request = serde_json::to_string(&(words, input))? + "\n";
        helper.stdin.as_mut().ok_or(io::ErrorKind::BrokenPipe)?.write_all(request.as_bytes())?;
        let mut reply = String::new();
        replies.read_line(&mut reply)?;
        Ok::<Ended, io::Error>(serde_json::from_str(&reply)?)
    };
    let ended = ask().map_err(|_| MachineError::NoRights(io::Error::other("the password was not given")))?;
    *kept = Some((helper, replies));
    Ok(ended)
}

fn start() -> io::Result<(Child, BufReader<ChildStdout>)> {
    let mut pkexec = Command::new("pkexec");
    pkexec.arg("--disable-internal-agent").arg(std::env::current_exe()?).args(["service", "helper"]);
    let spawned = pkexec.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn();
    let mut helper = spawned.map_err(|error| io::Error::new(error.kind(), format!("pkexec: {error}")))?;
    let replies = BufReader::new(helper.stdout.take().ok_or(io::ErrorKind::BrokenPipe)?);
    Ok((helper, replies))
}

/// The helper runs only the service's own steps and requests, with the service's folder and the tops of `disks` alone.
fn is_allowed(words: &[String], input: &str, disks: &[PathBuf]) -> bool {
    match &Vec::from_iter(words.iter().map(String::as_str))[..] {
        ["service", "prepare", flags @ ..] => {
            flags.iter().all(|flag| flag.strip_prefix("--disk=").is_some_and(|disk| disks.contains(&disk.into())))
        }
        ["service", "start" | "remove", ..] => true,
        ["service", "call", "--data", data] if Path::new(data) == service_data() => {
            serde_json::from_str(input).is_ok_and(|it: Request| it.folders().iter().all(|disk| disks.contains(disk)))
        }
        _ => false,
    }
}

/// The other side of a call: it reads one request, and writes its outcome.
pub(crate) async fn answer(data: &Path, request: impl Read, mut reply: impl Write) -> io::Result<()> {
    let outcome = admin::answer(data, serde_json::from_reader(request.take(REQUEST_LIMIT))?).await;
    serde_json::to_writer(&mut reply, &outcome)?;
    reply.flush()
}

/// The helper's side: it answers each line of `requests` with one line.
pub(crate) fn help(requests: impl Read + Send + 'static, mut replies: impl Write) -> io::Result<()> {
    let (sender, lines) = std::sync::mpsc::sync_channel(0);
    std::thread::spawn(move || BufReader::new(requests).lines().try_for_each(|line| sender.send(line)));
    while let Ok(request) = lines.recv_timeout(IDLE) {
        let (words, input): (Vec<String>, String) = serde_json::from_str(&request?)?;
        if !is_allowed(&words, &input, &MountedDisks::now().for_storage()) {
            return Err(io::Error::other("only the commands of the node's service run as root"));
        }
        // The user can replace the program's file, but not the running program.
        let ended = run(Command::new("/proc/self/exe").args(words).stderr(Stdio::piped()), &input)?;
        writeln!(replies, "{}", serde_json::to_string(&ended)?)?;
        replies.flush()?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn root_gets_no_folder_but_the_services_and_the_tops_of_disks() {
        let allows = |line: &str, request: &str| {
            let words = line.split(' ').map(|word| word.replace("DATA", &service_data().to_string_lossy()));
            is_allowed(&Vec::from_iter(words), request, &["/mnt/usb".into()])
        };
        let add = |disk: &str| {
            serde_json::to_string(&Request::AddDisks { disks: vec![disk.into()], moves: false, dry_run: false })
                .unwrap()
        };
        assert!(allows("service call --data DATA", &add("/mnt/usb")) && allows("service prepare --disk=/mnt/usb", ""));
        for (line, request) in [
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
