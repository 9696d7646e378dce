//! Administration of the node on this machine: creating it, changing its settings, inviting, evicting and leaving.
//!
//! The `potluck node` commands call the submodules directly. The setup wizard and the web UI may lack permission to
//! open the node's data folder, so they send one `Request` as JSON to a privileged process of the same program, which
//! calls `handle`. Most operations then connect to the running node with an `AdminClient`.
//!
//! The *cluster key* is the signing key that governs membership. A request carries it as its 32-byte *seed*.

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

use std::path::{Path, PathBuf};

use futures_util::future::LocalBoxFuture;
use potluck_proto::capacity::cluster::ChangePreview;
use potluck_proto::human::{Address, NODE_PORT};
use potluck_proto::id::NodeId;
use potluck_proto::member::MemberTable;
use serde::{Deserialize, Serialize};

use self::about::DescribeWhen;
pub use self::about::{NodeDescription, NodeInfo};
use self::client::AdminClient;
use self::disks::AddOptions;
pub use self::doctor::ReachabilityReport;
pub use self::error::{AdminError, FailureKind, RequestError};
pub use self::invite::{CreatedInvite, OpenInvite};
pub use self::preview::{JoinForecast, SchemeChoice};
pub use self::request::{AsText, ClusterDecision, InviteScope, InviteTerms, Readmission, Request, Setting};
use self::setup::{ConfigUpdate, SettingsParser};
use crate::identity;

/// The successful result of a `Request`. Each request documents the variant that it returns. The serialized names are
/// older than the variants' names, and stay because an agent of the previous release may read them.
#[derive(Serialize, Deserialize)]
#[expect(missing_docs, reason = "the requests describe them")]
pub enum Reply {
    /// The request has succeeded, and has no result.
    Done,
    /// A description of the node, or `None` if the data folder has no node.
    #[serde(rename = "Facts")]
    NodeDescription(Option<Box<NodeDescription>>),
    /// The new capacity was saved. Unless `is_live`, it takes effect only when the node restarts.
    Resized { is_live: bool },
    /// The display name of the member that was found at the given addresses.
    #[serde(rename = "Met")]
    MemberFound(String),
    /// The result of a reachability test.
    #[serde(rename = "Examined")]
    Reachability(ReachabilityReport),
    /// How a change would affect the cluster's capacity and redundancy.
    #[serde(rename = "Foreseen")]
    Preview(ChangePreview),
    /// How a new node would affect them.
    #[serde(rename = "JoinForeseen")]
    JoinPreview(JoinForecast),
    /// The schemes that the cluster can choose, the current one first.
    #[serde(rename = "Choices")]
    SchemeChoices(Vec<SchemeChoice>),
    /// The invite that was created.
    Invited(CreatedInvite),
    /// The invites that can still be redeemed, or those that the request has cancelled.
    Invites(Vec<OpenInvite>),
    /// The 24 words of the cluster key, numbered.
    #[serde(rename = "Key")]
    KeyRecoveryPhrase(String),
    /// Why the node could not leave, or `None` if it could.
    #[serde(rename = "Obstacle")]
    LeaveBlocker(Option<String>),
}

/// Resolves a node's name, or a prefix of its id, as a person has typed it. Of several nodes with that name, takes the
/// only absent one if the others may be its replacements.
pub fn find_absent_node(table: &MemberTable, typed: &str, is_up: impl Fn(&NodeId) -> bool) -> Result<NodeId, String> {
    let selector = typed.parse::<selector::NodeSelector>().map_err(|error| error.to_string())?;
    match selector.full_id() {
        Some(id) => Ok(id),
        None => selector.find_absent(table, is_up).map_err(|error| error.to_string()),
    }
}

/// Executes a request on the node whose data folder is `data`. `parse` validates the settings in the request.
pub fn handle(data: &Path, request: Request, parse: SettingsParser) -> LocalBoxFuture<'_, Result<Reply, RequestError>> {
    Box::pin(async move { execute(data, request, parse).await.map_err(|error| RequestError::from(&error)) })
}

/// Runs `work` with a connection to the running node, and closes the connection even if `work` fails.
async fn with_node<T>(
    data: &Path,
    work: impl AsyncFnOnce(&AdminClient) -> Result<T, AdminError>,
) -> Result<T, AdminError> {
    let node = AdminClient::connect(data)?;
    let result = work(&node).await;
    node.close().await;
    result
}

fn parse_addresses(texts: &[String]) -> Result<Vec<Address>, AdminError> {
    texts.iter().map(|text| Ok(Address::parse(text, NODE_PORT)?)).collect()
}

