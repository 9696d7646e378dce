//! Finds the cluster's entry points: its publicly reachable members.
//!
//! A device must dial one of them before it can reach the nodes behind NATs, so the verdict warns if few are left.

use super::Replies;
use crate::id::NodeId;
use crate::member::MemberTable;

/// How many of the members that have answered are publicly reachable. A node of unknown reachability counts as one.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) enum EntryPoints {
    /// There are several, or no member is behind a NAT.
    #[default]
    Enough,
    /// All other members depend on this one.
    One(NodeId),
    /// There is none. The listed members were publicly reachable, but are absent.
    Missing(Vec<NodeId>),
}

impl EntryPoints {
    pub(super) fn of(table: &MemberTable, replies: &Replies<'_>) -> Self {
        // A reply's `way` is the reachability that the node has detected.
        let is_behind_nat =
            |node: &NodeId| replies[node].reach.as_ref().is_some_and(|reach| reach.way().is_behind_nat());
        let (behind_nat, public): (Vec<NodeId>, Vec<NodeId>) = replies.keys().partition(|node| is_behind_nat(node));
        match public[..] {
            _ if behind_nat.is_empty() => Self::Enough,
            [] => {
                let was_public = |node: &NodeId| {
                    table.advertisement(node).is_some_and(|signed| signed.content.reachability.is_public())
                };
                Self::Missing(
                    table
                        .members_including_voted_lost()
                        .filter(|node| !replies.contains_key(node) && was_public(node))
                        .collect(),
                )
            }
            [one] => Self::One(one),
            _ => Self::Enough,
        }
    }
}
