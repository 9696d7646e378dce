//! A profile's text, turned into the steps that it stands for. Nothing is run here.
//!
//! Each command's own parser checks its section, and errors name the line in the profile.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs::File;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use clap::Parser;
use clap::error::ContextKind;
use potluck_proto::text::{Text, complaint, excerpt};
use toml::de::{DeTable, DeValue};

use super::step::Step;
use crate::cli::Arguments;
use crate::cli::failure::Usage;
use crate::session::home::expanded;

/// The commands that a profile can run, in this order.
const STEPS: [&str; 4] = ["backup", "forget", "prune", "check"];

/// Keys that are about the whole run.
const AROUND: [&str; 4] = ["before", "after", "metrics", "name"];

/// Longest profile, in bytes: room for some ten thousand paths. Reading takes up to a hundred times as much memory.
const FILE_LIMIT: u64 = 2 << 20;

/// Most steps, and most bytes of all their command lines. Top-level keys are repeated in each step.
const STEPS_LIMIT: usize = 1000;
const WORDS_LIMIT: usize = 16 << 20;

/// A profile's steps, hooks and metrics file.
#[derive(Debug, Default)]
pub(super) struct Profile {
    pub(super) steps: Vec<Step>,
    pub(super) before: Option<String>,
    pub(super) after: Option<String>,
    pub(super) metrics: Option<PathBuf>,
    /// Its name in the metrics, if that is not the file's.
    pub(super) name: Option<String>,
}

/// A key, spelled as its flag is, with its value.
struct Entry<'a> {
    key: String,
    /// Where the key begins in the text.
    offset: usize,
    value: &'a DeValue<'a>,
}

/// An error message, with its offset in the text.
struct Slip(Option<usize>, String);

impl Profile {
    pub(super) fn load(path: &Path) -> anyhow::Result<Self> {
        let failed = || format!("cannot read {}", path.display());
        let missing = || format!("{}: 'potluck run --example' prints an example", failed());
        let text = Text::read(File::open(path).with_context(missing)?, FILE_LIMIT).with_context(failed)?;
        let profile = Self::read(text.as_str().with_context(failed)?);
        Ok(profile.map_err(|Usage(why)| Usage(format!("{}: {why}", path.display())))?)
    }

    fn read(text: &str) -> Result<Self, Usage> {
        let profile = match DeTable::parse(text) {
            Ok(table) => Self::of(table.get_ref()),
            Err(error) => {
                Err(Slip(error.span().map(|span| span.start), format!("this is not valid TOML: {}", error.message())))
            }
        };
        profile.map_err(|Slip(offset, why)| Usage(complaint(text, offset, &why)))
    }

    fn of(table: &DeTable<'_>) -> Result<Self, Slip> {
        let (mut profile, top, mut common) = (Self::default(), entries(table)?, Vec::new());
        let section = |command: &str| top.iter().find(|entry| entry.key == command);
        for entry in &top {
            match entry.key.as_str() {
                "before" => profile.before = Some(entry.text()?.into()),
                "after" => profile.after = Some(entry.text()?.into()),
                "metrics" => profile.metrics = Some(expanded(entry.text()?.into())),
                "name" => profile.name = Some(entry.text()?.into()),
                "paths" if section("backup").is_none() => return Err(entry.slip("belongs under [backup]")),
                key if STEPS.contains(&key) => {}
                _ if entry.values().iter().any(|value| value.is_table()) => {
                    return Err(entry.slip(&format!("is none of [{}]", STEPS.join("], ["))));
                }
                _ => common.push(entry),
            }
        }
        let mut room = WORDS_LIMIT;
        for (command, heading) in STEPS.into_iter().filter_map(|command| Some((command, section(command)?))) {
            // There may be several: [[backup]].
            for value in heading.values() {
                if profile.steps.len() == STEPS_LIMIT {
                    return Err(Slip(None, format!("it has more than {STEPS_LIMIT} sections")));
                }
                let own = entries(
                    value.as_table().ok_or_else(|| heading.slip(&format!("is a section: write [{command}]")))?,
                )?;
                let common = common.iter().copied().filter(|entry| entry.key != "paths" || command == "backup");
                profile.steps.push(step(command, &common.chain(&own).collect::<Vec<_>>(), &mut room)?);
            }
        }
        if profile.steps.is_empty() {
            return Err(Slip(None, format!("it has none of [{}]", STEPS.join("], ["))));
        }
        Ok(profile)
    }
}

