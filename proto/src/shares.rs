//! You may take what you bring: how much each member may store. Rules and reasons: client/manual/shares.md.
//!
//! A pure function of the member table and the nodes' *books*, which say what each vault takes there and how well each
//! member's machines have served. Devices, nodes and the page all use it, so no key and no founder is needed. All
//! figures are bytes of shards.

mod disks;
mod prospect;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use serde::Serialize;

pub use self::disks::Disks;
#[doc(hidden)]
pub use self::prospect::Prospect;
use crate::id::{Digest, NodeId, VaultId};
use crate::member::MemberTable;
use crate::verdict::{VAULTS_LIMIT, long_mark};
use crate::wire::Books;

/// The part of its usable space that a machine earns before the others have seen how it serves.
pub const CREDIT: f64 = 2.0 / 3.0;

/// The books of so many nodes are enough.
pub const BOOKS_READ: usize = 64;

/// The shares together come to at most this part of the room. Only the rest is lent, so no loan takes from a share.
const PROMISED: f64 = 0.8;

/// Nothing is lent once this part of the room is taken.
const LENT_UNTIL: f64 = 0.5;

/// A member hears so many days ahead that it will reach its limit.
const WARNING_DAYS: f64 = 31.0;

/// What one member gives and takes. A vault with a quota, or without a member, has an account of its own.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Account {
    /// The member's name, or the vault's short id.
    pub name: String,
    /// Its vaults.
    #[serde(skip)]
    pub vaults: Vec<VaultId>,
    /// What its machines offer.
    pub given_bytes: u64,
    /// What its vaults take.
    pub taken_bytes: u64,
    /// What it may take whatever the other members do. `None` if no share limits it.
    pub share_bytes: Option<u64>,
    /// Up to what it may grow now: its share and what can be lent, or its quota. `None` if there is no limit.
    pub allowed_bytes: Option<u64>,
    /// When it reaches that at its present growth, if that is within a month.
    pub days_left: Option<u64>,
}

/// The accounts of all members, by name. There are none while shares are off.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct Shares(Vec<Account>);

/// What stands for a member in the books.
#[must_use]
pub fn member_mark(zone: &str) -> u64 {
    Digest::of(zone.as_bytes()).0.first_chunk().copied().map_or(0, u64::from_le_bytes)
}

/// An account while it is worked out.
#[derive(Default)]
struct Draft {
    account: Account,
    /// What its machines can hold and what they have earned, if a share limits it.
    claim: Option<(f64, f64)>,
    daily: f64,
}

impl Draft {
    fn taken(&self) -> f64 {
        self.account.taken_bytes as f64
    }

    fn earned(&self) -> f64 {
        self.claim.map_or(0.0, |(_, earned)| earned)
    }
}

impl Shares {
    /// Works the accounts out. Nodes without `books` are taken to hold as much as the others.
    pub fn of<'a>(table: &MemberTable, disks: &Disks, books: impl IntoIterator<Item = (NodeId, &'a Books)>) -> Self {
        let books: Vec<_> = books.into_iter().take(BOOKS_READ).collect();
        if !table.has_shares() || books.is_empty() {
            return Self::default();
        }
        let (drafts, room) = (drafts(table, disks, &books), disks.room() as f64);
        let sum = |figure: &dyn Fn(&Draft) -> f64| drafts.iter().map(figure).sum::<f64>();
        let set_aside = (PROMISED * room).min(sum(&|it| it.claim.map_or(0.0, |(usable, earned)| usable.max(earned))));
        let held = |books: &Books| books.taken.iter().map(|entry| entry.bytes).fold(0, u64::saturating_add);
        let beside = disks.beside_room(sum(&Draft::taken), &books.iter().map(|(node, it)| (*node, held(it))).collect());
        // What is stored stays. If some have more than was ever lent, as after a machine has gone, all shares give way.
        let fits = |scale: f64| sum(&|it| it.taken().max(scale * it.earned())) <= room + beside;
        let scale = largest((set_aside / sum(&Draft::earned).max(1.0)).min(1.0), fits);
        let unlent = room - set_aside - sum(&|it| (it.taken() - scale * it.earned()).max(0.0));
        let to_half = LENT_UNTIL * room - sum(&Draft::taken);
        let settle = |draft: Draft| {
            let (taken, share) = (draft.taken(), scale * draft.earned());
            let Draft { mut account, claim, daily } = draft;
            if claim.is_some() {
                let borrowing = (taken + to_half).min(taken.max(share) + unlent);
                (account.share_bytes, account.allowed_bytes) = (Some(share as u64), Some(share.max(borrowing) as u64));
            }
            let days = account.allowed_bytes.map(|allowed| (allowed as f64 - taken) / daily);
            account.days_left =
                days.filter(|days| daily > 0.0 && (0.0..WARNING_DAYS).contains(days)).map(|days| days.ceil() as u64);
            account
        };
        let mut accounts: Vec<Account> = drafts.into_iter().map(settle).collect();
        accounts.sort_by(|left, right| left.name.cmp(&right.name));
        Self(accounts)
    }

    /// All accounts.
    #[must_use]
    pub fn accounts(&self) -> &[Account] {
        &self.0
    }

    /// The account that a vault counts in.
    #[must_use]
    pub fn of_vault(&self, vault: &VaultId) -> Option<&Account> {
        self.0.iter().find(|account| account.vaults.contains(vault))
    }
}

