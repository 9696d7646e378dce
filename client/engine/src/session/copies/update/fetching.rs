//! Fetches stripes from the cluster into a *copy* (a replica of a vault in a local folder).
//!
//! A stripe that cannot be read is either *unavailable*, if offline nodes may still have enough of its shards, or else
//! *lost*. An unavailable stripe fails the update. Of a lost one, the copy keeps the 64 KiB blocks that can be decoded.

use std::collections::BTreeSet;

use futures_util::stream;
use futures_util::stream::StreamExt;
use potluck_proto::id::StripeId;

use super::{CopyUpdate, CopyUpdateError, CopyUpdateReport, STRIPE_TIMEOUT};
use crate::copy::{CopyError, CopyFolder};
use crate::session::Progress;
use crate::session::read::footprint::Footprint;

/// The number of stripes that are fetched concurrently.
const CONCURRENT_FETCHES: usize = 4;

/// After this many stripes in a row have failed, the update assumes that too few nodes are up, and stops.
const MAX_CONSECUTIVE_FAILURES: u64 = 64;

impl CopyUpdate<'_> {
    /// Fetches these stripes into the copy, and returns those that are lost. Fails if any stripe is unavailable. The
    /// `footprint` gives each stripe's referenced bytes, in which progress is counted.
    pub(super) async fn fetch(
        &self,
        stripes: BTreeSet<StripeId>,
        footprint: &Footprint,
        report: &mut CopyUpdateReport,
    ) -> Result<BTreeSet<StripeId>, CopyUpdateError> {
        self.add_to_progress_total(&stripes, footprint);
        let mut stripes = Vec::from_iter(stripes);
        // Stripes with neighbouring ids have the same home nodes. Sort by the id's tail to spread the load over all
        // uplinks.
        stripes.sort_unstable_by(|left, right| left.0[16..].cmp(&right.0[16..]));
        let stripe_count = stripes.len() as u64;
        let mut fetches = stream::iter(stripes)
            .map(|stripe| async move { (stripe, self.fetch_one(stripe).await) })
            .buffer_unordered(CONCURRENT_FETCHES);

        let mut consecutive_failures = 0;
        let mut lost = BTreeSet::new();
        while consecutive_failures < MAX_CONSECUTIVE_FAILURES
            && let Some((stripe, fetched)) = fetches.next().await
        {
            if let Some(bytes) = fetched? {
                report.fetched += 1;
                report.fetched_bytes += bytes;
                consecutive_failures = 0;
            } else if self.is_lost(stripe).await {
                lost.insert(stripe);
                self.fetch_partial(stripe).await?;
            } else {
                consecutive_failures += 1;
            }
            Progress::add(&self.progress.bytes_read, footprint.bytes_in(&stripe));
        }

        let unavailable_count = stripe_count - report.fetched - lost.len() as u64;
        if unavailable_count > 0 {
            return Err(CopyError::StripesUnavailable(unavailable_count).into());
        }
        Ok(lost)
    }

    /// Returns whether the nodes that are up have all of these stripes.
    pub(super) async fn can_fetch(&self, stripes: &BTreeSet<StripeId>) -> bool {
        let stripes = Vec::from_iter(stripes.iter().copied());
        let missing = self.session.cluster().auditor().find_missing_on_reachable(&stripes).await;
        missing.stripes.is_empty()
    }

    /// Returns whether an unreadable stripe would stay unreadable even if all offline nodes came back.
    async fn is_lost(&self, stripe: StripeId) -> bool {
        let cluster = self.session.cluster();
        if cluster.is_local_only() {
            // The session reads only local folders, so there are no nodes that could come back.
            return true;
        }
        let missing = cluster.auditor().find_missing_on_reachable(&[stripe]).await;
        let Some(known_shortfall) = missing.stripes.get(&stripe) else { return false };
        // If no node knows the stripe, its scheme is unknown too, but it lacks at least one shard.
        let lacking_shards = known_shortfall.unwrap_or(1);
        let offline_nodes = missing.silent.len();
        lacking_shards > offline_nodes
    }

    /// Copies the blocks of a lost stripe that can still be decoded.
    async fn fetch_partial(&self, stripe: StripeId) -> Result<(), CopyUpdateError> {
        let salvaged = self.session.cluster().reader().salvage_blocks(stripe).await;
        let Some((header, blocks)) = salvaged.filter(|(_, blocks)| !blocks.is_empty()) else { return Ok(()) };
        self.run_on_disk(STRIPE_TIMEOUT, move |copy| copy.store_partial(&header, &blocks)).await
    }

    /// Fetches one stripe into the copy. Returns its size in bytes, or `None` if it cannot be read intact now.
    async fn fetch_one(&self, stripe: StripeId) -> Result<Option<u64>, CopyUpdateError> {
        let cluster = self.session.cluster();
        let Ok(header) = cluster.reader().header(stripe).await else { return Ok(None) };
        let Ok(data) = cluster.reader().read(stripe, 0..u64::from(header.data_len)).await else { return Ok(None) };
        self.run_on_disk(STRIPE_TIMEOUT, move |copy| {
            let data_len = data.len() as u64;
            // Pad the data to k whole shards, because the header has the hashes of those.
            let mut shards = Vec::from(data);
            shards.resize(header.scheme.k() * header.shard_len as usize, 0);
            if !CopyFolder::is_intact(&header, &shards) {
                return Ok(None);
            }
            copy.store_stripe(&header, &[shards.into()])?;
            Ok(Some(data_len))
        })
        .await
    }
}
