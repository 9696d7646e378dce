//! One pass of a backup over its source. It decides which files to read and builds their entries.

mod disks;
mod gaps;
mod half_sent;
mod in_use;
mod omissions;
mod room;
mod versions;
mod withheld;

use std::collections::{BTreeMap, HashSet, VecDeque};
use std::io::{self, Read};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use self::gaps::{Lacking, is_scratch};
use self::half_sent::HalfSentFiles;
pub(super) use self::omissions::LastNightly;
use self::room::Room;
use self::versions::ContentSource;
use self::withheld::WithheldFile;
use super::links::Links;
use super::parent::{ParentScan, Unread, is_removed, place_of};
use super::recheck::Rechecks;
use super::related::Related;
use super::skipped::Skipped;
use super::stat::{if_unchanged, is_unmodified, stamp};
use super::{Backup, BackupStats};
use crate::archive::databases;
use crate::archive::error::{FileError, StoreError};
use crate::archive::local::{Bounded, allocated_len, is_empty_folder, is_mount_point, open};
use crate::archive::report::{Event, Reporter};
use crate::archive::secrets::{SEARCHED, Secret, Secrets};
use crate::archive::upload::{OpenStream, checkpoint};
use crate::archive::vanished::Vanished;
use crate::archive::walk::{Found, Unreadable, Walk, key_of};
use crate::local::catalog::journal::Journal;
use crate::local::choices::Choices;
use crate::os::metadata::{Stat, kind};
use crate::os::xattrs::xattrs;
use crate::os::{FileIdentity, FileMetadata, Xattrs, names, simulated};
use crate::session::write::{dedup, unfinished};
use crate::session::{
    CHECKPOINT_INTERVAL, Draft, Holes, ListedSnapshot, Preparing, Progress, Reader, SessionError, Taken, Writer,
};
use crate::vault::attributes::{Attributes, Provenance};
use crate::vault::entry::{Entry, Kind};
use crate::vault::gaps::{GapKind, Gaps};
use crate::vault::path::check_key;
use crate::vault::setup::Setup;
use crate::vault::snapshot::Snapshot;

/// Most changes queued behind a file that is still being read.
const QUEUE_LIMIT: usize = 4096;

/// Reports end of file once `stop` is set, so that the chunks read so far are kept.
struct Stoppable<R> {
    file: R,
    stop: Arc<AtomicBool>,
}

impl<R: Read> Read for Stoppable<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.stop.load(Ordering::Relaxed) { Ok(0) } else { self.file.read(buffer) }
    }
}

impl Holes for Stoppable<Bounded> {
    fn skip_zeros(&mut self, block: usize, most: usize) -> io::Result<usize> {
        if self.stop.load(Ordering::Relaxed) { Ok(0) } else { self.file.skip_zeros(block, most) }
    }
}

/// Names a file as it is now.
fn name_in(journal: &Journal, key: &[u8], metadata: &Stat) -> i64 {
    let (ctime_ns, inode) = stamp(metadata);
    let numbers = [metadata.len(), inode, metadata.mtime_ns().cast_unsigned(), ctime_ns.cast_unsigned()];
    journal.name(&[key, numbers.map(u64::to_le_bytes).as_flattened()])
}

/// A change to the snapshot's tree, in order.
enum Step {
    Done(Bytes, Option<Entry>),
    Reading(Box<Reading>),
}

struct Reading {
    found: Found,
    /// Complete except for the content.
    entry: Entry,
    old: Option<Entry>,
    source: Preparing<Stoppable<Bounded>>,
}

