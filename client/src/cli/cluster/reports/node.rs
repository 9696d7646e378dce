//! Collects the status reports of all members through the node on this computer, for status commands that have no
//! vault.

use std::io::ErrorKind;
use std::path::Path;

use anyhow::bail;
use potluck_engine::cluster::NodeStatus;
use potluck_engine::health::Reports;
use potluck_engine::human;
use potluck_engine::tasks::waiting;
use potluck_net::CallError;
use potluck_node::identity::{self, IdentityError};
use potluck_proto::club::Club;
use potluck_proto::member::{Aged, Standing};

use crate::cli::failure::{self, Missing, NotCertain};
use crate::cli::terminal::screen::Screen;

/// Asks the running node whose data directory is `data`. A member that has not replied is reported as timed out.
pub(crate) async fn through_node(screen: &Screen, data: &Path) -> anyhow::Result<Reports> {
    match identity::operator(data) {
        Err(none @ IdentityError::Empty(_)) => return Err(Missing(none.to_string()).into()),
        Err(IdentityError::Io { source, .. }) if source.kind() == ErrorKind::PermissionDenied => bail!(
            "the node in {} belongs to another user: run this command as that user, e.g. with 'sudo -u potluck'",
            human::path(data)
        ),
        found => drop(found?),
    }
    let collected = waiting(screen, "the node on this machine", crate::cli::node::reports(data)).await;
    let (table, mut replies) = collected.map_err(|error| NotCertain(failure::text(&error)))?;
    let nodes = table.records().filter_map(|record| {
        let node = record.node();
        let standing = table.standing(&record.node())?;
        let answer = (standing == Standing::Member).then(|| replies.remove(&node).ok_or(CallError::Deadline));
        Some(NodeStatus { node, record: (**record).clone(), standing, answer })
    });
    let ring = table.ring();
    Ok(Reports::new(&table, &ring, nodes.collect(), Club::of(&table, &Aged::default()).scheme(), None))
}
