//! Typed access to the options in one section of a *profile*, the TOML file that describes a scheduled run. Each
//! section, such as `[backup]`, is one *step* of the run, and its keys are that command's options.
//!
//! A command reads each option that it supports and then calls `finish`, which rejects any key that was not read.

use std::cell::RefCell;
use std::fmt::Display;
use std::path::PathBuf;

use toml::{Table, Value};

use super::{Profile, ProfileError, RUN_KEYS, is_heading, items};
use crate::local::home::expanded;
use crate::nightly::{StepId, StepKind};

/// The options of one step: the keys in its section, and those above all sections.
pub struct ProfileSection<'a> {
    /// The step that it describes.
    pub step: StepId,
    profile: &'a Profile,
    /// The keys in the section itself.
    own: &'a Table,
    /// The keys that have been read so far.
    read_keys: RefCell<Vec<&'static str>>,
}

impl<'a> ProfileSection<'a> {
    pub(super) fn new(profile: &'a Profile, step: StepId, own: &'a Table) -> Self {
        Self { step, profile, own, read_keys: RefCell::default() }
    }

    fn keys(&self) -> impl Iterator<Item = &String> {
        self.own.keys().chain(self.profile.table.keys())
    }

    /// Returns a key's values: first those above the sections, then the section's own. `false` is the same as no value.
    fn values(&self, key: &str) -> Vec<&'a Value> {
        // A key above the sections is not an option if it names a section, or belongs to the run as a whole.
        let is_common = match key {
            "paths" => self.step.kind == StepKind::Backup,
            _ => !is_heading(key) && !RUN_KEYS.contains(&key),
        };
        let common = if is_common { items(self.profile.table.get(key)) } else { &[] };
        common.iter().chain(items(self.own.get(key))).filter(|value| value.as_bool() != Some(false)).collect()
    }

    /// Estimates the memory that the section's values use once they are parsed, in bytes.
    pub(super) fn size(&self) -> usize {
        let values = self.keys().flat_map(|key| self.values(key)).map(|value| value.as_str().unwrap_or_default());
        values.chain(self.keys().map(String::as_str)).map(|text| size_of::<String>() + text.len()).sum()
    }

    /// Whether a key has a value.
    pub fn has(&self, key: &str) -> bool {
        !self.values(key).is_empty()
    }

    /// Whether a backup's section names anything to back up.
    pub fn has_files(&self) -> bool {
        ["paths", "files-from", "files-from-raw", "stdin-command"].iter().any(|key| self.has(key))
    }

    /// Reads a key that is `true` or `false`.
    pub fn switch(&self, key: &'static str) -> Result<bool, ProfileError> {
        self.read_keys.borrow_mut().push(key);
        let is_switch = self.values(key).iter().all(|value| value.is_bool());
        if is_switch { Ok(self.has(key)) } else { Err(self.key_error(key, "is true or false, without quotes")) }
    }

    /// Reads a key that may have a list. Numbers and dates need no quotes.
    pub fn all<T, E: Display>(
        &self,
        key: &'static str,
        parse: impl Fn(&str) -> Result<T, E>,
    ) -> Result<Vec<T>, ProfileError> {
        self.read_keys.borrow_mut().push(key);
        let read = |value: &Value| {
            let text = match value {
                Value::String(text) => text.clone(),
                Value::Integer(number) => number.to_string(),
                Value::Float(number) => number.to_string(),
                Value::Datetime(time) => time.to_string(),
                _ => return Err(self.key_error(key, &format!("cannot have a value of the type {}", value.type_str()))),
            };
            parse(&text).map_err(|why| self.key_error(key, &format!("has an invalid value: {why}")))
        };
        self.values(key).into_iter().map(read).collect()
    }

    /// Reads a key that has at most one value.
    pub fn one<T, E: Display>(
        &self,
        key: &'static str,
        parse: impl Fn(&str) -> Result<T, E>,
    ) -> Result<Option<T>, ProfileError> {
        let mut all = self.all(key, parse)?;
        if all.len() > 1 { Err(self.key_error(key, "is given twice, but takes one value")) } else { Ok(all.pop()) }
    }

    /// Parses a path, which may begin with `~`.
    pub fn path(text: &str) -> Result<PathBuf, &'static str> {
        if text.is_empty() { Err("the path is empty") } else { Ok(expanded(text.into())) }
    }

    /// Fails if `key` is given together with one of `others`.
    pub fn refuse_together(&self, key: &str, others: &[&str]) -> Result<(), ProfileError> {
        match others.iter().find(|other| self.has(key) && self.has(other)) {
            Some(other) => Err(self.key_error(key, &format!("cannot be used with {other}"))),
            None => Ok(()),
        }
    }

    /// Returns an error that names a key and its line. `why` continues a sentence that begins with the key.
    pub fn key_error(&self, key: &str, why: &str) -> ProfileError {
        self.profile.key_error(Some(self.step), key, why)
    }

    /// Returns the keys that have been read. Fails if the section has any other key, and suggests a similar one.
    pub fn finish(&self) -> Result<Vec<&'static str>, ProfileError> {
        let read_keys = self.read_keys.take();
        let Some(key) = self.keys().find(|key| self.has(key) && !read_keys.contains(&key.as_str())) else {
            return Ok(read_keys);
        };
        let why = match read_keys.iter().min_by_key(|known| distance(known, key)) {
            _ if RUN_KEYS.contains(&key.as_str()) => "belongs above the first section".into(),
            Some(known) if distance(known, key) <= 2 => format!("is not an option. Did you mean {known}?"),
            _ => format!("is not an option: see 'potluck {} --help'", self.step.kind.name()),
        };
        Err(self.key_error(key, &why))
    }
}

/// A simple edit distance: the number of letters between the common prefix and the common suffix of two words.
fn distance(one: &str, other: &str) -> usize {
    let beginning = one.bytes().zip(other.bytes()).take_while(|(a, b)| a == b).count();
    let end = one.bytes().rev().zip(other.bytes().rev()).take_while(|(a, b)| a == b).count();
    one.len().max(other.len()).saturating_sub(beginning + end)
}
