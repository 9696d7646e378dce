//! The agent's released names. Their work is done in [`crate::nightly`] and [`crate::health`].

pub use crate::health::{Findings, Letter, Told};
use crate::health::{LocalFacts, ScheduledBackup, Status};
use crate::nightly::Record;
pub use crate::nightly::{
    AgentError, AgentFile, Cause, Circumstances, Hold, Hours, Journal, Next, Outcome, Run, Settings, masked,
};
use crate::session::Copies;

/// A cause that holds now. It has never had a public field or method.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct Finding;

impl Findings {
    /// Judges the runs. A person's own run of the profile has last succeeded `by_hand_ms`.
    #[must_use]
    pub fn of_runs(journal: &Journal, by_hand_ms: Option<u64>, hold: Option<Hold>, now_ms: u64) -> Self {
        let record = Record { profile: "nightly.toml".into(), since_ms: 0, succeeded_ms: by_hand_ms, failure: None };
        let mut status =
            Status::at_home(LocalFacts { journal: Some(journal.clone()), hold, ..LocalFacts::default() }, now_ms);
        status.scheduled.push(ScheduledBackup { is_nightly: true, record: Some(record), ..ScheduledBackup::default() });
        Self::of(&status)
    }

    /// Adds that the member should find the paper, if its words were last shown a year ago.
    pub fn add_paper(&mut self, words_checked_ms: Option<u64>, now_ms: u64) {
        self.add(&Status::at_home(LocalFacts { words_checked_ms, ..LocalFacts::default() }, now_ms));
    }

    /// Adds that it is time to plug a copy's disk in.
    pub fn add_copies(&mut self, copies: &Copies, now_ms: u64) {
        self.add(&Status::at_home(LocalFacts { copies: copies.clone(), ..LocalFacts::default() }, now_ms));
    }

    /// Adds the newest version that two members run, if that is newer than this program.
    pub fn add_versions<'a>(&mut self, own: &str, members: impl Iterator<Item = &'a str>) {
        let members_versions = members.map(String::from).collect();
        self.add(&Status::at_home(LocalFacts { version: own.into(), members_versions, ..LocalFacts::default() }, 0));
    }

    /// Adds that the agent cannot write its own files, so no run can begin.
    pub fn add_full_disk(&mut self) {
        self.add(&Status::at_home(LocalFacts { is_disk_full: true, ..LocalFacts::default() }, 0));
    }

    /// Adds that the settings have a slip.
    pub fn add_unreadable_settings(&mut self) {
        self.add(&Status::at_home(LocalFacts { settings_flaw: Some(String::new()), ..LocalFacts::default() }, 0));
    }
}
