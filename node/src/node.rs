//! A running node: assembles the parts, starts the loops, and stops them.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use potluck_net::BindError;
use potluck_proto::id::NodeId;
use potluck_proto::member::MemberTable;
use potluck_sys::durable;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::config::Config;
use crate::core::{Core, Ended, LISTENING, Opened, Renewal, is_lost};
use crate::identity::{FolderLock, Identity, IdentityError};
use crate::inventory::sync;
use crate::membership::gate::MemberGate;
use crate::membership::swim::Swim;
use crate::membership::{Membership, View, absence, dismissals, exchange, handle, import, replacements, vetting};
use crate::monitoring::page::NodePage;
use crate::monitoring::{activity, http, stale_backups};
use crate::network::{beacon, dht, mapping, reach, rival};
use crate::parts::Parts;
use crate::policy::shift;
use crate::repair::{audit, survey};
use crate::rpc::NodeService;
use crate::storage::{checkpoint, disk_watch, scrub, trash};
use crate::store::StoreError;
use crate::vaults::endings::task;
use crate::vaults::heads::Heads;
use crate::vaults::live_sets::task;
use crate::vaults::shares::task;
use crate::vaults::{head_reads, scheme_vote};

/// How long a graceful stop waits for running calls.
const STOP_DEADLINE: Duration = Duration::from_secs(10);

/// Peers that must know that this node has left before it reports so. The news then survives the loss of one.
const WITNESSES: usize = 3;

/// Time between two attempts to tell others that this node has left.
const TELL_INTERVAL: Duration = Duration::from_secs(2);

/// Time between two writes of the running time to disk, while the log changes.
const RUNNING_INTERVAL: Duration = Duration::from_secs(60);

/// The pause after a copy of the member table, for each node in it. A large table is long, and changes often.
const CONTACTS_PAUSE: Duration = Duration::from_millis(200);

/// The pause after a copy that has failed, as on a full disk.
const CONTACTS_RETRY: Duration = Duration::from_secs(60);

