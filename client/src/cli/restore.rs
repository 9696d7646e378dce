//! `potluck restore`: files of a snapshot onto this machine, with all that was kept of them. `get` makes its files here too.
//!
//! A file is written beside its place under another name and renamed when it is whole. Nothing is ever written through a
//! link that lies below the target: links are made last, and folders on the way are looked at.

mod done;
mod dress;

use std::collections::{HashMap, HashSet, VecDeque};
use std::ffi::OsString;
use std::fs;
use std::io::{self, Seek, SeekFrom, Write};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow};
use bytes::Bytes;
use clap::Args;
use rustix::fs::{CWD, FileType, Mode};

use self::done::Done;
use super::beside::{self, Beside};
use super::chosen::Chosen;
use super::context::Context;
use super::human;
use super::input::Bounded;
use super::meter::Meter;
use super::options::Options;
use super::patterns::{Patterns, Written};
use super::receive::{find, size_of};
use super::snapshots::pick;
use super::unlisted::Unlisted;
use crate::session::{FileReader, FileStream, Reader, SessionError};
use crate::vault::attributes::Attributes;
use crate::vault::entry::{Entry, Kind, TARGET_LIMIT};
use crate::vault::path;

/// Most files left out that are named one by one.
const NAMED: u64 = 20;

/// Files up to this many bytes are fetched in one stream, and how many bytes and files may be waiting for theirs.
const SMALL: u64 = 16 << 20;
const WAITING: (u64, usize) = (64 << 20, 4096);

/// How long it waits while too few nodes can be reached, as a home's router starts anew. After that, what can be read is restored.
const OUTAGE: Duration = Duration::from_secs(120);

/// Zeros that make a hole worth while, in bytes.
const HOLE: usize = 4096;

/// Options of `restore`.
#[derive(Debug, Args)]
#[command(
    after_help = "Files get the paths that they had, below the target: '--target /' puts them back in their places. What is there with \
the same bytes is left as it is, so that an interrupted restore goes on where it was. What differs is replaced, unless you say --keep; files that \
the snapshot does not have are not touched.\nWhere the network is gone, it is waited for: up to two minutes, then what cannot be read is left out.\n\
--host, --tag and --path choose the snapshot that 'latest' means."
)]
pub(super) struct RestoreSnapshot {
    /// Snapshot, by the first digits of its id or as 'latest'
    #[arg(value_name = "ID", default_value = "latest")]
    snapshot: String,
    /// Only these files and folders, by their paths in the snapshot
    #[arg(value_name = "PATH")]
    paths: Vec<OsString>,
    /// Folder of this machine to restore into
    #[arg(long, short, value_name = "DIR")]
    target: PathBuf,
    /// Only what fits a pattern as in .gitignore files; may be repeated
    #[arg(long, short, value_name = "PATTERN")]
    include: Vec<String>,
    /// Leave out what fits a pattern; may be repeated
    #[arg(long, short, value_name = "PATTERN", conflicts_with = "include")]
    exclude: Vec<String>,
    /// Leave what is there alone, also where it differs
    #[arg(long)]
    keep: bool,
    /// Read every restored file again and compare it with what was backed up
    #[arg(long)]
    verify: bool,
    /// Only say what would be written, and what it would replace
    #[arg(long, short = 'n', conflicts_with = "verify")]
    dry_run: bool,
    #[command(flatten)]
    chosen: Chosen,
    #[command(flatten)]
    pub(super) options: Options,
}

