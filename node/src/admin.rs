//! Administration of the node on this machine: creating it, changing its settings, inviting, evicting and leaving.
//!
//! The `potluck node` commands call the submodules directly. The setup wizard and the web UI may lack permission to
//! open the node's data folder, so they send one `Request` as JSON to a privileged process of the same program, which
//! calls `handle`. Most operations then connect to the running node with an `AdminClient`.

pub mod about;
pub mod disks;
pub mod doctor;
pub mod error;
pub mod invite;
pub mod keep;
pub mod key;
pub mod leave;
pub mod operator;
mod request;
pub mod setup;
pub mod survey;
pub mod which;

use std::path::Path;

use futures_util::future::LocalBoxFuture;
use potluck_proto::club::Consequences;
use potluck_proto::human::{Address, NODE_PORT};
use potluck_proto::id::NodeId;
use potluck_proto::member::MemberTable;
use serde::{Deserialize, Serialize};

pub use self::about::{About, NodeFacts};
use self::disks::AddOptions;
pub use self::doctor::Examination;
pub use self::error::{AdminError, ControlError, Failure};
pub use self::invite::{Invited, OpenInvite};
use self::operator::Operator;
pub use self::request::{Admits, Decision, InviteTerms, Readmission, Request, Setting, Text};
use self::setup::{ConfigUpdate, SettingsParser};
pub use self::survey::{JoinForecast, SchemeChoice};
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
    /// The label of the member that was found.
    Met(String),
    Examined(Examination),
    Foreseen(Consequences),
    JoinForeseen(JoinForecast),
    Choices(Vec<SchemeChoice>),
    Invited(Invited),
    Invites(Vec<OpenInvite>),
    /// The 24 words of the cluster key, numbered.
    Key(String),
    Obstacle(Option<String>),
}

/// Resolves a node's name, or a prefix of its id, as a person has typed it.
pub fn find_machine(table: &MemberTable, typed: &str) -> Result<NodeId, String> {
    let which = typed.parse::<which::Which>().map_err(|why| why.to_string())?;
    which.whole().map_or_else(|| which.find(table).map_err(|why| why.to_string()), Ok)
}

/// Executes a request on the node whose data folder is `data`.
#[must_use]
pub fn answer(data: &Path, request: Request, parse: SettingsParser) -> LocalBoxFuture<'_, Result<Reply, ControlError>> {
    Box::pin(async move { execute(data, request, parse).await.map_err(|error| ControlError::from(&error)) })
}

/// Runs `work` with a connection to the running node, and closes the connection even if `work` fails.
async fn with_node<T>(
    data: &Path,
    work: impl AsyncFnOnce(&Operator) -> Result<T, AdminError>,
) -> Result<T, AdminError> {
    let operator = Operator::connect(data)?;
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
        Request::About { wait } => Reply::Facts(about::facts(data, wait).await?.map(Box::new)),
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
                identity::operator(data)?;
            }
            disks::add(data, &disks, AddOptions { move_shards: moves, dry_run }).map(|_| Reply::Done)?
        }
        Request::Meet { doors } => Reply::Met(setup::meet(data, &parse_addresses(&doors)?).await?),
        Request::Examine => Reply::Examined(with_node(data, doctor::examine).await?.examination),
        Request::ForeseeGiving { bytes } => {
            Reply::Foreseen(with_node(data, async |node| survey::giving(node, bytes).await).await?)
        }
        Request::ForeseeJoin { name, replaces } => {
            let replaced = replaces.map(|Text(node)| node);
            Reply::JoinForeseen(with_node(data, async |node| survey::joining(node, &name, replaced).await).await?)
        }
        Request::Foresee { decisions } => {
            let changes = Vec::from_iter(decisions.into_iter().filter_map(Decision::change));
            let (_, cluster) = with_node(data, survey::survey).await?;
            Reply::Foreseen(cluster.foresee(&changes))
        }
        Request::Choices => Reply::Choices(with_node(data, survey::choices).await?),
        Request::Decide { decisions, key } => with_node(data, async |node| decide(node, &decisions, key).await).await?,
        Request::Invite(terms) => Reply::Invited(with_node(data, async |node| invite::make(node, &terms).await).await?),
        Request::Invites { cancel } => {
            Reply::Invites(with_node(data, async |node| invite::open(node, cancel.as_deref()).await).await?)
        }
        Request::ShowKey => Reply::Key(key::words(&key::on_disk(data)?)?),
        Request::LockKey { key } => key::lock(data, key).await.map(|()| Reply::Done)?,
        Request::TakeOver { key } => key::restore(data, key).await.map(|_| Reply::Done)?,
        Request::WeighLeave => Reply::Obstacle(with_node(data, leave::obstacle).await?),
        Request::Leave => with_node(data, leave_and_wait).await?,
        Request::Stay => with_node(data, leave::cancel).await.map(|()| Reply::Done)?,
    })
}

/// How a new node gets its member certificate.
enum NodeOrigin {
    NewCluster,
    /// The inviter is also looked for at `extra_addresses`.
    Invite {
        token: String,
        extra_addresses: Vec<Address>,
    },
    ClusterKey(Readmission),
}

async fn create_node(data: &Path, update: &ConfigUpdate, origin: NodeOrigin) -> Result<Reply, AdminError> {
    let config = update.sources.load()?;
    let edit = keep::Change::plan(&config, &update.sources, |flag| update.is_explicit(flag))?;

    match origin {
        NodeOrigin::NewCluster => {
            let (cluster_key, _) = setup::found(&config)?;
            setup::begin_shares(data, &cluster_key)?;
        }
        NodeOrigin::Invite { token, extra_addresses } => {
            let mut token = token.parse()?;
            setup::add_doors(&mut token, &extra_addresses).await?;
            setup::join(&config, token).await?;
        }
        NodeOrigin::ClusterKey(readmission) => setup::rejoin(data, &readmission)?,
    }

    if let Some(edit) = edit {
        edit.write()?;
    }
    Ok(Reply::Done)
}

async fn decide(node: &Operator, decisions: &[Decision], key: Option<[u8; 32]>) -> Result<Reply, AdminError> {
    if let Some(seed) = key {
        node.lend(seed)?;
    }
    for decision in decisions {
        node.admin(decision.call()).await?;
    }
    Ok(Reply::Done)
}

async fn leave_and_wait(node: &Operator) -> Result<Reply, AdminError> {
    let report = |line: &str| eprintln!("{line}");
    leave::begin(node, report).await?;
    leave::watch(node, report).await?;
    Ok(Reply::Done)
}