/// Why a node failed to start. Nothing in its folder was changed.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The data folder.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// The endpoint.
    #[error(transparent)]
    Bind(#[from] BindError),
    /// The shard store.
    #[error("the shard store cannot be opened: {0}")]
    Store(#[from] StoreError),
    /// The HTTP page.
    #[error("cannot listen on http address {address}: {source}")]
    Http {
        /// The address.
        address: SocketAddr,
        /// The system's error.
        source: std::io::Error,
    },
    /// The HTTP page's token or certificate.
    #[error(transparent)]
    Access(#[from] http::FileError),
    /// The operating system.
    #[error("{0}")]
    Io(#[from] std::io::Error),
    /// The configuration does not match the certificate.
    #[error("{0}")]
    Config(String),
}

fn warn_of_other_zone(config: &Config, identity: &Identity) {
    if let Some(zone) = &config.zone
        && !crate::config::zone::same(zone, identity.cert.zone())
    {
        // Only a warning: a container's disk may move to another machine.
        let joined = identity.cert.zone();
        tracing::warn!(
            joined,
            configured = zone,
            "the configured zone is ignored: a node keeps the zone it joined with"
        );
    }
}

/// Saves where the node listens, and renews its record.
fn note_start(core: &Core, folder: &std::path::Path) -> Result<(), StartError> {
    // Both writes may fail: a node with an unwritable disk can still serve reads.
    let address = core.endpoint.local_address();
    if let Err(error) = durable::replace(&folder.join(LISTENING), address.to_string().as_bytes()) {
        tracing::error!(%error, %address, "the address cannot be saved: programs on this machine may not find this node");
    }
    if let Err(error) = core.renew_record(Renewal::Start) {
        if core.membership.view().table.record(&core.identity.node()).is_none() {
            return Err(error.into());
        }
        tracing::error!(%error, "this node's record cannot be renewed: peers keep the old one");
    }
    Ok(())
}

/// A running node.
pub struct Node {
    core: Arc<Core>,
    stop: watch::Sender<bool>,
    tasks: tokio::sync::Mutex<JoinSet<()>>,
    /// Released when the node ends, even if its `Core` is still referenced.
    _lock: FolderLock,
}

impl Node {
    /// Starts the node of a data folder. It is serving when this returns.
    pub fn start(config: Config, parts: Parts) -> BoxFuture<'static, Result<Self, StartError>> {
        Box::pin(Self::begin(config, parts))
    }

    async fn begin(config: Config, parts: Parts) -> Result<Self, StartError> {
        let (identity, lock) = Identity::open(&config.data)?;
        warn_of_other_zone(&config, &identity);
        let folder = config.data.clone();
        let cluster = identity.cert.cluster();
        let mut seeds = match parts.seed {
            Some(seed) => StdRng::seed_from_u64(seed),
            None => StdRng::try_from_rng(&mut rand::rngs::SysRng)
                .map_err(|error| std::io::Error::other(format!("no randomness: {error}")))?,
        };
        let empty = MemberTable::new(cluster);
        let (stop, stopping) = watch::channel(false);
        let mut tasks = JoinSet::new();
        let page = Arc::new(NodePage::default());
        let http = serve_page(&config, page.clone(), &mut tasks, stopping.clone()).await?;
        let open = parts.store.clone();
        let place = folder.clone();
        let settings = config.clone();
        let progress = page.opening.clone();
        let store = parts.executor.run(move || open(&place, &settings, progress)).await;
        let store = store.map_err(std::io::Error::other)??;
        import::take_in(&folder, cluster, &store)?;
        let membership = Membership::open(store.clone(), identity.key.clone(), empty, parts.clock.clone())?;
        let membership = Arc::new(membership);
        let gossip_seed = seeds.next_u64();
        let leap = (gossip_seed >> 32) as u32;
        let heads = Heads::open(store.clone(), parts.executor.clone(), membership.clone(), parts.clock.clone(), leap)?;
        let heads = Arc::new(heads);
        let gate = MemberGate::new(&identity, &membership, &parts.clock);
        let endpoint = (parts.bind)(&identity.key, Arc::new(gate), parts.limits.clone())?;
        let (handle, queue) = handle::queue();
        let Parts { executor, clock, .. } = parts;
        let dht_follows_founder = dht::follows_founder(&folder, config.dht, &membership.view());
        let opened = Opened {
            identity,
            membership,
            swim: handle,
            endpoint,
            executor,
            store,
            heads,
            clock,
            http,
            seeds,
            dht_follows_founder,
        };
        let core = Arc::new(Core::open(config, opened)?);
        note_start(&core, &folder)?;
        let refutations = core.metrics.refutations.clone();
        let swim = Swim::new(queue, core.membership.clone(), core.endpoint.clone(), refutations, gossip_seed);
        reach::guide(&core);
        core.endpoint.serve(Arc::new(NodeService(Arc::downgrade(&core))));
        // With one type for all loops, tokio's code for a task is compiled once.
        let mut spawn = |task: BoxFuture<'static, ()>| drop(tasks.spawn(task));
        spawn(swim.run(stopping.clone()).boxed());
        let parts = || (core.membership.clone(), core.swim.clone(), core.endpoint.clone(), core.rng());
        spawn(exchange::run(parts(), stopping.clone()).boxed());
        spawn(exchange::search(parts(), stopping.clone()).boxed());
        let membership = core.membership.clone();
        let swim = core.swim.clone();
        let endpoint = core.endpoint.clone();
        spawn(exchange::greet(membership, swim, endpoint, stopping.clone()).boxed());
        spawn(absence::run(core.clone(), stopping.clone()).boxed());
        spawn(dismissals::run(core.membership.clone(), core.identity.cluster_key.clone(), stopping.clone()).boxed());
        spawn(replacements::run(core.membership.clone(), core.identity.cluster_key.clone(), stopping.clone()).boxed());
        spawn(reach::run(core.clone(), stopping.clone()).boxed());
        spawn(rival::run(core.clone(), stopping.clone()).boxed());
        spawn(core.heads.clone().run(core.endpoint.clone(), stopping.clone()).boxed());
        spawn(survey::run(core.clone(), stopping.clone()).boxed());
        spawn(crate::monitoring::overview::gather::run(core.clone(), stopping.clone()).boxed());
        spawn(sync::run(core.clone(), stopping.clone()).boxed());
        spawn(task::run(core.clone(), stopping.clone()).boxed());
        spawn(audit::run(core.clone(), stopping.clone()).boxed());
        spawn(crate::repair::damaged::run(core.clone(), stopping.clone()).boxed());
        spawn(task::run(core.clone(), stopping.clone()).boxed());
        spawn(head_reads::run(core.clone(), stopping.clone()).boxed());
        spawn(vetting::run(core.clone(), stopping.clone()).boxed());
        spawn(scheme_vote::run(core.clone(), stopping.clone()).boxed());
        spawn(stale_backups::run(core.clone(), stopping.clone()).boxed());
        spawn(task::run(core.clone(), stopping.clone()).boxed());
        spawn(activity::follow::run(core.clone(), stopping.clone()).boxed());
        spawn(scrub::scrub(core.clone(), stopping.clone()).boxed());
        spawn(disk_watch::run(core.clone(), stopping.clone()).boxed());
        spawn(trash::run(core.clone(), stopping.clone()).boxed());
        spawn(scrub::compact(core.clone(), stopping.clone()).boxed());
        spawn(checkpoint::run(core.clone(), stopping.clone()).boxed());
        spawn(mapping::renew::run(core.clone(), stopping.clone()).boxed());
        spawn(dht::run(core.clone(), stopping.clone()).boxed());
        if core.config.beacon {
            let (membership, swim, endpoint, rng) = parts();
            spawn(beacon::run(beacon::Beacon { membership, swim, endpoint }, rng, stopping.clone()).boxed());
        }
        spawn(keep_contacts(core.clone(), stopping.clone()).boxed());
        spawn(keep_time(core.clone(), stopping.clone()).boxed());
        spawn(tell_of_leaving(core.clone(), stopping).boxed());
        page.runs(core.clone());
        tracing::info!(
            node = %core.identity.node(),
            cluster = %cluster.short(),
            listen = %core.endpoint.local_address(),
            http = core.http.map(|address| address.to_string()).unwrap_or_else(|| "off".into()),
            "the node is running"
        );
        Ok(Self { core, stop, tasks: tokio::sync::Mutex::new(tasks), _lock: lock })
    }

    /// The state that the node's parts share.
    #[must_use]
    pub fn core(&self) -> &Arc<Core> {
        &self.core
    }

    /// The node's id.
    #[must_use]
    pub fn id(&self) -> NodeId {
        self.core.identity.node()
    }

    /// Waits until the node cannot continue.
    pub async fn failed(&self) -> Ended {
        let mut ended = self.core.ended.subscribe();
        let why = async { ended.wait_for(Option::is_some).await.ok().and_then(|why| *why) };
        tokio::select! {
            () = self.core.endpoint.failed() => Ended::Network,
            Some(why) = why => why,
        }
    }

    /// Says goodbye, lets running calls finish, saves the state, and stops.
    pub async fn stop(self) {
        let _ = self.stop.send(true);
        let mut tasks = self.tasks.lock().await;
        let ended = async { while tasks.join_next().await.is_some() {} };
        if tokio::time::timeout(STOP_DEADLINE, ended).await.is_err() {
            tracing::warn!("some loops did not end in time");
        }
        tasks.abort_all();
        // Last, so that the goodbye still goes out.
        self.core.endpoint.close(STOP_DEADLINE).await;
        let written = self.core.write_running_time().and_then(|()| self.core.membership.persist());
        let written = written.and_then(|()| self.core.scores.write(&self.core.identity.folder));
        if let Err(error) = written.and_then(|()| self.core.write_contacts()) {
            tracing::error!(%error, "the node's state cannot be written to disk");
        }
        let core = self.core.clone();
        if let Err(error) = self.core.executor.run(move || core.store.close()).await {
            tracing::error!(%error, "the store was not closed cleanly");
        }
        let save = |core: &Core| {
            core.inventory.write_lines();
            core.inventory.save()
        };
        if let Err(error) = self.core.blocking(save).await.flatten() {
            tracing::warn!(%error, "the holders cannot be saved: after a restart, the nodes are asked again");
        }
        tracing::info!("the node has stopped");
    }

    /// Stops without a goodbye, as in a power cut: nothing more is sent. It waits for the jobs that have begun, and
    /// closes its executor. Only the store still writes, until it is closed or dropped.
    pub async fn kill(self) {
        self.core.endpoint.abort();
        let _ = self.stop.send(true);
        let mut tasks = self.tasks.lock().await;
        tasks.abort_all();
        while tasks.join_next().await.is_some() {}
        if !self.core.executor.close(STOP_DEADLINE).await {
            tracing::warn!("some jobs did not end in time");
        }
    }
}

/// Periodically saves the running time and renews a stale record. Renews it at once if this node is declared lost.
async fn keep_time(core: Arc<Core>, mut stop: watch::Receiver<bool>) {
    let mut changes = core.membership.watch();
    let mut next = Instant::now() + RUNNING_INTERVAL;
    // One attempt per tick, so that a failing disk causes no busy loop.
    let mut revoked = false;
    let mut saved = Instant::now();
    let mut logged = 0;
    loop {
        let lost = async { changes.wait_for(|view| is_lost(view)).await.is_ok() };
        let lost = tokio::select! {
            biased;
            _ = stop.wait_for(|stop| *stop) => return,
            lost = lost, if !revoked => lost,
            () = tokio::time::sleep_until(next) => false,
        };
        revoked = lost;
        if lost {
            tracing::warn!("this node was declared lost: announcing that it is back");
        } else {
            next = Instant::now() + RUNNING_INTERVAL;
        }
        // A crash may lose idle hours. That only keeps the trash for longer.
        let bytes = core.store.with_table(|table| table.bytes());
        let saves = bytes != logged || shift::is_time_to_save((core.clock)(), saved.elapsed());
        if saves {
            (saved, logged) = (Instant::now(), bytes);
        }
        let shared = core.clone();
        let written = core.executor.run(move || {
            shared.refresh_record()?;
            if saves { shared.write_running_time().and_then(|()| shared.keep_books()) } else { Ok(()) }
        });
        match written.await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => tracing::error!(%error, "the node's state cannot be written to disk"),
            Err(error) => tracing::error!(%error, "the node's state cannot be written to disk"),
        }
    }
}

/// Keeps the copy of the member table outside the log current. With an old one, a node that loses its log would forget
/// vaults and members, and could take itself for an empty cluster.
async fn keep_contacts(core: Arc<Core>, mut stop: watch::Receiver<bool>) {
    let mut changes = core.membership.watch();
    let mut written = None;
    let keep = async {
        while let Ok(digest) = changes.wait_for(|view| Some(view.digest) != written).await.map(|view| view.digest) {
            match core.blocking(|core| core.write_contacts()).await.flatten() {
                Ok(()) => written = Some(digest),
                Err(error) => {
                    tracing::warn!(%error, "the copy of the member table cannot be written");
                    tokio::time::sleep(CONTACTS_RETRY).await;
                }
            }
            tokio::time::sleep(CONTACTS_PAUSE * core.membership.view().table.records().count() as u32).await;
        }
    };
    tokio::select! {
        biased;
        _ = stop.wait_for(|stop| *stop) => {}
        () = keep => {}
    }
}

/// Once this node has left, tells enough peers before telling the operator, who then switches it off.
async fn tell_of_leaving(core: Arc<Core>, mut stop: watch::Receiver<bool>) {
    let mut changes = core.membership.watch();
    let left = |view: &Arc<View>| view.table.record(&view.me).is_some_and(|record| record.left);
    let has_left = async { changes.wait_for(left).await.is_ok() };
    tokio::select! {
        biased;
        _ = stop.wait_for(|stop| *stop) => return,
        has_left = has_left => if !has_left { return },
    }
    let mut told = BTreeSet::new();
    loop {
        let view = core.membership.view();
        let members = view.table.members().filter(|record| record.node() != view.me).count();
        let untold: Vec<NodeId> = view.others_up().filter(|node| !told.contains(node)).collect();
        for node in untold {
            if told.len() >= WITNESSES.min(members) {
                break;
            }
            match exchange::with(&core.membership, &core.swim, &core.endpoint, node, None).await {
                Ok(()) => _ = told.insert(node),
                Err(error) => {
                    tracing::debug!(with = %node.short(), %error, "cannot tell a peer that this node has left")
                }
            }
        }
        if told.len() >= WITNESSES.min(members) {
            core.note_left();
            tracing::info!(told = told.len(), "others know that this node has left: it may be switched off");
            return;
        }
        tokio::select! {
            biased;
            _ = stop.wait_for(|stop| *stop) => return,
            () = tokio::time::sleep(TELL_INTERVAL) => {}
        }
    }
}

/// Serves the HTTP page, if configured, until `stopping` is set. Returns its address.
async fn serve_page(
    config: &Config,
    page: Arc<NodePage>,
    tasks: &mut JoinSet<()>,
    mut stopping: watch::Receiver<bool>,
) -> Result<Option<SocketAddr>, StartError> {
    let Some(address) = config.http else { return Ok(None) };
    let failed = |source| StartError::Http { address, source };
    let listener = TcpListener::bind(address).await.map_err(failed)?;
    let bound = listener.local_addr().map_err(failed)?;
    let access = http::Access::open(&config.data, bound.ip())?;
    tasks.spawn(async move {
        let stopped = async move {
            let _ = stopping.wait_for(|stop| *stop).await;
        };
        if let Err(error) = http::serve(listener, page, access, stopped).await {
            tracing::error!(%error, "the HTTP page has ended");
        }
    });
    Ok(Some(bound))
}
