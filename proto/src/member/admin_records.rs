//! The admin records of a table: whether shares are on, the chosen scheme, whose each vault is, and the replaced
//! machines.

use bytes::Bytes;

use super::MemberTable;
use crate::admin_record::{AdminRecord, Owner, Ruling, Subject};
use crate::cert::Issuer;
use crate::delegation::Delegation;
use crate::id::{NodeId, VaultId};
use crate::key::SecretKey;
use crate::stripe::Scheme;
use crate::text::same_name;
use crate::wire;

/// The scheme that a person has last chosen.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SchemeChoice {
    pub(crate) number: u64,
    pub(crate) scheme: Scheme,
    pub(crate) machines: usize,
}

impl MemberTable {
    pub(super) fn take_admin_record(&mut self, admin_record: AdminRecord) -> bool {
        let subject = admin_record.ruling.subject();
        let is_known = match subject {
            Subject::Shares | Subject::Scheme => true,
            Subject::Vault(vault) => self.vaults.contains_key(&vault),
            Subject::Node(node) => self.records.contains_key(&node),
        };
        let rank = |admin_record: &AdminRecord| {
            (self.upholds(admin_record.delegation.as_deref()), admin_record.number, admin_record.bytes.clone())
        };
        let is_news = is_known
            && admin_record.cluster == self.cluster
            && self.admin_records.get(&subject).is_none_or(|old| rank(old) < rank(&admin_record));
        self.admin_records.extend(is_news.then(|| (subject, admin_record.into())));
        is_news
    }

    fn ruling(&self, subject: Subject) -> Option<&Ruling> {
        self.admin_records
            .get(&subject)
            .filter(|admin_record| self.upholds(admin_record.delegation.as_deref()))
            .map(|admin_record| &admin_record.ruling)
    }

    /// The entries that put these rulings in force. Those that are in force already get none.
    #[must_use]
    pub fn admin_record(&self, issuer: Issuer<'_>, rulings: impl IntoIterator<Item = Ruling>) -> wire::Table {
        let news = rulings.into_iter().filter(|ruling| self.ruling(ruling.subject()) != Some(ruling));
        wire::Table {
            admin_records: news.map(|ruling| self.next_admin_record(issuer, &ruling)).collect(),
            ..Default::default()
        }
    }

    fn next_admin_record(&self, issuer: Issuer<'_>, ruling: &Ruling) -> Bytes {
        AdminRecord::sign(
            issuer,
            self.admin_records.get(&ruling.subject()).map_or(1, |old| old.number.saturating_add(1)),
            ruling,
        )
    }

    /// The admin records of a delegate, signed again so that they outlast its dismissal.
    pub(super) fn renewed_admin_records(&self, cluster: &SecretKey, held: &Delegation) -> Vec<Bytes> {
        let own = self.admin_records.values().filter(|admin_record| admin_record.delegation.as_deref() == Some(held));
        own.map(|admin_record| self.next_admin_record(cluster.into(), &admin_record.ruling)).collect()
    }

    /// The entry by which the cluster's key chooses a scheme. It outdates all votes, even if it repeats an earlier one.
    #[must_use]
    pub fn choose_scheme(&self, cluster: &SecretKey, scheme: Scheme) -> wire::Table {
        let ruling = Ruling::Scheme(scheme, self.on_ring().count().try_into().unwrap_or(u16::MAX));
        wire::Table { admin_records: vec![self.next_admin_record(cluster.into(), &ruling)], ..Default::default() }
    }

    pub(crate) fn scheme_choice(&self) -> Option<SchemeChoice> {
        let admin_record = self.admin_records.get(&Subject::Scheme)?;
        let Ruling::Scheme(scheme, machines) = admin_record.ruling else { return None };
        Some(SchemeChoice { number: admin_record.number, scheme, machines: machines.into() })
    }

    /// Whether shares limit the vaults that belong to a member.
    #[must_use]
    pub fn has_shares(&self) -> bool {
        self.ruling(Subject::Shares) == Some(&Ruling::Shares(true))
    }

    /// The member that a vault belongs to. A vault that was invited without a node has none.
    #[must_use]
    pub fn owner(&self, vault: &VaultId) -> Option<&Owner> {
        if let Ruling::Belongs(_, owner) = self.ruling(Subject::Vault(*vault))? { Some(owner) } else { None }
    }

    /// What people call that member: the name on its invite, or else that of its machine.
    #[must_use]
    pub fn owner_name(&self, vault: &VaultId) -> Option<&str> {
        let Owner { zone, node } = self.owner(vault)?;
        let is_made_up =
            zone.strip_prefix("node-").is_some_and(|id| id.len() == 8 && u32::from_str_radix(id, 16).is_ok());
        node.filter(|_| is_made_up).and_then(|node| self.name(&node)).or(Some(zone))
    }

    /// The zone for another machine of the member with this name. A founder may go by the name of its first machine.
    #[must_use]
    pub fn zone_of<'a>(&'a self, name: &'a str) -> &'a str {
        let zone = self.records().map(|record| record.cert.zone()).find(|zone| same_name(zone, name));
        // Machines name themselves, so only the founder's own name counts.
        let is_founders = |node: NodeId| self.record(&node).is_some_and(|record| record.cert.capacity_limit() == 0);
        let named = self.vaults.keys().filter(|vault| self.owner_name(vault).is_some_and(|it| same_name(it, name)));
        let founder = named.filter_map(|vault| self.owner(vault)).find(|owner| owner.node.is_some_and(is_founders));
        zone.or(founder.map(|owner| owner.zone.as_str())).unwrap_or(name)
    }

    /// Whether a vault's member has had a machine, and has none any more.
    #[must_use]
    pub fn has_departed(&self, vault: &VaultId) -> bool {
        let has_machine = |zone: &str| self.members().any(|record| record.cert.zone() == zone);
        let had_machine = |owner: &Owner| owner.node.is_some_and(|node| self.record(&node).is_some());
        self.owner(vault).is_some_and(|owner| had_machine(owner) && !has_machine(&owner.zone))
    }

    /// The zone of a vault's member, unless that member has no machine or the vault has been ended. A machine that is
    /// lost counts, since it may come back at any time.
    #[must_use]
    pub fn serving_zone(&self, vault: &VaultId) -> Option<&str> {
        let zone = self.owner(vault).filter(|_| !self.ends(vault))?.zone.as_str();
        self.electors().filter_map(|node| self.record(&node)).any(|record| record.cert.zone() == zone).then_some(zone)
    }

    /// Whether a share limits this vault. A quota takes its place.
    #[must_use]
    pub fn has_share(&self, vault: &VaultId) -> bool {
        self.has_shares() && self.owner(vault).is_some() && self.vault(vault).is_some_and(|cert| cert.quota() == 0)
    }

    /// The machines that were replaced and have not run since, with the generations of their records.
    pub fn replaced(&self) -> impl Iterator<Item = (NodeId, u64)> + '_ {
        self.admin_records.range(Subject::Node(NodeId([0; 32]))..).filter_map(|(subject, _)| {
            match *self.ruling(*subject)? {
                Ruling::Replaced(node, then) => (self.record(&node)?.generation == then).then_some((node, then)),
                _ => None,
            }
        })
    }
}
