//! The decrees of a table: whether shares are on, whose each vault is, and which machines were replaced.

use bytes::Bytes;

use super::MemberTable;
use crate::cert::Issuer;
use crate::decree::{Decree, Owner, Ruling, Subject};
use crate::id::{NodeId, VaultId};
use crate::key::SecretKey;
use crate::mandate::Mandate;
use crate::wire;

impl MemberTable {
    pub(super) fn take_decree(&mut self, decree: Decree) -> bool {
        let subject = decree.ruling.subject();
        let is_known = match subject {
            Subject::Shares => true,
            Subject::Vault(vault) => self.vaults.contains_key(&vault),
            Subject::Node(node) => self.records.contains_key(&node),
        };
        let rank = |decree: &Decree| (self.upholds(decree.mandate.as_deref()), decree.number, decree.bytes.clone());
        let is_news = is_known
            && decree.cluster == self.cluster
            && self.decrees.get(&subject).is_none_or(|old| rank(old) < rank(&decree));
        self.decrees.extend(is_news.then(|| (subject, decree.into())));
        is_news
    }

    fn ruling(&self, subject: Subject) -> Option<&Ruling> {
        self.decrees.get(&subject).filter(|decree| self.upholds(decree.mandate.as_deref())).map(|decree| &decree.ruling)
    }

    /// The entries that put these rulings in force. Those that are in force already get none.
    #[must_use]
    pub fn decree(&self, issuer: Issuer<'_>, rulings: impl IntoIterator<Item = Ruling>) -> wire::Table {
        let news = rulings.into_iter().filter(|ruling| self.ruling(ruling.subject()) != Some(ruling));
        wire::Table { decrees: news.map(|ruling| self.next_decree(issuer, &ruling)).collect(), ..Default::default() }
    }

    fn next_decree(&self, issuer: Issuer<'_>, ruling: &Ruling) -> Bytes {
        Decree::sign(issuer, self.decrees.get(&ruling.subject()).map_or(1, |old| old.number.saturating_add(1)), ruling)
    }

    /// The decrees of a delegate, signed again so that they outlast its dismissal.
    pub(super) fn renewed_decrees(&self, cluster: &SecretKey, held: &Mandate) -> Vec<Bytes> {
        let own = self.decrees.values().filter(|decree| decree.mandate.as_deref() == Some(held));
        own.map(|decree| self.next_decree(cluster.into(), &decree.ruling)).collect()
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

    /// Whether a share limits this vault. A quota takes its place.
    #[must_use]
    pub fn has_share(&self, vault: &VaultId) -> bool {
        self.has_shares() && self.owner(vault).is_some() && self.vault(vault).is_some_and(|cert| cert.quota() == 0)
    }

    /// The machines that were replaced and have not run since, with the generations of their records.
    pub fn replaced(&self) -> impl Iterator<Item = (NodeId, u64)> + '_ {
        self.decrees.range(Subject::Node(NodeId([0; 32]))..).filter_map(|(subject, _)| {
            match *self.ruling(*subject)? {
                Ruling::Replaced(node, then) => (self.record(&node)?.generation == then).then_some((node, then)),
                _ => None,
            }
        })
    }
}
