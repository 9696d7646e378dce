//! Sweeps on this node: which one each vault is at, and what here is condemned by it.
//!
//! A sweep is followed once this node has heard of it from a quorum of the vault's settled head replicas itself. These took it only with a
//! head that includes all that they held; so whatever was acknowledged before is on its list, and whoever commits later knows it. What it condemns
//! goes to the trash, from where only those who name a newer sweep take it back, and is deleted after its time there.

mod claims;
pub(crate) mod follow;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use potluck_proto::id::{Digest, ID_LEN, StripeId, VaultId};
use potluck_proto::stripe::SignedHeader;
use potluck_proto::sweep::Sweep;
use potluck_proto::wire::{self};
use tokio::sync::Notify;

use self::claims::Claims;
use crate::store::segments::SegmentStore;
use crate::store::segments::format::Kind;
use crate::store::segments::table::Table;
use crate::store::{ShardKey, ShardState, StoreError, VaultTag};

/// In the place of a sweep's number, where a vault has ended: nothing that was ever named for a stripe outlives it.
const ENDED: u64 = u64::MAX;

/// A sweep that is followed.
#[derive(Clone)]
struct Followed {
    /// The stripe that has its list.
    list: StripeId,
    sweep: Arc<Sweep>,
    /// All that it condemns here is in the trash.
    done: bool,
}

#[derive(Default)]
struct State {
    followed: BTreeMap<VaultId, Followed>,
    /// Stripes in the trash because of a sweep, and whose they are.
    condemned: BTreeMap<StripeId, VaultId>,
    /// Vaults that a newer sweep was told of.
    told: BTreeSet<VaultId>,
    /// Vaults of which nothing is needed any more, whatever sweeps list ([`crate::endings`]).
    ended: BTreeSet<VaultId>,
}

impl State {
    /// Whether the sweep that is followed condemns a stripe, if `touched` was named for it last.
    fn condemns(&self, header: &SignedHeader, touched: u64) -> bool {
        let followed = self.followed.get(&header.vault);
        self.ended.contains(&header.vault)
            || followed.is_some_and(|followed| followed.sweep.condemns(&header.id(), header.born, touched))
    }
}

/// The sweeps that this node follows.
pub struct Sweeps {
    store: Arc<SegmentStore>,
    state: Mutex<State>,
    claims: Claims,
    wake: Notify,
}

