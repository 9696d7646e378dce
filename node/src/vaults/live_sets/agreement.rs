//! Decides by which live set, a prune's list of needed stripes, this node may safely collect a vault's garbage.
//!
//! Each head names a live set, and a replica has several heads if devices have written concurrently. A replica votes
//! only if it is *settled*, which means that it has caught up with the others. It is safe to use the live set that a
//! quorum votes for:
//!
//! 1. A replica votes only if all its heads name that live set. A head that names another might need stripes that this
//!    live set omits.
//! 2. Once its heads name that live set, the replica accepts no head that names an older one. `Replica::write` enforces
//!    that.
//! 3. Any two quorums overlap. So the live set covers every commit that was acknowledged earlier, and every later
//!    writer knows it.
//!
//! The same replies also tell how far the deletion grace period has advanced on most replicas.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use potluck_proto::head::SignedHead;
use potluck_proto::id::{Digest, ID_LEN, StripeId, VaultId};

use crate::membership::View;
use crate::vaults::{Vaults, head_reads};

/// What a vault's head replicas agree on.
pub(super) struct AgreedLiveSet {
    /// The live set's number, or 0 before the first.
    pub(super) number: u64,
    /// The stripe that contains the live set.
    pub(super) stripe: StripeId,
    /// The number of the newest live set whose grace period is over on most replicas.
    pub(super) grace_ended_through: u64,
}

/// Asks a vault's head replicas for its live set. Returns `None` if no settled quorum agrees.
pub(super) async fn query_replicas(vaults: &Arc<Vaults>, view: &View, vault: VaultId) -> Option<AgreedLiveSet> {
    let replicas = view.head_replicas(&vault);
    let answers = head_reads::ask_replicas(vaults, view, vault).await;
    // `delay_elapsed` is the number of the newest live set whose grace period is over. It is missing if the vault has
    // no grace period.
    let mut progress = Vec::from_iter(answers.iter().map(|answer| answer.delay_elapsed.unwrap_or(u64::MAX)));
    progress.sort_unstable();
    // Take the highest number that more than half of the replicas have reached.
    let grace_ended_through = progress.iter().rev().nth(replicas.len() / 2).copied().unwrap_or(0);
    let votes =
        answers.into_iter().filter(|answer| answer.settled).map(|answer| named_live_sets(view, vault, answer.heads));
    let (number, stripe) = agreed_on(votes, replicas.quorum())?;
    Some(AgreedLiveSet { number, stripe, grace_ended_through })
}

/// Returns the numbers and hashes of the live sets that one replica's heads name. The replica votes only if they agree.
///
/// Only the owner's devices may introduce a live set, so a guest's head is normally ignored. The exception is one that
/// names an older live set, which makes the replica abstain. For example, if the owner's heads name 5 and a guest's
/// names 4, live set 5 may omit that guest's stripes.
fn named_live_sets(view: &View, vault: VaultId, heads: Vec<Bytes>) -> BTreeSet<(u64, Digest)> {
    let decoded = heads.into_iter().filter_map(|head| SignedHead::decode(head).ok());
    let genuine = decoded.filter(|head| head.vault() == vault && head.cluster == view.table.cluster());
    let (guest_heads, owner_heads): (Vec<_>, Vec<_>) = genuine.partition(|head| head.is_from_guest());
    let newest = owner_heads.iter().map(|head| head.live_set).max().unwrap_or(0);
    let outdated_guest_heads = guest_heads.iter().filter(|head| head.live_set < newest);
    owner_heads.iter().chain(outdated_guest_heads).map(|head| (head.live_set, head.live_set_hash)).collect()
}

/// Returns the number of the live set that a quorum agrees on, and the stripe that contains it. `replicas` has, for
/// each settled replica, the live sets that its heads name. A replica without heads votes for number 0.
pub(crate) fn agreed_on(
    replicas: impl IntoIterator<Item = BTreeSet<(u64, Digest)>>,
    quorum: usize,
) -> Option<(u64, StripeId)> {
    let mut votes: BTreeMap<(u64, Digest), usize> = BTreeMap::new();
    // A replica whose heads name several live sets abstains.
    for mut named in replicas.into_iter().filter(|named| named.len() < 2) {
        let no_live_set = (0, Digest([0; ID_LEN]));
        *votes.entry(named.pop_first().unwrap_or(no_live_set)).or_default() += 1;
    }
    let ((number, hash), _) = votes.into_iter().find(|(_, votes)| *votes >= quorum)?;
    // The hash by which a head names a live set is the id of the stripe that contains it.
    Some((number, StripeId(hash.0)))
}
