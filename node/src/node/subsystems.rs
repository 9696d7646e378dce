//! Creates a node's subsystems, connects them, and spawns their background tasks.
//!
//! Each subsystem is created after those that it refers to. A new background task is added in `Subsystems::start`.

use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use potluck_proto::member::MemberTable;
use rand::Rng;
use rand::rngs::StdRng;
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::StartError;
use crate::alerts::Alerts;
use crate::config::Config;
use crate::context::{NodeContext, running_ms};
use crate::identity::Identity;
use crate::inventory::Inventory;
use crate::inventory::sync::InventorySync;
use crate::membership::exchange::ExchangeParts;
use crate::membership::gate::MemberGate;
use crate::membership::handle::SwimQueue;
use crate::membership::invites::Invites;
use crate::membership::own_record::{OwnRecord, farewell};
use crate::membership::scores::PeerScores;
use crate::membership::swim::Swim;
use crate::membership::{Membership, absence, dismissals, exchange, handle, replacements, vetting};
use crate::monitoring::activity::Activity;
use crate::monitoring::{Monitor, activity, overview, stale_backups};
use crate::network::mapping::Mapping;
use crate::network::{Network, beacon, dht, mapping, reach, rival};
use crate::parts::Parts;
use crate::repair::policy::refresh;
use crate::repair::{Repair, audit, damaged, survey};
use crate::rpc::admission::Admission;
use crate::rpc::spread::budget::HelperBudget;
use crate::rpc::{NodeService, Rpc};
use crate::storage::{Storage, checkpoint, compaction, disk_watch, scrub, trash};
use crate::store::segments::SegmentStore;
use crate::store::segments::table::LogTable;
use crate::throttle::Throttle;
use crate::vaults::endings::Endings;
use crate::vaults::heads::HeadReplicas;
use crate::vaults::key_bundles::KeyBundles;
use crate::vaults::live_sets::LiveSets;
use crate::vaults::promises::Promises;
use crate::vaults::quota::Quotas;
use crate::vaults::shares::ShareAccounts;
use crate::vaults::{Vaults, endings, history, live_sets, scheme_vote, shares};
use crate::{autosave, inventory};

/// The handles of all subsystems of one node.
pub(super) struct Subsystems {
    pub(super) rpc: Arc<Rpc>,
    pub(super) monitor: Arc<Monitor>,
    network: Arc<Network>,
    storage: Arc<Storage>,
    pub(super) repair: Arc<Repair>,
    pub(super) inventory_sync: Arc<InventorySync>,
    pub(super) vaults: Arc<Vaults>,
    pub(super) own_record: Arc<OwnRecord>,
    pub(super) membership: Arc<Membership>,
    pub(super) ctx: Arc<NodeContext>,
}

/// The inputs that the failure detector (SWIM) takes over when it starts.
pub(super) struct GossipInputs {
    swim_queue: SwimQueue,
    seed: u64,
}

/// Returns the random amount by which the node's step counter jumps at this start.
///
/// That counter rises as the node accepts heads, and peers remember its last value. So the head replicas can detect a
/// data folder that was rolled back: a copy from step 100 has never taken the step 130 that a peer reports. Without the
/// jump, the copy would soon count up to 130 again and notice nothing.
///
/// The amount reuses bits of the gossip seed, because another draw would change every seeded simulation.
fn step_counter_jump(gossip_seed: u64) -> u32 {
    (gossip_seed >> 32) as u32
}

/// Returns the total time for which the node has run before this start, in milliseconds.
fn earlier_running_ms(folder: &Path, store: &SegmentStore) -> io::Result<u64> {
    let saved_ms = running_ms(folder)?;
    if saved_ms > 0 {
        return Ok(saved_ms);
    }
    // Each move to the trash records the running time too. That is only a fallback, because the value in older records
    // may exceed the true running time.
    Ok(store.with_table(LogTable::last_trashed_ms))
}

