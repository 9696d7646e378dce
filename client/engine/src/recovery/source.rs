//! One part of a plan, opened for reading: which of its snapshot's files it brings, and where each of them goes.

use std::collections::{HashMap, HashSet};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use potluck_proto::sync::Mutex;

use super::disks::resolved;
use super::places::Places;
use super::plan::{Part, Plan};
use crate::archive::OutdatedFiles;
use crate::computers::coverage::Coverage;
use crate::computers::facts::{lineage_of, setup_in};
use crate::file_group::FileGroup;
use crate::known_paths::starts_potluck;
use crate::local::home::Home;
use crate::os::names;
use crate::session::{Freshness, ListedSnapshot, Reader, Session, SessionError, State, is_loss};
use crate::vault::attributes::Attributes;
use crate::vault::entry::{Entry, Kind};
use crate::vault::gaps::Gaps;
use crate::vault::path;

/// The snapshots that can be read now.
pub(super) struct Backups<'a> {
    session: &'a Session,
    state: State,
    all: Vec<ListedSnapshot>,
    /// Absent machines may know further ones.
    pub(super) may_lack_some: bool,
}

impl<'a> Backups<'a> {
    /// If a snapshot of the plan was forgotten, this looks for it in the vault's history.
    pub(super) async fn list(session: &'a Session, plan: &Plan) -> Result<Self, SessionError> {
        let state = session.state().await?;
        let (mut all, unlisted) = session.snapshot_list().readable(&state).await?;
        let mut may_lack_some = unlisted.lost > 0 || state.freshness != Freshness::Current;
        if plan.parts.iter().chain(&plan.superseded).any(|part| all.iter().all(|kept| kept.id != part.snapshot)) {
            match session.history().past().await.forgotten(&state).await {
                Ok(forgotten) => all.extend(forgotten),
                // The part that needs it becomes a gap, and the other parts still come.
                Err(error) => {
                    tracing::warn!(%error, "the vault's history cannot be searched for a forgotten backup");
                    may_lack_some = true;
                }
            }
        }
        Ok(Self { session, state, all, may_lack_some })
    }

    /// The part's very snapshot, or else another version of that backup.
    fn snapshot_of(&self, part: &Part) -> Option<&ListedSnapshot> {
        let exact = self.all.iter().find(|kept| kept.id == part.snapshot);
        exact.or_else(|| self.all.iter().rfind(|kept| lineage_of(kept) == part.lineage))
    }

    /// A reader of the part's snapshot, and that snapshot's time.
    pub(super) fn of(&self, part: &Part) -> Option<(Reader, u64)> {
        let snapshot = &self.snapshot_of(part)?.snapshot;
        Some((self.session.reader(&self.state.at(snapshot)).with_catalog(), snapshot.time_ms))
    }

    pub(super) fn coverage_of(&self, part: &Part) -> Option<Coverage> {
        Some(Coverage::of(&self.snapshot_of(part)?.snapshot, self.of(part)?.0))
    }

    /// The gaps of the `newer` part's backup, if that is a complete nightly backup with the exclusions of the `older`
    /// one. A backup from before version 0.7 has no other record of what it has covered.
    pub(super) async fn gaps_since(&self, older: &Part, newer: &Part) -> Result<Option<Gaps>, SessionError> {
        let (Some(older), Some(newer)) = (self.snapshot_of(older), self.snapshot_of(newer)) else { return Ok(None) };
        let exclusions = self.exclusions_of(newer).await?;
        let follows = newer.snapshot.complete && newer.snapshot.time_ms > older.snapshot.time_ms;
        if !follows || exclusions.is_none() || exclusions != self.exclusions_of(older).await? {
            return Ok(None);
        }
        let recorded = self.session.snapshot_list().recorded_gaps(&self.state, &newer.snapshot).await?;
        Ok(Some(recorded.unwrap_or_else(|| Gaps::unnamed(newer.snapshot.left_out))))
    }

