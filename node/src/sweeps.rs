//! Sweeps on this node: which one each vault is at, and what here is condemned by it.
//!
//! A sweep is followed once this node has heard of it from a quorum of the vault's settled head replicas itself. These took it only with a
//! head that includes all that they held; so whatever was acknowledged before is on its list, and whoever commits later knows it. What it condemns
//! goes to the trash, from where only those who name a newer sweep take it back, and is deleted after its time there.

mod claims;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, StreamExt};
use potluck_proto::cert::Rights;
use potluck_proto::codec::Codec;
use potluck_proto::head::SignedHead;
use potluck_proto::id::{Digest, ID_LEN, NodeId, StripeId, VaultId};
use potluck_proto::stripe::SignedHeader;
use potluck_proto::sweep::Sweep;
use potluck_proto::wire::{self, reply, request};
use rand::RngExt;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use self::claims::Claims;
pub use self::claims::check_named;
use crate::core::Core;
use crate::membership::View;
use crate::metrics::label::Loop;
use crate::repair::rebuild::pace;
use crate::store::segments::SegmentStore;
use crate::store::segments::format::Kind;
use crate::store::segments::table::Table;
use crate::store::{Check, ShardKey, ShardState, StoreError, VaultTag};

/// Time after a start until sweeps are looked for that came meanwhile.
const START: Duration = Duration::from_secs(10);

/// Time between two looks for sweeps that nobody told of.
const INTERVAL: Duration = Duration::from_secs(3600);

/// Time until the next look where something is left to do.
const RETRY: Duration = Duration::from_secs(60);

/// Stripes that are sorted out at once.
const BATCH: usize = 256;

/// Nodes asked at once.
const AT_ONCE: usize = 16;

/// How long a node may take to answer, the transfer of a list apart.
const DEADLINE: Duration = Duration::from_secs(10);

/// What reading a stripe's header takes of the background budget, in bytes.
const LOOK_BYTES: usize = 4096;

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

/// Looks for newer sweeps and carries them out, until `stop` is set.
pub async fn run(core: Arc<Core>, mut stop: watch::Receiver<bool>) {
    core.metrics.loop_started(Loop::Sweep, core.uptime());
    let mut rng = core.rng();
    let mut next = Instant::now() + START.mul_f64(rng.random_range(0.5..1.5));
    if let Err(error) = recall(&core).await {
        tracing::error!(%error, "it cannot be told which of the trash is condemned");
    }
    loop {
        tokio::select! {
            biased;
            _ = stop.wait_for(|stop| *stop) => return,
            () = tokio::time::sleep_until(next) => {}
            () = core.sweeps.wake.notified() => {}
        }
        let began = Instant::now();
        let view = core.membership.view();
        let told = std::mem::take(&mut core.sweeps.state().told);
        let everything = began >= next;
        let vaults: Vec<VaultId> = view.table.vaults().map(|cert| cert.vault()).collect();
        let mut left = false;
        for vault in vaults.into_iter().filter(|vault| everything || told.contains(vault)) {
            let found = look(&core, &view, vault).await;
            // Who was told of one and does not find it asks again.
            left |= found.is_none() && told.contains(&vault);
        }
        let undone = |core: &Core| core.sweeps.state().followed.values().any(|followed| !followed.done);
        if undone(&core) && view.majority() {
            tokio::select! {
                biased;
                _ = stop.wait_for(|stop| *stop) => return,
                carried_out = carry_out(&core) => if let Err(error) = carried_out {
                    tracing::error!(%error, "a sweep cannot be carried out");
                }
            }
        }
        let pause = if left || undone(&core) { RETRY } else { INTERVAL };
        if everything || left || undone(&core) {
            next = Instant::now() + pause.mul_f64(rng.random_range(0.5..1.5));
        }
        core.metrics.loop_ran(Loop::Sweep, began.elapsed(), core.uptime());
    }
}