impl Subsystems {
    /// Binds the socket, and loads each subsystem's state from the store and the data folder. Starts no task.
    pub(super) fn open(
        config: Config,
        identity: Identity,
        parts: Parts,
        store: Arc<SegmentStore>,
        mut seed_rng: StdRng,
        http: Option<SocketAddr>,
    ) -> Result<(Self, GossipInputs), StartError> {
        // `Parts` is the injected environment. `bind` opens the network endpoint, with the connection and rate
        // `limits`.
        let Parts { bind, executor, clock, limits, .. } = parts;
        let folder = config.data.clone();

        // The membership, the head replicas and the endpoint do not need the context, and come first.
        let empty_table = MemberTable::new(identity.cert.cluster());
        let membership = Arc::new(Membership::open(store.clone(), identity.key.clone(), empty_table, clock.clone())?);
        let gossip_seed = seed_rng.next_u64();
        let jump = step_counter_jump(gossip_seed);
        let heads =
            Arc::new(HeadReplicas::open(store.clone(), executor.clone(), membership.clone(), clock.clone(), jump)?);
        // A gate checks a caller's certificate. The endpoint uses one for new connections, and `Rpc` one to check
        // again.
        let new_gate = || MemberGate::new(&identity, &membership, &clock);
        let endpoint = bind(&identity.key, Arc::new(new_gate()), limits)?;
        let gate = new_gate();
        // `swim` is a handle, through which subsystems queue their reports for the failure detector.
        let (swim, swim_queue) = handle::queue();
        // This says whose choice allows the node to publish its address on the DHT.
        let dht_consent_source = dht::ConsentSource::load_or_decide(&folder, config.dht, &membership.view());
        heads.load_history(&folder);

        // A unique id of this run. The clock is mixed in because a simulation gives each run of a node the same seed.
        let run_id = seed_rng.next_u64() ^ clock();
        let ran_before_ms = earlier_running_ms(&folder, &store)?;
        let ctx = Arc::new(NodeContext::new(config, identity, endpoint, executor, clock, seed_rng, ran_before_ms)?);

        // State that several subsystems share.
        let mapping = Arc::new(Mapping::new(&ctx.config, ctx.endpoint.local_address()));
        let add_mapped_addresses = {
            let mapping = mapping.clone();
            Box::new(move |addresses| mapping.with_mapped_addresses(addresses))
        };
        let own_record =
            Arc::new(OwnRecord::open(ctx.clone(), membership.clone(), store.clone(), add_mapped_addresses)?);
        let scores = Arc::new(PeerScores::read(&folder)?);
        let throttle = Arc::new(Throttle::new(ctx.clone()));
        let alerts = Arc::new(Alerts::default());
        let inventory = Arc::new(Inventory::open(&folder, run_id));

        // The subsystems, from the bottom up.
        let vaults = Arc::new(Vaults {
            ctx: ctx.clone(),
            membership: membership.clone(),
            own_record: own_record.clone(),
            scores: scores.clone(),
            store: store.clone(),
            throttle: throttle.clone(),
            heads,
            promises: Promises::open(&folder)?,
            quotas: Quotas::open(&folder)?,
            shares: ShareAccounts::open(&folder)?,
            endings: Endings::open(&folder)?,
            live_sets: LiveSets::open(store.clone()),
        });
        let inventory_sync = Arc::new(InventorySync {
            ctx: ctx.clone(),
            membership: membership.clone(),
            own_record: own_record.clone(),
            scores: scores.clone(),
            store: store.clone(),
            alerts: alerts.clone(),
            vaults: vaults.clone(),
            inventory: inventory.clone(),
            max_holdings_age: refresh::period(ctx.config.lost_after, ctx.config.survey_interval),
        });
        let repair = Arc::new(Repair {
            ctx: ctx.clone(),
            membership: membership.clone(),
            swim: swim.clone(),
            own_record: own_record.clone(),
            store: store.clone(),
            throttle: throttle.clone(),
            vaults: vaults.clone(),
            inventory_sync: inventory_sync.clone(),
            alerts: alerts.clone(),
            inventory,
            scores,
            failed_audits: Default::default(),
            refusals: Default::default(),
            rebuild_reservations: Default::default(),
            links: Repair::unmeasured_links(),
            uploads: Default::default(),
            progress: Default::default(),
            speed: Default::default(),
            live_old_copies: Default::default(),
            last_survey: Default::default(),
        });
        let storage = Arc::new(Storage {
            ctx: ctx.clone(),
            membership: membership.clone(),
            own_record: own_record.clone(),
            store: store.clone(),
            throttle: throttle.clone(),
            vaults: vaults.clone(),
            alerts,
            space_wanted: Default::default(),
            scrub_cursor: Default::default(),
            trashed_old_copies: Default::default(),
            deleted_segments: Default::default(),
        });
        let network = Arc::new(Network {
            ctx: ctx.clone(),
            membership: membership.clone(),
            swim: swim.clone(),
            own_record: own_record.clone(),
            mapping,
            dht_consent_source,
            last_reach_test: Default::default(),
        });
        let monitor = Arc::new(Monitor {
            ctx: ctx.clone(),
            membership: membership.clone(),
            own_record: own_record.clone(),
            store: store.clone(),
            vaults: vaults.clone(),
            inventory_sync: inventory_sync.clone(),
            repair: repair.clone(),
            storage: storage.clone(),
            network: network.clone(),
            activity: Activity::open(&folder),
            overview: Default::default(),
            http,
        });
        let admission = Arc::new(Admission {
            ctx: ctx.clone(),
            membership: membership.clone(),
            invites: Invites::open(&folder)?,
            key_bundles: KeyBundles::open(&folder)?,
        });
        let rpc = Arc::new(Rpc {
            ctx: ctx.clone(),
            membership: membership.clone(),
            own_record: own_record.clone(),
            vaults: vaults.clone(),
            inventory_sync: inventory_sync.clone(),
            repair: repair.clone(),
            storage: storage.clone(),
            network: network.clone(),
            monitor: monitor.clone(),
            swim,
            store,
            throttle,
            admission,
            gate,
            helper_budget: HelperBudget::new(ctx.config.helper_budget),
        });

        let subsystems =
            Self { rpc, monitor, network, storage, repair, inventory_sync, vaults, own_record, membership, ctx };
        Ok((subsystems, GossipInputs { swim_queue, seed: gossip_seed }))
    }

