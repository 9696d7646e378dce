//! Gives frozen changes to a writer, without losing what other devices have written meanwhile.
//!
//! If the vault has another version than a change was based on, that version becomes a conflict copy. The mount's
//! version keeps the name, since a program may still be writing to it. Another device's change beats a removal and a
//! mere change of metadata. If a file collides with a folder, the file becomes the conflict copy.

use std::collections::HashMap;
use std::io;
use std::sync::Arc;

use bytes::Bytes;

use crate::human;
use crate::mount::staging::{Change, Draft, Frozen, Landed, Origin, Version};
use crate::mount::view::Base;
use crate::session::{Former, Progress, Reader, Session, SessionError, Writer, is_loss};
use crate::vault::entry::{Content, Entry, Kind};
use crate::vault::merge::{Conflict, Side, copy_name};

/// Why an upload failed. Its changes stay staged.
#[derive(Debug, thiserror::Error)]
pub enum UploadError {
    /// The cluster did not take it.
    #[error("{0}")]
    Session(#[from] SessionError),
    /// A changed file needs parts of its stored version, and they cannot be read.
    #[error(
        "the unchanged parts of {path} cannot be read: {source}. If they are gone for good, remove that file in the \
         mount, and the other changes are uploaded. 'potluck put --reread' stores a good copy of it"
    )]
    Unreadable {
        /// The file.
        path: String,
        /// The cause.
        source: SessionError,
    },
    /// The quota has no room for the changes.
    #[error(
        "the vault's quota has no room for the mount's changes, and its removals wait with them: ask for more space, \
         move new files out of the mount, or make room with 'potluck rm' or 'potluck forget', and 'potluck prune'"
    )]
    OverQuota(SessionError),
    /// The local disk failed.
    #[error("the staging on this machine's disk: {0}")]
    Disk(#[from] io::Error),
}

/// What a writer is about to commit.
#[derive(Default)]
pub(super) struct Commit {
    versions: HashMap<Bytes, Option<Version>>,
    /// The versions that the vault does not have at their keys yet.
    pub(super) news: Vec<(Bytes, Version)>,
    pub(super) conflicts: Vec<Conflict>,
}

struct Preparing<'a> {
    commit: Commit,
    session: &'a Session,
    writer: &'a mut Writer,
    /// The writer's base, without its changes.
    before: Reader,
    frozen: &'a Frozen,
    progress: &'a Progress,
}

impl Commit {
    pub(super) async fn prepare(
        session: &Session,
        writer: &mut Writer,
        frozen: &Frozen,
        progress: &Progress,
    ) -> Result<Self, UploadError> {
        let before = session.reader(writer.base());
        let mut work = Preparing { commit: Self::default(), session, writer, before, frozen, progress };
        // Removals come first, because a file may take the name of a folder.
        for (key, change) in &frozen.changes {
            if change.draft.is_none() {
                work.remove(key, change).await?;
            }
        }
        for (key, change) in &frozen.changes {
            if let Some(draft) = &change.draft {
                work.put(key, change, draft).await?;
            }
        }
        Ok(work.commit)
    }

    /// Finds the committed drafts in the new base. A merge with a concurrent commit may have displaced some.
    pub(super) async fn landed(self, frozen: &Frozen, base: &Base) -> Result<Landed, SessionError> {
        let mut drafts = HashMap::new();
        for (key, change) in &frozen.changes {
            if let (Some(draft), Some(Some(version))) = (&change.draft, self.versions.get(key))
                && let Some(entry) = base.reader.get(key).await?
                && Version::of(&entry) == *version
            {
                let origin = Origin { key: key.clone(), sweep: base.state.sweep, entry };
                drafts.insert(draft.id, Arc::new(Draft::of(origin)));
            }
        }
        Ok(Landed { versions: self.versions, drafts })
    }
}

