//! Picks the *bootstrap nodes*, which a new computer contacts first, and detects when a printed list of them is out of
//! date.
//!
//! They are listed in device tokens and on the *recovery sheet*: the page with the recovery phrase that the user prints
//! in order to recover the vault on another computer.

use std::collections::BTreeSet;

use potluck_proto::records::advertisement::is_global;
use rand::seq::SliceRandom;

use super::vault_policy::VaultAccess;
use crate::local::home;
use crate::session::{Session, SessionError};
use crate::vault::sheet::{NODES_LIMIT, RecoverySheet, SheetNode, name_of};

impl VaultAccess<'_> {
    /// Returns the recovery sheet. It contains the vault's secret, so show it only to the owner.
    pub fn recovery_sheet(self) -> Result<RecoverySheet, SessionError> {
        let secret = self.session.secret()?.clone();
        let nodes = self.bootstrap_nodes();
        if let Err(error) = self.remember_sheet(&nodes) {
            // Only the later warning about an outdated sheet depends on this.
            tracing::warn!(%error, "cannot save the recovery sheet's list of nodes");
        }
        Ok(RecoverySheet { secret, cluster: self.session.cluster_id(), nodes })
    }

    /// Returns a warning if the recovery sheet that this device last showed is outdated: it lists too few of the
    /// cluster's nodes at their current addresses. If the cluster has publicly reachable nodes, only those count.
    #[must_use]
    pub fn sheet_warning(self) -> Option<String> {
        let advice =
            "If none of them is up, you must know another's address: print a new one with 'potluck vault sheet'";
        outdated_sheet(self.session).map(|why| format!("{why}. {advice}"))
    }

    /// Picks bootstrap nodes for another computer, preferring nodes that are up and in different zones. The pick is
    /// random, so an operator cannot arrange to own them all. Each node comes with a local and a public address.
    pub(crate) fn bootstrap_nodes(self) -> Vec<SheetNode> {
        let view = self.session.inner.cluster.members().view();
        let mut records: Vec<_> = view.table.members().filter(|record| !record.addresses.is_empty()).collect();
        self.session.inner.with_rng(|rng| records.shuffle(rng));
        // Include a node with a DNS name, since names outlast addresses.
        if let Some(index_with_dns_name) =
            records.iter().position(|record| name_of(&view.table, &record.node()).is_some())
        {
            records.swap(0, index_with_dns_name);
        }
        let mut zones = BTreeSet::new();
        // Nodes behind NAT come last, because a new computer has no rendezvous node yet. Then prefer nodes that are up,
        // nodes that are known to be publicly reachable, and the first node of each zone, for which `insert` returns
        // true.
        records.sort_by_cached_key(|record| {
            (
                view.table.routes().reachability(&record.node()).is_behind_nat(),
                !view.up.contains(&record.node()),
                !view.table.routes().reachability(&record.node()).is_public(),
                !zones.insert(record.cert.zone()),
            )
        });

        let nodes = records.iter().take(NODES_LIMIT).map(|record| {
            // List the first address, and another one that differs in being public or private. If all addresses are
            // private, list the second, which is the one that other nodes see.
            let is_first_global = is_global(record.addresses[0].ip());
            let other = record.addresses.iter().skip(1).find(|address| is_global(address.ip()) != is_first_global);
            let other = other.or(record.addresses.get(1).filter(|_| !is_first_global));
            SheetNode {
                node: record.node(),
                addresses: record.addresses.iter().take(1).chain(other).copied().collect(),
                name: name_of(&view.table, &record.node()),
            }
        });
        nodes.collect()
    }

    /// Saves which nodes the sheet lists, for `outdated_sheet`.
    pub(crate) fn remember_sheet(self, nodes: &[SheetNode]) -> Result<(), SessionError> {
        let sheet = nodes.to_vec();
        self.session.change_profile(|profile| home::VaultSettings { sheet, ..profile })
    }
}

/// Returns why the last shown sheet is out of date, or `None` if it is current.
pub(crate) fn outdated_sheet(session: &Session) -> Option<String> {
    let printed_nodes = session.inner.profile().sheet;
    let members = session.inner.cluster.members();
    let ring = members.ring();
    let table = members.view().table;
    if printed_nodes.is_empty() {
        return None;
    }

    let in_ring: Vec<&SheetNode> = printed_nodes.iter().filter(|printed| ring.contains(&printed.node)).collect();
    let has_printed_address = |printed: &&SheetNode| {
        let record = table.record(&printed.node);
        (printed.name.is_some() && printed.name == name_of(&table, &printed.node))
            || record.is_some_and(|record| printed.addresses.iter().any(|address| record.addresses.contains(address)))
    };
    let current: Vec<&SheetNode> = in_ring.iter().copied().filter(has_printed_address).collect();
    let current_count = current.len();

    // From another LAN, only a publicly reachable node is of any use, so the sheet must list two of those if the
    // cluster has them. If it has none, any nodes count.
    let is_public = |node: &_| table.routes().reachability(node).is_public();
    let is_outdated = match table.members().filter(|record| is_public(&record.node())).count() {
        0 => in_ring.len() < NODES_LIMIT.min(ring.len()) || current_count < 2.min(ring.len()),
        public_nodes => current.iter().filter(|printed| is_public(&printed.node)).count() < public_nodes.min(2),
    };
    is_outdated.then(|| {
        format!(
            "the recovery sheet names {current_count} of the cluster's {} nodes at their current addresses",
            ring.len()
        )
    })
}
