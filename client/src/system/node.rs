//! This machine's node: a system service, a container, or a background process of the user.
//!
//! The service has a user of its own, so that the program which faces the network cannot read the vault's keys. So all
//! work on a node is a typed request to another process, through sudo where the folder demands it.

use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use potluck_engine::human;
use potluck_engine::message::Message;
use potluck_engine::session::Home;
use potluck_engine::session::home::expanded;
use potluck_node::admin::{About, ControlError, InviteTerms, Invited, NodeFacts, Reply, Request};
use potluck_node::identity::{Identity, IdentityError};
use potluck_node::store::segments::disk::shelves;
use potluck_proto::club::Consequences;
use potluck_proto::human::Address;
use potluck_proto::text::phrase;
use potluck_sys::{durable, os};
use zeroize::Zeroizing;

use super::elevation::{self, Ended};
use super::error::{MachineError, step};
use super::host::{Host, Listener, Notice};
use super::job::program;
use super::os::{service, service_data};
use super::service::erase_node;
use super::waiting::{FOR_NODE, patiently};
use super::{OWN_NODE as OWN, container};
use crate::os::{detach, is_root, may_write, point, pointed, runs_with, user_id};

/// In the folder of the vaults: the log and the process id of a node that is no service.
const LOG: &str = ".node.log";
const PID: &str = ".node.pid";

pub(crate) struct OwnNode<'a> {
    data: PathBuf,
    /// The folder of the vaults.
    home: PathBuf,
    /// The folder was named, or `join` has set it up. Otherwise a node in it may be somebody else's.
    pub(crate) is_meant: bool,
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

