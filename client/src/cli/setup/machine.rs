//! This machine's node: a system service, or a background process of the user.
//!
//! The service has a user of its own, so that the program which faces the network cannot read the vault's keys. So all
//! work on a node is done by `potluck node` in another process, through sudo where the folder demands it.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::Write;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use potluck_node::cli::About;
use potluck_node::identity::{self, Identity, IdentityError};
use potluck_proto::durable;
use rustix::process::{Pid, Signal, geteuid, getuid, kill_process};

use super::service;
use crate::cli::cluster::reports::SERVICE_DATA;
use crate::cli::context::Context;
use crate::cli::profile::job::program;
use crate::human;
use crate::session::Home;
use crate::session::home::expanded;

/// In the folder of the vaults: the folder of the node that `join` has set up, or a link to it.
const OWN: &str = ".node";

/// Beside it: the log and the process id of a node that is no service.
const LOG: &str = ".node.log";
const PID: &str = ".node.pid";

/// How long a node may take to start or to stop, and the pause between two looks at it.
const PATIENCE: Duration = Duration::from_secs(120);
const PAUSE: Duration = Duration::from_millis(100);

pub(super) struct Machine {
    data: PathBuf,
    /// The folder of the vaults.
    home: PathBuf,
    /// The folder was named, or `join` has set it up. Otherwise a node in it may be somebody else's.
    pub(super) is_meant: bool,
}

fn has_systemd() -> bool {
    Path::new("/run/systemd/system").is_dir()
}

/// The folder of the node that `join` has set up for the vaults in `home`.
fn own_node(home: &Path) -> Option<PathBuf> {
    let own = Some(home.join(OWN)).filter(|own| own.symlink_metadata().is_ok())?;
    Some(own.read_link().unwrap_or(own))
}

/// Makes this machine's node the default of all `potluck node` commands that demand `--data`. Only `leave` goes on
/// demanding it: that ends the very node, for good and without asking.
pub(crate) fn with_own_node(command: clap::Command) -> clap::Command {
    fn with(command: clap::Command, data: &'static OsStr) -> clap::Command {
        if command.get_name() == "leave" {
            return command;
        }
        let is_demanded = |argument: &clap::Arg| argument.get_long() == Some("data") && argument.is_required_set();
        let command = command.mut_subcommands(|inner| with(inner, data));
        command.mut_args(|argument| match is_demanded(&argument) {
            true => argument.required(false).default_value(data),
            false => argument,
        })
    }
    let service = || Some(PathBuf::from(SERVICE_DATA)).filter(|data| data.is_dir());
    match Home::find(None).ok().and_then(|home| own_node(home.path())).or_else(service) {
        // clap keeps its defaults for the life of the process.
        Some(data) => command.mut_subcommand("node", |node| with(node, Box::leak(data.into_boxed_path()).as_os_str())),
        None => command,
    }
}

impl Machine {
    /// The node in the `named` folder, or the one that `join` has set up, or the service.
    pub(super) fn find(context: &Context<'_>, named: Option<PathBuf>) -> anyhow::Result<Self> {
        let home = std::path::absolute(context.home.path())?;
        let data = named.map(expanded).or_else(|| own_node(&home));
        Ok(Self {
            is_meant: data.is_some(),
            data: std::path::absolute(data.unwrap_or_else(|| SERVICE_DATA.into()))?,
            home,
        })
    }

    /// Like [`Machine::find`], but a new node is a service only if that is wanted and possible.
    pub(super) fn choose(context: &Context<'_>, named: Option<PathBuf>, no_service: bool) -> anyhow::Result<Self> {
        let (known, found) = (Self::find(context, None)?, Self::find(context, named)?);
        ensure!(
            !known.is_meant || known.data == found.data,
            "this machine's node is in {}: run 'potluck leave' before you make another",
            human::path(&known.data)
        );
        if !found.is_meant && (no_service || !has_systemd()) {
            return Ok(Self { data: found.home.join(OWN), ..found });
        }
        if found.is_service() && !geteuid().is_root() {
            context.screen.note("the node runs as a system service, so sudo may ask for your password");
        }
        Ok(found)
    }

    pub(super) fn is_service(&self) -> bool {
        self.data == Path::new(SERVICE_DATA)
    }

    pub(super) fn data(&self) -> &Path {
        &self.data
    }

