//! Resolves what the user has typed to snapshots: an id prefix, "latest", or a filter by host, tag and path.
//!
//! | to | use |
//! |---|---|
//! | apply `--host`, `--tag` and `--path` | [`SnapshotFilter`] |
//! | resolve an id or "latest" | [`pick`] |
//! | do the same for a command that reads certain paths, preferring this computer's backups | [`pick_for_paths`] |
//! | list the snapshots that a user who asks for "latest" may also want | [`other_latest_snapshots`] |
//! | find an earlier version of a file that changed while it was backed up | [`last_stable_version`] |
//!
//! All commands use these functions, so "latest" means the same everywhere. It prefers complete snapshots of *trusted*
//! devices that are not dated in the future. The trusted devices are the owner's, and the guests that make the owner's
//! nightly backups.
//!
//! A snapshot's *roots* are the paths that were backed up. A snapshot *covers* the paths at or below its roots, and
//! also *overlaps* the folders above them. So a snapshot of `/data/user` covers `/data/user/a`, and overlaps `/data`.

use std::collections::{BTreeSet, HashSet};
use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};

use potluck_proto::id::DeviceId;
use potluck_proto::text;

use super::tags::each_tag;
use super::{Notice, Observer, TaskError};
use crate::archive::paths::{absolute, as_stored, composed, folded};
use crate::archive::{SnapshotIdError, find_by_id, hosts};
use crate::computers::facts::signer_of;
use crate::computers::{CURRENT_BACKUP_AGE_MS, own_devices};
use crate::human;
use crate::local::recovery;
use crate::os::NameBytes;
use crate::session::{ListedSnapshot, Session, State, latest};
use crate::vault::attributes::Attributes;
use crate::vault::snapshot::Snapshot;

/// Criteria for selecting snapshots. The default matches all.
#[derive(Debug, Clone, Default)]
pub struct SnapshotFilter {
    /// Matches only snapshots of this host.
    pub host: Option<String>,
    /// Matches only snapshots with all of these tags.
    pub tag: Vec<String>,
    /// Matches only snapshots that have all of these paths as roots.
    pub path: Vec<PathBuf>,
}

impl SnapshotFilter {
    /// Returns the host criterion. An empty name, as from a script's unset variable, counts as none.
    fn host(&self) -> Option<&str> {
        self.host.as_deref().filter(|host| !text::trimmed(host).is_empty())
    }

    /// Returns whether the filter matches every snapshot.
    pub(super) fn matches_all(&self) -> bool {
        self.host().is_none() && self.tag.is_empty() && self.path.is_empty()
    }

    /// Returns the matching snapshots. If there are snapshots but none matches, the error lists the criteria.
    pub fn apply(&self, all: &[ListedSnapshot]) -> Result<Vec<ListedSnapshot>, TaskError> {
        let mut matching = all.to_vec();
        let mut criteria = Vec::new();
        if let Some(host) = self.host() {
            matching.retain(name_predicate(all, host, |snapshot| vec![&snapshot.host]));
            criteria.push(format!("the host \"{}\"", text::excerpt(host)));
        }
        for tag in each_tag(&self.tag) {
            matching.retain(name_predicate(all, tag, |snapshot| each_tag(&snapshot.tags).collect()));
            criteria.push(format!("the tag \"{}\"", text::excerpt(tag)));
        }
        for path in &self.path {
            let resolved_path = retain_snapshots_with_root(&mut matching, path);
            criteria.push(format!("the path {}", human::path(&resolved_path)));
        }

        if matching.is_empty() && !all.is_empty() {
            return Err(TaskError::NoMatch(criteria.join(" and ")));
        }
        Ok(matching)
    }
}

