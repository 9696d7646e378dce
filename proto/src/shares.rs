//! You may take what you bring: how much each member may store. Rules and reasons: client/manual/every-day/shares.md.
//!
//! A pure function of the member table and the nodes' *books*, which say what each vault takes there and how well each
//! member's machines have served. Devices, nodes and the page all use it, so no key and no founder is needed. All
//! figures are bytes of shards.

mod disks;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use serde::Serialize;

pub(crate) use self::disks::Disk;
pub use self::disks::Disks;
use crate::id::{Digest, NodeId, VaultId};
use crate::member::MemberTable;
use crate::verdict::{VAULTS_LIMIT, long_mark};
use crate::wire::Books;
use crate::wire::books::Earned;

/// The part of its usable space that a machine earns before the others have seen how it serves: a whole share.
pub const CREDIT: f64 = SHARED;

/// The books of so many nodes are enough.
pub const BOOKS_READ: usize = 64;

/// A share is this part of a member's usable space.
pub(crate) const SHARED: f64 = 0.8;

/// Shares and loans together come to at most this part of the room, so that no loan takes from a share. The rest goes
/// to padding, and to the ring's uneven placing.
const HANDED_OUT: f64 = 0.9;

/// Nothing is lent once this part of the room is taken.
const LENT_UNTIL: f64 = 0.5;

/// A member hears so many days ahead that it will reach its limit.
const WARNING_DAYS: f64 = 31.0;

/// If all data is spread evenly, what lies beside the room is divided by size.
const EVEN_WEIGHT: f64 = 0.001;

/// An emptied vault takes fewer bytes than this.
const REMAINS: u64 = 256 << 10;

/// What one member gives and takes. A vault with a quota, or without a member, has an account of its own.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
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

/// An account before its limits are worked out.
#[derive(Debug, Clone, Default)]
pub(crate) struct Draft {
    pub(crate) account: Account,
    /// The zone of its member's machines.
    pub(crate) zone: Option<String>,
    pub(crate) has_share: bool,
    /// One of its vaults has not been ended.
    pub(crate) is_active: bool,
    /// What the other members say that its machines have earned.
    pub(crate) earned: Option<f64>,
    /// The same without what only counts because a share falls slowly.
    pub(crate) earning: Option<f64>,
    pub(crate) daily: f64,
    /// What it takes on each node that has said so.
    pub(crate) spread: BTreeMap<NodeId, u64>,
}

impl Draft {
    /// What it takes if no node exaggerates. Its account doubts a node that reports far more than the others, and so
    /// misses data that has only one copy yet. That suits a limit, but not the question whether the data fits.
    pub(crate) fn reported(&self) -> f64 {
        self.spread.values().map(|bytes| *bytes as f64).sum::<f64>().max(self.account.taken_bytes as f64)
    }
}

/// The share of each draft; `None` if no share limits it. It does not depend on what anybody stores.
pub(crate) fn shares(disks: &Disks, drafts: &[Draft]) -> Vec<Option<f64>> {
    let contributions = disks.contributions();
    // A member that has all the machines takes from nobody.
    let has_rivals = |zone: &str| contributions.iter().any(|(other, it)| *other != zone && it.given > 0);
    let share = |draft: &Draft| {
        let zone = draft.zone.as_deref()?;
        let own = contributions.get(zone).filter(|_| draft.is_active).copied().unwrap_or_default();
        let is_limited = draft.has_share && (has_rivals(zone) || disks.awaits_friends());
        is_limited.then(|| disks.share(own, draft.earned.unwrap_or(CREDIT * own.usable)))
    };
    drafts.iter().map(share).collect()
}

/// What an account asks of the room.
struct Claim {
    share: Option<f64>,
    /// The part of what it takes that uses the room.
    charged: f64,
}

fn claims(disks: &Disks, drafts: &[Draft], held: &BTreeMap<NodeId, u64>) -> Vec<Claim> {
    let taken: f64 = drafts.iter().map(|draft| draft.account.taken_bytes as f64).sum();
    // What lies beside the room is theirs whose data is spread least evenly.
    let uneven = |draft: &Draft| disks.uneven(&draft.spread) + EVEN_WEIGHT * draft.account.taken_bytes as f64;
    let beside = disks.beside_room(taken, held) / drafts.iter().map(uneven).sum::<f64>().max(1.0);
    let charged = |draft: &Draft| (draft.account.taken_bytes as f64 - beside * uneven(draft)).max(0.0);
    drafts.iter().zip(shares(disks, drafts)).map(|(draft, share)| Claim { share, charged: charged(draft) }).collect()
}

