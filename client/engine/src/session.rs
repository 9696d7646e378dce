//! A session is one device at work on a vault. It connects the vault's pure core to the cluster, clock and disk.
//!
//! A [`Session`] reads the newest [`State`] through a [`Reader`] and commits changes through a [`Writer`]. It decides
//! nothing about placement or quorums. It never prints or prompts: front ends do that.
//!
//! Five folders tell the story: `local` is the device's disk, `history` finds the newest state, `read` and `write` work
//! on files, and `upkeep` on the whole vault.

pub mod error;
pub(crate) mod history;
mod local;
mod outage;
pub mod progress;
pub(crate) mod read;
mod setup;
mod upkeep;
pub(crate) mod write;

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::num::NonZero;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::Duration;

use potluck_proto::cert::{DeviceCert, Rights};
use potluck_proto::id::{ClusterId, DeviceId, VaultId};
use potluck_proto::key::SecretKey;
use potluck_proto::scheme::{self, ASSUMED_UPTIME};
use potluck_proto::stripe::Scheme;
use potluck_proto::transport::{BindError, Endpoint, Executor, Gate, Limits, SMALLEST_PACKET};
use potluck_proto::whereabouts::is_global;
use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;

#[doc(hidden)]
pub use self::local::home;
#[doc(hidden)]
pub use crate::released::session::*;

pub use self::error::{Ended, SessionError, is_loss};
pub use self::history::state::{Freshness, Rollback, State};
pub use self::local::home::{Home, HomeError, VaultFolder};
pub use self::outage::OUTAGE;
pub use self::progress::Progress;
pub use self::read::file::{FileReader, FileStream};
pub use self::read::holes::{Holes, is_zeros};
pub use self::read::read_ahead::ReadAhead;
pub use self::read::reader::{Differences, Listing, Reader, Scan};
pub use self::read::traversal::{Broken, Whose};
pub use self::setup::Recovered;
pub use self::upkeep::checking::{Checked, Lacking, Portion};
pub use self::upkeep::devices::Device;
pub use self::upkeep::losses::{Absent, Loss, Losses};
pub use self::upkeep::lost_state::LostState;
pub use self::upkeep::pruning::{Plan, Pruned};
pub use self::upkeep::recoding::Weak;
pub use self::upkeep::repack::Moved;
pub use self::write::group::{Group, GroupError};
pub use self::write::outcome::{Committed, Meta, Stored};
pub use self::write::quota::{Quota, room_on_nodes};
pub use self::write::snapshots::{Draft, ListedSnapshot, Unlisted, latest};
pub use self::write::splice::{Former, Span};
pub use self::write::writer::{CHECKPOINT_INTERVAL, Preparing, Writer};

use self::outage::Outage;
use self::read::fetch::Fetcher;
use crate::cluster::address::NodeAddress;
use crate::cluster::{Cluster, WallClock};
use crate::vault::keyfile::DeviceSecrets;
use crate::vault::keys::{VaultKeys, VaultSecret};
use crate::vault::sheet::{NODES_LIMIT, RecoverySheet, SheetNode, name_of};

/// Makes an endpoint for a key: a UDP socket, or a simulated one.
pub type Bind = Arc<dyn Fn(&SecretKey, Arc<dyn Gate>, Limits) -> Result<Endpoint, BindError> + Send + Sync>;

/// A session's rate limits in bytes per second; `None` means unlimited.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Speed {
    /// Bytes sent, including packet headers.
    pub upload: Option<u64>,
    /// Fetched by reads.
    pub download: Option<u64>,
}

/// How long closing an endpoint waits for calls in flight.
const CLOSE_DEADLINE: Duration = Duration::from_secs(1);