/// Keeps only the snapshots that have `path` among their roots. Returns the absolute path with its links followed.
fn retain_snapshots_with_root(snapshots: &mut Vec<ListedSnapshot>, path: &Path) -> PathBuf {
    // Try the path as typed (a backup of standard input has only a name), as an absolute path, and with its symbolic
    // links followed. All are compared in Unicode's composed form (NFC).
    let [absolute_path, resolved_path] = absolute(path);
    let stored_paths = [path, absolute_path.as_path(), resolved_path.as_path()].map(as_stored);
    let spellings = stored_paths.each_ref().map(|stored_path| composed(stored_path.as_os_str().as_bytes()));
    let has_root =
        |listed: &ListedSnapshot, spelling: &[u8]| listed.snapshot.paths.iter().any(|root| composed(root) == spelling);
    // Use only the first spelling that occurs. If `/link` points to `/data` and both were backed up, `forget --path
    // /link` must not touch the backups of `/data`.
    let matched_spelling = spellings.iter().find(|spelling| snapshots.iter().any(|listed| has_root(listed, spelling)));
    snapshots.retain(|listed| matched_spelling.is_some_and(|spelling| has_root(listed, spelling)));
    resolved_path
}

/// Returns whether a snapshot is by one of the owner's devices, or by a guest that makes the owner's nightly backups.
fn is_trusted(session: &Session, listed: &ListedSnapshot) -> bool {
    session.snapshot_list().counts_as_own(listed)
}

/// Returns a predicate that accepts the snapshots with the `wanted` host name or tag. `names_of` lists a snapshot's
/// host name or tags.
///
/// If any of `all` snapshots has exactly that name, only exact matches are accepted. Otherwise case is ignored, so that
/// `laptop` finds `Laptop`.
fn name_predicate(
    all: &[ListedSnapshot],
    wanted: &str,
    names_of: fn(&Snapshot) -> Vec<&str>,
) -> impl Fn(&ListedSnapshot) -> bool {
    let matches_exactly = move |listed: &ListedSnapshot| {
        names_of(&listed.snapshot).iter().any(|name| text::composed(name) == text::composed(wanted))
    };
    let matches_roughly =
        move |listed: &ListedSnapshot| names_of(&listed.snapshot).iter().any(|name| text::same_name(name, wanted));
    let has_exact_match = all.iter().any(matches_exactly);
    move |listed| if has_exact_match { matches_exactly(listed) } else { matches_roughly(listed) }
}

/// Returns whether `path` is at or below one of the snapshot's roots.
fn covers(snapshot: &Snapshot, path: &Path) -> bool {
    snapshot.paths.iter().any(|root| is_within(path.as_os_str().as_bytes(), root))
}

/// Returns whether `path` is or lies in `folder`, ignoring the differences in spelling that this system ignores.
fn is_within(path: &[u8], folder: &[u8]) -> bool {
    let [path, folder] = [path, folder].map(|bytes| Path::new("/").join(OsStr::from_bytes(&folded(bytes))));
    path.starts_with(folder)
}

/// A path that the user has typed. `a/b` may mean `/a/b`, or `a/b` in the working directory.
struct TypedPath {
    meanings: [PathBuf; 2],
}

impl TypedPath {
    fn new(path: &OsString) -> Self {
        let [_, resolved_path] = absolute(Path::new(path));
        Self { meanings: [Path::new("/").join(path), as_stored(&resolved_path)] }
    }

    /// Returns whether the snapshot covers the path, in either meaning.
    fn is_covered_by(&self, snapshot: &Snapshot) -> bool {
        self.meanings.iter().any(|path| covers(snapshot, path))
    }

    /// Returns whether the path, in either meaning, is covered by the snapshot or contains one of its roots.
    fn overlaps(&self, snapshot: &Snapshot) -> bool {
        let contains_root =
            |path: &PathBuf| snapshot.paths.iter().any(|root| is_within(root, path.as_os_str().as_bytes()));
        self.is_covered_by(snapshot) || self.meanings.iter().any(contains_root)
    }
}

fn overlaps_all(snapshot: &Snapshot, typed_paths: &[TypedPath]) -> bool {
    typed_paths.iter().all(|path| path.overlaps(snapshot))
}

