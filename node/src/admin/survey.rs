//! Asks the members through the running node, and foresees what a change would do to the cluster. It changes nothing.

use std::collections::BTreeMap;
use std::fmt;

use anyhow::Context;
use futures_util::stream::{self, StreamExt, TryStreamExt};
use potluck_proto::club::{Change, Club, Consequences};
use potluck_proto::human::rough;
use potluck_proto::id::NodeId;
use potluck_proto::member::MemberTable;
use potluck_proto::stripe::Scheme;
use potluck_proto::wire::{StatusReply, admin};
use serde::{Deserialize, Serialize};

use super::error::{ControlError, Failure};
use super::operator::Operator;
use super::request::as_text;
use crate::identity;
use crate::parts::system_clock;

const AT_ONCE: usize = 32;

pub type Replies = BTreeMap<NodeId, StatusReply>;

/// What a usual machine would do to the cluster.
#[derive(Debug, Serialize, Deserialize)]
pub struct JoinForecast {
    /// The bytes that it is taken to give.
    pub capacity: u64,
    /// What follows.
    pub consequences: Consequences,
    /// A line on what other disks would change.
    hint: Option<String>,
}

impl fmt::Display for JoinForecast {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "If the new machine gives {}:\n{}", rough(self.capacity), self.consequences)?;
        self.hint.iter().try_for_each(|hint| write!(out, "\n{hint}"))
    }
}

/// A scheme that the cluster can choose.
#[derive(Debug, Serialize, Deserialize)]
pub struct SchemeChoice {
    /// The scheme.
    #[serde(with = "as_text")]
    pub scheme: Scheme,
    /// What follows from it.
    pub consequences: Consequences,
}

pub async fn gather(operator: &Operator) -> anyhow::Result<(MemberTable, Replies)> {
    let table = operator.members().await?;
    let asked = stream::iter(table.members()).map(|record| report(operator, record.node()));
    let replies: Vec<_> = asked.buffer_unordered(AT_ONCE).try_collect().await?;
    Ok((table, replies.into_iter().flatten().collect()))
}

async fn report(operator: &Operator, node: NodeId) -> anyhow::Result<Option<(NodeId, StatusReply)>> {
    if node == NodeId::from(operator.peer.key) {
        return Ok(Some((node, operator.status().await?)));
    }
    let reply = operator.admin(admin::Kind::Report(admin::State { node: node.0.to_vec().into() })).await;
    let reply = reply.context("the node did not ask the others (if it runs an older version, restart it)")?;
    Ok(reply.report.map(|status| (node, status)))
}

/// The cluster as the running node and the others report it.
pub async fn survey(operator: &Operator) -> anyhow::Result<(MemberTable, Club)> {
    let (table, replies) = gather(operator).await?;
    let reports = replies.iter().map(|(node, report)| (*node, report));
    // Without the file, the node vets all machines anew, too.
    let aged = identity::arrivals(&operator.data).unwrap_or_default().aged_at(system_clock()());
    let club = Club::of(&table, &aged).with_reports(&table, reports);
    Ok((table, club))
}

/// What would follow if this node gave so many bytes, or left with 0.
pub async fn giving(operator: &Operator, capacity: u64) -> anyhow::Result<Consequences> {
    let node = NodeId::from(operator.peer.key);
    let (table, club) = survey(operator).await?;
    let limit = table.record(&node).map(|record| record.cert.capacity_limit()).filter(|limit| *limit > 0);
    Ok(club.foresee(&[match capacity.min(limit.unwrap_or(u64::MAX)) {
        0 => Change::Leave(node),
        capacity => Change::Resize { node, capacity },
    }]))
}

/// What a usual machine of the member `name` would do, perhaps in place of the `replaced` one.
pub async fn joining(operator: &Operator, name: &str, replaced: Option<NodeId>) -> anyhow::Result<JoinForecast> {
    let (table, club) = survey(operator).await?;
    let zone = match name {
        "" => replaced.and_then(|node| table.record(&node)).map_or("your friend", |record| record.cert.zone()),
        name => table.zone_of(name),
    };
    let capacity = club.usual_capacity();
    let join = Change::Join { zone: zone.into(), capacity };
    let consequences = club.foresee(&Vec::from_iter([join].into_iter().chain(replaced.map(Change::Retire))));
    let hint = match consequences.losses_before {
        0 => Some("  Each byte needs a copy on that machine, so a smaller disk leaves you both less room.".into()),
        before if before == consequences.losses => club.disks_for_next_loss().map(|disks| disks.to_string()),
        _ => None,
    };
    Ok(JoinForecast { capacity, consequences, hint })
}

/// The schemes that the cluster can choose, its present one first.
pub async fn choices(operator: &Operator) -> anyhow::Result<Vec<SchemeChoice>> {
    let (table, club) = survey(operator).await?;
    club.check_choice(&table, club.scheme()).map_err(|why| ControlError::new(Failure::NoChoice, why.to_string()))?;
    let mut schemes = club.choices();
    schemes.sort_by_key(|scheme| *scheme != club.scheme());
    let choice = |scheme| SchemeChoice { scheme, consequences: club.foresee(&[Change::Choose(scheme)]) };
    Ok(schemes.into_iter().map(choice).collect())
}
