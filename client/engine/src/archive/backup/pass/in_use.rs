//! Stores files that a program is writing: files that changed while they were read, and SQLite databases.
//!
//! Both are uploaded from a consistent local copy. A database and its journals ("logs") are valid only together, so
//! they are stored as a group: either all of them get new entries, or none.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use super::{Pass, Work};
use crate::archive::backup::frozen::{Copy, Frozen, Nature, freeze, is_void};
use crate::archive::backup::stat::is_unmodified;
use crate::archive::databases;
use crate::archive::local::{Bounded, open};
use crate::archive::report::Event;
use crate::archive::walk::Found;
use crate::file_group::JOURNAL_SUFFIXES;
use crate::os::FileMetadata;
use crate::os::metadata::{Stat, lstat};
use crate::session::write::dedup;
use crate::session::{Reader, SessionError, Taken, Writer};
use crate::vault::attributes::Attributes;
use crate::vault::entry::{Entry, Kind};
use crate::vault::gaps::GapKind;

/// The total time that one backup may spend on copying files that never stop changing.
const UNSTABLE_COPY_TIME_LIMIT: Duration = Duration::from_secs(600);

/// One file of a group. A journal need not exist, in which case `found` has the database's metadata.
struct GroupMember {
    found: Found,
    old: Option<Entry>,
}

/// Returns whether the word "log" or "logs" is part of a path.
fn is_named_log(key: &[u8]) -> bool {
    let mut words = key.split(|byte| b"/._-".contains(byte));
    words.any(|word| word.eq_ignore_ascii_case(b"log") || word.eq_ignore_ascii_case(b"logs"))
}

/// Returns the current metadata of a path, if it is a regular file.
fn current_metadata(found: &Found) -> Option<Stat> {
    lstat(found.place()).ok().filter(|metadata| metadata.is_file())
}

/// Builds a regular file's entry with only its mode and modification time.
fn bare_entry(Found { metadata, .. }: &Found) -> Entry {
    Entry { mode: metadata.mode() & 0o7777, mtime_ns: metadata.mtime_ns(), ..Entry::inline(Kind::File, Bytes::new()) }
}

