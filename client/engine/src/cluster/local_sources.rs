//! Reads stripes from local folders instead of the nodes, and writes new stripes to local copies.
//!
//! A *copy* is a folder, usually on an external disk, with a vault's encrypted stripes. A *source* is a copy or a
//! node's data directory, as given with `--from`. Sources are tried before the nodes. If there are no nodes, the
//! sources replace the cluster entirely, and supply the heads too.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use potluck_proto::head::{HeadSet, SignedHead};
use potluck_proto::id::StripeId;
use potluck_proto::stripe::SignedHeader;
use potluck_proto::sync::Mutex;

use super::Cluster;
use super::audit::StripeAudit;
use super::error::ReadError;
use crate::copy::{BlockTrust, CopyError, CopyFolder, FolderSources};

/// Timeout for reading a stripe from a disk. After it, all further reads go to the nodes, if there are any.
const READ_TIMEOUT: Duration = Duration::from_secs(120);

/// Timeout for writing a stripe to a copy, which is enough for a disk to spin up. After it, the copy gets no more
/// stripes.
const COPY_TIMEOUT: Duration = Duration::from_secs(20);

/// A smaller stripe, in bytes, is left to the copies' next update. A short command must not wait for a disk to spin up.
const MIN_COPIED_BYTES: u32 = 1 << 20;

/// The local folders that a client reads from and writes to.
#[derive(Default)]
pub(super) struct LocalSources {
    /// The sets of folders that are read before the nodes, in this order.
    folder_sets: Mutex<Vec<Arc<FolderSources>>>,
    /// The folders that replace the cluster. Set only if there are no nodes.
    replacing_cluster: OnceLock<Arc<FolderSources>>,
    /// The copies that get new stripes. Locked for each write, so that a disk that hangs blocks only one thread.
    copy_paths: tokio::sync::Mutex<Vec<PathBuf>>,
}

/// The heads that were found in local folders.
pub(super) struct LocalHeads {
    /// The heads that no other head supersedes.
    pub(super) maximal: Vec<SignedHead>,
    /// The superseded heads of guests, oldest first. They may have snapshots that no owner has merged yet.
    pub(super) earlier_guest_heads: Vec<SignedHead>,
}

impl Cluster {
    /// Tries these folders before the nodes in all later reads.
    pub(crate) fn add_local_sources(&self, folders: FolderSources) {
        self.local_sources.folder_sets.lock().push(Arc::new(folders));
    }

    /// Reads everything from these folders, including the heads. The member table must have no nodes.
    pub(crate) fn use_only_local_sources(&self, folders: Arc<FolderSources>) {
        let folders = self.local_sources.replacing_cluster.get_or_init(|| folders);
        self.local_sources.folder_sets.lock().push(folders.clone());
    }

    /// Whether local folders replace the whole cluster.
    pub(crate) fn is_local_only(&self) -> bool {
        self.local_sources.replacing_cluster.get().is_some()
    }

    /// Sets the copies to which each large stripe is written after its upload, while their disks are present. Call it
    /// before the first upload: it does nothing while a write holds the lock.
    pub(crate) fn set_copies(&self, copies: Vec<PathBuf>) {
        if let Ok(mut copy_paths) = self.local_sources.copy_paths.try_lock() {
            *copy_paths = copies;
        }
    }