    /// The keys of a backup's profile that leave something out, above the sections and in `[backup]`.
    async fn exclusions_of(&self, listed: &ListedSnapshot) -> Result<Option<Vec<(String, toml::Value)>>, SessionError> {
        let text = setup_in(self.session, &self.state, listed).await?.and_then(|setup| setup.profile);
        let Some(mut profile) = text.and_then(|text| text.parse::<toml::Table>().ok()) else { return Ok(None) };
        let Some(toml::Value::Table(backup)) = profile.remove("backup") else { return Ok(None) };
        let excludes = |key: &str| ["exclude", "one"].iter().any(|start| key.to_lowercase().starts_with(start));
        let all = Vec::from_iter(profile.into_iter().chain(backup).filter(|(key, _)| excludes(key)));
        // `exclude-file`, `exclude-if-present` and `exclude-larger-than` can leave more out without changing.
        let is_moving = |key: &str| ["file", "present", "than"].iter().any(|end| key.to_lowercase().ends_with(end));
        Ok(Some(all).filter(|all| !all.iter().any(|(key, _)| is_moving(key))))
    }

    fn readers<'p>(&self, parts: impl Iterator<Item = &'p Part>) -> Vec<Reader> {
        let mut parts = Vec::from_iter(parts);
        parts.dedup_by_key(|part| &part.snapshot);
        parts.into_iter().filter_map(|part| Some(self.of(part)?.0)).collect()
    }
}

/// A folder of the snapshot, and the local folder that stands for it.
pub(super) struct Destination {
    top: Bytes,
    pub(super) folder: PathBuf,
    /// The folder without links.
    real: PathBuf,
    /// The keys whose own names the disk has refused, with the paths that they got.
    renamed: Mutex<HashMap<Vec<u8>, PathBuf>>,
}

impl Destination {
    fn new(top: Bytes, folder: &Path) -> Self {
        Self { top, folder: folder.into(), real: resolved(folder), renamed: Mutex::new(HashMap::new()) }
    }

    pub(super) fn for_wave(&self) -> (Bytes, &Path) {
        (self.top.clone(), &self.folder)
    }

    /// The local path of a key at or below the top.
    pub(super) fn of(&self, key: &[u8]) -> PathBuf {
        let renamed = self.renamed.lock();
        let mut ends = (1..=key.len()).rev().filter(|end| *end == key.len() || key[end - 1] == b'/');
        let nearest = ends.find_map(|end| Some((end, renamed.get(&key[..end])?)));
        let (end, above) = nearest.unwrap_or((self.top.len(), &self.folder));
        above.join(names::holdable(&key[end..])).components().collect()
    }

    /// Whether only folders lead from here to this path. What lies behind a link is the member's own.
    pub(super) fn leads_straight_to(&self, path: &Path) -> bool {
        let mut between = path.ancestors().skip(1).take_while(|above| *above != self.folder);
        between.all(|above| above.symlink_metadata().ok().is_none_or(|there| there.is_dir()))
    }
}

pub(super) struct PartSource<'a> {
    pub(super) places: &'a Places,
    pub(super) reader: Reader,
    /// The snapshot's time, in milliseconds since 1970.
    pub(super) time_ms: u64,
    pub(super) root: (Bytes, Entry),
    pub(super) target: Destination,
    /// `None` if the target lies in the folder for files that are put aside.
    pub(super) aside: Option<Destination>,
    /// The snapshots that this recovery was bringing before it learnt of better ones.
    pub(super) superseded: Vec<Reader>,
    /// The local files that came from those, and make way once their newer versions are on the disk.
    pub(super) outdated: OutdatedFiles,
    /// The keys of the repositories that go aside, because this computer has another state of them.
    conflicts: Mutex<HashSet<Bytes>>,
    /// The snapshots of the newer parts that overlap this one.
    newer: Vec<Reader>,
    /// Keys that only other parts bring, with all below them.
    without: Vec<Bytes>,
    /// The folder of this computer's vaults, without links and in lower case.
    own_folder: PathBuf,
}

/// Some disks take any case of a name.
fn lowered(path: &Path) -> PathBuf {
    path.to_string_lossy().to_lowercase().into()
}