impl Pass<'_> {
    /// Stores a file together with its journals, if it is a database that has changed. `is_stored` means that the vault
    /// already has the main file's content.
    ///
    /// Returns false if the caller must treat it as an ordinary file. The journals are recorded in `handled_journals`,
    /// so that the walk skips them.
    pub(super) async fn database(
        &mut self,
        (writer, work, parent): (&mut Writer, &mut Work, &Reader),
        (found, old): (&Found, Option<&Entry>),
        is_stored: bool,
    ) -> Result<bool, SessionError> {
        let mut members = vec![GroupMember { found: found.clone(), old: old.cloned() }];
        let mut has_logs = false;
        let mut are_logs_stored = true;
        for log in JOURNAL_SUFFIXES {
            let mut found = found.beside(log);
            // A database is invalid without its journal, so a pattern excludes only a file that merely has such a name.
            let is_excluded = self.backup.source.filter.patterns.matches(&found.key);
            if is_excluded && !is_void(found.place()) && !databases::is_log(found.place()) {
                return Ok(false);
            }
            let old = parent.get(&found.key).await?;
            let metadata = current_metadata(&found);
            let exists = metadata.is_some();
            if let Some(metadata) = metadata {
                found.metadata = metadata;
            }
            are_logs_stored &= match &old {
                Some(old) => exists && self.is_same(old, &found) && !dedup::has_lost(&writer, old).await,
                None => !exists,
            };
            has_logs |= exists || old.is_some();
            members.push(GroupMember { found, old });
        }

        let is_skipped = (is_stored && are_logs_stored) || !(has_logs || databases::has_header(found.place()));
        for GroupMember { found, old } in &members[1..] {
            let stays = !is_skipped || old.is_some();
            self.logs.insert(found.key.clone().into(), stays);
            self.recorder.stats.unchanged += u64::from(is_skipped && stays);
        }
        if is_skipped {
            return Ok(false);
        }

        for member in members.iter().filter(|member| current_metadata(&member.found).is_some()) {
            if !self.fits(&member.found, writer, parent).await? {
                self.recorder.lacks_room(found);
                return Ok(true);
            }
        }
        self.drain(writer, work, 0).await?;
        let frozen = self.freeze(&members, Nature::Database).await?;
        self.store_together(writer, work, members, frozen).await?;
        Ok(true)
    }

    /// Stores a file that changed while its `content` was read, from a consistent copy if there is time to make one.
    pub(super) async fn read_again(
        &mut self,
        (writer, work): (&mut Writer, &mut Work),
        (found, old): (Found, Option<Entry>),
        (mut entry, content): (Entry, Taken),
    ) -> Result<(), SessionError> {
        let members = vec![GroupMember { found, old }];
        let GroupMember { found, old } = &members[0];
        let started_at = Instant::now();
        // A file that is shorter than its last version is being rewritten, unless it is a log that was rotated.
        let may_be_log = old.as_ref().is_none_or(|old| old.size <= found.size()) || is_named_log(&found.key);
        let has_grown = may_be_log && current_metadata(found).is_some_and(|now| now.len() > found.size());
        if self.waited < UNSTABLE_COPY_TIME_LIMIT {
            let frozen = self.freeze(&members, if has_grown { Nature::Log } else { Nature::Ordinary }).await?;
            if frozen.as_ref().is_some_and(|frozen| !frozen.is_sound) {
                self.waited += started_at.elapsed();
            }
            return self.store_together(writer, work, members, frozen).await;
        }
        self.doubt(found, old.as_ref(), &mut entry);
        self.draw_file(writer, work, (found.key.clone().into(), old.is_some()), entry, content).await
    }

    async fn freeze(&self, members: &[GroupMember], nature: Nature) -> Result<Option<Frozen>, SessionError> {
        let paths = members.iter().map(|member| member.found.place().into()).collect();
        freeze(self.backup.session, paths, nature, &self.backup.stop).await
    }

    /// Stores all of the files, or none. If no copies could be made, it reads the original files.
    async fn store_together(
        &mut self,
        writer: &mut Writer,
        work: &mut Work,
        mut members: Vec<GroupMember>,
        frozen: Option<Frozen>,
    ) -> Result<(), SessionError> {
        let is_sound = frozen.as_ref().map(|frozen| frozen.is_sound);
        let from_copy = |mut copy: Copy| copy.metadata.take().map(|metadata| (metadata, copy.open()));
        let from_file = |GroupMember { found, .. }: &GroupMember| {
            current_metadata(found).map(|metadata| (metadata, open(found.place())))
        };
        let sources: Vec<Option<(Stat, io::Result<Bounded>)>> = match frozen {
            Some(frozen) => frozen.copies.into_iter().map(from_copy).collect(),
            None => members.iter().map(from_file).collect(),
        };

        let mut stored = Vec::new();
        for (GroupMember { found, old }, source) in members.iter_mut().zip(sources) {
            let Some((metadata, file)) = source else {
                stored.push(None);
                continue;
            };
            found.metadata = metadata;
            // A journal that its program has deleted meanwhile has no attributes to read.
            let entry = self.entry(found).unwrap_or_else(|_| bare_entry(found));
            let source = match file {
                Ok(file) => self.prepare(writer, file, found),
                Err(_) if found.size() == 0 && !stored.is_empty() => {
                    stored.push(None);
                    continue;
                }
                Err(error) => {
                    self.recorder.cannot_read(&members[0].found, error, members[0].old.as_ref());
                    return Ok(());
                }
            };
            let Some(content) = self.content(writer, work, (found, old.as_ref()), source).await? else { return Ok(()) };
            stored.push(Some((entry, content)));
        }

        let is_unchanged = |(GroupMember { found, .. }, stored): (&GroupMember, &Option<_>)| match stored {
            Some(_) => is_unmodified(found.place(), &found.metadata),
            None => current_metadata(found).is_none_or(|metadata| metadata.len() == 0),
        };
        if !is_sound.unwrap_or_else(|| members.iter().zip(&stored).all(is_unchanged))
            && let Some(Some((entry, _))) = stored.first_mut()
        {
            self.doubt(&members[0].found, members[0].old.as_ref(), entry);
        }

        for (GroupMember { found, old }, stored) in members.into_iter().zip(stored) {
            let key = Bytes::from(found.key);
            match stored {
                Some((entry, content)) => self.draw_file(writer, work, (key, old.is_some()), entry, content).await?,
                None if old.is_some_and(|old| old.kind == Kind::File) => {
                    self.recorder.stats.gone += 1;
                    writer.draw(&mut work.draft, key, None).await?;
                }
                None => {}
            }
        }
        Ok(())
    }

    /// Marks an entry as possibly inconsistent, and records the gap.
    fn doubt(&mut self, found: &Found, old: Option<&Entry>, entry: &mut Entry) {
        let has_consistent_version = old.is_some_and(|old| Attributes::doubt(old).unwrap_or(true));
        Attributes::give_doubt(entry, has_consistent_version);
        if self.recorder.gap(GapKind::Changed, &found.path, found.size(), has_consistent_version) {
            self.recorder.stats.left_out += 1;
            self.reporter.report(Event::ChangedWhileRead(&found.path));
        }
    }
}