impl Preparing<'_> {
    /// Whether an entry is another device's work, of which a change does not know.
    fn is_foreign(&self, key: &Bytes, change: &Change, entry: &Entry) -> bool {
        let version = Version::of(entry);
        entry.kind != Kind::Dir && Some(version) != change.based && !self.frozen.has_sent(key, version)
    }

    async fn remove(&mut self, key: &Bytes, change: &Change) -> Result<(), SessionError> {
        if let Some(old) = self.before.get(key).await?
            && !self.is_foreign(key, change, &old)
        {
            self.writer.remove_entry(key.clone()).await?;
        }
        self.commit.versions.insert(key.clone(), None);
        Ok(())
    }

    async fn put(&mut self, key: &Bytes, change: &Change, draft: &Draft) -> Result<(), UploadError> {
        let old = self.before.get(key).await?;
        let was = old.as_ref().map(Version::of);
        let foreign = old.clone().filter(|old| self.is_foreign(key, change, old));
        let is_untouched = || draft.is_unwritten() && change.based == Some(Version::of(&draft.origin.entry));
        if foreign.is_some() && is_untouched() {
            return Ok(());
        }
        let entry = match old {
            Some(old) if self.frozen.has_sent_all(key, change, Version::of(&old)) => draft.metadata.onto(old),
            _ => self.entry(key, draft, old.as_ref()).await.map_err(|source| match source {
                SessionError::OverQuota(_) => UploadError::OverQuota(source),
                _ if is_loss(&source) => UploadError::Unreadable { path: human::name(key), source },
                _ => source.into(),
            })?,
        };
        let version = Version::of(&entry);
        if was != Some(version) {
            self.commit.news.push((key.clone(), version));
            if let Some(theirs) = foreign {
                self.put_aside(key, theirs, self.writer.base().host.clone()).await?;
            }
        }
        self.commit.versions.insert(key.clone(), Some(version));
        match self.writer.put_entry(key.clone(), entry.clone()).await {
            Err(SessionError::WrongKind { .. }) => Ok(self.put_colliding(key, entry).await?),
            put => Ok(put?),
        }
    }

    /// Uploads a draft's new bytes and returns its entry.
    async fn entry(&mut self, key: &[u8], draft: &Draft, old: Option<&Entry>) -> Result<Entry, SessionError> {
        let alive = self.alive(key, &draft.origin).await?;
        let former = Former { entry: alive.as_ref().unwrap_or(&draft.origin.entry), is_alive: alive.is_some() };
        if former.is_alive && draft.is_unwritten() {
            return Ok(draft.metadata.onto(former.entry.clone()));
        }
        let (size, content) = self.writer.splice(former, draft.spans(0..draft.size), old, self.progress).await?;
        Ok(draft.metadata.onto(Entry { size, content, ..former.entry.clone() }))
    }

    /// An origin's entry with chunks that no prune has condemned; `None` if there is no such entry.
    async fn alive(&self, key: &[u8], origin: &Origin) -> Result<Option<Entry>, SessionError> {
        if matches!(origin.entry.content, Content::Inline(_)) {
            return Ok(Some(origin.entry.clone()));
        }
        for key in [&origin.key, key] {
            if let Some(entry) = self.before.get(key).await?
                && Version::of(&entry) == Version::of(&origin.entry)
            {
                return Ok(Some(entry));
            }
        }
        Ok((origin.sweep.is_some() && origin.sweep == self.writer.base().sweep).then(|| origin.entry.clone()))
    }

    /// Puts an entry that has a file above it, or a folder in its place.
    async fn put_colliding(&mut self, key: &Bytes, entry: Entry) -> Result<(), SessionError> {
        for end in 0..key.len() {
            if key[end] == b'/'
                && let Some(file) = self.writer.get(&key[..end]).await?
            {
                self.writer.remove_entry(key.slice(..end)).await?;
                self.put_aside(&key.slice(..end), file, self.writer.base().host.clone()).await?;
                return self.writer.put_entry(key.clone(), entry).await;
            }
        }
        self.put_aside(key, entry, self.session.host().into()).await
    }

    /// Keeps a device's file as a conflict copy of `path`.
    async fn put_aside(&mut self, path: &Bytes, entry: Entry, device: String) -> Result<(), SessionError> {
        let (side, mut number) = (Side { files: None, device, time_ms: self.session.now_ms() }, 0);
        loop {
            number += 1;
            let copy = copy_name(path, &entry, &side, number);
            let is_taken = self.frozen.changes.contains_key(&copy)
                || self.writer.get(&copy).await?.is_some()
                || self.before.lookup(&copy).await?.is_some();
            if !is_taken {
                self.commit.conflicts.push(Conflict { path: path.clone(), copy: copy.clone() });
                return self.writer.put_entry(copy, entry).await;
            }
        }
    }
}