pub(super) async fn restore(context: &Context<'_>, wish: RestoreSnapshot) -> anyhow::Result<u8> {
    let patterns = |patterns: &[String]| Patterns::new(Written::arguments(patterns), &[], false);
    let (include, exclude) = (patterns(&wish.include)?, patterns(&wish.exclude)?);
    let wanted = |key: &[u8], is_dir: bool| {
        // A folder is made once something in it is wanted.
        (include.is_empty() || (!is_dir && include.fit_with_parents(key))) && !exclude.fit_with_parents(key)
    };
    let session = context.open().await?;
    let state = context.state(&session, false).await?;
    let kept = wish.chosen.among(&context.snapshots(&session, &state).await?)?;
    let state = state.at(&pick(context, &session, &kept, &wish.snapshot)?.snapshot);
    let reader = session.reader(&state);
    let root = [OsString::new()];
    let paths = if wish.paths.is_empty() { &root[..] } else { &wish.paths };
    let mut found = Vec::new();
    for path in paths {
        found.push(find(&reader, path).await?);
    }
    let mut total = 0;
    if context.screen.measures() {
        for (key, entry) in &found {
            total += size_of(&reader, key, entry).await?;
        }
    }
    let meter = Meter::bytes(context.screen, "fetching", total);
    let begun = Instant::now();
    session.outlast(OUTAGE);
    let how = How { whole: true, verify: wish.verify, keep: wish.keep, dry_run: wish.dry_run };
    let mut restore = Restore::new(&reader, context, &meter, how);
    if !wish.dry_run {
        fs::create_dir_all(&wish.target).with_context(|| format!("cannot make {}", wish.target.display()))?;
    }
    let restored = async {
        for (key, entry) in found {
            let relative = PathBuf::from(OsString::from_vec(key.strip_suffix(b"/").unwrap_or(&key).to_vec()));
            let (place, is_dir) = (wish.target.join(&relative), entry.kind == Kind::Dir);
            // A snapshot that was restored there before may have left a link on the way.
            restore.make_above(&wish.target, &relative).map_err(|failed| failed.at(&key))?;
            if is_dir {
                restore.make_folder(&wish.target, &relative).map_err(|failed| failed.at(&key))?;
                restore.folder(&key, &entry, &place, wanted).await?;
            } else {
                restore.one(&key, entry, &place).await?;
            }
        }
        anyhow::Ok(())
    }
    .await;
    let done = restore.done;
    drop(meter);
    done.unless_cut(restored, context.screen)?;
    if context.screen.json {
        context.screen.object(&serde_json::json!({
            "files": done.files,
            "bytes": done.bytes,
            "as_they_were": done.same,
            "replaced": done.replaced,
            "kept": done.kept,
            "left_out": done.left_out,
            "seconds": begun.elapsed().as_secs_f64(),
            "target": wish.target.to_string_lossy(),
        }))?;
    } else {
        let files = human::count(done.files, "file");
        let asides = done.asides();
        context.screen.remark(match wish.dry_run {
            true => format!("would restore {files}{asides}, {}; nothing was written", human::size(done.bytes)),
            false => {
                let pace = human::pace(done.bytes, begun.elapsed());
                format!("restored {files}{asides}, {} in {pace}", human::size(done.bytes))
            }
        })?;
    }
    if done.left_out > 0 {
        context.screen.warn(format!("{} left out", human::count(done.left_out, "file")));
    }
    session.close().await;
    Ok(if done.left_out > 0 { 3 } else { 0 })
}

/// How files are made.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct How {
    /// With owners, extended attributes, holes and further names, and whatever is no plain file.
    pub(super) whole: bool,
    /// Each is read again.
    pub(super) verify: bool,
    /// What is there with other bytes is left alone too.
    pub(super) keep: bool,
    /// Nothing is made: what is replaced is named.
    pub(super) dry_run: bool,
}

/// Why one thing was not restored.
enum Failed {
    /// It is left out, the others go on.
    LeftOut(anyhow::Error),
    /// So with this path of this machine.
    Here(PathBuf, io::Error),
    /// Nothing goes on.
    All(anyhow::Error),
}

