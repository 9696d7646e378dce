//! What is to be backed up: the named files and folders of this machine, in the order of their keys in a tree, holding only one
//! branch in memory.

use std::collections::HashSet;
use std::ffi::{OsStr, OsString};
use std::fs::{self, File, Metadata};
use std::io::{self, Read};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use clap::Args;
use potluck_proto::human::ByteSize;
use rustix::fs::OFlags;

use crate::cli::input::Bounded;
use crate::cli::local::Unreadable;
use crate::cli::patterns::{Patterns, Written};
use crate::cli::vanished::{Met, Vanished};
use crate::cli::{human, mounts};

/// How a file begins that marks a folder as a cache (bford.info/cachedir).
const CACHE_MARK: &[u8] = b"Signature: 8a477f597d28d172789f06886806bc55";

/// Its name.
const CACHE_FILE: &str = "CACHEDIR.TAG";

/// The file that a node's store has, and how it begins: node/FORMAT.md, "Segments".
const STORE_FILE: &str = "store";
const STORE_MARK: &[u8] = b"potsegmt";

/// What is left out. What is named itself never is.
#[derive(Debug, Clone, Default, Args)]
pub(super) struct Excludes {
    /// Leave out what fits a pattern as in .gitignore files, e.g. '*.o', 'node_modules/' or '/srv/tmp'; may be repeated
    #[arg(long, short = 'e', value_name = "PATTERN")]
    exclude: Vec<String>,
    /// Leave out what fits a pattern in this file, one a line; may be repeated
    #[arg(long, value_name = "FILE")]
    exclude_file: Vec<PathBuf>,
    /// Leave out what is in folders that are marked as caches by a file CACHEDIR.TAG
    #[arg(long)]
    exclude_caches: bool,
    /// Leave out what is in folders with a file of this name; may be repeated
    #[arg(long, value_name = "NAME")]
    exclude_if_present: Vec<OsString>,
    /// Leave out files that are larger
    #[arg(long, value_name = "SIZE")]
    exclude_larger_than: Option<ByteSize>,
    /// Leave out the extended attribute of this name; may be repeated
    #[arg(long, value_name = "NAME")]
    pub(super) exclude_xattr: Vec<String>,
    /// Leave out what is in folders of other file systems
    #[arg(long, short = 'x')]
    one_file_system: bool,
}

/// The same, ready for use.
#[derive(Debug)]
pub(super) struct Filter {
    pub(super) patterns: Patterns,
    excludes: Excludes,
}

impl Filter {
    /// Reads the patterns, and finds out what they mean below the `roots`. A snapshot tells those as `paths`.
    pub(super) fn new(excludes: &Excludes, roots: &[PathBuf], paths: &[Bytes]) -> anyhow::Result<Self> {
        let mut written = Written::arguments(&excludes.exclude);
        for file in &excludes.exclude_file {
            written.extend(Written::in_file(file)?);
        }
        let mut filter = Self { patterns: Patterns::new(written, paths, false)?, excludes: excludes.clone() };
        if filter.patterns.need_trial() {
            Walk { only_folders: true, ..Walk::new(roots, &filter) }.for_each(drop);
            filter.patterns.settle();
            filter.patterns.spare_in_doubt();
        }
        Ok(filter)
    }

    /// The file for whose sake a folder's other contents are left out.
    fn mark(&self, folder: &Path, names: &[(OsString, bool)]) -> Option<OsString> {
        let there = |name: &OsStr| names.iter().any(|(other, _)| other == name);
        let mark = self.excludes.exclude_if_present.iter().find(|name| there(name));
        let cache = OsStr::new(CACHE_FILE);
        let is_cache = || self.excludes.exclude_caches && there(cache) && begins(&folder.join(cache), CACHE_MARK);
        mark.cloned().or_else(|| is_cache().then(|| cache.into()))
    }
}

