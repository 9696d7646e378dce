//! Generates a sequence's events from its seed. Consecutive seeds together cover every ordered pair of the main events.
//! Each event picks its own details when it runs.

use rand::RngExt;
use rand::seq::{IndexedRandom, SliceRandom};

use crate::life::LifeSeed;

/// The number of ordered pairs that each script takes in rotation, and the number that it picks at random.
const PAIRS: usize = 5;
const RANDOM_PAIRS: usize = 2;

/// The step of the rotation. It is coprime to the number of pairs, so every pair is reached.
const STRIDE: usize = 101;

/// An action of the user, or a failure.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum SequenceEvent {
    /// Files are added, rewritten and deleted.
    Edit,
    /// A file moves to another folder.
    Move,
    /// A bit flips, and the file keeps its size and time. At times it is also renamed.
    Rot,
    /// The external disk is unplugged, is swapped for a blank or borrowed one, or returns.
    Disk,
    /// The nightly backup gains or loses a folder.
    Folders,
    /// `potluck tag` on the newest backup.
    Tag,
    /// `potluck forget --erase`, at times with the other computer's name.
    Erase,
    /// `potluck undelete --since`.
    Undelete,
    /// `potluck give`.
    Gift,
    /// `potluck copy`, to a disk that is otherwise unplugged.
    Copy,
    /// `potluck vault recode`.
    Recode,
    /// `potluck prune`.
    Prune,
    /// The cluster loses all data stripes, but keeps the metadata.
    Loss,
    /// A thief erases, forgets or scrambles, and `potluck recover --stolen` follows.
    Theft,
    /// `potluck recover`.
    Recovery,
    /// `potluck recover --replace`.
    Handover,
    /// A month passes, which ends with a night.
    Month,
    /// Both agents run.
    Night,
    /// Programs change notes, folders, a database and a repository on the computer's disk.
    LocalWork,
    /// The same programs run in the computer's mount.
    MountWork,
    /// The computer loses its network, until it next needs the cluster. Both mounts are used meanwhile.
    Offline,
    /// A folder is deleted in the mount, work goes on, and `potluck undelete --since` follows.
    Deletion,
    /// Ransomware rewrites the live files, or the member regrets some work. `potluck undelete --since` reverts that.
    Revert,
    /// `potluck restore`, `get` or `dump --target` write over the computer's own files.
    RestoreInPlace,
    /// A film that the vault has had before is moved into the mount, or is `put` and then removed.
    MoveIn,
}

impl SequenceEvent {
    /// The main events: all except the night and the daily work, which may come between any two of them.
    pub const PAIRED: [Self; 17] = [
        Self::Edit,
        Self::Move,
        Self::Rot,
        Self::Disk,
        Self::Folders,
        Self::Tag,
        Self::Erase,
        Self::Undelete,
        Self::Gift,
        Self::Copy,
        Self::Recode,
        Self::Prune,
        Self::Loss,
        Self::Theft,
        Self::Recovery,
        Self::Handover,
        Self::Month,
    ];

    /// The daily work. An event with more cases is listed more often.
    const DAILY: [Self; 13] = [
        Self::LocalWork,
        Self::LocalWork,
        Self::MountWork,
        Self::Offline,
        Self::Offline,
        Self::Offline,
        Self::Deletion,
        Self::Deletion,
        Self::Revert,
        Self::RestoreInPlace,
        Self::RestoreInPlace,
        Self::MoveIn,
        Self::MoveIn,
    ];

    /// Whether the computer needs no network for it.
    pub(super) fn works_offline(self) -> bool {
        use SequenceEvent::{Disk, Edit, Folders, LocalWork, MountWork, Move, Rot};
        matches!(self, Edit | Move | Rot | Disk | Folders | LocalWork | MountWork)
    }

    pub(super) fn may_change_snapshots(self) -> bool {
        !self.works_offline() && !matches!(self, Self::Offline | Self::RestoreInPlace | Self::MoveIn)
    }
}

pub(super) fn draw(seed: &LifeSeed) -> Vec<SequenceEvent> {
    let kinds = SequenceEvent::PAIRED.len();
    let all = kinds * kinds;
    let pair = |number: usize| [number / kinds % kinds, number % kinds].map(|at| SequenceEvent::PAIRED[at]);
    let mut rng = seed.rng(2000);
    let first = seed.seed as usize % all * PAIRS;
    let mut pairs = Vec::from_iter((first..first + PAIRS).map(|turn| pair(turn * STRIDE)));
    pairs.extend((0..RANDOM_PAIRS).map(|_| pair(rng.random_range(0..all))));
    pairs.shuffle(&mut rng);
    // A damaged vault rejects many commands, so most losses are moved to the end.
    if rng.random_ratio(2, 3) {
        pairs.sort_by_key(|pair| pair.contains(&SequenceEvent::Loss));
    }
    let mut events = Vec::new();
    for event in pairs.into_iter().flatten() {
        events.push(event);
        while rng.random_ratio(1, 2) {
            events.extend(SequenceEvent::DAILY.choose(&mut rng));
        }
        events.extend(rng.random_ratio(2, 5).then_some(SequenceEvent::Night));
    }
    events
}