fn covers_all(snapshot: &Snapshot, typed_paths: &[TypedPath]) -> bool {
    typed_paths.iter().all(|path| path.is_covered_by(snapshot))
}

/// If `name` is "latest", keeps only the snapshots that overlap all `paths`. If no snapshot does, all are kept.
pub fn narrow_latest_to_paths(snapshots: &mut Vec<ListedSnapshot>, name: &str, paths: &[OsString]) {
    let typed_paths: Vec<_> = paths.iter().map(TypedPath::new).collect();
    if name == "latest" && snapshots.iter().any(|listed| overlaps_all(&listed.snapshot, &typed_paths)) {
        snapshots.retain(|listed| overlaps_all(&listed.snapshot, &typed_paths));
    }
}

/// Like [`pick`], for a command that reads these `paths`. "latest" is then picked from the first of these sets that
/// has a suitable backup:
///
/// 1. this computer's backups of the paths
/// 2. the backups of the paths by the lost computers that this one has replaced
/// 3. any computer's backups of the paths
/// 4. all snapshots
pub fn pick_for_paths<'k>(
    observer: &dyn Observer,
    session: &Session,
    snapshots: &'k [ListedSnapshot],
    name: &str,
    paths: &[OsString],
) -> Result<&'k ListedSnapshot, TaskError> {
    if name != "latest" || paths.is_empty() {
        return pick(observer, session, snapshots, name);
    }
    let mut candidates = own_backups_if_suitable(session, snapshots, paths);
    if candidates.is_empty() {
        candidates = snapshots.to_vec();
        narrow_latest_to_paths(&mut candidates, name, paths);
    }
    let picked = pick(observer, session, &candidates, name)?;
    // `candidates` has clones, so return the original.
    snapshots.iter().find(|listed| listed.key == picked.key).ok_or(TaskError::NoSnapshot)
}

/// Returns this computer's backups that overlap all `paths`, provided that at least one of them is suitable. Otherwise
/// it tries the same with the lost computers that this one has replaced. If that fails too, the result is empty.
///
/// A backup is *suitable* if it is complete, is not stale, and covers all paths. The last condition is dropped if no
/// snapshot in the vault meets it.
fn own_backups_if_suitable(session: &Session, snapshots: &[ListedSnapshot], paths: &[OsString]) -> Vec<ListedSnapshot> {
    let now_ms = session.now_ms();
    let devices = own_devices(session);
    let own_snapshots =
        Vec::from_iter(snapshots.iter().filter(|listed| is_by_this_computer(session, &devices, listed)));
    let predecessors = recovery::predecessors(session.folder());
    let inherited_snapshots = Vec::from_iter(snapshots.iter().filter(|listed| {
        is_trusted(session, listed) && signer_of(listed).is_some_and(|signer| predecessors.contains(&signer))
    }));

    let stale_before_ms = stale_before_ms(session, &own_snapshots, now_ms);
    let typed_paths: Vec<_> = paths.iter().map(TypedPath::new).collect();
    // A backup of only part of the paths must not win over another computer's backup of all of them.
    let must_cover_all = snapshots.iter().any(|listed| covers_all(&listed.snapshot, &typed_paths));
    let is_suitable = |listed: &ListedSnapshot| {
        if must_cover_all && !covers_all(&listed.snapshot, &typed_paths) {
            return false;
        }
        complete_backup_time_ms(listed, now_ms).is_some_and(|made_ms| made_ms >= stale_before_ms)
    };
    for mut backups in [own_snapshots, inherited_snapshots] {
        backups.retain(|listed| overlaps_all(&listed.snapshot, &typed_paths));
        if backups.iter().copied().any(is_suitable) {
            return backups.into_iter().cloned().collect();
        }
    }
    Vec::new()
}

