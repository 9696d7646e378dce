//! Notes what the defaults have left out of a nightly backup, and remarks on a cache that may be the member's own.

use std::path::Path;

use super::Pass;
use crate::archive::filter::CACHE_FILE;
use crate::archive::walk::{Walk, key_of};
use crate::known_paths::{PathKind, comes_and_goes, is_precious};
use crate::os::{NameBytes, names};
use crate::session::{Omissions, Reader, SessionError};
use crate::vault::gaps::{GapKind, is_within};

/// A person's documents lie near the top of a project. Those of installed packages lie deeper.
const LEVELS: usize = 2;

/// Most names that are looked at in one folder.
const NAMES: usize = 256;

fn has_precious_file(folder: &Path, levels: usize) -> bool {
    folder.read_dir().into_iter().flatten().flatten().take(NAMES).any(|entry| match entry.file_type() {
        Ok(kind) if kind.is_dir() => levels > 1 && has_precious_file(&entry.path(), levels - 1),
        _ => is_precious(entry.file_name().as_bytes()),
    })
}

fn stored_name(path: &Path) -> String {
    String::from_utf8_lossy(&names::stored(path)).into()
}

impl Pass<'_> {
    /// Call this after a complete walk.
    pub(super) async fn note_omissions(&mut self, walk: &Walk<'_>, parent: &Reader) -> Result<(), SessionError> {
        if self.backup.setup.is_none() {
            return Ok(());
        }
        let remarks = self.earlier_gaps.remarks();
        for folder in &walk.tagged {
            let key = key_of(folder, true);
            let last = self.related.newest(&key, parent.get(&key).await?.is_some()).await.map_or(parent, |(it, _)| it);
            let tag = [&key[..], CACHE_FILE.as_bytes()].concat();
            let was_backed_up = last.get(&tag).await?.is_none() && last.size_below(&key).await? > 0;
            let is_remarked = remarks.open().any(|it| it.kind == GapKind::Cache && it.path == stored_name(folder));
            if !comes_and_goes(&key, b"") && (was_backed_up || is_remarked || has_precious_file(folder, LEVELS)) {
                self.remark(GapKind::Cache, folder);
            }
        }
        let by_kind = walk.omitted.iter().filter(|(kind, _)| *kind != PathKind::Lock).map(|(kind, path)| (*kind, path));
        let all = by_kind.chain(walk.tagged.iter().map(|folder| (PathKind::Cache, folder)));
        let roots = Vec::from_iter(self.backup.source.roots.iter().map(|root| stored_name(root)));
        let noted = self.backup.session.folder().change_state(|Omissions(folders)| {
            // A profile may have several backups.
            folders.retain(|path, _| !roots.iter().any(|root| is_within(path, root)));
            folders.extend(all.map(|(kind, path)| (stored_name(path), kind.name().into())));
        });
        if let Err(error) = noted {
            tracing::warn!(%error, "cannot note which folders were left out");
        }
        Ok(())
    }
}
