//! Sets up deduplication: learns which chunks the vault has before a large upload.

use std::collections::BTreeSet;

use potluck_proto::id::StripeId;

use super::writer::Writer;
use crate::cluster::Proved;
use crate::cluster::missing::{ASKED_AT_ONCE, MissingStripes};
use crate::session::SessionError;
use crate::session::local::index::{About, Index};
use crate::session::read::traversal::{Traversal, Visit};
use crate::vault::VaultError;
use crate::vault::content::References;
use crate::vault::entry::Entry;
use crate::vault::tree::Root;

/// Chunks per write to the index.
const AT_ONCE: usize = 10_000;

impl Writer {
    /// Deduplicates against the whole vault, including uploads that were never committed. With `everything`, reads the
    /// vault's trees if the index is incomplete. Without it, only chunks already indexed count.
    ///
    /// Uploads work without an index, so a local disk failure is not an error.
    pub async fn know_chunks(&mut self, everything: bool) -> Result<(), SessionError> {
        let whole = match self.open_index().await? {
            None => return Ok(()),
            Some(whole) => whole,
        };
        self.prove_uncommitted().await;
        if whole || !everything { Ok(()) } else { self.learn_all().await }
    }

    /// Sets the zstd level, 1 to 19. Call it before preparing any file.
    pub fn compress(&self, level: i32) {
        self.upload.compress(level);
    }

    /// Like [`Writer::know_chunks`], but nodes must prove that they hold the chunks. Currently unreadable stripes may
    /// be lost, so their chunks are uploaded again if a local file still has them.
    pub async fn prove_chunks(&mut self) -> Result<(), SessionError> {
        // The index misses stripes into which other devices have moved chunks.
        self.forget_chunks();
        self.know_chunks(true).await?;
        let Some(index) = self.upload.index() else { return Ok(()) };
        self.upload.lost().extend(self.unreadable(&index.stripes()).await);
        Ok(())
    }

    /// Stops counting on lost data in the index and in these `trees`, if nodes report any. Call it after
    /// [`Writer::know_chunks`].
    ///
    /// Data that sleeping nodes may have is not lost. Uploading it again would waste the line on many a night.
    pub(crate) async fn avoid_lost(&self, trees: Vec<Root>) {
        let session = &self.session;
        if !session.cluster().misses_data(session.vault_id()).await {
            return;
        }
        let mut known: BTreeSet<StripeId> = self.upload.index().iter().flat_map(|index| index.stripes()).collect();
        let reader = session.reader(&self.base);
        for tree in trees {
            let mut all = Traversal::of(&session.inner.keys, tree, None);
            while let Some(met) = all.next(&reader).await {
                known.extend(met.pointer().and_then(|pointer| pointer.sealed().ok()).map(|at| at.stripe));
            }
        }
        let MissingStripes { stripes, silent } = session.cluster().missing_among(&Vec::from_iter(known)).await;
        // Each silent node may have one shard. A stripe that nobody knows is taken to have the present scheme.
        let lost =
            stripes.into_iter().filter(|(_, lacking)| lacking.unwrap_or(self.upload.scheme().k()) > silent.len());
        self.upload.lost().extend(lost.map(|(stripe, _)| stripe));
    }

    /// Whether a stored file needs data that was found to be lost. It must then be read again, changed or not.
    pub(crate) async fn has_lost(&self, file: &Entry) -> bool {
        if self.upload.lost().is_empty() {
            return false;
        }
        let (keys, mut references) = (&self.session.inner.keys, References::of(file));
        while let Ok(Some((chunk, _))) = references.next_new(&self.upload, keys, |_, _| false).await {
            if self.upload.lost().has(&chunk) {
                return true;
            }
        }
        false
    }

    /// Stops counting on what an interrupted upload has stored, and nodes cannot prove. No verdict covers that.
    async fn prove_uncommitted(&self) {
        let Some(index) = self.upload.index() else { return };
        let lost = self.unreadable(&Vec::from_iter(index.uncommitted())).await;
        self.upload.lost().extend(lost.iter().copied());
        if let Err(error) = index.erase(&lost) {
            tracing::warn!(%error, "the index of chunks cannot be written");
            self.forget_chunks();
        }
    }

