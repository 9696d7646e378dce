//! Makes first contact with a cluster, before there is a session or when its saved addresses are outdated.
//!
//! The addresses come from a recovery sheet, an invite or a token. The user can add one with `--node`, which is
//! `env.node`. Each endpoint has a *gate*, which decides what the endpoint presents to nodes and which nodes it
//! accepts.
//!
//! A `DeviceToken` has the keys of a guest. A `ShortToken` is a short code with which an invite or a device token is
//! fetched from a node. An `Invitation` is either such a short token, or (`Single`) an invite for a vault alone.

use std::sync::Arc;

use potluck_net::Endpoint;
use potluck_proto::human::Address;
use potluck_proto::id::ClusterId;
use potluck_proto::invite::{Invitation, ShortToken};
use potluck_proto::key::SecretKey;
use potluck_proto::wire;

use crate::cluster::gate::ClientGate;
use crate::cluster::join;
use crate::cluster::join::JoinError;
use crate::session::{CLOSE_TIMEOUT, Environment, SessionError};
use crate::vault::keys::VaultSecret;
use crate::vault::sheet::SheetNode;
use crate::vault::token::DeviceToken;

/// Returns the nodes to contact first: the one at the address that the user gave, if any, and the `known` ones.
pub(super) async fn initial_contacts(
    env: &Environment,
    endpoint: &Endpoint,
    known: &[SheetNode],
) -> Result<Vec<SheetNode>, JoinError> {
    let Some(user_address) = &env.node else { return Ok(known.to_vec()) };
    match join::identify_node(endpoint, user_address).await {
        Ok(node) => Ok([&[node], known].concat()),
        Err(error) if known.is_empty() => Err(error),
        Err(error) => {
            tracing::warn!(%error, "cannot use the named node");
            Ok(known.to_vec())
        }
    }
}

/// Returns the invite with the address from `--node` added to its addresses.
pub(super) async fn invite_with_user_address(env: &Environment, token: Invitation) -> Invitation {
    match token {
        Invitation::Short(token) => Invitation::Short(token_with_user_address(env, token).await),
        Invitation::Single(mut token) => {
            // This kind of invite, for a vault alone, sends its secret to the address. So skip an address that is known
            // to belong to another node than the inviter.
            if let Some(user_address) = &env.node
                && user_address.key.is_none_or(|key| key == token.inviter)
            {
                token.addresses.splice(..0, user_address.resolve().await.unwrap_or_default());
            }
            Invitation::Single(token)
        }
    }
}

/// Adds the node address that the user gave to a short token's bootstrap addresses.
pub(super) async fn token_with_user_address(env: &Environment, mut token: ShortToken) -> ShortToken {
    if let Some(user_address) = &env.node {
        token.addresses.extend(user_address.resolve().await.unwrap_or_default().into_iter().map(Address::Numeric));
    }
    token
}

/// Binds an endpoint with a throwaway key.
pub(super) fn anonymous_endpoint(env: &Environment, cluster: ClusterId) -> Result<Endpoint, SessionError> {
    let gate = Arc::new(ClientGate::anonymous(cluster));
    Ok((env.bind)(&SecretKey::generate(&mut env.rng()?), gate, env.endpoint_limits())?)
}

/// Binds an endpoint that authenticates with the vault's own key. Its gate is *anonymous*, that is, presents no
/// certificate.
pub(super) fn vault_key_endpoint(
    env: &Environment,
    vault: &VaultSecret,
    cluster: ClusterId,
) -> Result<Endpoint, SessionError> {
    let gate = Arc::new(ClientGate::anonymous(cluster));
    Ok((env.bind)(&vault.signing(), gate, env.endpoint_limits())?)
}

/// Fetches the member table, authenticating as the device in a token.
pub(super) async fn fetch_members_with_token(
    env: &Environment,
    token: &DeviceToken,
) -> Result<wire::Table, SessionError> {
    let gate = Arc::new(ClientGate::device(token.cluster(), token.cert.clone(), token.vault_cert.clone()));
    let endpoint = (env.bind)(&token.device, gate, env.endpoint_limits())?;
    let table = match initial_contacts(env, &endpoint, &token.nodes).await {
        Ok(contacts) => join::fetch_members(&endpoint, token.cluster(), &contacts).await,
        Err(error) => Err(error),
    };
    endpoint.close(CLOSE_TIMEOUT).await;
    Ok(table?)
}