/// The system did not do what was asked for at a path of this machine.
fn at(path: &Path) -> impl FnOnce(io::Error) -> Failed + '_ {
    move |error| {
        // A full disk is full for the others too.
        let full = matches!(
            error.kind(),
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded | io::ErrorKind::ReadOnlyFilesystem
        );
        if full {
            let what = format!("cannot write {}", path.display());
            Failed::All(anyhow::Error::new(error).context(what))
        } else {
            Failed::Here(path.into(), error)
        }
    }
}

impl Failed {
    /// What to say where it ends the command.
    fn at(self, key: &[u8]) -> anyhow::Error {
        match self {
            Self::LeftOut(why) => why.context(human::name(key)),
            Self::Here(path, error) => anyhow::Error::new(error).context(format!("cannot write {}", path.display())),
            Self::All(error) => error,
        }
    }
}

impl From<SessionError> for Failed {
    fn from(error: SessionError) -> Self {
        match error {
            // Other files may lie in other stripes.
            SessionError::Read(_) | SessionError::Vault(_) => Failed::LeftOut(error.into()),
            other => Failed::All(other.into()),
        }
    }
}

/// A small file that waits for its bytes.
struct Small {
    key: Bytes,
    place: PathBuf,
    entry: Entry,
}

/// A file that is being written, for this place.
struct Half<'a> {
    beside: Beside,
    sparse: bool,
    place: &'a Path,
}

impl<'a> Half<'a> {
    fn new(sparse: bool, place: &'a Path) -> Result<Self, Failed> {
        Ok(Self { beside: Beside::new(place).map_err(at(place))?, sparse, place })
    }

    fn write(&mut self, bytes: &[u8]) -> Result<(), Failed> {
        let mut file = &self.beside.file;
        let written = if self.sparse { write_with_holes(file, bytes) } else { file.write_all(bytes) };
        written.map_err(at(self.place))
    }
}

/// Makes files on this machine.
pub(super) struct Restore<'a> {
    reader: &'a Reader,
    context: &'a Context<'a>,
    meter: &'a Meter,
    how: How,
    pub(super) done: Done,
    /// The folder last made or looked at: no link is on the way to it.
    safe: PathBuf,
    /// Folders that were made, and have not yet what was kept of them.
    made: HashSet<PathBuf>,
    /// The last file that was in the place of a folder.
    in_the_way: PathBuf,
    /// Files, links and the like with several names: the first that was made, and its entry.
    linked: HashMap<(u64, u64), (PathBuf, Entry)>,
    /// In the order of their bytes in the stream.
    small: VecDeque<Small>,
    small_bytes: u64,
    stream: Option<FileStream>,
    /// Parts of the list of files that could not be read.
    lacking: Unlisted,
}

impl<'a> Restore<'a> {
    pub(super) fn new(reader: &'a Reader, context: &'a Context<'a>, meter: &'a Meter, how: How) -> Self {
        Self {
            reader,
            context,
            meter,
            how,
            done: Done::default(),
            safe: PathBuf::new(),
            made: HashSet::new(),
            in_the_way: PathBuf::new(),
            linked: HashMap::new(),
            small: VecDeque::new(),
            small_bytes: 0,
            stream: None,
            lacking: Unlisted::default(),
        }
    }

    /// One file or link; what goes wrong ends the command.
    pub(super) async fn one(&mut self, key: &Bytes, entry: Entry, place: &Path) -> anyhow::Result<()> {
        self.make(entry, place).await.map_err(|failed| failed.at(key))
    }

