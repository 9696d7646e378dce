//! This machine's node: a system service, a container, or a background process of the user.
//!
//! The service has a user of its own, so that the program which faces the network cannot read the vault's keys. So all
//! work on a node is done by `potluck node` in another process, through sudo where the folder demands it.

use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use potluck_node::cli::About;
use potluck_node::identity::{Identity, IdentityError};
use potluck_node::store::segments::disk::shelves;
use potluck_proto::club::Consequences;
use potluck_proto::human::{ByteSize, Span};
use potluck_proto::text::same_name;
use potluck_proto::{durable, os};

use super::OWN_NODE as OWN;
use super::container;
use super::elevation::{self, Ended};
use super::error::{MachineError, step};
use super::host::{Host, Listener, Notice};
use super::job::program;
use super::os::{service, service_data};
use super::service::erase_node;
use super::waiting::{FOR_NODE, patiently};
use crate::human;
use crate::os::{detach, is_root, may_write, point, pointed, runs_with, user_id};
use crate::session::Home;
use crate::session::home::expanded;

/// In the folder of the vaults: the log and the process id of a node that is no service.
const LOG: &str = ".node.log";
const PID: &str = ".node.pid";

pub(crate) struct OwnNode<'a> {
    data: PathBuf,
    /// The folder of the vaults.
    home: PathBuf,
    /// The folder was named, or `join` has set it up. Otherwise a node in it may be somebody else's.
    pub(super) is_meant: bool,
    listener: &'a dyn Listener,
}

/// The folder of the node that `join` has set up for the vaults in `home`.
fn own_node(home: &Path) -> Option<PathBuf> {
    let own = Some(home.join(OWN)).filter(|own| own.symlink_metadata().is_ok())?;
    Some(pointed(&own).unwrap_or(own))
}

/// The folder of this machine's node, for a command that names none.
pub(crate) fn usual_folder() -> Option<PathBuf> {
    let service = || Some(service_data()).filter(|data| data.is_dir());
    Home::find(None).ok().and_then(|home| own_node(home.path())).or_else(service)
}

/// Tells the node of the vaults in `home` until when it is to be quiet, if there is such a node.
pub(crate) fn pause(home: &Path, until_ms: u64, now_ms: u64) -> std::io::Result<()> {
    let Some(data) = own_node(home) else { return Ok(()) };
    let text = until_ms.min(now_ms + potluck_node::core::LONGEST_PAUSE_MS).to_string();
    if data == service_data() {
        // The user owns this file but not its folder, and so cannot replace it.
        let mut file = File::create(service::pause_file())?;
        return file.write_all(text.as_bytes()).and_then(|()| durable::sync_all(&file));
    }
    // In a container, the node's user owns this folder, and could put a link there.
    durable::publish(&data.join(potluck_node::core::PAUSE), text.as_bytes())
}

/// Whether this user needs sudo for the node in `data`.
pub(crate) fn needs_sudo(data: &Path) -> bool {
    data == service_data() && service::USES_SUDO && !is_root()
}

/// The terms of an invite for a node and a vault.
pub(crate) struct InviteOptions<'a> {
    pub(crate) zone: Option<&'a str>,
    pub(crate) quota: Option<ByteSize>,
    pub(crate) valid_for: Span,
    /// The machine in whose place the friend's joins.
    pub(crate) replace: Option<&'a str>,
}

impl<'a> OwnNode<'a> {
    /// The node in the `named` folder, or the one that `join` has set up, or the service.
    pub(crate) fn find(host: Host<'a>, named: Option<PathBuf>) -> Result<Self, MachineError> {
        let home = std::path::absolute(host.home.path())?;
        let data = named.map(expanded).or_else(|| own_node(&home));
        Ok(Self {
            is_meant: data.is_some(),
            data: std::path::absolute(data.unwrap_or_else(service_data))?,
            home,
            listener: host.listener,
        })
    }

    /// Like [`OwnNode::find`], but a new node is a service only if that is wanted and possible.
    pub(super) fn choose(host: Host<'a>, named: Option<PathBuf>, no_service: bool) -> Result<Self, MachineError> {
        let (known, found) = (Self::find(host, None)?, Self::find(host, named)?);
        if known.is_meant && known.data != found.data {
            return Err(MachineError::OtherNode(known.data));
        }
        if let Some(data) = container::offered().filter(|_| !found.is_meant) {
            return Ok(Self { data, ..found });
        }
        if !found.is_meant && (no_service || !service::is_available()) {
            return Ok(Self { data: found.home.join(OWN), ..found });
        }
        if needs_sudo(&found.data) && found.data.exists() {
            host.listener.tell(Notice::NeedsSudo);
        }
        Ok(found)
    }

    pub(crate) fn is_service(&self) -> bool {
        self.data == service_data()
    }

