//! Selects snapshots by id, as 'latest', or by host, tag and path.

use std::collections::HashSet;
use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};

use potluck_proto::text;

use super::tags::each_tag;
use super::{Notice, Observer, TaskError};
use crate::archive::hosts;
use crate::archive::paths::{absolute, as_stored, composed, folded};
use crate::computers::facts::signer_of;
use crate::computers::{CURRENT_MS, own_devices};
use crate::human;
use crate::local::recovery;
use crate::os::NameBytes;
use crate::session::{ListedSnapshot, Session, State, latest};
use crate::vault::attributes::Attributes;
use crate::vault::snapshot::Snapshot;

/// Fewest digits that name a snapshot.
pub const FEWEST_DIGITS: usize = 4;

/// Which snapshots count. The default lets all pass.
#[derive(Debug, Clone, Default)]
pub struct SnapshotFilter {
    /// Only those of this machine.
    pub host: Option<String>,
    /// Only those with all of these tags.
    pub tag: Vec<String>,
    /// Only those of all of these paths.
    pub path: Vec<PathBuf>,
}

impl SnapshotFilter {
    /// An empty name, as from a script's unset variable, counts as none.
    fn host(&self) -> Option<&str> {
        self.host.as_deref().filter(|host| !text::trimmed(host).is_empty())
    }

    /// Whether every snapshot passes.
    pub(super) fn is_any(&self) -> bool {
        self.host().is_none() && self.tag.is_empty() && self.path.is_empty()
    }

    /// The matching snapshots. If there are snapshots but none matches, the error repeats the criteria.
    pub fn among(&self, all: &[ListedSnapshot]) -> Result<Vec<ListedSnapshot>, TaskError> {
        let mut kept = all.to_vec();
        let mut asked = Vec::new();
        if let Some(host) = self.host() {
            kept.retain(called(all, host, |snapshot| vec![&snapshot.host]));
            asked.push(format!("the host \"{}\"", text::excerpt(host)));
        }
        for tag in each_tag(&self.tag) {
            kept.retain(called(all, tag, |snapshot| each_tag(&snapshot.tags).collect()));
            asked.push(format!("the tag \"{}\"", text::excerpt(tag)));
        }
        for path in &self.path {
            let [written, followed] = absolute(path);
            // A backup of standard input has a name instead of a path.
            let forms = [path, &written, &followed].map(|form| as_stored(form));
            let forms = forms.each_ref().map(|form| composed(form.as_os_str().as_bytes()));
            let has =
                |kept: &ListedSnapshot, form: &[u8]| kept.snapshot.paths.iter().any(|path| composed(path) == form);
            // Only the most literal form that is known counts: `forget` must not thin out a second group.
            let meant = forms.iter().find(|form| kept.iter().any(|kept| has(kept, form)));
            kept.retain(|kept| meant.is_some_and(|form| has(kept, form)));
            asked.push(format!("the path {}", human::path(&followed)));
        }
        if kept.is_empty() && !all.is_empty() {
            return Err(TaskError::NoMatch(asked.join(" and ")));
        }
        Ok(kept)
    }
}

/// A predicate for snapshots with the `wanted` name. Case matters only if some snapshot has that exact name.
fn called(all: &[ListedSnapshot], wanted: &str, names: fn(&Snapshot) -> Vec<&str>) -> impl Fn(&ListedSnapshot) -> bool {
    let exactly = move |kept: &ListedSnapshot| {
        names(&kept.snapshot).iter().any(|name| text::composed(name) == text::composed(wanted))
    };
    let roughly = move |kept: &ListedSnapshot| names(&kept.snapshot).iter().any(|name| text::same_name(name, wanted));
    let is_known = all.iter().any(exactly);
    move |kept| if is_known { exactly(kept) } else { roughly(kept) }
}

/// Whether `path` is inside one of the snapshot's paths.
fn covers(snapshot: &Snapshot, path: &Path) -> bool {
    snapshot.paths.iter().any(|own| is_within(path.as_os_str().as_bytes(), own))
}