/// A session's access to the outside world.
#[derive(Clone)]
pub struct Environment {
    /// Makes the endpoint.
    pub bind: Bind,
    /// Runs CPU-heavy work.
    pub executor: Executor,
    /// The time of day.
    pub clock: WallClock,
    /// Seeds all randomness; `None` uses the system's. Each session needs its own: equal seeds produce equal keys.
    pub seed: Option<u64>,
    /// Rate limits.
    pub speed: Speed,
    /// A node address from the user, for when the known addresses are missing or outdated.
    pub node: Option<NodeAddress>,
    /// The session makes only a few requests. It then skips path MTU discovery, which costs both sides as much as many
    /// replies.
    pub brief: bool,
}

impl Environment {
    /// Uses any free UDP port, one thread per core (at least two), and the system's clock and randomness.
    pub fn real() -> Result<Self, SessionError> {
        let cores = std::thread::available_parallelism().map_or(2, NonZero::get).max(2);
        Ok(Self {
            bind: Arc::new(|key, gate, limits| {
                let bind = |ip: SocketAddr| Endpoint::bind(ip, key, gate.clone(), limits.clone());
                // The IPv6 wildcard accepts IPv4 too. Fall back to IPv4 if the machine has no IPv6.
                bind((Ipv6Addr::UNSPECIFIED, 0).into()).or_else(|_| bind((Ipv4Addr::UNSPECIFIED, 0).into()))
            }),
            executor: Executor::threads(cores),
            clock: Arc::new(|| {
                let since = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
                since.map_or(0, |since| since.as_millis() as u64)
            }),
            seed: None,
            speed: Speed::default(),
            node: None,
            brief: false,
        })
    }

    fn endpoint_limits(&self) -> Limits {
        let usual = Limits::client();
        let largest_packet = if self.brief { SMALLEST_PACKET } else { usual.largest_packet };
        Limits { upload: self.speed.upload, largest_packet, ..usual }
    }

    fn rng(&self) -> Result<StdRng, SessionError> {
        match self.seed {
            Some(seed) => Ok(StdRng::seed_from_u64(seed)),
            None => StdRng::try_from_rng(&mut rand::rngs::SysRng)
                .map_err(|error| SessionError::Randomness(error.to_string())),
        }
    }
}

fn host_name() -> String {
    let real = || potluck_proto::os::host_name().to_string_lossy().into_owned();
    let name = crate::os::simulated::host().unwrap_or_else(real);
    if name.is_empty() { "unnamed".into() } else { name }
}

/// State shared by all parts of a session.
struct Inner {
    folder: VaultFolder,
    executor: Executor,
    clock: WallClock,
    endpoint: Endpoint,
    cluster: Cluster,
    secrets: DeviceSecrets,
    keys: VaultKeys,
    cert: DeviceCert,
    fetcher: Fetcher,
    lists: read::lists::Lists,
    former: potluck_proto::sync::Mutex<Option<history::merging::FormerHeads>>,
    ahead: read::read_ahead::Budget,
    outage: Arc<Outage>,
    host: String,
    nightlies: OnceLock<Vec<DeviceId>>,
    profile: Mutex<home::VaultSettings>,
    rng: Mutex<StdRng>,
}