/// Returns the time before which a backup is *stale*: eight days before this computer's newest backup. The backups of a
/// folder thus become stale once it is dropped from the nightly backup. Without a nightly backup, none is ever stale.
fn stale_before_ms(session: &Session, own_snapshots: &[&ListedSnapshot], now_ms: u64) -> u64 {
    let has_schedule = session.folder().shared_folder().nightly_profile().exists();
    if !has_schedule {
        return 0;
    }
    let newest_ms = own_snapshots.iter().filter_map(|listed| complete_backup_time_ms(listed, now_ms)).max();
    newest_ms.unwrap_or(0).saturating_sub(CURRENT_BACKUP_AGE_MS)
}

/// Returns whether this computer, which has these `devices`, has made a snapshot.
fn is_by_this_computer(session: &Session, devices: &BTreeSet<DeviceId>, listed: &ListedSnapshot) -> bool {
    // A backup that was made with `--host` records no device, so its host name decides.
    let Some(signer) = signer_of(listed) else { return hosts::has_used_host_name(session, &listed.snapshot.host) };
    if devices.contains(&signer) {
        return true;
    }
    // The signer may be this computer's former key for nightly backups: revoked, still trusted, with this host name.
    let is_revoked = session.cluster().members().table().vault_states().has_revoked(session.vault_id(), signer);
    is_revoked && is_trusted(session, listed) && listed.snapshot.host == session.host()
}

/// Returns when a backup was made. Returns `None` if it is incomplete, is dated in the future, or is a snapshot of the
/// live files.
fn complete_backup_time_ms(listed: &ListedSnapshot, now_ms: u64) -> Option<u64> {
    let snapshot = &listed.snapshot;
    (snapshot.complete && !snapshot.is_dated_in_future(now_ms) && !snapshot.is_of_live_files())
        .then(|| snapshot.made_ms(now_ms))
}

/// Finds the snapshot that `name` means: "latest", or the first digits of an id. `snapshots` must be sorted by time.
/// The `observer` is warned if the result may not be what the user expects.
pub fn pick<'k>(
    observer: &dyn Observer,
    session: &Session,
    snapshots: &'k [ListedSnapshot],
    name: &str,
) -> Result<&'k ListedSnapshot, TaskError> {
    let picked = match name {
        "latest" => {
            latest(snapshots, |listed| is_trusted(session, listed), session.now_ms()).ok_or(TaskError::NoSnapshot)?
        }
        name => pick_by_id(snapshots, name)?,
    };
    if !picked.snapshot.complete {
        observer.notice(Notice::Incomplete(picked));
    }
    if name == "latest" {
        warn_about_latest(observer, session, snapshots, picked);
    }
    Ok(picked)
}

/// Warns if "latest" has skipped a newer snapshot, or has picked one that an untrusted guest made.
fn warn_about_latest(
    observer: &dyn Observer,
    session: &Session,
    snapshots: &[ListedSnapshot],
    picked: &ListedSnapshot,
) {
    if let Some(ahead) = snapshots.iter().find(|listed| is_skipped_as_future(session, listed, picked)) {
        observer.notice(Notice::FutureSnapshotSkipped { ahead, picked });
    }
    let table = session.cluster().members().view().table;
    // The vault distrusts a key that was revoked because a thief may have it.
    let is_by_stolen_key = |listed: &&ListedSnapshot| {
        listed.guest.is_some_and(|guest| table.vault_states().distrusts(session.vault_id(), guest))
    };
    let mut newer_snapshots = snapshots.iter().rev().take_while(|listed| listed.key != picked.key);
    if let Some(newer) = newer_snapshots.find(is_by_stolen_key) {
        observer.notice(Notice::ByRevoked(newer));
    }
    if picked.guest.is_some() && !is_trusted(session, picked) {
        observer.notice(Notice::ByGuest(picked));
    }
}

