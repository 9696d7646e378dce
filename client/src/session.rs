//! A session: one device of a vault at work, the vault's pure core joined to the cluster, the clock and the disk.
//!
//! A [`Session`] reads the newest state ([`State`], through a [`Reader`]) and moves the vault on (a [`Writer`], which
//! commits). It decides nothing about placement or quorums, and nothing here prints or asks: front ends do.

mod checking;
mod commit;
mod dedup;
mod devices;
mod ending;
pub mod error;
mod fetch;
pub mod file;
mod group;
mod holes;
pub mod home;
mod index;
mod intake;
mod losses;
mod merging;
mod outage;
mod outcome;
pub mod progress;
mod pruning;
mod quota;
pub mod reader;
mod recoding;
mod repack;
mod scheme_choice;
mod setup;
mod snapshots;
pub mod state;
mod traversal;
mod upload;
pub mod writer;

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::num::NonZero;
use std::sync::{Arc, Mutex, PoisonError};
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

pub use self::checking::{Checked, Lacking, Portion};
pub use self::devices::Device;
pub use self::error::{Ended, SessionError, is_loss};
pub use self::file::{FileReader, FileStream};
pub use self::group::{Group, GroupError};
pub use self::holes::{Holes, is_zeros};
pub use self::home::{Home, HomeError, VaultFolder};
pub use self::losses::{Loss, Losses};
pub use self::outage::OUTAGE;
pub use self::outcome::{Committed, Meta, Stored};
pub use self::progress::Progress;
pub use self::pruning::{Plan, Pruned};
pub use self::quota::Quota;
pub use self::reader::{Differences, Listing, Reader, Scan};
pub use self::recoding::Weak;
pub use self::repack::Moved;
pub use self::setup::Recovered;
pub use self::snapshots::{Draft, Kept, Unlisted};
pub use self::state::{Freshness, Rollback, State};
pub use self::traversal::{Broken, Whose};
pub use self::writer::{CHECKPOINT_INTERVAL, Preparing, Writer};

use self::fetch::Fetcher;
use self::outage::Outage;
use crate::cluster::address::NodeAddress;
use crate::cluster::{Cluster, WallClock};
use crate::vault::keyfile::DeviceSecrets;
use crate::vault::keys::{VaultKeys, VaultSecret};
use crate::vault::sheet::{NODES_LIMIT, RecoverySheet, SheetNode, name_of};

/// Makes an endpoint for a key: a UDP socket, or a simulated one.
pub type Bind = Arc<dyn Fn(&SecretKey, Arc<dyn Gate>, Limits) -> Result<Endpoint, BindError> + Send + Sync>;

/// Most bytes that a session moves a second; none: as fast as can be.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Speed {
    /// Sent, headers of packets counted.
    pub upload: Option<u64>,
    /// Fetched by reads.
    pub download: Option<u64>,
}

/// How long ending a session waits for calls under way.
const CLOSE_DEADLINE: Duration = Duration::from_secs(1);

/// What the outside world is.
#[derive(Clone)]
pub struct Environment {
    /// Makes the endpoint.
    pub bind: Bind,
    /// Runs CPU-heavy work.
    pub executor: Executor,
    /// The time of day.
    pub clock: WallClock,
    /// Where all randomness comes from, a seed of its own for each session: equal ones make equal keys. None: the
    /// system's.
    pub seed: Option<u64>,
    /// What it may use of the network.
    pub speed: Speed,
    /// Where a node is, as the user says: for who knows none, or only where they were.
    pub node: Option<NodeAddress>,
    /// Whether a session asks little and ends: then nobody looks for packets larger than all ways carry, which costs both sides what many
    /// answers do.
    pub brief: bool,
}

