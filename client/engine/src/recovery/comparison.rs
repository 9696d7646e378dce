//! Compares one part of a backup with this computer's disk. Only this decides what is back and what is still to fetch.

use std::collections::{HashMap, HashSet};
use std::path::{Path, PathBuf};

use bytes::Bytes;

use super::ledger::{Ledger, ShortHash, Sighting, short_hash};
use super::likeness::LocalFile;
use super::occupant::{Occupant, Piece};
use super::repositories::{MatchBy, RepositoryAction, RepositoryPlan};
use super::source::PartSource;
use super::tally::{PartResult, gap_at};
use crate::archive::syncer::Syncer;
use crate::archive::{FileError, Reporter, Unlisted, databases};
use crate::file_group::FileGroup;
use crate::local::choices::Choices;
use crate::os::{FileMetadata, NameBytes};
use crate::session::{SessionError, is_loss};
use crate::vault::attributes::Attributes;
use crate::vault::entry::{Entry, Kind};
use crate::vault::path;

/// Each file is in one of so many waves.
pub(super) const WAVES: u8 = 4;

/// A file is recent if it changed so many milliseconds before the backup, or later.
const RECENT_MS: i64 = 90 * 86_400_000;

/// The sizes in bytes of a document, and of a photo.
const SMALL: u64 = 1 << 20;
const MEDIUM: u64 = 16 << 20;

/// Most files that are synced together.
const UNSYNCED: usize = 8192;

fn wave_of(entry: &Entry, time_ms: u64) -> u8 {
    let is_recent = entry.mtime_ns / 1_000_000 >= (time_ms as i64).saturating_sub(RECENT_MS);
    match entry.size {
        ..=MEDIUM if is_recent => 0,
        ..=SMALL => 1,
        size if size <= MEDIUM || is_recent => 2,
        _ => 3,
    }
}

/// What a comparison has found.
#[derive(Default)]
pub(super) struct Difference {
    pub(super) result: PartResult,
    /// The folders whose disks were not mounted.
    pub(super) unmounted: Vec<PathBuf>,
    /// One of them, if missing files belong there.
    pub(super) needed_disk: Option<PathBuf>,
    /// Some files could not be compared, as a part of the backup cannot be read.
    pub(super) is_incomplete: bool,
    /// The keys to restore, each with its wave. A folder is in all waves.
    due: HashMap<ShortHash, Option<u8>>,
    /// The waves that have something to do.
    pub(super) waves: HashSet<u8>,
}

impl Difference {
    pub(super) fn is_due(&self, key: &[u8], wave: u8) -> bool {
        self.due.get(&short_hash(key)).is_some_and(|own| own.is_none_or(|own| own == wave))
    }

    fn note_unread(&mut self, place: &Path, why: &SessionError) {
        self.is_incomplete = true;
        self.result.tally.explain(place, why);
    }
}

pub(super) struct Comparison<'a> {
    pub(super) source: &'a PartSource<'a>,
    pub(super) ledger: &'a mut Ledger,
    pub(super) choices: &'a Choices,
    pub(super) reporter: &'a dyn Reporter,
    /// Whether a file with the right size and time needs no reading. That holds for the files that a wave has synced.
    pub(super) trusts_times: bool,
    /// Whether it also looks for the files that it has found before.
    pub(super) looks_again: bool,
    /// Whether a wave has just ended, and has given the folders their modes and times.
    pub(super) follows_wave: bool,
    /// Whether the member may have tidied up, so that waves must not touch what is back.
    pub(super) is_handed_over: bool,
    /// Whether a file that it finds may be only in memory: it was copied in, or its wave was cut short.
    pub(super) needs_syncs: bool,
    pub(super) unsynced: Vec<UnsyncedSighting>,
    /// The repository that the current key is in.
    pub(super) repository: Option<RepositoryPlan>,
}

/// A sighting that enters the ledger once these paths are synced.
pub(super) struct UnsyncedSighting {
    name: ShortHash,
    sighting: Sighting,
    paths: Vec<PathBuf>,
}