pub(super) struct Pass<'a> {
    backup: &'a Backup<'a>,
    reporter: &'a dyn Reporter,
    pub(super) related: Related,
    /// The parent's files are known to hold no secret.
    pub(super) is_parent_screened: bool,
    vanished: Vanished,
    pub(super) skipped: Skipped,
    missing: Unread,
    links: Links<'a>,
    /// Those of the parent.
    pub(super) earlier_gaps: Gaps,
    pub(super) last_nightly: Option<LastNightly>,
    choices: Choices,
    /// The record of the set-up, until the first folder has taken it.
    pub(super) setup: Option<Bytes>,
    lacking: Vec<Lacking>,
    withheld: Vec<WithheldFile>,
    /// The paths that were reported as left out.
    reported: u64,
    /// The keys of the logs that their database has dealt with, each with whether the draft keeps what it has there.
    logs: BTreeMap<Bytes, bool>,
    /// The time spent on files that did not hold still.
    waited: Duration,
    room: Room,
    /// Device numbers in order of first appearance.
    file_systems: Vec<u64>,
    steps: VecDeque<Step>,
    reading: usize,
    /// Bytes of the files that were opened before the room was checked.
    opened: u64,
    /// Unchanged files whose data the cluster has lost.
    lost: u64,
    /// A stream cannot be read twice, so such a pass must not be repeated.
    pub(super) has_opened_stream: bool,
    pub(super) stats: BackupStats,
    /// Has the place in a large file.
    pub(super) journal: Journal,
    half_sent: HalfSentFiles,
    pub(super) rechecks: Rechecks<'a>,
}

/// The snapshot under construction.
pub(super) struct Work {
    pub(super) draft: Draft,
    pub(super) header: Snapshot,
    pub(super) begun: Instant,
    /// The key of the incomplete snapshot that this one replaces.
    pub(super) replaces: Option<Bytes>,
}

impl<'a> Pass<'a> {
    /// Starts a pass and reports the named paths that are missing.
    pub(super) fn new(backup: &'a Backup<'a>, reporter: &'a dyn Reporter) -> Self {
        let job = Vec::from_iter([&b"backup"[..]].into_iter().chain(backup.source.paths.iter().map(|path| &path[..])));
        let mut pass = Self {
            journal: backup.session.journal(&job),
            half_sent: HalfSentFiles::default(),
            rechecks: Rechecks::of(backup),
            backup,
            reporter,
            related: Related::default(),
            is_parent_screened: false,
            vanished: Vanished::default(),
            skipped: Skipped::of(backup.session.folder().path(), &backup.source.paths),
            missing: Unread::default(),
            links: backup.source.links(),
            earlier_gaps: Gaps::default(),
            last_nightly: None,
            choices: Choices::of(backup.session.folder()),
            setup: None,
            lacking: Vec::new(),
            withheld: Vec::new(),
            reported: 0,
            logs: BTreeMap::new(),
            waited: Duration::ZERO,
            room: Room::Enough,
            file_systems: Vec::new(),
            steps: VecDeque::new(),
            reading: 0,
            opened: 0,
            lost: 0,
            has_opened_stream: false,
            stats: BackupStats::default(),
        };
        for Unreadable { path, error } in &backup.source.missing {
            pass.missing.add(path);
            pass.cannot_list(path, io::Error::new(error.kind(), error.to_string()), true);
        }
        pass
    }

    /// Reads the source into the draft. `reader` reads the parent snapshot.
    pub(super) async fn run(
        &mut self,
        writer: &mut Writer,
        work: &mut Work,
        reader: &Reader,
    ) -> Result<(), StoreError> {
        if let Some(open) = self.backup.source.stream {
            return self.store_stream(open, writer, work, reader).await;
        }
        self.keep_unmounted_roots(reader).await?;
        Ok(self.store(writer, work, reader).await?)
    }

    /// Whether an entry can stay. One that lacks attributes is rebuilt, so that every run warns about it.
    fn is_same(&self, old: &Entry, found: &Found) -> bool {
        !self.backup.options.reread
            && if_unchanged(old, found).is_some_and(|had| !had.lacks_xattrs && had.above == found.above)
    }

    /// An entry in the parent or a related snapshot that already has the file's content.
    async fn known(&mut self, old: Option<&Entry>, found: &Found) -> Option<Entry> {
        match old {
            _ if self.backup.options.reread => None,
            Some(old) if if_unchanged(old, found).is_some() => Some(old.clone()),
            _ => self.related.entry(found).await,
        }
    }

    fn report_walk(&self, walk: &Walk<'_>) {
        walk.stores.iter().for_each(|store| self.reporter.report(Event::NodeStore(store)));
        self.reporter.report(Event::Patterns(self.backup.source.filter.patterns.warnings()));
    }