/// Whether a node's store has this name in its folder.
fn is_of_store(name: &OsStr) -> bool {
    name.as_bytes().ends_with(b".segment")
        || matches!(name.to_str(), Some(STORE_FILE | "lock" | "trial" | "index" | "index.damaged"))
}

fn begins(path: &Path, with: &[u8]) -> bool {
    let mut begin = vec![0; with.len()];
    // To open a device may already do something.
    path.is_file() && open(path).and_then(|mut file| file.read_exact(&mut begin)).is_ok() && begin == with
}

/// Opens a file to read it, and nothing else that may be at its place by now: a pipe would be waited for.
pub(super) fn open(path: &Path) -> io::Result<Bounded> {
    let with = |flags: OFlags| File::options().read(true).custom_flags(flags.bits() as i32).open(path);
    let file = match with(OFlags::NONBLOCK | OFlags::NOFOLLOW) {
        // Another machine has it on lease, which only files have: it is asked to give it back.
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => with(OFlags::NOFOLLOW)?,
        file => file?,
    };
    let metadata = file.metadata()?;
    if metadata.is_file() { Ok(Bounded::new(file, &metadata)) } else { Err(io::Error::other("it is no file any more")) }
}

/// Something found.
#[derive(Debug)]
pub(super) struct Found {
    pub(super) path: PathBuf,
    /// Its key in a snapshot: the path without the slash in front, with one at the end of a folder's.
    pub(super) key: Vec<u8>,
    /// What the system says; of a link, of the link itself.
    pub(super) metadata: Metadata,
    /// Another file system begins here.
    pub(super) mounted: bool,
    /// It is only on the way to what was named.
    pub(super) above: bool,
    pub(super) met: Option<Met>,
}

/// What is still to be visited.
#[derive(Debug)]
struct Next {
    path: PathBuf,
    key: Vec<u8>,
    met: Option<Met>,
    /// Whether its contents are wanted: not of the folders above what was named.
    inside: bool,
}

/// Whether there is a folder without anything in it.
pub(super) fn is_empty_folder(path: &Path) -> bool {
    fs::read_dir(path).is_ok_and(|mut entries| entries.next().is_none())
}

/// A walk over all that was named.
#[derive(Debug)]
pub(super) struct Walk<'a> {
    filter: &'a Filter,
    /// The next on top.
    stack: Vec<Next>,
    /// Patterns see all names, and nothing but folders is visited.
    only_folders: bool,
    vanished: Vanished,
    /// Stores of nodes that were left out. A vault that held its own pieces would grow each night.
    pub(super) stores: Vec<PathBuf>,
}

/// The key of something at an absolute path.
fn key_of(path: &Path, is_dir: bool) -> Vec<u8> {
    let path = path.as_os_str().as_bytes();
    let path = path.strip_prefix(b"/").unwrap_or(path);
    [path, if is_dir && !path.is_empty() { b"/" } else { b"" }].concat()
}

/// What was named, as absolute paths, sorted, without what is in another one, and why the rest cannot be read. Where a link was named, what it
/// leads to comes too. An error if nothing can be read.
pub(super) fn roots(paths: &[PathBuf]) -> anyhow::Result<(Vec<PathBuf>, Vec<Unreadable>)> {
    let (mut keyed, mut missing) = (Vec::new(), Vec::new());
    for path in paths {
        if let Err(error) = add_root(path, &mut keyed) {
            missing.push(error);
        }
    }
    if keyed.is_empty()
        && let Some(first) = missing.drain(..).next()
    {
        return Err(anyhow::Error::new(first.error).context(format!("cannot read {}", human::path(&first.path))));
    }
    keyed.sort();
    let mut roots: Vec<(Vec<u8>, PathBuf)> = Vec::new();
    for (key, path) in keyed {
        let within = |(other, _): &(Vec<u8>, PathBuf)| {
            *other == key || other.is_empty() || (other.ends_with(b"/") && key.starts_with(other))
        };
        // What lies in a folder follows it.
        if !roots.last().is_some_and(within) {
            roots.push((key, path));
        }
    }
    // What is gone from a folder that is backed up anyway is gone.
    let named: HashSet<&Path> = roots.iter().map(|(_, root)| root.as_path()).collect();
    missing.retain(|missing| !missing.path.ancestors().any(|above| named.contains(above)));
    missing.sort_by(|left, right| left.path.cmp(&right.path));
    missing.dedup_by(|left, right| left.path == right.path);
    Ok((roots.into_iter().map(|(_, path)| path).collect(), missing))
}