impl Inner {
    fn profile(&self) -> home::VaultSettings {
        self.profile.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn with_rng<T>(&self, draw: impl FnOnce(&mut StdRng) -> T) -> T {
        draw(&mut self.rng.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

/// One device of a vault, connected to its cluster. Clones share the session.
#[derive(Clone)]
pub struct Session {
    inner: Arc<Inner>,
}

impl Session {
    /// The vault.
    #[must_use]
    pub fn vault_id(&self) -> VaultId {
        self.inner.keys.vault()
    }

    /// The cluster that stores the vault.
    #[must_use]
    pub fn cluster_id(&self) -> ClusterId {
        self.inner.profile().cluster
    }

    /// The cluster client.
    #[must_use]
    pub fn cluster(&self) -> &Cluster {
        &self.inner.cluster
    }

    /// The vault's folder on this machine.
    #[must_use]
    pub fn folder(&self) -> &VaultFolder {
        &self.inner.folder
    }

    /// Keeps up to `bytes` of what is read in `cache/` of the vault's folder, encrypted. Several sessions may share it.
    /// Only the first call counts, and 0 does nothing. After an error, reads work without the cache.
    pub fn cache_on_disk(&self, bytes: u64) -> std::io::Result<()> {
        self.inner.fetcher.cache_on_disk(&self.inner.folder.path().join("cache"), bytes)
    }

    /// This device's id.
    #[must_use]
    pub fn device(&self) -> DeviceId {
        self.inner.cert.device()
    }

    /// This machine's name, as it is written into commits.
    #[must_use]
    pub fn host(&self) -> &str {
        &self.inner.host
    }

    /// The time of day, milliseconds since 1970, by this machine's clock.
    #[must_use]
    pub fn now_ms(&self) -> u64 {
        (self.inner.clock)()
    }

    /// The scheme for new stripes: the chosen one, or the default for the cluster's current size.
    #[must_use]
    pub fn scheme(&self) -> Scheme {
        let nodes = self.inner.cluster.members().ring().len();
        self.inner.profile().scheme.unwrap_or_else(|| scheme::default_scheme(nodes, ASSUMED_UPTIME))
    }

    /// The scheme that was chosen for this vault on this device; `None` while the cluster's size decides.
    #[must_use]
    pub fn chosen_scheme(&self) -> Option<Scheme> {
        self.inner.profile().scheme
    }

    /// Sets the scheme for new stripes; `None` lets the cluster's size decide. Existing stripes do not change.
    pub fn set_scheme(&self, scheme: Option<Scheme>) -> Result<(), SessionError> {
        if let Some(scheme) = scheme {
            scheme::fits(scheme, self.inner.cluster.members().ring().len())?;
        }
        self.change_profile(|profile| home::VaultSettings { scheme, noted: Some(String::new()), ..profile })
    }

    fn change_profile(
        &self,
        change: impl FnOnce(home::VaultSettings) -> home::VaultSettings,
    ) -> Result<(), SessionError> {
        let mut profile = self.inner.profile.lock().unwrap_or_else(PoisonError::into_inner);
        let changed = change(profile.clone());
        // Setup writes the profile last, because its presence marks the folder as complete.
        if changed != *profile && self.inner.folder.is_set_up() {
            self.inner.folder.set_profile(&changed)?;
        }
        *profile = changed;
        Ok(())
    }

    /// What this device may do.
    #[must_use]
    pub fn rights(&self) -> Rights {
        self.inner.cert.rights()
    }

    /// A guest may neither remove snapshots nor sweep. It adds its own snapshots, and the owner's devices merge them.
    fn is_guest(&self) -> bool {
        self.inner.cert.guest_number().is_some()
    }

    /// Fails unless this device may change the current files.
    pub fn may_change(&self) -> Result<(), SessionError> {
        if self.is_guest() { Err(SessionError::NoRight("change the present files")) } else { Ok(()) }
    }

    /// Fails unless this device may remove snapshots and prune.
    pub fn may_remove(&self) -> Result<(), SessionError> {
        let may = self.rights().contains(Rights::SWEEP);
        if may { Ok(()) } else { Err(SessionError::NoRight("change or forget snapshots, or prune")) }
    }

    /// Whether this device was set up with the vault's words.
    #[must_use]
    pub fn is_owner(&self) -> bool {
        self.secret().is_ok()
    }

    /// The vault's secret, which only its owner's devices have.
    fn secret(&self) -> Result<&VaultSecret, SessionError> {
        self.inner.secrets.vault.secret().ok_or(SessionError::NotOwner)
    }

    /// Picks bootstrap nodes for another machine, preferably up and in different zones. The pick is random, so an
    /// operator cannot arrange to own them all. Each node comes with a local and a public address.
    fn contacts(&self) -> Vec<SheetNode> {
        let view = self.inner.cluster.members().view();
        let mut records: Vec<_> = view.table.members().filter(|record| !record.addresses.is_empty()).collect();
        self.inner.with_rng(|rng| records.shuffle(rng));
        // Include a node with a DNS name, since names outlast addresses.
        if let Some(named) = records.iter().position(|record| name_of(&view.table, &record.node()).is_some()) {
            records.swap(0, named);
        }
        let mut zones = BTreeSet::new();
        // A new machine has no go-between yet. A node that has just joined does not know whether it is hidden.
        records.sort_by_cached_key(|record| {
            (
                view.table.way(&record.node()).is_hidden(),
                !view.up.contains(&record.node()),
                !view.table.way(&record.node()).is_open(),
                !zones.insert(record.cert.zone()),
            )
        });
        let nodes = records.iter().take(NODES_LIMIT).map(|record| {
            // If all addresses are private, the second is the one that other nodes see.
            let outside = record.addresses.iter().skip(1).find(|address| is_global(address.ip()));
            let outside = outside.or(record.addresses.get(1));
            let outside = outside.filter(|_| !is_global(record.addresses[0].ip()));
            SheetNode {
                node: record.node(),
                addresses: record.addresses.iter().take(1).chain(outside).copied().collect(),
                name: name_of(&view.table, &record.node()),
            }
        });
        nodes.collect()
    }

    /// Bytes sent and received so far. Shows whether a transfer is making progress.
    pub fn traffic(&self) -> u64 {
        self.inner.endpoint.traffic()
    }

    /// The recovery sheet. Show it to the vault's owner only.
    pub fn recovery_sheet(&self) -> Result<RecoverySheet, SessionError> {
        let (secret, nodes) = (self.secret()?.clone(), self.contacts());
        if let Err(error) = self.remember_sheet(&nodes) {
            // Only the later warning about an outdated sheet depends on this.
            tracing::warn!(%error, "cannot save the recovery sheet's list of nodes");
        }
        Ok(RecoverySheet { secret, cluster: self.cluster_id(), nodes })
    }

    fn remember_sheet(&self, nodes: &[SheetNode]) -> Result<(), SessionError> {
        let sheet = nodes.to_vec();
        self.change_profile(|profile| home::VaultSettings { sheet, ..profile })
    }

    /// A warning if the recovery sheet that this device last showed is outdated: one of its nodes has left the cluster,
    /// or fewer than two still have the printed address.
    #[must_use]
    pub fn sheet_doubt(&self) -> Option<String> {
        let (named, members) = (self.inner.profile().sheet, self.inner.cluster.members());
        let (ring, table) = (members.ring(), members.view().table);
        let there: Vec<&SheetNode> = named.iter().filter(|named| ring.contains(&named.node)).collect();
        let is_found = |named: &&&SheetNode| {
            let record = table.record(&named.node);
            (named.name.is_some() && named.name == name_of(&table, &named.node))
                || record.is_some_and(|record| named.addresses.iter().any(|address| record.addresses.contains(address)))
        };
        let found = there.iter().filter(is_found).count();
        let old = !named.is_empty() && (there.len() < NODES_LIMIT.min(ring.len()) || found < 2.min(ring.len()));
        old.then(|| {
            format!(
                "the recovery sheet names {found} of the cluster's {} nodes at their current addresses. If none of \
                 them is up, you must know another's address: print a new one with 'potluck vault sheet'",
                ring.len()
            )
        })
    }

    /// Saves the member table for the next session and closes all connections.
    pub async fn close(self) {
        self.keep_members();
        self.inner.cluster.settle().await;
        self.inner.fetcher.settle().await;
        // Do not wait for calls still in flight.
        self.inner.endpoint.close(Duration::ZERO).await;
    }
}

#[cfg(test)]
pub(crate) mod tests;
