//! Handles the live set numbers that devices send. Each prune publishes a *live set* with the next number, the list of
//! the stripes that the vault still needs.
//!
//! After a prune, a device announces the new number, so that this node collects the garbage soon. A device also
//! *claims* a number with each stripe that it stores, and only a later live set can remove that stripe. A number far
//! ahead would keep the stripe for ever, so it is refused.

use std::sync::Arc;

use potluck_proto::id::VaultId;
use potluck_proto::wire;
use potluck_proto::wire::Code;
use tokio::time::Instant;

use super::agreement::query_replicas;
use super::claims::{QuorumAnswer, is_far_ahead};
use crate::context::Subsystem;
use crate::vaults::Vaults;

/// Answers a `FollowLiveSet` call: accepts a device's hint of a new live set, which the garbage collection task then
/// verifies. Returns how far this node has collected the vault's garbage, with the seconds left of the grace period in
/// `waits_s`.
pub(crate) async fn answer_hint(
    vaults: &Arc<Vaults>,
    vault: VaultId,
    number: u64,
) -> Result<wire::FollowLiveSetReply, wire::Error> {
    vaults.live_sets.hint(vault, number);
    let progress = vaults.blocking(move |vaults| vaults.live_sets.progress(&vault)).await;
    let progress = progress.map_err(|error| wire::Error::new(Code::Internal, error.to_string()))?;
    let grace_period = vaults
        .membership
        .view()
        .table
        .vault_states()
        .vault_policy(&vault)
        .map(|vault_policy| vault_policy.grace_period)
        .unwrap_or_default();
    let now = vaults.timestamp();
    Ok(wire::FollowLiveSetReply {
        waits_s: vaults
            .live_sets
            .with_followed(&vault, |followed| followed.grace_period_left(grace_period, now))
            .as_secs(),
        ..progress
    })
}

/// Fails if a device names a live set that its vault has not reached, according to a quorum of up-to-date head
/// replicas. They are asked only if the number is well ahead of the live set by which this node collects garbage.
pub(crate) async fn check_claimed_live_set(
    vaults: &Arc<Vaults>,
    vault: VaultId,
    number: u64,
) -> Result<(), wire::Error> {
    if !is_far_ahead(number, vaults.live_sets.followed_number(&vault)) {
        return Ok(());
    }
    // The replicas' answer is cached for each vault. If that cache is full, the claim is accepted unchecked.
    let Some(answer) = vaults.live_sets.claims.entry(vault, Instant::now()) else { return Ok(()) };
    let mut answer = answer.lock().await;
    if !answer.is_fresh(Instant::now()) {
        let newest = query_replicas(vaults, &vaults.membership.view(), vault).await.map(|agreed| agreed.number);
        *answer = QuorumAnswer { at: Some(Instant::now()), newest };
        if let Some(newest) = newest.filter(|newest| *newest > 0) {
            vaults.live_sets.hint(vault, newest);
        }
    }
    if !answer.refuses(number) {
        return Ok(());
    }
    tracing::warn!(vault = %vault.short(), number, "a device names a sweep that its vault has not reached");
    Err(wire::Error::new(Code::BadRequest, "the vault has not been pruned as often as this device says"))
}
