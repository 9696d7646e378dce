//! Resolves what the user has typed to snapshots: an id prefix, "latest", or a filter by host, tag and path.
//!
//! All commands that take a snapshot use these functions, so "latest" means the same everywhere. It prefers complete
//! snapshots of trusted devices that are not dated in the future. A *predecessor* is a lost computer from whose backups
//! this one was recovered.
//!
//! A snapshot is *trusted* (`counts_as_own`) if one of the owner's own or nightly devices made it.
//! `ListedSnapshot::guest` is set if a guest signed it, and `signer_of` returns that guest or else the owner's device.
//! A snapshot's *roots* are the paths that it was made of.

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
    /// Matches only snapshots that were made of all of these paths.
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

    /// Returns the matching snapshots. If there are snapshots but none matches, fails with the criteria.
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
            // Try the path as typed (a backup of standard input has only a name), as an absolute path, and with its
            // symbolic links followed. All are compared in Unicode's composed form (NFC).
            let [written, followed] = absolute(path);
            let stored_paths = [path, &written, &followed].map(|candidate| as_stored(candidate));
            let spellings = stored_paths.each_ref().map(|stored_path| composed(stored_path.as_os_str().as_bytes()));
            let has_root = |listed: &ListedSnapshot, spelling: &[u8]| {
                listed.snapshot.paths.iter().any(|root| composed(root) == spelling)
            };
            // Use only the first spelling that occurs. If `/link` points to `/data` and both were backed up, `forget
            // --path /link` must not touch the backups of `/data`.
            let matched_spelling =
                spellings.iter().find(|spelling| matching.iter().any(|listed| has_root(listed, spelling)));
            matching.retain(|listed| matched_spelling.is_some_and(|spelling| has_root(listed, spelling)));
            criteria.push(format!("the path {}", human::path(&followed)));
        }

        if matching.is_empty() && !all.is_empty() {
            return Err(TaskError::NoMatch(criteria.join(" and ")));
        }
        Ok(matching)
    }
}

/// Returns a predicate for snapshots with the `wanted` name. Case matters only if some snapshot has that exact name.
fn name_predicate(
    all: &[ListedSnapshot],
    wanted: &str,
    names: fn(&Snapshot) -> Vec<&str>,
) -> impl Fn(&ListedSnapshot) -> bool {
    let exactly = move |listed: &ListedSnapshot| {
        names(&listed.snapshot).iter().any(|name| text::composed(name) == text::composed(wanted))
    };
    let roughly =
        move |listed: &ListedSnapshot| names(&listed.snapshot).iter().any(|name| text::same_name(name, wanted));
    let has_exact_match = all.iter().any(exactly);
    move |listed| if has_exact_match { exactly(listed) } else { roughly(listed) }
}

/// Whether `path` is inside one of the snapshot's paths.
fn covers(snapshot: &Snapshot, path: &Path) -> bool {
    snapshot.paths.iter().any(|root| is_within(path.as_os_str().as_bytes(), root))
}

/// Returns whether `path` is or lies in `folder`, ignoring the differences in spelling that this system ignores.
fn is_within(path: &[u8], folder: &[u8]) -> bool {
    let [path, folder] = [path, folder].map(|it| Path::new("/").join(OsStr::from_bytes(&folded(it))));
    path.starts_with(folder)
}

/// Returns the two meanings of a typed path: relative to the root, and relative to the working directory.
fn interpretations(path: &OsString) -> [PathBuf; 2] {
    let [_, followed] = absolute(Path::new(path));
    [Path::new("/").join(path), as_stored(&followed)]
}

/// Whether a snapshot overlaps each of the typed paths, in at least one of that path's two interpretations.
fn overlaps_all(snapshot: &Snapshot, typed_paths: &[[PathBuf; 2]]) -> bool {
    let overlaps = |path: &PathBuf| {
        covers(snapshot, path) || snapshot.paths.iter().any(|root| is_within(root, path.as_os_str().as_bytes()))
    };
    typed_paths.iter().all(|alternatives| alternatives.iter().any(overlaps))
}

/// Like `overlaps_all`, but each path must lie completely inside the snapshot.
fn covers_all(snapshot: &Snapshot, typed_paths: &[[PathBuf; 2]]) -> bool {
    typed_paths.iter().all(|alternatives| alternatives.iter().any(|path| covers(snapshot, path)))
}

