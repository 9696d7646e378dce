//! Tells the cluster that a machine of this member is lost, and gets the invitation for its successor.

pub mod partner;

use std::time::Duration;

use potluck_proto::id::NodeId;
use potluck_proto::invite::ShortToken;
use potluck_proto::member::{Fate, LossReport, NodeOfComputer, SignedRecord, Standing};
use potluck_proto::vote::witnesses;
use potluck_proto::wire::{self, reply, request};
use tokio::time::Instant;

use super::{FIRST_STATE_PAUSE, LOOK_TIME};
use crate::cluster::join::JoinError;
use crate::session::{Session, SessionError};

/// How long an inviter may take. It writes to its disk.
const DEADLINE: Duration = Duration::from_secs(20);

/// How long the witnesses may take to vote a reported machine lost. Those before version 0.6 never do.
const VOTING_TIME: Duration = Duration::from_secs(10);

/// Reports this member's storage node as lost, and replaces it.
#[derive(Clone, Copy)]
pub struct OwnNode<'a> {
    pub(crate) session: &'a Session,
}

impl Session {
    /// Reports this member's storage node as lost, and replaces it.
    #[must_use]
    pub fn own_node(&self) -> OwnNode<'_> {
        OwnNode { session: self }
    }
}

impl OwnNode<'_> {
    /// See [`potluck_proto::member::MemberTable::node_of_computer`].
    #[must_use]
    pub fn node_of_computer(self, host: &str, last_ms: u64, has_node: bool) -> NodeOfComputer {
        self.session.cluster().members().table().losses().node_of_computer(
            &self.session.vault_id(),
            host,
            last_ms,
            has_node,
        )
    }

    /// Reports a machine by the words. Returns `false` if there is nothing to tell: it is out of the cluster already,
    /// or it answers, and is not stolen.
    pub async fn report_machine(self, node: NodeId, fate: Fate) -> Result<bool, SessionError> {
        let table = self.session.cluster().connect().await?.table;
        let is_in_club = matches!(table.standing(&node), Some(Standing::Member | Standing::Lost));
        let Some(record) = table.record(&node).filter(|_| is_in_club) else { return Ok(false) };
        let nodes = self.session.cluster().reports().status_for_verdict().await;
        let answers = |node: &NodeId| nodes.iter().any(|status| status.node == *node && status.reply().is_some());
        if fate == Fate::Lost && answers(&node) {
            return Ok(false);
        }
        self.session
            .devices()
            .publish(&[LossReport::sign(&self.session.secret()?.signing(), record, fate, self.session.now_ms())])
            .await?;
        let witnesses = witnesses(&node, table.members().map(SignedRecord::node));
        if !answers(&node) && 2 * witnesses.iter().filter(|witness| answers(witness)).count() > witnesses.len() {
            let over = Instant::now() + VOTING_TIME;
            while self.session.cluster().connect().await?.ring.contains(&node) && Instant::now() < over {
                tokio::time::sleep(FIRST_STATE_PAUSE).await;
            }
            self.wait_for_new_quorum().await;
        }
        Ok(true)
    }

    /// After a machine has left the ring, the others take a moment to become a quorum by themselves.
    pub(crate) async fn wait_for_new_quorum(self) {
        let over = Instant::now() + LOOK_TIME;
        while matches!(self.session.history().state_onwards().await, Err(SessionError::NoQuorum(_)))
            && Instant::now() < over
        {
            tokio::time::sleep(FIRST_STATE_PAUSE).await;
        }
    }

    /// This member's reported machine, if another may take its place without a question. It has given so many bytes.
    #[must_use]
    pub fn vacant_machine(self) -> Option<(NodeId, u64)> {
        let table = self.session.cluster().members().table();
        table
            .losses()
            .to_succeed(&self.session.vault_id(), self.session.now_ms())
            .map(|record| (record.node(), record.weight()))
    }

    /// Asks the inviters for that machine's token, one after the other.
    pub async fn invite_successor(self) -> Result<ShortToken, SessionError> {
        let table = self.session.cluster().members().table();
        let mut failure = JoinError::Refused("no machine that can invite is on".into());
        for status in self.session.cluster().reports().status_for_verdict().await {
            let node = status.node;
            let invites =
                status.reply().is_some_and(|reply| reply.governs || table.delegations().delegation(&node).is_some());
            if !invites || table.losses().is_stolen(&node) {
                continue;
            }
            // The inviter may not have heard of the report yet.
            let asked = async {
                self.session.cluster().exchange(node).await?;
                self.session.cluster().ask_one(node, request::Kind::Succeed(wire::Succeed {}), DEADLINE).await
            };
            failure = match asked.await {
                Ok(reply::Kind::Admin(reply)) => match reply.token.parse::<ShortToken>() {
                    Ok(token) if token.cluster == table.cluster() => return Ok(token),
                    _ => JoinError::BadAnswer("not a token of this club".into()),
                },
                Ok(_) => JoinError::BadAnswer("not an invitation".into()),
                Err(error) if error.code() == Some(wire::Code::BadRequest) => {
                    JoinError::Refused("its Potluck is too old for this".into())
                }
                Err(error) => JoinError::Refused(error.to_string()),
            };
        }
        Err(failure.into())
    }
}