    /// Asks the sources in order on a blocking thread, and returns the first answer.
    async fn ask_sources<T: Send + 'static>(
        &self,
        ask: impl Fn(&FolderSources) -> Option<T> + Send + 'static,
    ) -> Option<T> {
        let folder_sets = self.local_sources.folder_sets.lock().clone();
        if folder_sets.is_empty() {
            return None;
        }
        let search = self.executor.run(move || folder_sets.iter().find_map(|folders| ask(folders)));
        let Ok(answer) = tokio::time::timeout(READ_TIMEOUT, search).await else {
            tracing::warn!("a disk that is read with --from does not answer");
            if !self.is_local_only() {
                self.local_sources.folder_sets.lock().clear();
            }
            return None;
        };
        answer.ok()?
    }

    /// Turns `None` into an error if there are no nodes to ask instead.
    fn require_if_local_only<T>(&self, stripe: StripeId, found: Option<T>) -> Result<Option<T>, ReadError> {
        if found.is_none() && self.is_local_only() { Err(ReadError::NotFound { stripe, asked: 0 }) } else { Ok(found) }
    }

    pub(super) async fn local_header(&self, stripe: StripeId) -> Result<Option<SignedHeader>, ReadError> {
        self.require_if_local_only(stripe, self.ask_sources(move |folders| folders.header(&stripe)).await)
    }

    /// Reads a range of a stripe from the sources, and checks its blocks as strictly as `preferred_trust` says. If
    /// there are no nodes, it falls back to damaged shards: each chunk has its own authentication tag, and most are
    /// intact.
    pub(super) async fn read_local(
        &self,
        stripe: StripeId,
        range: Range<u64>,
        preferred_trust: BlockTrust,
    ) -> Result<Option<Vec<Bytes>>, ReadError> {
        let may_use_damaged = self.is_local_only();
        let read = move |folders: &FolderSources| {
            let buffers = folders.read_stripe_range(&stripe, range.clone(), preferred_trust);
            if buffers.is_none() && may_use_damaged {
                folders.read_stripe_range(&stripe, range.clone(), BlockTrust::Any)
            } else {
                buffers
            }
        };
        self.require_if_local_only(stripe, self.ask_sources(read).await)
    }

    /// Returns the heads in the local folders, if those replace the cluster.
    pub(super) fn local_heads(&self) -> Option<LocalHeads> {
        let all_heads = self.local_sources.replacing_cluster.get()?.heads(&self.members().table());
        let mut maximal = HeadSet::default();
        for head in &all_heads {
            maximal.offer(head.clone());
        }
        let is_earlier_guest_head = |head: &SignedHead| head.is_from_guest() && !maximal.contains(&head.id());
        let mut earlier_guest_heads = Vec::from_iter(all_heads.into_iter().filter(is_earlier_guest_head));
        earlier_guest_heads.sort_by_key(|head| (head.vector.clone(), head.id()));
        earlier_guest_heads.dedup();
        Some(LocalHeads { maximal: maximal.iter().cloned().collect(), earlier_guest_heads })
    }

    /// If local folders replace the cluster, returns the earlier heads, oldest first. Each comes with the time at which
    /// it was first copied, in milliseconds since 1970.
    pub(super) async fn local_history(&self) -> Option<Vec<(u64, SignedHead)>> {
        if !self.is_local_only() {
            return None;
        }
        Some(self.ask_sources(|folders| Some(folders.history())).await.unwrap_or_default())
    }

    /// Audits stripes in the sources. Nothing repairs a folder, so a stripe that can be read there counts as having all
    /// its shards.
    pub(super) async fn audit_local(&self, stripes: &[StripeId]) -> BTreeMap<StripeId, StripeAudit> {
        let mut audits = BTreeMap::new();
        for &stripe in stripes {
            let mut audit = StripeAudit::default();
            if let Some((header, found_shards)) =
                self.ask_sources(move |folders| folders.readable_shards(&stripe)).await
            {
                let is_readable = found_shards.len() >= header.scheme.k();
                audit.scheme = Some(header.scheme);
                audit.shards = if is_readable {
                    BTreeSet::from_iter(0..header.scheme.n())
                } else {
                    BTreeSet::from_iter(found_shards)
                };
            }
            audits.insert(stripe, audit);
        }
        audits
    }

    /// Writes a stripe that the nodes have stored to the copies. If that fails, a copy fetches it at its next update.
    pub(crate) async fn write_to_copies(&self, header: &SignedHeader, shards: &[Bytes]) {
        if header.data_len < MIN_COPIED_BYTES {
            return;
        }
        let mut copy_paths = self.local_sources.copy_paths.lock().await;
        for path in copy_paths.clone() {
            match tokio::time::timeout(COPY_TIMEOUT, self.write_to_copy(path.clone(), header, shards)).await {
                Ok(Ok(())) => {}
                Ok(Err(error)) => tracing::debug!(%error, "a copy has not taken a stripe"),
                Err(_timeout) => {
                    tracing::info!(?path, "a copy is too slow, and gets the new stripes at its next update");
                    copy_paths.retain(|copy_path| *copy_path != path);
                }
            }
        }
    }

    /// Writes a stripe to one copy. It is no error if the disk is unplugged or the process is stopping.
    async fn write_to_copy(&self, path: PathBuf, header: &SignedHeader, shards: &[Bytes]) -> Result<(), CopyError> {
        let header = header.clone();
        let data_shards = shards[..header.scheme.k()].to_vec();
        let store = move || CopyFolder::open_by_marker(&path, header.vault)?.store_stripe(&header, &data_shards);
        let Ok(result) = self.executor.with_own_threads(1).run(store).await else { return Ok(()) };
        match result {
            Err(CopyError::Absent(_)) => Ok(()),
            result => result,
        }
    }
}
