//! Detects exclusions that the user may not have intended, and records what the default exclusions have left out.
//!
//! Two cases become gaps: a folder that is *tagged* as a cache (by a `CACHEDIR.TAG` file) but contains the user's own
//! files, and a new file at a path that is excluded because an earlier file there was erased with `--erase`. Weaker
//! evidence causes only a *remark*: a gap that is accepted automatically, and shown once. The *parent* is the last
//! snapshot of the same paths.

use std::path::Path;

use super::BackupPass;
use crate::archive::backup::parent::{ParentScan, is_transient};
use crate::archive::backup::stat::birth_ns;
use crate::archive::filter::CACHE_TAG_FILE;
use crate::archive::walk::{Walk, WalkEntry, key_of};
use crate::known_paths::{PathKind, is_expendable, is_precious};
use crate::local::lineage::ComputerLineage;
use crate::local::omissions::Omissions;
use crate::os::metadata::lstat;
use crate::os::{FileMetadata, NameBytes, names};
use crate::session::{ListedSnapshot, Reader, Session, SessionError, State};
use crate::vault::gaps::{Gap, GapKind, Gaps, is_within};
use crate::vault::snapshot::Snapshot;

/// How deep a tagged folder is searched for documents. A user's are near the top, and those of packages lie deeper.
const SEARCH_DEPTH: usize = 2;

/// The maximum number of entries that are examined in one folder.
const MAX_EXAMINED_NAMES: usize = 256;

/// One of these at the top of a tagged folder shows that a tool has tagged a project, as `virtualenv .` does.
const PROJECT_MARKERS: [&str; 2] = [".git", "pyvenv.cfg"];

/// The other names at the top of a plain virtual environment, in lower case.
const ENVIRONMENT_NAMES: [&str; 16] = [
    "cachedir.tag",
    ".gitignore",
    ".lock",
    ".project",
    "pipx_metadata.json",
    "uv-receipt.toml",
    ".ds_store",
    "bin",
    "etc",
    "include",
    "lib",
    "lib64",
    "local",
    "man",
    "scripts",
    "share",
];

/// Returns whether a tagged folder has a project marker, and also files that a plain virtual environment lacks.
fn looks_like_project(folder: &Path) -> bool {
    let has = |name: &str| lstat(&folder.join(name)).is_ok();
    if !PROJECT_MARKERS.into_iter().any(has) {
        return false;
    }
    let is_environment = has("pyvenv.cfg") && !has(".git");
    folder.read_dir().into_iter().flatten().flatten().any(|entry| {
        let name = entry.file_name().to_string_lossy().to_lowercase();
        if is_environment {
            name != "pyvenv.cfg" && !ENVIRONMENT_NAMES.contains(&name.as_str())
        } else {
            name != ".git" && !name.eq_ignore_ascii_case(CACHE_TAG_FILE)
        }
    })
}

/// Returns whether there is a photo, video or document within `levels` levels of a folder.
fn has_precious_file(folder: &Path, levels: usize) -> bool {
    folder.read_dir().into_iter().flatten().flatten().take(MAX_EXAMINED_NAMES).any(|entry| match entry.file_type() {
        Ok(kind) if kind.is_dir() => levels > 1 && has_precious_file(&entry.path(), levels - 1),
        _ => is_precious(entry.file_name().as_bytes()),
    })
}

fn stored_name(path: &Path) -> String {
    String::from_utf8_lossy(&names::stored(path)).into()
}

/// The last scheduled backup, if a manual backup has been made since. The manual one may have stored tagged folders,
/// so the parent alone does not show what is usually excluded.
pub(in crate::archive::backup) struct LastNightly {
    reader: Reader,
    gaps: Gaps,
}

impl LastNightly {
    /// Returns the last complete scheduled backup, unless that is the `parent`. `snapshots` must be the snapshots of
    /// `state`, sorted by time.
    pub(in crate::archive::backup) async fn find(
        session: &Session,
        state: &State,
        snapshots: &[ListedSnapshot],
        parent: &Snapshot,
    ) -> Option<Self> {
        // The trail lists the times of this computer's recent scheduled backups.
        let trail = ComputerLineage::of(session.folder()).trail;
        let is_nightly = |it: &&ListedSnapshot| {
            it.snapshot.complete && session.snapshot_list().trusts(it) && trail.has(it.snapshot.time_ms)
        };
        let last = &snapshots.iter().rfind(is_nightly)?.snapshot;
        if last == parent {
            return None;
        }
        // Without a readable record, the parent alone decides.
        let gaps = session.snapshot_list().recorded_gaps(state, last).await.ok()?.unwrap_or_default();
        Some(Self { reader: session.reader(&state.at(last)).with_catalog(), gaps })
    }
}