    /// A folder with what is `wanted` in it, by key and whether that is a folder.
    pub(super) async fn folder(
        &mut self,
        key: &Bytes,
        entry: &Entry,
        place: &Path,
        wanted: impl Fn(&[u8], bool) -> bool,
    ) -> anyhow::Result<()> {
        if !self.how.dry_run {
            fs::create_dir_all(place).with_context(|| format!("cannot make the folder {}", place.display()))?;
        }
        let mut scan = self.reader.scan(key.clone());
        // Links are made last, and folders get their times when nothing more is made in them.
        let (mut links, mut folders) = (Vec::new(), vec![(PathBuf::new(), entry.clone(), wanted(key, true))]);
        while let Some((found, entry)) = self.lacking.entry(&mut scan).await? {
            let relative = found.get(key.len()..).unwrap_or_default();
            let is_dir = entry.kind == Kind::Dir;
            if relative.is_empty() {
                continue;
            }
            let Some(relative) = safe_path(relative) else {
                self.note(&found, Err(Failed::LeftOut(anyhow!("this path would lead out of the target"))))?;
                continue;
            };
            let is_wanted = wanted(&found, is_dir);
            if is_dir {
                folders.push((relative.clone(), entry.clone(), is_wanted));
            }
            if !is_wanted {
                continue;
            }
            let made = match entry.kind {
                Kind::Dir => self.make_folder(place, &relative),
                Kind::Symlink => {
                    links.push((found.clone(), relative, entry));
                    Ok(())
                }
                _ if self.is_small(&entry, &place.join(&relative)) => {
                    let made = self.make_folder(place, relative.parent().unwrap_or(Path::new("")));
                    if made.is_ok() {
                        self.add_small(Small { key: found.clone(), place: place.join(relative), entry });
                    }
                    made
                }
                _ => {
                    // What was fetched ahead for them would be in memory beside what comes for this one.
                    self.write_small((0, 0)).await?;
                    self.below(place, &relative, entry).await
                }
            };
            self.note(&found, made)?;
            self.write_small(WAITING).await?;
        }
        self.write_small((0, 0)).await?;
        let lacking = std::mem::take(&mut self.lacking);
        self.done.left_out += lacking.files;
        self.meter.aside(|| lacking.tell(self.context.screen));
        for (found, relative, entry) in links {
            let made = self.below(place, &relative, entry).await;
            self.note(&found, made)?;
        }
        if self.how.dry_run {
            return Ok(());
        }
        // What was left out has no folder, perhaps, or a link in its place that leads out of the target.
        for (relative, entry, is_wanted) in folders.iter().rev().filter(|(folder, ..)| is_folder_below(place, folder)) {
            let folder = &place.join(relative);
            beside::clear(folder);
            // One that was there and is only on the way to what is wanted stays as it is.
            if !self.made.remove(folder) && !is_wanted {
                continue;
            }
            // Their times are a nicety.
            if let Err(error) = self.dress(folder, entry) {
                tracing::debug!(folder = %folder.display(), %error, "the folder's time or permissions were not restored");
            }
        }
        Ok(())
    }

    fn note(&mut self, key: &Bytes, made: Result<(), Failed>) -> anyhow::Result<()> {
        let why = match made {
            Ok(()) => return Ok(()),
            Err(Failed::All(error)) => return Err(error.context(format!("while fetching {}", human::name(key)))),
            Err(Failed::LeftOut(why)) => format!("{why:#}"),
            Err(Failed::Here(path, error)) => format!("cannot write {}: {error}", path.display()),
        };
        self.done.left_out += 1;
        if self.done.left_out <= NAMED {
            self.meter.aside(|| self.context.screen.warn(format!("left out: {}: {why}", human::name(key))));
        }
        Ok(())
    }

    /// Makes the folders that lead to what is asked for; they are as any other.
    fn make_above(&mut self, place: &Path, relative: &Path) -> Result<(), Failed> {
        let whole = std::mem::replace(&mut self.how.whole, false);
        let made = self.make_folder(place, relative.parent().unwrap_or(Path::new("")));
        self.how.whole = whole;
        made
    }

