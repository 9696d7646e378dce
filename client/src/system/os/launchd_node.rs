//! Runs the node on macOS, as a launchd daemon under the user's account. The public functions mirror `systemd.rs`.
//!
//! A login job would be blocked from the LAN by macOS's local network privacy. Only installing and removing the daemon
//! need an administrator, and launchd restarts it whenever it exits.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use potluck_node::identity::{Identity, IdentityError};
use potluck_sys::durable;
use potluck_sys::os::Termination;

use super::launchd::{LoginJob, launchctl, service_data, user_home};
use crate::os::replace_with_mode;
use crate::system::WEB_UI_VARIABLE;
use crate::system::error::{SystemError, step, write_error};
use crate::system::job::launchd_job;
use crate::system::polling::{NODE_TIMEOUT, poll_until};
use crate::system::service::{ServiceNotice, erase_node, run, update_for};

pub(crate) const USES_SUDO: bool = false;

const PROMPT: &str = "Potluck sets its node up as a daemon. The Mac's password of %u: ";

/// How long the daemon may take to start. This exceeds the ten seconds for which launchd throttles a failed job.
const START_TIMEOUT: Duration = Duration::from_secs(15);

/// Scripts that run as root, with the plist's path, label and text as arguments. A job exits some time after `bootout`.
const INSTALL: &str = r#"umask 022; printf %s "$3" >"$1.new" && /bin/sync && /bin/mv -f "$1.new" "$1" || exit
/bin/sync; /bin/launchctl bootout "system/$2" 2>/dev/null
for try in $(seq 30); do /bin/launchctl bootstrap system "$1" 2>/dev/null && exit; sleep 1; done
/bin/launchctl bootstrap system "$1""#;
const REMOVE: &str = r#"/bin/launchctl bootout "system/$2" 2>/dev/null; rm -f "$1""#;

/// An AppleScript that asks for an administrator's password, and runs its arguments as a command.
const AS_ADMINISTRATOR: &str = "on run argv\nset joined to \"\"\nrepeat with argument in argv\n\
    set joined to joined & \" \" & quoted form of (argument as text)\nend repeat\n\
    do shell script joined with administrator privileges\nend run";

pub(crate) fn is_available() -> bool {
    true
}

/// Returns the daemon's copy of this program, if it is installed.
pub(crate) fn copy() -> Option<PathBuf> {
    Some(program()).filter(|program| program.exists())
}

pub(crate) fn pause_file() -> PathBuf {
    service_data().join(potluck_node::throttle::PAUSE)
}

/// Returns the daemon's launchd label. It includes the user's id, because each user of a Mac may have a node.
fn label() -> String {
    format!("potluck-node-{}", crate::os::user_id())
}

fn file() -> String {
    format!("/Library/LaunchDaemons/{}.plist", label())
}

/// Returns the node as a login job. That is the fallback without an administrator, and what 0.3 installed.
fn at_login() -> LoginJob {
    LoginJob("potluck-node".into())
}

pub(crate) fn program() -> PathBuf {
    service_data().with_file_name("potluck")
}

/// Returns launchd's description of the daemon, if it is loaded.
fn state() -> Option<String> {
    launchctl(&["print", &format!("system/{}", label())]).ok()
}

fn pid() -> Option<u32> {
    state()?.lines().find_map(|line| line.strip_prefix("\tpid = ")?.parse().ok())
}

pub(crate) fn is_active() -> bool {
    pid().is_some() || at_login().is_active()
}

/// Ends the daemon's process and waits for that. launchd then starts a new one, so this is a restart.
fn stop() -> Result<(), SystemError> {
    let Some(old) = pid() else { return Ok(()) };
    Termination::ask(old).map_err(step("cannot stop the node"))?;
    poll_until(NODE_TIMEOUT, || (pid() != Some(old)).then_some(())).ok_or(SystemError::DoesNotStop(old))
}

