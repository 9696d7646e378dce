//! Finds out cheaply whether a vault has lost stripes, and which ones. Deduplication and prune depend on the answer.
//!
//! Each node keeps a *census* (`wire::Count`) for the vaults whose heads it replicates. It asks the other nodes, its
//! *sources*, which shards they hold, and groups the stripes by their sets of *holders*. An entry may say: "120 stripes
//! need 2 shards, and are on nodes A, B and C". `has_lost_data` reads these censuses, and `find_missing` asks about
//! single stripes. A node is *silent* if it does not answer.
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

/// What one node's census says about a vault's data. If nodes disagree, the greatest value wins.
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
        let has_unreadable = |entry: &wire::VaultCount| entry.sets.iter().any(|set| is_unreadable(census, set));
        let vault_entry = census.vaults.iter().find(|entry| entry.vault == vault_prefix(vault));

        let has_ever_finished = census.complete_age_ms.is_some();
        let has_outdated_source = census.sources.iter().any(|source| source.is_behind);
        if !has_ever_finished || has_outdated_source {
            return if vault_entry.is_some_and(has_unreadable) { Self::Suspected } else { Self::Unknown };
        }

        // Err on the side of a loss. The census names a vault by eight bytes of its ID, but it is enough that a damaged
        // vault shares the first four, or that very many vaults are damaged.
        let damaged_entries = census.vaults.iter().filter(|entry| has_unreadable(entry));
        let damaged_prefixes = Vec::from_iter(damaged_entries.map(|entry| entry.vault as u32));
        if damaged_prefixes.contains(&short_id_prefix(&vault.0)) || damaged_prefixes.len() >= VAULTS_LIMIT {
            return Self::Reported;
        }

        // The node's inventory may lack stripes that the holders know, or the node may have missed commits.
        let may_lack_stripes = !census.is_whole || census.lags;
        if vault_entry.is_some() && !may_lack_stripes { Self::RuledOut } else { Self::Unknown }
    }
}

/// Whether the stripes on this set of holders have too few holders that are up and have answered.
fn is_unreadable(census: &wire::Count, set: &wire::HolderSet) -> bool {
    // A set names its holders by their index in `sources`.
    let sources = set.holders.iter().filter_map(|index| census.sources.get(*index as usize));
    let available_count = sources.filter(|source| source.is_counted).count();
    // A doubtful set may be the remains of an interrupted upload, which no commit needs.
    !set.is_doubtful && available_count < set.needed as usize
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
        let lost = self.stripes.iter().filter(|(_, lacking)| lacking.unwrap_or(k) > self.silent.len());
        lost.map(|(stripe, _)| *stripe).collect()
    }
}

impl StripeAuditor<'_> {
    /// Whether a vault's head replicas, or the members that are leaving the ring, report some of its data as
    /// unreadable. In a cluster of up to 15 nodes, that is all nodes. A suspected loss counts too, unless the nodes
    /// clear it within some seconds.
    pub(crate) async fn has_lost_data(self, vault: VaultId) -> bool {
        let until = Instant::now() + CENSUS_TIMEOUT;
        loop {
            match self.sign_of_loss(vault).await {
                LossSign::Suspected if Instant::now() < until => tokio::time::sleep(CENSUS_POLL_INTERVAL).await,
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
        nodes.retain(|node| view.up.contains(node) && (replicas.contains(node) || !view.ring.contains(node)));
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
        let away =
            self.cluster.members().view().all_members().into_iter().filter(|node| self.cluster.seems_absent(node));
        self.find_missing_skipping(stripes, away.collect()).await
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
        let asked = stream::iter(nodes)
            .map(|node| async move { (node, self.cluster.reader().holdings_of(node, stripes, None).await) });
        let replies: Vec<_> = asked.buffer_unordered(MAX_CONCURRENT_HOLDINGS_CALLS).collect().await;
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