/// Finds out which of the trash is there because of a sweep: a start does not know it.
async fn recall(core: &Arc<Core>) -> Result<(), StoreError> {
    let mut after = None;
    let (vaults, running_ms) = (Arc::new(core.sweeps.following(false).into_keys().collect()), core.running_ms());
    while !core.sweeps.state().followed.is_empty() {
        let (shared, vaults) = (core.clone(), Arc::clone(&vaults));
        let sorted = core.executor.run(move || {
            let trashed = shared.store.trashed_by(u64::MAX, after, BATCH);
            let stripes: BTreeSet<StripeId> = trashed.iter().map(|key| key.stripe).collect();
            shared.sweeps.sort_out(&vaults, &stripes.into_iter().collect::<Vec<_>>(), running_ms)?;
            Ok::<_, StoreError>(trashed.last().copied())
        });
        after = sorted.await.map_err(std::io::Error::other)??;
        if after.is_none() {
            break;
        }
    }
    Ok(())
}

/// Goes over all that is held here, for the sweeps that were not carried out yet.
async fn carry_out(core: &Arc<Core>) -> Result<(), StoreError> {
    let following = core.sweeps.following(true);
    let vaults: Arc<BTreeSet<VaultId>> = Arc::new(following.keys().copied().collect());
    let running_ms = core.running_ms();
    let (mut after, mut gone) = (None, 0);
    loop {
        let stripes = core.store.stripes(after, BATCH);
        let Some(last) = stripes.last() else { break };
        after = Some(*last);
        let (shared, vaults) = (core.clone(), vaults.clone());
        let sorted = core.executor.run(move || shared.sweeps.sort_out(&vaults, &stripes, running_ms)).await;
        let sorted = sorted.map_err(std::io::Error::other)??;
        pace(core, sorted.read as usize * LOOK_BYTES).await;
        core.metrics.swept_shards.inc_by(sorted.gone);
        gone += sorted.gone;
    }
    tracing::info!(shards = gone, "what sweeps condemn is in the trash");
    for (vault, number) in following {
        let done = {
            let mut state = core.sweeps.state();
            let followed = state.followed.get_mut(&vault).filter(|followed| followed.sweep.number() == number);
            followed.is_some_and(|followed| !std::mem::replace(&mut followed.done, true))
        };
        if done {
            let shared = core.clone();
            core.executor.run(move || shared.sweeps.write(vault)).await.map_err(std::io::Error::other)??;
        }
    }
    Ok(())
}

/// Looks whether a vault has a newer sweep, and follows it. `None` if that cannot be told now.
async fn look(core: &Arc<Core>, view: &View, vault: VaultId) -> Option<()> {
    let (number, list) = agreed(core, view, vault).await?;
    if !core.sweeps.is_news(&vault, (number, list)) {
        return Some(());
    }
    let (header, data) = read_stripe(core, view, list).await?;
    let may =
        header.vault == vault && header.device.rights().contains(Rights::SWEEP) && !view.table.revoked(&header.device);
    match Sweep::decode(&data) {
        Ok(sweep) if may && sweep.number() == number => core.sweeps.follow(vault, list, sweep),
        Ok(_) => tracing::warn!(%vault, number, "a sweep by a device that may not sweep, or under a wrong number"),
        Err(error) => tracing::warn!(%vault, number, %error, "heads name a sweep that is none"),
    }
    Some(())
}

