//! What a node keeps about each vault besides its shards, and the tasks that keep that current.
//!
//! A node cannot read a vault's contents. It replicates the vault's heads (`heads`), collects garbage by the vault's
//! live sets (`live_sets`), deletes a vault that was ended (`endings`), and limits the space that a vault takes
//! (`quota` and `shares`).

pub mod endings;
pub(crate) mod head_reads;
pub mod heads;
pub(crate) mod history;
pub mod key_bundles;
pub(crate) mod last_backups;
pub mod live_sets;
pub(crate) mod promises;
pub mod quota;
pub(crate) mod scheme_vote;
pub(crate) mod shares;

use std::sync::Arc;

use potluck_proto::clocks::DualTimestamp;
use potluck_proto::id::{StripeId, VaultId};

use self::endings::Endings;
use self::heads::HeadReplicas;
use self::live_sets::LiveSets;
use self::promises::Promises;
use self::quota::Quotas;
use self::shares::ShareAccounts;
use crate::context::{NodeContext, Subsystem};
use crate::membership::Membership;
use crate::membership::own_record::OwnRecord;
use crate::membership::scores::PeerScores;
use crate::store::ShardInfo;
use crate::store::segments::SegmentStore;
use crate::throttle::Throttle;

/// The handle of the vault subsystem.
pub struct Vaults {
    pub(crate) ctx: Arc<NodeContext>,
    pub(crate) membership: Arc<Membership>,
    pub(crate) own_record: Arc<OwnRecord>,
    pub(crate) scores: Arc<PeerScores>,
    pub(crate) store: Arc<SegmentStore>,
    pub(crate) throttle: Arc<Throttle>,

    /// The heads that this node replicates.
    pub heads: Arc<HeadReplicas>,
    /// The newest live set of each vault.
    pub live_sets: LiveSets,
    /// The countdowns of *ended* vaults, which the holder of the cluster key has scheduled for deletion.
    pub endings: Endings,
    /// The version numbers that devices have reserved for the vaults' next policies.
    pub(crate) promises: Promises,
    /// The extra space granted to vaults that have reached their quota, so that they can still delete files.
    pub(crate) quotas: Quotas,
    /// The space that each member contributes and uses.
    pub(crate) shares: ShareAccounts,
}

impl Subsystem for Vaults {
    fn context(&self) -> &NodeContext {
        &self.ctx
    }
}

impl Vaults {
    /// Returns the bytes of a vault's local shards that count towards its quota, or its member's share of the cluster.
    pub(crate) fn charged_bytes(&self, vault: &VaultId) -> u64 {
        // `shares` determines which bytes are not held against the vault.
        let uncharged = self.shares.uncharged.lock().of_vault(vault);
        self.store.vault_bytes(vault).saturating_sub(uncharged)
    }

    /// Returns whether a stripe is going to be deleted: its vault was ended, or only the grace period still keeps it.
    /// `held` is the stripe's local shards.
    pub(crate) fn is_pending_deletion(&self, stripe: &StripeId, held: &[ShardInfo]) -> bool {
        self.endings.is_ending(held) || self.live_sets.is_in_grace_period(stripe, held)
    }

    /// Returns the current wall clock time and running time, by which grace periods are measured.
    fn timestamp(&self) -> DualTimestamp {
        self.membership.timestamp(self.ctx.running_ms())
    }
}
