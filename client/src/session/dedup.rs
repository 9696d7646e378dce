//! Learning which chunks a vault has, before much is put into it.

use std::collections::BTreeSet;

use super::SessionError;
use super::index::{About, Index};
use super::traversal::{Traversal, Visit};
use super::writer::Writer;
use crate::cluster::Proved;
use crate::vault::VaultError;

/// Chunks that are written into the index at once.
const AT_ONCE: usize = 10_000;

/// Stripes that nodes are asked about at once: each looks on its disk whose they are.
const ASKED_AT_ONCE: usize = 128;

impl Writer {
    /// From now on, what the vault has is not sent again, wherever in it that is, and what was sent and never committed neither. With
    /// `everything` the vault's trees are read where this machine does not know them yet; else only what it has stored itself counts.
    ///
    /// Without an index all goes on as before, so a disk that fails is no error.
    pub async fn know_chunks(&mut self, everything: bool) -> Result<(), SessionError> {
        let whole = match self.open_index().await? {
            None => return Ok(()),
            Some(whole) => whole,
        };
        if whole || !everything { Ok(()) } else { self.learn_all().await }
    }

    /// Compresses files with another of zstd's levels than the usual one, 1 to 19. To be called before any file is prepared.
    pub fn compress(&self, level: i32) {
        self.upload.compress(level);
    }

    /// In the place of [`Writer::know_chunks`]: has nodes prove that they hold what the vault's trees name. What lies in stripes that cannot be
    /// read now is sent again, if it is still here: they may be lost.
    pub async fn prove_chunks(&mut self) -> Result<(), SessionError> {
        // It lacks the stripes into which other devices have moved chunks.
        self.forget_chunks();
        self.know_chunks(true).await?;
        let Some(index) = self.upload.index() else { return Ok(()) };
        for some in index.stripes().chunks(ASKED_AT_ONCE) {
            let proved = self.session.cluster().prove(some, &mut BTreeSet::new()).await;
            let is_there = |proved: &Proved| proved.scheme.is_some_and(|scheme| proved.shards.len() >= scheme.k());
            index.distrust(proved.iter().filter(|(_, proved)| !is_there(proved)).map(|(stripe, _)| *stripe));
        }
        Ok(())
    }

    /// Reads the vault's trees, and takes down which chunks they name.
    async fn learn_all(&self) -> Result<(), SessionError> {
        let (keys, sweep) = (self.session.inner.keys.clone(), self.joined.sweep);
        let (base, session) = (&self.base, &self.session);
        let reader = session.reader(base);
        let mut all = Traversal::of(&keys, base.root.clone(), None);
        let (listed, _) = session.snapshots_that_are_listed(base).await?;
        for kept in listed.iter().filter(|kept| kept.by.is_none() || session.trusts(kept)) {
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
                // What cannot be read now will be sent again.
                Some(Visit::Wrong(part)) => tracing::debug!(error = %part.why, "a part of the vault is not known"),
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

    /// Opens the index that fits the newest sweep, or begins one. Says whether it has the whole vault; `None` if there is none.
    async fn open_index(&self) -> Result<Option<bool>, SessionError> {
        let inner = self.session.inner.clone();
        let (path, keys, sweep) = (self.seat.chunks(), inner.keys.clone(), self.joined.sweep);
        let about = Index::about(&path, &keys);
        let newer = match about {
            Some(about) if about.sweep != sweep => match self.session.sweep_of(sweep).await {
                Ok(list) => Some((About { sweep, ..about }, list)),
                Err(error) => {
                    tracing::debug!(%error, "the newest sweep cannot be read: what is known is forgotten");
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

    /// Forgets which chunks the vault has: they have moved.
    pub(super) fn forget_chunks(&self) {
        if let Err(error) = self.seat.forget_chunks() {
            tracing::warn!(%error, "the index of chunks cannot be removed");
        }
    }
}
