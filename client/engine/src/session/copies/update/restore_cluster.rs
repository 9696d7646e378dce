//! Restores to the cluster the stripes and heads that it has lost and that a *copy* (a replica of the vault in a local
//! folder) still has.
//!
//! A copy's *last state* has the vault's heads as of its last update. *Leftovers* are stripes in the copy that this
//! state does not need.

use std::collections::BTreeSet;

use bytes::Bytes;
use potluck_proto::coding::codec::Codec;
use potluck_proto::head::{HeadSet, OfferOutcome, SignedHead};
use potluck_proto::id::StripeId;
use potluck_proto::stripe::SignedHeader;

use super::{ANY_TIME, CopyUpdate, CopyUpdateError, CopyUpdateReport, PASS_TIMEOUT, STRIPE_TIMEOUT, newest_live_set};
use crate::copy::{CopyError, CopyFolder, CopyState, FolderSources};
use crate::session::{Progress, Session};

/// Up to this many stripes are always checked on the nodes. More are checked only if the nodes report missing data.
const ALWAYS_CHECKED_STRIPES: usize = 1024;

/// The heads of the cluster and of a copy together.
pub(super) struct MergedHeads {
    /// The heads that no other head supersedes.
    pub(super) newest: HeadSet,
    /// Those among them that only the copy has.
    pub(super) copy_only: Vec<SignedHead>,
}

/// Unites the heads of the cluster and a copy. Ignores the copy's heads of another vault or cluster.
pub(super) fn merge_heads(session: &Session, cluster_heads: &[SignedHead], copy_heads: &[SignedHead]) -> MergedHeads {
    let mut newest = HeadSet::default();
    for head in cluster_heads {
        newest.offer(head.clone());
    }
    let mut copy_only = Vec::new();
    for head in copy_heads {
        let is_of_this_vault = head.vault() == session.vault_id() && head.cluster == session.cluster_id();
        if is_of_this_vault && newest.offer(head.clone()) == OfferOutcome::New {
            copy_only.push(head.clone());
        }
    }
    // One of the copy's heads may have been superseded by a later one.
    copy_only.retain(|head| newest.contains(&head.id()));
    MergedHeads { newest, copy_only }
}

/// Restores the stripes and heads that the cluster has lost of a copy's last state, and returns whether any head was
/// restored. Does nothing if the cluster has lost no head and has a newer state.
pub(crate) async fn restore_cluster_from(session: &Session, copy: &CopyFolder) -> Result<bool, CopyUpdateError> {
    let update = CopyUpdate { session, copy, progress: &Progress::default() };
    let last_state = update.run_on_disk(STRIPE_TIMEOUT, |copy| copy.last_state(ANY_TIME)).await?.unwrap_or_default();
    let cluster_heads = session.history().read_heads().await?.heads;
    let copy_only_heads = update.merge_copy_heads(&cluster_heads, &last_state)?.copy_only;
    let has_lost_heads = !copy_only_heads.is_empty();
    if has_lost_heads {
        update.ensure_readable(&last_state).await?;
    } else if cluster_heads.iter().any(|head| !last_state.heads.contains(head)) {
        // The cluster has a newer state, which may have pruned much of what the copy has.
        return Ok(false);
    }

    let mut needed = update.run_on_disk(PASS_TIMEOUT, CopyFolder::stripes).await?;
    needed.retain(|stripe| !last_state.is_leftover(stripe));
    let live_set = newest_live_set(&cluster_heads).max(newest_live_set(&copy_only_heads));
    update.restore_to_cluster(needed, &copy_only_heads, live_set, &mut CopyUpdateReport::default()).await?;
    Ok(has_lost_heads)
}