/// Finds the last snapshot before `current` that has a *stable* version of the file at `path`: one that did not change
/// while the backup read it. Only the snapshots of the same device among `all` are searched.
pub async fn last_stable_version<'k>(
    session: &Session,
    state: &State,
    (all, current): (&'k [ListedSnapshot], &ListedSnapshot),
    path: &str,
) -> Option<&'k ListedSnapshot> {
    let earlier = &all[..all.iter().position(|other| other.key == current.key)?];
    for older in earlier.iter().rev() {
        let is_by_same_device = older.guest == current.guest && older.snapshot.device == current.snapshot.device;
        if !is_by_same_device {
            continue;
        }
        let found = session.reader(&state.at(&older.snapshot)).lookup(path).await;
        if matches!(found, Ok(Some((_, entry))) if Attributes::changed_while_read(&entry).is_none()) {
            return Some(older);
        }
    }
    None
}

/// Returns whether a snapshot is not "latest" only because it is dated in the future.
fn is_skipped_as_future(session: &Session, listed: &ListedSnapshot, latest: &ListedSnapshot) -> bool {
    let now_ms = session.now_ms();
    is_trusted(session, listed)
        && listed.snapshot.is_dated_in_future(now_ms)
        && !latest.snapshot.is_dated_in_future(now_ms)
}

/// Returns the one snapshot whose id begins with `name`.
fn pick_by_id<'k>(snapshots: &'k [ListedSnapshot], name: &str) -> Result<&'k ListedSnapshot, TaskError> {
    find_by_id(snapshots, name).map_err(|error| match error {
        SnapshotIdError::Malformed(name) => TaskError::NotAnId(name),
        SnapshotIdError::Unknown(name) => TaskError::UnknownId(name),
        SnapshotIdError::Ambiguous(name) => TaskError::AmbiguousId(name),
    })
}

/// Finds a forgotten snapshot by its id, or "latest". That prefers a complete snapshot, then one that is not dated in
/// the future, and then the newest.
pub(crate) fn pick_forgotten<'k>(
    forgotten: &'k [ListedSnapshot],
    name: &str,
    now_ms: u64,
) -> Result<&'k ListedSnapshot, TaskError> {
    if name != "latest" {
        return pick_by_id(forgotten, name);
    }
    let rank = |ListedSnapshot { snapshot, .. }: &&ListedSnapshot| {
        (snapshot.complete, !snapshot.is_dated_in_future(now_ms), snapshot.made_ms(now_ms))
    };
    forgotten.iter().max_by_key(rank).ok_or(TaskError::NoneForgotten)
}

/// Returns the snapshots to mention besides `picked`, because users assume that "latest" contains everything. There are
/// none if the user has `asked` for certain paths, and `picked` covers them all.
///
/// Going from the newest to the oldest, a complete snapshot is added if it has a root that is not *mentioned* yet. A
/// root is mentioned if `picked` or an added snapshot covers it and has the same host name.
#[must_use]
pub fn other_latest_snapshots<'k>(
    snapshots: &'k [ListedSnapshot],
    picked: &'k ListedSnapshot,
    asked: &[OsString],
) -> Vec<&'k ListedSnapshot> {
    const MAX_HINTS: usize = 5;
    let covers_asked_paths = asked.iter().all(|path| TypedPath::new(path).is_covered_by(&picked.snapshot));
    if !asked.is_empty() && covers_asked_paths {
        return Vec::new();
    }
    let mut hints = Vec::<&ListedSnapshot>::new();
    // A series is the snapshots with one device and the same roots.
    let mut seen_series = HashSet::from([(picked.snapshot.device, &picked.snapshot.paths)]);
    for listed in snapshots.iter().rev().filter(|listed| listed.snapshot.complete) {
        let candidate = &listed.snapshot;
        let is_newest_of_series = seen_series.insert((candidate.device, &candidate.paths));
        let mut mentioned = vec![&picked.snapshot];
        mentioned.extend(hints.iter().copied().map(|hint| &hint.snapshot));
        if is_newest_of_series {
            // A new computer may have the host name and the folders of a lost one. Its small first backup must not hide
            // the lost computer's last one.
            mentioned.retain(|other| !is_far_larger_by_other_device(candidate, other));
        }
        let is_mentioned =
            |root: &[u8]| mentioned.iter().any(|other| covers_path_of_host(other, root, &candidate.host));
        if candidate.paths.iter().any(|root| !is_mentioned(root)) {
            hints.push(listed);
        }
        if hints.len() == MAX_HINTS {
            break;
        }
    }
    hints
}

