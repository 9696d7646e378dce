//! Decides which erasure coding scheme a device uses that is newly set up for an existing vault.
//!
//! A vault records the user's choice: a fixed scheme, or an automatic one that follows the cluster's size. Older
//! versions of Potluck wrote no such record, so for their vaults the choice is inferred from the stored stripes.

use potluck_proto::coding::availability;
use potluck_proto::coding::availability::ASSUMED_UPTIME;
use potluck_proto::head::SignedHead;
use potluck_proto::stripe::Scheme;

use super::OPTIONAL_WORK_TIMEOUT;
use crate::local::home::VaultSettings;
use crate::session::error::unless_lost;
use crate::session::write::scheme_choice::SchemeChoice;
use crate::session::{SessionError, State};
use crate::vault::commit::RootPointer;

impl SchemeChoice<'_> {
    /// Adopts the scheme recorded in the vault or, if there is no record, that of the newest commit.
    pub(in crate::session) async fn adopt_scheme(
        self,
        heads: &[SignedHead],
        state: &State,
    ) -> Result<(), SessionError> {
        let node_count = self.session.inner.cluster.members().ring().len();
        // If the record is lost, the files matter more, so go on and let the cluster's size decide.
        if let Some(record) = unless_lost(self.recorded_choice(state).await)? {
            match record {
                // Without a fixed scheme that fits the cluster, the scheme is automatic.
                Some(fixed_scheme) => {
                    self.adopt_choice(fixed_scheme.filter(|scheme| fits_cluster(*scheme, node_count)))?
                }
                None => self.adopt_scheme_of_commit(heads, node_count).await?,
            }
        }
        let weakest_in_use = self.weakest_scheme_in_use(state).await;
        self.session.change_profile(|profile| VaultSettings { weakest_scheme_in_use: weakest_in_use, ..profile })
    }

    /// Returns the scheme with the least parity among the stored stripes and the scheme for new data. Stored stripes
    /// may be from when the cluster was smaller.
    ///
    /// Returns `None` if the vault is too large or nodes are offline, so that recovery is not delayed.
    async fn weakest_scheme_in_use(self, state: &State) -> Option<Scheme> {
        let Ok(Ok(weakest_stored)) = tokio::time::timeout(OPTIONAL_WORK_TIMEOUT, self.scan_weakest_scheme(state)).await
        else {
            return None;
        };
        let current = self.session.scheme();
        Some(weakest_stored.filter(|stored| stored.m() < current.m()).unwrap_or(current))
    }

    /// Infers the scheme from the stripe of the newest commit. Programs that record no scheme store data and commits in
    /// the same stripes.
    async fn adopt_scheme_of_commit(self, heads: &[SignedHead], node_count: usize) -> Result<(), SessionError> {
        let non_guest_heads = heads.iter().filter(|head| !head.is_from_guest());
        let Some(newest) = non_guest_heads.max_by_key(|head| (head.created_ms, head.id())) else { return Ok(()) };
        let root = RootPointer::decrypt(&self.session.inner.keys, &newest.root)?;
        let commit_scheme = self.session.inner.cluster.reader().header(root.pointer.stripe).await?.scheme;
        let was_chosen = !was_default(commit_scheme, node_count) && fits_cluster(commit_scheme, node_count);
        let scheme = was_chosen.then_some(commit_scheme);
        self.session.change_profile(|profile| VaultSettings { scheme, ..profile })
    }
}

fn fits_cluster(scheme: Scheme, node_count: usize) -> bool {
    availability::check_cluster_size(scheme, node_count).is_ok()
}

/// Returns whether a scheme is the default for a cluster of this size or a smaller one. Sizes above
/// `MIN_NODES_FOR_COMPUTED_DEFAULT` are not tried, because their defaults take a computation each.
fn was_default(scheme: Scheme, node_count: usize) -> bool {
    let mut cluster_sizes = 1..=node_count.min(availability::MIN_NODES_FOR_COMPUTED_DEFAULT);
    cluster_sizes.any(|size| scheme == availability::default_scheme(size, ASSUMED_UPTIME))
}
