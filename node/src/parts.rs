//! A node's replaceable dependencies: socket, store, executor, clock and randomness.
//!
//! A program passes `Parts::real` to `Node::start`. Simulations pass their own, so that a run depends only on its seed.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

use potluck_net::{BindError, Endpoint, EndpointLimits, Gate};
use potluck_proto::key::SecretKey;
use potluck_sys::executor::Executor;
use rand::TryRng;

use crate::WallClock;
use crate::config::Config;
use crate::identity::{LISTENING_FILE, RUNNING_TIME_FILE};
use crate::os::route::bindable;
use crate::store::StoreError;
use crate::store::segments::disk::{Disk, FolderDisk, INDEX_FOLDER, STORE_FOLDER, data_dirs};
use crate::store::segments::format::StoreId;
use crate::store::segments::log::segment_number;
use crate::store::segments::recovery::{ReplayProgress, STORE_NAME};
use crate::store::segments::{SegmentStore, StoreOptions, segment_bytes};

/// The maximum number of disk and CPU jobs at once.
const WORKERS: usize = 8;

/// Makes the node's endpoint: a UDP socket, or a simulated one.
pub type Bind = Arc<dyn Fn(&SecretKey, Arc<dyn Gate>, EndpointLimits) -> Result<Endpoint, BindError> + Send + Sync>;

/// A UDP socket at this address. `[::]` serves IPv4 too, and IPv4 alone where IPv6 is switched off.
#[must_use]
pub fn bind_udp(address: SocketAddr) -> Bind {
    Arc::new(move |key, gate, limits| Endpoint::bind(bindable(address), key, gate, limits))
}

/// Opens the store of a data folder, and reports the progress of recovery.
pub type OpenStore =
    Arc<dyn Fn(&Path, &Config, Arc<ReplayProgress>) -> Result<Arc<SegmentStore>, StoreError> + Send + Sync>;

/// Opens the real store in the data folder, with a writer thread and an index.
#[must_use]
pub(crate) fn log_store() -> OpenStore {
    Arc::new(|folder, config, progress| {
        let path = folder.join(STORE_FOLDER);
        refuse_lost_store(folder, &path)?;
        if let Err(error) = crate::os::raise_open_files_limit() {
            tracing::warn!(%error, "the limit of open files cannot be raised: the node keeps fewer of them open");
        }
        let disk = FolderDisk::open(&path)?;
        let space = disk.space()?;
        // Space that the store already uses counts towards the default capacity. A configured capacity does not depend
        // on it, so no folder is measured then.
        let folders = data_dirs::listed(&path)?.into_iter().chain([path.clone()]).filter(|_| config.capacity.is_none());
        let used = folders.map(|folder| used_bytes(&folder)).sum::<std::io::Result<u64>>()?;
        let capacity = config.capacity_on(space.free, used);
        let options = StoreOptions {
            capacity,
            segment_bytes: segment_bytes(capacity.min(space.total)),
            new_id: random_store_id()?,
            trash_retention_ms: config.trash_time.as_millis() as u64,
            clock: system_clock(),
            threaded: true,
            index: Some(path.join(INDEX_FOLDER)),
            progress,
        };
        Ok(Arc::new(SegmentStore::open(Arc::new(disk), options)?))
    })
}

/// The files that a node writes only once it has a store, which therefore show that it has run before.
pub const FILES_OF_A_PAST_RUN: [&str; 6] = [RUNNING_TIME_FILE, LISTENING_FILE, "scrub", "peers", "capacity", "invites"];

