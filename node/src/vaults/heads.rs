//! This node's replicas of the vaults' heads. A head is synced to disk before it is acknowledged.
//!
//! The ring gives each vault a *replica list* ("list" below): the nodes that replicate its heads. A replica is
//! *settled*, and counts in quorums, once it has exchanged heads with enough nodes of its current and past lists. It
//! must settle again after a restart or a change of the list. A replica that may have lost acknowledged heads has
//! *forgotten*, and says so in its replies. It is *behind* if it had to settle although too many replicas were lost at
//! once.
//!
//! `potluck_proto::replica` holds those rules. This file stores the replicas, answers calls, and runs the exchanges.
//! `steps` detects a data folder that was rolled back, by a *step counter* whose last value the peers remember.
//! `digests` avoids exchanges that would change nothing.

mod digests;
mod stalls;
mod steps;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use digests::{AgreedVaults, LastComparison};
use futures_util::stream::{self, FuturesUnordered, StreamExt};
use potluck_net::Endpoint;
use potluck_proto::cert::Rights;
use potluck_proto::head::SignedHead;
use potluck_proto::id::{HeadId, NodeId, VaultId};
use potluck_proto::placement::quorum::HEAD_REPLICAS_LIMIT;
use potluck_proto::replica::{RefusedHead, Replica, ReplicaAnswer, ReplicaList, SettleProgress, merge_histories};
use potluck_proto::sync::Mutex;
use potluck_proto::wire::{self, Code, reply, request};
use potluck_sys::executor::Executor;
use stalls::Stalls;
use steps::{StepCounters, Steps};
use tokio::sync::{Semaphore, watch};
use tokio::time::Instant;

use super::history::HeadHistory;
use crate::WallClock;
use crate::membership::{Membership, View};
use crate::store::StoreError;
use crate::store::segments::SegmentStore;
use crate::store::segments::format::RecordKind;

/// The time between two attempts to settle unsettled replicas.
const SETTLE_INTERVAL: Duration = Duration::from_secs(2);

/// The time between two exchanges of a settled replica with the others.
const REFRESH_INTERVAL: Duration = Duration::from_secs(60);

/// The timeout of one exchange.
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(5);

/// The timeout for a vault's history, which has up to 256 KiB.
const HISTORY_TIMEOUT: Duration = Duration::from_secs(20);

/// The maximum number of exchanges of one vault's heads at once.
const EXCHANGES: usize = 32;

/// Vaults whose heads are exchanged at once.
const MAX_CONCURRENT_VAULTS: usize = 8;

/// The maximum number of bytes of former heads in one reply. Those are guests' heads that have been superseded.
const MAX_FORMER_HEADS_BYTES: usize = 512 << 10;

/// The maximum number of nodes that a caller may name as its list.
const LIST_LIMIT: usize = 64;

/// The number of replicas in each state.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct HeadCounts {
    /// Replicas that count in quorums.
    pub(crate) settled: u64,
    /// Replicas that must still exchange heads with others before they count.
    pub unsettled: u64,
    /// Replicas that may lack acknowledged heads, where the loss has not been accepted.
    pub behind: u64,
}

/// One vault's replica. The lock is held during the disk write, which serialises the vault's writes.
type Slot = Arc<tokio::sync::Mutex<Replica>>;

/// All head replicas on this node.
pub struct HeadReplicas {
    store: Arc<SegmentStore>,
    executor: Executor,
    membership: Arc<Membership>,
    clock: WallClock,
    slots: Mutex<BTreeMap<VaultId, Slot>>,
    counts: Mutex<HeadCounts>,
    /// The step counters that detect a rollback.
    steps: Mutex<StepCounters>,
    /// The nodes with which this node has tried to exchange heads since its start.
    met: Mutex<BTreeSet<NodeId>>,
    /// The last comparison of digests with each peer.
    compared: Mutex<BTreeMap<NodeId, LastComparison>>,
    /// The replicas that cannot settle until an absent node returns.
    stalls: Mutex<Stalls>,
    /// Set when a rollback is detected, and cleared by `take_rollback`.
    is_rolled_back: AtomicBool,
    pub(crate) history: HeadHistory,
}

