//! Saves the flags of the `potluck node` commands init, join and set in `node.toml`, so that running the node needs
//! only the data folder.
//!
//! In an existing file only the values of the given flags change. Comments and all other settings stay.

use std::fs::{self, Metadata};
use std::path::PathBuf;

use potluck_proto::human::Address;
use potluck_proto::text;
use potluck_sys::durable;
use toml::Table;

use super::error::AdminError;
use crate::config::{self, Config, ConfigSources, FILE_NAME, Settings};
use crate::os;

/// A pending edit of `node.toml`. It is planned before the node is created, so that a refusal uses up no invite.
pub struct ConfigFileEdit {
    path: PathBuf,
    /// The file's new contents.
    text: String,
    /// The existing file's metadata, if there is one.
    existing_file: Option<Metadata>,
    /// The flags that change, for error messages.
    flags: String,
}

impl ConfigFileEdit {
    /// Plans the edit, or returns `None` if the file already has these settings. `config` is the result of loading
    /// `sources`.
    ///
    /// A new file gets all given settings. An existing file changes only for flags for which `is_explicit` is true.
    pub fn plan(
        config: &Config,
        sources: &ConfigSources,
        is_explicit: impl Fn(&str) -> bool,
    ) -> Result<Option<Self>, AdminError> {
        let path = config.data.join(FILE_NAME);
        // Save the advertised addresses as `config` has them, because there a missing port has been filled in.
        let names = config.host_names.iter().map(|(name, port)| Address::Named(name.clone(), *port));
        let addresses = config.advertise.iter().copied().map(Address::Numeric).chain(names);
        let advertise = sources.settings.advertise.as_ref().map(|_| addresses.collect());
        let mut given = Table::try_from(Settings { advertise, ..sources.settings.clone() })?;
        // Take the metadata of a link itself, so that a link is refused below. A dangling link counts as no file.
        let existing_file = path.symlink_metadata().ok().filter(|_| path.exists());

        // Only explicit flags change an existing file, because a container's image sets environment variables that its
        // user never chose.
        given.retain(|key, _| existing_file.is_none() || is_explicit(&flag(key)));
        if given.is_empty() {
            return Ok(None);
        }

        let (mut text, saved) = if existing_file.is_some() { config::read(&path)? } else { Default::default() };
        let saved = Table::try_from(saved)?;
        // Keep the values that differ from the saved ones, and those that the file lacks. A missing zone is not added,
        // because the node's certificate already has it.
        given.retain(|key, value| saved.get(key).map_or(key != "zone", |saved| saved != value));
        if given.is_empty() {
            return Ok(None);
        }

        let flags = given.keys().map(|key| flag(key)).collect::<Vec<_>>().join(", ");
        let file = path.display();
        let may_change = |existing_file: &Metadata| {
            existing_file.is_file() && !existing_file.permissions().readonly() && os::may_write(&path)
        };
        let is_writable = existing_file.as_ref().is_none_or(may_change);
        if !is_writable {
            return Err(AdminError::ConfigReadOnly { flags, path });
        }
        let uses_other_file =
            sources.config.as_ref().is_some_and(|named| fs::canonicalize(named).ok() != fs::canonicalize(&path).ok());
        if uses_other_file {
            eprintln!("warning: {file} keeps {flags}, but a node that runs with --config does not read that file");
        }

        for (key, value) in &given {
            text = text::toml::set(&text, None, key, &value.to_string())?;
        }
        Ok(Some(Self { path, text, existing_file, flags }))
    }

    /// Replaces the file, with the owner and mode that it had.
    pub fn write(self) -> Result<(), AdminError> {
        let Self { path, text, existing_file, flags } = self;
        if let Err(source) = durable::replace(&path, text.as_bytes()) {
            return Err(AdminError::ConfigNotSaved { flags, path, source });
        }
        if let Some(existing_file) = existing_file {
            // The replacement is a new file, so it has to be given the owner and mode again.
            os::inherit(&path, &existing_file);
        }
        Ok(())
    }
}

/// Returns the flag for a key of `node.toml`.
fn flag(key: &str) -> String {
    format!("--{}", key.replace('_', "-"))
}
