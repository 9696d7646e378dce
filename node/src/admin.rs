//! Administration of the node on this machine: creating it, changing its settings, inviting, evicting and leaving.
//!
//! The `potluck node` commands call the submodules directly. The setup wizard and the web UI may lack permission to
//! open the node's data folder, so they send one `Request` as JSON to a privileged process of the same program, which
//! calls `handle`. Most operations then connect to the running node with an `AdminClient`.

pub mod about;
pub mod client;
pub mod config_file;
pub mod disks;
pub mod doctor;
pub mod error;
pub mod invite;
pub mod key;
pub mod leave;
pub mod preview;
mod request;
pub mod selector;
pub mod setup;

use std::path::Path;

use futures_util::future::LocalBoxFuture;
use potluck_proto::capacity::cluster::ChangePreview;
use potluck_proto::human::{Address, NODE_PORT};
use potluck_proto::id::NodeId;
use potluck_proto::member::MemberTable;
use serde::{Deserialize, Serialize};

pub use self::about::{NodeFacts, NodeInfo};
use self::client::AdminClient;
use self::disks::AddOptions;
pub use self::doctor::ReachabilityReport;
pub use self::error::{AdminError, FailureKind, RequestError};
pub use self::invite::{CreatedInvite, OpenInvite};
pub use self::preview::{JoinForecast, SchemeChoice};
pub use self::request::{AsText, ClusterDecision, InviteScope, InviteTerms, Readmission, Request, Setting};
use self::setup::{ConfigUpdate, SettingsParser};
use crate::identity;

/// The successful result of a `Request`. Each request documents the variant that it returns.
#[derive(Serialize, Deserialize)]
#[expect(missing_docs, reason = "the requests describe them")]
pub enum Reply {
    Done,
    Facts(Option<Box<NodeFacts>>),
    /// The new capacity was saved. Unless `is_live`, it takes effect only when the node restarts.
    Resized {
        is_live: bool,
    },
    /// The display name of the member that was found.
    Met(String),
    Examined(ReachabilityReport),
    #[serde(rename = "Foreseen")]
    Preview(ChangePreview),
    #[serde(rename = "JoinForeseen")]
    JoinPreview(JoinForecast),
    Choices(Vec<SchemeChoice>),
    Invited(CreatedInvite),
    Invites(Vec<OpenInvite>),
    /// The 24 words of the cluster key, numbered.
    Key(String),
    /// Why the node could not leave, or `None` if it could.
    Obstacle(Option<String>),
}

/// Resolves a node's name, or a prefix of its id, as a person has typed it.
pub fn find_node(table: &MemberTable, typed: &str) -> Result<NodeId, String> {
    let which = typed.parse::<selector::NodeSelector>().map_err(|why| why.to_string())?;
    which.full_id().map_or_else(|| which.find(table).map_err(|why| why.to_string()), Ok)
}

/// Executes a request on the node whose data folder is `data`. `parse` validates the settings in the request.
#[must_use]
pub fn handle(data: &Path, request: Request, parse: SettingsParser) -> LocalBoxFuture<'_, Result<Reply, RequestError>> {
    Box::pin(async move { execute(data, request, parse).await.map_err(|error| RequestError::from(&error)) })
}

/// Runs `work` with a connection to the running node, and closes the connection even if `work` fails.
async fn with_node<T>(
    data: &Path,
    work: impl AsyncFnOnce(&AdminClient) -> Result<T, AdminError>,
) -> Result<T, AdminError> {
    let operator = AdminClient::connect(data)?;
    let result = work(&operator).await;
    operator.close().await;
    result
}

fn parse_addresses(texts: &[String]) -> Result<Vec<Address>, AdminError> {
    texts.iter().map(|text| Ok(Address::read(text, NODE_PORT)?)).collect()
}

