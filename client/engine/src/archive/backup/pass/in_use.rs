//! Stores the files that a program is writing: a file that changed while it was read, and a database with its logs.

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
use crate::os::metadata::{Stat, lstat};
use crate::session::write::dedup;
use crate::session::{Reader, SessionError, Taken, Writer};
use crate::vault::attributes::Attributes;
use crate::vault::entry::{Entry, Kind};
use crate::vault::gaps::GapKind;

/// How long one backup may wait, in all, for files that then do not hold still.
const PATIENCE: Duration = Duration::from_secs(600);

/// One of the files that are stored together. A log need not exist: then `found` has the database's metadata.
struct Member {
    found: Found,
    old: Option<Entry>,
}

fn is_named_log(key: &[u8]) -> bool {
    let mut words = key.split(|byte| b"/._-".contains(byte));
    words.any(|word| word.eq_ignore_ascii_case(b"log") || word.eq_ignore_ascii_case(b"logs"))
}

fn file_at(found: &Found) -> Option<Stat> {
    lstat(found.place()).ok().filter(|metadata| metadata.is_file())
}

impl Pass<'_> {
    /// Stores a file with the size of a database together with its logs, if it is a database that has changed. Returns
    /// false if it is to be treated as any other file. Either way the walk must then pass over its logs.
    pub(super) async fn database(
        &mut self,
        (writer, work, parent): (&mut Writer, &mut Work, &Reader),
        (found, old): (&Found, Option<&Entry>),
        is_stored: bool,
    ) -> Result<bool, SessionError> {
        let mut members = vec![Member { found: found.clone(), old: old.cloned() }];
        let mut has_logs = false;
        let mut are_logs_stored = true;
        for log in JOURNAL_SUFFIXES {
            let mut found = found.beside(log);
            // A database is not sound without its log, so a pattern excludes only a file that merely has such a name.
            let is_excluded = self.backup.source.filter.patterns.matches(&found.key);
            if is_excluded && !is_void(found.place()) && !databases::is_log(found.place()) {
                return Ok(false);
            }
            let old = parent.get(&found.key).await?;
            let metadata = file_at(&found);
            let is_there = metadata.map(|metadata| found.metadata = metadata).is_some();
            are_logs_stored &= match &old {
                Some(old) => is_there && self.is_same(old, &found) && !dedup::has_lost(&writer, old).await,
                None => !is_there,
            };
            has_logs |= is_there || old.is_some();
            members.push(Member { found, old });
        }
        let is_skipped = (is_stored && are_logs_stored) || !(has_logs || databases::has_header(found.place()));
        for Member { found, old } in &members[1..] {
            let stays = !is_skipped || old.is_some();
            self.logs.insert(found.key.clone().into(), stays);
            self.stats.unchanged += u64::from(is_skipped && stays);
        }
        if is_skipped {
            return Ok(false);
        }
        for member in members.iter().filter(|member| file_at(&member.found).is_some()) {
            if !self.fits(&member.found, writer, parent).await? {
                self.lacks_room(found);
                return Ok(true);
            }
        }
        self.drain(writer, work, 0).await?;
        let frozen = self.freeze(&members, Nature::Database).await?;
        self.store_together(writer, work, members, frozen).await.map(|()| true)
    }

    /// Stores a file that changed while its `content` was read.
    pub(super) async fn read_again(
        &mut self,
        (writer, work): (&mut Writer, &mut Work),
        (found, old): (Found, Option<Entry>),
        (mut entry, content): (Entry, Taken),
    ) -> Result<(), SessionError> {
        let members = vec![Member { found, old }];
        let Member { found, old } = &members[0];
        let begun = Instant::now();
        // A file that is shorter than its last version is being written anew, unless it is a log that was rotated.
        let may_be_log = old.as_ref().is_none_or(|old| old.size <= found.size()) || is_named_log(&found.key);
        let has_grown = may_be_log && file_at(found).is_some_and(|now| now.len() > found.size());
        if self.waited < PATIENCE {
            let frozen = self.freeze(&members, if has_grown { Nature::Log } else { Nature::Ordinary }).await?;
            if frozen.as_ref().is_some_and(|frozen| !frozen.is_sound) {
                self.waited += begun.elapsed();
            }
            return self.store_together(writer, work, members, frozen).await;
        }
        self.doubt(found, old.as_ref(), &mut entry);
        self.draw_file(writer, work, (found.key.clone().into(), old.is_some()), entry, content).await
    }

    async fn freeze(&self, members: &[Member], nature: Nature) -> Result<Option<Frozen>, SessionError> {
        let paths = members.iter().map(|member| member.found.place().into()).collect();
        freeze(self.backup.session, paths, nature, &self.backup.stop).await
    }

    /// Replaces all of the files, or none. Without `frozen` copies it reads the files themselves.
    async fn store_together(
        &mut self,
        writer: &mut Writer,
        work: &mut Work,
        mut members: Vec<Member>,
        frozen: Option<Frozen>,
    ) -> Result<(), SessionError> {
        let is_sound = frozen.as_ref().map(|frozen| frozen.is_sound);
        let from_copy = |mut copy: Copy| copy.metadata.take().map(|metadata| (metadata, copy.open()));
        let from_file = |Member { found, .. }: &Member| file_at(found).map(|metadata| (metadata, open(found.place())));
        let sources: Vec<Option<(Stat, io::Result<Bounded>)>> = match frozen {
            Some(frozen) => frozen.copies.into_iter().map(from_copy).collect(),
            None => members.iter().map(from_file).collect(),
        };
        let mut stored = Vec::new();
        for (Member { found, old }, source) in members.iter_mut().zip(sources) {
            let Some((metadata, file)) = source else {
                stored.push(None);
                continue;
            };
            found.metadata = metadata;
            // A log that its program has deleted since has no attributes to read.
            let entry = self.entry(found).unwrap_or_else(|_| Self::bare_entry(found));
            let source = match file {
                Ok(file) => self.prepare(writer, file, found),
                Err(_) if found.size() == 0 && !stored.is_empty() => {
                    stored.push(None);
                    continue;
                }
                Err(error) => {
                    self.cannot_read(&members[0].found, error, members[0].old.as_ref());
                    return Ok(());
                }
            };
            let Some(content) = self.content(writer, work, (found, old.as_ref()), source).await? else { return Ok(()) };
            stored.push(Some((entry, content)));
        }
        let has_held_still = |(Member { found, .. }, stored): (&Member, &Option<_>)| match stored {
            Some(_) => is_unmodified(found.place(), &found.metadata),
            None => file_at(found).is_none_or(|metadata| metadata.len() == 0),
        };
        if !is_sound.unwrap_or_else(|| members.iter().zip(&stored).all(has_held_still))
            && let Some(Some((entry, _))) = stored.first_mut()
        {
            self.doubt(&members[0].found, members[0].old.as_ref(), entry);
        }
        for (Member { found, old }, stored) in members.into_iter().zip(stored) {
            let key = Bytes::from(found.key);
            match stored {
                Some((entry, content)) => self.draw_file(writer, work, (key, old.is_some()), entry, content).await?,
                None if old.is_some_and(|old| old.kind == Kind::File) => {
                    self.stats.gone += 1;
                    writer.draw(&mut work.draft, key, None).await?;
                }
                None => {}
            }
        }
        Ok(())
    }

    fn doubt(&mut self, found: &Found, old: Option<&Entry>, entry: &mut Entry) {
        let has_quiet_version = old.is_some_and(|old| Attributes::doubt(old).unwrap_or(true));
        Attributes::give_doubt(entry, has_quiet_version);
        if self.gap(GapKind::Changed, &found.path, found.size(), has_quiet_version) {
            self.stats.left_out += 1;
            self.reporter.report(Event::ChangedWhileRead(&found.path));
        }
    }
}
