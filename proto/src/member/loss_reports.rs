//! Loss reports, by which a person declares their own node lost or stolen, and the rules for replacing that node.
//!
//! A vault's *owner* is a person. All of a person's nodes are in one zone, whose name identifies the person. The
//! vault's key signs a report, so it takes the recovery phrase and nobody else can forge it. The recovery of a lost
//! computer finds that computer's node (`node_of_computer`), and brings in a *successor* without asking the cluster's
//! founder (`replaceable_node`). Whoever has the cluster key can always admit one (`readmit`).
//!
//! A report is encoded as the revocation of a device that does not exist. A revocation is already signed by a vault,
//! and every node passes it on, so the member table needs no new kind of entry. The device's id holds `TAG`, the kind
//! of loss, the *generation* of the node's own entry in the table (which increases when the node runs again), and the
//! start of the node's id. Layout: FORMAT.md, "Revocation".

use super::{MemberStatus, MemberTable, SignedRecord};
use crate::cert::{MemberCert, Revocation};
use crate::id::{DeviceId, NodeId, VaultId};
use crate::key::SecretKey;
use crate::records::admin_record::{RecordedDecision, VaultOwner};
use crate::text::node_name::NodeName;
use crate::text::same_name;
use crate::time_units::DAY_MS;

/// The first bytes of the made-up device id. Finding a real key that begins with them takes 2^56 steps.
const TAG: &[u8; 7] = b"machine";

/// How many bytes of the node's id are at the end of the device id.
const NODE_PREFIX_LEN: usize = 16;

/// A recovery phrase admits at most one node in this time. Otherwise an owner could report a node, replace it, start
/// the old one again, and repeat that until their nodes had a majority of the votes.
const MIN_SUCCESSION_INTERVAL_MS: u64 = 365 * DAY_MS;

/// What has happened to a reported node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LossKind {
    /// The node is gone for good. The report is void if the node runs again.
    Lost = 0,
    /// The node was stolen. The report stays in force if the node runs again.
    Stolen = 1,
}

/// A vault's report that a node of its owner is lost or stolen.
#[derive(Debug, Clone, Copy)]
pub struct LossReport<'a> {
    vault: VaultId,
    /// The node's newest record.
    pub record: &'a SignedRecord,
    kind: LossKind,
    /// Whether the node has signed a newer record than the one that was reported.
    has_run_since: bool,
    /// When the report was made, by its signer's clock, in milliseconds since 1970.
    pub issued_ms: u64,
}

/// Which node ran on a given computer of an owner.
#[derive(Debug, PartialEq, Eq)]
pub enum NodeOfComputer {
    /// It was this node.
    Known(NodeId),
    /// It may have been any of these nodes, which are all still in the cluster.
    Ambiguous(Vec<NodeId>),
}

impl LossReport<'_> {
    /// Signs, with a `vault`'s key, the entry that reports the node with this `record`.
    #[must_use]
    pub fn sign(vault: &SecretKey, record: &SignedRecord, kind: LossKind, issued_ms: u64) -> Revocation {
        let mut id = [0; 32];
        let parts = [&TAG[..], &[kind as u8], &record.generation.to_le_bytes(), &record.node().0[..NODE_PREFIX_LEN]];
        id.copy_from_slice(&parts.concat());
        Revocation::issue(vault, DeviceId(id), issued_ms)
    }
}

/// A read-only view of the owners' reports of lost and stolen nodes.
#[derive(Debug, Clone, Copy)]
pub struct LossReports<'a> {
    table: &'a MemberTable,
}