    /// A named folder that has become empty is probably an unmounted disk. Keeps the parent's files in it.
    async fn keep_unmounted_roots(&mut self, reader: &Reader) -> Result<(), SessionError> {
        for root in &self.backup.source.roots {
            let Ok(mut listing) = reader.list(names::stored(root)) else { continue };
            let key = key_of(root, true);
            let is_in_parent = reader.get(&key).await?.is_some();
            if !is_in_parent {
                self.keep_removed_mount_points(&key).await;
            }
            if !is_empty_folder(root) || !self.backup.source.awaits_disk(root) {
                continue;
            }
            if listing.next().await?.is_some() || self.related.had_files(&key, is_in_parent, false).await {
                self.missing.add(root);
                self.lacks_disk(root);
            }
        }
        Ok(())
    }

    /// A desktop removes a mount point together with its disk. If no parent knows the folder, a related snapshot may.
    async fn keep_removed_mount_points(&mut self, folder: &[u8]) {
        for key in self.related.mount_points(folder).await {
            let place = place_of(&key);
            let source = self.backup.source;
            if is_removed(&place)
                && source.awaits_disk(&place)
                && !source.filter.patterns.matches_with_parents(&key)
                && !self.missing.has(&key)
            {
                self.missing.add(&place);
                self.lacks_disk(&place);
            }
        }
    }

    /// Reports the absent disks that the scan of the parent has met.
    fn report_disks(&mut self, parent: &mut ParentScan<'_>) {
        parent.absent.drain(..).for_each(|place| self.lacks_disk(&place));
    }

    /// The secrets that a file must not hold. A file that the user has named may hold any.
    fn secrets(&self, found: &Found) -> Option<Secrets> {
        let is_searched = found.metadata.is_file() && SEARCHED.contains(&found.metadata.len()) && !found.named;
        is_searched.then(|| Secrets::of(self.backup.session))
    }

    /// Searches a file that is not going to be read, unless it `is_same` as in a parent that was searched.
    fn find_secret(&self, found: &Found, is_same: bool) -> Option<Secret> {
        if is_same && self.is_parent_screened {
            return None;
        }
        let secrets = self.secrets(found)?;
        open(found.place()).ok()?.secret(secrets)
    }

    /// Counts what would be stored.
    pub(super) async fn dry_run(&mut self, reader: &Reader) -> Result<(), SessionError> {
        self.keep_unmounted_roots(reader).await?;
        let mut parent = ParentScan::new(reader, self.backup.source, self.missing.clone()).await?;
        let mut walk = self.backup.source.walk();
        for found in &mut walk {
            match found {
                Ok(found) => {
                    let bytes = found.size();
                    let (old, gone) = parent.until(Some(&found.key.clone().into())).await?;
                    self.stats.gone += gone.len() as u64;
                    if parent.lacks_disk(&found, old.as_ref()).await?
                        || found.metadata.is_placeholder()
                        || (found.is_tagged && self.keeps_tagged_folder(&mut parent, &found).await?)
                    {
                        continue;
                    }
                    let is_same = old.as_ref().is_some_and(|old| self.is_same(old, &found));
                    if let Some(secret) = self.find_secret(&found, is_same) {
                        self.report_withheld(&WithheldFile { found, secret }, reader).await?;
                        continue;
                    }
                    let same = self.known(old.as_ref(), &found).await.is_some();
                    let to_read = if same { 0 } else { bytes };
                    self.count(old.is_some(), same, to_read);
                    self.stats.allocated += to_read.min(allocated_len(&found.metadata));
                    Progress::add(&self.backup.progress.bytes_read, bytes);
                }
                Err(unreadable) => {
                    parent.unread.add(&unreadable.path);
                    self.cannot_list(&unreadable.path, unreadable.error, false);
                    self.lacking.clear();
                }
            }
        }
        self.stats.gone += parent.until(None).await?.1.len() as u64;
        self.report_disks(&mut parent);
        self.report_walk(&walk);
        self.stats.gaps = Gaps::default();
        Ok(())
    }

    fn count(&mut self, was_there: bool, same: bool, bytes: u64) {
        let counter = match (was_there, same) {
            (_, true) => &mut self.stats.unchanged,
            (true, false) => &mut self.stats.changed,
            (false, false) => &mut self.stats.new,
        };
        *counter += 1;
        self.stats.bytes += bytes;
    }

