//! Reads a *profile*, the TOML file that describes a scheduled run. `editing` modifies it.
//!
//! Each section, such as `[backup]`, is a command that becomes one *step* of the run, and each key is one of that
//! command's options. A key above the sections applies to all of them. The *nightly* profile is the one that `potluck
//! join` creates and the agent runs.

mod disks;
mod editing;
mod section;

use std::error::Error;
use std::fs::File;
use std::ops::Range;
use std::path::{Path, PathBuf};

use potluck_net::MIN_RATE_LIMIT;
use potluck_proto::human::ByteSize;
use potluck_proto::text::{Text, excerpt, format_parse_error};
use toml::de::DeTable;
use toml::{Table, Value};

pub use self::section::ProfileSection;
use super::{StepId, StepKind};
use crate::human;
use crate::known_paths::PathKind;
use crate::local::home::{VaultFolder, expanded};
use crate::session::RateLimits;

/// The steps that can have a section.
const SECTIONS: [StepKind; 4] = [StepKind::Backup, StepKind::Forget, StepKind::Prune, StepKind::Check];
const HEADINGS: &str = "[backup], [forget], [prune], [check]";

/// The keys that apply to the run as a whole.
const RUN_KEYS: [&str; 4] = ["before", "after", "metrics", "name"];

/// The maximum file size, enough for tens of thousands of paths. Parsing takes up to 100 times as much memory.
const FILE_LIMIT: u64 = 2 << 20;

/// The maximum number of sections, and the maximum size of their values. A common key counts once for each section.
const SECTIONS_LIMIT: usize = 1000;
const VALUES_LIMIT: usize = 16 << 20;

/// Why a profile cannot be used or changed. The file is unchanged.
#[derive(Debug, thiserror::Error)]
pub enum ProfileError {
    /// The file cannot be read or written.
    #[error("{0}")]
    File(String, #[source] Box<dyn Error + Send + Sync>),
    /// The content is invalid.
    #[error("{}: {}", human::path(.0), .1)]
    Invalid(PathBuf, String),
}

/// A parsed profile, together with its original text.
#[derive(Debug, Default)]
pub struct Profile {
    /// The profile's file.
    pub path: PathBuf,
    /// A shell command that prepares the run.
    pub before: Option<String>,
    /// A shell command that cleans up after the run.
    pub after: Option<String>,
    /// The file to which the run's Prometheus metrics are written.
    pub(super) metrics: Option<PathBuf>,
    /// The profile's name in the metrics.
    pub(super) name: String,
    text: String,
    /// All keys, normalized to the spelling of command-line flags.
    table: Table,
}

/// The spelling and the location of a key in the text.
struct WrittenKey {
    spelling: String,
    /// From the key's first byte to the end of its value.
    span: Range<usize>,
}

impl Profile {
    /// Reads a profile from a file.
    pub fn load(path: &Path) -> Result<Self, ProfileError> {
        let failed = |advice, why| ProfileError::File(format!("cannot read {}{advice}", path.display()), why);
        let file = File::open(path).map_err(|why| failed(": 'potluck run --example' prints an example", why.into()))?;
        let text = Text::read(file, FILE_LIMIT).map_err(|why| failed("", why.into()))?;
        Self::parse(path, text.as_str().map_err(|why| failed("", why.into()))?)
    }

    /// Reads a vault's nightly profile. If the file is missing, returns a new profile without folders.
    pub fn nightly(vault: &VaultFolder) -> Result<Self, ProfileError> {
        let path = vault.nightly_profile();
        if path.exists() {
            return Self::load(&path);
        }
        // Only a new setup gets the default exclusions. A recovered profile keeps backing up what it did before.
        let mut profile = Self::new(vault, Table::new())?;
        profile.set_list("exclude-kind", PathKind::LEFT_OUT_BY_DEFAULT.map(|kind| kind.name().into()).into())?;
        Ok(profile)
    }

    /// Parses the `text` of the file at `path`. An error within a section is only detected when that section is read.
    pub fn parse(path: &Path, text: &str) -> Result<Self, ProfileError> {
        let mut profile = Self { path: path.into(), text: text.into(), ..Self::default() };
        let table = text
            .parse::<Table>()
            .map_err(|error| profile.invalid(error.span(), &format!("this is not valid TOML: {}", error.message())))?;
        profile.table = normalize_keys(table).map_err(|key| profile.key_error(None, &key, "is given twice"))?;
        let string = |key: &str| match profile.table.get(key) {
            Some(Value::String(text)) => Ok(Some(text.clone())),
            Some(_) => Err(profile.key_error(None, key, "must be one quoted string")),
            None => Ok(None),
        };
        Ok(Self {
            before: string("before")?,
            after: string("after")?,
            metrics: string("metrics")?.map(|path| expanded(path.into())),
            name: string("name")?.unwrap_or(path.file_stem().unwrap_or_default().to_string_lossy().into()),
            ..profile
        })
    }