impl Sweeps {
    /// Reads what was followed from the store. A list that is damaged is fetched again.
    #[must_use]
    pub fn open(store: Arc<SegmentStore>) -> Self {
        let mut state = State::default();
        // After a crash what was in the trash may count as wanted again: then all is gone over once more.
        let done = !store.with_table(Table::doubts);
        for vault in store.kept_keys(Kind::Sweep).into_iter().map(VaultId) {
            match store.kept(Kind::Sweep, vault.0).map_err(|error| error.to_string()).and_then(|kept| read(&kept)) {
                Ok(followed) => _ = state.followed.insert(vault, Followed { done, ..followed }),
                Err(error) => tracing::warn!(%vault, error, "a sweep on disk cannot be read: it is fetched anew"),
            }
        }
        Self { store, state: Mutex::new(state), claims: Claims::default(), wake: Notify::new() }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether a stripe's shards here are in the trash because of a sweep.
    #[must_use]
    pub fn has_condemned(&self, stripe: &StripeId) -> bool {
        self.state().condemned.contains_key(stripe)
    }

    /// Whether the sweep that is followed condemns a stripe, if this one was named for it last.
    #[must_use]
    pub fn condemns(&self, header: &SignedHeader, touched: u64) -> bool {
        self.state().condemns(header, touched)
    }

    /// The same for what is held here, by what was named for that.
    #[must_use]
    pub fn condemns_held(&self, header: &SignedHeader) -> bool {
        self.condemns(header, self.touched(&header.id()))
    }

    /// The number of the sweep that is followed; 0 if there is none.
    #[must_use]
    pub fn number(&self, vault: &VaultId) -> u64 {
        self.state().followed.get(vault).map_or(0, |followed| followed.sweep.number())
    }

    /// Somebody says that there is a sweep of this number.
    pub fn tell(&self, vault: VaultId, number: u64) {
        let mut state = self.state();
        if state.followed.get(&vault).is_none_or(|followed| followed.sweep.number() < number) {
            state.told.insert(vault);
            self.wake.notify_one();
        }
    }

    /// How far this node is with a vault's sweep.
    #[must_use]
    pub fn progress(&self, vault: &VaultId) -> wire::FollowSweepReply {
        let (followed, condemned) = {
            let state = self.state();
            let condemned = state.condemned.iter().filter(|(_, owner)| *owner == vault).map(|(stripe, _)| *stripe);
            (state.followed.get(vault).cloned(), condemned.collect::<Vec<_>>())
        };
        let held = condemned.iter().flat_map(|stripe| self.store.held(stripe));
        let (shards, bytes) = held.fold((0, 0), |(shards, bytes), held| (shards + 1, bytes + u64::from(held.len)));
        let Some(Followed { sweep, done, list }) = followed else {
            return wire::FollowSweepReply { shards, bytes, ..wire::FollowSweepReply::default() };
        };
        let list = Bytes::copy_from_slice(list.as_bytes());
        wire::FollowSweepReply { sweep: sweep.number(), done, shards, bytes, list }
    }

    /// Condemns all that is here of these vaults, and of no others than these what no sweep condemns.
    pub fn set_ended(&self, vaults: BTreeSet<VaultId>) {
        let mut state = self.state();
        let before = std::mem::replace(&mut state.ended, vaults);
        for vault in before.difference(&state.ended.clone()) {
            state.condemned.retain(|_, owner| owner != vault);
            // What its sweep condemns is found out anew.
            if let Some(followed) = state.followed.get_mut(vault) {
                followed.done = false;
            }
        }
    }

    /// Whether nothing of a vault is needed here any more, as it has ended.
    #[must_use]
    pub fn has_ended(&self, vault: &VaultId) -> bool {
        self.state().ended.contains(vault)
    }

    /// Takes a stripe out of the trash for somebody who names this sweep for it. One that is condemned all the same stays. Blocks on
    /// the disk.
    pub fn hold(&self, stripe: &StripeId, number: u64) -> Result<(), StoreError> {
        let touched = self.touched(stripe).max(number);
        if self.condemns(&self.store.header(stripe)?, touched) {
            return Ok(());
        }
        for held in self.store.held(stripe) {
            self.store.hold(ShardKey { stripe: *stripe, index: held.index }, touched)?;
        }
        self.state().condemned.remove(stripe);
        Ok(())
    }

    /// The newest sweep that was named for what is held here of a stripe.
    #[must_use]
    pub fn touched(&self, stripe: &StripeId) -> u64 {
        self.store.held(stripe).iter().map(|held| held.touched).max().unwrap_or(0)
    }

    /// A condemned stripe's last shard here was deleted.
    pub fn forget(&self, stripe: &StripeId) {
        self.state().condemned.remove(stripe);
    }

    /// Puts what these vaults' sweeps condemn of some stripes into the trash, at this running time. Blocks on the disk.
    fn sort_out(
        &self,
        vaults: &BTreeSet<VaultId>,
        stripes: &[StripeId],
        running_ms: u64,
    ) -> Result<SortedOut, StoreError> {
        let lists = self.lists(vaults);
        let mut sorted = SortedOut::default();
        for stripe in stripes {
            let held = self.store.held(stripe);
            let header = match by_lists(&lists, stripe, held.iter().map(|held| held.vault)) {
                ByLists::Foreign => continue,
                ByLists::Needed => None,
                ByLists::Unlisted => {
                    sorted.read += 1;
                    match self.store.header(stripe) {
                        Ok(header) if !vaults.contains(&header.vault) => continue,
                        Ok(header) => Some(header),
                        // Whose it is can no longer be read: repair's business.
                        Err(error) if error.lost() || matches!(error, StoreError::NotFound) => None,
                        Err(error) => return Err(error),
                    }
                }
            };
            let Some(header) = header.filter(|header| self.condemns_held(header)) else {
                self.forget(stripe);
                continue;
            };
            let number = if self.has_ended(&header.vault) { ENDED } else { self.number(&header.vault) };
            for held in held.iter().filter(|held| held.state == ShardState::Live) {
                let key = ShardKey { stripe: *stripe, index: held.index };
                sorted.gone += u64::from(self.store.condemn(key, number, running_ms)?);
            }
            // Somebody may have taken hold of it meanwhile: whoever does takes it off this list afterwards.
            let mut state = self.state();
            if state.condemns(&header, self.touched(stripe)) {
                state.condemned.insert(*stripe, header.vault);
            }
        }
        Ok(sorted)
    }

    /// Puts all that ended vaults have here of some stripes into the trash, at this running time. Gives how many shards
    /// that were. Blocks on the disk.
    pub fn give_up(
        &self,
        vaults: &BTreeSet<VaultId>,
        stripes: &[StripeId],
        running_ms: u64,
    ) -> Result<u64, StoreError> {
        Ok(self.sort_out(vaults, stripes, running_ms)?.gone)
    }

    /// The sweeps that are followed of some vaults; of one that has ended, one that lists nothing.
    fn lists(&self, vaults: &BTreeSet<VaultId>) -> Lists {
        let state = self.state();
        let sweep = |vault: &VaultId| match state.ended.contains(vault) {
            true => Some(Arc::new(Sweep::new(ENDED, &[]))),
            false => state.followed.get(vault).map(|followed| followed.sweep.clone()),
        };
        vaults.iter().filter_map(|vault| Some((VaultTag::from(vault), sweep(vault)?))).collect()
    }

    /// Vaults of which a sweep is followed, and, if `undone`, has still to be carried out.
    fn following(&self, undone: bool) -> BTreeMap<VaultId, u64> {
        let state = self.state();
        let some = state.followed.iter().filter(|(_, followed)| !undone || !followed.done);
        some.map(|(vault, followed)| (*vault, followed.sweep.number())).collect()
    }

    /// Writes down which sweep a vault is at. Blocks on the disk.
    pub fn write(&self, vault: VaultId) -> Result<(), StoreError> {
        let Some(followed) = self.state().followed.get(&vault).cloned() else { return Ok(()) };
        self.store.keep(Kind::Sweep, vault.0, &[&followed.list.0[..], &followed.sweep.encode()].concat())
    }

    /// Whether a sweep is another than the one that is followed, and not older. Two devices may have made one of the same number at once:
    /// then what replicas agree on is the one whose writer has merged the other.
    fn is_news(&self, vault: &VaultId, (number, list): (u64, StripeId)) -> bool {
        let state = self.state();
        state.followed.get(vault).map_or(number > 0, |followed| {
            let known = followed.sweep.number();
            number > known || (number == known && list != followed.list)
        })
    }

    /// Begins to follow a sweep, if it is news.
    fn follow(&self, vault: VaultId, list: StripeId, sweep: Sweep) {
        let is_news = self.is_news(&vault, (sweep.number(), list));
        let mut state = self.state();
        if is_news {
            tracing::info!(vault = %vault.short(), sweep = sweep.number(), "a newer sweep is followed");
            // What it lists is needed again: it is not deleted before others prove that they have it.
            state.condemned.retain(|stripe, owner| *owner != vault || !sweep.lists(stripe));
            state.followed.insert(vault, Followed { list, sweep: Arc::new(sweep), done: false });
        }
    }
}

/// What came of sorting stripes out.
#[derive(Debug, Default, PartialEq, Eq)]
struct SortedOut {
    /// Shards that went to the trash.
    gone: u64,
    /// Stripes of which the header was read.
    read: u64,
}

/// Sweeps by vault.
type Lists = BTreeMap<VaultTag, Arc<Sweep>>;

/// What lists alone say of a stripe.
#[derive(Debug, PartialEq, Eq)]
enum ByLists {
    /// It is of none of their vaults.
    Foreign,
    Needed,
    /// No list has it: its header must say when it was written and, where the store does not know it, whose it is.
    Unlisted,
}

/// What these lists say of a stripe, by the vaults that are noted with its shards here: a disk takes hours to read the
/// headers of all.
fn by_lists(lists: &Lists, stripe: &StripeId, mut noted: impl Iterator<Item = VaultTag>) -> ByLists {
    let needed = match noted.find(|vault| *vault != VaultTag::default()) {
        Some(vault) => match lists.get(&vault) {
            Some(sweep) => sweep.lists(stripe),
            None => return ByLists::Foreign,
        },
        // Records of earlier versions note none.
        None => lists.values().any(|sweep| sweep.lists(stripe)),
    };
    if needed { ByLists::Needed } else { ByLists::Unlisted }
}

/// Reads what [`Sweeps::write`] wrote: that is done once a sweep is through.
fn read(kept: &[u8]) -> Result<Followed, String> {
    let (list, sweep) = kept.split_at_checked(ID_LEN).ok_or("cut short")?;
    let list = StripeId::from_slice(list).ok_or("cut short")?;
    let sweep = Sweep::decode(sweep).map_err(|error| error.to_string())?;
    Ok(Followed { list, sweep: Arc::new(sweep), done: true })
}

/// The sweep that a quorum of replicas name, and the stripe with its list, by what the heads of each settled one name.
///
/// Beside a head that follows another sweep, one says nothing: that head may have been acknowledged before, and what it needs be missing on the
/// list. A replica whose heads all follow a sweep takes none that follows an older one, ever after. So once a quorum is like that, whatever was
/// acknowledged is on the list, and whoever commits later knows it.
pub fn agreed_on(
    replicas: impl IntoIterator<Item = BTreeSet<(u64, Digest)>>,
    quorum: usize,
) -> Option<(u64, StripeId)> {
    let mut votes: BTreeMap<(u64, Digest), usize> = BTreeMap::new();
    for mut named in replicas.into_iter().filter(|named| named.len() < 2) {
        *votes.entry(named.pop_first().unwrap_or((0, Digest([0; ID_LEN])))).or_default() += 1;
    }
    let ((number, list), _) = votes.into_iter().find(|(_, votes)| *votes >= quorum)?;
    Some((number, StripeId(list.0)))
}

#[cfg(test)]
mod tests;