/// The largest number up to `most` that `fits`, or 0.
fn largest(most: f64, fits: impl Fn(f64) -> bool) -> f64 {
    let (mut low, mut high) = (if fits(most) { most } else { 0.0 }, most);
    while high - low > most * 1e-6 {
        let middle = f64::midpoint(low, high);
        *if fits(middle) { &mut low } else { &mut high } = middle;
    }
    low
}

fn drafts(table: &MemberTable, disks: &Disks, books: &[(NodeId, &Books)]) -> Vec<Draft> {
    // By member: the bytes offered, and the part that is usable.
    let mut machines: BTreeMap<&str, (u64, f64)> = BTreeMap::new();
    for record in table.members().filter(|record| !record.leaving) {
        let (given, usable) = machines.entry(record.cert.zone()).or_default();
        (*given, *usable) = (given.saturating_add(record.weight()), *usable + disks.usable(&record.node()) as f64);
    }
    let (taken, earned) = (taken(disks, books), earned(table, books));
    let mut drafts: BTreeMap<(Option<&str>, Option<VaultId>), Draft> = BTreeMap::new();
    for cert in table.vaults() {
        let (vault, zone) = (cert.vault(), table.owner(&cert.vault()).map(|owner| owner.zone.as_str()));
        let draft = drafts.entry((zone, (!table.has_share(&vault)).then_some(vault))).or_insert_with(|| {
            let (given_bytes, usable) = zone.and_then(|zone| machines.get(zone)).copied().unwrap_or_default();
            // A member that has all the machines takes from nobody.
            let sharer = zone.filter(|zone| table.has_share(&vault) && machines.keys().any(|other| other != zone));
            let earned =
                |zone| earned.get(&member_mark(zone)).map_or(CREDIT * usable, |it| disks.room().min(*it) as f64);
            let name = table.owner_name(&vault).map_or_else(|| vault.short(), String::from);
            let allowed_bytes = Some(cert.quota()).filter(|quota| *quota > 0);
            let account = Account { name, given_bytes, allowed_bytes, ..Account::default() };
            Draft { account, claim: sharer.map(|zone| (usable, earned(zone))), daily: 0.0 }
        });
        let (bytes, daily) = taken.get(&long_mark(&vault)).copied().unwrap_or_default();
        draft.account.vaults.push(vault);
        draft.account.taken_bytes = draft.account.taken_bytes.saturating_add(bytes);
        draft.daily += daily;
    }
    drafts.into_values().collect()
}

/// What each vault takes on all nodes, and its daily growth.
fn taken(disks: &Disks, books: &[(NodeId, &Books)]) -> BTreeMap<u64, (u64, f64)> {
    let mut told: BTreeMap<u64, BTreeMap<NodeId, (u64, i64)>> = BTreeMap::new();
    for (node, books) in books {
        for entry in books.taken.iter().take(VAULTS_LIMIT) {
            told.entry(entry.vault).or_default().insert(*node, (entry.bytes, entry.daily));
        }
    }
    let sums = |told: BTreeMap<NodeId, (u64, i64)>| {
        let sum = |figure: fn(&(u64, i64)) -> u64| {
            disks.sum(&Vec::from_iter(books.iter().map(|(node, _)| (*node, told.get(node).map_or(0, figure)))))
        };
        let (grown, shrunk) = (sum(|it| it.1.max(0).unsigned_abs()), sum(|it| it.1.min(0).unsigned_abs()));
        (sum(|it| it.0), grown as f64 - shrunk as f64)
    };
    told.into_iter().map(|(vault, told)| (vault, sums(told))).collect()
}

/// What each member has earned: the median of what the other members' nodes say.
fn earned(table: &MemberTable, books: &[(NodeId, &Books)]) -> BTreeMap<u64, u64> {
    let mut told: BTreeMap<u64, BTreeMap<NodeId, u64>> = BTreeMap::new();
    for (node, books) in books {
        let own = table.record(node).map(|record| member_mark(record.cert.zone()));
        for entry in books.earned.iter().take(VAULTS_LIMIT).filter(|entry| Some(entry.member) != own) {
            told.entry(entry.member).or_default().insert(*node, entry.bytes);
        }
    }
    let median = |told: BTreeMap<NodeId, u64>| {
        let mut figures: Vec<u64> = told.into_values().collect();
        figures.sort_unstable();
        figures[figures.len() / 2]
    };
    told.into_iter().map(|(member, told)| (member, median(told))).collect()
}