    pub(super) fn stopped(&self) -> bool {
        self.backup.stop.load(Ordering::Relaxed)
    }

    async fn store(&mut self, writer: &mut Writer, work: &mut Work, reader: &Reader) -> Result<(), SessionError> {
        let mut parent = ParentScan::new(reader, self.backup.source, self.missing.clone()).await?;
        let mut walk = self.backup.source.walk();
        self.half_sent = HalfSentFiles::of(reader).await?;
        self.room = Room::of(self.backup.session).await;
        let named: HashSet<&PathBuf> = self.backup.source.roots.iter().collect();
        for found in &mut walk {
            if self.stopped() {
                break;
            }
            match found {
                Ok(found) => self.found(writer, work, &mut parent, found).await?,
                Err(unreadable) => {
                    parent.unread.add(&unreadable.path);
                    self.cannot_list(&unreadable.path, unreadable.error, named.contains(&unreadable.path));
                }
            }
            self.report_disks(&mut parent);
            self.drain(writer, work, self.backup.options.read_concurrency).await?;
            self.stand_in(writer, work, reader).await?;
            self.checkpoint(writer, work).await?;
        }
        if !self.stopped() {
            self.gone(parent.until(None).await?.1);
            self.report_disks(&mut parent);
            self.report_walk(&walk);
            self.note_omissions(&walk);
            self.add_gaps_of_erased_names();
        }
        self.drain(writer, work, 0).await?;
        self.add_gaps_of(&walk);
        self.stand_in(writer, work, reader).await
    }

    fn gone(&mut self, mut keys: Vec<Bytes>) {
        keys.retain(|key| self.logs.get(key) != Some(&true));
        self.stats.gone += keys.len() as u64;
        self.steps.extend(keys.into_iter().map(|key| Step::Done(key, None)));
    }

    /// Advances the parent to a path, and returns its entry there. `None` means that the path is dealt with.
    async fn reach(
        &mut self,
        parent: &mut ParentScan<'_>,
        found: &mut Found,
    ) -> Result<Option<Option<Entry>>, SessionError> {
        let key = Bytes::from(found.key.clone());
        if let Err(error) = check_key(&key) {
            if self.gap(GapKind::Unreadable, &found.path, found.size(), false) {
                self.leave_out(&found.path, FileError::Session(error.into()));
            }
            return Ok(None);
        }
        let (old, gone) = parent.until(Some(&key)).await?;
        self.gone(gone);
        while self.logs.first_entry().filter(|log| *log.key() < key).map(|log| log.remove()).is_some() {}
        if found.metadata.is_dir()
            && !found.mounted
            && self.related.had_files(&key, old.is_some(), true).await
            && !is_mount_point(&found.path)
        {
            parent.await_disk(found.path.clone());
        }
        if parent.lacks_disk(found, old.as_ref()).await?
            || (found.metadata.is_dir() && !Box::pin(self.admits_disk(parent, found, old.as_ref())).await?)
            || (found.is_tagged && Box::pin(self.keeps_tagged_folder(parent, found)).await?)
        {
            return Ok(None);
        }
        if old.as_ref().is_some_and(|old| parent.has_newer_than_clone(found, old)) {
            // A database must fit the logs beside it, so both of its versions are kept.
            if !databases::has_header(found.place()) {
                return Ok(None);
            }
            found.provenance.altered_ns = Some(found.metadata.mtime_ns());
        }
        if found.metadata.is_placeholder() {
            self.is_in_cloud(found, old.as_ref());
            return Ok(None);
        }
        if found.metadata.is_file() && self.logs.contains_key(&key) {
            self.gone(Vec::from_iter(old.map(|_| key)));
            return Ok(None);
        }
        if found.metadata.is_symlink()
            && self.links.target_outside(&found.path, found.place(), &self.earlier_gaps).is_some()
        {
            self.gap(GapKind::Link, &found.path, 0, false);
        }
        Ok(Some(old))
    }

