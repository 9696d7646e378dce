//! The part of the nightly profile that the page may change: folders, exclusions and speeds. It writes no other key
//! from a request, so no request can set a command.

use std::collections::BTreeSet;
use std::fs::File;
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use potluck_proto::durable;
use potluck_proto::human::ByteSize;
use potluck_proto::text::Text;
use potluck_proto::text::toml::{remove, set};
use potluck_proto::transport::SPEED_MIN;
use serde::{Deserialize, Serialize};
use toml::{Table, Value};

use crate::archive::paths::as_stored;
use crate::archive::{Pattern, Patterns, Source};
use crate::os::{self, names};
use crate::session::VaultFolder;
use crate::session::home::expanded;

const PROFILE_LIMIT: u64 = 2 << 20;

#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Selection {
    pub(crate) folders: Vec<String>,
    /// Paths below them that are left out.
    skipped: Vec<String>,
    patterns: Vec<String>,
    /// Empty for no limit.
    upload: String,
    download: String,
}

/// The local form of an absolute path from the page, which has all paths as a snapshot does.
pub(crate) fn on_disk(path: &Path) -> Option<PathBuf> {
    names::local(names::stored(path).strip_prefix(b"/")?)
}

fn all_on_disk(paths: Vec<String>) -> Vec<String> {
    paths.into_iter().map(|path| on_disk(path.as_ref()).map_or(path, |local| local.display().to_string())).collect()
}

fn text(vault: &VaultFolder) -> anyhow::Result<String> {
    match File::open(vault.nightly_profile()) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
            Ok("[backup]\npaths = []\nexclude-caches = true\n".into())
        }
        file => Ok(Text::read(file?, PROFILE_LIMIT)?.as_str()?.into()),
    }
}

/// A profile that backs up into this vault.
fn pointed_at(mut text: String, vault: &VaultFolder) -> anyhow::Result<String> {
    let device = potluck_engine::nightly::unattended(vault)?;
    let home = std::path::absolute(device.path())?.with_file_name("");
    text = set(&text, None, "home", &Value::from(&*home.to_string_lossy()).to_string())?;
    text = set(&text, None, "vault", &Value::from(device.name()).to_string())?;
    Ok(text)
}

/// Gives the `new` vault the whole profile of the `old` one.
pub(crate) fn copy(old: &VaultFolder, new: &VaultFolder) -> anyhow::Result<()> {
    Ok(durable::replace(&new.nightly_profile(), pointed_at(text(old)?, new)?.as_bytes())?)
}

/// Adds the targets of the links at or below a path to the nightly backup, and returns them.
pub(crate) fn keep_targets(vault: &VaultFolder, path: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let selection = Selection::read(vault)?;
    let folders = Vec::from_iter(selection.folders.iter().filter_map(|folder| on_disk(folder.as_ref())));
    ensure!(!folders.is_empty(), "this computer has no nightly backup: name the link's target in 'potluck backup'");
    let path = on_disk(path).unwrap_or_else(|| path.into());
    let targets = BTreeSet::from_iter(Source::files(&folders)?.links_out(&path, usize::MAX).into_iter().map(|it| it.1));
    ensure!(!targets.is_empty(), "no link at {} leads out of the folders that are kept", crate::human::path(&path));
    let targets = Vec::from_iter(targets);
    keep_folders(vault, &targets).map(|()| targets)
}

/// Adds folders that exist to the nightly backup.
pub(crate) fn keep_folders(vault: &VaultFolder, folders: &[PathBuf]) -> anyhow::Result<()> {
    let mut selection = Selection::read(vault)?;
    for folder in folders {
        let name = as_stored(folder).to_str().map(String::from);
        let name = name.with_context(|| format!("the name {} is not UTF-8", crate::human::path(folder)))?;
        if !selection.folders.contains(&name) {
            selection.folders.push(name);
        }
    }
    selection.write(vault)
}

fn strings(table: &Table, key: &str) -> Vec<String> {
    let value = table.get(key).or(table.get(&key.replace('-', "_")));
    let all = value.into_iter().flat_map(|value| value.as_array().map_or(std::slice::from_ref(value), |all| all));
    all.map(|value| value.as_str().map_or_else(|| value.to_string(), String::from)).collect()
}

impl Selection {
    /// Fails for a profile that a person has given another form.
    pub(crate) fn read(vault: &VaultFolder) -> anyhow::Result<Self> {
        let top: Table = text(vault)?.parse().context("nightly.toml cannot be read")?;
        let backup = top.get("backup").and_then(Value::as_table).filter(|backup| backup.contains_key("paths"));
        let backup = backup.context("nightly.toml was written by hand, so it is changed by hand")?;
        let paths = |key| {
            strings(backup, key)
                .into_iter()
                .map(|path| as_stored(&expanded(path.into())).display().to_string())
                .collect()
        };
        let [upload, download] = ["limit-upload", "limit-download"].map(|key| strings(&top, key).concat());
        Ok(Self {
            folders: paths("paths"),
            skipped: paths("exclude-path"),
            patterns: strings(backup, "exclude"),
            upload,
            download,
        })
    }

    /// In bytes a second.
    pub(crate) fn download_limit(&self) -> Option<u64> {
        ByteSize::speed(&self.download).ok().map(|size| size.0)
    }

    pub(super) fn write(mut self, vault: &VaultFolder) -> anyhow::Result<()> {
        let (old, mut text) = (Self::read(vault)?, text(vault)?);
        if self == old {
            return Ok(());
        }
        ensure!(!self.folders.is_empty(), "tick at least one folder");
        for folder in self.folders.iter().filter(|folder| !old.folders.contains(folder)).map(Path::new) {
            ensure!(on_disk(folder).is_some_and(|folder| folder.exists()), "there is no folder {}", folder.display());
        }
        Patterns::new(Pattern::arguments(&self.patterns), &[], false)?;
        let home: PathBuf = std::path::absolute(vault.path())?.with_file_name("").components().collect();
        for own in os::caches().iter().chain([&home]).map(|own| as_stored(own)) {
            let is_new =
                |folder: &String| own.starts_with(folder) && own != Path::new(folder) && !old.folders.contains(folder);
            let shown = own.display().to_string();
            self.skipped.extend((self.folders.iter().any(is_new) && !self.skipped.contains(&shown)).then_some(shown));
        }
        if old.folders.is_empty() {
            text = pointed_at(text, vault)?;
        }
        for (key, new, old) in [
            ("paths", all_on_disk(self.folders), all_on_disk(old.folders)),
            ("exclude-path", all_on_disk(self.skipped), all_on_disk(old.skipped)),
            ("exclude", self.patterns, old.patterns),
        ] {
            if new != old {
                text = set(&text, Some("backup"), key, &Value::from(new).to_string())?;
            }
        }
        for (key, speed) in [("limit-upload", self.upload.trim()), ("limit-download", self.download.trim())] {
            ensure!(
                speed.is_empty() || ByteSize::speed(speed).context("a speed cannot be read")?.0 >= SPEED_MIN,
                "a speed must be at least {}",
                ByteSize(SPEED_MIN)
            );
            text = if speed.is_empty() {
                remove(&text, key)?
            } else {
                set(&text, None, key, &Value::from(speed).to_string())?
            };
        }
        durable::replace(&vault.nightly_profile(), text.as_bytes()).context("nightly.toml cannot be written")
    }
}
