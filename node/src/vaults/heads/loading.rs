//! Reads the head replicas and the step counters from the store's log when the node starts.
//!
//! Each is a *fact*, a keyed record in the log. A replica's key is its vault's id. Every replica starts *unsettled*: it
//! may have missed heads while the node was off, so it asks the other replicas before it counts in quorums. If the log
//! is damaged, it may even have lost heads that it has acknowledged. It is then also marked as having *forgotten*
//! heads, so that others do not rely on it.
//!
//! The *step counters* have this node's own id as their key. This node's own counter rises as it accepts heads, and the
//! others are the last values that peers have sent. With them, nodes detect a data directory that was restored from an
//! older copy.

use std::collections::BTreeMap;
use std::io;

use potluck_proto::id::{NodeId, VaultId};
use potluck_proto::replica::Replica;

use super::steps::StepCounters;
use crate::membership::View;
use crate::store::StoreError;
use crate::store::segments::SegmentStore;
use crate::store::segments::format::RecordKind;

/// Reads all replicas. Each is unsettled until it has exchanged heads with the others again.
pub(super) fn load_replicas(store: &SegmentStore, view: &View) -> io::Result<BTreeMap<VaultId, Replica>> {
    let me = view.me;
    let mut replicas = BTreeMap::new();
    for key in store.fact_keys(RecordKind::Head) {
        let is_step_counter_key = key == me.0;
        if !is_step_counter_key {
            let vault = VaultId(key);
            replicas.insert(vault, load_replica(store, vault, me)?);
        }
    }
    let has_lost_records = !store.recovery_report().segments_with_possible_loss.is_empty();
    if has_lost_records {
        // A vault's only record may be among the lost ones.
        for vault in view.table.vaults().map(|cert| cert.vault()) {
            if view.head_replicas(&vault).contains(&me) {
                replicas.entry(vault).or_insert_with(|| lost_replica(me));
            }
        }
    }
    Ok(replicas)
}

/// Reads one vault's replica. A damaged one is replaced by an empty one.
fn load_replica(store: &SegmentStore, vault: VaultId, me: NodeId) -> io::Result<Replica> {
    let decoded = match store.read_fact(RecordKind::Head, vault.0) {
        Ok(bytes) => Replica::decode(&bytes).map_err(|error| error.to_string()),
        // The store reports any damaged record in the same way as a lost shard.
        Err(error) if error.is_shard_lost() => Err(error.to_string()),
        Err(error) => return Err(io::Error::other(error)),
    };
    let mut replica = match decoded {
        Ok(replica) => replica,
        Err(error) => {
            tracing::error!(%vault, %error, "the stored heads are damaged: asking the other replicas");
            return Ok(lost_replica(me));
        }
    };
    replica.unsettle();
    if may_lack_newer(store, vault) {
        tracing::warn!(%vault, "the disk may have lost newer heads: asking the other replicas");
        replica.mark_forgotten(me);
    }
    Ok(replica)
}

/// Returns whether the log has lost records after the vault's head record, which may have included a newer one.
fn may_lack_newer(store: &SegmentStore, vault: VaultId) -> bool {
    let report = store.recovery_report();
    let fact = store.with_table(|table| table.fact(RecordKind::Head, vault.0));
    let Some(location) = fact.map(|fact| fact.location) else { return true };
    // Records may be lost in a later *segment* (log file), or in a gap after the head record. A gap counts only in a
    // segment with a possible loss, since any other is an unacknowledged write that a crash has torn.
    let has_loss_in_later_segment =
        report.segments_with_possible_loss.last().is_some_and(|segment| *segment > location.segment);
    let mut gaps_with_loss = report.gaps.iter().filter(|gap| report.segments_with_possible_loss.contains(&gap.segment));
    has_loss_in_later_segment
        || gaps_with_loss.any(|gap| (gap.segment, gap.offset) > (location.segment, location.offset))
}

/// Returns an empty replica for a vault whose record this node has lost.
fn lost_replica(me: NodeId) -> Replica {
    let mut replica = Replica::default();
    replica.mark_forgotten(me);
    replica
}

/// Loads the step counters, advances this node's own by the random amount `leap`, and persists them. The leap keeps an
/// older copy from repeating the values that peers remember.
pub(super) fn load_step_counters(store: &SegmentStore, me: NodeId, leap: u32) -> io::Result<StepCounters> {
    let saved = match store.read_fact(RecordKind::Head, me.0) {
        Ok(bytes) => Some(bytes),
        Err(StoreError::NotFound) => None,
        // Start afresh. Peers remember this node's last value, so this is then handled like an older copy.
        Err(error) if error.is_shard_lost() => None,
        Err(error) => return Err(io::Error::other(error)),
    };
    let counters = StepCounters::begin(saved.as_deref(), leap).or_else(|error| {
        tracing::error!(%error, "the step counter is damaged: asking the others");
        StepCounters::begin(None, leap)
    });
    let counters = counters.map_err(io::Error::other)?;
    if let Err(error) = store.put_fact(RecordKind::Head, me.0, &counters.encode(counters.own())) {
        tracing::error!(%error, "cannot write the step counter to disk");
    }
    Ok(counters)
}
