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

use super::{CopyUpdate, CopyUpdateError, CopyUpdateReport, PASS_TIMEOUT, STRIPE_TIMEOUT, newest_live_set};
use crate::copy::{CopyError, CopyFolder, CopyState, FolderSources};
use crate::session::{Progress, Session};

/// Up to this many stripes are always checked on the nodes. More are checked only if the nodes report missing data.
const ALWAYS_CHECKED_STRIPES: usize = 1024;

/// Unites the heads of the cluster and a copy. Returns those that no other head supersedes, and the ones among them
/// that only the copy has.
pub(super) fn merge_heads(
    session: &Session,
    of_cluster: &[SignedHead],
    of_copy: &[SignedHead],
) -> (HeadSet, Vec<SignedHead>) {
    let mut all = HeadSet::default();
    let own = (session.vault_id(), session.cluster_id());
    for head in of_cluster {
        all.offer(head.clone());
    }
    // `offer` adds the head to `all`. A later head may supersede it there, so `retain` checks again.
    let is_new =
        |head: &&SignedHead| (head.vault(), head.cluster) == own && all.offer((*head).clone()) == OfferOutcome::New;
    let mut lost = Vec::from_iter(of_copy.iter().filter(is_new).cloned());
    lost.retain(|head| all.contains(&head.id()));
    (all, lost)
}

/// Restores what the cluster has lost of a copy's last state. Returns whether that included heads.
pub(crate) async fn restore_cluster_from(session: &Session, copy: &CopyFolder) -> Result<bool, CopyUpdateError> {
    let update = CopyUpdate { session, copy, progress: &Progress::default() };
    let last = update.on_disk(STRIPE_TIMEOUT, |copy| copy.last_state(u64::MAX)).await?.unwrap_or_default();
    let heads = session.history().read_heads().await?.heads;
    let lost_heads = update.merge_copy_heads(&heads, &last)?.1;
    // Do nothing if the cluster has a newer state, which may have pruned much of what the copy has.
    if lost_heads.is_empty() && heads.iter().any(|head| !last.heads.contains(head)) {
        return Ok(false);
    }

    // A copy may have received its last state without the stripes. Such heads would make the cluster unreadable too, so
    // check that the state can be read.
    if !lost_heads.is_empty() {
        let mut sources = FolderSources::new(session.vault_id());
        let open = move |copy: &CopyFolder| sources.add_copy(copy.clone()).map(|_| sources);
        session.cluster().add_local_sources(update.on_disk(STRIPE_TIMEOUT, open).await?);
        update.target(&last).await?;
    }

    let mut needed = update.on_disk(PASS_TIMEOUT, CopyFolder::stripes).await?;
    needed.retain(|stripe| !last.is_leftover(stripe));
    let live_set = newest_live_set(&heads).max(newest_live_set(&lost_heads));
    update.restore_to_cluster(needed, (&lost_heads, live_set), &mut CopyUpdateReport::default()).await?;
    Ok(!lost_heads.is_empty())
}

impl CopyUpdate<'_> {
    /// Like `merge_heads`, but fails if a head that only the copy has belongs to a revoked device. The nodes would not
    /// accept that head, and a state without it would drop its backups.
    pub(super) fn merge_copy_heads(
        &self,
        heads: &[SignedHead],
        last: &CopyState,
    ) -> Result<(HeadSet, Vec<SignedHead>), CopyError> {
        let (all, lost) = merge_heads(self.session, heads, &last.heads);
        if lost.iter().any(|head| self.session.cluster().members().table().vault_states().is_revoked(&head.device)) {
            return Err(CopyError::Ahead("the device that made them has been revoked".into()));
        }
        Ok((all, lost))
    }

    /// Uploads the stripes among `kept` that the cluster has lost, even counting what offline nodes may hold. Then
    /// writes the lost `heads`, unless a stripe was rejected. `live_set` is the number of the newest live set.
    pub(super) async fn restore_to_cluster(
        &self,
        kept: BTreeSet<StripeId>,
        (heads, live_set): (&[SignedHead], u64),
        report: &mut CopyUpdateReport,
    ) -> Result<(), CopyUpdateError> {
        let cluster = self.session.cluster();
        if heads.is_empty()
            && kept.len() > ALWAYS_CHECKED_STRIPES
            && !cluster.auditor().has_lost_data(self.session.vault_id()).await
        {
            return Ok(());
        }

        let missing = cluster.auditor().find_missing_on_reachable(&Vec::from_iter(kept)).await;
        let unavailable_nodes = missing.silent.len();
        // `lacking` is the number of shards that a stripe is short of being readable, or `None` if no node knows the
        // stripe. Such a stripe lacks k shards, which only its header in the copy shows.
        for (stripe, lacking) in
            missing.stripes.into_iter().filter(|(_, lacking)| lacking.is_none_or(|it| it > unavailable_nodes))
        {
            let code = move |copy: &CopyFolder| {
                Ok(copy
                    .load(&stripe)
                    .filter(|it| lacking.is_some() || it.0.scheme.k() > unavailable_nodes)
                    .and_then(encode_shards))
            };
            let Some((header, shards)) = self.on_disk(STRIPE_TIMEOUT, code).await? else { continue };
            Progress::add(&self.progress.bytes_sent, shards.iter().map(|shard| shard.len() as u64).sum());
            match cluster.writer().put_stripe(&header, shards, live_set).await {
                Ok(_) => report.restored_to_cluster += 1,
                Err(why) => {
                    report.rejected += 1;
                    report.refusal = Some(why.to_string());
                }
            }
        }
        for head in heads {
            if let Some(why) = &report.refusal {
                return Err(CopyError::Ahead(why.clone()).into());
            }
            cluster.heads().write_head(head).await.map_err(|why| CopyError::Ahead(why.to_string()))?;
        }
        Ok(())
    }
}

/// Splits a stripe's data into shards and adds the parity shards.
fn encode_shards((header, data): (SignedHeader, Bytes)) -> Option<(SignedHeader, Vec<Bytes>)> {
    let scheme = header.scheme;
    let len = header.shard_len as usize;
    let mut parity = vec![0; scheme.m() * len];
    Codec::new(scheme).encode(&data, &mut parity).ok()?;
    let shards = |bytes: Bytes| (0..bytes.len() / len).map(move |index| bytes.slice(index * len..(index + 1) * len));
    Some((header, shards(data).chain(shards(parity.into())).collect()))
}
