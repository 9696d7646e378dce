//! Groups snapshots into *histories*, one for each computer, for browsing earlier versions of a file.
//!
//! A history has all backups of a computer, whichever of its devices signed them. A computer that was recovered from
//! another's backups continues the history of that predecessor; each computer in such a chain is a *generation*.
//!
//! Paths are translated between generations. If the old computer had `/data/user` and its successor has `/data/user2`,
//! then the old backups of `/data/user/cv.txt` appear as earlier versions of `/data/user2/cv.txt`. A *key* is such a
//! path as a snapshot's tree stores it.
//!
//! The home folder comes from the *setup record*, the computer's settings that each nightly backup carries. A backup
//! can forge that record and its host name, so a history decides only what is shown together, and never what is
//! deleted.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::Arc;

use bytes::Bytes;
use potluck_proto::id::DeviceId;

use super::facts::{read_setup, signer_of};
use super::notes::ComputerNotes;
use super::path_map::PathMap;
use super::{ComputerRecord, ComputerStatus, list_with_notes};
use crate::os::{names, simulated};
use crate::session::{ListedSnapshot, Session, SessionError, State};
use crate::vault::setup::ComputerSetup;

/// For each computer, the last backups of this many sets of paths are searched for its setup record.
const MAX_SEARCHED_PATH_SETS: usize = 8;

/// A setup record names the computer's main device, and the device that makes its nightly backups.
const MAX_DEVICES_PER_COMPUTER: usize = 2;

/// How a recovery on this computer has mapped the paths of its predecessor.
pub struct RecoveredPaths {
    /// The predecessor's home folder, as a snapshot stores it.
    pub(crate) old_home: String,
    pub(crate) map: PathMap,
}

/// The history that a snapshot belongs to, and how its paths map to those of the history's current computer.
#[derive(Debug)]
pub struct SnapshotOrigin {
    /// The number of the history.
    pub(crate) history: usize,
    /// The host name of the history's newest backup.
    pub host: String,
    /// The history is that of the computer that this code runs on.
    pub(crate) is_this_computer: bool,
    /// The history is of another computer, whose home folder has another path than the one here.
    pub(crate) has_foreign_home: bool,
    /// Applied in order, these map the snapshot's keys to those of the history's current computer.
    path_maps: Vec<PathMap>,
}

impl SnapshotOrigin {
    /// Returns the key that a file of the snapshot has on the history's current computer.
    #[must_use]
    pub(crate) fn current_key(&self, stored: &Bytes) -> Bytes {
        self.path_maps.iter().fold(stored.clone(), |key, map| map.apply(&key))
    }

    /// The inverse of [`SnapshotOrigin::current_key`]. Returns `None` if no key of the snapshot maps to `current`.
    #[must_use]
    pub(crate) fn stored_key(&self, current: &Bytes) -> Option<Bytes> {
        self.path_maps.iter().rev().try_fold(current.clone(), |key, map| map.invert(&key))
    }
}

/// One computer, without its predecessors.
#[derive(Debug, Clone, Default)]
struct Generation {
    /// Empty for the backups that were made with `--host NAME`. They record no device, and are grouped by that name.
    devices: BTreeSet<DeviceId>,
    is_this_computer: bool,
    successor: Option<DeviceId>,
    /// The host name of its newest backup.
    host: String,
    /// The times of its first and its last backup.
    active_ms: Option<RangeInclusive<u64>>,
    /// The home folder that its nightly backup has recorded.
    home: Option<String>,
}

impl Generation {
    fn has_made(&self, listed: &ListedSnapshot) -> bool {
        match signer_of(listed) {
            Some(signer) => self.devices.contains(&signer),
            None => self.devices.is_empty() && self.host == listed.snapshot.host,
        }
    }

    /// Returns whether it has made a nightly backup. Only those record a home folder.
    fn backs_up_nightly(&self) -> bool {
        self.home.is_some()
    }

    /// Returns the time of its last backup, or 0 if it has none.
    fn last_ms(&self) -> u64 {
        self.active_ms.as_ref().map_or(0, |times| *times.end())
    }

