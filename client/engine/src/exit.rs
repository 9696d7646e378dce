//! The ways in which work on a vault can end, and the number that a process reports for each.
//!
//! Code compares the variants and never the numbers, because two variants share one.

use std::fmt;

use potluck_proto::verdict::{Answer, Verdict};

/// How a task or a command has ended. A later variant counts as worse.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ExitCode {
    /// All was done.
    Success,
    /// This machine or this program has failed, or the quota is full.
    Fault,
    /// The request is wrong.
    Usage,
    /// Some files were left out, and the rest is done.
    LeftOut,
    /// Something that was named is not there.
    Missing,
    /// A key, a passphrase, an invite or the admission is wrong.
    Keys,
    /// Too few nodes can be reached. A later try may succeed.
    Unavailable,
    /// Data is damaged, or the state is older than one seen before.
    Damaged,
    /// Another process is writing to the vault.
    Busy,
    /// The verdict is Careful.
    Careful,
    /// The verdict is No.
    Unreadable,
    /// Another process has this node's key.
    RunsElsewhere,
    /// A signal has stopped the work.
    Interrupted,
}

impl ExitCode {
    /// All codes, in their order.
    pub const ALL: &[Self] = &[
        Self::Success,
        Self::Fault,
        Self::Usage,
        Self::LeftOut,
        Self::Missing,
        Self::Keys,
        Self::Unavailable,
        Self::Damaged,
        Self::Busy,
        Self::Careful,
        Self::Unreadable,
        Self::RunsElsewhere,
        Self::Interrupted,
    ];

    fn row(self) -> (u8, &'static str) {
        match self {
            Self::Success => (0, "success"),
            Self::Fault => (1, "a fault of this machine or program, or the quota is full"),
            Self::Usage => (2, "wrong arguments"),
            Self::LeftOut => (3, "some files were left out, and the rest is done"),
            Self::Missing => (3, "something named is not there"),
            Self::Keys => (4, "a key, passphrase, invite or admission is wrong"),
            Self::Unavailable => (5, "not enough nodes can be reached: trying again later helps"),
            Self::Damaged => (6, "damaged data, or a state older than one seen before"),
            Self::Busy => (7, "another process is writing to the vault"),
            Self::Careful => (8, "status: careful, somebody should act"),
            Self::Unreadable => (9, "status: some data cannot be read"),
            Self::RunsElsewhere => (10, "node run: this node already runs elsewhere"),
            Self::Interrupted => (130, "interrupted"),
        }
    }

    /// What it stands for, as a part of a sentence.
    pub(crate) fn meaning(self) -> &'static str {
        self.row().1
    }

    /// What a process exits with.
    #[must_use]
    pub fn number(self) -> u8 {
        self.row().0
    }

    /// Reads the number of another Potluck process. 3 is taken for the worse of its two meanings, and an unknown
    /// number for a fault.
    #[must_use]
    pub fn of_number(number: u8) -> Self {
        Self::ALL.iter().copied().rfind(|code| code.number() == number).unwrap_or(Self::Fault)
    }

    /// [`Self::LeftOut`] unless the count is 0.
    #[must_use]
    pub fn of_left_out(files: u64) -> Self {
        if files > 0 { Self::LeftOut } else { Self::Success }
    }

    /// What a verdict means for a script.
    #[must_use]
    pub fn of_verdict(verdict: &Verdict) -> Self {
        match verdict.answer {
            Answer::Unknown if !verdict.counting => Self::Unavailable,
            Answer::Yes | Answer::Unknown => Self::Success,
            Answer::Careful => Self::Careful,
            Answer::No => Self::Unreadable,
        }
    }

    /// A table of all numbers and their meanings, for a help page.
    #[must_use]
    pub fn help() -> String {
        let lines = Self::ALL.iter().map(|code| format!("\n  {:<5}{}", code.number(), code.row().1));
        lines.fold("Exit codes:".into(), |page, line| page + &line)
    }
}

impl fmt::Display for ExitCode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.number().fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_worst_code_has_the_highest_number_and_scripts_keep_theirs() {
        assert!(ExitCode::ALL.is_sorted());
        let numbers = Vec::from_iter(ExitCode::ALL.iter().map(|code| code.number()));
        assert_eq!(numbers, [0, 1, 2, 3, 3, 4, 5, 6, 7, 8, 9, 10, 130]);
        assert!(numbers.into_iter().all(|number| ExitCode::of_number(number).number() == number));
        assert_eq!([3, 101].map(ExitCode::of_number), [ExitCode::Missing, ExitCode::Fault]);
    }
}