    /// Makes the folders of `relative` below `place`, also in the place of a file, and refuses if one of them is a link.
    fn make_folder(&mut self, place: &Path, relative: &Path) -> Result<(), Failed> {
        let whole = place.join(relative);
        if whole == self.safe {
            return Ok(());
        }
        let mut folder = place.to_path_buf();
        for part in relative {
            folder.push(part);
            match fs::symlink_metadata(&folder) {
                Ok(there) if there.is_dir() => continue,
                Ok(there) if there.is_symlink() => {
                    let what =
                        "is a link, and nothing is written through links: remove it, or restore to another place";
                    return Err(Failed::LeftOut(anyhow!("{} {what}", folder.display())));
                }
                Ok(_) if self.how.keep => {
                    return Err(Failed::LeftOut(anyhow!("{} is a file, and kept", folder.display())));
                }
                // Of a dry run it is still there when the next comes.
                Ok(_) if self.how.dry_run && self.in_the_way == folder => {}
                Ok(_) => {
                    self.replaces(&folder)?;
                    if !self.how.dry_run {
                        fs::remove_file(&folder).map_err(at(&folder))?;
                    }
                    self.in_the_way.clone_from(&folder);
                }
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(at(&folder)(error)),
            }
            if self.how.dry_run {
                break;
            }
            // Nobody else looks in before it has the mode that it is to have.
            let mode = if self.how.whole { 0o700 } else { 0o777 };
            fs::DirBuilder::new().mode(mode).create(&folder).map_err(at(&folder))?;
            self.made.insert(folder.clone());
        }
        self.safe = whole;
        Ok(())
    }

    /// Counts something that another takes the place of; of a dry run it is said.
    fn replaces(&mut self, place: &Path) -> Result<(), Failed> {
        self.done.replaced += 1;
        if self.how.dry_run {
            let what = format!("would replace {}", place.display());
            self.meter.aside(|| self.context.screen.remark(what)).map_err(at(place))?;
        }
        Ok(())
    }

    /// Whether a file may come with others: nothing but its bytes is wanted, and there is nothing at its place that may have them.
    fn is_small(&self, entry: &Entry, place: &Path) -> bool {
        let is_linked = || self.attributes(entry).is_ok_and(|attributes| attributes.linked.is_some());
        let may_be = entry.kind == Kind::File && entry.size <= SMALL && !self.how.dry_run;
        may_be && !is_linked() && fs::symlink_metadata(place).is_err()
    }

    fn add_small(&mut self, small: Small) {
        let stream = self.stream.get_or_insert_with(|| self.reader.stream_all([]));
        stream.add(small.entry.clone());
        self.small_bytes += small.entry.size;
        self.small.push_back(small);
    }

    /// Writes those that have waited longest, until no more bytes and files wait than these.
    async fn write_small(&mut self, (bytes, files): (u64, usize)) -> anyhow::Result<()> {
        // Without a stream one of them could not be had: each is fetched by itself, and says so.
        while self.small_bytes > bytes || self.small.len() > files || self.stream.is_none() {
            let Some(Small { key, place, entry }) = self.small.pop_front() else { break };
            self.small_bytes -= entry.size;
            let parts = match &mut self.stream {
                Some(stream) => together(stream, entry.size).await,
                None => None,
            };
            let made = match parts {
                Some(parts) => self.write_parts(&entry, &parts, &place).await,
                None => {
                    self.stream = None;
                    self.file(entry, &place, false).await
                }
            };
            self.note(&key, made)?;
        }
        Ok(())
    }

    async fn write_parts(&mut self, entry: &Entry, parts: &[Bytes], place: &Path) -> Result<(), Failed> {
        let mut half = Half::new(self.attributes(entry)?.sparse, place)?;
        for part in parts {
            half.write(part)?;
        }
        self.finish(half, entry)?;
        self.meter.add(entry.size);
        self.check(entry, place).await
    }

    /// Counts a file that was written, after it was read again if that is wanted.
    async fn check(&mut self, entry: &Entry, place: &Path) -> Result<(), Failed> {
        if self.how.verify && !self.is_there(entry, place).await? {
            return Err(Failed::LeftOut(anyhow!("{} is not what was written to it", place.display())));
        }
        self.done.files += 1;
        self.done.bytes += entry.size;
        Ok(())
    }

