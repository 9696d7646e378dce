//! Administrative decisions that need the cluster key: confirming and removing members, delegating the right to invite,
//! and choosing the coding scheme.
//!
//! The web UI calls this. Each decision is sent to the local node, which validates it, just as for `potluck node`.

use potluck_engine::message::Message;
use potluck_node::admin::{About, Decision, Examination, Reply, Request, SchemeChoice};
use potluck_proto::club::Consequences;
use potluck_proto::id::{NodeId, VaultId};
use potluck_proto::member::{MemberTable, Standing};
use potluck_proto::text::phrase;

use crate::system::MachineError;
use crate::system::host::HostContext;
use crate::system::node::{OwnNode, unexpected};

/// Makes decisions through the local node. The node must be running: a stopped one would store the cluster key on disk.
pub(crate) struct ClusterAdmin<'a> {
    node: OwnNode<'a>,
    about: About,
    pub(crate) table: MemberTable,
}

/// A plan to remove nodes and vaults from the cluster.
pub(crate) struct RemovalPlan {
    pub(crate) machines: Vec<NodeId>,
    pub(crate) vaults: Vec<VaultId>,
    /// At least one of the nodes can never rejoin.
    pub(crate) is_final: bool,
    /// False only in a cluster of two, where the surviving node may declare the other one lost without the cluster key.
    pub(crate) needs_key: bool,
    retirements: Vec<Decision>,
}

impl RemovalPlan {
    /// Returns the decisions that carry out the plan. The vaults are ended if `ends_vaults` is set, or if the plan
    /// removes no node.
    pub(crate) fn decisions(&self, ends_vaults: bool) -> Vec<Decision> {
        let mut decisions = self.retirements.clone();
        if ends_vaults || self.machines.is_empty() {
            decisions.extend(self.vaults.iter().copied().map(Decision::End));
        }
        decisions
    }
}

fn refusal(why: &str) -> MachineError {
    MachineError::Refused(Message::plain(why))
}

fn read_key(words: &str) -> Result<[u8; 32], MachineError> {
    phrase::read(words).map(|key| *key).map_err(|why| MachineError::Garbled(Message::plain(why)))
}

impl<'a> ClusterAdmin<'a> {
    /// Connects to the local node. Fails if there is none, or if it is not running.
    pub(crate) fn find(host: HostContext<'a>) -> Result<Self, MachineError> {
        let node = OwnNode::find(host, None)?;
        let about = node.running()?;
        Ok(Self { table: about.known_members().ok_or(MachineError::NoNode)?, node, about })
    }

    /// Returns whether the node lacks the cluster key, so that the user has to type it.
    pub(crate) fn lacks_key(&self) -> bool {
        !self.about.governs
    }

    /// Returns the nodes with these short ids, except for evicted ones. Lost nodes are included, as they may return.
    pub(crate) fn machines(&self, ids: &[String]) -> Vec<NodeId> {
        let is_selected =
            |node: &NodeId| ids.contains(&node.short()) && self.table.standing(node) != Some(Standing::Evicted);
        self.table.names().labels().into_keys().filter(is_selected).collect()
    }

    /// Plans the removal of the nodes and vaults with these ids. The caller's `own` vault is never included.
    ///
    /// An offline node is only declared lost and may rejoin, unless it was reported stolen or `for_good` is set. Any
    /// other node is evicted.
    pub(crate) fn removal(
        &self,
        machines: &[String],
        vaults: &[String],
        own: VaultId,
        for_good: bool,
    ) -> Result<RemovalPlan, MachineError> {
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

        let is_offline = |node: &NodeId| about.absent.contains(&node.to_string());
        let is_final = for_good || !machines.iter().all(is_offline);
        let has_partner = about.node.parse().is_ok_and(|own| table.partner(own).is_some());
        let needs_key = is_final || !vaults.is_empty() || !has_partner;
        let may_return =
            |node: &NodeId| !needs_key || (!for_good && is_offline(node) && !table.losses().is_stolen(node));
        let retire = |node: &NodeId| if may_return(node) { Decision::Lost(*node) } else { Decision::Evict(*node) };
        Ok(RemovalPlan { retirements: machines.iter().map(retire).collect(), machines, vaults, is_final, needs_key })
    }

    /// Returns the schemes that the cluster can choose from, starting with the current one.
    pub(crate) fn choices(&self) -> Result<Vec<SchemeChoice>, MachineError> {
        let Reply::Choices(choices) = self.node.call(&Request::Choices)? else { return unexpected() };
        Ok(choices)
    }

    /// Returns the consequences of `decisions` without applying them.
    pub(crate) fn preview(&self, decisions: Vec<Decision>) -> Result<Consequences, MachineError> {
        let Reply::Foreseen(consequences) = self.node.call(&Request::Foresee { decisions })? else {
            return unexpected();
        };
        Ok(consequences)
    }

    /// Applies `decisions`. If the cluster key's `words` are given, they must be correct. The node does not keep them.
    pub(crate) fn apply(&self, decisions: Vec<Decision>, words: Option<&str>) -> Result<(), MachineError> {
        self.node.call(&Request::Decide { decisions, key: words.map(read_key).transpose()? }).map(drop)
    }

    /// Uses the cluster key's `words` to give the local node the founder's role.
    pub(crate) fn take_over(&self, words: &str) -> Result<(), MachineError> {
        self.node.call(&Request::TakeOver { key: read_key(words)? }).map(drop)
    }

    /// Tests whether and how other nodes can reach the local node.
    pub(crate) fn examine(&self) -> Result<Examination, MachineError> {
        let Reply::Examined(found) = self.node.call(&Request::Examine)? else { return unexpected() };
        Ok(found)
    }
}
