//! Picks the *bootstrap nodes*, which a new computer contacts first, and detects when a printed list of them is out of
//! date.
//!
//! They are listed in the token that sets up a guest device, and on the *recovery sheet*: the page with the recovery
//! phrase that the user prints in order to recover the vault on another computer.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use potluck_proto::records::advertisement::is_global;
use rand::seq::SliceRandom;

use super::vault_policy::VaultAccess;
use crate::local::home;
use crate::session::{Session, SessionError};
use crate::vault::sheet::{NODES_LIMIT, RecoverySheet, SheetNode, dns_name_of};

/// How many usable nodes a sheet must list, if the cluster has that many, so that one of them may be down.
const MIN_USABLE_NODES: usize = 2;

/// The sort key of a candidate for a bootstrap node. Earlier fields weigh more, and `false` is preferred.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Drawbacks {
    /// A new computer has no rendezvous node yet through which to reach such a node.
    is_behind_nat: bool,
    is_down: bool,
    is_not_known_public: bool,
    /// An earlier candidate in the shuffled order is in the same zone.
    repeats_zone: bool,
}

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
        // Among equally good nodes, prefer one with a DNS name, since names outlast addresses.
        if let Some(index_with_dns_name) =
            records.iter().position(|record| dns_name_of(&view.table, &record.node()).is_some())
        {
            records.swap(0, index_with_dns_name);
        }
        let mut seen_zones = BTreeSet::new();
        // The closure runs once for each record, in the present order.
        records.sort_by_cached_key(|record| {
            let reachability = view.table.routes().reachability(&record.node());
            let is_first_in_zone = seen_zones.insert(record.cert.zone());
            Drawbacks {
                is_behind_nat: reachability.is_behind_nat(),
                is_down: !view.up.contains(&record.node()),
                is_not_known_public: !reachability.is_public(),
                repeats_zone: !is_first_in_zone,
            }
        });

        let nodes = records.iter().take(NODES_LIMIT).map(|record| SheetNode {
            node: record.node(),
            addresses: addresses_to_print(&record.addresses),
            name: dns_name_of(&view.table, &record.node()),
        });
        nodes.collect()
    }

    /// Saves which nodes the sheet lists, for `outdated_sheet`.
    pub(crate) fn remember_sheet(self, nodes: &[SheetNode]) -> Result<(), SessionError> {
        let sheet = nodes.to_vec();
        self.session.change_settings(|settings| home::VaultSettings { sheet, ..settings })
    }
}

/// Returns a node's first address, and another one that differs in being public or private. If all addresses are
/// private, returns the first two, because the second is the one that other nodes see.
fn addresses_to_print(addresses: &[SocketAddr]) -> Vec<SocketAddr> {
    let Some((first, rest)) = addresses.split_first() else { return Vec::new() };
    let is_first_public = is_global(first.ip());
    let mut second = rest.iter().find(|address| is_global(address.ip()) != is_first_public);
    if second.is_none() && !is_first_public {
        second = rest.first();
    }
    std::iter::once(first).chain(second).copied().collect()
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

    let nodes_in_ring: Vec<&SheetNode> = printed_nodes.iter().filter(|printed| ring.contains(&printed.node)).collect();
    let has_printed_address = |printed: &&SheetNode| {
        let record = table.record(&printed.node);
        (printed.name.is_some() && printed.name == dns_name_of(&table, &printed.node))
            || record.is_some_and(|record| printed.addresses.iter().any(|address| record.addresses.contains(address)))
    };
    let current_nodes: Vec<&SheetNode> = nodes_in_ring.iter().copied().filter(has_printed_address).collect();
    let current_count = current_nodes.len();

    // From another LAN, only a publicly reachable node is of any use, so the sheet must list two of those if the
    // cluster has them. If it has none, any nodes count.
    let is_public = |node: &_| table.routes().reachability(node).is_public();
    let public_node_count = table.members().filter(|record| is_public(&record.node())).count();
    let is_outdated = if public_node_count > 0 {
        let current_public_count = current_nodes.iter().filter(|printed| is_public(&printed.node)).count();
        current_public_count < MIN_USABLE_NODES.min(public_node_count)
    } else {
        let could_list_more_nodes = nodes_in_ring.len() < NODES_LIMIT.min(ring.len());
        let has_too_few_current_addresses = current_count < MIN_USABLE_NODES.min(ring.len());
        could_list_more_nodes || has_too_few_current_addresses
    };
    is_outdated.then(|| {
        format!(
            "the recovery sheet names {current_count} of the cluster's {} nodes at their current addresses",
            ring.len()
        )
    })
}