    async fn below(&mut self, place: &Path, relative: &Path, entry: Entry) -> Result<(), Failed> {
        self.make_folder(place, relative.parent().unwrap_or(Path::new("")))?;
        self.make(entry, &place.join(relative)).await
    }

    /// Makes anything but a folder.
    async fn make(&mut self, entry: Entry, place: &Path) -> Result<(), Failed> {
        let mut there = fs::symlink_metadata(place);
        if there.as_ref().is_ok_and(fs::Metadata::is_dir) {
            let is_empty = fs::read_dir(place).is_ok_and(|mut entries| entries.next().is_none());
            if self.how.keep || !is_empty {
                let what = "is a folder, and not removed: move it away, or restore to another place";
                return Err(Failed::LeftOut(anyhow!("{} {what}", place.display())));
            }
            if !self.how.dry_run {
                fs::remove_dir(place).map_err(at(place))?;
            }
            there = Err(io::ErrorKind::NotFound.into());
        }
        if !self.how.whole && there.as_ref().is_ok_and(|there| !there.is_file() && !there.is_symlink()) {
            let what = "is a device or a pipe, and not replaced: name another place";
            return Err(Failed::LeftOut(anyhow!("{} {what}", place.display())));
        }
        let same = there.is_ok() && self.is_as_it_was(&entry, place).await?;
        if there.is_ok() && !same {
            if self.how.keep {
                self.done.kept += 1;
                self.meter.add(entry.size);
                return Ok(());
            }
            self.replaces(place)?;
        }
        if self.how.dry_run {
            let (files, bytes) = if same { (0, 0) } else { (1, entry.size) };
            self.done.same += u64::from(same);
            (self.done.files, self.done.bytes) = (self.done.files + files, self.done.bytes + bytes);
            return Ok(());
        }
        let attributes = self.attributes(&entry)?;
        let group = attributes.linked.map(|file_system| (file_system, attributes.inode));
        if let Some((first, first_entry)) = group.and_then(|group| self.linked.get(&group))
            && first_entry.identity() == entry.identity()
        {
            let inode = |path: &Path| fs::symlink_metadata(path).map(|there| (there.dev(), there.ino())).ok();
            let is_linked = same && inode(first) == inode(place);
            // What is there stays until the link is.
            let beside = place.with_file_name(format!(".potluck-link-{}", std::process::id()));
            let made = || fs::hard_link(first, &beside).and_then(|()| fs::rename(&beside, place));
            if is_linked || made().is_ok() {
                self.done.same += u64::from(is_linked);
                self.done.files += u64::from(!is_linked);
                self.meter.add(entry.size);
                return Ok(());
            }
            // Not every file system has links: then it is a file of its own.
            return self.make_new(entry, place, same).await;
        }
        let first = group.map(|group| (group, (place.into(), entry.clone())));
        self.make_new(entry, place, same).await?;
        self.linked.extend(first);
        Ok(())
    }

    /// Makes anything but a folder or a further name of a file; with `same`, it is there but for its attributes.
    async fn make_new(&mut self, entry: Entry, place: &Path, same: bool) -> Result<(), Failed> {
        match entry.kind {
            Kind::File => self.file(entry, place, same).await,
            _ if same => {
                self.done.same += 1;
                if self.how.whole { self.dress(place, &entry).map_err(at(place)) } else { Ok(()) }
            }
            Kind::Symlink => self.link(&entry, place).await,
            Kind::Fifo | Kind::Socket | Kind::CharDevice | Kind::BlockDevice if self.how.whole => {
                self.special(&entry, place)
            }
            Kind::Other(kind) => {
                Err(Failed::LeftOut(anyhow!("a newer Potluck is needed for this kind of thing ({kind})")))
            }
            _ => Err(Failed::LeftOut(anyhow!("neither a file nor a folder nor a link: 'potluck restore' makes it"))),
        }
    }