fn is_within(path: &[u8], folder: &[u8]) -> bool {
    let [path, folder] = [path, folder].map(|it| Path::new("/").join(OsStr::from_bytes(&folded(it))));
    path.starts_with(folder)
}

/// What a typed path may mean: a path from the root, or one from the working folder.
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

/// Limits 'latest' to the snapshots that overlap each of these paths, if there are any.
pub fn keep_those_of(kept: &mut Vec<ListedSnapshot>, name: &str, paths: &[OsString]) {
    let forms: Vec<_> = paths.iter().map(forms).collect();
    if name == "latest" && kept.iter().any(|kept| overlaps_all(&kept.snapshot, &forms)) {
        kept.retain(|kept| overlaps_all(&kept.snapshot, &forms));
    }
}

/// Like [`pick`], for a command that reads these `paths`. Then "latest" is this computer's own backup of them, if it
/// has a current one, and otherwise the newest backup of them.
pub fn pick_for<'k>(
    observer: &dyn Observer,
    session: &Session,
    kept: &'k [ListedSnapshot],
    name: &str,
    paths: &[OsString],
) -> Result<&'k ListedSnapshot, TaskError> {
    if name != "latest" || paths.is_empty() {
        return pick(observer, session, kept, name);
    }
    let mut candidates = current_backups(session, kept, paths);
    if candidates.is_empty() {
        candidates = kept.to_vec();
        keep_those_of(&mut candidates, name, paths);
    }
    let picked = pick(observer, session, &candidates, name)?;
    kept.iter().find(|listed| listed.key == picked.key).ok_or(TaskError::NoSnapshot)
}

/// This computer's backups of these paths, or else its predecessor's. There are none if it has stopped backing them up.
fn current_backups(session: &Session, kept: &[ListedSnapshot], paths: &[OsString]) -> Vec<ListedSnapshot> {
    let now_ms = session.now_ms();
    let devices = own_devices(session);
    let table = session.cluster().members().table();
    let predecessors = recovery::predecessors(session.folder());
    let is_own = |listed: &ListedSnapshot| match signer_of(listed) {
        Some(signer) if devices.contains(&signer) => true,
        // This computer may have given up its key for the night.
        Some(signer) => {
            table.vault_states().has_revoked(session.vault_id(), signer)
                && session.snapshot_list().owns(listed)
                && listed.snapshot.host == session.host()
        }
        None => hosts::is_noted(session, &listed.snapshot.host),
    };
    let is_inherited = |listed: &ListedSnapshot| {
        session.snapshot_list().owns(listed) && signer_of(listed).is_some_and(|it| predecessors.contains(&it))
    };
    let made_ms = |listed: &ListedSnapshot| {
        let snapshot = &listed.snapshot;
        (snapshot.complete && !snapshot.is_ahead(now_ms) && !snapshot.is_of_present_files())
            .then(|| snapshot.made_ms(now_ms))
    };
    // Without a schedule, no backup shows that the computer has given other folders up.
    let mut current_since_ms = 0;
    if session.folder().owners_or_own().nightly_profile().exists() {
        let last_ms = kept.iter().filter(|listed| is_own(listed)).filter_map(made_ms).max();
        current_since_ms = last_ms.unwrap_or(0).saturating_sub(CURRENT_MS);
    }
    let forms: Vec<_> = paths.iter().map(forms).collect();
    let covers_all =
        |listed: &ListedSnapshot| forms.iter().all(|forms| forms.iter().any(|path| covers(&listed.snapshot, path)));
    // A backup of only a part of the paths is no match for another computer's backup of the whole.
    let is_any_whole = kept.iter().any(covers_all);
    for is_made in [&is_own as &dyn Fn(&ListedSnapshot) -> bool, &is_inherited] {
        let backups =
            Vec::from_iter(kept.iter().filter(|it| is_made(it) && overlaps_all(&it.snapshot, &forms)).cloned());
        let fitting = backups.iter().filter(|it| !is_any_whole || covers_all(it));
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
    kept: &'k [ListedSnapshot],
    name: &str,
) -> Result<&'k ListedSnapshot, TaskError> {
    let picked = match name {
        "latest" => {
            latest(kept, |kept| session.snapshot_list().owns(kept), session.now_ms()).ok_or(TaskError::NoSnapshot)?
        }
        name => named(kept, name)?,
    };
    if !picked.snapshot.complete {
        observer.notice(Notice::Incomplete(picked));
    }
    if let Some(ahead) = kept.iter().filter(|_| name == "latest").find(|kept| is_passed_over(session, kept, picked)) {
        observer.notice(Notice::PassedOver { ahead, picked });
    }
    let table = session.cluster().members().view().table;
    let mut newer = kept.iter().rev().take_while(|other| name == "latest" && other.key != picked.key);
    if let Some(newer) =
        newer.find(|other| other.by.is_some_and(|by| table.vault_states().distrusts(session.vault_id(), by)))
    {
        observer.notice(Notice::ByRevoked(newer));
    }
    if name == "latest" && picked.by.is_some() && !session.snapshot_list().owns(picked) {
        observer.notice(Notice::ByGuest(picked));
    }
    Ok(picked)
}