fn add_root(path: &Path, keyed: &mut Vec<(Vec<u8>, PathBuf)>) -> Result<(), Unreadable> {
    let mut add = |path: PathBuf| match fs::symlink_metadata(&path) {
        Ok(metadata) => {
            keyed.push((key_of(&path, metadata.is_dir()), path));
            Ok(metadata.is_symlink())
        }
        Err(error) => Err(Unreadable { path, error }),
    };
    // Without `..`, which no key may have.
    let parent = |path: &Path| path.parent().map(Path::canonicalize).transpose();
    let absolute = std::path::absolute(path).map_err(|error| Unreadable { path: path.into(), error })?;
    let absolute = match (parent(&absolute), absolute.file_name()) {
        (Ok(Some(parent)), Some(name)) => parent.join(name),
        _ => absolute.canonicalize().map_err(|error| Unreadable { path: absolute.clone(), error })?,
    };
    if add(absolute.clone())? {
        let target = absolute.canonicalize().map_err(|error| {
            // Of a disk that is not mounted, perhaps: what the last snapshot has of it stays.
            let above = absolute.parent().unwrap_or(Path::new("/"));
            let target = fs::read_link(&absolute).map_or_else(|_| absolute.clone(), |target| above.join(target));
            Unreadable { path: target, error }
        })?;
        add(target)?;
    }
    Ok(())
}

impl<'a> Walk<'a> {
    /// Begins a walk over `roots`, as [`roots()`] gives them, and the folders above them.
    pub(super) fn new(roots: &[PathBuf], filter: &'a Filter) -> Self {
        let mut stack: Vec<Next> = Vec::new();
        let mut last: Vec<u8> = Vec::new();
        for root in roots {
            let metadata = fs::symlink_metadata(root).ok();
            let above = root.ancestors().skip(1).map(|path| (path, key_of(path, true)));
            let mut above: Vec<_> = above.filter(|(_, key)| !key.is_empty() && !last.starts_with(key)).collect();
            above.reverse();
            let outside = |(path, key): (&Path, Vec<u8>)| Next { path: path.into(), key, met: None, inside: false };
            stack.extend(above.into_iter().map(outside));
            let key = key_of(root, metadata.is_some_and(|metadata| metadata.is_dir()));
            last.clone_from(&key);
            stack.push(Next { path: root.clone(), key, met: None, inside: true });
        }
        stack.reverse();
        Self { filter, stack, only_folders: false, vanished: Vanished::default(), stores: Vec::new() }
    }

    /// Whether the contents of a folder are wanted: a vault that is mounted there is not backed up into itself.
    fn enters(&self, folder: &Next, device: u64) -> bool {
        let crosses = folder.met.is_some_and(|met| met.device != device);
        folder.inside && !(crosses && (self.filter.excludes.one_file_system || self.is_unwanted_mount(folder)))
    }

    /// Whether a file system begins here that is left out. It may be dead, or another user's that not even root may see.
    fn is_unwanted_mount(&self, next: &Next) -> bool {
        next.met.is_some()
            && mounts::at(&next.path).is_some_and(|mount| mount.is_vault || self.filter.excludes.one_file_system)
    }

