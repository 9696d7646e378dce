//! Replaces a lost computer's node: reports the old node to the cluster, and creates a successor on this computer.
//!
//! The successor is admitted by an invite that another node issues automatically, or else by the *cluster key*, the
//! founder's 24 words that administer the cluster. The `survey` methods obtain such an admission and return a `Join`,
//! which has not changed the computer yet.

use potluck_engine::message::Message;
use potluck_engine::recovery::LostComputer;
use potluck_engine::session::Session;
use potluck_engine::tasks::waiting;
use potluck_node::admin::{NodeInfo, Readmission};
use potluck_proto::id::ClusterId;
use potluck_proto::key::SecretKey;
use potluck_proto::member::{LossKind, NodeOfComputer};
use potluck_proto::text::phrase;
use potluck_proto::text::phrase::Key;
use zeroize::Zeroizing;

use super::prompter::{Prompter, TextQuestion, Wizard};
use super::{SetupOptions, space};
use crate::system::error::SystemError;
use crate::system::host::{HostContext, Passphrase, SetupEvent};
use crate::system::join::{Admission, Join, JoinOptions, PassphraseUse};

/// Reports the node of a `lost` computer as lost or stolen. Returns whether a node was reported.
pub(super) async fn report_lost_node(
    host: HostContext<'_>,
    session: &Session,
    lost: Option<&LostComputer>,
    fate: LossKind,
) -> bool {
    let Some(lost) = lost else { return false };
    // Backups from before 0.5.0 do not record whether the computer had a node.
    let has_node = lost.setup.as_ref().and_then(|(setup, _)| setup.has_node);
    if has_node == Some(false) {
        return false;
    }
    let labels = session.cluster().members().view().table.names().labels();
    let label = |node| labels.get(&node).cloned().unwrap_or_default();
    // A twin (a clone with the same key) may have copied that record from the computer that runs the node.
    let is_certain = has_node.is_some() && !lost.has_twin;
    let node = match session.own_node().node_of_computer(lost.host(), lost.last_backup().snapshot.time_ms, is_certain) {
        NodeOfComputer::Known(node) => node,
        NodeOfComputer::Among(nodes) => {
            if !nodes.is_empty() {
                host.listener
                    .report(SetupEvent::NodeAmbiguous { labels: nodes.into_iter().map(label).collect(), fate });
            }
            return false;
        }
    };
    let reported = waiting(
        host.observer,
        "the club to hear of the lost machine",
        Box::pin(session.own_node().report_node(node, fate)),
    );
    let reported = reported.await;
    let is_reported = matches!(reported, Ok(true));
    if !matches!(reported, Ok(false)) {
        host.listener.report(SetupEvent::NodeReported { label: label(node), fate, failure: reported.err() });
    }
    is_reported
}

/// Parses the words of a cluster key, and checks that it is the key of `cluster`.
pub(crate) fn parse_cluster_key(words: &str, cluster: ClusterId) -> Result<Key, SystemError> {
    let key = phrase::read(words).map_err(|why| SystemError::Unparsable(Message::plain(why)))?;
    if ClusterId::from(SecretKey::from_seed(&key).public()) != cluster {
        let why = "these words are not this club's key. It is on the founder's second paper, not on the recovery sheet";
        return Err(SystemError::Unparsable(Message::plain(why)));
    }
    Ok(key)
}

/// Creates a node on this computer that replaces the member's former one.
pub(super) struct Succession<'a, 'b, P> {
    pub(super) host: HostContext<'a>,
    pub(super) wizard: &'b Wizard<'b, P>,
    pub(super) options: &'b SetupOptions,
}