impl BackupPass<'_> {
    /// Records a gap if a tagged folder may be more than a cache. Returns true if the snapshot keeps the folder's last
    /// stored version, which it does until the user accepts the gap.
    pub(super) async fn keeps_tagged_folder(
        &mut self,
        parent: &mut ParentScan<'_>,
        folder: &WalkEntry,
    ) -> Result<bool, SessionError> {
        let gap = self.recorder.choices.apply_to_gap(Gap::new(GapKind::Cache, &names::stored(&folder.path), 0, false));
        if gap.accepted || is_expendable(&folder.key, b"") {
            return Ok(false);
        }
        let is_earlier = |it: &&Gap| it.kind == GapKind::Cache && it.path == gap.path;
        let nightly_gaps = self.last_nightly.iter().flat_map(|nightly| nightly.gaps.all());
        let earlier = Vec::from_iter(self.recorder.parent_gaps.all().iter().chain(nightly_gaps).filter(is_earlier));
        let was_remarked = earlier.iter().any(|it| it.accepted);
        let had_stand_in = earlier.iter().any(|it| it.earlier_versions > 0);
        // The folder was backed up before it got the tag, so keep its stored files.
        if had_stand_in || self.was_stored_untagged(parent.reader, &folder.key).await? {
            parent.missing.add(&folder.path);
            self.recorder.record_unread(GapKind::Cache, &folder.path, None);
            return Ok(true);
        }
        if looks_like_project(folder.read_path()) {
            self.recorder.record_gap(GapKind::Cache, &folder.path, 0, false);
        } else if self.backup.setup.is_some() && (was_remarked || has_precious_file(folder.read_path(), SEARCH_DEPTH)) {
            self.recorder.record_remark(GapKind::Cache, &folder.path);
        }
        Ok(false)
    }

    /// Returns whether the last backup of a folder, or the last scheduled one, has files in it and no tag.
    async fn was_stored_untagged(&self, parent: &Reader, key: &[u8]) -> Result<bool, SessionError> {
        let newer = self.related.newest(key, parent.get(key).await?.is_some()).await;
        let last = newer.map_or(parent, |(reader, _)| reader);
        let tag = [key, CACHE_TAG_FILE.as_bytes()].concat();
        for reader in [last].into_iter().chain(self.last_nightly.as_ref().map(|nightly| &nightly.reader)) {
            if reader.get(&tag).await?.is_none() && reader.size_below(key).await? > 0 {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Records a gap for each path that is excluded because it was erased, but was created after the erasure. It may be
    /// a new file, or the erased one as saved again by an editor. Only the user can know which.
    pub(super) fn record_recreated_erased_paths(&mut self) {
        let source = self.backup.source;
        for erased in self.recorder.choices.erased.clone() {
            let Some(erased_ms) = erased.erased_ms else { continue };
            for path in erased.excluded.iter().filter(|path| source.roots.iter().any(|root| path.starts_with(root))) {
                let Ok(metadata) = lstat(path) else { continue };
                let key = key_of(path, metadata.is_dir());
                let created_ns = birth_ns(&metadata).or(metadata.is_file().then(|| metadata.mtime_ns()));
                let is_new = created_ns.is_some_and(|ns| u64::try_from(ns / 1_000_000).is_ok_and(|ms| ms > erased_ms));
                if is_new && !is_transient(&key) && source.filter.patterns.matches(&key) {
                    self.recorder.record_gap(
                        GapKind::Excluded,
                        path,
                        if metadata.is_file() { metadata.len() } else { 0 },
                        false,
                    );
                }
            }
        }
    }

    /// Saves the list of folders that a scheduled backup has left out by default. Call this after a complete walk.
    pub(super) fn save_omissions(&self, walk: &Walk<'_>) {
        if self.backup.setup.is_none() {
            return;
        }
        let by_kind = walk.omitted.iter().filter(|(kind, _)| *kind != PathKind::Lock).map(|(kind, path)| (*kind, path));
        let all = by_kind.chain(walk.tagged.iter().map(|folder| (PathKind::Cache, folder)));
        let roots = Vec::from_iter(self.backup.source.roots.iter().map(|root| stored_name(root)));
        let saved = self.backup.session.folder().change_state(|Omissions(folders)| {
            // A profile may have several backups, so only the entries below this backup's paths are replaced.
            folders.retain(|path, _| !roots.iter().any(|root| is_within(path, root)));
            folders.extend(all.map(|(kind, path)| (stored_name(path), kind.name().into())));
        });
        if let Err(error) = saved {
            tracing::warn!(%error, "cannot note which folders were left out");
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn a_project_has_a_marker_and_other_files() {
        for (names, is_project) in [
            ("debug release .rustc_info.json", false),
            ("pyvenv.cfg bin lib lib64 .gitignore", false),
            ("pyvenv.cfg Scripts Lib uv-receipt.toml", false),
            (".git", false),
            ("pyvenv.cfg bin lib thesis.py", true),
            (".git lib", true),
            (".git pyvenv.cfg", true),
        ] {
            let folder = tempfile::tempdir().unwrap();
            for name in names.split(' ').chain([CACHE_TAG_FILE]) {
                fs::write(folder.path().join(name), "").unwrap();
            }
            assert_eq!(looks_like_project(folder.path()), is_project, "{names}");
        }
    }
}
