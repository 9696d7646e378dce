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
    sources: Mutex<Vec<Arc<FolderSources>>>,
    /// The sources that replace the cluster. Set only if there are no nodes.
    exclusive: OnceLock<Arc<FolderSources>>,
    /// The copies that get new stripes. Locked for each write, so that a disk that hangs blocks only one thread.
    copy_paths: tokio::sync::Mutex<Vec<PathBuf>>,
}

impl Cluster {
    /// Tries these folders before the nodes in all later reads.
    pub(crate) fn add_local_sources(&self, sources: FolderSources) {
        self.local_sources.sources.lock().push(Arc::new(sources));
    }

    /// Reads everything from these folders, including the heads. The member table must have no nodes.
    pub(crate) fn use_only_local_sources(&self, sources: Arc<FolderSources>) {
        let sources = self.local_sources.exclusive.get_or_init(|| sources);
        self.local_sources.sources.lock().push(sources.clone());
    }

    /// Whether local folders replace the whole cluster.
    pub(crate) fn is_local_only(&self) -> bool {
        self.local_sources.exclusive.get().is_some()
    }

    /// Sets the copies to which each large stripe is written after its upload, while their disks are present.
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
        let sources = self.local_sources.sources.lock().clone();
        if sources.is_empty() {
            return None;
        }
        let asked = self.executor.run(move || sources.iter().find_map(|sources| ask(sources)));
        let Ok(answer) = tokio::time::timeout(READ_TIMEOUT, asked).await else {
            tracing::warn!("a disk that is read with --from does not answer");
            if !self.is_local_only() {
                self.local_sources.sources.lock().clear();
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
        self.require_if_local_only(stripe, self.ask_sources(move |sources| sources.header(&stripe)).await)
    }

    /// Reads a range of a stripe from the sources. With `verifies`, checks the bytes against the stripe's hashes. If
    /// there are no nodes, it falls back to damaged shards: each chunk has its own authentication tag, and most are
    /// intact.
    pub(super) async fn read_local(
        &self,
        stripe: StripeId,
        range: Range<u64>,
        verifies: bool,
    ) -> Result<Option<Vec<Bytes>>, ReadError> {
        let first = if verifies { BlockTrust::Verified } else { BlockTrust::NotKnownDamaged };
        let trust_levels = [Some(first), self.is_local_only().then_some(BlockTrust::Any)];
        let read = move |sources: &FolderSources| {
            trust_levels.iter().flatten().find_map(|trust| sources.read(&stripe, range.clone(), *trust))
        };
        self.require_if_local_only(stripe, self.ask_sources(read).await)
    }

    /// If local folders replace the cluster, returns the heads that no other head includes, and the guests' earlier
    /// heads.
    pub(super) fn local_heads(&self) -> Option<(Vec<SignedHead>, Vec<SignedHead>)> {
        let mut all = self.local_sources.exclusive.get()?.heads(&self.members().table());
        let mut maximal = HeadSet::default();
        for head in &all {
            maximal.offer(head.clone());
        }
        all.retain(|head| head.is_from_guest() && !maximal.contains(&head.id()));
        all.sort_by_key(|head| (head.vector.clone(), head.id()));
        all.dedup();
        Some((maximal.iter().cloned().collect(), all))
    }

    /// Returns the earlier heads, if local folders replace the cluster.
    pub(super) async fn local_history(&self) -> Option<Vec<(u64, SignedHead)>> {
        self.local_sources.exclusive.get()?;
        Some(self.ask_sources(|sources| Some(sources.history())).await.unwrap_or_default())
    }

    /// Audits stripes in the sources. Nothing repairs a folder, so a stripe that can be read there counts as having all
    /// its shards.
    pub(super) async fn audit_local(&self, stripes: &[StripeId]) -> BTreeMap<StripeId, StripeAudit> {
        let mut all = BTreeMap::new();
        for &stripe in stripes {
            let proved = self.ask_sources(move |sources| sources.shards(&stripe)).await.map(|(header, shards)| {
                let scheme = header.scheme;
                let is_readable = shards.len() >= header.scheme.k();
                let shards = if is_readable { BTreeSet::from_iter(0..scheme.n()) } else { BTreeSet::from_iter(shards) };
                StripeAudit { scheme: Some(scheme), shards, failed: Vec::new() }
            });
            all.insert(stripe, proved.unwrap_or_default());
        }
        all
    }

    /// Writes a stripe that the nodes have stored to the copies. If that fails, a copy fetches it at its next update.
    pub(crate) async fn write_to_copies(&self, header: &SignedHeader, shards: &[Bytes]) {
        if header.data_len < MIN_COPIED_BYTES {
            return;
        }
        let mut copy_paths = self.local_sources.copy_paths.lock().await;
        for path in copy_paths.clone() {
            let copy_path = path.clone();
            let header = header.clone();
            let data = shards[..header.scheme.k()].to_vec();
            let store = move || CopyFolder::open_by_marker(&copy_path, header.vault)?.store(&header, &data);
            match tokio::time::timeout(COPY_TIMEOUT, self.executor.with_own_threads(1).run(store)).await {
                // Stored, or the disk is unplugged, or the process is stopping.
                Ok(Ok(Ok(()) | Err(CopyError::Absent(_))) | Err(_)) => {}
                Ok(Ok(Err(error))) => tracing::debug!(%error, "a copy has not taken a stripe"),
                Err(_) => {
                    tracing::info!(?path, "a copy is too slow, and gets the new stripes at its next update");
                    copy_paths.retain(|other| *other != path);
                }
            }
        }
    }
}
