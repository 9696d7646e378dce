//! Gets the members' reports for the status commands: as a vault's device, or through the node on this machine.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use clap::Args;
use potluck_proto::id::{ClusterId, NodeId};
use potluck_proto::member::MemberTable;
use potluck_proto::ring::Ring;
use potluck_proto::stripe::Scheme;
use potluck_proto::text::bare;
use potluck_proto::verdict::{Member, Overview};
use potluck_proto::wire::StatusReply;

use super::context::Context;
use super::failure::{Missing, Usage};
use super::meter::waiting;
use super::options::Options;
use super::screen::Screen;
use super::verdict;
use crate::cluster::NodeStatus;
use crate::session::home::expanded;
use crate::session::{HomeError, Session, SessionError};

#[cfg(feature = "embedded")]
mod node;

/// The data folder of the systemd service.
pub(super) const SERVICE_DATA: &str = "/var/lib/potluck";

#[derive(Debug, Args)]
#[command(after_help = verdict::EXIT_CODES)]
pub(super) struct StatusOptions {
    /// Ask the running node with this data folder, and use no vault. Default on a machine without a vault:
    /// POTLUCK_DATA, or /var/lib/potluck
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    #[command(flatten)]
    pub(super) options: Options,
}

impl StatusOptions {
    /// The folder of the node to ask. `None` means that a vault asks.
    pub(super) fn node_folder(&self, context: &Context<'_>) -> anyhow::Result<Option<PathBuf>> {
        let Options { vault, home, node, .. } = &context.options;
        let means_a_vault = vault.is_some() || home.is_some() || node.is_some();
        if let Some(data) = &self.data {
            let clash = "--data asks the node on this machine, and uses no vault: leave out --vault, --home and --node";
            return if means_a_vault { Err(Usage(clash.into()).into()) } else { Ok(Some(expanded(data.clone()))) };
        }
        let Err(none @ SessionError::Home(HomeError::NoVault(_))) = context.folder() else { return Ok(None) };
        if means_a_vault || context.vault_name().is_some() || !cfg!(feature = "embedded") {
            return Err(none.into());
        }
        match std::env::var_os("POTLUCK_DATA").filter(|data| !bare(&data.to_string_lossy()).is_empty()) {
            Some(data) => Ok(Some(expanded(data.into()))),
            None if Path::new(SERVICE_DATA).is_dir() => Ok(Some(SERVICE_DATA.into())),
            None => Err(Missing(format!("{none}. If a node runs here, name its folder with --data DIR")).into()),
        }
    }
}

/// What the members report, and the verdict on it.
pub(super) struct Reports {
    pub(super) cluster: ClusterId,
    pub(super) overview: Overview,
    /// Members and former members, by zone and id.
    pub(super) nodes: Vec<NodeStatus>,
    /// How new data is coded. Without a vault it is the default for the cluster's size.
    pub(super) scheme: Scheme,
    /// One zone may hold more of a stripe than the scheme allows.
    pub(super) few_zones: bool,
    labels: BTreeMap<NodeId, String>,
}

impl Reports {
    fn new(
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

    pub(super) async fn through_vault(screen: &Screen, session: &Session) -> Result<Self, SessionError> {
        let view = session.cluster().refresh().await?;
        let nodes = waiting(screen, "the nodes' reports", session.cluster().status_for_verdict()).await;
        Ok(Self::new(&view.table, &view.ring, nodes, session.scheme(), Some(session.fewest_shards())))
    }

    #[cfg(not(feature = "embedded"))]
    pub(super) fn through_node(_: &Screen, _: &Path) -> impl Future<Output = anyhow::Result<Self>> {
        std::future::ready(Err(Usage("this program was built without the node, so --data does not work".into()).into()))
    }

    /// The members that answered.
    pub(super) fn replies(&self) -> impl Iterator<Item = (NodeId, &StatusReply)> {
        replies(&self.nodes)
    }

    /// The sum of one figure over all replies.
    pub(super) fn sum(&self, figure: fn(&StatusReply) -> u64) -> u64 {
        self.replies().map(|(_, status)| figure(status)).fold(0, u64::saturating_add)
    }

    /// The overview's entry for a node, unless it has left or was evicted.
    pub(super) fn member(&self, node: NodeId) -> Option<&Member> {
        self.overview.members.iter().find(|member| member.id == node)
    }

    /// What a sentence calls a node.
    pub(super) fn label(&self, node: NodeId) -> String {
        self.labels.get(&node).cloned().unwrap_or_else(|| node.short())
    }
}

fn replies(nodes: &[NodeStatus]) -> impl Iterator<Item = (NodeId, &StatusReply)> {
    nodes.iter().filter_map(|node| Some((node.node, node.reply()?)))
}
