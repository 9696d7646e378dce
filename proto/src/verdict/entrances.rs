//! Finds the members through which a device gets in. It must dial one before it can reach those behind routers.

use super::Heard;
use crate::id::NodeId;
use crate::member::MemberTable;

/// The answering members that may be dialled from outside. One whose way is not known counts among them.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) enum Entrances {
    /// There are several, or no member is behind a router.
    #[default]
    Enough,
    /// All others depend on this one.
    One(NodeId),
    /// There is none. These absent members were open.
    Shut(Vec<NodeId>),
}

impl Entrances {
    pub(super) fn of(table: &MemberTable, heard: &Heard<'_>) -> Self {
        let is_hidden = |node: &NodeId| heard[node].reach.as_ref().is_some_and(|reach| reach.way().is_hidden());
        let (hidden, open): (Vec<NodeId>, Vec<NodeId>) = heard.keys().partition(|node| is_hidden(node));
        match open[..] {
            _ if hidden.is_empty() => Self::Enough,
            [] => {
                let was_open = |node: &NodeId| table.advertisement(node).is_some_and(|it| it.said.way.is_open());
                Self::Shut(table.electors().filter(|node| !heard.contains_key(node) && was_open(node)).collect())
            }
            [one] => Self::One(one),
            _ => Self::Enough,
        }
    }
}
