//! Keeps the settings of `init` and `join` in `node.toml`, so that `run` needs only the folder.
//!
//! In an existing file only the values of the given flags change. Comments and all other settings stay.

use std::fs::{self, Metadata};
use std::path::PathBuf;

use anyhow::{Context, ensure};
use potluck_proto::human::Address;
use potluck_proto::text;
use potluck_sys::durable;
use toml::Table;

use crate::config::{self, Config, ConfigArgs, FILE_NAME, Settings};
use crate::os;

/// A change of the file. It is planned before the node is made, so that a refusal uses up no invite.
pub struct Change {
    path: PathBuf,
    text: String,
    old: Option<Metadata>,
    flags: String,
}

impl Change {
    /// `None` if the file says it all already. Only a flag that `is_typed` changes a file that is there.
    pub fn plan(config: &Config, args: &ConfigArgs, is_typed: impl Fn(&str) -> bool) -> anyhow::Result<Option<Self>> {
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
        let flags = given.keys().map(|key| flag(key)).collect::<Vec<_>>().join(", ");
        let file = path.display();
        let may_change = |old: &Metadata| old.is_file() && !old.permissions().readonly() && os::may_write(&path);
        ensure!(
            old.as_ref().is_none_or(may_change),
            "{flags} cannot be kept, as {file} is read-only or a link: put the settings there yourself, then try again"
        );
        if args.config.as_ref().is_some_and(|named| fs::canonicalize(named).ok() != fs::canonicalize(&path).ok()) {
            eprintln!("warning: {file} keeps {flags}, but a node that runs with --config does not read that file");
        }
        for (key, value) in &given {
            text = text::toml::set(&text, None, key, &value.to_string())?;
        }
        Ok(Some(Self { path, text, old, flags }))
    }

    /// Replaces the file, with the owner and mode that it had.
    pub fn write(self) -> anyhow::Result<()> {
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