    /// Makes a file; with `same`, its bytes are there already.
    async fn file(&mut self, entry: Entry, place: &Path, same: bool) -> Result<(), Failed> {
        if same {
            self.dress(place, &entry).map_err(at(place))?;
            self.done.same += 1;
            self.meter.add(entry.size);
        } else {
            let sparse = self.attributes(&entry)?.sparse;
            self.write(&entry, sparse, place).await?;
            self.check(&entry, place).await?;
        }
        Ok(())
    }

    /// Whether there is a file with the same bytes.
    async fn is_there(&self, entry: &Entry, place: &Path) -> Result<bool, Failed> {
        let same_size = |there: fs::Metadata| there.is_file() && there.len() == entry.size;
        if !fs::symlink_metadata(place).is_ok_and(same_size) {
            return Ok(false);
        }
        let file = fs::File::open(place).map_err(at(place))?;
        let metadata = file.metadata().map_err(at(place))?;
        match self.reader.matches(entry, Bounded::new(file, &metadata)).await {
            // What the disk does not give is not what it should be.
            Err(SessionError::Source(_)) => Ok(false),
            matches => Ok(matches?),
        }
    }

    /// Whether what is there is what would be made.
    async fn is_as_it_was(&self, entry: &Entry, place: &Path) -> Result<bool, Failed> {
        match entry.kind {
            Kind::File => self.is_there(entry, place).await,
            Kind::Symlink => {
                let target = self.reader.open(entry.clone()).read_at(0, TARGET_LIMIT).await?;
                Ok(fs::read_link(place).is_ok_and(|there| there.as_os_str().as_bytes() == target))
            }
            // A pipe or a device has nothing of its own to lose.
            _ => Ok(fs::symlink_metadata(place).is_ok_and(|there| !there.is_file() && !there.is_symlink())),
        }
    }

    async fn write(&self, entry: &Entry, sparse: bool, place: &Path) -> Result<(), Failed> {
        let older = if entry.size > SMALL { beside::older(place) } else { None };
        let mut half = Half::new(sparse, place)?;
        let reader: FileReader = self.reader.open(entry.clone());
        let mut stream = match older {
            Some(older) => reader.stream_over(older),
            None => reader.stream(0..u64::MAX),
        };
        while let Some(bytes) = stream.next().await {
            let bytes = bytes?;
            tokio::task::block_in_place(|| half.write(&bytes))?;
            self.meter.add(bytes.len() as u64);
        }
        self.finish(half, entry)
    }

    /// Gives a file that is written its length, its attributes and its name.
    fn finish(&self, half: Half<'_>, entry: &Entry) -> Result<(), Failed> {
        let Half { beside, sparse, place } = half;
        if sparse {
            beside.file.set_len(entry.size).map_err(at(place))?;
        }
        self.dress(&beside.path, entry).map_err(at(place))?;
        beside.finish(place).map_err(at(place))
    }

    async fn link(&mut self, entry: &Entry, place: &Path) -> Result<(), Failed> {
        let target = self.reader.open(entry.clone()).read_at(0, TARGET_LIMIT).await?;
        let target = OsString::from_vec(target.to_vec());
        if fs::symlink_metadata(place).is_ok() {
            fs::remove_file(place).map_err(at(place))?;
        }
        std::os::unix::fs::symlink(target, place).map_err(at(place))?;
        if self.how.whole {
            self.dress(place, entry).map_err(at(place))?;
        }
        self.done.files += 1;
        Ok(())
    }