/// The error for a reply that does not fit its request. Both come from one program.
pub(crate) fn unexpected<T>() -> Result<T, MachineError> {
    Err(MachineError::Process("the node's answer does not fit the question".into()))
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
    pub(crate) fn choose(host: Host<'a>, named: Option<PathBuf>, no_service: bool) -> Result<Self, MachineError> {
        let known = Self::find(host, None)?;
        let found = Self::find(host, named)?;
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
    pub(crate) fn program(&self) -> Result<PathBuf, MachineError> {
        let copy = service::copy().filter(|copy| self.is_service() && copy.exists());
        copy.map_or_else(program, Ok)
    }

    /// Free bytes on the `disks`, or without any on the node's own.
    pub(crate) fn free(&self, disks: &[PathBuf]) -> Result<u64, MachineError> {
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

    /// This program, with the rights that the node's folder demands.
    fn command(&self, words: [&str; 2]) -> Result<Command, MachineError> {
        let is_closed = service::USES_SUDO && !may_write(&self.data);
        let mut command = Self::own_command(self.is_service() && is_closed)?;
        command.args(words).arg("--data").arg(&self.data);
        Ok(command)
    }

    /// Has another process carry a request out. Its warnings are passed on.
    pub(crate) fn call(&self, request: &Request) -> Result<Reply, MachineError> {
        self.call_with(request, Stdio::piped())
    }

    /// The same, with the `progress` going there instead.
    pub(crate) fn call_with(&self, request: &Request, progress: Stdio) -> Result<Reply, MachineError> {
        let input = Zeroizing::new(serde_json::to_string(request).map_err(step("the request cannot be written"))?);
        let Ended { out, err, .. } = self.ended(self.command(elevation::CALL)?.stderr(progress), &input)?;
        let out = Zeroizing::new(out);
        // Without an answer, sudo or the system has said why.
        let answer: Result<Reply, ControlError> =
            serde_json::from_str(&out).map_err(|_| MachineError::Process(err.trim().into()))?;
        self.listener.tell(Notice::Warnings(&err));
        Ok(answer?)
    }

    /// The node; `None` if there is none.
    pub(crate) fn about(&self) -> Result<Option<About>, MachineError> {
        Ok(self.facts(false)?.map(|facts| facts.about))
    }

    /// The same with the bytes that it holds, perhaps after a `wait` for a node that has just started.
    pub(crate) fn facts(&self, wait: bool) -> Result<Option<NodeFacts>, MachineError> {
        if !self.data.exists() {
            return Ok(None);
        }
        let Reply::Facts(facts) = self.call(&Request::About { wait })? else { return unexpected() };
        Ok(facts.map(|facts| *facts))
    }

    /// The node, which must run.
    pub(crate) fn running(&self) -> Result<About, MachineError> {
        let about = self.about()?.ok_or(MachineError::NoNode)?;
        about.members.ok_or(MachineError::Stopped).map(|_| about)
    }

    /// What would follow if the running node gave so many bytes, or left with 0. A failure is only a notice.
    pub(crate) fn foresee(&self, bytes: u64) -> Option<Consequences> {
        match self.call(&Request::ForeseeGiving { bytes }) {
            Ok(Reply::Foreseen(consequences)) => return Some(consequences),
            Ok(_) => {}
            Err(why) => {
                let text = format!("the consequences cannot be shown: {why}");
                self.listener.tell(Notice::Doubt(Message::folded(text)));
            }
        }
        None
    }

    /// Keeps a new amount of space. Returns whether the running node has taken it, and so needs no start.
    pub(crate) fn resize(&self, bytes: u64) -> Result<bool, MachineError> {
        let Reply::Resized { is_live } = self.call(&Request::Resize { bytes })? else { return unexpected() };
        Ok(is_live)
    }

    /// Makes a token.
    pub(crate) fn invite(&self, terms: InviteTerms) -> Result<Invited, MachineError> {
        let Reply::Invited(invited) = self.call(&Request::Invite(terms))? else { return unexpected() };
        Ok(invited)
    }

    /// The 24 words of the cluster's key, if this node has it.
    pub(crate) fn cluster_key(&self) -> Result<String, MachineError> {
        let Reply::Key(words) = self.call(&Request::ShowKey)? else { return unexpected() };
        Ok(words)
    }

    /// Takes that key off this machine, and by a restart out of the node's memory.
    pub(crate) fn lock_key(&self, words: &str) -> Result<(), MachineError> {
        let key = phrase::read(words).map_err(step("the cluster's key cannot be read"))?;
        self.call(&Request::LockKey { key: *key })?;
        self.start(true, &[]).map(drop)
    }

    /// Whether the node is set up but does not run. It never calls sudo.
    pub(crate) fn is_stopped(&self) -> bool {
        let runs = || if self.is_service() { service::is_active() } else { self.call(&Request::Ping).is_ok() };
        self.is_set_up() && !runs()
    }

    /// The folder of a node that was set up here and has not left, if that folder is gone.
    pub(crate) fn missing_folder(&self) -> Option<PathBuf> {
        let folder = if self.is_meant { self.data.clone() } else { self.home.join(OWN) };
        let was_set_up = self.is_meant || self.home.join(PID).exists();
        (was_set_up && matches!(folder.try_exists(), Ok(false))).then_some(folder)
    }

    pub(crate) fn is_set_up(&self) -> bool {
        self.is_meant && self.data.exists()
    }

    fn service(&self, words: &[&str]) -> Result<(), MachineError> {
        let ended = self.ended(Self::own_command(true)?.arg("service").args(words).stderr(Stdio::piped()), "")?;
        if ended.code != Some(0) {
            // Our own error gets the program's name again.
            return Err(MachineError::Process(ended.err.trim().trim_start_matches("potluck: ").into()));
        }
        self.listener.tell(Notice::Warnings(&ended.err));
        Ok(())
    }

    /// Makes the node's folder, and all that the service needs.
    pub(crate) fn prepare(&self, disks: &[PathBuf]) -> Result<(), MachineError> {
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
        if disks.is_empty() {
            Ok(())
        } else {
            self.call(&Request::AddDisks { disks: disks.into(), moves, dry_run }).map(drop)
        }
    }

    /// Starts the node, `anew` even if it runs, and waits until it answers. It looks for members at the `doors`.
    pub(crate) fn start(&self, anew: bool, doors: &[Address]) -> Result<About, MachineError> {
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
            self.start_own()?;
        }
        if !doors.is_empty() {
            let met = self.call(&Request::Meet { doors: doors.iter().map(Address::to_string).collect() });
            self.listener.tell(Notice::Met(met.and_then(|reply| match reply {
                Reply::Met(label) => Ok(label),
                _ => unexpected(),
            })));
        }
        match self.facts(true)?.map(|facts| facts.about) {
            Some(about) if about.leaves => Err(MachineError::Leaving(self.data.clone())),
            about => about.ok_or(MachineError::NoNode),
        }
    }

    /// Starts a node that has run as a background process and no longer does, as after a reboot. A service or a
    /// container has its own supervisor.
    pub(crate) fn resume_background_process(&self) -> Result<(), MachineError> {
        let is_background_process = !self.is_service() && !self.is_contained() && self.home.join(PID).exists();
        if is_background_process && self.is_set_up() && !self.is_folder_locked() { self.start_own() } else { Ok(()) }
    }

    /// Whether a node runs in the folder, even one that does not answer yet.
    fn is_folder_locked(&self) -> bool {
        matches!(Identity::open(&self.data), Err(IdentityError::Locked(_)))
    }

    /// Waits for a node that was started, until `failure` says why it has ended.
    fn wait_for_answer(&self, mut failure: impl FnMut() -> Option<MachineError>) -> Result<(), MachineError> {
        let mut silence = String::new();
        let outcome = patiently(FOR_NODE, || {
            let Err(error) = self.call(&Request::Ping) else { return Some(Ok(())) };
            silence = error.to_string();
            failure().map(Err)
        });
        outcome.unwrap_or(Err(MachineError::DoesNotStart(silence)))
    }

    /// Starts the node as a background process, and waits until it answers.
    fn start_own(&self) -> Result<(), MachineError> {
        let mut run = self.command(["node", "run"])?;
        run.stdin(Stdio::null()).stdout(Stdio::null()).stderr(File::create(self.home.join(LOG))?);
        let mut node = detach(&mut run).spawn().map_err(step("cannot start the node"))?;
        fs::write(self.home.join(PID), node.id().to_string())?;
        let last_words = || fs::read_to_string(self.home.join(LOG)).ok()?.lines().last().map(String::from);
        self.wait_for_answer(|| {
            let ended = node.try_wait().ok()??;
            Some(MachineError::DoesNotStart(last_words().unwrap_or_else(|| ended.to_string())))
        })
    }

    fn stop_own(&self) -> Result<(), MachineError> {
        let runs = || self.is_folder_locked();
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

    /// Hands all shards to other nodes. The `progress` goes there.
    pub(crate) fn empty(&self, progress: Stdio) -> Result<(), MachineError> {
        match self.call_with(&Request::Leave, progress) {
            Err(MachineError::Node(why)) => {
                self.listener.tell(Notice::Doubt(Message::folded(why.to_string())));
                Err(MachineError::NotLeft)
            }
            // Ctrl-C ends the other process without a word.
            Err(MachineError::Process(_)) => Err(MachineError::NotLeft),
            other => other.map(drop),
        }
    }

    /// Stops the node for good, and with `erase` deletes it.
    pub(crate) fn remove(&self, erase: bool) -> Result<(), MachineError> {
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
pub(crate) fn free_in(folder: &Path) -> Result<u64, MachineError> {
    Ok(shelves::space(folder, &[]).map_err(step(format!("cannot find the disk of {}", human::path(folder))))?.free)
}
