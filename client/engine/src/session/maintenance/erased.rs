//! Removes erased files from this computer's caches after `--erase`, which deletes a path from all backups. The caches
//! are the web UI's thumbnails (*previews*), the disk cache of file contents, and the catalog. Everything else stays
//! cached, so that it remains usable offline.

use std::io;

use super::Maintenance;
use crate::local::disk_cache::Eviction;
use crate::session::read::traversal::{Traversal, Visit};
use crate::session::{SessionError, State};
use crate::vault::pages::PageCipher;

/// The number of chunks that one blocking job looks up in the disk cache.
const EVICTION_BATCH: usize = 4096;

impl Maintenance<'_> {
    /// Deletes the previews, and evicts every chunk from the disk cache that no file or snapshot of `state` uses.
    pub(crate) async fn evict_erased_contents(self, state: &State) -> io::Result<()> {
        // If this device runs the scheduled backups, the owner's device has a separate folder. Otherwise both are the
        // same.
        let owners = self.session.folder().shared_folder();
        for folder in [&owners, self.session.folder()] {
            match std::fs::remove_dir_all(folder.path().join("previews")) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                _ => {}
            }
        }
        let cache = owners.path().join("cache");
        // An eviction overwrites everything in the cache except for the chunks that are passed to `keep`.
        let Some(mut eviction) = self.run_blocking_io(move || Eviction::begin(&cache)).await? else { return Ok(()) };
        let reader = self.session.reader(state).with_catalog();
        let mut traversal = Traversal::of(reader.keys(), state.root.clone(), state.snapshots.clone());
        loop {
            let mut batch = Vec::new();
            // The chunks below an unreadable part are evicted too.
            while batch.len() < EVICTION_BATCH
                && let Some(visit) = traversal.next(&reader).await
            {
                if let Visit::Chunk(_, chunk) = visit {
                    batch.push(PageCipher::of_chunk(reader.keys(), &chunk.id));
                }
            }
            if batch.is_empty() {
                return self.run_blocking_io(move || eviction.finish()).await;
            }
            let keep = move || {
                for pages in &batch {
                    eviction.keep(pages);
                }
                Ok(eviction)
            };
            eviction = self.run_blocking_io(keep).await?;
        }
    }

    async fn run_blocking_io<T: Send + 'static>(
        self,
        job: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        self.session.blocking(job).await.map_err(io::Error::other)?
    }

    /// Makes `state` the one that mounts show while offline, and removes the tree nodes that the catalog kept only for
    /// the previous one. They contain the erased file names.
    pub(crate) async fn evict_erased_names(self, state: &State) -> Result<(), SessionError> {
        self.session.offline().fetch_names(state).await?;
        let Some(list) = state.live_set else { return Ok(()) };
        let catalog = self.session.inner.fetcher.catalog().clone();
        if let Some(live_set) = self.session.blocking(move || catalog.live_set(&list)).await? {
            self.session.liveness().follow_in_catalog(list, live_set).await?;
        }
        Ok(())
    }
}