async fn execute(data: &Path, request: Request, parse: SettingsParser) -> Result<Reply, AdminError> {
    let update = |settings: &[(Setting, String)]| ConfigUpdate::parse(data, settings, parse);
    Ok(match request {
        Request::About { wait } => Reply::Facts(about::node_facts(data, wait).await?.map(Box::new)),
        Request::Ping => with_node(data, async |node| node.status().await).await.map(|_| Reply::Done)?,
        Request::Found { settings } => create_node(data, &update(&settings)?, NodeOrigin::NewCluster).await?,
        Request::Join { token, doors, settings } => {
            let origin = NodeOrigin::Invite { token, extra_addresses: parse_addresses(&doors)? };
            create_node(data, &update(&settings)?, origin).await?
        }
        Request::Rejoin { readmission, settings } => {
            create_node(data, &update(&settings)?, NodeOrigin::ClusterKey(readmission)).await?
        }
        Request::Set { settings } => {
            let update = update(&settings)?;
            setup::set(&update.sources, |flag| update.is_explicit(flag))?;
            Reply::Done
        }
        Request::Resize { bytes } => Reply::Resized { is_live: setup::resize(data, bytes, parse).await? },
        Request::AddDisks { disks, moves, dry_run } => {
            if !dry_run {
                identity::read_credentials(data)?;
            }
            disks::add_disks(data, &disks, AddOptions { move_shards: moves, dry_run }).map(|_| Reply::Done)?
        }
        Request::Meet { doors } => Reply::Met(setup::meet(data, &parse_addresses(&doors)?).await?),
        Request::Examine => Reply::Examined(with_node(data, doctor::test_reachability).await?.report),
        Request::PreviewCapacity { bytes } => {
            Reply::Preview(with_node(data, async |node| preview::preview_capacity(node, bytes).await).await?)
        }
        Request::PreviewJoin { name, replaces } => {
            let replaced = replaces.map(|AsText(node)| node);
            Reply::JoinPreview(with_node(data, async |node| preview::preview_join(node, &name, replaced).await).await?)
        }
        Request::PreviewDecisions { decisions } => {
            let changes = Vec::from_iter(decisions.into_iter().filter_map(ClusterDecision::effect));
            let (_, cluster) = with_node(data, preview::cluster_model).await?;
            Reply::Preview(cluster.preview(&changes))
        }
        Request::Choices => Reply::Choices(with_node(data, preview::scheme_choices).await?),
        Request::Decide { decisions, key } => with_node(data, async |node| decide(node, &decisions, key).await).await?,
        Request::Invite(terms) => {
            Reply::Invited(with_node(data, async |node| invite::create(node, &terms).await).await?)
        }
        Request::Invites { cancel } => {
            Reply::Invites(with_node(data, async |node| invite::list_or_cancel(node, cancel.as_deref()).await).await?)
        }
        Request::ShowKey => Reply::Key(key::recovery_phrase(&key::read_from_disk(data)?)?),
        Request::LockKey { key } => key::lock(data, key).await.map(|()| Reply::Done)?,
        Request::TakeOver { key } => key::restore(data, key).await.map(|_| Reply::Done)?,
        Request::CheckLeave => Reply::Obstacle(with_node(data, leave::obstacle).await?),
        Request::Leave => with_node(data, leave_and_wait).await?,
        Request::CancelLeave => with_node(data, leave::cancel).await.map(|()| Reply::Done)?,
    })
}

/// How a new node gets its member certificate.
enum NodeOrigin {
    NewCluster,
    /// It redeems an invite. The inviter is also looked for at `extra_addresses`.
    Invite {
        token: String,
        extra_addresses: Vec<Address>,
    },
    /// It signs its own certificate with the key of an existing cluster.
    ClusterKey(Readmission),
}

/// Creates a node in `data`, and saves its settings. Those are checked first, so that a mistake uses up no invite.
async fn create_node(data: &Path, update: &ConfigUpdate, origin: NodeOrigin) -> Result<Reply, AdminError> {
    let config = update.sources.load()?;
    let edit = config_file::ConfigFileEdit::plan(&config, &update.sources, |flag| update.is_explicit(flag))?;

    match origin {
        NodeOrigin::NewCluster => {
            let (cluster_key, _) = setup::found(&config)?;
            setup::enable_shares(data, &cluster_key)?;
        }
        NodeOrigin::Invite { token, extra_addresses } => {
            let mut token = token.parse()?;
            setup::add_bootstrap_addresses(&mut token, &extra_addresses).await?;
            setup::join(&config, token).await?;
        }
        NodeOrigin::ClusterKey(readmission) => setup::rejoin(data, &readmission)?,
    }

    if let Some(edit) = edit {
        edit.write()?;
    }
    Ok(Reply::Done)
}

/// Applies the decisions in order. `key` is the seed of the cluster key, for a node that does not have it on its disk.
async fn decide(node: &AdminClient, decisions: &[ClusterDecision], key: Option<[u8; 32]>) -> Result<Reply, AdminError> {
    if let Some(seed) = key {
        node.set_cluster_key(seed)?;
    }
    for decision in decisions {
        node.admin(decision.to_call()).await?;
    }
    Ok(Reply::Done)
}

async fn leave_and_wait(node: &AdminClient) -> Result<Reply, AdminError> {
    let report = |line: &str| eprintln!("{line}");
    leave::begin(node, report).await?;
    leave::watch(node, report).await?;
    Ok(Reply::Done)
}
