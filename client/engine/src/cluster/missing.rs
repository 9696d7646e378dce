//! Finds out cheaply whether a vault has lost stripes, and which ones. Deduplication and prune depend on the answer.
//!
//! Each node keeps a *census* (`wire::Count`) for the vaults whose heads it replicates. It asks the other nodes, its
//! *sources*, which shards they hold, and groups the stripes by their sets of *holders*. An entry may say: "120 stripes
//! need 2 shards, and are on nodes A, B and C". `has_lost_data` reads these censuses, and `find_missing` asks about
//! single stripes. A node is *silent* if it does not answer.
//!
//! A stripe is *missing* if the nodes that answer have too few of its shards. It is *lost* if it would be unreadable
//! even with a shard on each silent node.
//!
//! The nodes' replies are taken on trust. To have the shards' bytes checked, use `audit`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::stream::{self, StreamExt};
use potluck_proto::id::{NodeId, StripeId, VaultId};
use potluck_proto::stripe::SHARDS_LIMIT;
use potluck_proto::verdict::{VAULTS_LIMIT, short_id_prefix, vault_prefix};
use potluck_proto::wire::{self, reply, request};
use tokio::time::Instant;

use super::StripeAuditor;
use super::headers::{HOLDINGS_TIMEOUT, MAX_CONCURRENT_HOLDINGS_CALLS};

/// Most stripes in one request for a node's shards.
pub(crate) const MAX_STRIPES_PER_REQUEST: usize = 128;

/// How long to wait for nodes whose census is unfinished, and how often to ask them.
const CENSUS_TIMEOUT: Duration = Duration::from_secs(3);
const CENSUS_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// What one node's census says about whether a vault has unreadable stripes. Here *loss* includes stripes whose
/// holders may still return.
///
/// The variants go from the weakest to the strongest. If nodes disagree, the strongest wins.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum LossSign {
    /// The node reports no loss, but may not know all stripes.
    Unknown,
    /// A stripe has too few holders so far, but the census is unfinished, as it is for a moment after each commit.
    Suspected,
    /// A finished census of all stripes has found no loss.
    RuledOut,
    /// A finished census has found an unreadable stripe.
    Reported,
}

impl LossSign {
    /// Evaluates a node's census for one vault.
    fn of(census: &wire::Count, vault: &VaultId) -> Self {
        let vault_entry = census.vaults.iter().find(|entry| entry.vault == vault_prefix(vault));
        if !is_finished(census) {
            let is_suspected = vault_entry.is_some_and(|entry| has_unreadable_stripes(census, entry));
            return if is_suspected { Self::Suspected } else { Self::Unknown };
        }
        if may_report_loss_of(census, vault) {
            return Self::Reported;
        }
        if vault_entry.is_some() && knows_all_stripes(census) { Self::RuledOut } else { Self::Unknown }
    }
}

/// Whether the census has been completed at least once, and no source's answer is outdated.
fn is_finished(census: &wire::Count) -> bool {
    let has_ever_finished = census.complete_age_ms.is_some();
    let has_outdated_source = census.sources.iter().any(|source| source.is_behind);
    has_ever_finished && !has_outdated_source
}

/// Whether the census can rule out a loss, because its node knows every stripe that was committed.
fn knows_all_stripes(census: &wire::Count) -> bool {
    let has_complete_inventory = census.is_whole;
    let has_missed_commits = census.lags;
    has_complete_inventory && !has_missed_commits
}

/// Whether the census reports a loss that may be this vault's.
///
/// That is so if a damaged vault's id begins with the same four bytes, or if at least `VAULTS_LIMIT` vaults are
/// damaged. The test may be this loose, because a false alarm only costs a check of each stripe.
fn may_report_loss_of(census: &wire::Count, vault: &VaultId) -> bool {
    let damaged_entries = census.vaults.iter().filter(|entry| has_unreadable_stripes(census, entry));
    // An entry has the first eight bytes of its vault's id, and the cast keeps the first four.
    let damaged_prefixes = Vec::from_iter(damaged_entries.map(|entry| entry.vault as u32));
    damaged_prefixes.contains(&short_id_prefix(&vault.0)) || damaged_prefixes.len() >= VAULTS_LIMIT
}

fn has_unreadable_stripes(census: &wire::Count, entry: &wire::VaultCount) -> bool {
    entry.sets.iter().any(|set| is_unreadable(census, set))
}