    async fn unreadable(&self, stripes: &[StripeId]) -> BTreeSet<StripeId> {
        let is_there = |proved: &Proved| proved.scheme.is_some_and(|scheme| proved.shards.len() >= scheme.k());
        let mut lost = BTreeSet::new();
        for some in stripes.chunks(ASKED_AT_ONCE) {
            let proved = self.session.cluster().prove(some, &mut BTreeSet::new()).await;
            lost.extend(proved.iter().filter(|(_, proved)| !is_there(proved)).map(|(stripe, _)| *stripe));
        }
        lost
    }

    /// Notes that a commit has followed all indexed chunks. After an error the next writer has them proved.
    pub(super) fn chunks_are_committed(&self) {
        if let Some(Err(error)) = self.upload.index().map(Index::set_committed) {
            tracing::debug!(%error, "the index of chunks cannot be written");
        }
    }

    /// Indexes every chunk that the vault's trees reference.
    async fn learn_all(&self) -> Result<(), SessionError> {
        let (keys, sweep) = (self.session.inner.keys.clone(), self.joined.sweep);
        let (base, session) = (&self.base, &self.session);
        let reader = session.reader(base);
        let mut all = Traversal::of(&keys, base.root.clone(), None);
        let (listed, _) = session.snapshots_that_are_listed(base).await?;
        for kept in listed.iter().filter(|kept| kept.by.is_none() || session.trusts(kept) || session.inherits(kept)) {
            all.add(&kept.snapshot);
        }
        let (mut chunks, mut ended) = (Vec::new(), false);
        while !ended {
            match all.next(&reader).await {
                Some(Visit::Chunk(_, chunk)) => {
                    let at = chunk.pointer.sealed().map_err(VaultError::from)?;
                    chunks.push((chunk, at));
                }
                Some(Visit::Object(_) | Visit::Entry) => {}
                // Chunks below an unreadable part will be uploaded again.
                Some(Visit::Wrong(part)) => tracing::debug!(error = %part.why, "cannot index a part of the vault"),
                None => ended = true,
            }
            if chunks.len() >= AT_ONCE || ended {
                let Some(index) = self.upload.index() else { return Ok(()) };
                let written = index.add(std::mem::take(&mut chunks).into_iter());
                if let Err(error) = written.and_then(|()| if ended { index.set_whole(sweep) } else { Ok(()) }) {
                    tracing::warn!(%error, "the index of chunks cannot be written");
                    return Ok(());
                }
            }
        }
        Ok(())
    }

    /// Opens or creates the index for the newest sweep. Returns whether it is complete; `None` if it is unusable.
    async fn open_index(&self) -> Result<Option<bool>, SessionError> {
        let inner = self.session.inner.clone();
        let (path, keys, sweep) = (self.seat.chunks(), inner.keys.clone(), self.joined.sweep);
        let about = Index::about(&path, &keys);
        let newer = match about {
            Some(about) if about.sweep != sweep => match self.session.sweep_of(sweep).await {
                Ok(list) => Some((About { sweep, ..about }, list)),
                Err(error) => {
                    tracing::debug!(%error, "the newest sweep cannot be read: discarding the chunk index");
                    None
                }
            },
            _ => None,
        };
        let fits = about.is_some_and(|about| about.sweep == sweep || newer.is_some());
        let opened = inner.executor.run(move || match fits {
            true => Index::open(&path, &keys, newer),
            false => Index::begin(&path, &keys, About { sweep, whole: false }),
        });
        match opened.await? {
            Ok(index) => {
                self.upload.use_index(index);
                Ok(Some(fits && about.is_some_and(|about| about.whole)))
            }
            Err(error) => {
                tracing::warn!(%error, "the index of chunks cannot be used");
                Ok(None)
            }
        }
    }

    /// Deletes the chunk indexes, because chunks have moved.
    pub(in crate::session) fn forget_chunks(&self) {
        if let Err(error) = self.seat.forget_chunks() {
            tracing::warn!(%error, "the index of chunks cannot be removed");
        }
    }
}
