//! The part of the nightly profile that the page may change: folders, exclusions and speeds. It writes no other key
//! from a request, so no request can set a command.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use potluck_engine::archive::paths::as_stored;
use potluck_engine::archive::{PathKind, Pattern, Patterns, Source};
use potluck_engine::erase::exclusions;
use potluck_engine::health::LocalFacts;
use potluck_engine::message::Message;
use potluck_engine::nightly::{Profile, SelectionLog, speed_limit, unattended};
use potluck_engine::session::VaultFolder;
use serde::{Deserialize, Serialize};

use crate::os::{self, names};
use crate::system::now_ms;

#[derive(Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Selection {
    folders: Vec<String>,
    /// Paths below them that are left out.
    skipped: Vec<String>,
    patterns: Vec<String>,
    /// The kinds of known paths that are left out. `None` changes nothing.
    kinds: Option<Vec<String>>,
    /// Empty for no limit.
    upload: String,
    download: String,
}

/// The local form of an absolute path from the page, which has all paths as a snapshot does.
pub(crate) fn on_disk(path: &Path) -> Option<PathBuf> {
    names::local(names::stored(path).strip_prefix(b"/")?)
}

fn all_on_disk(paths: &[String]) -> Vec<PathBuf> {
    paths.iter().map(|path| on_disk(path.as_ref()).unwrap_or_else(|| path.into())).collect()
}

/// Adds a left-out path, or the targets of the links at or below a path, to the nightly backup. Returns them.
pub(crate) fn keep_targets(vault: &VaultFolder, path: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let folders = Profile::nightly(vault)?.paths("paths")?;
    ensure!(!folders.is_empty(), "this computer has no nightly backup: name the link's target in 'potluck backup'");
    let path = on_disk(path).unwrap_or_else(|| path.into());
    if exclusions::end_for(vault, &path)? {
        return Ok(vec![path]);
    }
    let source = Source::files(&folders)?.without_kinds(&[PathKind::Mount]);
    let is_omitted = LocalFacts::of(vault).omitted_folders.contains_key(&*as_stored(&path).to_string_lossy());
    let targets = match is_omitted || source.omitted_mounts().contains(&path.as_path()) {
        true => BTreeSet::from([path.clone()]),
        false => source.links_out(&path, usize::MAX).into_iter().map(|(_, target)| target).collect(),
    };
    ensure!(
        !targets.is_empty(),
        Message::plain(format!(
            "no link at {} leads out of the folders that are kept",
            potluck_engine::human::path(&path)
        ))
    );
    let targets = Vec::from_iter(targets);
    keep_folders(vault, &targets).map(|()| targets)
}

/// Adds folders that exist to the nightly backup.
pub(crate) fn keep_folders(vault: &VaultFolder, folders: &[PathBuf]) -> anyhow::Result<()> {
    let mut selection = Selection::read(vault)?;
    for folder in folders {
        let name = as_stored(folder).to_str().map(String::from);
        let name = name.with_context(|| format!("the name {} is not UTF-8", potluck_engine::human::path(folder)))?;
        if !selection.folders.contains(&name) {
            selection.folders.push(name);
        }
    }
    selection.write(vault)
}

impl Selection {
    pub(crate) fn read(vault: &VaultFolder) -> anyhow::Result<Self> {
        let profile = Profile::nightly(vault)?;
        let backup = profile.backup()?;
        let shown = |paths: Vec<PathBuf>| paths.iter().map(|path| as_stored(path).display().to_string()).collect();
        Ok(Self {
            folders: shown(profile.paths("paths")?),
            skipped: shown(profile.paths("exclude-path")?),
            patterns: backup.all("exclude", str::parse)?,
            kinds: Some(backup.all("exclude-kind", |kind| kind.parse().map(PathKind::name).map(String::from))?),
            upload: backup.one("limit-upload", str::parse)?.unwrap_or_default(),
            download: backup.one("limit-download", str::parse)?.unwrap_or_default(),
        })
    }

    pub(crate) fn write(self, vault: &VaultFolder) -> anyhow::Result<()> {
        let old = Self::read(vault)?;
        if self == old {
            return Ok(());
        }
        let added = Vec::from_iter(self.folders.iter().filter(|folder| !old.folders.contains(folder)).cloned());
        for folder in &added {
            ensure!(
                on_disk(folder.as_ref()).is_some_and(|folder| folder.exists()),
                Message::plain(format!("there is no folder {}", potluck_engine::human::name(folder.as_bytes())))
            );
        }
        Patterns::new(Pattern::arguments(&self.patterns), &[], false)?;
        let mut profile = Profile::nightly(vault)?;
        if !profile.backup()?.has_files() {
            profile.point_at(&unattended(vault)?)?;
        }
        profile.set_paths("paths", &all_on_disk(&self.folders))?;
        ensure!(profile.backup()?.has_files(), Message::plain("tick at least one folder"));
        profile.set_paths("exclude-path", &all_on_disk(&self.skipped))?;
        profile.leave_out(&[os::caches(), vec![vault.path().with_file_name("")]].concat(), &all_on_disk(&added))?;
        profile.set_list("exclude", self.patterns)?;
        if let Some(kinds) = self.kinds {
            profile.set_list("exclude-kind", kinds)?;
            profile.backup()?.all("exclude-kind", str::parse::<PathKind>)?;
        }
        for (key, speed) in [("limit-upload", self.upload.trim()), ("limit-download", self.download.trim())] {
            if !speed.is_empty() {
                speed_limit(speed).map_err(|why| Message::plain(format!("a speed cannot be taken: {why}")))?;
            }
            profile.set_option(key, speed)?;
        }
        SelectionLog::ensure_baseline(vault, now_ms())?;
        Ok(profile.save()?)
    }
}