/// Runs `script` as root, with the plist's `text`. The web UI asks for the password in a dialog, a terminal by sudo.
fn as_administrator(script: &str, text: &str) -> Result<(), SystemError> {
    let (program, first) = if std::env::var_os(WEB_UI_VARIABLE).is_some() {
        ("/usr/bin/osascript", ["-e", AS_ADMINISTRATOR])
    } else {
        ("/usr/bin/sudo", ["-p", PROMPT])
    };
    let words = ["/bin/sh", "-c", script, "sh", &file(), &label(), text];
    output(Command::new(program).args(first).args(words)).map(drop)
}

fn output(command: &mut Command) -> Result<String, SystemError> {
    let done = command.output()?;
    let [out, err] = [done.stdout, done.stderr].map(|bytes| String::from_utf8_lossy(&bytes).trim().to_owned());
    if done.status.success() { Ok(out) } else { Err(SystemError::Process(err)) }
}

/// Returns the daemon's command line.
fn words() -> [PathBuf; 5] {
    [program(), "node".into(), "run".into(), "--data".into(), service_data()]
}

fn daemon_plist() -> Result<String, SystemError> {
    let user = output(Command::new("/usr/bin/id").arg("-un"))?;
    let keys = format!("<key>UserName</key>\n  <string>{user}</string>\n  <key>KeepAlive</key>\n  <true/>");
    let words = words().map(|word| word.display().to_string());
    Ok(launchd_job(&label(), words.into_iter(), &keys, &user_home().to_string_lossy()))
}

/// Runs `potluck service system`, which only Windows uses.
pub(crate) fn for_system(_: &[String]) -> Result<(), SystemError> {
    Err(SystemError::Process("launchd runs 'potluck node run' itself".into()))
}

/// Creates the data directory, and installs or updates the copy of this program. An update restarts the node.
pub(crate) fn prepare(_: &[PathBuf], report: impl Fn(ServiceNotice)) -> Result<(), SystemError> {
    let data = service_data();
    let copy = program();
    durable::make_folder(&data).map_err(write_error(&data))?;
    if let Some(bytes) = update_for(&copy, &report)? {
        replace_with_mode(&copy, &bytes, 0o755).map_err(write_error(&copy))?;
        if at_login().is_active() { at_login().start(true)? } else { stop()? }
    }
    Ok(())
}

/// Installs the daemon if necessary and waits until it runs. Falls back to a login job if it cannot be installed.
pub(crate) fn start(_: u32, restart: bool, report: impl Fn(ServiceNotice)) -> Result<(), SystemError> {
    let text = daemon_plist()?;
    if state().is_none() || !fs::read_to_string(file()).is_ok_and(|installed| installed == text) {
        // Create the log now, because launchd would create it as root.
        run(Command::new("/usr/bin/touch").arg(user_home().join(format!("Library/Logs/{}.log", label()))), "")?;
        if let Err(why) = as_administrator(INSTALL, &text) {
            report(ServiceNotice::NoLinger(SystemError::Process(format!(
                "so does the node, and macOS may cut it off from this house. 'potluck join' tries again to make it a \
                 daemon ({why})"
            ))));
            at_login().install(&words().each_ref().map(PathBuf::as_path))?;
            return at_login().start(restart);
        }
        at_login().remove()?;
    } else if restart {
        stop()?;
    }
    poll_until(START_TIMEOUT, pid).map(drop).ok_or(SystemError::ServiceDoesNotStart)
}

/// Stops and uninstalls the node. With `erase`, also deletes its data.
pub(crate) fn remove(erase: bool) -> Result<(), SystemError> {
    at_login().remove()?;
    if Path::new(&file()).exists() {
        as_administrator(REMOVE, "").map_err(step("the node's daemon is not removed"))?;
    }
    let has_ended = || (!matches!(Identity::open(&service_data()), Err(IdentityError::Locked(_)))).then_some(());
    poll_until(NODE_TIMEOUT, has_ended).ok_or(SystemError::Process("the node does not stop".into()))?;
    if erase { erase_node(&service_data()) } else { Ok(()) }
}
