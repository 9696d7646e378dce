//! Draws a sequence's events from its seed. Each event draws its own details when it happens.

use rand::RngExt;
use rand::seq::{IndexedRandom, SliceRandom};

use crate::life::LifeSeed;

/// Each script takes so many of all ordered pairs in turn, and so many by chance.
const PAIRS: usize = 5;
const RANDOM_PAIRS: usize = 2;

/// It has no common divisor with the number of pairs, so each pair gets its turn.
const STRIDE: usize = 101;

/// What the member does or suffers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum SequenceEvent {
    /// Files are added, rewritten and deleted.
    Edit,
    /// A file moves to another folder.
    Move,
    /// A bit flips, and the file keeps its size and time. At times it is also renamed.
    Rot,
    /// The disk goes, gives way to a blank or a borrowed one, or returns.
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
    /// `potluck copy`, with a disk that otherwise lies in a drawer.
    Copy,
    /// `potluck vault recode`.
    Recode,
    /// `potluck prune`.
    Prune,
    /// The cluster loses all blocks of data, and keeps the lists of files.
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
    /// They do that in its mount.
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
    /// All but the night and the daily work, which may come between any two.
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

    /// The daily work. What has more cases is listed more often.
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
    // A damaged vault refuses much, so most losses come late.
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
