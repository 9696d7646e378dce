//! The part of a join that creates or reconfigures the local node, and starts it.
//!
//! `self.node` is the handle that controls the local node. `node_before` is that node's state before the setup, if the
//! computer had one. A new node is admitted in one of three ways: it founds the cluster, it redeems an invite, or a
//! founder who has lost a node readmits it with the *cluster key*, which administers the cluster.

use std::net::Ipv4Addr;

use potluck_engine::cluster::address::NodeAddress;
use potluck_engine::local::shortcuts;
use potluck_engine::session::Session;
use potluck_node::admin::{NodeInfo, Request, Setting};
use potluck_proto::human::Address;

use super::{Admission, JoinOptions, LocalSetup, NewDisks};
use crate::system::container;
use crate::system::error::SystemError;
use crate::system::host::SetupEvent;

impl LocalSetup<'_> {
    /// Creates the node or updates its settings, and waits until it is running. Returns `None` if no node is wanted.
    pub(crate) fn start_node(&self, options: &JoinOptions) -> Result<Option<NodeInfo>, SystemError> {
        let JoinOptions { space, disks, moves_shards, .. } = options;
        let is_new_node = self.node_before.is_none();
        let moves_shards = self.moves_shards_to(NewDisks { folders: disks, moves_shards: *moves_shards });
        if is_new_node && space.0 == 0 {
            return Ok(None);
        }
        // Without a container of its own, the node would run in the agent's, and face the internet as root, next to the
        // vault's keys. The user can allow that with `--no-service`.
        let would_run_in_agent_container = is_new_node && container::is_for_agent() && !self.node.is_in_container();
        if would_run_in_agent_container && !self.no_service {
            return Err(SystemError::NoContainer);
        }

        let peer_addresses = self.peer_addresses();
        self.node.prepare(disks)?;
        // Check the disks with a dry run first, because the invite works only once.
        self.node.check_disks(disks, moves_shards)?;
        let needs_restart = match &self.node_before {
            Some(node_info) => self.update_settings(node_info, options)?,
            None => {
                self.create_node(options, &peer_addresses)?;
                true
            }
        };
        self.node.add_disks(disks, moves_shards)?;

        let mut node_info = self.node.start(needs_restart, &peer_addresses)?;
        if let Admission::ByClusterKey(readmission) = &self.admission {
            // The cluster key also gives the node the founder's role, so that it can invite others.
            self.node.call(&Request::RestoreClusterKey { key: readmission.key })?;
            node_info = self.node.require_running()?;
        }
        if !is_new_node && !disks.is_empty() {
            self.host.listener.report(SetupEvent::DiskAdded { moves: moves_shards });
        }
        self.warn_about_unreachable_members(&node_info);
        Ok(Some(node_info))
    }

    /// Returns the addresses of other nodes that this one should contact when it starts.
    fn peer_addresses(&self) -> Vec<Address> {
        // `environment.node` is the address of a node that the user has named, if any.
        let mut addresses = Vec::from_iter(self.host.environment.node.iter().flat_map(NodeAddress::hosts).cloned());
        // A member that has lost contact with the others can use the addresses in a new invite.
        if let Some(node_info) = &self.node_before
            && let Admission::Invited(token) = &self.admission
            && node_info.member_counts.is_none_or(|(reachable_count, member_count)| reachable_count < member_count)
        {
            addresses.extend(token.addresses.iter().cloned());
        }
        addresses
    }

    /// Saves the settings of the existing node. Returns whether it must restart to apply them.
    fn update_settings(&self, node_info: &NodeInfo, options: &JoinOptions) -> Result<bool, SystemError> {
        let changes_only_space = options.settings.is_empty() && options.disks.is_empty();
        // Only a running node reports the cluster's members.
        let is_running = node_info.member_counts.is_some();
        if changes_only_space && is_running {
            // A running node can usually change its capacity without a restart.
            let is_applied = node_info.capacity == Some(options.space.0) || self.node.resize(options.space.0)?;
            return Ok(!is_applied);
        }
        self.node.call(&Request::SaveSettings { settings: settings_with_capacity(options) })?;
        Ok(true)
    }

    /// Creates the node, which joins or founds a cluster according to the admission.
    fn create_node(&self, options: &JoinOptions, peer_addresses: &[Address]) -> Result<(), SystemError> {
        let settings = settings_with_capacity(options);
        let request = match &self.admission {
            Admission::Invited(token) => {
                self.host.listener.report(SetupEvent::Joining);
                let addresses = peer_addresses.iter().map(Address::to_string).collect();
                Request::Join { token: token.to_string(), addresses, settings }
            }
            Admission::ByClusterKey(readmission) => Request::Readmit { readmission: readmission.clone(), settings },
            // `AlreadyMember` does not get here, because the wizard gives such a computer no new node.
            Admission::Founding | Admission::AlreadyMember => Request::CreateCluster { settings },
        };
        self.node.call(&request)?;
        Ok(())
    }

    /// Warns if the node reaches no other member, or lacks the majority that is needed to create the vault.
    fn warn_about_unreachable_members(&self, node_info: &NodeInfo) {
        // Both counts include this node.
        let Some((reachable_count, member_count)) = node_info.member_counts else { return };
        let has_majority = 2 * reachable_count > member_count;
        if reachable_count == 1 && member_count > 1 {
            self.host.listener.report(SetupEvent::NodeIsolated { data: self.node.data() });
        } else if !self.vault.is_set_up() && !has_majority {
            let labels = node_info.member_table().map(|table| table.names().labels()).unwrap_or_default();
            let offline_nodes =
                labels.into_iter().filter(|(node, _)| node_info.absent_nodes.contains(&node.to_string()));
            self.host.listener.report(SetupEvent::NoQuorum(offline_nodes.map(|(_, label)| label).collect()));
        }
    }

    /// Adds a node to a computer that is already set up, as the replacement for the member's lost node.
    pub(crate) async fn add_node(&self, options: &JoinOptions) -> Result<Option<NodeInfo>, SystemError> {
        let started = self.start_node(options);
        // An empty data directory would later be mistaken for a node whose disk is missing.
        if started.is_err() && self.node.data().exists() && matches!(self.node.info(), Ok(None)) {
            let erase_data = true;
            self.node.remove(erase_data)?;
        }
        let node_info = started?;
        self.save_loopback_address(&node_info)?;
        let session = self.host.open(&self.vault, &options.passphrase).await?;
        self.announce_replacement(&session).await;
        session.close().await;
        Ok(node_info)
    }

    /// Asks the inviter to assign the vault to the new node instead of the former one, which then counts as lost. Does
    /// nothing without an invite, or if the vault must stay assigned to another node.
    pub(super) async fn announce_replacement(&self, session: &Session) {
        if let Admission::Invited(token) = &self.admission
            && !self.is_additional_node
        {
            let replaced = Box::pin(session.own_node().claim_replacement(self.host.environment, token.clone())).await;
            self.host.listener.report(SetupEvent::NodeReplaced(replaced));
        }
    }

    /// Makes the node advertise `address` to the other members, and restarts it.
    pub(crate) fn advertise(&self, address: &Address) -> Result<NodeInfo, SystemError> {
        self.change_setting(Setting::Advertise, &address.to_string())
    }

    /// Saves one setting of the node, and restarts it.
    pub(crate) fn change_setting(&self, setting: Setting, value: &str) -> Result<NodeInfo, SystemError> {
        self.node.call(&Request::SaveSettings { settings: vec![(setting, value.into())] })?;
        let needs_restart = true;
        self.node.start(needs_restart, &[])
    }

    /// Saves the node's loopback address in the vault, so that local devices reach it even if its other addresses
    /// change.
    pub(super) fn save_loopback_address(&self, node_info: &Option<NodeInfo>) -> Result<(), SystemError> {
        if let Some(NodeInfo { node, listen, .. }) = node_info
            && let Ok(node) = node.parse()
            // A node that listens on all interfaces also listens on loopback.
            && listen.ip().is_unspecified()
            && self.vault.is_set_up()
        {
            let loopback = NodeAddress::from(Address::Numeric((Ipv4Addr::LOCALHOST, listen.port()).into()));
            shortcuts::save_shortcut(&self.vault, &loopback.with_key(node))?;
        }
        Ok(())
    }
}

fn settings_with_capacity(options: &JoinOptions) -> Vec<(Setting, String)> {
    [&options.settings[..], &[(Setting::Capacity, options.space.to_string())]].concat()
}
