//! A lost computer's node: the club hears what has become of it, and the new computer takes its place.

use potluck_engine::message::Message;
use potluck_engine::recovery::LostComputer;
use potluck_node::cli::About;
use potluck_proto::member::{Fate, NodeOfComputer};

use super::{Wishes, space};
use crate::machine::error::MachineError;
use crate::machine::host::{Host, Notice, Passphrase};
use crate::machine::join::{Admission, Join, JoinOptions};
use crate::session::Session;
use crate::tasks::waiting;

/// Tells the club of the node that has run on a `lost` computer. Returns whether there was one to tell of.
pub(super) async fn report(host: Host<'_>, session: &Session, lost: Option<&LostComputer>, fate: Fate) -> bool {
    let Some(lost) = lost else { return false };
    // Versions before 0.5.0 have not recorded that.
    let has_node = lost.setup.as_ref().and_then(|(setup, _)| setup.has_node);
    if has_node == Some(false) {
        return false;
    }
    let labels = session.cluster().members().view().table.labels();
    let label = |node| labels.get(&node).cloned().unwrap_or_default();
    // A twin has copied the record from the computer that runs the node.
    let is_certain = has_node.is_some() && !lost.has_twin;
    let node = match session.node_of_computer(lost.host(), lost.last().snapshot.time_ms, is_certain) {
        NodeOfComputer::Known(node) => node,
        NodeOfComputer::Among(nodes) => {
            if !nodes.is_empty() {
                host.listener.tell(Notice::MachineUnclear { labels: nodes.into_iter().map(label).collect(), fate });
            }
            return false;
        }
    };
    let told =
        waiting(host.observer, "the club to hear of the lost machine", Box::pin(session.report_machine(node, fate)));
    let told = told.await;
    let is_told = matches!(told, Ok(true));
    if !matches!(told, Ok(false)) {
        host.listener.tell(Notice::MachineReported { label: label(node), fate, failure: told.err() });
    }
    is_told
}

/// Surveys a computer that is to get a node in place of a reported machine. Also returns what that has given.
/// `None` if the member has no machine whose place another may take unasked.
async fn survey<'a>(
    host: Host<'a>,
    wishes: &Wishes,
    passphrase: &Passphrase,
) -> Result<Option<(Join<'a>, u64)>, MachineError> {
    let session = host.open(&host.chosen_vault()?, passphrase).await?;
    let surveyed = async {
        let Some((lost, bytes)) = session.vacant_machine() else { return Ok(None) };
        let token = waiting(host.observer, "a machine that can invite", Box::pin(session.invite_successor())).await?;
        let mut join = Join::survey(host, Admission::Invited(token), wishes.data.clone(), wishes.no_service)?;
        let table = session.cluster().members().view().table;
        join.is_further_machine = table.owner(&session.vault_id()).is_some_and(|owner| owner.node != Some(lost));
        Ok(Some((join, bytes)))
    };
    let surveyed = surveyed.await;
    session.close().await;
    surveyed
}

/// The same if that needs no passphrase.
pub(super) async fn survey_unasked<'a>(host: Host<'a>, wishes: &Wishes) -> Result<Option<Join<'a>>, MachineError> {
    let vault = host.chosen_vault()?;
    if !vault.is_set_up() || vault.needs_passphrase()? != Some(false) {
        return Ok(None);
    }
    Ok(Box::pin(survey(host, wishes, &None)).await?.map(|(join, _)| join))
}

/// Gives this computer a node in the reported one's place. The files still need `coming` bytes of the disk.
pub(super) async fn take_place(
    host: Host<'_>,
    wishes: &Wishes,
    passphrase: &Passphrase,
    coming: u64,
) -> Result<Option<About>, MachineError> {
    let (join, bytes) = survey(host, wishes, passphrase).await?.ok_or(MachineError::SpaceWithoutInvitation)?;
    let space = space::of_successor(bytes, join.free(&[])?.saturating_sub(coming));
    let space =
        space.ok_or_else(|| MachineError::Refused(Message::plain("its disk has too little room beside your files")))?;
    Box::pin(join.add_node(&JoinOptions { space, passphrase: passphrase.clone(), ..JoinOptions::default() })).await
}