    async fn found(
        &mut self,
        writer: &mut Writer,
        work: &mut Work,
        parent: &mut ParentScan<'_>,
        mut found: Found,
    ) -> Result<(), SessionError> {
        let Some(old) = self.reach(parent, &mut found).await? else { return Ok(()) };
        let key = Bytes::from(found.key.clone());
        let setup = self.setup.take_if(|_| found.metadata.is_dir());
        let is_described = |old| setup.is_none() || Setup::record_in(old) == setup.as_ref();
        let content = self.examine(writer, parent.reader, &mut found, old.as_ref()).await;
        let is_unchanged = old.as_ref().is_some_and(|old| self.is_same(old, &found));
        let mut is_same = is_unchanged
            && old.as_ref().is_some_and(|old| is_described(old) && Provenance::of(old) == found.provenance);
        let mut known = if is_same { None } else { self.known(old.as_ref(), &found).await };
        match content {
            ContentSource::Undecided => {}
            ContentSource::Stored(entry) => known = Some(entry),
            ContentSource::Disk => (is_same, known) = (false, None),
            ContentSource::SoundVersion => return Ok(()),
        }
        if let Some(stored) = if is_same { &old } else { &known }
            && dedup::has_lost(writer, stored).await
        {
            self.lost += 1;
            self.reporter.report(Event::Lost { path: &found.path, nth: self.lost });
            (is_same, known) = (false, None);
        }
        let is_to_read = !is_same && known.is_none() && found.metadata.is_file();
        if databases::may_be_one(found.size())
            && Box::pin(self.database((writer, work, parent.reader), (&found, old.as_ref()), !is_to_read)).await?
        {
            return Ok(());
        }
        if !is_to_read && let Some(secret) = self.find_secret(&found, is_same) {
            self.withheld.push(WithheldFile { found, secret });
            return Ok(());
        }
        if is_same {
            self.count(true, true, 0);
            Progress::add(&self.backup.progress.bytes_read, found.size());
            return Ok(());
        }
        if is_to_read && !self.fits(&found, writer, parent.reader).await? {
            self.lacks_room(&found);
            return Ok(());
        }
        let file = match is_to_read.then(|| open(found.place())).transpose() {
            // There is nothing to read in an empty file, such as another program's lock.
            Err(error) if found.size() == 0 && error.kind() == io::ErrorKind::PermissionDenied => Ok(None),
            file => file,
        };
        match file.and_then(|file| Ok((self.entry(&found)?, file))) {
            Ok((entry, Some(file))) => {
                let source = self.prepare(writer, file, &found);
                self.steps.push_back(Step::Reading(Box::new(Reading { found, entry, old, source })));
                self.reading += 1;
            }
            Ok((mut entry, None)) => {
                self.count(old.is_some(), known.is_some() || (is_unchanged && setup.is_some()), 0);
                if let Some(known) = known.filter(|known| known.kind == Kind::File) {
                    Progress::add(&self.backup.progress.bytes_read, known.size);
                    (entry.size, entry.content) = (known.size, known.content);
                }
                setup.into_iter().for_each(|record| Setup::give(record, &mut entry));
                self.steps.push_back(Step::Done(key, Some(entry)));
            }
            Err(error) if self.vanished.has(&found.path, found.origin, &error) => {
                self.gone(Vec::from_iter(old.map(|_| key)))
            }
            Err(error) => self.cannot_read(&found, error, old.as_ref()),
        }
        Ok(())
    }

    fn prepare(&self, writer: &Writer, file: Bounded, found: &Found) -> Preparing<Stoppable<Bounded>> {
        writer.prepare_sparse(Stoppable { file: file.screened(self.secrets(found)), stop: self.backup.stop.clone() })
    }