    /// Starts serving calls, and spawns all background tasks. They end when `stop` is set.
    ///
    /// Tasks draw their random seeds in the order in which they start, so that order determines a seeded simulation.
    pub(super) fn start(&self, gossip: GossipInputs, tasks: &mut JoinSet<()>, stop: &watch::Receiver<bool>) {
        let Self { rpc, monitor, network, storage, repair, inventory_sync, vaults, own_record, membership, ctx } = self;
        let Rpc { swim, .. } = &**rpc;
        let endpoint = &ctx.endpoint;
        let cluster_key = &ctx.identity.cluster_key;
        // This metric counts how often the node has denied a claim that it is down.
        let refutations = ctx.metrics.refutations.clone();
        let detector = Swim::new(gossip.swim_queue, membership.clone(), endpoint.clone(), refutations, gossip.seed);
        reach::install_route_lookup(network);
        endpoint.serve(Arc::new(NodeService(Arc::downgrade(rpc))));

        // All tasks are boxed, so that tokio's code for a task is compiled only once.
        let mut spawn = |task: BoxFuture<'static, ()>| drop(tasks.spawn(task));
        let exchange_parts = || ExchangeParts {
            membership: membership.clone(),
            swim: swim.clone(),
            endpoint: endpoint.clone(),
            rng: ctx.rng(),
        };

        // Membership: detect failures, and spread the member table.
        spawn(detector.run(stop.clone()).boxed());
        spawn(exchange::run(exchange_parts(), stop.clone()).boxed());
        spawn(exchange::retry_down_members(exchange_parts(), stop.clone()).boxed());
        spawn(
            exchange::contact_unknown_senders(membership.clone(), swim.clone(), endpoint.clone(), stop.clone()).boxed(),
        );

        // Take nodes off the ring that are absent for long or were replaced, and revoke the right to invite from nodes
        // that are no longer members.
        spawn(absence::run(ctx.clone(), membership.clone(), repair.scores.clone(), stop.clone()).boxed());
        spawn(dismissals::run(membership.clone(), cluster_key.clone(), stop.clone()).boxed());
        spawn(replacements::run(membership.clone(), cluster_key.clone(), stop.clone()).boxed());

        // Test how this node is reachable, and detect another process with its key.
        spawn(reach::run(network.clone(), stop.clone()).boxed());
        spawn(rival::run(network.clone(), vaults.heads.clone(), stop.clone()).boxed());

        // Keep the head replicas current, find the stripes that need repair, and build the cluster-wide overview.
        spawn(vaults.heads.clone().run(endpoint.clone(), stop.clone()).boxed());
        spawn(survey::run(repair.clone(), stop.clone()).boxed());
        spawn(overview::gather::run(monitor.clone(), stop.clone()).boxed());

        // Keep the inventory and the members' shares of the space current.
        spawn(inventory::sync::run(inventory_sync.clone(), stop.clone()).boxed());
        spawn(shares::task::run(vaults.clone(), stop.clone()).boxed());

        // Audit the peers, and rebuild this node's damaged shards.
        spawn(audit::run(repair.clone(), stop.clone()).boxed());
        spawn(damaged::run(repair.clone(), stop.clone()).boxed());

        // Collect garbage, and expire the vaults' earlier heads.
        spawn(live_sets::task::run(vaults.clone(), stop.clone()).boxed());
        spawn(history::task::run(vaults.clone(), stop.clone()).boxed());

        // Decide which nodes have been members for long enough to be trusted, and vote on the cluster's scheme.
        spawn(vetting::run(ctx.clone(), membership.clone(), stop.clone()).boxed());
        spawn(scheme_vote::run(vaults.clone(), stop.clone()).boxed());

        // Watch for overdue backups, count down for the vaults that are scheduled for deletion, and record the node's
        // activity.
        spawn(stale_backups::run(vaults.clone(), stop.clone()).boxed());
        spawn(endings::task::run(vaults.clone(), stop.clone()).boxed());
        spawn(activity::sampler::run(monitor.clone(), stop.clone()).boxed());

        // Maintain the store.
        spawn(scrub::run(storage.clone(), stop.clone()).boxed());
        spawn(disk_watch::run(storage.clone(), stop.clone()).boxed());
        spawn(trash::run(storage.clone(), repair.clone(), stop.clone()).boxed());
        spawn(compaction::run(storage.clone(), stop.clone()).boxed());
        spawn(checkpoint::run(storage.clone(), stop.clone()).boxed());

        // Keep the node findable: by a port mapping, in the DHT, and by mDNS on the LAN.
        spawn(mapping::renew::run(network.clone(), stop.clone()).boxed());
        spawn(dht::run(network.clone(), stop.clone()).boxed());
        if ctx.config.beacon {
            let ExchangeParts { membership, swim, endpoint, rng } = exchange_parts();
            spawn(beacon::run(beacon::Beacon { membership, swim, endpoint }, rng, stop.clone()).boxed());
        }

        // Save state periodically, and announce a completed departure to the peers.
        spawn(autosave::keep_saving_member_table(ctx.clone(), membership.clone(), stop.clone()).boxed());
        spawn(autosave::keep_saving_running_time(vaults.clone(), stop.clone()).boxed());
        spawn(farewell::run(own_record.clone(), swim.clone(), stop.clone()).boxed());
    }
}