    /// Returns all keys, normalized to the spelling of command-line flags.
    #[must_use]
    pub fn into_table(self) -> Table {
        self.table
    }

    /// Returns the sections in the order in which they run. There is at least one.
    pub fn sections(&self) -> Result<Vec<ProfileSection<'_>>, ProfileError> {
        if self.table.contains_key("paths") && !self.table.contains_key("backup") {
            return Err(self.key_error(None, "paths", "belongs under [backup]"));
        }
        let is_unknown_section =
            |key: &&String| !is_heading(key) && items(self.table.get(*key)).iter().any(Value::is_table);
        if let Some(key) = self.table.keys().find(is_unknown_section) {
            return Err(self.key_error(None, key, &format!("is none of {HEADINGS}")));
        }

        let mut sections = Vec::new();
        let mut size = 0;
        for kind in SECTIONS {
            let name = kind.name();
            for (number, value) in (1..).zip(items(self.table.get(name))) {
                let not_a_table = || self.key_error(None, name, &format!("is a section: write [{name}]"));
                let section =
                    ProfileSection::new(self, StepId { kind, number }, value.as_table().ok_or_else(not_a_table)?);
                size += section.size();
                if sections.len() == SECTIONS_LIMIT || size > VALUES_LIMIT {
                    let why = "it has too many sections or values: put long lists into files-from or exclude-file";
                    return Err(self.invalid(None, why));
                }
                sections.push(section);
            }
        }
        if sections.is_empty() { Err(self.invalid(None, &format!("it has none of {HEADINGS}"))) } else { Ok(sections) }
    }

    /// Returns the speed limits of the first section. They also apply to the steps that have no section.
    pub fn speed(&self) -> Result<RateLimits, ProfileError> {
        let first = &self.sections()?[0];
        let limit = |key| first.one(key, speed_limit).map(|limit| limit.map(|size| size.0));
        Ok(RateLimits { upload: limit("limit-upload")?, download: limit("limit-download")? })
    }

    /// Finds a key in the section of this step, or above the sections for `None`.
    fn find_key(&self, step: Option<StepId>, key: &str) -> Option<WrittenKey> {
        let top = DeTable::parse(&self.text).ok()?;
        let mut table = top.get_ref();
        if let Some(StepId { kind, number }) = step {
            let (_, value) = table.iter().find(|(name, _)| as_flag(name.get_ref()) == kind.name())?;
            // `[[backup]]` is an array of sections, and `[backup]` a single one.
            let section = value.get_ref().as_array().map_or(Some(value), |sections| sections.get(number - 1))?;
            table = section.get_ref().as_table()?;
        }
        let (name, value) = table.iter().find(|(name, _)| as_flag(name.get_ref()) == key)?;
        Some(WrittenKey { spelling: name.get_ref().to_string(), span: name.span().start..value.span().end })
    }

    /// Returns an error that names a key and its line.
    fn key_error(&self, step: Option<StepId>, key: &str, why: &str) -> ProfileError {
        let written = self.find_key(step, key).or_else(|| self.find_key(None, key));
        let within = step.map(|step| format!("in [{}]: ", step.kind.name())).unwrap_or_default();
        self.invalid(written.map(|written_key| written_key.span), &format!("{within}{} {why}", excerpt(key)))
    }

    fn invalid(&self, span: Option<Range<usize>>, why: &str) -> ProfileError {
        ProfileError::Invalid(self.path.clone(), format_parse_error(&self.text, span.map(|span| span.start), why))
    }
}

/// Parses a speed limit in bytes per second.
pub fn speed_limit(text: &str) -> Result<ByteSize, String> {
    let size = ByteSize::speed(text).map_err(|error| error.to_string())?;
    if size.0 < MIN_RATE_LIMIT {
        return Err(format!("with less than {} a second no node can be reached in time", ByteSize(MIN_RATE_LIMIT)));
    }
    Ok(size)
}

fn is_heading(key: &str) -> bool {
    SECTIONS.iter().any(|kind| kind.name() == key)
}

/// Returns the items of a list. A single value counts as a list of one.
fn items(value: Option<&Value>) -> &[Value] {
    value.map_or(&[], |value| value.as_array().map_or(std::slice::from_ref(value), |all| all))
}

/// Normalizes a key: `Keep_Daily` and `--keep-daily` become `keep-daily`.
fn as_flag(key: &str) -> String {
    key.trim().trim_start_matches('-').to_lowercase().replace('_', "-")
}

/// Normalizes all keys, recursively. The error is a key that then occurs twice.
fn normalize_keys(table: Table) -> Result<Table, String> {
    let mut flags = Table::new();
    for (key, mut value) in table {
        let values = match &mut value {
            Value::Array(all) => &mut all[..],
            one => std::slice::from_mut(one),
        };
        for section in values.iter_mut().filter_map(Value::as_table_mut) {
            *section = normalize_keys(std::mem::take(section))?;
        }
        if flags.insert(as_flag(&key), value).is_some() {
            return Err(as_flag(&key));
        }
    }
    Ok(flags)
}