impl HeadReplicas {
    /// Loads the replicas from the store. Each is unsettled until it has exchanged heads again.
    ///
    /// `leap` is a random number, by which the step counter jumps at this start.
    pub(crate) fn open(
        store: Arc<SegmentStore>,
        executor: Executor,
        membership: Arc<Membership>,
        clock: WallClock,
        leap: u32,
    ) -> io::Result<Self> {
        let mut slots = BTreeMap::new();
        let view = membership.view();
        let me = view.me;
        // A *fact* is a keyed record in the log. The one under this node's own id holds the step counters.
        for vault in store.fact_keys(RecordKind::Head).into_iter().map(VaultId).filter(|key| key.0 != me.0) {
            let read = match store.read_fact(RecordKind::Head, vault.0) {
                Ok(bytes) => Replica::decode(&bytes).map_err(|error| error.to_string()),
                Err(error) if error.is_shard_lost() => Err(error.to_string()),
                Err(error) => return Err(io::Error::other(error)),
            };
            match read {
                Ok(mut replica) => {
                    replica.unsettle();
                    if may_lack_newer(&store, vault) {
                        tracing::warn!(%vault, "the disk may have lost newer heads: asking the other replicas");
                        replica.mark_forgotten(me);
                    }
                    slots.insert(vault, replica);
                }
                Err(error) => {
                    tracing::error!(%vault, %error, "the stored heads are damaged: asking the other replicas");
                    slots.insert(vault, lost_replica(me));
                }
            }
        }
        if !store.recovery_report().lacking.is_empty() {
            // A vault's only record may be among the lost ones.
            for vault in view.table.vaults().map(|cert| cert.vault()) {
                if view.head_replicas(&vault).contains(&me) {
                    slots.entry(vault).or_insert_with(|| lost_replica(me));
                }
            }
        }
        let steps = Mutex::new(remember(&store, me, leap)?);
        let slots = slots.into_iter().map(|(vault, replica)| (vault, Arc::new(tokio::sync::Mutex::new(replica))));
        let slots = Mutex::new(slots.collect());
        Ok(Self {
            store,
            executor,
            membership,
            clock,
            slots,
            steps,
            counts: Mutex::default(),
            met: Mutex::default(),
            compared: Mutex::default(),
            stalls: Mutex::default(),
            is_rolled_back: AtomicBool::new(false),
            history: HeadHistory::default(),
        })
    }

    /// Reads the head history from the data folder, and adds the current heads. Call it before the node answers calls.
    pub(crate) fn load_history(&self, folder: &Path) {
        let slots = self.slots.lock();
        self.history.load(folder, slots.keys().copied());
        for replica in slots.values().filter_map(|slot| slot.try_lock().ok()) {
            self.history.record(replica.heads(), (self.clock)());
        }
    }

    /// Persists the step counters. Only then may they be sent to peers.
    async fn persist_steps(&self, (steps, bytes): (Steps, Vec<u8>)) {
        let store = self.store.clone();
        let me = self.membership.view().me;
        let written = self.executor.run(move || store.put_fact(RecordKind::Head, me.0, &bytes)).await;
        let written =
            written.map_err(|error| error.to_string()).and_then(|kept| kept.map_err(|error| error.to_string()));
        match written {
            Ok(()) => self.steps.lock().mark_saved(steps),
            Err(error) => {
                tracing::error!(error, "cannot write the step counter to disk");
                self.steps.lock().mark_unsaved();
            }
        }
    }

    /// Returns the number of replicas in each state, as of the last round.
    #[must_use]
    pub fn counts(&self) -> HeadCounts {
        *self.counts.lock()
    }

    /// Returns the replicas that cannot settle because nodes are down.
    pub(crate) fn stalls(&self) -> Vec<wire::Stall> {
        self.stalls.lock().to_wire()
    }

