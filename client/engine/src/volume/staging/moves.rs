//! Staged moves of folders. Each is one record, however many entries the vault has in that folder.
//!
//! Unlike a change, a move must not be committed twice: after `mv a b; mkdir a`, that would move the new folder too. So
//! the staging notes each commit that carries moves before it is sent, and a state that includes one has those moves.

use std::io;
use std::sync::Arc;

use potluck_proto::sync::Mutex;

use super::changes::Record;
use super::disk::Disk;
use super::folder_move::FolderMove;
use super::{Frozen, Put, Staging};
use crate::session::{CommitStamp, State};

/// The ending of the empty file that notes an attempt. An empty file fits on a full disk.
const ATTEMPT: &str = ".moved";

/// A commit that has the moves before a position of the journal.
#[derive(Debug, Clone, Copy)]
struct Attempt {
    position: u64,
    commit: CommitStamp,
}

impl Attempt {
    fn file_name(&self) -> String {
        format!("{:x}-{:x}-{:x}{ATTEMPT}", self.position, self.commit.number, self.commit.counter)
    }

    fn of_file(name: &str) -> Option<Self> {
        let mut numbers = name.strip_suffix(ATTEMPT)?.split('-').map(|digits| u64::from_str_radix(digits, 16).ok());
        let position = numbers.next()??;
        Some(Self { position, commit: CommitStamp { number: numbers.next()??, counter: numbers.next()?? } })
    }
}

/// The commits with moves whose outcome is not recorded yet.
#[derive(Clone, Default)]
pub(super) struct MoveAttempts(Arc<Mutex<Vec<Attempt>>>);

impl MoveAttempts {
    pub(super) fn read(disk: &dyn Disk) -> io::Result<Self> {
        Ok(Self(Arc::new(Mutex::new(disk.names()?.iter().filter_map(|name| Attempt::of_file(name)).collect()))))
    }

    /// Forgets the attempts that have none of these moves, and returns the names of their files.
    pub(super) fn retain_for(&self, moves: &[FolderMove]) -> Vec<String> {
        let is_obsolete = |attempt: &mut Attempt| moves.first().is_none_or(|first| first.position >= attempt.position);
        self.0.lock().extract_if(.., is_obsolete).map(|attempt| attempt.file_name()).collect()
    }

    pub(super) fn last_position(&self) -> Option<u64> {
        self.0.lock().iter().map(|attempt| attempt.position).max()
    }
}

impl Staging {
    /// The moves at or after a position of the journal, in order.
    pub(in crate::volume) fn moves_since(&self, position: u64) -> &[FolderMove] {
        let moves = &self.changes.moves;
        &moves[moves.partition_point(|step| step.position < position)..]
    }

    /// The position from which on a state lacks the moves.
    pub(in crate::volume) fn first_move_missing_in(&self, state: &State) -> u64 {
        let attempts = self.move_attempts.0.lock();
        attempts.iter().filter(|attempt| state.includes(attempt.commit)).map(|it| it.position).max().unwrap_or(0)
    }

    /// Whether there are no moves, or a commit with moves has been noted.
    #[cfg(test)]
    pub(in crate::volume) fn has_announced_moves(&self) -> bool {
        self.changes.moves.is_empty() || self.move_attempts.last_position().is_some()
    }

    /// Whether a commit may have stored changes that are still staged.
    pub(in crate::volume) fn may_be_committed(&self) -> bool {
        self.has_unsettled_commit
    }

    /// Stages the puts and then the moves, or nothing.
    pub(in crate::volume) fn put_and_move(
        &mut self,
        puts: Vec<Put>,
        moves: Vec<FolderMove>,
        now_ms: u64,
    ) -> io::Result<()> {
        let mut records = self.sets(puts, now_ms);
        records.extend(moves.iter().map(|step| (step.source.clone(), Record::Move(step.clone()))));
        self.append(records, &[])?;
        for step in &moves {
            step.rekey(&mut self.sent);
            // That earlier moment has other keys.
            self.small_save = None;
        }
        Ok(())
    }

    /// A job that notes a commit of frozen moves. It must succeed before the commit is sent.
    pub(in crate::volume) fn announce_moves(
        &self,
        frozen: &Frozen,
    ) -> impl Fn(CommitStamp) -> io::Result<()> + Send + Sync + use<> {
        let disk = self.journal.disk.clone();
        let attempts = self.move_attempts.clone();
        let position = frozen.position;
        move |commit| {
            let attempt = Attempt { position, commit };
            disk.replace(&attempt.file_name(), &[])?;
            attempts.0.lock().push(attempt);
            Ok(())
        }
    }
}
