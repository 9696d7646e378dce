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
use crate::session::write::scheme_record::Choice;
use crate::session::{SessionError, State};
use crate::vault::commit::RootPointer;

impl SchemeChoice<'_> {
    /// Adopts the scheme recorded in the vault or, if there is no record, that of the newest commit. Also records the
    /// weakest scheme of the stored data, for the warning about data with too little parity.
    pub(in crate::session) async fn adopt_scheme(
        self,
        heads: &[SignedHead],
        state: &State,
    ) -> Result<(), SessionError> {
        let node_count = self.session.inner.cluster.members().ring().len();
        // A lost record must not stop the recovery of the files. The cluster's size then decides the scheme.
        if let Some(record) = unless_lost(self.recorded_choice(state).await)? {
            match record {
                Some(Choice::Fixed(scheme)) if fits_cluster(scheme, node_count) => {
                    self.adopt_choice(Choice::Fixed(scheme))?
                }
                // A fixed scheme for which the cluster is now too small becomes automatic.
                Some(Choice::Fixed(_) | Choice::Auto) => self.adopt_choice(Choice::Auto)?,
                None => self.adopt_scheme_of_commit(heads, node_count).await?,
            }
        }
        let weakest_in_use = self.weakest_scheme_in_use(state).await;
        self.session.change_settings(|settings| VaultSettings { weakest_scheme_in_use: weakest_in_use, ..settings })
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

    /// Infers the choice from the stripe of the newest commit. Older versions of Potluck stored data and commits in the
    /// same stripes, so that stripe has the scheme of the data.
    async fn adopt_scheme_of_commit(self, heads: &[SignedHead], node_count: usize) -> Result<(), SessionError> {
        let non_guest_heads = heads.iter().filter(|head| !head.is_from_guest());
        let Some(newest) = non_guest_heads.max_by_key(|head| (head.created_ms, head.id())) else { return Ok(()) };
        let root = RootPointer::decrypt(&self.session.inner.keys, &newest.root)?;
        let commit_scheme = self.session.inner.cluster.reader().header(root.pointer.stripe).await?.scheme;
        // A scheme that is or was the cluster's default was probably automatic. Any other must have been chosen.
        let was_chosen = !was_default(commit_scheme, node_count) && fits_cluster(commit_scheme, node_count);
        let choice = if was_chosen { Choice::Fixed(commit_scheme) } else { Choice::Auto };
        self.session.change_settings(|settings| VaultSettings { scheme: choice.fixed_scheme(), ..settings })
    }
}

fn fits_cluster(scheme: Scheme, node_count: usize) -> bool {
    availability::check_cluster_size(scheme, node_count).is_ok()
}

/// Returns whether a scheme is the default for a cluster of this size or a smaller one. Sizes above
/// `MIN_NODES_FOR_COMPUTED_DEFAULT` are not tried, because each of their defaults would have to be computed.
fn was_default(scheme: Scheme, node_count: usize) -> bool {
    let mut cluster_sizes = 1..=node_count.min(availability::MIN_NODES_FOR_COMPUTED_DEFAULT);
    cluster_sizes.any(|size| scheme == availability::default_scheme(size, ASSUMED_UPTIME))
}
