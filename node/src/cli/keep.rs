//! Keeps the settings of `init` and `join` in `node.toml`, so that `run` needs only the folder.
//!
//! In an existing file only the values of the given flags change. Comments and all other settings stay.

use std::collections::BTreeMap;
use std::fs::{self, Metadata};
use std::path::PathBuf;

use anyhow::{Context, ensure};
use potluck_proto::durable;
use potluck_proto::human::Address;
use toml::{Spanned, Table, Value};

use crate::config::{self, Config, ConfigArgs, FILE_NAME, Settings};
use crate::os;

/// A change of the file. It is planned before the node is made, so that a refusal uses up no invite.
pub(super) struct Change {
    path: PathBuf,
    text: String,
    old: Option<Metadata>,
    flags: String,
}

impl Change {
    /// `None` if the file says it all already.
    pub(super) fn plan(config: &Config, args: &ConfigArgs) -> anyhow::Result<Option<Self>> {
        let path = config.data.join(FILE_NAME);
        let names = config.names.iter().map(|(name, port)| Address::Named(name.clone(), *port));
        let addresses = config.advertise.iter().copied().map(Address::Numeric).chain(names);
        let advertise = args.settings.advertise.as_ref().map(|_| addresses.collect());
        let mut given = Table::try_from(Settings { advertise, ..args.settings.clone() })?;
        let old = path.symlink_metadata().ok().filter(|_| path.exists());
        // A container's image sets variables that its user never chose. These do not change a file.
        given.retain(|key, _| old.is_none() || is_typed(&flag(key)));
        if given.is_empty() {
            return Ok(None);
        }
        let (mut text, filed) = if old.is_some() { config::read(&path)? } else { Default::default() };
        let filed = Table::try_from(filed)?;
        // The certificate has the zone. The file need only not contradict it.
        given.retain(|key, value| filed.get(key).map_or(key != "zone", |filed| filed != value));
        if given.is_empty() {
            return Ok(None);
        }
        let (flags, file) = (given.keys().map(|key| flag(key)).collect::<Vec<_>>().join(", "), path.display());
        let may_change = |old: &Metadata| old.is_file() && !old.permissions().readonly() && os::may_write(&path);
        ensure!(
            old.as_ref().is_none_or(may_change),
            "{flags} cannot be kept, as {file} is read-only or a link: put the settings there yourself, then try again"
        );
        if args.config.as_ref().is_some_and(|named| fs::canonicalize(named).ok() != fs::canonicalize(&path).ok()) {
            eprintln!("warning: {file} keeps {flags}, but a node that runs with --config does not read that file");
        }
        for (key, value) in &given {
            set(&mut text, key, value)?;
        }
        Ok(Some(Self { path, text, old, flags }))
    }

    /// Replaces the file, with the owner and mode that it had.
    pub(super) fn write(self) -> anyhow::Result<()> {
        let Self { path, text, old, flags } = self;
        durable::replace(&path, text.as_bytes()).with_context(|| {
            format!("the node is set up, but you must put {flags} into {} yourself", path.display())
        })?;
        if let Some(old) = old {
            os::inherit(&path, &old);
        }
        Ok(())
    }
}

fn flag(key: &str) -> String {
    format!("--{}", key.replace('_', "-"))
}

/// Whether the command line has this flag. The parsed settings do not tell it from its variable.
fn is_typed(flag: &str) -> bool {
    std::env::args_os().any(|word| word.to_string_lossy().split('=').next() == Some(flag))
}

/// Replaces a key's value in its place, or adds a line. The file has no sections.
fn set(text: &mut String, key: &str, value: &Value) -> Result<(), toml::de::Error> {
    let filed: BTreeMap<String, Spanned<Value>> = toml::from_str(text)?;
    if let Some((_, old)) = filed.iter().find(|(spelled, _)| spelled.replace('-', "_") == key) {
        // A list may have comments between its addresses. They move above it.
        let list = if old.get_ref().is_array() { &text[old.span()] } else { "" };
        let comments: String = list.split_inclusive('\n').filter_map(|line| line.get(line.find('#')?..)).collect();
        text.replace_range(old.span(), &value.to_string());
        if comments.ends_with('\n') {
            text.insert_str(text[..old.span().start].rfind('\n').map_or(0, |end| end + 1), &comments);
        }
    } else {
        let gap = if text.is_empty() || text.ends_with('\n') { "" } else { "\n" };
        text.push_str(&format!("{gap}{key} = {value}\n"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_values_change() {
        let mut text = "# Büro\n'trash-time'='1d' # short\nadvertise = [\n 'a', # home\n]\n# name = 'x'".to_string();
        for key in ["trash_time", "advertise", "name"] {
            set(&mut text, key, &"2d".into()).unwrap();
        }
        let expected = "# Büro\n'trash-time'=\"2d\" # short\n# home\nadvertise = \"2d\"\n# name = 'x'\nname = \"2d\"\n";
        assert_eq!(text, expected);
    }
}
