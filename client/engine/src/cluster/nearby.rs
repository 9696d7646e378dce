//! Folders on this machine that answer before the nodes do, or in their place. And the copies that get each new stripe.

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
use super::error::ReadError;
use super::proving::Proved;
use crate::copy::{CopyError, CopyFolder, Sources, Trust};

/// How long a disk may take to read a stripe. After that the nodes, if there are any, do all the rest.
const DEADLINE: Duration = Duration::from_secs(120);

/// How long a backup waits for a copy to take a stripe, which is enough to spin up. After that it gets no more.
const FEED_DEADLINE: Duration = Duration::from_secs(20);

/// A smaller stripe does not go to the copies at once. A short command must not wait for a disk to spin up.
const FED_FROM: u32 = 1 << 20;

#[derive(Default)]
pub(super) struct Nearby {
    sources: Mutex<Vec<Arc<Sources>>>,
    /// Set if there are no nodes.
    only: OnceLock<Arc<Sources>>,
    /// Locked for each write, so that a disk that hangs keeps only one thread.
    fed: tokio::sync::Mutex<Vec<PathBuf>>,
}

impl Cluster {
    /// Reads from these folders what they have.
    pub(crate) fn read_from(&self, sources: Sources) {
        self.nearby.sources.lock().push(Arc::new(sources));
    }

    /// Takes the heads from them too. The member table must have no nodes.
    pub(crate) fn read_only_from(&self, sources: Arc<Sources>) {
        let sources = self.nearby.only.get_or_init(|| sources);
        self.nearby.sources.lock().push(sources.clone());
    }

    /// Whether folders stand in for the whole cluster.
    pub(crate) fn is_folders(&self) -> bool {
        self.nearby.only.get().is_some()
    }

    /// Has the copies at these paths get each large stripe that is put, while their disks are there.
    pub(crate) fn feed(&self, copies: Vec<PathBuf>) {
        self.nearby.fed.try_lock().iter_mut().for_each(|fed| fed.clone_from(&copies));
    }

    /// The first answer of the sources.
    async fn ask_nearby<T: Send + 'static>(&self, ask: impl Fn(&Sources) -> Option<T> + Send + 'static) -> Option<T> {
        let sources = Some(self.nearby.sources.lock().clone()).filter(|sources| !sources.is_empty())?;
        let asked = self.executor.run(move || sources.iter().find_map(|sources| ask(sources)));
        let Ok(answer) = tokio::time::timeout(DEADLINE, asked).await else {
            tracing::warn!("a disk that is read with --from does not answer");
            self.nearby.sources.lock().retain(|_| self.is_folders());
            return None;
        };
        answer.ok()?
    }

    /// `None` leaves it to the nodes, if there are any.
    fn or_nodes<T>(&self, stripe: StripeId, found: Option<T>) -> Result<Option<T>, ReadError> {
        if found.is_none() && self.is_folders() { Err(ReadError::NotFound { stripe, asked: 0 }) } else { Ok(found) }
    }

    pub(super) async fn header_nearby(&self, stripe: StripeId) -> Result<Option<SignedHeader>, ReadError> {
        self.or_nodes(stripe, self.ask_nearby(move |sources| sources.header(&stripe)).await)
    }

    /// Without nodes, a damaged shard is better than none: each chunk has its own tag, and most of them are sound.
    pub(super) async fn read_nearby(
        &self,
        stripe: StripeId,
        range: Range<u64>,
        verifies: bool,
    ) -> Result<Option<Vec<Bytes>>, ReadError> {
        let first = if verifies { Trust::Verified } else { Trust::Unrefuted };
        let ways = [Some(first), self.is_folders().then_some(Trust::Any)];
        let read =
            move |sources: &Sources| ways.iter().flatten().find_map(|it| sources.read(&stripe, range.clone(), *it));
        self.or_nodes(stripe, self.ask_nearby(read).await)
    }

    /// The maximal heads of the folders that stand in for the cluster, and the guests' former ones.
    pub(super) fn heads_nearby(&self) -> Option<(Vec<SignedHead>, Vec<SignedHead>)> {
        let mut all = self.nearby.only.get()?.heads(&self.members().table());
        let mut maximal = HeadSet::default();
        all.iter().for_each(|head| _ = maximal.offer(head.clone()));
        all.retain(|head| head.is_guests() && !maximal.contains(&head.id()));
        all.sort_by_key(|head| (head.vector.clone(), head.id()));
        all.dedup();
        Some((maximal.iter().cloned().collect(), all))
    }

    pub(super) async fn history_nearby(&self) -> Option<Vec<(u64, SignedHead)>> {
        self.nearby.only.get()?;
        Some(self.ask_nearby(|sources| Some(sources.history())).await.unwrap_or_default())
    }

    /// Nothing repairs a folder, so a stripe that can be read there counts as whole.
    pub(super) async fn prove_nearby(&self, stripes: &[StripeId]) -> BTreeMap<StripeId, Proved> {
        let mut all = BTreeMap::new();
        for &stripe in stripes {
            let proved = self.ask_nearby(move |sources| sources.shards(&stripe)).await.map(|(header, shards)| {
                let scheme = header.scheme;
                let is_readable = shards.len() >= header.scheme.k();
                let shards = if is_readable { BTreeSet::from_iter(0..scheme.n()) } else { BTreeSet::from_iter(shards) };
                Proved { scheme: Some(scheme), shards, failed: Vec::new() }
            });
            all.insert(stripe, proved.unwrap_or_default());
        }
        all
    }

    /// Gives a stripe that the nodes have taken to the copies. After a failure, their next update fetches it.
    pub(crate) async fn give_to_copies(&self, header: &SignedHeader, shards: &[Bytes]) {
        if header.data_len < FED_FROM {
            return;
        }
        let mut fed = self.nearby.fed.lock().await;
        for path in fed.clone() {
            let (at, header, data) = (path.clone(), header.clone(), shards[..header.scheme.k()].to_vec());
            let store = move || CopyFolder::marked(&at, header.vault)?.store(&header, &data);
            match tokio::time::timeout(FEED_DEADLINE, self.executor.apart(1).run(store)).await {
                Ok(Ok(Ok(()) | Err(CopyError::Absent(_))) | Err(_)) => {}
                Ok(Ok(Err(error))) => tracing::debug!(%error, "a copy has not taken a stripe"),
                Err(_) => {
                    tracing::info!(?path, "a copy is too slow, and gets the new stripes at its next update");
                    fed.retain(|other| *other != path);
                }
            }
        }
    }
}
