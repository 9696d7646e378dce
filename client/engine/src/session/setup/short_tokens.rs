//! Requests that need only a *short token*, and no vault on this computer. A short token is a short code with which an
//! invite or a *device token* (a guest's keys, issued by the vault's owner) is fetched from a node.

use potluck_proto::invite::ShortToken;
use potluck_proto::wire;

use super::contacts::{anonymous_endpoint, token_with_user_address};
use crate::cluster::join;
use crate::cluster::join::JoinError;
use crate::session::{CLOSE_TIMEOUT, Environment, SessionError};
use crate::vault::token::DeviceToken;

/// Fetches and decrypts the device token that a short token refers to.
pub async fn fetch_device_token(env: &Environment, short: ShortToken) -> Result<DeviceToken, SessionError> {
    let endpoint = anonymous_endpoint(env, short.cluster)?;
    let short = token_with_user_address(env, short).await;
    let key_bundle = join::fetch_key_bundle(&endpoint, &short).await;
    endpoint.close(CLOSE_TIMEOUT).await;
    let unsealed = DeviceToken::unseal(&short, &key_bundle?);
    Ok(unsealed.ok_or_else(|| JoinError::BadAnswer("the keys that it keeps are not this token's".into()))?)
}

/// An invite admits both a node and a vault. This cancels whichever of the two has not joined, so that nobody else can
/// use it.
pub async fn void_invite(env: &Environment, invite: ShortToken) -> Result<(), SessionError> {
    let endpoint = anonymous_endpoint(env, invite.cluster)?;
    let invite = token_with_user_address(env, invite).await;
    let cancelled = join::cancel_token(&endpoint, &invite).await;
    endpoint.close(CLOSE_TIMEOUT).await;
    Ok(cancelled?)
}

/// Returns the member table and the terms of an invite, without redeeming it.
pub async fn preview(env: &Environment, invite: ShortToken) -> Result<wire::Redeemed, SessionError> {
    let endpoint = anonymous_endpoint(env, invite.cluster)?;
    let invite = token_with_user_address(env, invite).await;
    let terms = join::preview(&endpoint, &invite).await;
    endpoint.close(CLOSE_TIMEOUT).await;
    Ok(terms?)
}