    /// Returns a vault's slot. Only the cluster's vaults get one, so that strangers cannot fill the memory.
    fn slot(&self, view: &View, vault: &VaultId) -> Result<Slot, wire::Error> {
        if view.table.vault(vault).is_none() {
            return Err(wire::Error::new(Code::NotFound, format!("vault {} is not known here", vault.short())));
        }
        Ok(self.slots.lock().entry(*vault).or_default().clone())
    }

    /// Persists a replica. Only then may its new state appear in a reply.
    async fn persist(&self, vault: VaultId, replica: &Replica) -> Result<(), wire::Error> {
        let store = self.store.clone();
        let bytes = replica.encode();
        let written = self.executor.run(move || store.put_fact(RecordKind::Head, vault.0, &bytes)).await;
        match written {
            Ok(Ok(())) => {
                self.history.record(replica.heads(), (self.clock)());
                Ok(())
            }
            Ok(Err(error)) => {
                tracing::error!(%vault, %error, "heads cannot be written to disk");
                Err(wire::Error::new(Code::Internal, "this node cannot write heads to its disk"))
            }
            Err(error) => Err(wire::Error::new(Code::Internal, error.to_string())),
        }
    }

    /// Rewrites a replica whose record on disk is damaged. If `vault` is this node's id, the damaged record is that of
    /// the step counters, which the next refresh saves.
    pub(crate) async fn rewrite(&self, vault: VaultId) -> Result<(), wire::Error> {
        if vault.0 == self.membership.view().me.0 {
            self.steps.lock().mark_unsaved();
            return Ok(());
        }
        let slot = self.slots.lock().get(&vault).cloned();
        let Some(slot) = slot else { return Ok(()) };
        let replica = slot.lock().await;
        self.persist(vault, &replica).await
    }

    /// Updates a replica's list from the current ring.
    fn follow(view: &View, vault: &VaultId, replica: &mut Replica) {
        let list = view.head_replicas(vault);
        let before = replica.list().is_empty().then(|| view.head_replicas_before_joining(vault));
        replica.switch_list(&list, before.as_ref());
    }

    /// Describes a replica to a caller. `accepted` says whether the head of a `WriteHead` call was accepted.
    fn build_reply(replica: &Replica, accepted: bool) -> wire::HeadsReply {
        let list_of = |list: &ReplicaList| wire::ReplicaList { members: list.members().map(id_bytes).collect() };
        wire::HeadsReply {
            heads: replica.heads().iter().map(|head| head.bytes().clone()).collect(),
            list: Bytes::copy_from_slice(replica.list().id().as_bytes()),
            settled: replica.settled(),
            accepted,
            past: replica.past().iter().map(list_of).collect(),
            known: !replica.heads().is_empty(),
            behind: replica.behind(),
            loss: replica.loss(),
            memory: Some(wire::Memory { step: 0, forgotten: replica.forgotten() }),
            ..Default::default()
        }
    }

    /// Answers a `ReadHeads` call.
    pub async fn read(&self, call: &wire::ReadHeads) -> Result<wire::HeadsReply, wire::Error> {
        let vault = wire::id("vault", &call.vault)?;
        let view = self.membership.view();
        let slot = self.slot(&view, &vault)?;
        let mut replica = slot.lock().await;
        Self::follow(&view, &vault, &mut replica);
        check_list(&replica, &call.list)?;
        // The caller is creating the vault, so no earlier list has a head to wait for.
        if call.is_new && !call.list.is_empty() {
            replica.begin();
            self.stalls.lock().end(&vault);
        }
        let mut reply = Self::build_reply(&replica, false);
        if call.former {
            let mut bytes = 0;
            let all = replica.superseded().map(|head| head.bytes().clone());
            let fits = |head: &Bytes| {
                bytes += head.len();
                bytes <= MAX_FORMER_HEADS_BYTES
            };
            reply.former = all.take_while(fits).collect();
        }
        Ok(reply)
    }

