//! Creates, lists and cancels invites, for `potluck invite` and the web UI. One token admits both a node and a vault.
//!
//! A *zone* is a failure domain. A member's nodes share one zone, which is named after the member.

use potluck_node::admin;
use potluck_node::admin::{CreatedInvite, InviteTerms, JoinForecast, NodeInfo, OpenInvite, Reply, Request};
use potluck_proto::id::NodeId;
use potluck_proto::text::{same_name, strip_blanks_and_quotes};

use crate::system::SystemError;
use crate::system::node::{LocalNode, unexpected_reply};

/// Issues invites through the local node, which must be running.
pub(crate) struct Inviter<'a> {
    node: &'a LocalNode<'a>,
    /// The node's state, with its member table.
    node_info: NodeInfo,
}

/// A member node that is currently offline.
pub(crate) struct OfflineNode {
    pub(crate) node: NodeId,
    /// The node's name and short id, as users see it.
    pub(crate) label: String,
}

impl<'a> Inviter<'a> {
    pub(crate) fn of(node: &'a LocalNode<'a>) -> Result<Self, SystemError> {
        Ok(Self { node, node_info: node.require_running()? })
    }

    /// Returns the stored spelling of the existing member with this name, if any. An invite under that name would add
    /// to this member's nodes and share.
    ///
    /// Somebody counts as a member by owning a node, or a vault that the founder has not ended.
    pub(crate) fn member_named(&self, name: &str) -> Option<String> {
        let table = self.node_info.member_table()?;
        let zone = table.admin_records().zone_of(strip_blanks_and_quotes(name));
        let vaults = table.vaults().map(|cert| cert.vault()).filter(|vault| !table.vault_states().has_ended(vault));
        let mut member_vaults =
            vaults.filter(|vault| table.admin_records().owner(vault).is_some_and(|owner| same_name(&owner.zone, zone)));
        let has_node = || table.members().any(|record| record.cert.zone() == zone);
        match member_vaults.next() {
            Some(vault) => table.admin_records().owner_name(&vault).map(String::from),
            None => has_node().then(|| zone.into()),
        }
    }

    /// Returns the offline nodes that have this name, or whose owner has it. The invite may be meant to replace one.
    pub(crate) fn offline_nodes_named(&self, name: &str) -> Vec<OfflineNode> {
        let Some(table) = self.node_info.member_table() else { return Vec::new() };
        let mut labels = table.names().labels();
        labels.retain(|node, _| {
            let owner_name = table.record(node).map(|record| record.cert.zone());
            let mut names = owner_name.into_iter().chain(table.names().name(node));
            names.any(|known| same_name(known, name)) && self.node_info.absent_nodes.contains(&node.to_string())
        });
        labels.into_iter().map(|(node, label)| OfflineNode { node, label }).collect()
    }

    /// Finds the node to replace, by its name or by a prefix of its id.
    pub(crate) fn find_absent(&self, typed: &str) -> Result<NodeId, SystemError> {
        let table = self.node_info.member_table().ok_or(SystemError::NoNode)?;
        let is_up = |node: &NodeId| !self.node_info.absent_nodes.contains(&node.to_string());
        admin::find_absent_node(&table, typed, is_up).map_err(SystemError::Process)
    }

    /// Returns how the cluster would change if a node joined on these terms.
    pub(crate) fn preview(&self, terms: &InviteTerms) -> Result<JoinForecast, SystemError> {
        let request = Request::PreviewJoin { name: terms.name.clone(), replaces: terms.replaces };
        let Reply::JoinPreview(forecast) = self.node.call(&request)? else { return unexpected_reply() };
        Ok(forecast)
    }

    /// Creates the invite.
    pub(crate) fn create(&self, terms: &InviteTerms) -> Result<CreatedInvite, SystemError> {
        self.node.invite(terms.clone())
    }

    /// Returns the unused invites. If `cancel` holds a name or an id, cancels the matching invites and returns only
    /// those.
    pub(crate) fn list_or_cancel(&self, cancel: Option<String>) -> Result<Vec<OpenInvite>, SystemError> {
        let Reply::Invites(open) = self.node.call(&Request::ListOrCancelInvites { cancel })? else {
            return unexpected_reply();
        };
        Ok(open)
    }
}