/// If `name` is "latest", keeps only the snapshots that overlap each of `paths`, unless there are none.
pub fn narrow_latest_to_paths(snapshots: &mut Vec<ListedSnapshot>, name: &str, paths: &[OsString]) {
    let typed_paths: Vec<_> = paths.iter().map(interpretations).collect();
    if name == "latest" && snapshots.iter().any(|listed| overlaps_all(&listed.snapshot, &typed_paths)) {
        snapshots.retain(|listed| overlaps_all(&listed.snapshot, &typed_paths));
    }
}

/// Like [`pick`], for a command that reads these `paths`. Then "latest" is this computer's own backup of them, if it
/// has a current one, and otherwise the newest backup of them.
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
    let mut candidates = current_backups(session, snapshots, paths);
    if candidates.is_empty() {
        candidates = snapshots.to_vec();
        narrow_latest_to_paths(&mut candidates, name, paths);
    }
    let picked = pick(observer, session, &candidates, name)?;
    snapshots.iter().find(|listed| listed.key == picked.key).ok_or(TaskError::NoSnapshot)
}

/// Returns this computer's backups of `paths`, or else its predecessors'. Returns none if those backups are all stale.
fn current_backups(session: &Session, snapshots: &[ListedSnapshot], paths: &[OsString]) -> Vec<ListedSnapshot> {
    let now_ms = session.now_ms();
    let devices = own_devices(session);
    let own_snapshots =
        Vec::from_iter(snapshots.iter().filter(|listed| is_by_this_computer(session, &devices, listed)));
    let predecessors = recovery::predecessors(session.folder());
    let inherited_snapshots = Vec::from_iter(snapshots.iter().filter(|listed| {
        session.snapshot_list().counts_as_own(listed)
            && signer_of(listed).is_some_and(|signer| predecessors.contains(&signer))
    }));

    // With a schedule, a backup is stale if it is much older than the computer's newest. Without one, no backup is.
    let mut stale_before_ms = 0;
    if session.folder().shared_folder().nightly_profile().exists() {
        let newest_ms = own_snapshots.iter().filter_map(|listed| complete_backup_time_ms(listed, now_ms)).max();
        stale_before_ms = newest_ms.unwrap_or(0).saturating_sub(CURRENT_BACKUP_AGE_MS);
    }

    let typed_paths: Vec<_> = paths.iter().map(interpretations).collect();
    // A backup of only part of the paths must not win over another computer's backup of all of them.
    let must_cover_all = snapshots.iter().any(|listed| covers_all(&listed.snapshot, &typed_paths));
    let is_current = |listed: &ListedSnapshot| {
        let covers_enough = !must_cover_all || covers_all(&listed.snapshot, &typed_paths);
        covers_enough && complete_backup_time_ms(listed, now_ms).is_some_and(|made_ms| made_ms >= stale_before_ms)
    };
    for mut backups in [own_snapshots, inherited_snapshots] {
        backups.retain(|listed| overlaps_all(&listed.snapshot, &typed_paths));
        if backups.iter().copied().any(is_current) {
            return backups.into_iter().cloned().collect();
        }
    }
    Vec::new()
}

/// Returns whether this computer, which has these `devices`, has made a snapshot.
fn is_by_this_computer(session: &Session, devices: &BTreeSet<DeviceId>, listed: &ListedSnapshot) -> bool {
    let Some(signer) = signer_of(listed) else { return hosts::has_used_host_name(session, &listed.snapshot.host) };
    if devices.contains(&signer) {
        return true;
    }
    // A revoked key with this host name may be this computer's former nightly key.
    let is_revoked = session.cluster().members().table().vault_states().has_revoked(session.vault_id(), signer);
    is_revoked && session.snapshot_list().counts_as_own(listed) && listed.snapshot.host == session.host()
}

/// Returns when a backup was made. Returns `None` if it is incomplete, is dated in the future, or is a snapshot of the
/// live files.
fn complete_backup_time_ms(listed: &ListedSnapshot, now_ms: u64) -> Option<u64> {
    let snapshot = &listed.snapshot;
    (snapshot.complete && !snapshot.is_dated_in_future(now_ms) && !snapshot.is_of_live_files())
        .then(|| snapshot.made_ms(now_ms))
}

