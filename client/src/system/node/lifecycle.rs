//! Starts and stops the local node.
//!
//! A system service is controlled through `potluck service`, and a container through its own supervisor. Otherwise the
//! node is a background process, whose id and log are kept in the folder that holds the user's vaults.

use std::fs;
use std::fs::File;
use std::process::Stdio;

use potluck_node::admin::{NodeInfo, Reply, Request};
use potluck_node::identity::{Identity, IdentityError};
use potluck_proto::human::Address;
use potluck_sys::os;

use super::{LOG_FILE, LocalNode, PID_FILE, unexpected_reply};
use crate::os::{detach, has_command_line, user_id};
use crate::system::container;
use crate::system::error::{SystemError, step};
use crate::system::host::SetupEvent;
use crate::system::os::service;
use crate::system::polling::{NODE_TIMEOUT, poll_until};

impl LocalNode<'_> {
    /// Starts the node, waits until it answers, and has it contact `peer_addresses`.
    ///
    /// `needs_restart` must be true unless the node is known to run with its current settings. If it is false, a
    /// container or a background process is left alone, and a service is enabled and started, which is harmless.
    pub(crate) fn start(&self, needs_restart: bool, peer_addresses: &[Address]) -> Result<NodeInfo, SystemError> {
        if self.is_service() {
            let user_flag = format!("--user={}", user_id());
            let mut arguments = vec!["start", user_flag.as_str()];
            arguments.extend(needs_restart.then_some("--anew"));
            self.run_service_command_as_root(&arguments)?;
            self.wait_for_answer(|| (!service::is_active()).then_some(SystemError::ServiceDoesNotStart))?;
        } else if needs_restart && self.is_in_container() {
            self.stop_unless_service()?;
            container::start(&self.data).map_err(step("cannot start the node"))?;
            self.wait_for_answer(|| None).map_err(step("the log of the container 'node' may say more"))?;
        } else if needs_restart {
            self.stop_unless_service()?;
            self.start_background_process()?;
        }
        if !peer_addresses.is_empty() {
            self.listener.report(SetupEvent::MemberContacted(self.contact_peer(peer_addresses)));
        }
        let waits_for_startup = true;
        let node_info = self.info_with_usage(waits_for_startup)?.ok_or(SystemError::NoNode)?.info;
        if node_info.is_leaving_or_left {
            return Err(SystemError::Leaving(self.data.clone()));
        }
        Ok(node_info)
    }

    /// Has the node contact a member at one of `addresses`, and returns that member's name.
    fn contact_peer(&self, addresses: &[Address]) -> Result<String, SystemError> {
        let request = Request::ContactMember { addresses: addresses.iter().map(Address::to_string).collect() };
        let Reply::MemberFound(label) = self.call(&request)? else { return unexpected_reply() };
        Ok(label)
    }

    /// Restarts a node that ran as a background process and has stopped, as after a reboot. A service or a container
    /// has its own supervisor.
    pub(crate) fn resume_background_process(&self) -> Result<(), SystemError> {
        let is_background_process = !self.is_service() && !self.is_in_container() && self.home.join(PID_FILE).exists();
        if is_background_process && self.is_set_up() && !self.is_folder_locked() {
            self.start_background_process()
        } else {
            Ok(())
        }
    }

    /// Returns whether a node holds the data directory's lock, even if it does not answer yet.
    fn is_folder_locked(&self) -> bool {
        matches!(Identity::open(&self.data), Err(IdentityError::FolderInUse(_)))
    }

    /// Waits until a starting node answers. `check_exited` returns an error once the node has exited, which ends the
    /// wait early.
    fn wait_for_answer(&self, mut check_exited: impl FnMut() -> Option<SystemError>) -> Result<(), SystemError> {
        let mut last_error = String::new();
        let outcome = poll_until(NODE_TIMEOUT, || {
            let Err(error) = self.call(&Request::Ping) else { return Some(Ok(())) };
            last_error = error.to_string();
            check_exited().map(Err)
        });
        outcome.unwrap_or(Err(SystemError::DoesNotStart(last_error)))
    }

    /// Starts the node as a background process, and waits until it answers.
    fn start_background_process(&self) -> Result<(), SystemError> {
        let mut run = self.command_for_data_dir(["node", "run"])?;
        run.stdin(Stdio::null()).stdout(Stdio::null()).stderr(File::create(self.home.join(LOG_FILE))?);
        let mut node = detach(&mut run).spawn().map_err(step("cannot start the node"))?;
        fs::write(self.home.join(PID_FILE), node.id().to_string())?;
        let last_log_line = || fs::read_to_string(self.home.join(LOG_FILE)).ok()?.lines().last().map(String::from);
        self.wait_for_answer(|| {
            let exit = node.try_wait().ok()??;
            Some(SystemError::DoesNotStart(last_log_line().unwrap_or_else(|| exit.to_string())))
        })
    }

    /// Stops a node that runs in a container or as a background process, and waits until it has stopped.
    pub(super) fn stop_unless_service(&self) -> Result<(), SystemError> {
        let is_running = || self.is_folder_locked();
        if self.is_in_container() {
            container::stop(&self.data).map_err(step("cannot stop the node"))?;
            let stopped = poll_until(NODE_TIMEOUT, || (!is_running()).then_some(()));
            return stopped.ok_or(SystemError::Process("the container 'node' does not stop its node".into()));
        }
        if !is_running() {
            return Ok(());
        }
        let pid = self.background_pid().ok_or_else(|| SystemError::NodeNotStartedBySetup(self.data.clone()))?;
        os::Termination::ask(pid).map_err(step("cannot stop the node"))?;
        poll_until(NODE_TIMEOUT, || (!is_running()).then_some(())).ok_or(SystemError::DoesNotStop(pid))
    }

    /// Returns the id of the background process, after checking that no other process has reused it since a reboot.
    fn background_pid(&self) -> Option<u32> {
        let pid = fs::read_to_string(self.home.join(PID_FILE)).ok()?.parse().ok()?;
        has_command_line(pid, &format!("node run --data {}", self.data.display())).then_some(pid)
    }
}