    /// Answers a `WriteHead` call. A head is accepted only once it is on disk.
    pub(crate) async fn write(&self, call: &wire::WriteHead) -> Result<wire::HeadsReply, wire::Error> {
        let vault = wire::id("vault", &call.vault)?;
        let view = self.membership.view();
        let head = self.check(&view, &vault, call.head.clone())?;
        let slot = self.slot(&view, &vault)?;
        let mut replica = slot.lock().await;
        Self::follow(&view, &vault, &mut replica);
        check_list(&replica, &call.list)?;
        if !replica.list().contains(&view.me) && !replica.past().iter().any(|list| list.contains(&view.me)) {
            return Err(wire::Error::new(Code::StaleList, "this node does not replicate the vault's heads"));
        }
        let mut changed = replica.clone();
        match changed.write(head) {
            Ok(true) => {
                changed.keep_superseded(&replica, (self.clock)());
                self.persist(vault, &changed).await?;
                *replica = changed;
                self.steps.lock().note_new_heads();
                Ok(Self::build_reply(&replica, true))
            }
            // The replica has this head already.
            Ok(false) => Ok(Self::build_reply(&replica, true)),
            Err(RefusedHead::Dominated) => Ok(Self::build_reply(&replica, false)),
            Err(error @ RefusedHead::LiveSet) => Err(wire::Error::new(Code::StaleSweep, error.to_string())),
            Err(error @ RefusedHead::Concurrent) => Err(wire::Error::new(Code::Overloaded, error.to_string())),
        }
    }

    /// Decodes a received head and checks it against the member table.
    fn check(&self, view: &View, vault: &VaultId, bytes: Bytes) -> Result<SignedHead, wire::Error> {
        let head = SignedHead::decode(bytes)?;
        if head.vault() != *vault {
            return Err(wire::Error::new(Code::BadRequest, "the head is of another vault"));
        }
        if head.cluster != view.table.cluster() {
            return Err(wire::Error::new(Code::ForeignCluster, "the head is for another cluster"));
        }
        if view.table.vault_states().is_revoked(&head.device) {
            return Err(wire::Error::new(Code::Revoked, "the device's certificate was revoked"));
        }
        if !head.device.rights().contains(Rights::WRITE) {
            return Err(wire::Error::new(Code::Forbidden, "the device may not write"));
        }
        if !view.table.vault_states().allows_live_set(&head) {
            return Err(wire::Error::new(Code::Forbidden, "the head names a sweep beyond the vault's charter"));
        }
        Ok(head)
    }

    /// Answers an `ExchangeHeads` call: merges the caller's heads, and returns all known ones.
    pub(crate) async fn exchange(
        &self,
        caller: NodeId,
        call: &wire::ExchangeHeads,
    ) -> Result<wire::HeadsReply, wire::Error> {
        if !call.digest.is_empty() {
            return Ok(self.answer_digest(caller, call).await);
        }
        // The caller may have restarted, and lost this node's last step.
        self.compared.lock().remove(&caller);
        let vault = wire::id("vault", &call.vault)?;
        if call.list.len() > LIST_LIMIT {
            return Err(wire::Error::new(Code::BadRequest, "a replica list longer than its limit"));
        }
        let view = self.membership.view();
        let slot = self.slot(&view, &vault)?;
        let mut heads = self.valid_heads(&view, &vault, &call.heads);
        let mut replica = slot.lock().await;
        // Any member may call, even one that holds a revoked device's key. So a revoked device's heads are learned only
        // by asking the other replicas.
        heads
            .retain(|head| !view.table.vault_states().is_revoked(&head.device) || replica.heads().contains(&head.id()));
        let mut changed = replica.clone();
        Self::follow(&view, &vault, &mut changed);
        if let Err(error) = changed.learn(heads) {
            // The caller still gets this node's heads, and keeps its own.
            tracing::warn!(%vault, %error, "no room for another replica's heads");
        }
        changed.keep_superseded(&replica, (self.clock)());
        if changed != *replica {
            // Persist a new list before reporting it. From then on no head is accepted under an earlier list.
            self.persist(vault, &changed).await?;
            *replica = changed;
        }
        let step = call.steps.as_ref().map_or(0, |steps| self.steps.lock().record_peer(caller, steps));
        let memory = Some(wire::Memory { step, forgotten: replica.forgotten() });
        Ok(wire::HeadsReply { memory, ..Self::build_reply(&replica, false) })
    }