/// Whether the stripes on this set of holders have too few holders that are up and have answered.
fn is_unreadable(census: &wire::Count, set: &wire::HolderSet) -> bool {
    // A set names its holders by their index in `sources`.
    let sources = set.holders.iter().filter_map(|index| census.sources.get(*index as usize));
    let has_answered = |source: &&wire::Source| source.is_counted;
    let available_count = sources.filter(has_answered).count();
    // No commit needs the remains of an interrupted upload, so they are no loss.
    let may_be_interrupted_upload = set.is_doubtful;
    !may_be_interrupted_upload && available_count < set.needed as usize
}

/// The shards of one stripe that the nodes have reported.
#[derive(Clone, Default)]
struct FoundShards {
    indices: BTreeSet<u32>,
    /// The number of shards that a read needs. It stays 0 if no node knows the stripe.
    k: usize,
}

/// The stripes that the answering nodes cannot restore, even from their trash.
#[derive(Debug, Default)]
pub(crate) struct MissingStripes {
    /// How many shards each lacks; `None` if no node knows its scheme.
    pub(crate) stripes: BTreeMap<StripeId, Option<usize>>,
    /// The members that did not answer.
    pub(crate) silent: BTreeSet<NodeId>,
}

impl MissingStripes {
    /// Returns the stripes that stay unreadable even if each silent node has a shard. A stripe that no node knows is
    /// assumed to lack `k` shards.
    pub(crate) fn lost(&self, k: usize) -> Vec<StripeId> {
        let is_lost = |lacking_count: &Option<usize>| lacking_count.unwrap_or(k) > self.silent.len();
        self.stripes.iter().filter(|(_, lacking_count)| is_lost(lacking_count)).map(|(stripe, _)| *stripe).collect()
    }
}

