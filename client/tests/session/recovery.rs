//! Recovery from the words and an address, when that address leads into another cluster.

use std::sync::Arc;

use potluck_engine::cluster::gate::ClientGate;
use potluck_engine::cluster::join::{JoinError, redeem_vault};
use potluck_engine::session::{Environment, Session, SessionError};
use potluck_engine::vault::keyfile::Protection;
use potluck_net::EndpointLimits;
use potluck_proto::invite::InviteKind;

use crate::cluster::Cluster;

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_is_believed_only_from_a_head_of_the_vault() {
    let real = Cluster::of(1).await;
    let other = Cluster::of(1).await;
    let env = Environment::real().unwrap();
    let (session, sheet) = real.vault("laptop", None).await;
    session.close().await;
    // Any cluster can admit a vault whose id it has learnt.
    let token = other.invite(InviteKind::Vault, 1);
    let gate = Arc::new(ClientGate::anonymous(token.cluster));
    let endpoint = (env.bind)(&sheet.secret.signing(), gate, EndpointLimits::client()).unwrap();
    redeem_vault(&endpoint, &(&token).into(), 0).await.unwrap();

    let folder = real.machine("new");
    let recover = async |address: String| {
        let env = Environment { node: Some(address.parse().unwrap()), ..env.clone() };
        Session::recover_at(&env, folder.clone(), sheet.secret.clone(), Protection::Bare).await
    };
    let refused = recover(token.addresses[0].to_string()).await.err().unwrap();
    assert!(matches!(refused, SessionError::Join(JoinError::Unconfirmed)), "{refused}");
    assert!(!folder.is_set_up());
    let (session, _) = recover(sheet.nodes[0].to_string()).await.unwrap();
    assert_eq!(session.cluster_id(), sheet.cluster);
    session.close().await;
    real.end().await;
    other.end().await;
}