    /// Returns the validly signed heads of this vault and cluster, including those of devices that were revoked since.
    fn valid_heads(&self, view: &View, vault: &VaultId, heads: &[Bytes]) -> Vec<SignedHead> {
        let decoded =
            heads.iter().take(potluck_proto::head::CONCURRENT_LIMIT * 2).map(|head| SignedHead::decode(head.clone()));
        let cluster = view.table.cluster();
        let vault = *vault;
        decoded
            .flatten()
            .filter(|head| {
                head.vault() == vault && head.cluster == cluster && view.table.vault_states().allows_live_set(head)
            })
            .collect()
    }

    /// Keeps replicas settled until `stop` is set.
    pub(crate) async fn run(self: Arc<Self>, endpoint: Endpoint, mut stop: watch::Receiver<bool>) {
        let mut refreshed = Instant::now();
        let mut changes = self.membership.watch();
        loop {
            let refresh = refreshed.elapsed() >= REFRESH_INTERVAL;
            if refresh {
                refreshed = Instant::now();
            }
            self.run_round(&endpoint, refresh).await;
            tokio::select! {
                biased;
                _ = stop.wait_for(|stop| *stop) => return,
                () = tokio::time::sleep(SETTLE_INTERVAL) => {}
                _ = changes.changed() => {}
            }
        }
    }

    /// Marks all replicas as possibly lacking acknowledged heads. They must settle again before they count.
    pub(crate) async fn mark_forgotten(&self) {
        self.is_rolled_back.store(true, Ordering::Relaxed);
        let view = self.membership.view();
        // An older copy of the folder may lack some vaults entirely, so their slots are created here.
        for vault in view.table.vaults().map(|cert| cert.vault()) {
            if view.head_replicas(&vault).contains(&view.me) {
                _ = self.slot(&view, &vault);
            }
        }
        let slots: Vec<_> = self.slots.lock().iter().map(|(vault, slot)| (*vault, slot.clone())).collect();
        for (vault, slot) in slots {
            let mut replica = slot.lock().await;
            let mut changed = replica.clone();
            Self::follow(&view, &vault, &mut changed);
            changed.mark_forgotten(view.me);
            if changed == *replica {
                continue;
            }
            if let Err(error) = self.persist(vault, &changed).await {
                tracing::warn!(%vault, error = error.message, "cannot record that the replica must resettle");
            }
            *replica = changed;
        }
    }

    /// Returns whether this node has learned since the last call that its data folder is an older copy.
    pub(crate) fn take_rollback(&self) -> bool {
        self.is_rolled_back.swap(false, Ordering::Relaxed)
    }

    /// Runs one round over all vaults. Settled replicas exchange heads only if `refresh` is set.
    async fn run_round(&self, endpoint: &Endpoint, refresh: bool) {
        let next = self.steps.lock().next_after_forgotten();
        if let Some(next) = next {
            tracing::warn!(
                "peers remember a later state of this node: its folder is an older copy, so it fetches all heads again"
            );
            // The shards that were stored after the copy was made are gone too.
            self.store.renew_lineage(next.0.to_wire().now);
            self.mark_forgotten().await;
            self.persist_steps(next).await;
        }
        let next = if refresh { self.steps.lock().next() } else { None };
        if let Some(next) = next {
            self.persist_steps(next).await;
        }
        let view = self.membership.view();
        let vaults: BTreeSet<VaultId> =
            view.table.vaults().map(|cert| cert.vault()).chain(self.slots.lock().keys().copied()).collect();
        let agreed = if refresh { self.compare_digests(endpoint, &view).await } else { AgreedVaults::new() };
        // Run several at once, because one silent member delays each vault by seconds.
        let updates =
            vaults.into_iter().map(|vault| self.update_replica(endpoint, vault, refresh, &agreed)).collect::<Vec<_>>();
        let mut updates = stream::iter(updates).buffer_unordered(MAX_CONCURRENT_VAULTS);
        let mut counts = HeadCounts::default();
        while let Some(replica) = updates.next().await {
            let Some((settled, behind)) = replica else { continue };
            counts.settled += u64::from(settled);
            counts.unsettled += u64::from(!settled);
            counts.behind += u64::from(behind);
        }
        *self.counts.lock() = counts;
    }

