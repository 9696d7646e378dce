//! How the backups of a scheduled profile have gone, for `potluck status`.
//!
//! A run that fails leaves nothing in the vault, so the record lies in the folder of the device that backs up. Layout:
//! FORMAT.md, "Record of a profile".

use std::fs::{self, File};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use potluck_proto::durable;
use potluck_proto::text::Text;
use serde::{Deserialize, Serialize};

use super::Done;
use super::reading::Step;
use crate::cli::context::Context;
use crate::cli::failure;
use crate::cli::options::Options;
use crate::cli::screen::Screen;
use crate::exit::ExitCode;
use crate::human;
use crate::os::NameBytes;
use crate::session::VaultFolder;

const PREFIX: &str = "run-";
const SUFFIX: &str = ".toml";

/// Longest record, in bytes.
const FILE_LIMIT: u64 = 16 << 10;

/// One profile's backups into one vault. Times are milliseconds since 1970.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::cli) struct Record {
    pub(in crate::cli) profile: PathBuf,
    /// When it was first known to be scheduled.
    pub(in crate::cli) since_ms: u64,
    /// When its backups last went well.
    pub(in crate::cli) succeeded_ms: Option<u64>,
    /// The last run, unless it went well.
    pub(in crate::cli) failure: Option<Failure>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::cli) struct Failure {
    pub(in crate::cli) ended_ms: u64,
    pub(in crate::cli) why: String,
}

/// What has happened to a profile.
#[derive(Clone, Copy)]
pub(super) enum News<'a> {
    /// Its timer is installed.
    Installed,
    /// It has run. A run that `is_scheduled` begins a record, and any other only continues one.
    Ran { done: &'a [Done], is_scheduled: bool },
}

impl Record {
    /// The records in a device's folder, each with the error if it cannot be read.
    pub(in crate::cli) fn all(folder: &VaultFolder) -> Vec<anyhow::Result<Self>> {
        let is_record = |name: &[u8]| name.starts_with(PREFIX.as_bytes()) && name.ends_with(SUFFIX.as_bytes());
        let entries = fs::read_dir(folder.path()).into_iter().flatten().flatten();
        let mut paths: Vec<PathBuf> =
            entries.filter(|entry| is_record(entry.file_name().as_bytes())).map(|entry| entry.path()).collect();
        paths.sort();
        paths.iter().filter_map(|path| Self::read(path).with_context(|| human::path(path)).transpose()).collect()
    }

    fn read(path: &Path) -> anyhow::Result<Option<Self>> {
        let text = match File::open(path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            file => Text::read(file?, FILE_LIMIT)?,
        };
        Ok(Some(toml::from_str(text.as_str()?).map_err(|error| anyhow::anyhow!("{}", error.message()))?))
    }
}

/// Updates the record in each vault that the profile's `steps` back up into.
pub(super) fn keep(profile: &Path, steps: &[Step], news: News<'_>, options: &Options, screen: &Screen) {
    // Each vault with the time, and with the numbers of its backups.
    let mut vaults: Vec<(VaultFolder, u64, Vec<usize>)> = Vec::new();
    let backups = (1..).zip(steps.iter().filter(|step| step.command == "backup"));
    for (number, step) in backups.filter(|(_, step)| !step.flags().any(|flag| flag == "--dry-run")) {
        let own = step.arguments().ok().map(|line| line.command.options_over(options));
        // The step itself says why its vault cannot be found.
        let Some(context) = own.and_then(|own| Context::new(own, screen).ok()) else { continue };
        let Ok(vault) = context.folder() else { continue };
        match vaults.iter_mut().find(|(known, ..)| *known == vault) {
            Some((.., numbers)) => numbers.push(number),
            None => vaults.push((vault, (context.environment.clock)(), vec![number])),
        }
    }
    for (vault, now_ms, numbers) in vaults {
        if let Err(error) = update(&vault, profile, news, &numbers, now_ms) {
            screen.warn(format!("'potluck status' will not know how this profile fares: {}", failure::text(&error)));
        }
    }
}

fn update(vault: &VaultFolder, profile: &Path, news: News<'_>, backups: &[usize], now_ms: u64) -> anyhow::Result<()> {
    let hash = blake3::hash(profile.canonicalize()?.as_os_str().as_bytes());
    let path = vault.path().join(format!("{PREFIX}{}{SUFFIX}", &hash.to_hex()[..16]));
    let mut record = match (Record::read(&path), news) {
        (Ok(Some(record)), _) => record,
        (Ok(None), News::Ran { is_scheduled: false, .. }) => return Ok(()),
        _ => Record { profile: profile.into(), since_ms: now_ms, succeeded_ms: None, failure: None },
    };
    match news {
        // The timer is found by this spelling of the path.
        News::Installed => record.profile = profile.into(),
        News::Ran { done, .. } => {
            let why = backups.iter().find_map(|number| why_not(done, *number));
            record.succeeded_ms = if why.is_none() { Some(now_ms) } else { record.succeeded_ms };
            record.failure = why.map(|why| Failure { ended_ms: now_ms, why });
        }
    }
    durable::replace(&path, toml::to_string(&record)?.as_bytes()).with_context(|| human::path(&path))
}

/// Why the backup with this number has not gone well, if it has not.
fn why_not(done: &[Done], number: usize) -> Option<String> {
    Some(match done.iter().find(|done| (done.command, done.number) == ("backup", number)) {
        Some(backup) if backup.went_well => return None,
        Some(backup) if backup.kept => "a folder or a disk was missing".into(),
        Some(Done { code: ExitCode::Unavailable, .. }) => "too few machines answered".into(),
        None if done.iter().any(|done| done.command == "before") => "the command before it failed".into(),
        None | Some(Done { code: ExitCode::Interrupted, .. }) => "it was interrupted".into(),
        Some(Done { code, .. }) => format!("its exit code was {code}"),
    })
}