    /// A pipe, a socket or a device.
    fn special(&mut self, entry: &Entry, place: &Path) -> Result<(), Failed> {
        let kind = match entry.kind {
            Kind::Fifo => FileType::Fifo,
            Kind::Socket => FileType::Socket,
            Kind::CharDevice => FileType::CharacterDevice,
            _ => FileType::BlockDevice,
        };
        let device = self.attributes(entry)?.device;
        if fs::symlink_metadata(place).is_ok() {
            fs::remove_file(place).map_err(at(place))?;
        }
        let made = rustix::fs::mknodat(CWD, place, kind, Mode::RUSR | Mode::WUSR, device);
        made.map_err(|error| at(place)(error.into()))?;
        self.dress(place, entry).map_err(at(place))?;
        self.done.files += 1;
        Ok(())
    }

    fn attributes(&self, entry: &Entry) -> Result<Attributes, Failed> {
        if !self.how.whole {
            return Ok(Attributes::default());
        }
        Attributes::of(entry).map_err(|error| Failed::LeftOut(error.into()))
    }

    fn dress(&self, path: &Path, entry: &Entry) -> io::Result<()> {
        dress::dress(path, entry, self.how.whole)
    }
}

/// Whether all of `relative` are folders, and none a link to one.
fn is_folder_below(place: &Path, relative: &Path) -> bool {
    let mut folder = place.to_path_buf();
    relative.iter().all(|part| {
        folder.push(part);
        fs::symlink_metadata(&folder).is_ok_and(|there| there.is_dir())
    })
}

/// The next file's parts out of a stream of several; `None` if they cannot be had.
async fn together(stream: &mut FileStream, size: u64) -> Option<Vec<Bytes>> {
    let (mut parts, mut len) = (Vec::new(), 0);
    while len < size {
        let part = stream.next().await?.ok()?;
        len += part.len() as u64;
        parts.push(part);
    }
    Some(parts)
}

/// Writes bytes, and seeks over long runs of zeros. The file gets its length later.
fn write_with_holes(mut file: &fs::File, bytes: &[u8]) -> io::Result<()> {
    for block in bytes.chunks(HOLE) {
        if block.len() == HOLE && block.iter().all(|byte| *byte == 0) {
            file.seek(SeekFrom::Current(HOLE as i64))?;
        } else {
            file.write_all(block)?;
        }
    }
    Ok(())
}

/// A key's rest as a path that stays below where it begins; `None` if it would not.
fn safe_path(relative: &[u8]) -> Option<PathBuf> {
    let key = path::file(relative).ok()?;
    // Only one slash, at the end, may have been dropped.
    let unchanged = relative.strip_suffix(b"/").unwrap_or(relative) == &key[..];
    unchanged.then(|| PathBuf::from(OsString::from_vec(key.to_vec())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_stay_below_the_target() {
        assert_eq!(safe_path(b"a/b"), Some("a/b".into()));
        assert_eq!(safe_path(b"a/b/"), Some("a/b".into()));
        for bad in [&b"../a"[..], b"/etc/passwd", b"a//b", b"a/../../b", b"", b"a\0b"] {
            assert_eq!(safe_path(bad), None, "{bad:?}");
        }
    }

    #[test]
    fn a_link_to_a_folder_is_no_folder_of_ours() {
        let folder = tempfile::tempdir().unwrap();
        let (place, outside) = (folder.path().join("target"), folder.path().join("outside/sub"));
        fs::create_dir_all(&outside).unwrap();
        fs::create_dir_all(place.join("a/b")).unwrap();
        std::os::unix::fs::symlink(folder.path().join("outside"), place.join("link")).unwrap();
        let below = |relative: &str| is_folder_below(&place, Path::new(relative));
        assert!(below("") && below("a") && below("a/b"));
        assert!(!below("link") && !below("link/sub") && !below("missing"));
    }

    #[test]
    fn a_place_that_cannot_be_written_is_named() {
        let place = Path::new("/nosuch/dir/x");
        let failed = Beside::new(place).map_err(at(place)).err().unwrap();
        assert!(
            matches!(failed, Failed::Here(path, error) if path == place && error.kind() == io::ErrorKind::NotFound)
        );
    }
}