    /// Returns whether `other` continues this computer's history: as its successor, or by having the same host name, as
    /// after a reinstallation. The name does not count if both made nightly backups during the same period.
    fn is_continued_by(&self, other: &Self) -> bool {
        let are_concurrent = match (&self.active_ms, &other.active_ms) {
            (Some(period), Some(other_period)) => {
                let both_back_up_nightly = self.backs_up_nightly() && other.backs_up_nightly();
                both_back_up_nightly && period.start() < other_period.end() && other_period.start() < period.end()
            }
            _ => false,
        };
        let is_successor = self.successor.is_some_and(|successor| other.devices.contains(&successor));
        let has_same_host_name = !self.host.is_empty() && self.host == other.host;
        is_successor || (has_same_host_name && !are_concurrent)
    }

    /// Returns the maps from this generation's paths to those of its history's current computer. `recovered_paths` is
    /// the mapping of that computer's recovery, if it is known.
    fn path_maps(&self, current_home: &str, recovered_paths: Option<&RecoveredPaths>) -> Vec<PathMap> {
        if self.is_this_computer {
            return Vec::new();
        }
        let home = self.home.as_deref().unwrap_or_default();
        if let Some(recovered_paths) = recovered_paths
            && self.successor.is_some()
        {
            // The recovery's mapping starts from the last predecessor's paths, and this generation may be older. If it
            // had `/data/user`, and the last predecessor had `/data/user2`, first map the former to the latter.
            return vec![PathMap::of_homes(home, &recovered_paths.old_home), recovered_paths.map.clone()];
        }
        vec![PathMap::of_homes(home, current_home)]
    }
}

/// The histories of a vault's computers: each generation, with the origin of its snapshots.
pub(crate) struct Histories(Vec<(Generation, Arc<SnapshotOrigin>)>);

impl Histories {
    /// Builds the histories. `snapshots` must be those of `state`, sorted by time. `recovered_paths` is the path
    /// mapping of this computer's recovery, if it had one. Unreadable setup records are ignored.
    pub(crate) async fn read(
        session: &Session,
        state: &State,
        snapshots: &[ListedSnapshot],
        recovered_paths: Option<&RecoveredPaths>,
    ) -> Result<Self, SessionError> {
        let mut generations = read_generations(session, state, snapshots).await?;
        assign_backups_to_generations(session, &mut generations, snapshots);
        Ok(Self::from_generations(generations, recovered_paths))
    }

    /// Joins the generations that continue each other into histories, and maps their paths.
    fn from_generations(generations: Vec<Generation>, recovered_paths: Option<&RecoveredPaths>) -> Self {
        let histories = group_into_histories(generations);
        let this_computer = histories.values().flatten().find(|generation| generation.is_this_computer);
        let local_home = this_computer.and_then(|generation| generation.home.clone()).unwrap_or_else(local_home_folder);

        let mut origins = Vec::new();
        for (history, generations) in histories {
            origins.extend(origins_of_history(history, generations, &local_home, recovered_paths));
        }
        Self(origins)
    }

    /// Returns a snapshot's origin, or `None` for a snapshot of the live files. A forgotten snapshot by an unknown
    /// device is assigned by its host name.
    #[must_use]
    pub(crate) fn origin_of(&self, listed: &ListedSnapshot) -> Option<Arc<SnapshotOrigin>> {
        if listed.snapshot.is_of_live_files() {
            return None;
        }
        let host = &listed.snapshot.host;
        let by_signer = self.0.iter().find(|(generation, _)| generation.has_made(listed));
        let by_host_name = || self.0.iter().find(|(generation, _)| generation.host == *host);
        if let Some((_, origin)) = by_signer.or_else(by_host_name) {
            return Some(origin.clone());
        }
        // The computer is unknown. It gets a number that no history has, and its home folder is assumed to differ from
        // the one here.
        let unused_history_number = self.0.len();
        Some(Arc::new(SnapshotOrigin {
            history: unused_history_number,
            host: host.clone(),
            is_this_computer: false,
            has_foreign_home: true,
            path_maps: Vec::new(),
        }))
    }
}