/// Fails if the node has run before and its store is missing. Most likely the disk is not mounted, and a new store
/// would make peers rebuild all its shards onto the disk under the mount point.
fn refuse_lost_store(data: &Path, store: &Path) -> std::io::Result<()> {
    let has_run_before = || FILES_OF_A_PAST_RUN.iter().any(|name| data.join(name).exists());
    if has_store(store)? || !has_run_before() {
        return Ok(());
    }
    Err(std::io::Error::new(
        std::io::ErrorKind::NotFound,
        format!(
            "this node has run before, and there is no store in {}. Is its disk mounted? Mount it, and start the node again. If that disk is \
             lost for good, 'potluck node fsck --new-store {}' creates a new, empty store, and the other nodes rebuild what was in it",
            store.display(),
            potluck_proto::human::shell_word(data)
        ),
    ))
}

/// Returns whether a folder holds a store, whatever its state.
pub fn has_store(folder: &Path) -> std::io::Result<bool> {
    let entries = match std::fs::read_dir(folder) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(false),
        entries => entries?,
    };
    for entry in entries {
        let name = entry?.file_name();
        if name.to_str().is_some_and(|name| name == STORE_NAME || segment_number(name).is_some()) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// A random id for a new store.
pub fn random_store_id() -> std::io::Result<StoreId> {
    let mut fresh = [0; 16];
    rand::rngs::SysRng.try_fill_bytes(&mut fresh).map_err(std::io::Error::other)?;
    Ok(StoreId(fresh))
}

/// Returns the total size of the files in `folder`, without its subfolders.
fn used_bytes(folder: &Path) -> std::io::Result<u64> {
    let files = std::fs::read_dir(folder)?.map(|entry| {
        let entry = entry?.metadata()?;
        Ok(if entry.is_file() { entry.len() } else { 0 })
    });
    files.sum()
}

/// A node's dependencies. The simulation substitutes its own.
#[derive(Clone)]
pub struct Parts {
    /// Makes the endpoint.
    pub bind: Bind,
    /// Opens the shard store.
    pub store: OpenStore,
    /// Where disk and CPU work runs.
    pub executor: Executor,
    /// The time of day.
    pub clock: WallClock,
    /// The seed of all randomness. `None` uses the system's generator.
    pub seed: Option<u64>,
    /// The endpoint's limits.
    pub limits: EndpointLimits,
}

impl Parts {
    /// Returns the real socket, store, threads and clock for this configuration.
    #[must_use]
    pub fn real(config: &Config) -> Self {
        Self {
            bind: bind_udp(config.listen),
            store: log_store(),
            executor: Executor::threads(WORKERS),
            clock: system_clock(),
            seed: None,
            limits: EndpointLimits {
                upload: config.limit_upload,
                relay: config.relay_budget,
                ..EndpointLimits::node()
            },
        }
    }
}

/// The system's time of day.
#[must_use]
pub fn system_clock() -> WallClock {
    Arc::new(|| {
        let since = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
        since.map_or(0, |since| since.as_millis() as u64)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_that_has_run_begins_no_new_store() {
        for trace in FILES_OF_A_PAST_RUN {
            let data = tempfile::tempdir().unwrap();
            let store = data.path().join(STORE_FOLDER);
            let refused = || refuse_lost_store(data.path(), &store).err().map(|error| error.to_string());
            // Files that 'init', 'join' and the operator write.
            for name in ["node.key", "cluster.key", "member.cert", "table", "node.toml", "lock"] {
                std::fs::write(data.path().join(name), b"x").unwrap();
            }
            assert_eq!(refused(), None, "before its first start");
            std::fs::write(data.path().join(trace), b"x").unwrap();
            let why = refused().unwrap();
            assert!(why.contains("mounted") && why.contains("--new-store"), "{why}");
            // An empty mount point, or a new disk.
            std::fs::create_dir_all(store.join("lost+found")).unwrap();
            std::fs::write(store.join("lock"), b"").unwrap();
            assert!(refused().is_some(), "{trace}");
            for name in [STORE_NAME, "0000000000000007.segment"] {
                std::fs::write(store.join(name), b"x").unwrap();
                assert_eq!(refused(), None, "{name}");
                std::fs::remove_file(store.join(name)).unwrap();
            }
        }
    }
}