impl<'a, P: Prompter> Succession<'a, '_, P> {
    /// Prepares a join with an automatic invite. Returns `None` if the member is not entitled to one.
    async fn survey_invited(&self, session: &Session) -> Result<Option<Join<'a>>, SystemError> {
        let Some((lost, bytes)) = session.own_node().replaceable_node() else { return Ok(None) };
        let token =
            waiting(self.host.observer, "a machine that can invite", Box::pin(session.own_node().invite_replacement()))
                .await?;
        let mut join = self.survey_with(Admission::Invited(token))?;
        let table = session.cluster().members().view().table;
        join.is_additional_node =
            table.admin_records().owner(&session.vault_id()).is_some_and(|owner| owner.node != Some(lost));
        join.former_capacity = Some(bytes);
        Ok(Some(join))
    }

    /// Prepares a join that is admitted by the cluster key's `words`. Fails unless the member has had a node.
    fn survey_by_key(&self, session: &Session, words: &str) -> Result<Join<'a>, SystemError> {
        let key = parse_cluster_key(words, session.cluster_id())?;
        let table = session.cluster().members().view().table;
        let former = table.losses().former_node(&session.vault_id()).ok_or(SystemError::SpaceWithoutInvitation)?;
        let mut join = self.survey_with(Admission::ByClusterKey(Readmission::new(&key, session.vault_id(), &table)))?;
        join.former_capacity = Some(former.weight());
        Ok(join)
    }

    fn survey_with(&self, admission: Admission) -> Result<Join<'a>, SystemError> {
        Join::survey(self.host, admission, self.options.data.clone(), self.options.no_service)
    }

    /// Prepares a join by invite or by cluster key. The inner error explains why the computer is not admitted. The
    /// outer error comes from the prompter, and ends the setup.
    async fn survey_in(&self, session: &Session) -> Result<Result<Join<'a>, SystemError>, P::Error> {
        if let Some(words) = &self.options.cluster_key {
            return Ok(self.survey_by_key(session, words));
        }
        let invited =
            self.survey_invited(session).await.and_then(|join| join.ok_or(SystemError::SpaceWithoutInvitation));
        if invited.is_ok()
            || !session.cluster().members().view().table.losses().may_hold_cluster_key(&session.vault_id())
        {
            return Ok(invited);
        }
        if !self.wizard.is_interactive {
            return Ok(Err(SystemError::SpaceWithoutClusterKey));
        }
        let validate = |typed: Zeroizing<String>| {
            if typed.trim().is_empty() {
                return Ok(None);
            }
            parse_cluster_key(typed.trim(), session.cluster_id())?;
            Ok(Some(typed))
        };
        Ok(match self.wizard.ask_text(TextQuestion::ClusterKey, validate)? {
            Some(words) => self.survey_by_key(session, &words),
            None => Err(SystemError::SpaceWithoutClusterKey),
        })
    }

    /// Opens the vault, and calls `survey_in`.
    async fn survey(&self, passphrase: &Passphrase) -> Result<Result<Join<'a>, SystemError>, P::Error> {
        let session = match self.host.open(&self.host.chosen_vault()?, passphrase).await {
            Ok(session) => session,
            Err(why) => return Ok(Err(why.into())),
        };
        let surveyed = Box::pin(self.survey_in(&session)).await;
        session.close().await;
        surveyed
    }

    /// Prepares a join for a computer that was recovered in an earlier run. Returns `None` if it needs a manual invite.
    pub(super) async fn survey_recovered(&self) -> Result<Option<Join<'a>>, P::Error> {
        let vault = self.host.chosen_vault()?;
        if !vault.is_set_up() {
            return Ok(None);
        }
        let passphrase = match vault.needs_passphrase().map_err(SystemError::from)? {
            Some(false) => None,
            _ if self.options.cluster_key.is_some() => {
                self.wizard.prompter.passphrase(PassphraseUse::Opening, &vault, false)?
            }
            _ => return Ok(None),
        };
        match Box::pin(self.survey(&passphrase)).await? {
            Err(SystemError::SpaceWithoutInvitation) => Ok(None),
            surveyed => Ok(Some(surveyed?)),
        }
    }

    /// Creates the successor node, leaving `pending_bytes` bytes of the disk for the files that are still to be
    /// restored.
    ///
    /// A failure only causes a warning, because restoring the files matters more.
    pub(super) async fn create_successor(
        &self,
        passphrase: &Passphrase,
        pending_bytes: u64,
    ) -> Result<Option<NodeInfo>, P::Error> {
        let surveyed = Box::pin(self.survey(passphrase)).await?;
        let added = async {
            let join = surveyed?;
            let free = join.free_space(&[])?.saturating_sub(pending_bytes);
            let space = join.former_capacity.and_then(|bytes| space::successor_offer(bytes, free));
            let space = space.ok_or_else(|| {
                SystemError::Refused(Message::plain("its disk has too little room beside your files"))
            })?;
            Box::pin(join.add_node(&JoinOptions { space, passphrase: passphrase.clone(), ..JoinOptions::default() }))
                .await
        };
        Ok(added.await.unwrap_or_else(|why| {
            self.host.listener.report(SetupEvent::NoSuccessor(why));
            None
        }))
    }
}