    /// What this user types for `potluck node VERB`.
    pub(super) fn typed(&self, verb: &str) -> String {
        let sudo = if self.is_service() && !geteuid().is_root() { "sudo " } else { "" };
        format!("{sudo}potluck node {verb} --data {}", human::path(&self.data))
    }

    /// The program that a timer should call. The service's copy stays when a download is deleted.
    pub(super) fn program(&self) -> anyhow::Result<PathBuf> {
        let copy = service::copy().filter(|_| self.is_service());
        copy.map_or_else(|| program().context("cannot find the path of this program"), Ok)
    }

    /// Free bytes on the node's disk.
    pub(super) fn free(&self) -> anyhow::Result<u64> {
        let disk = self.data.ancestors().find_map(|folder| rustix::fs::statvfs(folder).ok());
        disk.map(|disk| disk.f_bavail.saturating_mul(disk.f_frsize)).context("cannot find the node's disk")
    }

    /// This program, run by root or by this user.
    fn own_command(as_root: bool) -> anyhow::Result<Command> {
        let program = std::env::current_exe().context("cannot find the path of this program")?;
        if !as_root || geteuid().is_root() {
            return Ok(Command::new(program));
        }
        let mut sudo = Command::new("sudo");
        sudo.arg("--").arg(program);
        Ok(sudo)
    }

    fn command(&self, verb: &str) -> anyhow::Result<Command> {
        let is_closed = rustix::fs::access(&self.data, rustix::fs::Access::WRITE_OK).is_err();
        let mut command = Self::own_command(self.is_service() && is_closed)?;
        command.args(["node", verb, "--data"]).arg(&self.data);
        Ok(command)
    }

    /// Runs `potluck node VERB` with this standard input, and returns its output. Its warnings are passed on.
    pub(super) fn node(&self, verb: &str, flags: &[String], input: &str) -> anyhow::Result<String> {
        output(self.command(verb)?.args(flags), input)
    }

    /// The node; `None` if there is none.
    pub(super) fn about(&self) -> anyhow::Result<Option<About>> {
        if !self.data.exists() {
            return Ok(None);
        }
        Ok(serde_json::from_str(&self.node("about", &[], "")?)?)
    }

    /// Whether the node is set up but does not run. It never calls sudo.
    pub(super) fn is_stopped(&self) -> bool {
        let runs = || if self.is_service() { service::is_active() } else { self.node("status", &[], "").is_ok() };
        self.is_meant && self.data.exists() && !runs()
    }

    fn service(step: &[&str]) -> anyhow::Result<()> {
        output(Self::own_command(true)?.arg("service").args(step), "").map(drop)
    }

    /// Makes the node's folder, and all that the service needs.
    pub(super) fn prepare(&self) -> anyhow::Result<()> {
        if self.is_service() {
            Self::service(&["prepare"])?;
        }
        let own = self.home.join(OWN);
        let mut missing = [&self.home, &self.data].into_iter().filter(|folder| !folder.exists());
        let made = missing.try_for_each(|folder| durable::make_folder(folder));
        let linked = || if own.exists() { Ok(()) } else { std::os::unix::fs::symlink(&self.data, &own) };
        made.and_then(|()| linked()).with_context(|| format!("cannot make {}", human::path(&self.data)))
    }

    /// Starts the node, `anew` even if it runs, and waits until it answers.
    pub(super) fn start(&self, anew: bool) -> anyhow::Result<About> {
        if self.is_service() {
            let user = format!("--user={}", getuid().as_raw());
            Self::service(&[&["start", &user][..], if anew { &["--anew"] } else { &[] }].concat())?;
            self.wait_for_answer(|| {
                (!service::is_active()).then(|| "'sudo journalctl -u potluck-node' says why".into())
            })?;
        } else if anew {
            self.stop_own()?;
            let mut node = self.start_own()?;
            let last_words = || fs::read_to_string(self.home.join(LOG)).ok()?.lines().last().map(String::from);
            self.wait_for_answer(|| {
                node.try_wait().ok()?.map(|ended| last_words().unwrap_or_else(|| ended.to_string()))
            })?;
        }
        let about: About = serde_json::from_str(&self.node("about", &["--wait".into()], "")?)?;
        ensure!(
            !about.leaves,
            "the node in {} is leaving its cluster, or has left. Until it has left, 'potluck leave --cancel' keeps it. \
             Otherwise finish with 'potluck leave', remove the folder if it is still there, and join with a new token",
            human::path(&self.data)
        );
        Ok(about)
    }

