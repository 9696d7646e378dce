//! A lost computer's node: the cluster hears what has become of it, and the new computer takes its place.

use potluck_engine::message::Message;
use potluck_engine::recovery::LostComputer;
use potluck_engine::session::Session;
use potluck_engine::tasks::waiting;
use potluck_node::admin::{About, Readmission};
use potluck_proto::id::ClusterId;
use potluck_proto::key::SecretKey;
use potluck_proto::member::{Fate, NodeOfComputer};
use potluck_proto::text::phrase::{self, Key};

use super::guide::{Answer, Asker, Guide, Question};
use super::{Wishes, space};
use crate::system::error::MachineError;
use crate::system::host::{Host, Notice, Passphrase};
use crate::system::join::{Admission, Join, JoinOptions, PassphraseUse};

/// Tells the cluster of the node that has run on a `lost` computer. Returns whether there was one to tell of.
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

/// Reads the words of the key of this `cluster`.
pub(crate) fn cluster_key(words: &str, cluster: ClusterId) -> Result<Key, MachineError> {
    let key = phrase::read(words).map_err(|why| MachineError::Garbled(Message::plain(why)))?;
    if ClusterId::from(SecretKey::from_seed(&key).public()) != cluster {
        let why = "these words are not this club's key. It is on the founder's second paper, not on the recovery sheet";
        return Err(MachineError::Garbled(Message::plain(why)));
    }
    Ok(key)
}

/// A computer that is to get a node in place of its member's former one.
pub(super) struct Succession<'a, 'b, G> {
    pub(super) host: Host<'a>,
    pub(super) asker: &'b Asker<'b, G>,
    pub(super) wishes: &'b Wishes,
}

impl<'a, G: Guide> Succession<'a, '_, G> {
    /// Surveys the computer with an invite that some node makes unasked. `None` if the member has no right to one.
    async fn survey_invited(&self, session: &Session) -> Result<Option<Join<'a>>, MachineError> {
        let Some((lost, bytes)) = session.vacant_machine() else { return Ok(None) };
        let token =
            waiting(self.host.observer, "a machine that can invite", Box::pin(session.invite_successor())).await?;
        let mut join = self.survey_with(Admission::Invited(token))?;
        let table = session.cluster().members().view().table;
        join.is_further_machine = table.owner(&session.vault_id()).is_some_and(|owner| owner.node != Some(lost));
        join.former_space = Some(bytes);
        Ok(Some(join))
    }

    fn survey_by_key(&self, session: &Session, words: &str) -> Result<Join<'a>, MachineError> {
        let key = cluster_key(words, session.cluster_id())?;
        let table = session.cluster().members().view().table;
        let former = table.former_node(&session.vault_id()).ok_or(MachineError::SpaceWithoutInvitation)?;
        let mut join = self.survey_with(Admission::ByClusterKey(Readmission::new(&key, session.vault_id(), &table)))?;
        join.former_space = Some(former.weight());
        Ok(join)
    }

    fn survey_with(&self, admission: Admission) -> Result<Join<'a>, MachineError> {
        Join::survey(self.host, admission, self.wishes.data.clone(), self.wishes.no_service)
    }

    /// The inner error says why the computer is not admitted. The outer one ends the dialogue.
    async fn survey_in(&self, session: &Session) -> Result<Result<Join<'a>, MachineError>, G::Error> {
        if let Some(words) = &self.wishes.cluster_key {
            return Ok(self.survey_by_key(session, words));
        }
        let invited =
            self.survey_invited(session).await.and_then(|join| join.ok_or(MachineError::SpaceWithoutInvitation));
        if invited.is_ok() || !session.cluster().members().view().table.may_hold_cluster_key(&session.vault_id()) {
            return Ok(invited);
        }
        if !self.asker.asks {
            return Ok(Err(MachineError::SpaceWithoutClusterKey));
        }
        let read = |answer: &Answer| match answer.text.trim() {
            "" => Ok(None),
            words => cluster_key(words, session.cluster_id()).map(|_| Some(answer.text.clone())),
        };
        Ok(match self.asker.until(Question::ClusterKey, read)? {
            Some(words) => self.survey_by_key(session, &words),
            None => Err(MachineError::SpaceWithoutClusterKey),
        })
    }

    async fn survey(&self, passphrase: &Passphrase) -> Result<Result<Join<'a>, MachineError>, G::Error> {
        let session = match self.host.open(&self.host.chosen_vault()?, passphrase).await {
            Ok(session) => session,
            Err(why) => return Ok(Err(why.into())),
        };
        let surveyed = Box::pin(self.survey_in(&session)).await;
        session.close().await;
        surveyed
    }

    /// Surveys a computer that was recovered earlier. `None` if it needs an invitation from a person.
    pub(super) async fn survey_later(&self) -> Result<Option<Join<'a>>, G::Error> {
        let vault = self.host.chosen_vault()?;
        if !vault.is_set_up() {
            return Ok(None);
        }
        let passphrase = match vault.needs_passphrase().map_err(MachineError::from)? {
            Some(false) => None,
            _ if self.wishes.cluster_key.is_some() => {
                self.asker.guide.passphrase(PassphraseUse::Opening, &vault, false)?
            }
            _ => return Ok(None),
        };
        match Box::pin(self.survey(&passphrase)).await? {
            Err(MachineError::SpaceWithoutInvitation) => Ok(None),
            surveyed => Ok(Some(surveyed?)),
        }
    }

    /// Gives this computer a node in the reported one's place. The files still need `coming` bytes of the disk.
    ///
    /// A failure is only a notice, since the files matter more.
    pub(super) async fn take_place(&self, passphrase: &Passphrase, coming: u64) -> Result<Option<About>, G::Error> {
        let surveyed = Box::pin(self.survey(passphrase)).await?;
        let added = async {
            let join = surveyed?;
            let free = join.free(&[])?.saturating_sub(coming);
            let space = join.former_space.and_then(|bytes| space::of_successor(bytes, free));
            let space = space.ok_or_else(|| {
                MachineError::Refused(Message::plain("its disk has too little room beside your files"))
            })?;
            Box::pin(join.add_node(&JoinOptions { space, passphrase: passphrase.clone(), ..JoinOptions::default() }))
                .await
        };
        Ok(added.await.unwrap_or_else(|why| {
            self.host.listener.tell(Notice::NoSuccessor(why));
            None
        }))
    }
}