    /// Updates one vault's replica, if this node has one. Returns whether it is settled and whether it may be behind.
    /// `agreed` has the peers that are known to have the same heads, with which a settled replica need not exchange.
    async fn update_replica(
        &self,
        endpoint: &Endpoint,
        vault: VaultId,
        refresh: bool,
        agreed: &AgreedVaults,
    ) -> Option<(bool, bool)> {
        // The ring may have changed during this round.
        let view = &self.membership.view();
        let known = self.slots.lock().contains_key(&vault);
        if !known && !view.head_replicas(&vault).contains(&view.me) {
            return None;
        }
        let slot = self.slot(view, &vault).ok()?;
        let (settled, list, has_heads) = {
            let mut replica = slot.lock().await;
            Self::follow(view, &vault, &mut replica);
            (replica.settled(), replica.list().clone(), !replica.heads().is_empty())
        };
        // Ask every replica at least once: the quorum that settled this one may lack the only node that knows of a
        // rollback.
        let is_unasked = |node: NodeId| node != view.me && view.is_up(&node) && !self.met.lock().contains(&node);
        let is_due = refresh || list.members().any(is_unasked);
        // Any request creates a replica, but only nodes on the list need to keep theirs fresh. So does a leaving node,
        // because its shards still count as redundancy, and are useless without a head.
        let is_leaving = view.table.record(&view.me).is_some_and(|record| record.leaving && !record.left);
        // So does a former replica that was pushed off the list by nodes that are too new to be trusted (vetted).
        let is_displaced = || has_heads && view.has_vetted_nodes() && list.members().any(|node| !view.is_vetted(&node));
        let may_settle = !settled && (refresh || !self.stalls.lock().is_pausing(view, &vault));
        if may_settle || (is_due && (list.contains(&view.me) || is_leaving || is_displaced())) {
            self.settle(endpoint, view, vault, &slot, agreed).await;
        }
        let replica = slot.lock().await;
        Some((replica.settled(), replica.behind()))
    }

