//! Edits a vault's nightly profile, the TOML file that describes the agent's backup, for `potluck join` and the web UI.
//! The user may also edit that file, so each key keeps its position and its spelling, and all comments stay.
//!
//! A key lies either in a section or above all sections. A parameter `step` names the section, and is `None` for the
//! latter.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use potluck_proto::text::toml::set;
use potluck_sys::durable;
use toml::{Table, Value};

use super::{Profile, ProfileError, ProfileSection, items};
use crate::human;
use crate::local::home::{DEFAULT_VAULT, VaultFolder, expanded};
use crate::nightly::{StepId, StepKind};

const PREFACE: &str = "# The nightly backup. 'potluck join' changes its paths, and keeps what else you write here: each key \
under\n# [backup] is an option of 'potluck backup'. [forget] and [prune] work only on a locked machine.\n";

const BACKUP: StepId = StepId { kind: StepKind::Backup, number: 1 };

impl Profile {
    /// Creates a nightly profile with these TOML keys. It backs up with the vault's *nightly device*, a second device
    /// key on this computer that exists for scheduled backups.
    pub fn new(vault: &VaultFolder, mut keys: Table) -> Result<Self, ProfileError> {
        keys.insert("home".into(), absolute(vault.nightly_home().path())?.into());
        keys.insert("vault".into(), DEFAULT_VAULT.into());
        if let Value::Table(backup) = keys.entry("backup").or_insert(Table::new().into()) {
            backup.entry("paths").or_insert(Value::Array(Vec::new()));
            backup.entry("exclude-path").or_insert(Value::Array(Vec::new()));
            backup.entry("exclude-caches").or_insert(true.into());
        }
        Self::parse(&vault.nightly_profile(), &format!("{PREFACE}{keys}"))
    }

    /// Returns the `[backup]` section, which `join` and the web UI manage. Fails unless there is exactly one.
    pub fn backup(&self) -> Result<ProfileSection<'_>, ProfileError> {
        let by_hand = || self.invalid(None, "it has no single [backup], so it is changed by hand");
        Ok(ProfileSection::new(self, BACKUP, self.table.get("backup").and_then(Value::as_table).ok_or_else(by_hand)?))
    }

    /// Whether the profile has no single `[backup]` section, and so can only be edited manually.
    #[must_use]
    pub fn needs_manual_editing(&self) -> bool {
        self.backup().is_err()
    }

    /// Returns the folders of all its backups, without duplicates.
    pub fn folders(&self) -> Result<Vec<PathBuf>, ProfileError> {
        if !self.needs_manual_editing() {
            return self.paths("paths");
        }
        let mut folders = Vec::new();
        for section in self.sections()?.iter().filter(|section| section.step.kind == StepKind::Backup) {
            folders.extend(section.all("paths", ProfileSection::path)?);
        }
        let mut seen = BTreeSet::new();
        folders.retain(|folder| seen.insert(folder.clone()));
        Ok(folders)
    }

    /// Returns a list of paths from the `[backup]` section.
    pub fn paths(&self, key: &'static str) -> Result<Vec<PathBuf>, ProfileError> {
        self.backup()?.all(key, ProfileSection::path)
    }

    /// Replaces a list of paths in the `[backup]` section. An unchanged path keeps its spelling, such as `~/Photos`.
    pub fn set_paths(&mut self, key: &'static str, paths: &[PathBuf]) -> Result<(), ProfileError> {
        let old: Vec<String> = self.backup()?.all(key, str::parse)?;
        let spellings = BTreeMap::from_iter(old.into_iter().map(|text| (expanded(PathBuf::from(&text)), text)));
        let spelled = |path: &PathBuf| spellings.get(path).cloned().unwrap_or(path.to_string_lossy().into());
        self.set_list(key, paths.iter().map(spelled).collect())
    }

    /// Replaces a list of strings in the `[backup]` section.
    pub fn set_list(&mut self, key: &'static str, list: Vec<String>) -> Result<(), ProfileError> {
        if self.backup()?.all(key, str::parse::<String>)? == list {
            return Ok(());
        }
        // A list may have one part above the sections and one in the section. Keep only one, preferring the section's.
        if self.find_key(Some(BACKUP), key).is_some() {
            self.remove(None, key)?;
        }
        self.set((!self.table.contains_key(key)).then_some(BACKUP), key, &list.into())
    }

    /// Sets an option that all commands have. An empty text removes it.
    pub fn set_option(&mut self, key: &str, text: &str) -> Result<(), ProfileError> {
        // If a section has this key, the profile must have a single `[backup]` section, and `backup` fails otherwise.
        // With several backups, only a key above the sections can be set.
        let mut sections = self.table.values().flat_map(|value| items(Some(value))).filter_map(Value::as_table);
        if sections.any(|section| section.contains_key(key)) {
            self.backup()?;
        }
        let step = self.find_key(Some(BACKUP), key).map(|_| BACKUP);
        if text.is_empty() { self.remove(step, key) } else { self.set(step, key, &text.into()) }
    }

    /// Makes the profile back up with the device whose local folder is `device`.
    pub fn use_device(&mut self, device: &VaultFolder) -> Result<(), ProfileError> {
        self.set_option("home", &absolute(device.path().parent().unwrap_or(device.path()))?)?;
        self.set_option("vault", device.name())
    }

    /// Excludes those `unwanted` paths that are inside `folders`. Each is spelled as the backup will encounter it.
    pub fn exclude(&mut self, unwanted: &[PathBuf], folders: &[PathBuf]) -> Result<(), ProfileError> {
        let mut inside = Vec::new();
        for path in unwanted.iter().filter_map(|path| resolve_links(path)) {
            inside.extend(folders.iter().filter_map(|folder| {
                let below = path.strip_prefix(folder.canonicalize().ok()?).ok()?;
                (below != Path::new("")).then(|| folder.join(below))
            }));
        }
        if inside.is_empty() {
            return Ok(());
        }
        inside.sort();
        inside.dedup_by(|inner, outer| inner.starts_with(outer));
        let excluded = self.paths("exclude-path")?;
        inside.retain(|path| !excluded.contains(path));
        self.set_paths("exclude-path", &[excluded, inside].concat())
    }

    /// Stops backing up a path: deselects the folders at or below it, and excludes it from a folder above it.
    pub fn drop_path(&mut self, path: &Path) -> Result<(), ProfileError> {
        let mut folders = self.paths("paths")?;
        folders.retain(|folder| {
            !folder.starts_with(path) && !resolve_links(folder).is_some_and(|resolved| resolved.starts_with(path))
        });
        self.set_paths("paths", &folders)?;
        let contains_path = |folder: &PathBuf| {
            path.starts_with(folder) || resolve_links(folder).is_some_and(|resolved| path.starts_with(resolved))
        };
        let mut excluded = self.paths("exclude-path")?;
        // A `files-from` list may name any path, so with one the path is always excluded.
        let has_list =
            ["files-from", "files-from-raw"].iter().any(|key| self.backup().is_ok_and(|section| section.has(key)));
        if (has_list || folders.iter().any(contains_path)) && !excluded.iter().any(|other| path.starts_with(other)) {
            excluded.push(path.into());
        }
        self.set_paths("exclude-path", &excluded)
    }

    /// Writes the profile to its file, atomically.
    pub fn save(&self) -> Result<(), ProfileError> {
        durable::replace(&self.path, self.text.as_bytes())
            .map_err(|why| ProfileError::File(format!("cannot write {}", human::path(&self.path)), why.into()))
    }

    fn set(&mut self, step: Option<StepId>, key: &str, value: &Value) -> Result<(), ProfileError> {
        let heading = step.and_then(|step| self.find_key(None, step.kind.name())).map(|written| written.spelling);
        let key = self.find_key(step, key).map_or(key.into(), |written| written.spelling);
        let text = set(&self.text, heading.as_deref(), &key, &value.to_string());
        *self = Self::parse(&self.path, &text.map_err(|why| self.invalid(None, &why.to_string()))?)?;
        Ok(())
    }

    fn remove(&mut self, step: Option<StepId>, key: &str) -> Result<(), ProfileError> {
        let Some(written) = self.find_key(step, key) else { return Ok(()) };
        let rest = &self.text[written.span.end..];
        let text = [&self.text[..written.span.start], rest.strip_prefix('\n').unwrap_or(rest)].concat();
        *self = Self::parse(&self.path, &text)?;
        Ok(())
    }
}