/// The newest snapshot of the same device before `kept` in which a file held still while it was read.
pub async fn last_quiet_version<'k>(
    session: &Session,
    state: &State,
    (all, kept): (&'k [ListedSnapshot], &ListedSnapshot),
    path: &str,
) -> Option<&'k ListedSnapshot> {
    let earlier = &all[..all.iter().position(|other| other.key == kept.key)?];
    for older in
        earlier.iter().rev().filter(|older| (older.by, older.snapshot.device) == (kept.by, kept.snapshot.device))
    {
        let found = session.reader(&state.at(&older.snapshot)).lookup(path).await;
        if matches!(found, Ok(Some((_, entry))) if Attributes::doubt(&entry).is_none()) {
            return Some(older);
        }
    }
    None
}

/// Whether only its time keeps a snapshot from being the latest.
fn is_passed_over(session: &Session, kept: &ListedSnapshot, latest: &ListedSnapshot) -> bool {
    let now_ms = session.now_ms();
    session.snapshot_list().owns(kept) && kept.snapshot.is_ahead(now_ms) && !latest.snapshot.is_ahead(now_ms)
}

/// The one snapshot whose id begins with `name`.
fn named<'k>(kept: &'k [ListedSnapshot], name: &str) -> Result<&'k ListedSnapshot, TaskError> {
    if name.len() < FEWEST_DIGITS || !name.bytes().all(|digit| digit.is_ascii_hexdigit()) {
        return Err(TaskError::NotAnId(name.into()));
    }
    let found = || kept.iter().filter(|kept| kept.id.starts_with(&name.to_lowercase()));
    // A guest may have copied one of the owner's snapshots.
    let first = found().min_by_key(|kept| kept.by.is_some()).ok_or_else(|| TaskError::UnknownId(name.into()))?;
    if found().any(|kept| kept.id != first.id) { Err(TaskError::AmbiguousId(name.into())) } else { Ok(first) }
}

/// Finds a forgotten snapshot by name. 'latest' prefers complete snapshots to checkpoints.
pub fn pick_forgotten<'k>(
    forgotten: &'k [ListedSnapshot],
    name: &str,
    now_ms: u64,
) -> Result<&'k ListedSnapshot, TaskError> {
    if name != "latest" {
        return named(forgotten, name);
    }
    let rank = |ListedSnapshot { snapshot, .. }: &&ListedSnapshot| {
        (snapshot.complete, !snapshot.is_ahead(now_ms), snapshot.made_ms(now_ms))
    };
    forgotten.iter().max_by_key(rank).ok_or(TaskError::NoneForgotten)
}

