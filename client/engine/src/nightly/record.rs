//! Records when a scheduled *profile* (a TOML file that describes a backup run) last succeeded or failed, so that
//! `potluck status` can report overdue backups.
//!
//! A failed run leaves nothing in the vault, so the record is a file in the local folder of the device that backs up.
//! Layout: LOCAL-STATE.md, "Record of a profile".

use std::fs;
use std::path::{Path, PathBuf};

use potluck_sys::durable;
use serde::{Deserialize, Serialize};

use super::files::{self, AgentError, error_at};
use super::{FinishedStep, StepId, StepKind};
use crate::exit::ExitCode;
use crate::local::home::VaultFolder;
use crate::os::NameBytes;

const PREFIX: &str = "run-";
const SUFFIX: &str = ".toml";

/// The maximum number of characters that are kept of an error message.
const MAX_REASON_CHARS: usize = 600;

const UNREACHED: &str = "too few machines answered";
const INTERRUPTED: &str = "it was interrupted";

/// The results of one profile's backups into one vault. Times are milliseconds since 1970.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProfileRecord {
    /// The profile's file.
    pub profile: PathBuf,
    /// When it was first known to be scheduled.
    pub(crate) since_ms: u64,
    /// When its backups last succeeded.
    pub succeeded_ms: Option<u64>,
    /// The last run, if it failed.
    pub(crate) failure: Option<RunFailure>,
}

/// A run that has failed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RunFailure {
    /// When it ended.
    pub(crate) ended_ms: u64,
    /// The reason, as a clause.
    pub(crate) why: String,
}

impl RunFailure {
    /// Whether a later run may succeed without the user's help.
    #[must_use]
    pub(crate) fn is_transient(&self) -> bool {
        [UNREACHED, INTERRUPTED, ExitCode::Busy.meaning()].contains(&self.why.as_str())
    }
}

/// An event that updates a profile's record.
#[derive(Clone, Copy)]
#[expect(missing_docs, reason = "each variant describes its fields")]
pub enum ProfileEvent<'a> {
    /// The profile's timer has been installed.
    Installed,
    /// The profile has run the steps that are `done`. `errors` has the message of each step that an error has ended.
    /// Only a run that `is_scheduled` creates a new record.
    Ran { done: &'a [FinishedStep], is_scheduled: bool, errors: &'a [(StepId, String)] },
}

impl ProfileRecord {
    /// Reads all records in a device's folder.
    pub fn all(folder: &VaultFolder) -> Vec<Result<Self, AgentError>> {
        let is_record = |name: &[u8]| name.starts_with(PREFIX.as_bytes()) && name.ends_with(SUFFIX.as_bytes());
        let entries = fs::read_dir(folder.path()).into_iter().flatten().flatten();
        let mut paths: Vec<PathBuf> =
            entries.filter(|entry| is_record(entry.file_name().as_bytes())).map(|entry| entry.path()).collect();
        paths.sort();
        paths.iter().filter_map(|path| Self::read(path).transpose()).collect()
    }

    fn read(path: &Path) -> Result<Option<Self>, AgentError> {
        files::read_text(path)?
            .map(|text| toml::from_str(&text).map_err(|error| error_at(path)(error.message())))
            .transpose()
    }

    /// Returns the path of a profile's record, whose name has a hash of the profile's path.
    fn path(vault: &VaultFolder, profile: &Path) -> Result<PathBuf, AgentError> {
        let hash = blake3::hash(profile.canonicalize().map_err(error_at(profile))?.as_os_str().as_bytes());
        Ok(vault.path().join(format!("{PREFIX}{}{SUFFIX}", &hash.to_hex()[..16])))
    }

    /// Whether a profile is known to be scheduled with the device of this folder.
    #[must_use]
    pub fn exists(vault: &VaultFolder, profile: &Path) -> bool {
        Self::path(vault, profile).is_ok_and(|path| path.exists())
    }

    /// Deletes a profile's record, because it is no longer scheduled.
    pub fn delete(vault: &VaultFolder, profile: &Path) -> Result<(), AgentError> {
        let path = Self::path(vault, profile)?;
        fs::remove_file(&path).and_then(|()| durable::sync_name(&path)).map_err(error_at(&path))
    }

