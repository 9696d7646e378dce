//! Gives the keys of one section their types. A key that nobody has asked for is a mistake.

use std::cell::RefCell;
use std::fmt::Display;
use std::path::PathBuf;

use toml::{Table, Value};

use super::{Profile, ProfileError, RUN_KEYS, is_heading, items};
use crate::local::home::expanded;
use crate::nightly::{StepId, StepKind};

/// The keys of one step: its own, and those above the sections.
pub struct Section<'a> {
    /// The step that it describes.
    pub step: StepId,
    profile: &'a Profile,
    own: &'a Table,
    asked: RefCell<Vec<&'static str>>,
}

impl<'a> Section<'a> {
    pub(super) fn new(profile: &'a Profile, step: StepId, own: &'a Table) -> Self {
        Self { step, profile, own, asked: RefCell::default() }
    }

    fn keys(&self) -> impl Iterator<Item = &String> {
        self.own.keys().chain(self.profile.table.keys())
    }

    /// A key's values. `false` is the same as no value.
    fn values(&self, key: &str) -> Vec<&'a Value> {
        let is_common = match key {
            "paths" => self.step.kind == StepKind::Backup,
            _ => !is_heading(key) && !RUN_KEYS.contains(&key),
        };
        let common = items(self.profile.table.get(key).filter(|_| is_common));
        common.iter().chain(items(self.own.get(key))).filter(|value| value.as_bool() != Some(false)).collect()
    }

    /// About how many bytes it takes once it is read.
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
        self.asked.borrow_mut().push(key);
        let is_switch = self.values(key).iter().all(|value| value.is_bool());
        if is_switch { Ok(self.has(key)) } else { Err(self.mistake(key, "is true or false, without quotes")) }
    }

    /// Reads a key that may have a list. Numbers and dates need no quotes.
    pub fn all<T, E: Display>(
        &self,
        key: &'static str,
        parse: impl Fn(&str) -> Result<T, E>,
    ) -> Result<Vec<T>, ProfileError> {
        self.asked.borrow_mut().push(key);
        let read = |value: &Value| {
            let text = match value {
                Value::String(text) => text.clone(),
                Value::Integer(number) => number.to_string(),
                Value::Float(number) => number.to_string(),
                Value::Datetime(time) => time.to_string(),
                _ => return Err(self.mistake(key, &format!("cannot have a value of the type {}", value.type_str()))),
            };
            parse(&text).map_err(|why| self.mistake(key, &format!("has an invalid value: {why}")))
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
        if all.len() > 1 { Err(self.mistake(key, "is given twice, but takes one value")) } else { Ok(all.pop()) }
    }

    /// Parses a path, which may begin with `~`.
    pub fn path(text: &str) -> Result<PathBuf, &'static str> {
        if text.is_empty() { Err("the path is empty") } else { Ok(expanded(text.into())) }
    }

    /// Fails if a key is given together with one of the `others`.
    pub fn refuse_together(&self, key: &str, others: &[&str]) -> Result<(), ProfileError> {
        let other = others.iter().find(|other| self.has(key) && self.has(other));
        other.map_or(Ok(()), |other| Err(self.mistake(key, &format!("cannot be used with {other}"))))
    }

    /// An error that names a key and its line. `why` continues the sentence that the key begins.
    pub fn mistake(&self, key: &str, why: &str) -> ProfileError {
        self.profile.mistake(Some(self.step), key, why)
    }

    /// Returns the keys that were asked for, and fails if the section has another.
    pub fn finish(&self) -> Result<Vec<&'static str>, ProfileError> {
        let asked = self.asked.take();
        let Some(key) = self.keys().find(|key| self.has(key) && !asked.contains(&key.as_str())) else {
            return Ok(asked);
        };
        let why = match asked.iter().min_by_key(|known| difference(known, key)) {
            _ if RUN_KEYS.contains(&key.as_str()) => "belongs above the first section".into(),
            Some(known) if difference(known, key) <= 2 => format!("is not an option. Did you mean {known}?"),
            _ => format!("is not an option: see 'potluck {} --help'", self.step.kind.name()),
        };
        Err(self.mistake(key, &why))
    }
}

/// How many letters lie between the common beginning and the common end of two words.
fn difference(one: &str, other: &str) -> usize {
    let beginning = one.bytes().zip(other.bytes()).take_while(|(a, b)| a == b).count();
    let end = one.bytes().rev().zip(other.bytes().rev()).take_while(|(a, b)| a == b).count();
    one.len().max(other.len()).saturating_sub(beginning + end)
}
