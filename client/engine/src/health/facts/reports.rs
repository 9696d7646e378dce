//! Collects the status replies of all nodes, and derives from them the *verdict* on whether the data is safe, the free
//! capacity, the durability, and each member's *share* (how much they may store). Both `potluck status` and `potluck
//! cluster status` are based on this.

use std::collections::BTreeMap;

use potluck_proto::capacity::cluster::CapacityModel;
use potluck_proto::capacity::planner::{DurabilityEstimate, FreeCapacity, SchemePlanner};
use potluck_proto::capacity::shares::Shares;
use potluck_proto::human::Address;
use potluck_proto::id::{ClusterId, NodeId};
use potluck_proto::member::{AgedNodes, MemberTable};
use potluck_proto::placement::ring::Ring;
use potluck_proto::stripe::Scheme;
use potluck_proto::verdict::{ClusterOverview, MemberState, MemberSummary, MemberVerdict, MissingQuorum, Verdict};
use potluck_proto::wire::StatusReply;

use crate::cluster::NodeStatus;
use crate::session::{Session, SessionError};
use crate::tasks::{Observer, waiting};

/// The nodes' status replies, and the figures that are derived from them.
pub struct NodeReports {
    /// The cluster's ID.
    pub cluster: ClusterId,
    /// The verdict, and the figures behind it.
    pub overview: ClusterOverview,
    /// The current and former nodes, sorted by zone and ID.
    pub nodes: Vec<NodeStatus>,
    /// The scheme for new data. Without a vault, it is the cluster's scheme.
    pub scheme: Scheme,
    /// There are so few zones that one zone may hold more shards of a stripe than the scheme can lose.
    pub few_zones: bool,
    /// The availability and durability of the vault's least protected data or, without a vault, of new data.
    pub odds: DurabilityEstimate,
    /// The publicly reachable nodes, each with its best address.
    pub public_nodes: Vec<(NodeId, Address)>,
    /// The nodes that may invite.
    pub inviters: Vec<NodeId>,
    /// The space that each member contributes and uses.
    pub shares: Shares,
    /// The weakest scheme of the vault's data, as far as this device knows it.
    pub(in crate::health) weakest: Scheme,
    /// The verdict on this vault alone.
    pub(super) own: Option<Verdict>,
    /// The verdict for this member, worded for the terminal and the web UI.
    pub(super) worded: Option<MemberVerdict>,
    /// Set if too few of this vault's head replicas are up to commit a backup.
    pub(crate) missing_quorum: Option<MissingQuorum>,
    /// The free capacity of the nodes.
    pub(crate) room: FreeCapacity,
    /// The model of the cluster that decides the scheme and previews changes.
    pub(super) club: CapacityModel,
    /// The nodes' names for the terminal, and for the web UI.
    labels: BTreeMap<NodeId, String>,
    ui_labels: BTreeMap<NodeId, String>,
}

impl NodeReports {
    /// Evaluates the nodes' replies. `narrowest` is the smallest number of shards in any stripe of the vault.
    #[must_use]
    pub fn new(
        table: &MemberTable,
        ring: &Ring,
        mut nodes: Vec<NodeStatus>,
        scheme: Scheme,
        narrowest: Option<usize>,
    ) -> Self {
        nodes.sort_by(|left, right| (left.record.cert.zone(), left.node).cmp(&(right.record.cert.zone(), right.node)));
        let overview = ClusterOverview::of(table, replies(&nodes), narrowest);
        let few_zones = ring.has_few_zones(scheme);
        let by_node: BTreeMap<_, _> = replies(&nodes).collect();
        let room = FreeCapacity::of(table, scheme, |node| by_node.get(node).copied());
        let odds = SchemePlanner::estimate_for_cluster(table, by_node.values().copied(), scheme);
        let club = CapacityModel::of(table, &AgedNodes::default()).with_status_replies(table, replies(&nodes));
        let shares = shares(table, &club, &nodes).without_departed(table, None);
        let inviters = club.inviters().collect();
        let public_nodes = table.routes().public_addresses();
        Self {
            cluster: table.cluster(),
            shares,
            public_nodes,
            inviters,
            overview,
            nodes,
            scheme,
            few_zones,
            odds,
            weakest: scheme,
            own: None,
            worded: None,
            missing_quorum: None,
            room,
            club,
            ui_labels: table
                .names()
                .labels()
                .into_keys()
                .map(|node| (node, table.names().plain_label(&node)))
                .collect(),
            labels: table.names().labels(),
        }
    }