impl MemberTable {
    /// Returns a view of the owners' reports of lost and stolen nodes.
    #[must_use]
    pub fn losses(&self) -> LossReports<'_> {
        LossReports { table: self }
    }

    /// Admits `node` by the cluster key, as a node of the vault's owner. Returns `None` if the owner has never had a
    /// node.
    ///
    /// It also records up to two decisions:
    ///
    /// - If one of the owner's nodes is removed or reported, the new node becomes its successor.
    /// - A vault has one *assigned* node, normally the one that joined with it. If it has none, or that one is removed
    ///   or reported, the new node is assigned instead.
    pub fn readmit(
        &mut self,
        cluster_key: &SecretKey,
        vault: VaultId,
        node: NodeId,
        now_ms: u64,
    ) -> Option<MemberCert> {
        let predecessor = self.losses().likely_predecessor(&vault)?;
        let cert =
            MemberCert::issue(cluster_key, node, predecessor.cert.zone(), predecessor.cert.capacity_limit(), now_ms);
        let mut decisions = Vec::new();
        if self.losses().is_removed_or_reported(predecessor.node()) {
            decisions.push(RecordedDecision::NodeReplaced(predecessor.node(), predecessor.generation));
        }
        let assigned_node = self.admin_records().owner(&vault)?.node;
        if assigned_node.is_none_or(|assigned_node| self.losses().is_removed_or_reported(assigned_node)) {
            decisions
                .push(RecordedDecision::AssignVault(vault, VaultOwner { zone: cert.zone().into(), node: Some(node) }));
        }
        self.merge(&self.admin_records().sign_decisions(cluster_key.into(), decisions));
        Some(cert)
    }
}