impl CopyUpdate<'_> {
    /// Fails unless the copy's last state can be read from the copy and the cluster together. A sync program may have
    /// delivered that state without its stripes, and restoring such heads would make the cluster unreadable too.
    ///
    /// The check reads all trees of that state. As a side effect, the session reads from the copy from now on.
    async fn ensure_readable(&self, last_state: &CopyState) -> Result<(), CopyUpdateError> {
        let mut sources = FolderSources::new(self.session.vault_id());
        let open = move |copy: &CopyFolder| sources.add_copy(copy.clone()).map(|_| sources);
        self.session.cluster().add_local_sources(self.run_on_disk(STRIPE_TIMEOUT, open).await?);
        self.load_target(last_state).await?;
        Ok(())
    }

    /// Like `merge_heads`, but fails if a head that only the copy has belongs to a revoked device. The nodes would not
    /// accept that head, and a state without it would drop its backups.
    pub(super) fn merge_copy_heads(
        &self,
        cluster_heads: &[SignedHead],
        last_state: &CopyState,
    ) -> Result<MergedHeads, CopyError> {
        let merged = merge_heads(self.session, cluster_heads, &last_state.heads);
        let is_by_revoked_device =
            |head: &SignedHead| self.session.cluster().members().table().vault_states().is_revoked(&head.device);
        if merged.copy_only.iter().any(is_by_revoked_device) {
            return Err(CopyError::ClusterRefusesNewerState("the device that made them has been revoked".into()));
        }
        Ok(merged)
    }

    /// Uploads the `needed` stripes that the cluster has lost, and then writes the `copy_only_heads`. `live_set` is the
    /// number of the newest live set.
    ///
    /// A stripe that the nodes reject is counted in `report`. It is an error only if there are heads to write.
    pub(super) async fn restore_to_cluster(
        &self,
        needed: BTreeSet<StripeId>,
        copy_only_heads: &[SignedHead],
        live_set: u64,
        report: &mut CopyUpdateReport,
    ) -> Result<(), CopyUpdateError> {
        let cluster = self.session.cluster();
        // Check the stripes if a head is lost, if they are few, or if the nodes report lost data.
        let should_check = !copy_only_heads.is_empty()
            || needed.len() <= ALWAYS_CHECKED_STRIPES
            || cluster.auditor().has_lost_data(self.session.vault_id()).await;
        if !should_check {
            return Ok(());
        }

        let missing = cluster.auditor().find_missing_on_reachable(&Vec::from_iter(needed)).await;
        let offline_nodes = missing.silent.len();
        for (stripe, lacking_shards) in missing.stripes {
            let Some((header, shards)) = self.encode_if_lost(stripe, lacking_shards, offline_nodes).await? else {
                continue;
            };
            Progress::add(&self.progress.bytes_sent, shards.iter().map(|shard| shard.len() as u64).sum());
            match cluster.writer().put_stripe(&header, shards, live_set).await {
                Ok(_) => report.restored_to_cluster += 1,
                Err(why) => {
                    report.rejected += 1;
                    report.refusal = Some(why.to_string());
                }
            }
        }
        for head in copy_only_heads {
            if let Some(why) = &report.refusal {
                return Err(CopyError::ClusterRefusesNewerState(why.clone()).into());
            }
            cluster
                .heads()
                .write_head(head)
                .await
                .map_err(|why| CopyError::ClusterRefusesNewerState(why.to_string()))?;
        }
        Ok(())
    }

    /// Loads a stripe from the copy and encodes it, if the cluster has lost it. `offline_nodes` is the number of nodes
    /// that do not answer. Each may hold one shard, so the stripe is lost only if it lacks more shards than that.
    ///
    /// `lacking_shards` is how many shards the stripe is short of being readable. It is `None` if no node knows the
    /// stripe, which then lacks k shards; only its header in the copy shows what k is.
    async fn encode_if_lost(
        &self,
        stripe: StripeId,
        lacking_shards: Option<usize>,
        offline_nodes: usize,
    ) -> Result<Option<(SignedHeader, Vec<Bytes>)>, CopyUpdateError> {
        if lacking_shards.is_some_and(|count| count <= offline_nodes) {
            return Ok(None);
        }
        self.run_on_disk(STRIPE_TIMEOUT, move |copy| {
            let Some((header, data)) = copy.load_stripe(&stripe) else { return Ok(None) };
            let is_lost = lacking_shards.unwrap_or(header.scheme.k()) > offline_nodes;
            Ok(if is_lost { encode_shards(header, data) } else { None })
        })
        .await
    }
}

/// Splits a stripe's data into shards and adds the parity shards.
fn encode_shards(header: SignedHeader, data: Bytes) -> Option<(SignedHeader, Vec<Bytes>)> {
    let scheme = header.scheme;
    let shard_len = header.shard_len as usize;
    let mut parity = vec![0; scheme.m() * shard_len];
    Codec::new(scheme).encode(&data, &mut parity).ok()?;
    let split_into_shards = |bytes: Bytes| {
        (0..bytes.len() / shard_len).map(move |index| bytes.slice(index * shard_len..(index + 1) * shard_len))
    };
    Some((header, split_into_shards(data).chain(split_into_shards(parity.into())).collect()))
}