impl Comparison<'_> {
    pub(super) async fn run(mut self, unmounted: Vec<PathBuf>) -> Result<Difference, FileError> {
        let source = self.source;
        let (root, entry) = &source.root;
        let mut found = Difference { unmounted, ..Difference::default() };
        let mut logs = HashSet::new();
        if entry.kind == Kind::Dir {
            let mut scan = source.reader.scan_whole(root.clone());
            let mut unlisted = Unlisted::default();
            let mut folders = PartResult::default();
            while let Some((key, entry)) = unlisted.entry(&mut scan).await? {
                // A long run of files that need no request must not keep a signal waiting.
                tokio::task::consume_budget().await;
                if logs.remove(&key) || source.skips(&key) {
                    continue;
                }
                self.enter_repository(&key).await?;
                match entry.kind {
                    _ if self.repository_action() == Some(RepositoryAction::Skip) => {}
                    Kind::Dir => self.folder(&key, &mut found, &mut folders),
                    _ => self.file(&key, &entry, &mut found, &mut logs).await?,
                }
                if self.unsynced.len() >= UNSYNCED {
                    self.sync()?;
                }
                self.ledger.save_if_due()?;
            }
            if let Some(why) = &unlisted.why {
                found.note_unread(&source.target.folder, why);
                found.result.miss(gap_at(&source.target.folder, unlisted.files, unlisted.bytes));
            }
            // The folders of missing files would only blur the count.
            if found.result.tally.left_out == 0 {
                found.result.add(&folders);
            }
        } else if !source.skips(root) {
            self.file(root, entry, &mut found, &mut logs).await?;
        }
        self.sync()?;
        self.ledger.save()?;
        Ok(found)
    }

    async fn enter_repository(&mut self, key: &Bytes) -> Result<(), SessionError> {
        let Some(group) = self.source.repository_of(key) else {
            self.repository = None;
            return Ok(());
        };
        if self.repository.as_ref().is_none_or(|current| current.group != group) {
            let match_by = if self.trusts_times { MatchBy::SizeAndTime } else { MatchBy::Contents };
            let plan = Box::pin(RepositoryPlan::new(self.source, group, self.ledger, match_by)).await?;
            self.repository = Some(plan);
        }
        Ok(())
    }

    fn repository_action(&self) -> Option<RepositoryAction> {
        self.repository.as_ref().map(|plan| plan.action)
    }

    fn sync(&mut self) -> Result<(), FileError> {
        let paths = self.unsynced.iter().flat_map(|unsynced| &unsynced.paths).map(PathBuf::as_path);
        let folders = HashSet::<&Path>::from_iter(paths.clone().filter_map(Path::parent));
        // Opening a cloud's placeholder would download it.
        let files = paths.filter(|path| path.symlink_metadata().is_ok_and(|it| it.is_file() && !it.is_placeholder()));
        let mut syncer = Syncer::default();
        let synced = files.chain(folders).try_for_each(|path| syncer.add_path(path)).and_then(|()| syncer.sync());
        synced.map_err(|error| FileError::Write(self.source.target.folder.clone(), error))?;
        for UnsyncedSighting { name, sighting, .. } in self.unsynced.drain(..) {
            self.ledger.set(name, Some(sighting));
        }
        Ok(())
    }

    fn folder(&mut self, key: &[u8], found: &mut Difference, missing: &mut PartResult) {
        let target = &self.source.target;
        let place = target.of(key);
        let name = short_hash(place.as_os_str().as_bytes());
        let was_made = self.ledger.get(name).is_some();
        let is_unmounted = found.unmounted.iter().any(|folder| place.starts_with(folder));
        if is_unmounted || self.repository_action() == Some(RepositoryAction::Leave) {
            return;
        }
        if self.repository.as_ref().is_some_and(|plan| !plan.was_back) {
            // Git needs its empty folders too. They come with the files of any wave.
            found.due.insert(short_hash(key), None);
        }
        if was_made && self.is_handed_over {
            return;
        }
        if self.source.diverts(key) {
            // Empty folders go aside with the files of any wave.
            return found.due.extend((!self.is_handed_over).then(|| (short_hash(key), None)));
        }
        let is_there = place.is_dir();
        // Where something else is in the way, the folder's files go aside without it.
        let is_blocked =
            || place.symlink_metadata().is_ok() || !target.folder.is_dir() || !target.leads_straight_to(&place);
        if !is_there && was_made && !self.looks_again {
            return;
        }
        if !is_there && !is_blocked() {
            let gap = gap_at(&place, 1, 0);
            missing.miss(gap.clone());
            if self.choices.judge(gap).accepted {
                return;
            }
            self.ledger.set(name, None);
        } else if self.follows_wave && is_there {
            self.ledger.set(name, Some(Sighting::InPlace));
        }
        found.due.insert(short_hash(key), None);
        if self.ledger.get(name).is_none() && !self.choices.judge(gap_at(&place, 1, 0)).accepted {
            found.waves.insert(WAVES - 1);
        }
    }

    /// Adds the keys of the file's `logs`, which it has dealt with too.
    async fn file(
        &mut self,
        key: &Bytes,
        entry: &Entry,
        found: &mut Difference,
        logs: &mut HashSet<Bytes>,
    ) -> Result<(), SessionError> {
        let place = self.source.target.of(key);
        let wave = wave_of(entry, self.source.time_ms);
        let absent_disk = found.unmounted.iter().find(|folder| place.starts_with(folder)).cloned();
        let mut pieces = vec![Piece { key: key.clone(), entry: Some(entry.clone()) }];
        let sighting = match self.add_logs(&mut pieces, logs).await.and(self.source.has_newer(key).await) {
            Ok(true) => return Ok(()),
            Ok(false) => self.find(&pieces, &place, absent_disk.is_some()).await,
            Err(why) => Err(why),
        };
        let entries = pieces.iter().filter_map(|piece| piece.entry.as_ref());
        let count = entries.clone().count() as u64;
        let bytes = entries.map(|entry| entry.size).fold(0, u64::saturating_add);
        match sighting {
            Ok(Some(sighting @ (Sighting::InPlace | Sighting::Aside))) => {
                let tally = &mut found.result.tally;
                *(if sighting == Sighting::Aside { &mut tally.put_aside } else { &mut tally.files }) += count;
                tally.bytes = tally.bytes.saturating_add(bytes);
                // A wave can link a further name only to a file that it has met.
                let is_linked = !self.is_handed_over && Attributes::of(entry).is_ok_and(|it| it.linked.is_some());
                if is_linked && LocalFile::at(&place).is_some_and(|local| local.looks_like(entry)) {
                    found.due.insert(short_hash(key), Some(wave));
                }
                return Ok(());
            }
            Err(why) if !is_loss(&why) => return Err(why),
            _ if self.choices.judge(gap_at(&place, count, bytes)).accepted => {}
            Err(why) => found.note_unread(&place, &why),
            Ok(_) if absent_disk.is_some() => found.needed_disk = absent_disk,
            Ok(_) => {
                found.due.insert(short_hash(key), Some(wave));
                found.waves.insert(wave);
            }
        }
        found.result.miss(gap_at(&place, count, bytes));
        Ok(())
    }

    async fn add_logs(&self, pieces: &mut Vec<Piece>, logs: &mut HashSet<Bytes>) -> Result<(), SessionError> {
        let may_have_some = |entry: &Entry| entry.kind == Kind::File && databases::may_be_one(entry.size);
        if pieces[0].entry.as_ref().is_some_and(may_have_some) {
            for key in FileGroup::Database(pieces[0].key.clone()).companions().collect::<Vec<_>>() {
                let entry = self.source.reader.get(&key).await?.filter(|entry| entry.kind == Kind::File);
                logs.extend(entry.is_some().then(|| key.clone()));
                pieces.push(Piece { key, entry });
            }
        }
        Ok(())
    }

    fn ledger_name(&self, pieces: &[Piece]) -> ShortHash {
        let Piece { key, entry } = &pieces[0];
        if let Some((plan, entry)) = self.repository.as_ref().zip(entry.as_ref()) {
            return plan.ledger_name(self.source, key, entry);
        }
        let versions = pieces.iter().flat_map(|piece| &piece.entry).flat_map(Entry::identity);
        short_hash(&Vec::from_iter(key.iter().copied().chain([0]).chain(versions)))
    }

    /// Looks for a file in the ledger, in its place and aside, and notes the result.
    async fn find(
        &mut self,
        pieces: &[Piece],
        place: &Path,
        is_unmounted: bool,
    ) -> Result<Option<Sighting>, SessionError> {
        let source = self.source;
        let key = &pieces[0].key;
        // A thief's backup can have paths that lead out of the target. The wave refuses them, and says so.
        if !path::file(key).is_ok_and(|plain| plain == key) || !place.starts_with(&source.target.folder) {
            return Ok(None);
        }
        let name = self.ledger_name(pieces);
        let mut before = self.ledger.get(name);
        match self.repository_action() {
            Some(RepositoryAction::Leave) => return Ok(Some(Sighting::InPlace)),
            // The members that came before the local repository was changed must go aside too.
            Some(RepositoryAction::Aside) if before == Some(Sighting::InPlace) => before = None,
            _ => {}
        }
        let was_back = matches!(before, Some(Sighting::InPlace | Sighting::Aside));
        if is_unmounted || (was_back && !self.looks_again) {
            return Ok(before);
        }
        let trusts_times = was_back || (self.trusts_times && before.is_none());
        let mut sighting = None;
        let target = Some(&source.target).filter(|_| !source.diverts(key));
        for (destination, there) in [(target, Sighting::InPlace), (source.aside.as_ref(), Sighting::Aside)] {
            let Some(destination) = destination else { continue };
            // If the file went aside, what has its place is known to be something else.
            let trusts_times = trusts_times && before.is_none_or(|before| before == there);
            let mut occupant = source.occupant(pieces, destination, trusts_times, self.reporter).await?;
            // An index that `git status` has rewritten is no change, and would not match the repository's new state.
            if occupant == Occupant::Other
                && !was_back
                && there == Sighting::InPlace
                && let Some(local) = LocalFile::at(place)
                && self.repository.as_ref().is_some_and(|plan| !plan.group.is_significant(key, local.metadata.len()))
                && source.aside.is_some()
            {
                source.outdated.add(place, &local.metadata);
                occupant = Occupant::Nothing;
            }
            if occupant == Occupant::TheFile && self.needs_syncs && before != Some(there) {
                let paths = pieces.iter().map(|piece| destination.of(&piece.key)).collect();
                self.unsynced.push(UnsyncedSighting { name, sighting: there, paths });
                return Ok(Some(there));
            }
            // A file that was back here and differs now has been edited.
            if occupant == Occupant::TheFile || (occupant == Occupant::Other && before == Some(there)) {
                sighting = Some(there);
                break;
            }
            if occupant == Occupant::Other {
                sighting = Some(Sighting::Other);
                continue;
            }
            // While the place is free, a copy aside is not enough: a remnant may have sent it there.
            let is_free = destination.folder.is_dir() && destination.leads_straight_to(&destination.of(key));
            if is_free && before != Some(Sighting::Aside) {
                break;
            }
        }
        self.ledger.set(name, sighting);
        Ok(sighting)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_and_recent_files_come_first() {
        let now_ms = 1000 * 86_400_000;
        for (size, days, wave) in [(100, 10, 0), (100, 200, 1), (1 << 30, 1, 2), (5 << 20, 200, 2), (64 << 20, 200, 3)]
        {
            let mtime_ns = (now_ms - days * 86_400_000) * 1_000_000;
            let entry = Entry { size, mtime_ns, ..Entry::inline(Kind::File, "") };
            assert_eq!(wave_of(&entry, now_ms as u64), wave, "{size} bytes, {days} days old");
        }
    }
}
