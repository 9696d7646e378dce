//! What the members of a cluster report, and the verdict on it.

use std::collections::BTreeMap;

use potluck_proto::id::{ClusterId, NodeId};
use potluck_proto::member::MemberTable;
use potluck_proto::ring::Ring;
use potluck_proto::stripe::Scheme;
use potluck_proto::verdict::{Member, Overview, State};
use potluck_proto::wire::StatusReply;

use crate::cluster::NodeStatus;
use crate::session::{Session, SessionError, room_on_nodes};
use crate::tasks::{Observer, waiting};

/// What the members report, and the verdict on it.
pub struct Reports {
    /// The cluster.
    pub cluster: ClusterId,
    /// The verdict, and the figures behind it.
    pub overview: Overview,
    /// Members and former members, by zone and id.
    pub nodes: Vec<NodeStatus>,
    /// How new data is coded. Without a vault it is the default for the cluster's size.
    pub scheme: Scheme,
    /// One zone may hold more of a stripe than the scheme allows.
    pub few_zones: bool,
    labels: BTreeMap<NodeId, String>,
}

impl Reports {
    /// Judges these replies. `narrowest` is the fewest shards of any stripe of the asking vault.
    #[must_use]
    pub fn new(
        table: &MemberTable,
        ring: &Ring,
        mut nodes: Vec<NodeStatus>,
        scheme: Scheme,
        narrowest: Option<usize>,
    ) -> Self {
        nodes.sort_by(|left, right| (left.record.cert.zone(), left.node).cmp(&(right.record.cert.zone(), right.node)));
        let overview = Overview::of(table, replies(&nodes), narrowest);
        let few_zones = ring.has_few_zones(scheme);
        Self { cluster: table.cluster(), overview, nodes, scheme, few_zones, labels: table.labels() }
    }

    /// Asks all members, as a device of a vault.
    pub async fn through_vault(observer: &dyn Observer, session: &Session) -> Result<Self, SessionError> {
        let view = session.cluster().refresh().await?;
        let nodes = waiting(observer, "the nodes' reports", session.cluster().status_for_verdict()).await;
        Ok(Self::new(&view.table, &view.ring, nodes, session.scheme(), Some(session.fewest_shards())))
    }

    /// The members that answered.
    pub fn replies(&self) -> impl Iterator<Item = (NodeId, &StatusReply)> {
        replies(&self.nodes)
    }

    /// The sum of one figure over all replies.
    pub fn sum(&self, figure: fn(&StatusReply) -> u64) -> u64 {
        self.replies().map(|(_, status)| figure(status)).fold(0, u64::saturating_add)
    }

    /// The overview's entry for a node, unless it has left or was evicted.
    pub fn member(&self, node: NodeId) -> Option<&Member> {
        self.overview.members.iter().find(|member| member.id == node)
    }

    /// What a sentence calls a node.
    pub fn label(&self, node: NodeId) -> String {
        self.labels.get(&node).cloned().unwrap_or_else(|| node.short())
    }

    /// About how many bytes of files the nodes can still take.
    #[must_use]
    pub fn room(&self) -> u64 {
        room_on_nodes(&self.nodes, self.scheme)
    }

    /// How many machines are in each state.
    pub fn machines(&self) -> impl Iterator<Item = (&'static str, usize)> {
        let states = [State::Up, State::Full, State::Leaving, State::Away, State::Excluded, State::Lost].into_iter();
        states.map(|state| (state.name(), self.overview.members.iter().filter(|member| member.state == state).count()))
    }
}

fn replies(nodes: &[NodeStatus]) -> impl Iterator<Item = (NodeId, &StatusReply)> {
    nodes.iter().filter_map(|node| Some((node.node, node.reply()?)))
}