impl<'a> LossReports<'a> {
    /// Decodes a revocation as a loss report; `None` if it is an ordinary one, or names another owner's node.
    fn decode_report(self, revocation: &Revocation) -> Option<LossReport<'a>> {
        let device = revocation.device();
        let (kind, rest) = device.0.strip_prefix(TAG)?.split_first()?;
        let kind = *[LossKind::Lost, LossKind::Stolen].get(usize::from(*kind))?;
        let (generation, prefix) = rest.split_first_chunk()?;
        let mut records = self.nodes_of_owner(&revocation.vault());
        let record = records.find(|record| record.node().0.starts_with(prefix))?;
        let has_run_since = record.generation != u64::from_le_bytes(*generation);
        Some(LossReport { vault: revocation.vault(), record, kind, has_run_since, issued_ms: revocation.issued_ms })
    }

    /// Returns the reports that are still in force.
    fn reports_in_force(self) -> impl Iterator<Item = LossReport<'a>> + use<'a> {
        let reports = self.table.revocations.values().filter_map(move |revocation| self.decode_report(revocation));
        reports.filter(|report| !report.has_run_since || report.kind == LossKind::Stolen)
    }

    /// Returns all nodes that a vault's owner has ever had.
    fn nodes_of_owner(self, vault: &VaultId) -> impl Iterator<Item = &'a SignedRecord> + use<'a> {
        let zone = self.table.admin_records().owner(vault).map(|owner| owner.zone.as_str());
        self.table.records().filter(move |record| Some(record.cert.zone()) == zone)
    }

    /// Returns the reports about nodes that have not run since, whether they are lost or stolen.
    pub fn reported_lost(self) -> impl Iterator<Item = LossReport<'a>> + use<'a> {
        self.reports_in_force().filter(|report| !report.has_run_since)
    }

    /// Whether a node's owner has reported it stolen.
    #[must_use]
    pub fn is_stolen(self, node: &NodeId) -> bool {
        self.reports_in_force().any(|report| report.kind == LossKind::Stolen && report.record.node() == *node)
    }

    /// Returns the reported node that a vault's owner may replace without asking anybody. There is none if the cluster
    /// has ended the vault or evicted the node, or if the owner has added a node within the last year.
    #[must_use]
    pub fn replaceable_node(self, vault: &VaultId, now_ms: u64) -> Option<&'a SignedRecord> {
        let mut admitted_ms = Vec::from_iter(self.nodes_of_owner(vault).map(|record| record.cert.issued_ms));
        admitted_ms.sort_unstable();
        // The owner's first node does not count against the interval.
        let has_waited = admitted_ms.iter().skip(1).all(|ms| now_ms.saturating_sub(*ms) >= MIN_SUCCESSION_INTERVAL_MS);
        if !has_waited || self.table.vault_states().has_ended(vault) {
            return None;
        }

        // Nobody may replace a node after the eviction of that node or of a later one of the same owner.
        let is_barred_by_eviction = |lost: &SignedRecord| {
            let mut same_or_later =
                self.nodes_of_owner(vault).filter(|record| record.cert.issued_ms >= lost.cert.issued_ms);
            same_or_later.any(|record| self.table.status(&record.node()) == Some(MemberStatus::Evicted))
        };
        let is_replaceable = |record: &&SignedRecord| {
            !record.left && !is_barred_by_eviction(record) && !self.has_successor(record.node())
        };
        self.nodes_reported_by(vault).filter(is_replaceable).max_by_key(|record| record.cert.issued_ms)
    }

    /// Whether a node has a successor.
    fn has_successor(self, node: NodeId) -> bool {
        self.table.admin_records().replaced_nodes().any(|(replaced_node, _)| replaced_node == node)
    }

    /// Whether a node is no longer in the cluster, or its owner has reported it.
    fn is_removed_or_reported(self, node: NodeId) -> bool {
        self.table.status(&node) != Some(MemberStatus::Member)
            || self.reports_in_force().any(|report| report.record.node() == node)
    }

    /// Returns the owner's node that a new node would most likely replace. It prefers one without a successor, then one
    /// that is removed or reported, and then the newest.
    #[must_use]
    pub fn likely_predecessor(self, vault: &VaultId) -> Option<&'a SignedRecord> {
        self.nodes_of_owner(vault).max_by_key(|record| {
            (!self.has_successor(record.node()), self.is_removed_or_reported(record.node()), record.cert.issued_ms)
        })
    }

    /// Whether a vault's owner probably has the printed cluster key: they have founded the cluster, or only their
    /// nodes could invite.
    #[must_use]
    pub fn may_hold_cluster_key(self, vault: &VaultId) -> bool {
        let can_invite = |record: &SignedRecord| {
            record.cert.is_founder() || self.table.delegations().permission(&record.node()).is_some()
        };
        let belongs_to_owner =
            |record: &SignedRecord| self.nodes_of_owner(vault).any(|owned| owned.node() == record.node());
        let has_other_inviter = self.table.members().any(|record| can_invite(record) && !belongs_to_owner(record));
        self.nodes_of_owner(vault).any(|record| record.cert.is_founder() || (can_invite(record) && !has_other_inviter))
    }

    fn nodes_reported_by(self, vault: &VaultId) -> impl Iterator<Item = &'a SignedRecord> + use<'a> {
        let vault = *vault;
        self.reports_in_force().filter(move |report| report.vault == vault).map(|report| report.record)
    }

    /// Whether a vault is *orphaned*: the cluster key has ended it, or its owner no longer has a node. Nobody can then
    /// be asked to rewrite its data with a new scheme. An owner who has reported the loss of their newest node is
    /// expected back, so their vault is not orphaned.
    #[must_use]
    pub fn is_vault_orphaned(self, vault: &VaultId) -> bool {
        if self.table.vault_states().has_ended(vault) {
            return true;
        }
        self.table.admin_records().has_departed(vault) && !self.has_reported_newest_node(vault)
    }

    fn has_reported_newest_node(self, vault: &VaultId) -> bool {
        let newest_node = self.nodes_of_owner(vault).max_by_key(|record| record.cert.issued_ms);
        self.nodes_reported_by(vault).any(|record| Some(record) == newest_node)
    }

    /// Finds the node that ran on a computer of a vault's owner. The computer is called `host`, and last backed up at
    /// `last_backup_ms`. `has_node` is true if its backups show that it ran a node.
    ///
    /// A mistake would make the cluster give up a healthy node. So a node is named only in two cases:
    ///
    /// - It is the owner's only node with the computer's name.
    /// - The computer ran a node, no node in the cluster has the computer's name, and the owner has only one node,
    ///   which is also the vault's assigned node (see `MemberTable::readmit`).
    #[must_use]
    pub fn node_of_computer(self, vault: &VaultId, host: &str, last_backup_ms: u64, has_node: bool) -> NodeOfComputer {
        let mut candidates = self.candidate_nodes(vault, last_backup_ms);
        let host = NodeName::of_host(host);
        let has_host_name = |node: &NodeId| {
            self.table.names().name(node).zip(host.as_ref()).is_some_and(|(name, host)| same_name(name, host.as_str()))
        };

        // The first case.
        if let [node] = Vec::from_iter(candidates.iter().copied().filter(has_host_name))[..] {
            return NodeOfComputer::Known(node);
        }

        // The second case. A node with the computer's name rules it out even in another zone, since that node may be
        // the right one.
        let is_name_in_use = self.table.members().any(|record| has_host_name(&record.node()));
        let assigned_node = self.table.admin_records().owner(vault).and_then(|owner| owner.node);
        if let [node] = candidates[..]
            && has_node
            && !is_name_in_use
            && assigned_node == Some(node)
        {
            return NodeOfComputer::Known(node);
        }
        candidates.retain(|node| self.table.status(node) == Some(MemberStatus::Member));
        NodeOfComputer::Ambiguous(candidates)
    }

    /// Returns the owner's nodes that have no successor. If the owner has had several, those that have left or were
    /// admitted after the computer's last backup are ruled out.
    fn candidate_nodes(self, vault: &VaultId, last_backup_ms: u64) -> Vec<NodeId> {
        let mut records = Vec::from_iter(self.nodes_of_owner(vault));
        if records.len() > 1 {
            records.retain(|record| record.cert.issued_ms <= last_backup_ms && !record.left);
        }
        records.into_iter().map(SignedRecord::node).filter(|node| !self.has_successor(*node)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cert::VaultCert;
    use crate::member::{MemberRecord, RemovalReason, RemovalStatement};
    use crate::records::vault_ending::VaultEnding;

    const CLUSTER: u8 = 99;
    const ANN: u8 = 50;
    const BOB: u8 = 51;

    fn key(seed: u8) -> SecretKey {
        SecretKey::from_seed(&[seed; 32])
    }

    fn node(seed: u8) -> NodeId {
        key(seed).public().into()
    }

    fn vault(seed: u8) -> VaultId {
        key(seed).public().into()
    }

    /// Machine 1 is Ann's, and 2 is Bob's.
    fn two_members() -> MemberTable {
        let mut table = MemberTable::new(key(CLUSTER).public().into());
        for (member, zone, machine) in [(ANN, "ann", 1), (BOB, "bob", 2)] {
            run(&mut table, machine, zone, 0);
            table.add_vault(VaultCert::issue(&key(CLUSTER), vault(member), 0, 0));
            admin_record(
                &mut table,
                RecordedDecision::AssignVault(
                    vault(member),
                    VaultOwner { zone: zone.into(), node: Some(node(machine)) },
                ),
            );
        }
        table
    }

    fn admin_record(table: &mut MemberTable, ruling: RecordedDecision) {
        table.merge(&table.admin_records().sign_decisions((&key(CLUSTER)).into(), [ruling]));
    }

    fn run(table: &mut MemberTable, machine: u8, zone: &str, admitted_ms: u64) {
        let cert = MemberCert::issue(&key(CLUSTER), node(machine), zone, 0, admitted_ms);
        let generation = table.record(&node(machine)).map_or(1, |old| old.generation + 1);
        let (addresses, software, left, leaving, full, used_sixteenths) = Default::default();
        let record = MemberRecord {
            cert,
            generation,
            start_count: 1,
            addresses,
            capacity: 1,
            left,
            leaving,
            full,
            used_sixteenths,
            software,
        };
        table.add_record(record.sign(&key(machine)));
    }

    fn report(table: &mut MemberTable, member: u8, machine: u8, fate: LossKind) {
        assert!(table.add_revocation(LossReport::sign(&key(member), table.record(&node(machine)).unwrap(), fate, 0)));
    }

    fn lost(table: &MemberTable) -> Vec<NodeId> {
        table.losses().reported_lost().map(|report| report.record.node()).collect()
    }

    fn vacant(table: &MemberTable, now_ms: u64) -> Option<NodeId> {
        table.losses().replaceable_node(&vault(BOB), now_ms).map(SignedRecord::node)
    }

    #[test]
    fn only_the_owner_reports_and_only_a_theft_outlasts_a_start() {
        let mut table = two_members();
        report(&mut table, ANN, 2, LossKind::Stolen);
        assert_eq!((lost(&table), table.losses().is_stolen(&node(2)), vacant(&table, 0)), (vec![], false, None));
        for (fate, is_stolen) in [(LossKind::Lost, false), (LossKind::Stolen, true)] {
            report(&mut table, BOB, 2, fate);
            assert_eq!((lost(&table), vacant(&table, 0)), (vec![node(2)], Some(node(2))));
            run(&mut table, 2, "bob", 0);
            let after = (lost(&table), table.losses().is_stolen(&node(2)), vacant(&table, 0).is_some());
            assert_eq!(after, (vec![], is_stolen, is_stolen));
        }
    }

    #[test]
    fn the_recovery_phrase_admits_one_node_a_year_and_no_removed_member() {
        let mut table = two_members();
        report(&mut table, BOB, 2, LossKind::Lost);
        let mut evicted = table.clone();
        let mut ended = table.clone();
        evicted.add_removal(RemovalStatement::issue(&key(CLUSTER), node(2), RemovalReason::Evicted, 0));
        ended.add_ending(VaultEnding::issue(&key(CLUSTER), vault(BOB), 1, true, 0));
        assert_eq!([&evicted, &ended].map(|table| vacant(table, 0)), [None; 2]);

        run(&mut table, 3, "bob", 10);
        let mut evicted = table.clone();
        evicted.add_removal(RemovalStatement::issue(&key(CLUSTER), node(3), RemovalReason::Evicted, 0));
        assert_eq!(vacant(&evicted, 2 * MIN_SUCCESSION_INTERVAL_MS), None, "an older machine is no way back");
        report(&mut table, BOB, 3, LossKind::Lost);
        assert_eq!([9, 10].map(|ms| vacant(&table, MIN_SUCCESSION_INTERVAL_MS + ms)), [None, Some(node(3))]);
    }

    #[test]
    fn a_member_who_reports_its_machine_has_not_left_its_data_behind() {
        let mut table = two_members();
        assert!(!table.losses().is_vault_orphaned(&vault(BOB)));
        table.add_removal(RemovalStatement::issue(&key(CLUSTER), node(2), RemovalReason::Lost { generation: 1 }, 0));
        assert!(table.losses().is_vault_orphaned(&vault(BOB)));
        report(&mut table, BOB, 2, LossKind::Lost);
        assert!(!table.losses().is_vault_orphaned(&vault(BOB)));
    }

    #[test]
    fn a_computers_node_is_named_only_if_no_other_can_be_meant() {
        let mut table = two_members();
        let of = |table: &MemberTable, last_ms, has_node| {
            table.losses().node_of_computer(&vault(BOB), "pc", last_ms, has_node)
        };
        assert_eq!(of(&table, 5, true), NodeOfComputer::Known(node(2)));
        assert_eq!(of(&table, 5, false), NodeOfComputer::Ambiguous(vec![node(2)]));
        run(&mut table, 3, "bob", 10);
        assert!(matches!(of(&table, 20, true), NodeOfComputer::Ambiguous(both) if both.len() == 2));

        // The same computer is recovered again, after the third machine has succeeded it.
        admin_record(&mut table, RecordedDecision::NodeReplaced(node(2), 1));
        admin_record(
            &mut table,
            RecordedDecision::AssignVault(vault(BOB), VaultOwner { zone: "bob".into(), node: Some(node(3)) }),
        );
        assert_eq!(of(&table, 5, true), NodeOfComputer::Ambiguous(vec![]));
        assert_eq!(of(&table, 20, true), NodeOfComputer::Known(node(3)));
    }

    #[test]
    fn the_clusters_key_admits_a_node_that_replaces_only_one_that_is_gone() {
        let mut table = two_members();
        let further = table.readmit(&key(CLUSTER), vault(ANN), node(3), 5).unwrap();
        assert_eq!((further.zone(), table.admin_records().replaced_nodes().count()), ("ann", 0));
        assert_eq!(table.admin_records().owner(&vault(ANN)).unwrap().node, Some(node(1)));

        report(&mut table, ANN, 1, LossKind::Lost);
        let successor = table.readmit(&key(CLUSTER), vault(ANN), node(4), 5).unwrap();
        assert_eq!((successor.zone(), successor.node()), ("ann", node(4)));
        assert_eq!(Vec::from_iter(table.admin_records().replaced_nodes()), [(node(1), 1)]);
        assert_eq!(table.admin_records().owner(&vault(ANN)).unwrap().node, Some(node(4)));
        assert!(table.readmit(&key(CLUSTER), vault(77), node(5), 5).is_none());
    }
}