    /// Builds an entry, still without a regular file's content.
    fn entry(&mut self, found: &Found) -> io::Result<Entry> {
        let metadata = &found.metadata;
        let kind = kind(metadata);
        let mut entry = match kind {
            Kind::Symlink => Entry::symlink(names::slashed(&found.place().read_link()?).into_owned()),
            kind => Entry::inline(kind, Bytes::new()),
        };
        if found.above && simulated::is_on() {
            // These folders belong to the real machine.
            Attributes { above: true, ..Attributes::default() }.give(&mut entry);
            return Ok(entry);
        }
        entry.mode = metadata.mode() & 0o7777;
        entry.mtime_ns = metadata.mtime_ns();
        let linked = (metadata.nlink() > 1 && !metadata.is_dir()).then(|| self.file_system(metadata.dev()));
        let (xattrs, lacking) = match xattrs(found.place(), &self.backup.source.filter.excludes.xattrs) {
            Ok(Xattrs { kept, lacking }) => {
                let mut lacking = lacking.into_iter();
                (kept, lacking.next().map(|(name, why)| FileError::XattrsDropped(name, lacking.len(), why)))
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Err(error),
            // A dead mount that the walk has not entered.
            Err(error) if error.kind() == io::ErrorKind::NotConnected && found.mounted => (Vec::new(), None),
            Err(error) => (Vec::new(), Some(FileError::XattrsUnreadable(error))),
        };
        // The folders above the named paths were not asked for, so they get no warning.
        let lacking = lacking.filter(|_| !found.above);
        let lacks_xattrs = lacking.is_some();
        if let Some(reason) = lacking.filter(|_| self.gap(GapKind::Attributes, &found.path, 0, false)) {
            self.leave_out(&found.path, reason);
        }
        let (ctime_ns, inode) = stamp(metadata);
        let attributes = Attributes {
            owner: metadata.owner().filter(|_| !simulated::is_on()),
            ctime_ns,
            inode,
            linked,
            device: match kind {
                Kind::CharDevice | Kind::BlockDevice => metadata.rdev(),
                _ => found.mounted.into(),
            },
            xattrs,
            sparse: metadata.is_file() && allocated_len(metadata) < metadata.len(),
            lacks_xattrs,
            above: found.above,
            atime_ns: None,
        };
        // Every drive is a hidden system folder, which a restored one must not be.
        if let Some(flags) = metadata.flags().filter(|_| found.path.parent().is_some()) {
            Attributes::give_flags(&mut entry, flags);
        }
        found.provenance.give(&mut entry);
        attributes.give(&mut entry);
        Ok(entry)
    }

    /// An entry with only the mode and the time of a regular file.
    fn bare_entry(Found { metadata, .. }: &Found) -> Entry {
        Entry {
            mode: metadata.mode() & 0o7777,
            mtime_ns: metadata.mtime_ns(),
            ..Entry::inline(Kind::File, Bytes::new())
        }
    }

    /// Numbers the file systems within this backup, because device numbers may change at reboot.
    fn file_system(&mut self, device: u64) -> u64 {
        let known = self.file_systems.iter().position(|known| *known == device);
        let index = known.unwrap_or_else(|| {
            self.file_systems.push(device);
            self.file_systems.len() - 1
        });
        index as u64 + 1
    }

    /// Moves finished steps into the draft, in order, until at most `reading` files are being read.
    async fn drain(&mut self, writer: &mut Writer, work: &mut Work, reading: usize) -> Result<(), SessionError> {
        while self.reading > reading
            || self.steps.len() > QUEUE_LIMIT
            || matches!(self.steps.front(), Some(Step::Done(..)))
        {
            match self.steps.pop_front() {
                None => break,
                Some(Step::Done(key, entry)) => writer.draw(&mut work.draft, key, entry).await?,
                Some(Step::Reading(file)) => {
                    self.reading -= 1;
                    self.take(writer, work, *file).await?;
                    self.checkpoint(writer, work).await?;
                }
            }
        }
        Ok(())
    }

    async fn take(&mut self, writer: &mut Writer, work: &mut Work, file: Reading) -> Result<(), SessionError> {
        let Reading { found, entry, old, source } = file;
        let Some(content) = self.content(writer, work, (&found, old.as_ref()), source).await? else { return Ok(()) };
        if !is_unmodified(found.place(), &found.metadata) && !is_scratch(&found.key) {
            return Box::pin(self.read_again((writer, work), (found, old), (entry, content))).await;
        }
        self.draw_file(writer, work, (found.key.into(), old.is_some()), entry, content).await
    }

    async fn draw_file(
        &mut self,
        writer: &mut Writer,
        work: &mut Work,
        (key, was_there): (Bytes, bool),
        entry: Entry,
        content: Taken,
    ) -> Result<(), SessionError> {
        self.count(was_there, false, content.size());
        Progress::add(&self.backup.progress.files, 1);
        self.half_sent.remove(writer, &mut work.draft, &key).await?;
        writer.draw_file(&mut work.draft, key, entry, content).await
    }

    /// Uploads a file. `None` means that it gets no new entry, and that the reason is dealt with.
    async fn content(
        &mut self,
        writer: &mut Writer,
        work: &mut Work,
        (found, old): (&Found, Option<&Entry>),
        source: Preparing<Stoppable<Bounded>>,
    ) -> Result<Option<Taken>, SessionError> {
        match self.upload(writer, work, found, source, old).await {
            Ok(content) if self.stopped() && content.size() != found.metadata.len() => {
                self.half_sent.keep(writer, &mut work.draft, found, content).await?;
            }
            Ok(content) => return Ok(Some(content)),
            Err(SessionError::OverQuota(_)) => {
                self.room = Room::used_up(self.backup.session);
                self.lacks_room(found);
            }
            Err(SessionError::Source(error)) => match Secret::behind(&error) {
                None => self.cannot_read(found, error, old),
                Some(secret) => self.withheld.push(WithheldFile { found: found.clone(), secret }),
            },
            Err(error) => return Err(error),
        }
        Ok(None)
    }

    /// Uploads a file's chunks, with checkpoints on the way. It goes on where an earlier run has made its last.
    async fn upload(
        &mut self,
        writer: &mut Writer,
        work: &mut Work,
        found: &Found,
        source: Preparing<Stoppable<Bounded>>,
        old: Option<&Entry>,
    ) -> Result<Taken, SessionError> {
        let name = name_in(&self.journal, &found.key, &found.metadata);
        let progress = &*self.backup.progress;
        let mut file = unfinished::begin_file(writer, source, old, progress).await?;
        if !self.backup.options.reread {
            unfinished::resume_file(
                writer,
                &mut file,
                (&self.journal, name),
                |it, offset| it.file.seek_to(offset),
                progress,
            )
            .await?;
        }
        loop {
            if let Some(taken) = unfinished::go_on(writer, &mut file, progress).await? {
                return Ok(taken);
            }
            let start = file.so_far();
            self.half_sent.keep(writer, &mut work.draft, found, start).await?;
            self.checkpoint(writer, work).await?;
            file.chunks.save(&self.journal, name);
        }
    }

    async fn store_stream(
        &mut self,
        open: OpenStream<'_>,
        writer: &mut Writer,
        work: &mut Work,
        reader: &Reader,
    ) -> Result<(), StoreError> {
        let key = work.header.paths.first().cloned().unwrap_or_default();
        let old = reader.get(&key).await?;
        self.has_opened_stream = true;
        let source =
            writer.prepare(Stoppable { file: open().map_err(StoreError::Stream)?, stop: self.backup.stop.clone() });
        let (mut entry, _) = writer.take(source, old.as_ref(), &self.backup.progress).await?;
        if self.stopped() {
            return Ok(());
        }
        (entry.mode, entry.mtime_ns) = (0o600, work.header.time_ms as i64 * 1_000_000);
        self.count(old.is_some(), false, entry.size);
        Ok(writer.draw(&mut work.draft, key, Some(entry)).await?)
    }

    pub(super) async fn keep(
        &mut self,
        writer: &mut Writer,
        work: &mut Work,
        complete: bool,
    ) -> Result<ListedSnapshot, SessionError> {
        if complete {
            self.add_unrecovered();
            self.half_sent.clear(writer, &mut work.draft).await?;
        }
        let header = Snapshot {
            complete,
            left_out: self.stats.gaps.open().map(|gap| gap.count).sum(),
            new_bytes: self.backup.progress.bytes_new.load(Ordering::Relaxed),
            took_ms: work.begun.elapsed().as_millis() as u64,
            ..work.header.clone()
        };
        if complete {
            writer.draw_gaps(&mut work.draft, &self.stats.gaps, header.time_ms).await?;
        }
        let kept = writer.keep(&mut work.draft, header, work.replaces.take()).await?;
        work.replaces = Some(kept.key.clone());
        Ok(kept)
    }

    /// Commits an incomplete snapshot if a checkpoint is due.
    async fn checkpoint(&mut self, writer: &mut Writer, work: &mut Work) -> Result<(), SessionError> {
        if !writer.is_checkpoint_due(CHECKPOINT_INTERVAL) {
            return Ok(());
        }
        self.keep(writer, work, false).await?;
        checkpoint(writer, &self.backup.progress, self.reporter).await
    }
}