/// What each draft uses of its share for certain. What silent nodes hold is a guess, which must stop no backup.
///
/// So they count as holding little, as data beside the room must stay there. And that little is not charged, as repair
/// may have put it all on the others.
fn surely_charged(disks: &Disks, drafts: &[Draft], held: &BTreeMap<NodeId, u64>) -> Vec<f64> {
    if disks.are_sampled() {
        return claims(disks, drafts, held).iter().map(|claim| claim.charged).collect();
    }
    let mut drafts = drafts.to_vec();
    let mut all_held = held.clone();
    let mut guesses = Vec::new();
    for Draft { account, spread, .. } in &mut drafts {
        let told = spread.values().copied().fold(0, u64::saturating_add);
        let mut least = told;
        for (node, bytes) in disks.least_on_silent(spread, held) {
            spread.insert(node, bytes);
            let sum = all_held.entry(node).or_default();
            (*sum, least) = (sum.saturating_add(bytes), least.saturating_add(bytes));
        }
        account.taken_bytes = account.taken_bytes.min(least);
        guesses.push(account.taken_bytes.saturating_sub(told) as f64);
    }
    let claims = claims(disks, &drafts, &all_held);
    claims.iter().zip(guesses).map(|(claim, guess)| (claim.charged - guess).max(0.0)).collect()
}

/// The accounts of these drafts, in their order. `held` is what some of the nodes hold.
fn settle(disks: &Disks, drafts: &[Draft], held: &BTreeMap<NodeId, u64>) -> Vec<Account> {
    let claims = claims(disks, drafts, held);
    let sum = |figure: &dyn Fn(&Claim) -> f64| claims.iter().map(figure).sum::<f64>();
    let room = disks.room() as f64;
    // A founder may fill half of its own machine. The other half is for the first friend.
    let lendable = if disks.awaits_friends() { room } else { disks.part * room };
    let unlent = lendable.min(HANDED_OUT * room) - sum(&|it| it.charged.max(it.share.unwrap_or(0.0)));
    let to_half = LENT_UNTIL * lendable - sum(&|it| it.charged);
    let contributions = disks.contributions();
    let account = |((draft, claim), surely_charged): ((&Draft, &Claim), f64)| {
        let mut account = draft.account.clone();
        let taken = account.taken_bytes as f64;
        account.given_bytes = draft.zone.as_deref().and_then(|zone| contributions.get(zone)).map_or(0, |it| it.given);
        if let Some(share) = claim.share {
            let borrowing = (claim.charged + to_half).min(claim.charged.max(share) + unlent);
            account.share_bytes = Some(share as u64);
            // A loan must take from no share, so it counts half of what silent nodes are guessed to hold.
            let guessed = draft.spread.values().fold(account.taken_bytes, |left, told| left.saturating_sub(*told));
            let forgiven = if disks.are_sampled() { 0.0 } else { guessed as f64 / 2.0 };
            let left = (share - surely_charged).max(borrowing - claim.charged + forgiven);
            account.allowed_bytes = Some((taken + left) as u64);
        }
        let days = account.allowed_bytes.map(|allowed| (allowed as f64 - taken) / draft.daily);
        let is_near = |days: &f64| draft.daily > 0.0 && (0.0..WARNING_DAYS).contains(days);
        account.days_left = days.filter(is_near).map(|days| days.ceil() as u64);
        account
    };
    drafts.iter().zip(&claims).zip(surely_charged(disks, drafts, held)).map(account).collect()
}

/// What each of these nodes holds.
pub(crate) fn held(books: &[(NodeId, &Books)]) -> BTreeMap<NodeId, u64> {
    let sum = |books: &Books| books.taken.iter().map(|entry| entry.bytes).fold(0, u64::saturating_add);
    books.iter().map(|(node, books)| (*node, sum(books))).collect()
}