/// Finds `name` among snapshots sorted by time. It is "latest", or the first digits of an id.
pub fn pick<'k>(
    observer: &dyn Observer,
    session: &Session,
    snapshots: &'k [ListedSnapshot],
    name: &str,
) -> Result<&'k ListedSnapshot, TaskError> {
    let picked = match name {
        "latest" => latest(snapshots, |listed| session.snapshot_list().counts_as_own(listed), session.now_ms())
            .ok_or(TaskError::NoSnapshot)?,
        name => pick_by_id(snapshots, name)?,
    };
    if !picked.snapshot.complete {
        observer.notice(Notice::Incomplete(picked));
    }
    if name == "latest" {
        explain_latest(observer, session, snapshots, picked);
    }
    Ok(picked)
}

/// Warns if "latest" has skipped a newer snapshot, or has picked one that an untrusted guest made.
fn explain_latest(observer: &dyn Observer, session: &Session, snapshots: &[ListedSnapshot], picked: &ListedSnapshot) {
    if let Some(ahead) = snapshots.iter().find(|listed| is_passed_over(session, listed, picked)) {
        observer.notice(Notice::FutureSnapshotSkipped { ahead, picked });
    }
    let table = session.cluster().members().view().table;
    let mut newer = snapshots.iter().rev().take_while(|other| other.key != picked.key);
    if let Some(newer) =
        newer.find(|other| other.guest.is_some_and(|by| table.vault_states().distrusts(session.vault_id(), by)))
    {
        observer.notice(Notice::ByRevoked(newer));
    }
    if picked.guest.is_some() && !session.snapshot_list().counts_as_own(picked) {
        observer.notice(Notice::ByGuest(picked));
    }
}

/// Finds the same device's newest snapshot before `current` in which the file at `path` did not change while it was
/// read.
pub async fn last_stable_version<'k>(
    session: &Session,
    state: &State,
    (all, current): (&'k [ListedSnapshot], &ListedSnapshot),
    path: &str,
) -> Option<&'k ListedSnapshot> {
    let earlier = &all[..all.iter().position(|other| other.key == current.key)?];
    for older in earlier
        .iter()
        .rev()
        .filter(|older| (older.guest, older.snapshot.device) == (current.guest, current.snapshot.device))
    {
        let found = session.reader(&state.at(&older.snapshot)).lookup(path).await;
        if matches!(found, Ok(Some((_, entry))) if Attributes::changed_while_read(&entry).is_none()) {
            return Some(older);
        }
    }
    None
}

/// Returns whether a snapshot is not "latest" only because it is dated in the future.
fn is_passed_over(session: &Session, listed: &ListedSnapshot, latest: &ListedSnapshot) -> bool {
    let now_ms = session.now_ms();
    session.snapshot_list().counts_as_own(listed)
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

/// Finds a forgotten snapshot by name. 'latest' prefers complete snapshots to those of interrupted backups.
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

/// Returns the newest snapshots of other folders and hosts than those of `picked`, for a hint to users who assume that
/// "latest" contains everything. A new computer may have the name and folders of a lost one, so a far larger snapshot
/// of another device is included too. Returns none if the `asked` paths all lie within `picked`.
#[must_use]
pub fn other_latest_snapshots<'k>(
    snapshots: &'k [ListedSnapshot],
    picked: &'k ListedSnapshot,
    asked: &[OsString],
) -> Vec<&'k ListedSnapshot> {
    const MAX_HINTS: usize = 5;
    let lies_in_picked = |path: &OsString| interpretations(path).iter().any(|path| covers(&picked.snapshot, path));
    if !asked.is_empty() && asked.iter().all(lies_in_picked) {
        return Vec::new();
    }
    let mut hints = Vec::<&ListedSnapshot>::new();
    let mut seen_series = HashSet::from([(picked.snapshot.device, &picked.snapshot.paths)]);
    for listed in snapshots.iter().rev().filter(|listed| listed.snapshot.complete) {
        let candidate = &listed.snapshot;
        let is_newest_of_series = seen_series.insert((candidate.device, &candidate.paths));
        // A snapshot that the user already knows of makes a hint at this path unnecessary, unless the candidate is far
        // larger.
        let replaces_hint = |known: &Snapshot, path: &[u8]| {
            let is_far_larger =
                is_newest_of_series && known.device != candidate.device && known.size() < candidate.size() / 2;
            !is_far_larger && known.host == candidate.host && covers(known, Path::new(&OsStr::from_bytes(path)))
        };
        let is_known_path = |path: &[u8]| {
            replaces_hint(&picked.snapshot, path) || hints.iter().any(|hint| replaces_hint(&hint.snapshot, path))
        };
        if hints.len() < MAX_HINTS && !candidate.paths.iter().all(|path| is_known_path(path)) {
            hints.push(listed);
        }
    }
    hints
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
