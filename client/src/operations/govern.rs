//! What the cluster's key decides: who is confirmed, who goes, who invites, and how safe the data is.
//!
//! The running node has the last word on each decision. `potluck node` sends it the same ones.

use potluck_engine::message::Message;
use potluck_node::admin::{About, Decision, Examination, Reply, Request, SchemeChoice};
use potluck_proto::club::Consequences;
use potluck_proto::id::{NodeId, VaultId};
use potluck_proto::member::{MemberTable, Standing};
use potluck_proto::text::phrase;

use crate::system::MachineError;
use crate::system::host::Host;
use crate::system::node::{OwnNode, unexpected};

/// This machine's node. It must run, as a stopped one would keep the cluster's key on its disk.
pub(crate) struct Governor<'a> {
    node: OwnNode<'a>,
    about: About,
    pub(crate) table: MemberTable,
}

/// Machines and backups that the cluster is to go on without.
pub(crate) struct Removal {
    pub(crate) machines: Vec<NodeId>,
    pub(crate) vaults: Vec<VaultId>,
    /// One of the machines can never come back.
    pub(crate) is_final: bool,
    /// The survivor of two needs no key to go on without the other machine.
    pub(crate) needs_key: bool,
    retirements: Vec<Decision>,
}

impl Removal {
    /// The backups end too if they are all that goes, or if that `is_asked_for`.
    pub(crate) fn decisions(&self, is_asked_for: bool) -> Vec<Decision> {
        let ended = self.vaults.iter().filter(|_| is_asked_for || self.machines.is_empty());
        self.retirements.iter().copied().chain(ended.copied().map(Decision::End)).collect()
    }
}

fn refusal(why: &str) -> MachineError {
    MachineError::Refused(Message::plain(why))
}

fn read_key(words: &str) -> Result<[u8; 32], MachineError> {
    phrase::read(words).map(|key| *key).map_err(|why| MachineError::Garbled(Message::plain(why)))
}

impl<'a> Governor<'a> {
    pub(crate) fn find(host: Host<'a>) -> Result<Self, MachineError> {
        let node = OwnNode::find(host, None)?;
        let about = node.running()?;
        Ok(Self { table: about.known_members().ok_or(MachineError::NoNode)?, node, about })
    }

    /// Whether the cluster's key is only on paper, or on another machine.
    pub(crate) fn lacks_key(&self) -> bool {
        !self.about.governs
    }

    /// The machines with these short ids, unless they are evicted. One that counts as lost may still come back.
    pub(crate) fn machines(&self, ids: &[String]) -> Vec<NodeId> {
        let is_meant =
            |node: &NodeId| ids.contains(&node.short()) && self.table.standing(node) != Some(Standing::Evicted);
        self.table.labels().into_keys().filter(is_meant).collect()
    }

    /// Plans to go on without these machines and vaults, which are named by their ids. The `own` vault never ends so.
    /// A machine that is off may come back, unless it is reported stolen or goes `for_good`.
    pub(crate) fn removal(
        &self,
        machines: &[String],
        vaults: &[String],
        own: VaultId,
        for_good: bool,
    ) -> Result<Removal, MachineError> {
        let Self { about, table, .. } = self;
        let mut machines = self.machines(machines);
        machines.retain(|node| for_good || table.standing(node) == Some(Standing::Member));
        let others = table.vaults().map(|cert| cert.vault()).filter(|vault| *vault != own);
        let vaults =
            Vec::from_iter(others.filter(|id| vaults.contains(&id.short()) || vaults.contains(&id.to_string())));
        if machines.is_empty() && vaults.is_empty() {
            return Err(refusal("the club has gone on without them already"));
        }
        if machines.iter().any(|node| node.to_string() == about.node) {
            return Err(refusal("that is this machine"));
        }
        let is_off = |node: &NodeId| about.absent.contains(&node.to_string());
        let is_final = for_good || !machines.iter().all(is_off);
        let has_partner = about.node.parse().is_ok_and(|own| table.partner(own).is_some());
        let needs_key = is_final || !vaults.is_empty() || !has_partner;
        let may_return = |node: &NodeId| !needs_key || (!for_good && is_off(node) && !table.is_stolen(node));
        let retire = |node: &NodeId| if may_return(node) { Decision::Lost(*node) } else { Decision::Evict(*node) };
        Ok(Removal { retirements: machines.iter().map(retire).collect(), machines, vaults, is_final, needs_key })
    }

    /// The schemes that the cluster can choose, its present one first.
    pub(crate) fn choices(&self) -> Result<Vec<SchemeChoice>, MachineError> {
        let Reply::Choices(choices) = self.node.call(&Request::Choices)? else { return unexpected() };
        Ok(choices)
    }

    pub(crate) fn preview(&self, decisions: Vec<Decision>) -> Result<Consequences, MachineError> {
        let Reply::Foreseen(foreseen) = self.node.call(&Request::Foresee { decisions })? else { return unexpected() };
        Ok(foreseen)
    }

    /// With the `words` of the cluster's key, it fails unless they are right. This machine gains no role by them.
    pub(crate) fn apply(&self, decisions: Vec<Decision>, words: Option<&str>) -> Result<(), MachineError> {
        self.node.call(&Request::Decide { decisions, key: words.map(read_key).transpose()? }).map(drop)
    }

    /// Gives this machine the founder's role.
    pub(crate) fn take_over(&self, words: &str) -> Result<(), MachineError> {
        self.node.call(&Request::TakeOver { key: read_key(words)? }).map(drop)
    }

    /// Tests how the others reach this machine.
    pub(crate) fn examine(&self) -> Result<Examination, MachineError> {
        let Reply::Examined(found) = self.node.call(&Request::Examine)? else { return unexpected() };
        Ok(found)
    }
}