    fn visit(&mut self, next: &Next) -> io::Result<Metadata> {
        let metadata = fs::symlink_metadata(&next.path)?;
        if metadata.is_dir() != (next.key.ends_with(b"/") || next.key.is_empty()) {
            return Err(io::Error::other("it became something else while it was looked at"));
        }
        if metadata.is_dir() && self.enters(next, metadata.dev()) {
            let children = self.children(next, metadata.dev())?;
            self.stack.extend(children);
        }
        Ok(metadata)
    }

    fn children(&mut self, folder: &Next, device: u64) -> io::Result<Vec<Next>> {
        let entries = fs::read_dir(&folder.path)?.map(|entry| {
            let entry = entry?;
            // What is wrong with one name shows when it is visited.
            Ok((entry.file_name(), entry.file_type().is_ok_and(|kind| kind.is_dir())))
        });
        let mut names: Vec<(OsString, bool)> = entries.collect::<io::Result<_>>()?;
        let may_be_store = folder.met.is_some() && names.iter().any(|(name, _)| name == STORE_FILE);
        if may_be_store && begins(&folder.path.join(STORE_FILE), STORE_MARK) {
            self.stores.push(folder.path.clone());
            // Its folder may be a whole disk, with a person's files too.
            names.retain(|(name, _)| !is_of_store(name));
        }
        let met = Some(Met::inside(folder.met, device));
        if let Some(mark) = self.filter.mark(&folder.path, &names) {
            names.retain(|(name, _)| *name == mark);
        }
        let next = names.into_iter().filter_map(|(name, is_dir)| {
            let path = folder.path.join(&name);
            let key = [&folder.key[..], name.as_bytes(), if is_dir { b"/" } else { b"" }].concat();
            let is_taken = !self.filter.patterns.fit(&key) && (is_dir || !self.only_folders);
            is_taken.then_some(Next { path, key, met, inside: true })
        });
        let mut next: Vec<Next> = next.collect();
        // The first is on top.
        next.sort_by(|left, right| right.key.cmp(&left.key));
        Ok(next)
    }
}