    /// Whether a container runs it. The agent then has one too.
    pub(crate) fn is_contained(&self) -> bool {
        container::keeps(&self.data)
    }

    pub(crate) fn data(&self) -> &Path {
        &self.data
    }

    /// The program that the agent's service should call. The service's copy stays when a download is deleted.
    pub(super) fn program(&self) -> Result<PathBuf, MachineError> {
        let copy = service::copy().filter(|copy| self.is_service() && copy.exists());
        copy.map_or_else(program, Ok)
    }

    /// Free bytes on the `disks`, or without any on the node's own.
    pub(super) fn free(&self, disks: &[PathBuf]) -> Result<u64, MachineError> {
        let nearest = self.data.ancestors().find(|folder| folder.exists()).unwrap_or(&self.data);
        Ok(shelves::space(nearest, disks).map_err(step("cannot find the node's disk"))?.free)
    }

    /// This program, run by root or by this user.
    fn own_command(as_root: bool) -> Result<Command, MachineError> {
        let program = std::env::current_exe().map_err(step("cannot find the path of this program"))?;
        if !as_root || !service::USES_SUDO || is_root() {
            return Ok(Command::new(program));
        }
        let mut sudo = Command::new("sudo");
        sudo.arg("--").arg(program);
        Ok(sudo)
    }

    fn command(&self, verb: &str) -> Result<Command, MachineError> {
        let is_closed = service::USES_SUDO && !may_write(&self.data);
        let mut command = Self::own_command(self.is_service() && is_closed)?;
        command.arg("node").args(verb.split(' ')).arg("--data").arg(&self.data);
        Ok(command)
    }

    /// Runs `potluck node VERB` with this standard input, and returns its output. Its warnings are passed on.
    pub(crate) fn run(&self, verb: &str, flags: &[String], input: &str) -> Result<String, MachineError> {
        self.output(self.command(verb)?.args(flags), input)
    }

    /// The node; `None` if there is none.
    pub(crate) fn about(&self) -> Result<Option<About>, MachineError> {
        if !self.data.exists() {
            return Ok(None);
        }
        self.ask_about(&[])
    }

    fn ask_about(&self, flags: &[String]) -> Result<Option<About>, MachineError> {
        serde_json::from_str(&self.run("about", flags, "")?).map_err(step("the node's answer cannot be read"))
    }

    /// What would follow if the running node gave so many bytes, or left with 0. A failure is only a notice.
    pub(crate) fn foresee(&self, giving: u64) -> Option<Consequences> {
        let read = |text: String| serde_json::from_str(&text).map_err(step("the node's answer cannot be read"));
        let foreseen = self.run("about", &[format!("--giving={giving}")], "").and_then(read);
        foreseen
            .map_err(|why| self.listener.tell(Notice::Doubt(format!("the consequences cannot be shown: {why}"))))
            .ok()
    }

    /// Makes a token that admits a friend's node and vault.
    pub(crate) fn invite(&self, options: &InviteOptions<'_>) -> Result<String, MachineError> {
        let mut flags = vec!["--both".into(), format!("--valid-for={}", options.valid_for)];
        flags.extend(options.zone.map(|zone| format!("--zone={zone}")));
        flags.extend(options.quota.map(|quota| format!("--quota={quota}")));
        flags.extend(options.replace.map(|machine| format!("--replace={machine}")));
        self.invites(&flags)
    }

    /// What `potluck node invite` prints with these flags.
    pub(crate) fn invites(&self, flags: &[String]) -> Result<String, MachineError> {
        self.about()?.ok_or(MachineError::NoNode)?.members.ok_or(MachineError::Stopped)?;
        Ok(self.run("invite", flags, "")?.trim().into())
    }

    /// The absent members that have this name or zone, each with its id and label.
    pub(crate) fn absent_namesakes(&self, name: &str) -> Result<Vec<(String, String)>, MachineError> {
        let Some(about) = self.about()? else { return Ok(Vec::new()) };
        let Some(table) = about.known_members() else { return Ok(Vec::new()) };
        let mut labels = table.labels();
        labels.retain(|node, _| {
            let mut names = table.record(node).map(|record| record.cert.zone()).into_iter().chain(table.name(node));
            names.any(|known| same_name(known, name)) && about.absent.contains(&node.to_string())
        });
        Ok(labels.into_iter().map(|(node, label)| (node.short(), label)).collect())
    }