    /// Queries all nodes through a vault's session, and adds the figures for that vault.
    pub async fn query(observer: &dyn Observer, session: &Session) -> Result<Self, SessionError> {
        let view = session.cluster().refresh().await?;
        let nodes = waiting(observer, "the nodes' reports", session.cluster().reports().status_for_verdict()).await;
        let mut reports =
            Self::new(&view.table, &view.ring, nodes, session.scheme(), Some(session.scheme_choice().fewest_shards()));

        // Rebuild the model from the session's, because that knows which nodes this device has vetted (known for 30
        // days).
        reports.club = CapacityModel::clone(&session.cluster().members().cluster_plan())
            .with_status_replies(&view.table, reports.replies());
        reports.shares =
            shares(&view.table, &reports.club, &reports.nodes).without_departed(&view.table, Some(session.vault_id()));
        reports.own = ClusterOverview::for_owner(
            &view.table,
            reports.replies(),
            Some(session.scheme_choice().fewest_shards()),
            session.vault_id(),
        );
        reports.worded = Some(MemberVerdict::of(
            &view.table,
            reports.replies(),
            Some(session.scheme_choice().fewest_shards()),
            session.vault_id(),
        ));
        let replicas = view.ring.head_replicas(&session.vault_id());
        reports.missing_quorum =
            MissingQuorum::among(&replicas, |replica| reports.replies().any(|(node, _)| node == *replica));

        // Report the worse of the figures for new data and for the weakest old data.
        reports.weakest = session.scheme_choice().weakest_known();
        let weakest_odds = SchemePlanner::estimate_for_cluster(
            &view.table,
            reports.replies().map(|(_, reply)| reply),
            reports.weakest,
        );
        reports.odds.readable = reports.odds.readable.min(weakest_odds.readable);
        reports.odds.yearly_loss = reports.odds.yearly_loss.max(weakest_odds.yearly_loss);
        reports.odds.rebuild_ms = reports.odds.rebuild_ms.max(weakest_odds.rebuild_ms);
        reports.odds.replacement_ms = reports.odds.replacement_ms.max(weakest_odds.replacement_ms);
        Ok(reports)
    }

    /// Returns the replies of the nodes that answered.
    pub fn replies(&self) -> impl Iterator<Item = (NodeId, &StatusReply)> {
        replies(&self.nodes)
    }

    pub(in crate::health) fn cluster_scheme(&self) -> Scheme {
        self.club.scheme()
    }

    /// Returns the sum of one figure over all replies.
    pub fn sum(&self, figure: fn(&StatusReply) -> u64) -> u64 {
        self.replies().map(|(_, status)| figure(status)).fold(0, u64::saturating_add)
    }

    /// Returns the overview's entry for a node, unless the node has left or was evicted.
    pub fn member(&self, node: NodeId) -> Option<&MemberSummary> {
        self.overview.members.iter().find(|member| member.id == node)
    }

    /// Returns a node's name for the terminal.
    pub fn label(&self, node: NodeId) -> String {
        self.labels.get(&node).cloned().unwrap_or_else(|| node.short())
    }

    /// Returns a node's name for the web UI.
    pub(in crate::health) fn ui_label(&self, node: NodeId) -> String {
        self.ui_labels.get(&node).map_or("a machine", String::as_str).into()
    }

    /// Estimates how many more bytes of files the nodes can store.
    #[must_use]
    pub fn room(&self) -> u64 {
        self.room.bytes
    }

    /// Returns a sentence about the nodes that limit the free capacity, if any do.
    #[must_use]
    pub fn room_limit(&self) -> Option<&str> {
        self.room.limit.as_deref()
    }

    /// Returns the number of nodes in each state.
    pub fn machines(&self) -> impl Iterator<Item = (&'static str, usize)> {
        let states = [
            MemberState::Up,
            MemberState::Full,
            MemberState::Leaving,
            MemberState::Away,
            MemberState::Excluded,
            MemberState::Lost,
        ]
        .into_iter();
        states.map(|state| (state.name(), self.overview.members.iter().filter(|member| member.state == state).count()))
    }
}

fn replies(nodes: &[NodeStatus]) -> impl Iterator<Item = (NodeId, &StatusReply)> {
    nodes.iter().filter_map(|node| Some((node.node, node.reply()?)))
}

/// Computes the members' shares from the usage reports in the nodes' replies.
fn shares(table: &MemberTable, club: &CapacityModel, nodes: &[NodeStatus]) -> Shares {
    let books = replies(nodes).filter_map(|(node, status)| Some((node, status.usage_report.as_ref()?)));
    Shares::of(table, &club.disks(), books)
}
