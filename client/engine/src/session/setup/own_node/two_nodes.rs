//! Handles the loss of a node in a cluster of two. The surviving node is not a quorum by itself, so no vote can remove
//! the lost one from the ring. Instead, the lost node's owner *retires* it: asks the survivor to remove it,
//! authenticated by the recovery phrase.

use super::OwnNode;
use crate::cluster::join;
use crate::session::setup::{CLOSE_TIMEOUT, initial_contacts, vault_key_endpoint};
use crate::session::{Environment, SessionError};

impl OwnNode<'_> {
    /// Retires this member's node if the cluster has two nodes and this one does not answer. Returns its label in that
    /// case.
    pub async fn retire_in_cluster_of_two(self, env: &Environment) -> Result<Option<String>, SessionError> {
        let table = self.session.cluster().members().table();
        if table.members().count() != 2 {
            return Ok(None);
        }
        let Some(owner) = table.admin_records().owner(&self.session.vault_id()) else {
            return Ok(None);
        };
        let nodes = self.session.cluster().reports().status_for_verdict().await;
        let is_silent = |id| nodes.iter().any(|node| node.node == id && node.reply().is_none());
        // A member's nodes are those in the member's zone.
        let Some(lost) = table.members().find(|it| it.cert.zone() == owner.zone && is_silent(it.node())) else {
            return Ok(None);
        };

        let mut survivor = self.session.access().bootstrap_nodes();
        survivor.retain(|contact| contact.node != lost.node());
        let endpoint = vault_key_endpoint(env, self.session.secret()?, table.cluster())?;
        let asked = async {
            let survivor = initial_contacts(env, &endpoint, &survivor).await?;
            join::fetch_vault_without(&endpoint, table.cluster(), &survivor, Some(lost)).await
        };
        let asked = asked.await;
        endpoint.close(CLOSE_TIMEOUT).await;
        self.session.cluster().members().merge(&asked?.1);
        if self.session.cluster().connect().await?.ring.contains(&lost.node()) {
            return Err(join::JoinError::Refused("its Potluck is too old for this".into()).into());
        }
        self.wait_for_new_quorum().await;
        Ok(table.names().labels().remove(&lost.node()))
    }
}
