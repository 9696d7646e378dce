//! Resolves what the user has typed to snapshots: an id prefix, "latest", or a filter by host, tag and path.
//!
//! All commands that take a snapshot use these functions, so "latest" means the same everywhere. It prefers complete
//! snapshots of trusted devices that are not dated in the future. A *predecessor* is a lost computer from whose backups
//! this one was recovered.

use std::collections::HashSet;
use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};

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
            // The absolute path as it was written, and with its symbolic links followed.
            let [written, followed] = absolute(path);
            // A backup of standard input has a name instead of a path.
            let forms = [path, &written, &followed].map(|form| as_stored(form));
            let forms = forms.each_ref().map(|form| composed(form.as_os_str().as_bytes()));
            let has =
                |listed: &ListedSnapshot, form: &[u8]| listed.snapshot.paths.iter().any(|path| composed(path) == form);
            // Use only the most literal form that occurs, so that `forget` does not affect a second group.
            let meant = forms.iter().find(|form| matching.iter().any(|listed| has(listed, form)));
            matching.retain(|listed| meant.is_some_and(|form| has(listed, form)));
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
    snapshot.paths.iter().any(|own| is_within(path.as_os_str().as_bytes(), own))
}

/// Returns whether `path` is or lies in `folder`, in any spelling.
fn is_within(path: &[u8], folder: &[u8]) -> bool {
    let [path, folder] = [path, folder].map(|it| Path::new("/").join(OsStr::from_bytes(&folded(it))));
    path.starts_with(folder)
}

/// Returns the two meanings of a typed path: relative to the root, and relative to the working directory.
fn forms(path: &OsString) -> [PathBuf; 2] {
    let [_, followed] = absolute(Path::new(path));
    [Path::new("/").join(path), as_stored(&followed)]
}

/// Whether a snapshot overlaps each of the typed paths, which are given by their [`forms`].
fn overlaps_all(snapshot: &Snapshot, typed: &[[PathBuf; 2]]) -> bool {
    let overlaps = |path: &PathBuf| {
        covers(snapshot, path) || snapshot.paths.iter().any(|own| is_within(own, path.as_os_str().as_bytes()))
    };
    typed.iter().all(|forms| forms.iter().any(overlaps))
}

/// If `name` is "latest", keeps only the snapshots that overlap each of `paths`, unless there are none.
pub fn narrow_latest_to_paths(snapshots: &mut Vec<ListedSnapshot>, name: &str, paths: &[OsString]) {
    let forms: Vec<_> = paths.iter().map(forms).collect();
    if name == "latest" && snapshots.iter().any(|listed| overlaps_all(&listed.snapshot, &forms)) {
        snapshots.retain(|listed| overlaps_all(&listed.snapshot, &forms));
    }
}

/// Like [`pick`], for a command that reads these `paths`. Then "latest" is this computer's own backup of them, if it
/// has a current one, and otherwise the newest backup of them.
pub fn pick_for<'k>(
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

/// Returns this computer's backups of `paths`, or else its predecessors'. Returns none if those backups have stopped.
fn current_backups(session: &Session, snapshots: &[ListedSnapshot], paths: &[OsString]) -> Vec<ListedSnapshot> {
    let now_ms = session.now_ms();
    let devices = own_devices(session);
    let table = session.cluster().members().table();
    let predecessors = recovery::predecessors(session.folder());
    let is_own = |listed: &ListedSnapshot| match signer_of(listed) {
        Some(signer) if devices.contains(&signer) => true,
        // A revoked key with this host name may be this computer's former nightly key.
        Some(signer) => {
            table.vault_states().has_revoked(session.vault_id(), signer)
                && session.snapshot_list().owns(listed)
                && listed.snapshot.host == session.host()
        }
        None => hosts::has_used_host_name(session, &listed.snapshot.host),
    };
    let is_inherited = |listed: &ListedSnapshot| {
        session.snapshot_list().owns(listed) && signer_of(listed).is_some_and(|it| predecessors.contains(&it))
    };
    let made_ms = |listed: &ListedSnapshot| {
        let snapshot = &listed.snapshot;
        (snapshot.complete && !snapshot.is_ahead(now_ms) && !snapshot.is_of_live_files())
            .then(|| snapshot.made_ms(now_ms))
    };

    // With a schedule, a backup that is much older than the computer's newest has stopped. Without one, any backup
    // counts as current.
    let mut current_since_ms = 0;
    if session.folder().shared_folder().nightly_profile().exists() {
        let last_ms = snapshots.iter().filter(|listed| is_own(listed)).filter_map(made_ms).max();
        current_since_ms = last_ms.unwrap_or(0).saturating_sub(CURRENT_BACKUP_AGE_MS);
    }

    let forms: Vec<_> = paths.iter().map(forms).collect();
    let covers_all =
        |listed: &ListedSnapshot| forms.iter().all(|forms| forms.iter().any(|path| covers(&listed.snapshot, path)));
    // A backup of only part of the paths must not win over another computer's backup of all of them.
    let any_covers_all = snapshots.iter().any(covers_all);
    for has_author in [&is_own as &dyn Fn(&ListedSnapshot) -> bool, &is_inherited] {
        let backups =
            Vec::from_iter(snapshots.iter().filter(|it| has_author(it) && overlaps_all(&it.snapshot, &forms)).cloned());
        let fitting = backups.iter().filter(|it| !any_covers_all || covers_all(it));
        if fitting.filter_map(made_ms).any(|made_ms| made_ms >= current_since_ms) {
            return backups;
        }
    }
    Vec::new()
}