impl Iterator for Walk<'_> {
    type Item = Result<Found, Unreadable>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            let next = self.stack.pop()?;
            let metadata = match self.visit(&next) {
                Ok(metadata) => metadata,
                Err(error) if self.vanished.has(&next.path, next.met, &error) || self.is_unwanted_mount(&next) => {
                    continue;
                }
                Err(error) => return Some(Err(Unreadable { path: next.path, error })),
            };
            let too_large = self.filter.excludes.exclude_larger_than.is_some_and(|most| metadata.len() > most.0);
            if metadata.is_file() && too_large {
                continue;
            }
            // The root has no entry of its own.
            if !next.key.is_empty() {
                let mounted = next.met.is_some_and(|met| met.device != metadata.dev()) && metadata.is_dir();
                let Next { path, key, met, inside } = next;
                return Some(Ok(Found { path, key, metadata, mounted, above: !inside, met }));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use rustix::fs::{CWD, FileType, Mode};

    use super::*;

    fn names(root: &Path, excludes: &Excludes) -> Vec<String> {
        let filter = Filter::new(excludes, &[], &[]).unwrap();
        let begin = key_of(root, true);
        let walk = Walk::new(&roots(&[root.into()]).unwrap().0, &filter);
        let keys: Vec<Vec<u8>> = walk.map(|found| found.unwrap().key).collect();
        assert!(keys.is_sorted(), "{keys:?}");
        keys.iter().filter_map(|key| String::from_utf8(key.strip_prefix(&begin[..])?.to_vec()).ok()).collect()
    }

    #[test]
    fn all_comes_in_the_order_of_keys_and_nothing_that_is_left_out() {
        let folder = tempfile::tempdir().unwrap();
        let root = folder.path().canonicalize().unwrap();
        for path in ["a/deep/x.o", "a/y", "a.b", "cache/CACHEDIR.TAG", "cache/data", "no/.skip", "no/data", "large"] {
            fs::create_dir_all(root.join(path).parent().unwrap()).unwrap();
            fs::write(root.join(path), "x").unwrap();
        }
        fs::write(root.join("cache/CACHEDIR.TAG"), CACHE_MARK).unwrap();
        fs::write(root.join("large"), "x".repeat(60)).unwrap();
        let all = ["", "a.b", "a/", "a/deep/", "a/deep/x.o", "a/y", "cache/", "cache/CACHEDIR.TAG", "cache/data"];
        let all = [&all[..], &["large", "no/", "no/.skip", "no/data"]].concat();
        assert_eq!(names(&root, &Excludes::default()), all);
        let excludes = Excludes {
            exclude: vec!["*.o".into(), "y".into()],
            exclude_caches: true,
            exclude_if_present: vec![".skip".into()],
            exclude_larger_than: Some(ByteSize(50)),
            one_file_system: true,
            ..Excludes::default()
        };
        let left = ["", "a.b", "a/", "a/deep/", "cache/", "cache/CACHEDIR.TAG", "no/", "no/.skip"];
        assert_eq!(names(&root, &excludes), left);
    }

    #[test]
    fn a_pipe_in_the_place_of_a_file_is_not_waited_for() {
        let folder = tempfile::tempdir().unwrap();
        let (pipe, link, file) = (folder.path().join("pipe"), folder.path().join("link"), folder.path().join("file"));
        rustix::fs::mknodat(CWD, &pipe, FileType::Fifo, Mode::RUSR | Mode::WUSR, 0).unwrap();
        fs::write(&file, CACHE_MARK).unwrap();
        std::os::unix::fs::symlink(&file, &link).unwrap();
        assert!(open(&pipe).is_err() && open(&link).is_err());
        assert!(begins(&file, CACHE_MARK) && !begins(&pipe, CACHE_MARK));
    }

    #[test]
    fn where_a_link_leads_nowhere_now_its_target_is_missing() {
        let folder = tempfile::tempdir().unwrap();
        let root = folder.path().canonicalize().unwrap();
        std::os::unix::fs::symlink("disk/photos", root.join("photos")).unwrap();
        let (found, missing) = roots(&[root.join("photos")]).unwrap();
        assert_eq!((found, missing.len()), (vec![root.join("photos")], 1));
        assert_eq!(missing[0].path, root.join("disk/photos"));
        fs::create_dir_all(root.join("disk/photos")).unwrap();
        assert_eq!(roots(&[root.join("photos")]).unwrap().0, [root.join("disk/photos"), root.join("photos")]);
    }

    #[test]
    fn what_is_named_twice_comes_once_with_the_folders_above() {
        let folder = tempfile::tempdir().unwrap();
        let root = folder.path().canonicalize().unwrap();
        fs::create_dir_all(root.join("a/b")).unwrap();
        fs::write(root.join("a.c"), "x").unwrap();
        std::os::unix::fs::symlink("a/b", root.join("link")).unwrap();
        let named = [root.join("a/b"), root.join("a"), root.join("a/../a.c"), root.join("link")];
        let (found, missing) = roots(&named).unwrap();
        assert!(missing.is_empty());
        assert_eq!(found, [root.join("a.c"), root.join("a"), root.join("link")]);
        let filter = Filter::new(&Excludes::default(), &[], &[]).unwrap();
        let paths: Vec<PathBuf> = Walk::new(&found, &filter).map(|found| found.unwrap().path).collect();
        let expected = ["a.c", "a", "a/b", "link"].map(|name| root.join(name));
        assert_eq!(paths[paths.len() - 4..], expected);
        assert_eq!(paths.iter().filter(|path| **path == root).count(), 1);
        assert!(roots(&[root.join("missing")]).is_err());
        let named = [root.join("missing"), root.join("missing"), root.join("a"), root.join("a/missing")];
        let (found, missing) = roots(&named).unwrap();
        let missing: Vec<PathBuf> = missing.into_iter().map(|missing| missing.path).collect();
        assert_eq!((found, missing), (vec![root.join("a")], vec![root.join("missing")]));
    }
}