    /// Waits for a node that was started, until `failure` says why it has ended.
    fn wait_for_answer(&self, mut failure: impl FnMut() -> Option<String>) -> anyhow::Result<()> {
        let over = Instant::now() + PATIENCE;
        while let Err(silent) = self.node("status", &[], "") {
            if let Some(why) = failure().or_else(|| (Instant::now() >= over).then(|| silent.to_string())) {
                bail!("the node is set up, but does not start: {why}. Mend that, and run this command again");
            }
            std::thread::sleep(PAUSE);
        }
        Ok(())
    }

    fn start_own(&self) -> anyhow::Result<Child> {
        let mut run = self.command("run")?;
        // A group of its own keeps Ctrl-C and the end of the terminal away from it.
        run.stdin(Stdio::null()).stdout(Stdio::null()).stderr(File::create(self.home.join(LOG))?).process_group(0);
        let node = run.current_dir("/").spawn().context("cannot start the node")?;
        fs::write(self.home.join(PID), node.id().to_string())?;
        Ok(node)
    }

    fn stop_own(&self) -> anyhow::Result<()> {
        let runs = || matches!(Identity::open(&self.data), Err(IdentityError::Locked(_)));
        if !runs() {
            return Ok(());
        }
        let Some(pid) = self.own_process() else {
            bail!("the node in {} was started in another way: stop it, and run this again", human::path(&self.data));
        };
        kill_process(pid, Signal::TERM).context("cannot stop the node")?;
        let over = Instant::now() + PATIENCE;
        while runs() {
            ensure!(Instant::now() < over, "the node does not stop: its process is {}", pid.as_raw_nonzero());
            std::thread::sleep(PAUSE);
        }
        Ok(())
    }

    /// The process that [`Machine::start_own`] has made. After a reboot, another may have its number.
    fn own_process(&self) -> Option<Pid> {
        let pid = fs::read_to_string(self.home.join(PID)).ok()?;
        let by_ps = || Command::new("ps").args(["-ww", "-o", "args=", "-p", &pid]).output().map(|ps| ps.stdout);
        let line = fs::read(format!("/proc/{pid}/cmdline")).or_else(|_| by_ps()).ok()?;
        let line = String::from_utf8_lossy(&line).replace('\0', " ");
        line.contains(&format!("node run --data {}", self.data.display())).then(|| Pid::from_raw(pid.parse().ok()?))?
    }

    /// Hands all shards to other nodes, with progress on the terminal.
    pub(super) fn empty(&self) -> anyhow::Result<()> {
        let ended = self.command("leave")?.stdout(Stdio::null()).status().context("cannot start a process")?;
        ensure!(ended.success(), "the node has not left: to go on, keep it running and run 'potluck leave' again");
        Ok(())
    }

    /// Stops the node for good, and with `erase` deletes it.
    pub(super) fn remove(&self, erase: bool) -> anyhow::Result<()> {
        let own = self.home.join(OWN);
        let is_linked = self.data == own || own.read_link().is_ok_and(|data| data == self.data);
        if self.is_service() {
            Self::service(if erase { &["remove", "--erase"] } else { &["remove"] })?;
        } else {
            self.stop_own()?;
            if erase {
                identity::erase(&self.data)?;
                // It stays if it holds anything else.
                let _ = fs::remove_dir(&self.data);
            }
        }
        if erase && is_linked {
            [OWN, LOG, PID].iter().for_each(|name| _ = fs::remove_file(self.home.join(name)));
        }
        Ok(())
    }
}

/// Runs this program to its end. Its error becomes ours.
fn output(command: &mut Command, input: &str) -> anyhow::Result<String> {
    let child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
    let mut child = child.map_err(|error| match command.get_program() == "sudo" {
        true => anyhow::anyhow!("the node's service needs sudo ({error}): 'potluck join --no-service' does without"),
        false => anyhow::anyhow!("cannot start a process: {error}"),
    })?;
    // A child that ends without reading says why.
    let _ = child.stdin.take().map(|mut pipe| pipe.write_all(input.as_bytes()));
    let done = child.wait_with_output()?;
    let said = String::from_utf8_lossy(&done.stderr);
    ensure!(done.status.success(), "{}", said.trim().trim_start_matches("potluck: "));
    eprint!("{said}");
    Ok(String::from_utf8_lossy(&done.stdout).into())
}