/// Builds a step from these entries, and subtracts its size from `room`.
fn step(command: &'static str, entries: &[&Entry<'_>], room: &mut usize) -> Result<Step, Slip> {
    let (mut words, mut paths) = (Vec::new(), vec![OsString::from("--")]);
    for entry in entries {
        for value in entry.values() {
            let Some(word) = entry.word(value)? else { continue };
            let too_many = || entry.slip("has too many values: put long lists into files-from or exclude-file");
            *room = room.checked_sub(size_of::<OsString>() + word.len()).ok_or_else(too_many)?;
            if entry.key == "paths" { paths.push(word) } else { words.push(word) }
        }
    }
    words.append(&mut paths);
    let error = match Arguments::try_parse_from(["potluck", command].map(OsString::from).into_iter().chain(words)) {
        Ok(line) => return Step::of(line.command).ok_or_else(|| Slip(None, format!("[{command}] is no step"))),
        Err(error) => error,
    };
    let flag = error.get(ContextKind::InvalidArg).map(ToString::to_string).unwrap_or_default();
    let key = flag.trim_start_matches('-').split([' ', '=']).next();
    match entries.iter().rfind(|entry| Some(entry.key.as_str()) == key) {
        Some(entry) if AROUND.contains(&entry.key.as_str()) => Err(entry.slip("belongs above the first section")),
        entry => Err(Slip(entry.map(|entry| entry.offset), format!("in [{command}]: {}", refusal(&error)))),
    }
}

/// clap's error message, without the advice that applies only to command lines.
fn refusal(error: &clap::Error) -> String {
    let all = error.render().to_string();
    let why: Vec<&str> =
        all.trim_start_matches("error:").lines().map(str::trim).take_while(|line| !line.is_empty()).collect();
    let similar = error.get(ContextKind::SuggestedArg).map(ToString::to_string);
    why.join(" ") + &similar.map(|flag| format!(". Did you mean {}?", flag.trim_start_matches('-'))).unwrap_or_default()
}

/// A table's entries. `Keep_Daily` is `keep-daily`.
fn entries<'a>(table: &'a DeTable<'a>) -> Result<Vec<Entry<'a>>, Slip> {
    let mut seen = BTreeSet::new();
    let entries = table.iter().map(|(written, value)| {
        let key = written.get_ref().trim().trim_start_matches('-').to_lowercase().replace('_', "-");
        let entry = Entry { key, offset: written.span().start, value: value.get_ref() };
        if entry.key.is_empty() {
            return Err(Slip(Some(entry.offset), "this key has no name".into()));
        }
        if seen.insert(entry.key.clone()) { Ok(entry) } else { Err(entry.slip("is given twice")) }
    });
    entries.collect()
}

impl<'a> Entry<'a> {
    fn slip(&self, why: &str) -> Slip {
        Slip(Some(self.offset), format!("{} {why}", excerpt(&self.key)))
    }

    fn text(&self) -> Result<&str, Slip> {
        self.value.as_str().ok_or_else(|| self.slip("must be one quoted string"))
    }

    /// The values of a list, or the only one.
    fn values(&self) -> Vec<&'a DeValue<'a>> {
        match self.value {
            DeValue::Array(values) => values.iter().map(toml::Spanned::get_ref).collect(),
            one => vec![one],
        }
    }