impl<'a> PartSource<'a> {
    /// Opens the part with this number. `None` if no backup has it any more.
    pub(super) async fn open(
        plan: &'a Plan,
        number: usize,
        backups: &Backups<'_>,
        home: &Home,
    ) -> Result<Option<Self>, SessionError> {
        let part = &plan.parts[number];
        let Some((reader, time_ms)) = backups.of(part) else { return Ok(None) };
        let Some((key, entry)) = reader.lookup(&part.path).await? else { return Ok(None) };
        let place = plan.places.of(&part.path);
        let target = match place.parent().filter(|_| entry.kind != Kind::Dir) {
            Some(folder) => Destination::new(key.slice(..path::parent(&key).len()), folder),
            None => Destination::new(key.clone(), &place),
        };
        let is_newer = |other: &&Part| other.snapshot != part.snapshot && part.newer.contains(&other.path);
        Ok(Some(Self {
            places: &plan.places,
            reader,
            time_ms,
            root: (key, entry),
            target,
            aside: plan.places.aside_of(&part.path).map(|(top, folder)| Destination::new(top, folder)),
            superseded: backups.readers(plan.superseded.iter()),
            outdated: OutdatedFiles::default(),
            conflicts: Mutex::default(),
            newer: backups.readers(plan.parts[..number].iter().filter(is_newer)),
            without: part.without.iter().flat_map(|it| [path::file(it), path::dir(it)]).flatten().collect(),
            own_folder: lowered(&resolved(home.path())),
        }))
    }

    /// Whether this part has nothing to do with a key.
    pub(super) fn skips(&self, key: &[u8]) -> bool {
        let holds = |other: &Bytes| key == other || (other.ends_with(b"/") && key.starts_with(other));
        let real = self.target.real.join(names::holdable(&key[self.target.top.len()..]));
        // The agent would take a folder beside its vaults for one more, and run its profile.
        self.without.iter().any(holds) || lowered(&real).starts_with(&self.own_folder) || starts_potluck(key)
    }

    /// Whether another part brings a newer version of this file.
    pub(super) async fn has_newer(&self, key: &[u8]) -> Result<bool, SessionError> {
        for reader in &self.newer {
            if reader.get(key).await?.is_some() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// The same for the `.git` folder with this key. A backup of something inside it has only the folder.
    pub(super) async fn has_newer_repository(&self, root: &[u8]) -> Result<bool, SessionError> {
        for reader in &self.newer {
            match reader.get(root).await {
                Ok(Some(folder)) if !Attributes::of(&folder).is_ok_and(|it| it.above) => return Ok(true),
                Err(why) if !is_loss(&why) => return Err(why),
                _ => {}
            }
        }
        Ok(false)
    }

    /// The repository that a key is in, if this part brings all of it.
    pub(super) fn repository_of(&self, key: &Bytes) -> Option<FileGroup> {
        let group = FileGroup::of(key)?;
        (matches!(group, FileGroup::Repository(_)) && group.root().starts_with(&self.root.0)).then_some(group)
    }

    /// Lets all members of the `.git` folder with this key go aside.
    pub(super) fn add_conflict(&self, root: &Bytes) {
        self.conflicts.lock().insert(root.clone());
    }

    /// Whether a file goes aside even if its place is free.
    pub(super) fn diverts(&self, key: &[u8]) -> bool {
        let is_in_conflict = || {
            let conflicts = self.conflicts.lock();
            !conflicts.is_empty()
                && FileGroup::of(&Bytes::copy_from_slice(key)).is_some_and(|group| conflicts.contains(group.root()))
        };
        self.aside.is_some() && (self.places.diverts(key) || is_in_conflict())
    }

    /// Notes that a key was restored under another name.
    pub(super) fn note_renamed(&self, key: &[u8], path: &Path) {
        let destination = self.aside.as_ref().filter(|aside| path.starts_with(&aside.folder)).unwrap_or(&self.target);
        destination.renamed.lock().insert(key.into(), path.into());
    }
}