    /// Copies a profile's record to the device that backs up from now on, so that overdue backups are still detected.
    /// If the `former` device has no record, the newest commit that it has seen counts as its last backup.
    pub fn hand_over(former: &VaultFolder, vault: &VaultFolder, profile: &Path) -> Result<(), AgentError> {
        let seen_ms = former.seen().ok().map(|seen| seen.committed_ms).filter(|ms| *ms > 0);
        let guess =
            seen_ms.map(|since_ms| Self { profile: profile.into(), since_ms, succeeded_ms: None, failure: None });
        match Self::read(&Self::path(former, profile)?).ok().flatten().or(guess) {
            Some(record) if !Self::exists(vault, profile) => record.write(&Self::path(vault, profile)?),
            _ => Ok(()),
        }
    }

    fn write(&self, path: &Path) -> Result<(), AgentError> {
        durable::replace(path, toml::to_string(self).map_err(error_at(path))?.as_bytes()).map_err(error_at(path))
    }

    /// Updates a profile's record in each vault that it backs up to. `backups` has the vault of each backup step, in
    /// order, where it is known. Returns a warning for each failure.
    #[must_use]
    pub fn update_all(
        profile: &Path,
        backups: &[Option<VaultFolder>],
        event: ProfileEvent<'_>,
        now_ms: u64,
    ) -> Vec<String> {
        let failures = backups.iter().flatten().filter_map(|vault| {
            let numbers = (1..=backups.len()).filter(|number| backups[number - 1].as_ref() == Some(vault));
            Self::update(vault, profile, event, &Vec::from_iter(numbers), now_ms).err()
        });
        failures.map(|why| format!("'potluck status' will not know how this profile fares: {why}")).collect()
    }

    /// Updates a profile's record in one vault. `backups` are the numbers of the backup steps that go to that vault.
    pub fn update(
        vault: &VaultFolder,
        profile: &Path,
        event: ProfileEvent<'_>,
        backups: &[usize],
        now_ms: u64,
    ) -> Result<(), AgentError> {
        let path = Self::path(vault, profile)?;
        let mut record = match (Self::read(&path), event) {
            (Ok(Some(record)), _) => record,
            (Ok(None), ProfileEvent::Ran { is_scheduled: false, .. }) => return Ok(()),
            _ => Self { profile: profile.into(), since_ms: now_ms, succeeded_ms: None, failure: None },
        };
        match event {
            // Keep the path as it is spelled now, because the timer is looked up by that spelling.
            ProfileEvent::Installed => record.profile = profile.into(),
            ProfileEvent::Ran { done, errors, .. } => {
                let why = backups.iter().find_map(|number| failure_reason(done, errors, *number));
                if why.is_none() {
                    record.succeeded_ms = Some(now_ms);
                }
                record.failure = why.map(|why| RunFailure { ended_ms: now_ms, why });
            }
        }
        record.write(&path)
    }
}

/// Returns why the backup step with this number has failed, or `None` if it has succeeded.
fn failure_reason(done: &[FinishedStep], errors: &[(StepId, String)], number: usize) -> Option<String> {
    let step = StepId { kind: StepKind::Backup, number };
    let backup = done.iter().find(|done| done.step == step);
    let error = errors.iter().rfind(|(id, _)| *id == step);
    Some(match backup.map(|done| (done.result, done.result.code)) {
        // Files without space are reported through the snapshot's gaps.
        Some((ending, _)) if ending.is_success() || (ending.is_out_of_space() && !ending.missed_whole_source) => {
            return None;
        }
        Some((ending, _)) if ending.is_finished => "a folder or a disk was missing".into(),
        Some((_, ExitCode::Unavailable)) => UNREACHED.into(),
        // `None` means that the backup step has not run at all.
        None if done.iter().any(|done| done.step.kind == StepKind::Before) => "the command before it failed".into(),
        None | Some((_, ExitCode::Interrupted)) => INTERRUPTED.into(),
        Some((_, ExitCode::Busy)) => ExitCode::Busy.meaning().into(),
        Some((_, code)) => match error {
            Some((_, text)) => text.trim_end_matches('.').chars().take(MAX_REASON_CHARS).collect(),
            None => code.meaning().into(),
        },
    })
}
