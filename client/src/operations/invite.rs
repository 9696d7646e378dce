//! Invites a friend, with one token for a machine and its backups.

use potluck_node::admin;
use potluck_node::admin::{About, InviteTerms, Invited, JoinForecast, OpenInvite, Reply, Request};
use potluck_proto::id::NodeId;
use potluck_proto::text::{bare, same_name};

use crate::system::MachineError;
use crate::system::node::{OwnNode, unexpected};

/// This machine's running node, as one that invites.
pub(crate) struct Inviter<'a> {
    node: &'a OwnNode<'a>,
    about: About,
}

/// A machine that is off.
pub(crate) struct AbsentMachine {
    pub(crate) node: NodeId,
    pub(crate) label: String,
}

impl<'a> Inviter<'a> {
    pub(crate) fn of(node: &'a OwnNode<'a>) -> Result<Self, MachineError> {
        Ok(Self { node, about: node.running()? })
    }

    /// The member who has this name already. An invite under it adds to that member's machines, and to that share.
    pub(crate) fn member_named(&self, name: &str) -> Option<String> {
        let table = self.about.known_members()?;
        let zone = table.zone_of(bare(name));
        let vaults = table.vaults().map(|cert| cert.vault()).filter(|vault| !table.ends(vault));
        let mut own_vaults =
            vaults.filter(|vault| table.owner(vault).is_some_and(|owner| same_name(&owner.zone, zone)));
        let has_node = || table.members().any(|record| record.cert.zone() == zone);
        match own_vaults.next() {
            Some(vault) => table.owner_name(&vault).map(String::from),
            None => has_node().then(|| zone.into()),
        }
    }

    /// The absent machines that have this name, or whose owner has. The new one may be meant to replace one of them.
    pub(crate) fn absent_namesakes(&self, name: &str) -> Vec<AbsentMachine> {
        let Some(table) = self.about.known_members() else { return Vec::new() };
        let mut labels = table.labels();
        labels.retain(|node, _| {
            let mut names = table.record(node).map(|record| record.cert.zone()).into_iter().chain(table.name(node));
            names.any(|known| same_name(known, name)) && self.about.absent.contains(&node.to_string())
        });
        labels.into_iter().map(|(node, label)| AbsentMachine { node, label }).collect()
    }

    /// The machine with this name, or with these first digits of its id.
    pub(crate) fn find(&self, typed: &str) -> Result<NodeId, MachineError> {
        let table = self.about.known_members().ok_or(MachineError::NoNode)?;
        admin::find_machine(&table, typed).map_err(MachineError::Process)
    }

    pub(crate) fn preview(&self, terms: &InviteTerms) -> Result<JoinForecast, MachineError> {
        let request = Request::ForeseeJoin { name: terms.name.clone(), replaces: terms.replaces };
        let Reply::JoinForeseen(forecast) = self.node.call(&request)? else { return unexpected() };
        Ok(forecast)
    }

    pub(crate) fn apply(&self, terms: &InviteTerms) -> Result<Invited, MachineError> {
        self.node.invite(terms.clone())
    }

    /// The open invites. With a name or an id to `cancel`, it cancels those that fit, and returns them.
    pub(crate) fn open(&self, cancel: Option<String>) -> Result<Vec<OpenInvite>, MachineError> {
        let Reply::Invites(open) = self.node.call(&Request::Invites { cancel })? else { return unexpected() };
        Ok(open)
    }
}