/// Returns whether another device made `candidate`, and it is more than twice as large as `mentioned`.
fn is_far_larger_by_other_device(candidate: &Snapshot, mentioned: &Snapshot) -> bool {
    mentioned.device != candidate.device && mentioned.size() < candidate.size() / 2
}

/// Returns whether a snapshot has this host name and covers this path.
fn covers_path_of_host(snapshot: &Snapshot, path: &[u8], host: &str) -> bool {
    snapshot.host == host && covers(snapshot, Path::new(&OsStr::from_bytes(path)))
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    #[test]
    fn names_are_found_in_other_spellings_unless_those_tell_snapshots_apart() {
        let all = [("nas", "final,2026"), ("NAS", "Final"), ("bu\u{308}ro", "x")].map(|(host, tag)| {
            let snapshot = Snapshot { host: host.into(), tags: vec![tag.into()], ..Snapshot::default() };
            ListedSnapshot { id: String::new(), key: Bytes::new(), snapshot, guest: None }
        });
        let count = |filter: SnapshotFilter| filter.apply(&all).map_or(0, |matching| matching.len());
        let host = |host: &str| count(SnapshotFilter { host: Some(host.into()), ..SnapshotFilter::default() });
        assert_eq!(["nas", "Nas", "Büro ", "attic"].map(host), [1, 2, 1, 0]);
        assert_eq!(["", " "].map(host), [3, 3]);
        let tag = |tag: &str| count(SnapshotFilter { tag: vec![tag.into()], ..SnapshotFilter::default() });
        assert_eq!(["final", "FINAL", "2026, final", "final,x", ""].map(tag), [1, 2, 1, 0, 0]);
    }

    fn listed_at(id: &str, time_ms: u64) -> ListedSnapshot {
        let snapshot = Snapshot { time_ms, complete: true, ..Snapshot::default() };
        ListedSnapshot { id: id.into(), key: Bytes::new(), snapshot, guest: None }
    }

    #[test]
    fn a_snapshot_is_named_by_digits_that_only_it_has() {
        let all = [listed_at("abcd11", 1), listed_at("abcd22", 2)];
        assert_eq!(pick_by_id(&all, "ABCD1").unwrap().id, "abcd11");
        for wrong in ["abcd", "abc", "latest2", "abcdef", ""] {
            assert!(pick_by_id(&all, wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn latest_prefers_complete_trusted_snapshots_that_are_not_in_the_future() {
        const YEAR: u64 = 365 * 86_400_000;
        let mut all = vec![listed_at("whole", YEAR), listed_at("cut", YEAR + 1), listed_at("guest", YEAR + 2)];
        all.push(listed_at("future", 50 * YEAR));
        all[1].snapshot.complete = false;
        all[2].guest = Some(DeviceId([1; 32]));
        let latest =
            |all: &[ListedSnapshot]| latest(all, |listed| listed.guest.is_none(), YEAR).map(|listed| listed.id.clone());
        assert_eq!(latest(&all).as_deref(), Some("whole"));
        assert_eq!(latest(&all[1..]).as_deref(), Some("cut"));
        assert_eq!(latest(&all[2..]).as_deref(), Some("future"));
        assert_eq!(latest(&all[2..3]).as_deref(), Some("guest"));
        assert_eq!(latest(&[]), None);
        // A clock that is years behind puts all snapshots in the future.
        let behind = super::latest(&all[..1], |_| true, 0).map(|listed| listed.id.clone());
        assert_eq!(behind.as_deref(), Some("whole"));
    }
}