/// Pairs each generation of one history with the origin of its snapshots. `local_home` is this computer's home folder,
/// and `local_recovery` is the path mapping of this computer's recovery, if it had one.
fn origins_of_history(
    history: usize,
    mut generations: Vec<Generation>,
    local_home: &str,
    local_recovery: Option<&RecoveredPaths>,
) -> Vec<(Generation, Arc<SnapshotOrigin>)> {
    // The history's current computer sorts last.
    generations.sort_by_key(|generation| (generation.is_this_computer, generation.last_ms()));
    let is_this_computer = generations.iter().any(|generation| generation.is_this_computer);
    let newest_host = generations.last().map(|generation| generation.host.clone()).unwrap_or_default();

    // The paths of all generations are translated into this home folder.
    let target_home = if is_this_computer {
        local_home.to_owned()
    } else {
        generations.iter().rev().find_map(|generation| generation.home.clone()).unwrap_or_default()
    };
    let has_foreign_home = !target_home.is_empty() && target_home != local_home;
    let history_recovery = if is_this_computer { local_recovery } else { None };

    let mut origins = Vec::new();
    for generation in generations {
        let path_maps = generation.path_maps(&target_home, history_recovery);
        let origin =
            SnapshotOrigin { history, host: newest_host.clone(), is_this_computer, has_foreign_home, path_maps };
        origins.push((generation, Arc::new(origin)));
    }
    origins
}

/// Returns a generation for each of the vault's computers, still without its host name and the times of its backups.
async fn read_generations(
    session: &Session,
    state: &State,
    snapshots: &[ListedSnapshot],
) -> Result<Vec<Generation>, SessionError> {
    let mut generations = Vec::<Generation>::new();
    let notes = ComputerNotes::read_available(session, state).await?;
    for computer in Box::pin(list_with_notes(session, state, snapshots, &notes)).await? {
        let setup = last_setup(session, state, snapshots, &computer).await;
        let setup_devices = setup
            .iter()
            .flat_map(|setup| setup.devices.iter().take(MAX_DEVICES_PER_COMPUTER))
            .flat_map(|id| id.parse());
        let mut generation = Generation {
            devices: computer.devices.iter().copied().chain(setup_devices).collect(),
            is_this_computer: computer.is_this_computer,
            successor: successor_of(&computer, &notes),
            home: setup.map(|setup| setup.home),
            ..Generation::default()
        };
        // Generations that share a device are the same computer, so merge them.
        let devices = generation.devices.clone();
        for duplicate in generations.extract_if(.., |earlier| !earlier.devices.is_disjoint(&devices)) {
            generation.devices.extend(duplicate.devices);
            generation.is_this_computer |= duplicate.is_this_computer;
            generation.successor = duplicate.successor.or(generation.successor);
            generation.home = duplicate.home.or(generation.home);
        }
        generations.push(generation);
    }
    Ok(generations)
}

/// Records each backup's time and host name in its generation. A backup that belongs to none starts a new generation.
fn assign_backups_to_generations(session: &Session, generations: &mut Vec<Generation>, snapshots: &[ListedSnapshot]) {
    for listed in snapshots.iter().filter(|listed| !listed.snapshot.is_of_live_files()) {
        let index = generations.iter().position(|generation| generation.has_made(listed)).unwrap_or(generations.len());
        if index == generations.len() {
            generations.push(Generation::default());
        }
        let generation = &mut generations[index];
        let made_ms = listed.snapshot.made_ms(session.now_ms());
        let first_ms = generation.active_ms.as_ref().map_or(made_ms, |times| *times.start());
        generation.active_ms = Some(first_ms..=made_ms);
        generation.host.clone_from(&listed.snapshot.host);
    }
    for generation in generations {
        if generation.is_this_computer && generation.host.is_empty() {
            generation.host = session.host().into();
        }
    }
}

/// Groups the generations that continue each other, directly or through others. The result is keyed by history number.
fn group_into_histories(generations: Vec<Generation>) -> BTreeMap<usize, Vec<Generation>> {
    // This is a simple union-find: each generation starts in a history of its own, and joining two histories renumbers
    // one of them.
    let mut history_numbers = Vec::from_iter(0..generations.len());
    for (earlier_index, earlier) in generations.iter().enumerate() {
        for (later_index, later) in generations.iter().enumerate() {
            if earlier.is_continued_by(later) {
                let old_number = history_numbers[earlier_index];
                let new_number = history_numbers[later_index];
                for number in history_numbers.iter_mut().filter(|number| **number == old_number) {
                    *number = new_number;
                }
            }
        }
    }
    let mut histories = BTreeMap::<usize, Vec<Generation>>::new();
    for (generation, number) in generations.into_iter().zip(history_numbers) {
        histories.entry(number).or_default().push(generation);
    }
    histories
}