    /// The command-line argument for one of the values.
    fn word(&self, value: &DeValue<'_>) -> Result<Option<OsString>, Slip> {
        let key = self.key.as_str();
        let is_path =
            matches!(key, "paths" | "path" | "home") || key.ends_with("-file") || key.starts_with("files-from");
        let too_large = || self.slip("is too large");
        let mut word = OsString::from(if key == "paths" { String::new() } else { format!("--{key}=") });
        match value {
            DeValue::Boolean(on) if key != "paths" => return Ok(on.then(|| format!("--{key}").into())),
            DeValue::String(text) if is_path => word.push(expanded(text.as_ref().into())),
            DeValue::String(text) => word.push(text.as_ref()),
            DeValue::Integer(number) => {
                word.push(i64::from_str_radix(number.as_str(), number.radix()).map_err(|_| too_large())?.to_string());
            }
            DeValue::Float(number) => word.push(number.as_str().parse::<f64>().map_err(|_| too_large())?.to_string()),
            DeValue::Datetime(time) => word.push(time.to_string()),
            other => return Err(self.slip(&format!("cannot have a value of the type {}", other.type_str()))),
        }
        Ok(Some(word))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::profile::EXAMPLE;

    #[test]
    fn the_example_is_a_profile() {
        let profile = Profile::read(EXAMPLE).unwrap();
        assert_eq!(profile.steps.iter().map(|step| step.kind().name()).collect::<Vec<_>>(), STEPS);
        assert!(profile.before.is_some() && profile.after.is_some() && profile.metrics.is_some());
        assert!(profile.steps.iter().all(|step| step.options().limit_upload.is_some()));
    }

    #[test]
    fn what_a_command_does_not_know_is_named() {
        for (text, word) in [
            ("", "none of"),
            ("[backup]\npaths = [\"/a\"]\ncolour = 1", "--colour"),
            ("[restore]\n", "[restore]"),
            ("before = 3\n[prune]", "before"),
            ("[forget]\n\nkeep-dayly = 7", "line 3"),
            ("[forget]\nkeep-dayly = 7", "Did you mean keep-daily?"),
            ("[forget]\nkeep-last = 7\nkeep_last = 1", "twice"),
            ("[prune]\nafter = \"true\"", "above the first section"),
            ("paths = \"/a\"\n[prune]", "belongs under [backup]"),
            ("[prune", "TOML"),
            ("[forget]\nkeep-last = \"many\"", "[forget]"),
        ] {
            let Usage(why) = Profile::read(text).unwrap_err();
            assert!(why.contains(word), "{text}: {why}");
        }
        assert_eq!(Profile::read("[[backup]]\npaths = \"/a\"\n[[backup]]\npaths = \"/b\"").unwrap().steps.len(), 2);
    }

    #[test]
    fn paths_on_top_are_those_of_the_backup_alone() {
        let profile = Profile::read("paths = [\"~/a\"]\n[Backup]\ndry_run = true\n[forget]\nkeep-last = 1_0").unwrap();
        let path = std::env::home_dir().unwrap().join("a");
        let [backup, forget] = [0, 1].map(|number| format!("{:?}", profile.steps[number]));
        assert!(backup.contains(&format!("paths: [{path:?}]")) && backup.contains("dry_run: true"), "{backup}");
        assert!(forget.contains("ids: []") && forget.contains("keep_last: Some(10)"), "{forget}");
    }

    #[test]
    fn a_long_line_is_neither_repeated_nor_multiplied() {
        let (long, many) = ("x".repeat(20_000), "1,".repeat(20_000));
        for text in ["X", "[X]", "[prune]\nX = 1", "[prune]\nmax-unused = \"X\"", "[prune]\nX = [N]"] {
            let Usage(why) = Profile::read(&text.replace('X', &long).replace('N', &many)).unwrap_err();
            assert!(why.starts_with("line ") && why.len() < 700, "{text}: {}", why.len());
        }
    }
}