/// The newest snapshots of other folders and machines than that of `picked`: a user may think that "latest" is
/// everything. A new machine may have the name and the folders of a lost one, so another device's far larger snapshot
/// counts too. There are none if the user `asked` for paths that lie wholly in `picked`.
#[must_use]
pub fn others<'k>(
    kept: &'k [ListedSnapshot],
    picked: &'k ListedSnapshot,
    asked: &[OsString],
) -> Vec<&'k ListedSnapshot> {
    const NAMED: usize = 5;
    if !asked.is_empty() && asked.iter().all(|path| forms(path).iter().any(|path| covers(&picked.snapshot, path))) {
        return Vec::new();
    }
    let mut told = vec![picked];
    let mut met = HashSet::from([(picked.snapshot.device, &picked.snapshot.paths)]);
    for other in kept.iter().rev().filter(|other| other.snapshot.complete) {
        let is_newest = met.insert((other.snapshot.device, &other.snapshot.paths));
        let is_dwarfed = |told: &Snapshot| {
            is_newest && told.device != other.snapshot.device && told.size() < other.snapshot.size() / 2
        };
        let is_told = |path: &[u8]| {
            told.iter().filter(|told| !is_dwarfed(&told.snapshot)).any(|told| {
                told.snapshot.host == other.snapshot.host && covers(&told.snapshot, Path::new(&OsStr::from_bytes(path)))
            })
        };
        if told.len() <= NAMED && !other.snapshot.paths.iter().all(|path| is_told(path)) {
            told.push(other);
        }
    }
    told.split_off(1)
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
        let count = |filter: SnapshotFilter| filter.among(&all).map_or(0, |kept| kept.len());
        let host = |host: &str| count(SnapshotFilter { host: Some(host.into()), ..SnapshotFilter::default() });
        assert_eq!(["nas", "Nas", "Büro ", "attic"].map(host), [1, 2, 1, 0]);
        assert_eq!(["", " "].map(host), [3, 3]);
        let tag = |tag: &str| count(SnapshotFilter { tag: vec![tag.into()], ..SnapshotFilter::default() });
        assert_eq!(["final", "FINAL", "2026, final", "final,x", ""].map(tag), [1, 2, 1, 0, 0]);
    }

    fn kept(id: &str, time_ms: u64) -> ListedSnapshot {
        let snapshot = Snapshot { time_ms, complete: true, ..Snapshot::default() };
        ListedSnapshot { id: id.into(), key: Bytes::new(), snapshot, by: None }
    }

    #[test]
    fn a_snapshot_is_named_by_digits_that_only_it_has() {
        let all = [kept("abcd11", 1), kept("abcd22", 2)];
        assert_eq!(named(&all, "ABCD1").unwrap().id, "abcd11");
        for wrong in ["abcd", "abc", "latest2", "abcdef", ""] {
            assert!(named(&all, wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn the_latest_is_whole_of_a_trusted_device_and_of_no_time_to_come() {
        const YEAR: u64 = 365 * 86_400_000;
        let mut all = vec![kept("whole", YEAR), kept("cut", YEAR + 1), kept("guest", YEAR + 2)];
        all.push(kept("future", 50 * YEAR));
        (all[1].snapshot.complete, all[2].by) = (false, Some(DeviceId([1; 32])));
        let latest = |all: &[ListedSnapshot]| latest(all, |kept| kept.by.is_none(), YEAR).map(|kept| kept.id.clone());
        assert_eq!(latest(&all).as_deref(), Some("whole"));
        assert_eq!(latest(&all[1..]).as_deref(), Some("cut"));
        assert_eq!(latest(&all[2..]).as_deref(), Some("future"));
        assert_eq!(latest(&all[2..3]).as_deref(), Some("guest"));
        assert_eq!(latest(&[]), None);
        // A clock that is years behind puts all snapshots in the future.
        let behind = super::latest(&all[..1], |_| true, 0).map(|kept| kept.id.clone());
        assert_eq!(behind.as_deref(), Some("whole"));
    }
}
