//! Typed calls to the node on this machine. The node's own commands do their work through the same modules.
//!
//! A member's program may lack the right to open the node's folder. So it sends one [`Request`] as JSON to another
//! process of the same program, and that calls [`answer`]. Versions meet only behind that, at the running node.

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
pub use self::doctor::Examination;
pub use self::error::{ControlError, Failure};
pub use self::invite::{Invited, OpenInvite};
use self::operator::Operator;
pub use self::request::{Admits, Decision, InviteTerms, Readmission, Request, Setting, Text};
pub use self::survey::{JoinForecast, SchemeChoice};
use crate::identity;

/// The outcome of a [`Request`], whose variants say which one it gets.
#[derive(Serialize, Deserialize)]
#[expect(missing_docs, reason = "the requests describe them")]
pub enum Reply {
    Done,
    Facts(Option<Box<NodeFacts>>),
    /// The setting is kept in any case. Unless it `is_live`, the node needs a start.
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
    /// Its 24 words, numbered.
    Key(String),
    Obstacle(Option<String>),
}

/// The machine that a person means by this name, or by these first digits of its id.
pub fn find_machine(table: &MemberTable, typed: &str) -> Result<NodeId, String> {
    let which = typed.parse::<which::Which>().map_err(|why| why.to_string())?;
    which.whole().map_or_else(|| which.find(table).map_err(|why| why.to_string()), Ok)
}

/// Carries a request out on the node in `data`.
#[must_use]
pub fn answer(data: &Path, request: Request) -> LocalBoxFuture<'_, Result<Reply, ControlError>> {
    Box::pin(async move { carry_out(data, request).await.map_err(|error| ControlError::of(&error)) })
}

/// Does some work through the running node, and closes the connection also after a failure.
async fn running<T>(data: &Path, work: impl AsyncFnOnce(&Operator) -> anyhow::Result<T>) -> anyhow::Result<T> {
    let operator = Operator::connect(data)?;
    let done = work(&operator).await;
    operator.close().await;
    done
}

fn places(doors: &[String]) -> anyhow::Result<Vec<Address>> {
    doors.iter().map(|door| Ok(Address::read(door, NODE_PORT)?)).collect()
}

async fn carry_out(data: &Path, request: Request) -> anyhow::Result<Reply> {
    Ok(match request {
        Request::About { wait } => Reply::Facts(about::facts(data, wait).await?.map(Box::new)),
        Request::Ping => running(data, async |node| node.status().await).await.map(|_| Reply::Done)?,
        Request::Found { settings } => make(data, &settings, NodeOrigin::NewCluster).await?,
        Request::Join { token, doors, settings } => {
            make(data, &settings, NodeOrigin::Invite { token, doors: places(&doors)? }).await?
        }
        Request::Rejoin { readmission, settings } => make(data, &settings, NodeOrigin::ClusterKey(readmission)).await?,
        Request::Set { settings } => {
            let (args, is_typed) = setup::read_settings(data, &settings)?;
            setup::set(&args, is_typed).map(|_| Reply::Done)?
        }
        Request::Resize { bytes } => Reply::Resized { is_live: setup::resize(data, bytes).await? },
        Request::AddDisks { disks, moves, dry_run } => {
            if !dry_run {
                identity::operator(data)?;
            }
            disks::add(data, &disks, moves, dry_run).map(|_| Reply::Done)?
        }
        Request::Meet { doors } => Reply::Met(setup::meet(data, &places(&doors)?).await?),
        Request::Examine => Reply::Examined(running(data, doctor::examine).await?.2),
        Request::ForeseeGiving { bytes } => {
            Reply::Foreseen(running(data, async |node| survey::giving(node, bytes).await).await?)
        }
        Request::ForeseeJoin { name, replaces } => {
            let replaced = replaces.map(|Text(node)| node);
            Reply::JoinForeseen(running(data, async |node| survey::joining(node, &name, replaced).await).await?)
        }
        Request::Foresee { decisions } => {
            let changes = Vec::from_iter(decisions.into_iter().filter_map(Decision::change));
            Reply::Foreseen(running(data, survey::survey).await?.1.foresee(&changes))
        }
        Request::Choices => Reply::Choices(running(data, survey::choices).await?),
        Request::Decide { decisions, key } => running(data, async |node| decide(node, &decisions, key).await).await?,
        Request::Invite(terms) => Reply::Invited(running(data, async |node| invite::make(node, &terms).await).await?),
        Request::Invites { cancel } => {
            Reply::Invites(running(data, async |node| invite::open(node, cancel.as_deref()).await).await?)
        }
        Request::ShowKey => Reply::Key(key::words(&key::on_disk(data)?)?),
        Request::LockKey { key } => key::lock(data, key).await.map(|()| Reply::Done)?,
        Request::TakeOver { key } => key::restore(data, key).await.map(|_| Reply::Done)?,
        Request::WeighLeave => Reply::Obstacle(running(data, leave::obstacle).await?),
        Request::Leave => running(data, leave_wholly).await?,
        Request::Stay => running(data, leave::cancel).await.map(|()| Reply::Done)?,
    })
}

/// What admits a new node.
enum NodeOrigin {
    NewCluster,
    /// The token also leads to the `doors`.
    Invite {
        token: String,
        doors: Vec<Address>,
    },
    ClusterKey(Readmission),
}

async fn make(data: &Path, settings: &[(Setting, String)], origin: NodeOrigin) -> anyhow::Result<Reply> {
    let (args, is_typed) = setup::read_settings(data, settings)?;
    let config = args.load()?;
    let change = keep::Change::plan(&config, &args, is_typed)?;
    match origin {
        NodeOrigin::NewCluster => setup::begin_shares(data, &setup::found(&config)?.0)?,
        NodeOrigin::Invite { token, doors } => {
            let mut token = token.parse()?;
            setup::add_doors(&mut token, &doors).await?;
            setup::join(&config, token).await?;
        }
        NodeOrigin::ClusterKey(readmission) => setup::rejoin(data, &readmission)?,
    }
    change.map_or(Ok(()), keep::Change::write).map(|()| Reply::Done)
}

async fn decide(node: &Operator, decisions: &[Decision], key: Option<[u8; 32]>) -> anyhow::Result<Reply> {
    key.map(|seed| node.lend(seed)).transpose()?;
    for decision in decisions {
        node.admin(decision.call()).await?;
    }
    Ok(Reply::Done)
}

async fn leave_wholly(node: &Operator) -> anyhow::Result<Reply> {
    let tell = |line: &str| eprintln!("{line}");
    leave::begin(node, tell).await?;
    leave::watch(node, tell).await.map(|()| Reply::Done)
}