/// The sweep that a quorum of a vault's head replicas name, and the stripe with its list; 0 if there was none yet. `None` if there is no
/// quorum, or none that is settled and agrees.
async fn agreed(core: &Arc<Core>, view: &View, vault: VaultId) -> Option<(u64, StripeId)> {
    let list = view.head_list(&vault);
    let call = wire::ReadHeads {
        vault: Bytes::copy_from_slice(vault.as_bytes()),
        list: Bytes::copy_from_slice(list.id().as_bytes()),
        former: false,
    };
    let answers = stream::iter(list.members()).map(|node| {
        let call = call.clone();
        async move {
            if node == view.me {
                return core.heads.read(&call).await.ok();
            }
            let peer = view.peer(&node)?;
            match core.endpoint.call(&peer, request::Kind::ReadHeads(call), Vec::new(), DEADLINE).await {
                Ok((reply::Kind::Heads(heads), _)) => Some(heads),
                _ => None,
            }
        }
    });
    let answers: Vec<Option<wire::HeadsReply>> = answers.buffer_unordered(AT_ONCE).collect().await;
    let named = answers.into_iter().flatten().filter(|answer| answer.settled).map(|answer| {
        let heads = answer.heads.into_iter().filter_map(|head| SignedHead::decode(head).ok());
        let genuine = heads.filter(|head| head.vault() == vault && head.cluster == view.table.cluster());
        let (guests, owners): (Vec<_>, Vec<_>) = genuine.partition(|head| head.is_guests());
        let newest = owners.iter().map(|head| head.sweep).max().unwrap_or(0);
        // A guest may still have to hear of the newest one; of another it has nothing to say.
        let late = guests.iter().filter(|head| head.sweep < newest);
        owners.iter().chain(late).map(|head| (head.sweep, head.sweep_hash)).collect()
    });
    agreed_on(named, list.quorum())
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

/// Reads a whole stripe from whoever holds it, checked against its id.
async fn read_stripe(core: &Arc<Core>, view: &View, stripe: StripeId) -> Option<(SignedHeader, Vec<u8>)> {
    let walk: Vec<NodeId> = view.ring.walk(stripe.as_bytes(), usize::MAX, usize::MAX).iter().collect();
    let holders = walk.into_iter().filter(|node| view.is_up(node));
    let answers = stream::iter(holders).map(|node| one_shard(core, view, node, stripe)).buffer_unordered(AT_ONCE);
    let mut answers = std::pin::pin!(answers);
    let mut shards: BTreeMap<usize, Bytes> = BTreeMap::new();
    while let Some(answer) = answers.next().await {
        let Some((header, index, shard)) = answer else { continue };
        shards.insert(index, shard);
        if shards.len() < header.scheme.k() {
            continue;
        }
        let len = header.data_len as usize;
        let data = core.executor.run(move || {
            let present: Vec<(usize, &[u8])> = shards.iter().map(|(index, shard)| (*index, &shard[..])).collect();
            let wanted: Vec<usize> = (0..header.scheme.k()).collect();
            let mut data = Codec::new(header.scheme).rebuild(&present, &wanted).ok()?.concat();
            data.truncate(len);
            Some((header, data))
        });
        return data.await.ok()?;
    }
    None
}

/// Any shard of a stripe that a node has, checked.
async fn one_shard(
    core: &Arc<Core>,
    view: &View,
    node: NodeId,
    stripe: StripeId,
) -> Option<(SignedHeader, usize, Bytes)> {
    let (header, index, shard) = if node == view.me {
        let shared = core.clone();
        let read = core.executor.run(move || {
            let index = shared.store.held(&stripe).first()?.index;
            let read = shared.store.read(ShardKey { stripe, index }, 0..0, Check::Here).ok()?;
            Some((read.header, index, read.data))
        });
        read.await.ok()??
    } else {
        let stripe = Bytes::copy_from_slice(stripe.as_bytes());
        let call = request::Kind::GetShard(wire::GetShard { stripe, ..Default::default() });
        let (reply, shard) = core.endpoint.call(&view.peer(&node)?, call, Vec::new(), 3 * DEADLINE).await.ok()?;
        let reply::Kind::GetShard(reply) = reply else { return None };
        (reply.header, reply.index as usize, shard)
    };
    let header = SignedHeader::decode(header).ok().filter(|header| header.id() == stripe)?;
    let sound = header.shards.get(index).is_some_and(|hash| Digest::of(&shard) == *hash);
    sound.then_some((header, index, shard))
}

#[cfg(test)]
mod tests;