impl StripeAuditor<'_> {
    /// Whether a vault's head replicas, or the members that are leaving the ring, report some of its data as
    /// unreadable. In a cluster of up to 15 nodes, that is all nodes. A suspected loss counts too, unless the nodes
    /// clear it within some seconds.
    pub(crate) async fn has_lost_data(self, vault: VaultId) -> bool {
        let deadline = Instant::now() + CENSUS_TIMEOUT;
        loop {
            match self.sign_of_loss(vault).await {
                LossSign::Suspected if Instant::now() < deadline => tokio::time::sleep(CENSUS_POLL_INTERVAL).await,
                LossSign::Suspected | LossSign::Reported => return true,
                LossSign::Unknown | LossSign::RuledOut => return false,
            }
        }
    }

    /// Fetches the censuses once, and returns the strongest sign among them.
    async fn sign_of_loss(self, vault: VaultId) -> LossSign {
        let view = self.cluster.members().view();
        let call = request::Kind::Status(wire::Status { brief: true });
        let replicas = view.replica_list(&vault);
        let mut nodes = view.all_members();
        let is_leaving = |node: &NodeId| !view.ring.contains(node);
        nodes.retain(|node| view.up.contains(node) && (replicas.contains(node) || is_leaving(node)));
        let answers = join_all(
            nodes.into_iter().map(|node| self.cluster.calls.call_unless_silent(node, call.clone(), HOLDINGS_TIMEOUT)),
        )
        .await;
        let signs = answers.into_iter().filter_map(|answer| match answer {
            Ok((reply::Kind::Status(status), _)) => Some(LossSign::of(&status.count?, &vault)),
            _ => None,
        });
        signs.max().unwrap_or(LossSign::Unknown)
    }

    /// Asks all members which of these stripes are unreadable. Shards in a node's trash count as present, and stay
    /// there.
    pub(crate) async fn find_missing(self, stripes: &[StripeId]) -> MissingStripes {
        self.find_missing_skipping(stripes, BTreeSet::new()).await
    }

    /// Like `find_missing`, but does not ask nodes that are reported down or seem unreachable. They count as silent.
    pub(crate) async fn find_missing_on_reachable(self, stripes: &[StripeId]) -> MissingStripes {
        let skipped_nodes = self
            .cluster
            .members()
            .view()
            .all_members()
            .into_iter()
            .filter(|node| self.cluster.is_down_or_unreachable(node));
        self.find_missing_skipping(stripes, skipped_nodes.collect()).await
    }

    /// Asks each member for its shards of at most `MAX_STRIPES_PER_REQUEST` stripes. A member that does not answer is
    /// added to `silent`, and members in `silent` are not asked.
    pub(super) async fn holdings_of_members(
        self,
        stripes: &[StripeId],
        silent: &mut BTreeSet<NodeId>,
    ) -> Vec<(NodeId, Vec<wire::Holding>)> {
        let members = self.cluster.members().view().all_members();
        let nodes = Vec::from_iter(members.iter().copied().filter(|node| !silent.contains(node)));
        let calls_in_order = stream::iter(nodes)
            .map(|node| async move { (node, self.cluster.reader().holdings_of(node, stripes, None).await) });
        let replies: Vec<_> = calls_in_order.buffer_unordered(MAX_CONCURRENT_HOLDINGS_CALLS).collect().await;
        silent.extend(replies.iter().filter(|(_, holdings)| holdings.is_none()).map(|(node, _)| *node));
        replies.into_iter().filter_map(|(node, holdings)| Some((node, holdings?))).collect()
    }

    /// Finds the unreadable stripes without asking the `silent` nodes.
    async fn find_missing_skipping(self, stripes: &[StripeId], silent: BTreeSet<NodeId>) -> MissingStripes {
        let mut missing = MissingStripes { silent, ..Default::default() };
        for batch in stripes.chunks(MAX_STRIPES_PER_REQUEST) {
            let mut found = vec![FoundShards::default(); batch.len()];
            for (_, holdings) in self.holdings_of_members(batch, &mut missing.silent).await {
                for (shards, holding) in found.iter_mut().zip(holdings) {
                    shards.indices.extend(holding.live.into_iter().chain(holding.trash).take(SHARDS_LIMIT));
                    shards.k = shards.k.max(holding.needed as usize);
                }
            }
            for (stripe, FoundShards { indices, k }) in batch.iter().zip(found) {
                if indices.len() < k {
                    missing.stripes.insert(*stripe, Some(k - indices.len()));
                } else if indices.is_empty() {
                    missing.stripes.insert(*stripe, None);
                }
            }
        }
        missing
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const VAULT: VaultId = VaultId([7; 32]);

    /// A finished count in which one of a stripe's two holders has answered.
    fn census_of(vault: u64, needed: u32) -> wire::Count {
        let sets = vec![wire::HolderSet { holders: vec![0, 1], needed, ..Default::default() }];
        wire::Count {
            vaults: vec![wire::VaultCount { vault, sets, ..Default::default() }],
            sources: [true, false].map(|is_counted| wire::Source { is_counted, ..Default::default() }).into(),
            is_whole: true,
            complete_age_ms: Some(0),
            ..Default::default()
        }
    }

    #[test]
    fn a_finished_count_reports_a_loss_or_rules_it_out() {
        assert_eq!(LossSign::of(&census_of(vault_prefix(&VAULT), 2), &VAULT), LossSign::Reported);
        assert_eq!(LossSign::of(&census_of(vault_prefix(&VAULT), 1), &VAULT), LossSign::RuledOut);

        let mut interrupted_upload = census_of(vault_prefix(&VAULT), 2);
        interrupted_upload.vaults[0].sets[0].is_doubtful = true;
        assert_eq!(LossSign::of(&interrupted_upload, &VAULT), LossSign::RuledOut);
    }

    #[test]
    fn a_node_that_is_still_counting_hides_no_loss() {
        for (needed, expected) in [(2, LossSign::Suspected), (1, LossSign::Unknown)] {
            let never_finished = wire::Count { complete_age_ms: None, ..census_of(vault_prefix(&VAULT), needed) };
            assert_eq!(LossSign::of(&never_finished, &VAULT), expected);

            let mut outdated = census_of(vault_prefix(&VAULT), needed);
            outdated.sources[1].is_behind = true;
            assert_eq!(LossSign::of(&outdated, &VAULT), expected);
        }
    }

    #[test]
    fn a_count_that_may_lack_stripes_rules_nothing_out() {
        let healthy = census_of(vault_prefix(&VAULT), 1);
        let lagging = wire::Count { lags: true, ..healthy.clone() };
        let incomplete = wire::Count { is_whole: false, ..healthy };
        for count in [lagging, incomplete, census_of(1, 1), census_of(1, 2), wire::Count::default()] {
            assert_eq!(LossSign::of(&count, &VAULT), LossSign::Unknown, "{count:?}");
        }
    }

    #[test]
    fn a_loss_in_a_similar_vault_or_in_very_many_counts_as_reported() {
        let similar = census_of(vault_prefix(&VAULT) ^ (1 << 63), 2);
        assert_eq!(LossSign::of(&similar, &VAULT), LossSign::Reported);

        let vaults = (0..VAULTS_LIMIT as u64).flat_map(|vault| census_of(vault, 2).vaults).collect();
        assert_eq!(LossSign::of(&wire::Count { vaults, ..similar }, &VAULT), LossSign::Reported);
    }
}