/// Finds `name` among snapshots sorted by time. It is "latest", or the first digits of an id.
pub fn pick<'k>(
    observer: &dyn Observer,
    session: &Session,
    snapshots: &'k [ListedSnapshot],
    name: &str,
) -> Result<&'k ListedSnapshot, TaskError> {
    let picked = match name {
        "latest" => latest(snapshots, |listed| session.snapshot_list().owns(listed), session.now_ms())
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
        observer.notice(Notice::PassedOver { ahead, picked });
    }
    let table = session.cluster().members().view().table;
    let mut newer = snapshots.iter().rev().take_while(|other| other.key != picked.key);
    if let Some(newer) =
        newer.find(|other| other.by.is_some_and(|by| table.vault_states().distrusts(session.vault_id(), by)))
    {
        observer.notice(Notice::ByRevoked(newer));
    }
    if picked.by.is_some() && !session.snapshot_list().owns(picked) {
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
    for older in
        earlier.iter().rev().filter(|older| (older.by, older.snapshot.device) == (current.by, current.snapshot.device))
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
    session.snapshot_list().owns(listed) && listed.snapshot.is_ahead(now_ms) && !latest.snapshot.is_ahead(now_ms)
}

/// Returns the one snapshot whose id begins with `name`.
fn pick_by_id<'k>(snapshots: &'k [ListedSnapshot], name: &str) -> Result<&'k ListedSnapshot, TaskError> {
    find_by_id(snapshots, name).map_err(|error| match error {
        SnapshotIdError::Malformed(name) => TaskError::NotAnId(name),
        SnapshotIdError::Unknown(name) => TaskError::UnknownId(name),
        SnapshotIdError::Ambiguous(name) => TaskError::AmbiguousId(name),
    })
}

/// Finds a forgotten snapshot by name. 'latest' prefers complete snapshots to checkpoints.
pub(crate) fn pick_forgotten<'k>(
    forgotten: &'k [ListedSnapshot],
    name: &str,
    now_ms: u64,
) -> Result<&'k ListedSnapshot, TaskError> {
    if name != "latest" {
        return pick_by_id(forgotten, name);
    }
    let rank = |ListedSnapshot { snapshot, .. }: &&ListedSnapshot| {
        (snapshot.complete, !snapshot.is_ahead(now_ms), snapshot.made_ms(now_ms))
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
    if !asked.is_empty() && asked.iter().all(|path| forms(path).iter().any(|path| covers(&picked.snapshot, path))) {
        return Vec::new();
    }
    let mut mentioned = vec![picked];
    let mut seen = HashSet::from([(picked.snapshot.device, &picked.snapshot.paths)]);
    for other in snapshots.iter().rev().filter(|other| other.snapshot.complete) {
        let is_newest = seen.insert((other.snapshot.device, &other.snapshot.paths));
        let is_much_smaller = |mentioned: &Snapshot| {
            is_newest && mentioned.device != other.snapshot.device && mentioned.size() < other.snapshot.size() / 2
        };
        let is_mentioned = |path: &[u8]| {
            mentioned.iter().filter(|mentioned| !is_much_smaller(&mentioned.snapshot)).any(|mentioned| {
                mentioned.snapshot.host == other.snapshot.host
                    && covers(&mentioned.snapshot, Path::new(&OsStr::from_bytes(path)))
            })
        };
        if mentioned.len() <= MAX_HINTS && !other.snapshot.paths.iter().all(|path| is_mentioned(path)) {
            mentioned.push(other);
        }
    }
    mentioned.split_off(1)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use potluck_proto::id::DeviceId;

    use super::*;

    #[test]
    fn names_are_found_in_other_spellings_unless_those_tell_snapshots_apart() {
        let all = [("nas", "final,2026"), ("NAS", "Final"), ("bu\u{308}ro", "x")].map(|(host, tag)| {
            let snapshot = Snapshot { host: host.into(), tags: vec![tag.into()], ..Snapshot::default() };
            ListedSnapshot { id: String::new(), key: Bytes::new(), snapshot, by: None }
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
        ListedSnapshot { id: id.into(), key: Bytes::new(), snapshot, by: None }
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
        all[2].by = Some(DeviceId([1; 32]));
        let latest =
            |all: &[ListedSnapshot]| latest(all, |listed| listed.by.is_none(), YEAR).map(|listed| listed.id.clone());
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
