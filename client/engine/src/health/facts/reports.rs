//! What the members of a cluster report, and the verdict on it.

use std::collections::BTreeMap;

use potluck_proto::club::Club;
use potluck_proto::human::Address;
use potluck_proto::id::{ClusterId, NodeId};
use potluck_proto::member::{Aged, MemberTable};
use potluck_proto::planner::{Odds, Planner, Room};
use potluck_proto::ring::Ring;
use potluck_proto::shares::Shares;
use potluck_proto::stripe::Scheme;
use potluck_proto::verdict::{Member, MemberVerdict, MissingQuorum, Overview, State, Verdict};
use potluck_proto::wire::StatusReply;

use crate::cluster::NodeStatus;
use crate::session::{Session, SessionError};
use crate::tasks::{Observer, waiting};

/// What the members report, and the verdict on it.
pub struct Reports {
    /// The cluster.
    pub cluster: ClusterId,
    /// The verdict, and the figures behind it.
    pub overview: Overview,
    /// Members and former members, by zone and id.
    pub nodes: Vec<NodeStatus>,
    /// How new data is coded. Without a vault it is the cluster's scheme.
    pub scheme: Scheme,
    /// One zone may hold more of a stripe than the scheme allows.
    pub few_zones: bool,
    /// The prospects of the vault's weakest data, as far as this device knows it. Without a vault, of new data.
    pub odds: Odds,
    /// The members that anybody can dial, each with its best address.
    pub open: Vec<(NodeId, Address)>,
    /// The members that may invite.
    pub inviters: Vec<NodeId>,
    /// What the members give and take.
    pub shares: Shares,
    /// The weakest scheme of the vault's data, as far as this device knows it.
    pub(in crate::health) weakest: Scheme,
    /// The verdict on the asking vault by itself.
    pub(super) own: Option<Verdict>,
    /// The asking member's verdict in its parts.
    pub(super) worded: Option<MemberVerdict>,
    /// Too few machines answer for the asking vault to save a backup.
    pub missing_quorum: Option<MissingQuorum>,
    pub(crate) room: Room,
    pub(super) club: Club,
    labels: BTreeMap<NodeId, String>,
    plain_labels: BTreeMap<NodeId, String>,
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
        let heard: BTreeMap<_, _> = replies(&nodes).collect();
        let room = Room::of(table, scheme, |node| heard.get(node).copied());
        let odds = Planner::odds_in(table, heard.values().copied(), scheme);
        let club = Club::of(table, &Aged::default()).with_reports(table, replies(&nodes));
        let shares = shares(table, &club, &nodes).without_departed(table, None);
        let inviters = club.inviters().collect();
        let open = table.routes().open_doors();
        Self {
            cluster: table.cluster(),
            shares,
            open,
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
            plain_labels: table
                .names()
                .labels()
                .into_keys()
                .map(|node| (node, table.names().plain_label(&node)))
                .collect(),
            labels: table.names().labels(),
        }
    }

    /// Asks all members, as a device of a vault.
    pub async fn through_vault(observer: &dyn Observer, session: &Session) -> Result<Self, SessionError> {
        let view = session.cluster().refresh().await?;
        let nodes = waiting(observer, "the nodes' reports", session.cluster().reports().status_for_verdict()).await;
        let mut reports =
            Self::new(&view.table, &view.ring, nodes, session.scheme(), Some(session.scheme_choice().fewest_shards()));
        // This device knows which machines it has vetted.
        reports.club = Club::clone(&session.cluster().members().club()).with_reports(&view.table, reports.replies());
        reports.shares =
            shares(&view.table, &reports.club, &reports.nodes).without_departed(&view.table, Some(session.vault_id()));
        reports.own = Overview::for_owner(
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
        reports.weakest = session.scheme_choice().weakest_known();
        let older = Planner::odds_in(&view.table, reports.replies().map(|(_, it)| it), reports.weakest);
        reports.odds.readable = reports.odds.readable.min(older.readable);
        reports.odds.yearly_loss = reports.odds.yearly_loss.max(older.yearly_loss);
        reports.odds.rebuild_ms = reports.odds.rebuild_ms.max(older.rebuild_ms);
        reports.odds.replacement_ms = reports.odds.replacement_ms.max(older.replacement_ms);
        Ok(reports)
    }

    /// The members that answered.
    pub fn replies(&self) -> impl Iterator<Item = (NodeId, &StatusReply)> {
        replies(&self.nodes)
    }

    pub(in crate::health) fn club_scheme(&self) -> Scheme {
        self.club.scheme()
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

    /// What the page calls it.
    pub(in crate::health) fn plain_label(&self, node: NodeId) -> String {
        self.plain_labels.get(&node).map_or("a machine", String::as_str).into()
    }

    /// About how many bytes of files the nodes can still take.
    #[must_use]
    pub fn room(&self) -> u64 {
        self.room.bytes
    }

    /// A sentence about the machines that limit the room, if some do.
    #[must_use]
    pub fn room_limit(&self) -> Option<&str> {
        self.room.limit.as_deref()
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

fn shares(table: &MemberTable, club: &Club, nodes: &[NodeStatus]) -> Shares {
    let books = replies(nodes).filter_map(|(node, status)| Some((node, status.books.as_ref()?)));
    Shares::of(table, &club.disks(), books)
}