fn absolute(path: &Path) -> Result<String, ProfileError> {
    let whole = std::path::absolute(path).map_err(|why| ProfileError::File(human::path(path), why.into()))?;
    Ok(whole.to_string_lossy().into())
}

/// Resolves the symlinks in a path. Its last components need not exist yet.
fn resolve_links(path: &Path) -> Option<PathBuf> {
    let path = std::path::absolute(path).ok()?;
    path.canonicalize().ok().or_else(|| Some(resolve_links(path.parent()?)?.join(path.file_name()?)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_keeps_comments_places_and_spellings() {
        let old = "# mine\nLimit_Upload = '1MB'\nPaths = '~/a'\n[Backup]\n--exclude_path = ['/b'] # private\n";
        let mut profile = Profile::parse(Path::new("p"), old).unwrap();
        for key in ["paths", "exclude-path"] {
            profile.set_paths(key, &[profile.paths(key).unwrap(), vec!["/c".into()]].concat()).unwrap();
        }
        profile.set_option("limit-upload", "").unwrap();
        let new = "# mine\nPaths = ['~/a', '/c']\n[Backup]\n--exclude_path = ['/b', '/c'] # private\n";
        assert_eq!(profile.text.replace('"', "'"), new);
    }

    #[test]
    fn a_profile_with_several_backups_lists_its_folders_but_cannot_be_edited() {
        let text =
            "[[backup]]\npaths = ['/a', '/b']\n[[backup]]\npaths = ['/b', '/c']\nlimit-upload = '1MB'\n[check]\n";
        let mut profile = Profile::parse(Path::new("p"), text).unwrap();
        assert_eq!(profile.folders().unwrap(), ["/a", "/b", "/c"].map(PathBuf::from));
        assert!(profile.set_paths("paths", &["/a".into()]).is_err());
        assert!(profile.set_option("limit-upload", "2MB").is_err());
        assert_eq!(profile.text, text);
    }
}