fn successor_of(computer: &ComputerRecord, notes: &ComputerNotes) -> Option<DeviceId> {
    match computer.status {
        ComputerStatus::Active => None,
        ComputerStatus::Replaced { by } => Some(by),
        // A successor that was later lost itself has been revoked, but still continues the history.
        ComputerStatus::Retired | ComputerStatus::Distrusted => {
            notes.successors(&computer.devices).into_iter().max_by_key(|(_, since_ms)| *since_ms).map(|(by, _)| by)
        }
    }
}

/// Returns the user's home folder, as a snapshot stores it. It is empty if unknown, and in a simulation.
pub(crate) fn local_home_folder() -> String {
    match std::env::home_dir() {
        Some(home) if !simulated::is_on() => {
            String::from_utf8_lossy(&names::stored(&potluck_sys::os::canonical(&home).unwrap_or(home))).into_owned()
        }
        _ => String::new(),
    }
}

/// Returns a computer's newest setup record, or `None` if it has none. A record that an untrusted guest has signed may
/// be forged, so an empty record is returned in its place.
async fn last_setup(
    session: &Session,
    state: &State,
    snapshots: &[ListedSnapshot],
    computer: &ComputerRecord,
) -> Option<ComputerSetup> {
    // Manual backups of other paths carry no record, so try the newest backup of each set of paths.
    let mut seen_path_sets = BTreeSet::new();
    let backups =
        snapshots.iter().rev().filter(|listed| computer.has_signed(listed) && !listed.snapshot.is_of_live_files());
    let newest = Vec::from_iter(
        backups.filter(|listed| seen_path_sets.insert(&listed.snapshot.paths)).take(MAX_SEARCHED_PATH_SETS),
    );
    for listed in newest {
        if let Ok(Some(setup)) = read_setup(session, state, listed).await {
            let is_by_owner = listed.guest.is_none();
            let is_trusted = is_by_owner || session.snapshot_list().counts_as_own(listed);
            return Some(if is_trusted { setup } else { ComputerSetup::default() });
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    fn computer(number: u8, host: &str, active_ms: RangeInclusive<u64>) -> Generation {
        Generation {
            devices: [DeviceId([number; 32])].into(),
            host: host.into(),
            active_ms: Some(active_ms),
            home: Some(format!("/u/{number}")),
            ..Generation::default()
        }
    }

    fn origins(generations: Vec<Generation>) -> Vec<Arc<SnapshotOrigin>> {
        let Histories(mut all) = Histories::from_generations(generations, None);
        all.sort_by_key(|(generation, _)| generation.devices.clone());
        all.into_iter().map(|(_, origin)| origin).collect()
    }

    #[test]
    fn successors_continue_a_history_in_their_own_home_folder() {
        let replaced_by = |number, old| Generation { successor: Some(DeviceId([number; 32])), ..old };
        let all = origins(vec![
            replaced_by(2, computer(1, "first", 0..=5)),
            replaced_by(3, computer(2, "second", 4..=8)),
            Generation { is_this_computer: true, ..computer(3, "third", 9..=9) },
            computer(4, "other", 0..=9),
        ]);
        assert!(all[..3].iter().all(|it| it.history == all[2].history && it.is_this_computer && it.host == "third"));
        assert_eq!(all[0].current_key(&"u/1/a".into()), "u/3/a");
        assert_eq!(all[1].stored_key(&"u/3/a".into()).unwrap(), "u/2/a");
        assert!(all[3].history != all[2].history && all[3].has_foreign_home && !all[0].has_foreign_home);
    }

    #[test]
    fn a_name_joins_two_keys_unless_they_back_up_side_by_side() {
        let are_joined = |second| {
            let all = origins(vec![computer(1, "pc", 0..=5), second]);
            all[0].history == all[1].history
        };
        assert!(are_joined(computer(2, "pc", 6..=9)));
        assert!(are_joined(Generation { home: None, ..computer(2, "pc", 3..=9) }), "backups by hand");
        assert!(!are_joined(computer(2, "pc", 3..=9)));
    }
}