/// Dispatches a request to the submodule that carries it out.
async fn execute(data: &Path, request: Request, parse: SettingsParser) -> Result<Reply, AdminError> {
    let parse_settings = |settings: &[(Setting, String)]| ConfigUpdate::parse(data, settings, parse);
    Ok(match request {
        // Creating the node.
        Request::CreateCluster { settings } => {
            create_node(data, &parse_settings(&settings)?, NodeOrigin::NewCluster).await?
        }
        Request::Join { token, addresses, settings } => {
            let origin = NodeOrigin::Invite { token, extra_addresses: parse_addresses(&addresses)? };
            create_node(data, &parse_settings(&settings)?, origin).await?
        }
        Request::Readmit { readmission, settings } => {
            create_node(data, &parse_settings(&settings)?, NodeOrigin::ClusterKey(readmission)).await?
        }

        // Its state and its settings.
        Request::Describe { wait } => {
            let when = if wait { DescribeWhen::Ready } else { DescribeWhen::Now };
            Reply::NodeDescription(about::describe_node(data, when).await?.map(Box::new))
        }
        Request::Ping => with_node(data, async |node| node.status().await).await.map(|_| Reply::Done)?,
        Request::SaveSettings { settings } => parse_settings(&settings)?.save().map(|()| Reply::Done)?,
        Request::Resize { bytes } => Reply::Resized { is_live: setup::resize(data, bytes, parse).await? },
        Request::AddDisks { disks, move_shards, dry_run } => {
            add_disks(data, &disks, AddOptions { move_shards, dry_run })?
        }
        Request::ContactMember { addresses } => {
            Reply::MemberFound(setup::contact_member(data, &parse_addresses(&addresses)?).await?)
        }
        Request::TestReachability => Reply::Reachability(with_node(data, doctor::test_reachability).await?.report),

        // Previews, which change nothing.
        Request::PreviewCapacity { bytes } => {
            Reply::Preview(with_node(data, async |node| preview::preview_capacity(node, bytes).await).await?)
        }
        Request::PreviewJoin { name, replaces } => {
            let replaced = replaces.map(|AsText(node)| node);
            Reply::JoinPreview(with_node(data, async |node| preview::preview_join(node, &name, replaced).await).await?)
        }
        Request::PreviewDecisions { decisions } => preview_decisions(data, decisions).await?,
        Request::ListSchemes => Reply::SchemeChoices(with_node(data, preview::scheme_choices).await?),

        // Governing the cluster.
        Request::ApplyDecisions { decisions, key } => {
            with_node(data, async |node| apply_decisions(node, &decisions, key).await).await?
        }
        Request::CreateInvite(terms) => {
            Reply::Invited(with_node(data, async |node| invite::create(node, &terms).await).await?)
        }
        Request::ListOrCancelInvites { cancel } => {
            Reply::Invites(with_node(data, async |node| invite::list_or_cancel(node, cancel.as_deref()).await).await?)
        }
        Request::ShowClusterKey => Reply::KeyRecoveryPhrase(key::recovery_phrase(&key::read_from_disk(data)?)?),
        Request::LockClusterKey { key } => key::lock(data, key).await.map(|()| Reply::Done)?,
        Request::RestoreClusterKey { key } => key::restore(data, key).await.map(|_| Reply::Done)?,

        // Leaving the cluster.
        Request::CheckLeave => Reply::LeaveBlocker(with_node(data, leave::find_blocker).await?),
        Request::Leave => with_node(data, leave_and_wait).await?,
        Request::CancelLeave => with_node(data, leave::cancel).await.map(|()| Reply::Done)?,
    })
}

/// Adds the disks that `folders` are on to the node's store.
fn add_disks(data: &Path, folders: &[PathBuf], options: AddOptions) -> Result<Reply, AdminError> {
    if !options.dry_run {
        // Reading the credentials fails unless a node exists. A dry run also works before the node is created.
        identity::read_credentials(data)?;
    }
    disks::add_disks(data, folders, options)?;
    Ok(Reply::Done)
}

/// Predicts the combined effect of the decisions on the cluster's capacity and redundancy.
async fn preview_decisions(data: &Path, decisions: Vec<ClusterDecision>) -> Result<Reply, AdminError> {
    let changes = Vec::from_iter(decisions.into_iter().filter_map(ClusterDecision::effect));
    let (_, model) = with_node(data, preview::cluster_model).await?;
    Ok(Reply::Preview(model.preview(&changes)))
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
    // An existing `node.toml` changes only for the settings that the request itself has given.
    let edit = config_file::ConfigFileEdit::plan(&config, &update.sources, |flag| update.is_explicit(flag))?;

    match origin {
        NodeOrigin::NewCluster => {
            let (cluster_key, _) = setup::found_cluster(&config)?;
            // Shares limit each member to the space that it contributes.
            setup::enable_shares(data, &cluster_key)?;
        }
        NodeOrigin::Invite { token, extra_addresses } => {
            let mut token = token.parse()?;
            setup::add_bootstrap_addresses(&mut token, &extra_addresses).await?;
            setup::join(&config, token).await?;
        }
        // An existing member adds a node without an invite.
        NodeOrigin::ClusterKey(readmission) => setup::readmit(data, &readmission)?,
    }

    if let Some(edit) = edit {
        edit.write()?;
    }
    Ok(Reply::Done)
}

/// Applies the decisions in order. `key` is the seed of the cluster key, for a node that does not have it on its disk.
async fn apply_decisions(
    node: &AdminClient,
    decisions: &[ClusterDecision],
    key: Option<[u8; 32]>,
) -> Result<Reply, AdminError> {
    if let Some(seed) = key {
        node.set_cluster_key(seed)?;
    }
    for decision in decisions {
        node.admin(decision.to_call()).await?;
    }
    Ok(Reply::Done)
}

/// Starts the node's departure from the cluster, and prints the progress to standard error until the node has left.
async fn leave_and_wait(node: &AdminClient) -> Result<Reply, AdminError> {
    let report = |line: &str| eprintln!("{line}");
    leave::begin(node, report).await?;
    leave::watch(node, report).await?;
    Ok(Reply::Done)
}