impl Shares {
    /// Works the accounts out. Nodes without `books` are taken to hold as much as the others.
    pub fn of<'a>(table: &MemberTable, disks: &Disks, books: impl IntoIterator<Item = (NodeId, &'a Books)>) -> Self {
        let books: Vec<_> = books.into_iter().take(BOOKS_READ).collect();
        if !table.has_shares() || books.is_empty() {
            return Self::default();
        }
        let mut accounts = settle(disks, &drafts(table, disks, &books), &held(&books));
        accounts.sort_by(|left, right| left.name.cmp(&right.name));
        Self(accounts)
    }

    /// For lists: without the members who have left and store next to nothing.
    #[must_use]
    pub fn without_departed(mut self, table: &MemberTable, own: Option<VaultId>) -> Self {
        let has_left = |vault: &VaultId| Some(*vault) != own && table.has_departed(vault);
        self.0.retain(|account| account.taken_bytes > REMAINS || !account.vaults.iter().all(has_left));
        self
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

pub(crate) fn drafts(table: &MemberTable, disks: &Disks, books: &[(NodeId, &Books)]) -> Vec<Draft> {
    let mut taken = taken(disks, books);
    let earning = earned(table, books, |entry| entry.bytes.saturating_sub(entry.raised));
    let earned = earned(table, books, |entry| entry.bytes);
    let mut drafts: BTreeMap<(Option<&str>, Option<VaultId>), Draft> = BTreeMap::new();
    for cert in table.vaults() {
        let vault = cert.vault();
        let zone = table.owner(&cert.vault()).map(|owner| owner.zone.as_str());
        let draft = drafts.entry((zone, (!table.has_share(&vault)).then_some(vault))).or_insert_with(|| {
            let name = table.owner_name(&vault).map_or_else(|| vault.short(), String::from);
            let allowed_bytes = Some(cert.quota()).filter(|quota| *quota > 0);
            Draft {
                account: Account { name, allowed_bytes, ..Account::default() },
                zone: zone.map(String::from),
                has_share: table.has_share(&vault),
                earned: zone.and_then(|zone| earned.get(&member_mark(zone))).map(|bytes| *bytes as f64),
                earning: zone.and_then(|zone| earning.get(&member_mark(zone))).map(|bytes| *bytes as f64),
                ..Draft::default()
            }
        });
        draft.is_active |= !table.ends(&vault);
        let Taken { bytes, daily, by_node } = taken.remove(&long_mark(&vault)).unwrap_or_default();
        for (node, (bytes, _)) in by_node {
            let sum = draft.spread.entry(node).or_default();
            *sum = sum.saturating_add(bytes);
        }
        draft.account.vaults.push(vault);
        draft.account.taken_bytes = draft.account.taken_bytes.saturating_add(bytes);
        draft.daily += daily;
    }
    drafts.into_values().collect()
}

/// What a vault takes, and its daily growth: on all nodes, and on each that has said so.
#[derive(Default)]
struct Taken {
    bytes: u64,
    daily: f64,
    by_node: BTreeMap<NodeId, (u64, i64)>,
}

fn taken(disks: &Disks, books: &[(NodeId, &Books)]) -> BTreeMap<u64, Taken> {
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
        let grown = sum(|it| it.1.max(0).unsigned_abs());
        let shrunk = sum(|it| it.1.min(0).unsigned_abs());
        Taken { bytes: sum(|it| it.0), daily: grown as f64 - shrunk as f64, by_node: told }
    };
    told.into_iter().map(|(vault, told)| (vault, sums(told))).collect()
}

/// What each member has earned: the median of what the other members' nodes say.
fn earned(table: &MemberTable, books: &[(NodeId, &Books)], figure: fn(&Earned) -> u64) -> BTreeMap<u64, u64> {
    let mut told: BTreeMap<u64, BTreeMap<NodeId, u64>> = BTreeMap::new();
    for (node, books) in books {
        let own = table.record(node).map(|record| member_mark(record.cert.zone()));
        for entry in books.earned.iter().take(VAULTS_LIMIT).filter(|entry| Some(entry.member) != own) {
            told.entry(entry.member).or_default().insert(*node, figure(entry));
        }
    }
    let median = |told: BTreeMap<NodeId, u64>| {
        let mut figures: Vec<u64> = told.into_values().collect();
        figures.sort_unstable();
        figures[figures.len() / 2]
    };
    told.into_iter().map(|(member, told)| (member, median(told))).collect()
}