    /// Makes a member the founder's `deputy` by the cluster's `key`, if one is named, and tests how the node is
    /// reached. Returns JSON.
    pub(crate) fn examine(&self, deputy: Option<&str>, key: &str) -> Result<String, MachineError> {
        self.about()?.ok_or(MachineError::NoNode)?.members.ok_or(MachineError::Stopped)?;
        deputy.map(|deputy| self.run("delegate", &["--".into(), deputy.into()], key)).transpose()?;
        // Its exit code says only whether the node is reached.
        let Ended { out, err, .. } = self.ended(self.command("doctor")?.arg("--json"), "")?;
        if out.is_empty() {
            Err(MachineError::Process(err.trim().trim_start_matches("potluck: ").into()))
        } else {
            Ok(out)
        }
    }

    /// The 24 words of the cluster's key, if this node has it.
    pub(crate) fn cluster_key(&self) -> Result<String, MachineError> {
        self.run("show-key", &[], "")
    }

    /// Takes that key off this machine, and by a restart out of the node's memory.
    pub(crate) fn lock_key(&self, words: &str) -> Result<(), MachineError> {
        self.run("lock-key", &[], words)?;
        self.start(true, &[]).map(drop)
    }

    /// Whether the node is set up but does not run. It never calls sudo.
    pub(crate) fn is_stopped(&self) -> bool {
        let runs = || if self.is_service() { service::is_active() } else { self.run("status", &[], "").is_ok() };
        self.is_set_up() && !runs()
    }

    /// The folder of a node that was set up here and has not left, if that folder is gone.
    pub(crate) fn missing_folder(&self) -> Option<PathBuf> {
        let folder = if self.is_meant { self.data.clone() } else { self.home.join(OWN) };
        let was_set_up = self.is_meant || self.home.join(PID).exists();
        (was_set_up && matches!(folder.try_exists(), Ok(false))).then_some(folder)
    }

    pub(super) fn is_set_up(&self) -> bool {
        self.is_meant && self.data.exists()
    }

    fn service(&self, words: &[&str]) -> Result<(), MachineError> {
        self.output(Self::own_command(true)?.arg("service").args(words), "").map(drop)
    }

    /// Makes the node's folder, and all that the service needs.
    pub(super) fn prepare(&self, disks: &[PathBuf]) -> Result<(), MachineError> {
        if needs_sudo(&self.data) && !self.data.exists() {
            self.listener.tell(Notice::NeedsSudo);
        }
        if self.is_service() {
            let disks = Vec::from_iter(disks.iter().map(|disk| format!("--disk={}", disk.display())));
            self.service(&Vec::from_iter(["prepare"].into_iter().chain(disks.iter().map(String::as_str))))?;
        }
        let own = self.home.join(OWN);
        let mut missing = [&self.home, &self.data].into_iter().filter(|folder| !folder.exists());
        let made = missing.try_for_each(|folder| durable::make_folder(folder));
        let apart = Some(&self.data).filter(|data| !data.starts_with(&self.home));
        for folder in [&self.home].into_iter().chain(apart).chain(disks).filter(|folder| os::lacks_modes(folder)) {
            self.listener.tell(Notice::NoModes { folder, has_keys: !disks.contains(folder) });
        }
        let linked = || if own.exists() { Ok(()) } else { point(&own, &self.data) };
        made.and_then(|()| linked()).map_err(step(format!("cannot make {}", human::path(&self.data))))
    }

    /// Gives the node further disks, to which it also `moves` its shards. A `dry_run` only fails if that would.
    pub(super) fn add_disks(&self, disks: &[PathBuf], moves: bool, dry_run: bool) -> Result<(), MachineError> {
        let flags = disks.iter().map(|disk| format!("--add={}", disk.display())).chain(moves.then(|| "--move".into()));
        let flags = Vec::from_iter(flags.chain(dry_run.then(|| "--dry-run".into())));
        if disks.is_empty() { Ok(()) } else { self.run("disks", &flags, "").map(drop) }
    }

    /// Starts the node, `anew` even if it runs, and waits until it answers. It looks for members at the `doors`.
    pub(super) fn start(&self, anew: bool, doors: &[String]) -> Result<About, MachineError> {
        if self.is_service() {
            let user = format!("--user={}", user_id());
            self.service(&[&["start", &user][..], if anew { &["--anew"] } else { &[] }].concat())?;
            self.wait_for_answer(|| (!service::is_active()).then_some(MachineError::ServiceDoesNotStart))?;
        } else if anew && self.is_contained() {
            self.stop_own()?;
            container::start(&self.data).map_err(step("cannot start the node"))?;
            self.wait_for_answer(|| None).map_err(step("the log of the container 'node' may say more"))?;
        } else if anew {
            self.stop_own()?;
            let mut node = self.start_own()?;
            let last_words = || fs::read_to_string(self.home.join(LOG)).ok()?.lines().last().map(String::from);
            self.wait_for_answer(|| {
                let ended = node.try_wait().ok()??;
                Some(MachineError::DoesNotStart(last_words().unwrap_or_else(|| ended.to_string())))
            })?;
        }
        if !doors.is_empty() {
            self.listener.tell(Notice::Met(self.run("meet", &[&["--".into()], doors].concat(), "")));
        }
        match self.ask_about(&["--wait".into()])? {
            Some(about) if about.leaves => Err(MachineError::Leaving(self.data.clone())),
            about => about.ok_or(MachineError::NoNode),
        }
    }