    /// Exchanges heads with every node that the replica depends on, and settles it if enough of them answer.
    async fn settle(&self, endpoint: &Endpoint, view: &Arc<View>, vault: VaultId, slot: &Slot, agreed: &AgreedVaults) {
        let before = slot.lock().await.clone();
        let mut ask: BTreeSet<NodeId> = before.list().members().collect();
        ask.extend(before.past().iter().flat_map(|list| list.members()));
        ask.retain(|node| !before.settled() || !agreed.contains(&(*node, vault)));
        let mut answers = BTreeMap::new();
        let mut asked = BTreeSet::from([view.me]);
        // Heads of revoked devices, with the nodes that hold them.
        let mut revoked: BTreeMap<HeadId, (SignedHead, BTreeSet<NodeId>)> = BTreeMap::new();
        let lists: BTreeSet<ReplicaList> = before.past().iter().chain([before.list()]).cloned().collect();
        loop {
            let now: Vec<NodeId> = ask.difference(&asked).copied().collect();
            if now.is_empty() {
                break;
            }
            asked.extend(&now);
            let mut learned = Vec::new();
            for (node, heard, heads) in self.ask(endpoint, view, vault, &before, now).await {
                // An unsettled peer names past lists, whose nodes must be asked too.
                if !heard.settled {
                    ask.extend(heard.past.iter().flat_map(|list| list.members()));
                }
                for head in heads {
                    if view.table.vault_states().is_revoked(&head.device) {
                        revoked.entry(head.id()).or_insert_with(|| (head, BTreeSet::new())).1.insert(node);
                    } else {
                        learned.push(head);
                    }
                }
                answers.insert(node, heard);
            }
            // Accept a revoked device's head only if enough nodes hold it that it may have been acknowledged. Otherwise
            // a revoked key and one lying replica could supply a new head.
            let acknowledged =
                |holders: &BTreeSet<NodeId>| lists.iter().any(|list| list.may_have_acknowledged(holders));
            learned.extend(revoked.values().filter(|(_, holders)| acknowledged(holders)).map(|(head, _)| head.clone()));
            let mut replica = slot.lock().await;
            let mut changed = replica.clone();
            let told = changed.learn(learned);
            changed.keep_superseded(&replica, (self.clock)());
            if changed != *replica {
                if self.persist(vault, &changed).await.is_err() {
                    return;
                }
                *replica = changed;
            }
            drop(replica);
            if let Err(error) = told {
                tracing::warn!(%vault, %error, "no room for other replicas' heads: not settled");
                return;
            }
            if before.settled() {
                break;
            }
            // If settling succeeds only when no node is left unheard, widen the search to all nodes that are up.
            let judge = |unheard| before.settling(view.me, &answers, |node| view.is_gone(node), unheard);
            let missing = |verdict| matches!(verdict, SettleProgress::Missing { .. });
            if missing(judge(usize::MAX)) && !missing(judge(0)) {
                ask.extend(view.others_up());
            }
        }
        if before.settled() {
            // A refresh only fetches heads. No answer can unsettle the replica.
            return;
        }
        let unheard = view.others_up().filter(|node| !answers.contains_key(node)).count();
        // A new replica fetches the head history before it settles. A leaving node waits until its successors are
        // settled, so the history is not lost with it.
        if before.past().iter().any(|list| !list.contains(&view.me))
            && !matches!(
                before.settling(view.me, &answers, |node| view.is_gone(node), unheard),
                SettleProgress::Missing { .. }
            )
        {
            let has_vetted_nodes = view.has_vetted_nodes();
            let sources = answers.keys().copied().filter(|node| !has_vetted_nodes || view.is_vetted(node));
            self.fetch_history(endpoint, view, vault, sources).await;
        }
        let mut replica = slot.lock().await;
        let requirements = |replica: &Replica| (replica.list().clone(), replica.past().to_vec(), replica.forgotten());
        if requirements(&replica) != requirements(&before) || self.steps.lock().has_forgotten() {
            // The replica has changed meanwhile, and needs answers from more nodes.
            return;
        }
        let behind = match replica.settling(view.me, &answers, |node| view.is_gone(node), unheard) {
            SettleProgress::Done => false,
            SettleProgress::Behind => {
                tracing::warn!(%vault, "too many of its replicas were lost at once: acknowledged heads may be missing");
                true
            }
            SettleProgress::Missing { list, heard } => {
                tracing::debug!(%vault, heard, of = list.len(), "not settled yet");
                return self.stalls.lock().note(view, vault, &list, heard);
            }
        };
        self.stalls.lock().end(&vault);
        let mut changed = replica.clone();
        if changed.settle(before.list(), behind) && changed != *replica && self.persist(vault, &changed).await.is_ok() {
            *replica = changed;
        }
    }

    /// Fetches the head history from before this node became a replica.
    async fn fetch_history(
        &self,
        endpoint: &Endpoint,
        view: &View,
        vault: VaultId,
        nodes: impl Iterator<Item = NodeId>,
    ) {
        let call =
            wire::ReadHeads { vault: Bytes::copy_from_slice(vault.as_bytes()), history: true, ..Default::default() };
        let ask = async |peer| match endpoint
            .call(&peer, request::Kind::ReadHeads(call.clone()), Vec::new(), HISTORY_TIMEOUT)
            .await
        {
            Ok((reply::Kind::Heads(reply), _)) if !reply.history.is_empty() => Some(reply.history),
            _ => None,
        };
        let asked = Vec::from_iter(nodes.filter_map(|node| view.peer(&node)).take(HEAD_REPLICAS_LIMIT).map(ask));
        let told = Vec::from_iter(futures_util::future::join_all(asked).await.into_iter().flatten());
        self.history.adopt(vault, merge_histories(told, |head| self.valid_heads(view, &vault, &[head]).pop()));
    }