impl Environment {
    /// The real one: any free UDP port, as many threads as cores (two at least), the system's clock and randomness.
    pub fn real() -> Result<Self, SessionError> {
        let cores = std::thread::available_parallelism().map_or(2, NonZero::get).max(2);
        Ok(Self {
            bind: Arc::new(|key, gate, limits| {
                let bind = |ip: SocketAddr| Endpoint::bind(ip, key, gate.clone(), limits.clone());
                // The IPv6 wildcard takes IPv4 too; where the machine has no IPv6 at all, IPv4 alone.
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

/// What people call this machine.
fn host_name() -> String {
    let read = |path| std::fs::read_to_string(path).ok().map(|name| name.trim().to_string());
    let named = read("/proc/sys/kernel/hostname").or_else(|| read("/etc/hostname"));
    let named = named.or_else(|| std::env::var("HOSTNAME").ok()).filter(|name| !name.is_empty());
    named.unwrap_or_else(|| "unnamed".into())
}

/// What the parts of a session share.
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
    outage: Arc<Outage>,
    host: String,
    profile: Mutex<home::Profile>,
    rng: Mutex<StdRng>,
}

impl Inner {
    fn profile(&self) -> home::Profile {
        self.profile.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn with_rng<T>(&self, draw: impl FnOnce(&mut StdRng) -> T) -> T {
        draw(&mut self.rng.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

/// One device of a vault, connected to its cluster. Clones are handles to the same.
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

    /// The cluster that keeps it.
    #[must_use]
    pub fn cluster_id(&self) -> ClusterId {
        self.inner.profile().cluster
    }

    /// The way to the cluster.
    #[must_use]
    pub fn cluster(&self) -> &Cluster {
        &self.inner.cluster
    }

    /// Its folder on this machine.
    #[must_use]
    pub fn folder(&self) -> &VaultFolder {
        &self.inner.folder
    }

    /// What this device is known by.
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

    /// The scheme of the next stripe: the one chosen, else the default for as many nodes as the cluster has now.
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

    /// Chooses the scheme of new stripes, or leaves it to the cluster's size. Stripes that exist stay as they are.
    pub fn set_scheme(&self, scheme: Option<Scheme>) -> Result<(), SessionError> {
        if let Some(scheme) = scheme {
            scheme::fits(scheme, self.inner.cluster.members().ring().len())?;
        }
        self.change_profile(|profile| home::Profile { scheme, noted: Some(String::new()), ..profile })
    }

    fn change_profile(&self, change: impl FnOnce(home::Profile) -> home::Profile) -> Result<(), SessionError> {
        let mut profile = self.inner.profile.lock().unwrap_or_else(PoisonError::into_inner);
        let changed = change(profile.clone());
        // It is written at the end of setting the vault up: that it is there says that all is.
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

    /// Whether this device may neither remove snapshots nor sweep: it adds snapshots of its own, and the owner's devices take them in.
    fn is_guest(&self) -> bool {
        self.inner.cert.guest_number().is_some()
    }

    /// An error unless this device may change the present files.
    pub fn may_change(&self) -> Result<(), SessionError> {
        if self.is_guest() { Err(SessionError::NoRight("change the present files")) } else { Ok(()) }
    }

    /// An error unless this device may remove snapshots and prune.
    pub fn may_remove(&self) -> Result<(), SessionError> {
        let may = self.rights().contains(Rights::SWEEP);
        if may { Ok(()) } else { Err(SessionError::NoRight("change or let go of snapshots, or prune")) }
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

    /// Nodes to begin with on another machine, drawn from those that are up, in different zones if there are: nobody can see to it that they are
    /// his. Each with its address at home and one that is reached from elsewhere.
    fn contacts(&self) -> Vec<SheetNode> {
        let view = self.inner.cluster.members().view();
        let mut records: Vec<_> = view.table.members().filter(|record| !record.addresses.is_empty()).collect();
        self.inner.with_rng(|rng| records.shuffle(rng));
        // One with a name is among them, as that outlasts addresses.
        if let Some(named) = records.iter().position(|record| name_of(&view.table, &record.node()).is_some()) {
            records.swap(0, named);
        }
        let mut zones = BTreeSet::new();
        // A new machine has no go-between yet.
        records.sort_by_cached_key(|record| {
            (
                view.table.way(&record.node()).is_hidden(),
                !view.up.contains(&record.node()),
                !zones.insert(record.cert.zone()),
            )
        });
        let nodes = records.iter().take(NODES_LIMIT).map(|record| {
            // Where all are in a network of their own, it is the second that others see.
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

    /// Bytes that go over the network, in both directions: they tell whether anything moves.
    pub(crate) fn traffic(&self) -> u64 {
        self.inner.endpoint.traffic()
    }

    /// The recovery sheet. Show it to the vault's owner only.
    pub fn recovery_sheet(&self) -> Result<RecoverySheet, SessionError> {
        let (secret, nodes) = (self.secret()?.clone(), self.contacts());
        if let Err(error) = self.remember_sheet(&nodes) {
            // Nothing hangs on it but a later word that it has become old.
            tracing::warn!(%error, "which nodes the sheet names could not be remembered");
        }
        Ok(RecoverySheet { secret, cluster: self.cluster_id(), nodes })
    }

    fn remember_sheet(&self, nodes: &[SheetNode]) -> Result<(), SessionError> {
        let sheet = nodes.to_vec();
        self.change_profile(|profile| home::Profile { sheet, ..profile })
    }

    /// Why the recovery sheet should be printed anew, if so: of the nodes that it names one is not in the cluster any more, or all but one have
    /// other addresses by now. The sheet that this device showed last is meant.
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
                "the recovery sheet names {found} of the cluster's {} nodes where they are now, and is of use only while one of these is up: \
                 print a new one with 'potluck vault sheet'",
                ring.len()
            )
        })
    }

    /// Ends the session: what is known of the members is kept for the next, connections are closed.
    pub async fn close(self) {
        self.keep_members();
        self.inner.cluster.settle().await;
        // Nobody waits for what is still under way.
        self.inner.endpoint.close(Duration::ZERO).await;
    }
}

#[cfg(test)]
pub(crate) mod tests;