    /// Waits for a node that was started, until `failure` says why it has ended.
    fn wait_for_answer(&self, mut failure: impl FnMut() -> Option<MachineError>) -> Result<(), MachineError> {
        let mut silence = String::new();
        let outcome = patiently(FOR_NODE, || {
            let Err(error) = self.run("status", &[], "") else { return Some(Ok(())) };
            silence = error.to_string();
            failure().map(Err)
        });
        outcome.unwrap_or(Err(MachineError::DoesNotStart(silence)))
    }

    fn start_own(&self) -> Result<Child, MachineError> {
        let mut run = self.command("run")?;
        run.stdin(Stdio::null()).stdout(Stdio::null()).stderr(File::create(self.home.join(LOG))?);
        let node = detach(&mut run).spawn().map_err(step("cannot start the node"))?;
        fs::write(self.home.join(PID), node.id().to_string())?;
        Ok(node)
    }

    fn stop_own(&self) -> Result<(), MachineError> {
        let runs = || matches!(Identity::open(&self.data), Err(IdentityError::Locked(_)));
        if self.is_contained() {
            container::stop(&self.data).map_err(step("cannot stop the node"))?;
            let stopped = patiently(FOR_NODE, || (!runs()).then_some(()));
            return stopped.ok_or(MachineError::Process("the container 'node' does not stop its node".into()));
        }
        if !runs() {
            return Ok(());
        }
        let pid = self.own_process().ok_or_else(|| MachineError::StartedOtherwise(self.data.clone()))?;
        os::Termination::ask(pid).map_err(step("cannot stop the node"))?;
        patiently(FOR_NODE, || (!runs()).then_some(())).ok_or(MachineError::DoesNotStop(pid))
    }

    /// The process that [`OwnNode::start_own`] has made. After a reboot, another may have its number.
    fn own_process(&self) -> Option<u32> {
        let pid = fs::read_to_string(self.home.join(PID)).ok()?.parse().ok()?;
        runs_with(pid, &format!("node run --data {}", self.data.display())).then_some(pid)
    }

    /// Hands all shards to other nodes. The node's command writes its `progress` there.
    pub(super) fn empty(&self, progress: Stdio) -> Result<(), MachineError> {
        if elevation::come_from_desktop() {
            return self.run("leave", &["--foreseen".into()], "").map(drop);
        }
        let ended = self.command("leave")?.arg("--foreseen").stdout(Stdio::null()).stderr(progress).status();
        if ended.map_err(step("cannot start a process"))?.success() { Ok(()) } else { Err(MachineError::NotLeft) }
    }

    /// Stops the node for good, and with `erase` deletes it.
    pub(super) fn remove(&self, erase: bool) -> Result<(), MachineError> {
        let own = self.home.join(OWN);
        let is_linked = self.data == own || pointed(&own).is_some_and(|data| data == self.data);
        if self.is_service() {
            self.service(if erase { &["remove", "--erase"] } else { &["remove"] })?;
        } else {
            self.stop_own()?;
            if erase {
                erase_node(&self.data)?;
            }
        }
        if erase && is_linked {
            [OWN, LOG, PID].iter().for_each(|name| _ = fs::remove_file(self.home.join(name)));
        }
        Ok(())
    }

    /// Runs this program to its end. Its error becomes ours.
    fn output(&self, command: &mut Command, input: &str) -> Result<String, MachineError> {
        let ended = self.ended(command, input)?;
        if ended.code != Some(0) {
            return Err(MachineError::Process(ended.err.trim().trim_start_matches("potluck: ").into()));
        }
        self.listener.tell(Notice::Warnings(&ended.err));
        Ok(ended.out)
    }

    fn ended(&self, command: &mut Command, input: &str) -> Result<Ended, MachineError> {
        let needs_root = command.get_program() == "sudo";
        if needs_root && elevation::come_from_desktop() {
            let words = command.get_args().skip(2).map(|word| word.to_string_lossy().into_owned());
            return elevation::run_as_root(&Vec::from_iter(words), input);
        }
        elevation::run(command, input).map_err(|error| match needs_root {
            true => MachineError::NoSudo(error),
            false => MachineError::Process(format!("cannot start a process: {error}")),
        })
    }
}

/// Free bytes on the disk of a folder.
pub(super) fn free_in(folder: &Path) -> Result<u64, MachineError> {
    Ok(shelves::space(folder, &[]).map_err(step(format!("cannot find the disk of {}", human::path(folder))))?.free)
}