    /// Exchanges heads with those of `nodes` that are up, and returns their answers.
    async fn ask(
        &self,
        endpoint: &Endpoint,
        view: &View,
        vault: VaultId,
        replica: &Replica,
        nodes: Vec<NodeId>,
    ) -> Vec<(NodeId, ReplicaAnswer, Vec<SignedHead>)> {
        let permits = Semaphore::new(EXCHANGES);
        let mut calls: FuturesUnordered<_> = nodes
            .into_iter()
            .filter(|node| view.is_up(node))
            .filter_map(|node| Some((node, view.peer(&node)?)))
            .map(|(node, peer)| {
                self.met.lock().insert(node);
                let call = request::Kind::ExchangeHeads(wire::ExchangeHeads {
                    vault: Bytes::copy_from_slice(vault.as_bytes()),
                    heads: replica.heads().iter().map(|head| head.bytes().clone()).collect(),
                    list: replica.list().members().map(id_bytes).collect(),
                    steps: Some(self.steps.lock().own().to_wire()),
                    ..Default::default()
                });
                let permits = &permits;
                async move {
                    let _permit = permits.acquire().await.ok()?;
                    let (reply, _) = endpoint.call(&peer, call, Vec::new(), EXCHANGE_TIMEOUT).await.ok()?;
                    let reply::Kind::Heads(reply) = reply else { return None };
                    Some((node, reply))
                }
            })
            .collect();
        let mut answers = Vec::new();
        while let Some(answer) = calls.next().await {
            let Some((node, reply)) = answer else { continue };
            self.steps.lock().record_remembered(node, reply.memory.map_or(0, |memory| memory.step));
            let Some(heard) = ReplicaAnswer::read(&reply) else { continue };
            answers.push((node, heard, self.valid_heads(view, &vault, &reply.heads)));
        }
        answers
    }
}

/// Returns whether the log has lost records after the vault's head record, which may have included a newer one.
fn may_lack_newer(store: &SegmentStore, vault: VaultId) -> bool {
    let found = store.recovery_report();
    let fact = store.with_table(|table| table.fact(RecordKind::Head, vault.0));
    let Some(place) = fact.map(|fact| fact.location) else { return true };
    let mut gaps = found.gaps.iter().filter(|gap| found.lacking.contains(&gap.segment));
    found.lacking.last().is_some_and(|segment| *segment > place.segment)
        || gaps.any(|gap| (gap.segment, gap.offset) > (place.segment, place.offset))
}

/// Returns an empty replica for a vault whose record this node has lost.
fn lost_replica(me: NodeId) -> Replica {
    let mut replica = Replica::default();
    replica.mark_forgotten(me);
    replica
}

/// Loads the step counters from the store, and persists the first step of this run.
fn remember(store: &SegmentStore, me: NodeId, leap: u32) -> io::Result<StepCounters> {
    let found = match store.read_fact(RecordKind::Head, me.0) {
        Ok(bytes) => Some(bytes),
        Err(StoreError::NotFound) => None,
        // Peers remember this node's last step.
        Err(error) if error.is_shard_lost() => None,
        Err(error) => return Err(io::Error::other(error)),
    };
    let memory = StepCounters::begin(found.as_deref(), leap).or_else(|error| {
        tracing::error!(%error, "the step counter is damaged: asking the others");
        StepCounters::begin(None, leap)
    });
    let memory = memory.map_err(io::Error::other)?;
    if let Err(error) = store.put_fact(RecordKind::Head, me.0, &memory.encode(memory.own())) {
        tracing::error!(%error, "cannot write the step counter to disk");
    }
    Ok(memory)
}

/// Fails if the caller has named a replica list, and it differs from this node's.
fn check_list(replica: &Replica, theirs: &Bytes) -> Result<(), wire::Error> {
    if theirs.is_empty() || theirs[..] == replica.list().id().as_bytes()[..] {
        return Ok(());
    }
    Err(wire::Error::new(Code::StaleList, "the replica lists differ: exchange members and try again"))
}

fn id_bytes(node: NodeId) -> Bytes {
    Bytes::copy_from_slice(node.as_bytes())
}

#[cfg(test)]
mod tests;
