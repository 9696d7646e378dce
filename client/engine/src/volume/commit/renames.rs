//! The part of commit preparation that handles files which the mount has renamed while another device has edited them
//! under their old names.
//!
//! If the mount has only renamed the file, the edit moves to the new name. Otherwise the edit stays under the old name,
//! and a conflict with both names is reported. A move into a desktop trash folder counts as a deletion, not a rename.
//!
//! A rename is staged as a removal at the old *key* (path) and a *draft* at the new one. A draft is the file as the
//! mount shows it, and its *origin* is the stored entry that it came from. `steps` says what the commit does at each
//! key.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::groups::GroupOutcome;
use super::{CommitBuilder, CommitStep};
use crate::known_paths::is_in_trash;
use crate::session::SessionError;
use crate::vault::entry::{Entry, EntryKind};
use crate::vault::merge::RenameSearch;
use crate::volume::staging::{ContentVersion, StagedChange};

impl CommitBuilder<'_> {
    /// Changes `steps` so that other devices' edits follow plain renames, and reports the other cases as conflicts.
    pub(super) async fn follow_renames(&mut self, steps: &mut BTreeMap<Bytes, CommitStep>) -> Result<(), SessionError> {
        let mut edited = self.edited_elsewhere(steps).await?;
        if edited.is_empty() {
            return Ok(());
        }
        let mut rename_candidates = Vec::new();
        for (key, change) in &self.frozen.changes {
            let Some(draft) = change.draft.as_ref().filter(|draft| draft.kind() != EntryKind::Dir) else { continue };
            let source = &self.before.shown_key(&draft.origin.key);
            let original_version = ContentVersion::of(&draft.origin.entry);
            // The content is unchanged here, nothing conflicts at the new name, neither name is in a file group (such
            // as a database with its journals), and the renamed version is the one that the other device has edited.
            let is_plain_rename = draft.is_unwritten()
                && !is_in_trash(key)
                && matches!(steps.get(key), Some(CommitStep::Put { foreign: None, .. }))
                && self.outcome_of(key).is_none()
                && self.outcome_of(source).is_none()
                && edited.get(source).is_some_and(|(based, _)| *based == original_version);
            if is_plain_rename && let Some((_, theirs)) = edited.remove(source) {
                steps.insert(source.clone(), CommitStep::Remove);
                steps.insert(key.clone(), CommitStep::FollowRename(theirs));
            } else if change.base_version != Some(original_version) {
                rename_candidates.push((key, original_version));
            }
        }
        // Pair the remaining edits with their new names by content, and report each pair as a conflict.
        let mut search = RenameSearch::new(edited.into_iter().map(|(key, (based, _))| (key, based)).collect());
        for (key, version) in rename_candidates {
            search.offer(key, version);
        }
        self.commit.conflicts.extend(search.into_conflicts());
        Ok(())
    }

    /// Returns the files that were removed here but edited elsewhere, each with the removed version and the new entry.
    async fn edited_elsewhere(
        &self,
        steps: &BTreeMap<Bytes, CommitStep>,
    ) -> Result<BTreeMap<Bytes, (ContentVersion, Entry)>, SessionError> {
        let mut edited = BTreeMap::new();
        for (key, _) in
            steps.iter().filter(|(key, step)| matches!(step, CommitStep::KeepTheirs) && !key.ends_with(b"/"))
        {
            if let StagedChange { draft: None, base_version: Some(based), .. } = &self.frozen.changes[key]
                && let Some(theirs) = self.before.get(key).await?
                && (ContentVersion::of(&theirs) != *based || self.outcome_of(key) == Some(GroupOutcome::Theirs))
            {
                edited.insert(key.clone(), (*based, theirs));
            }
        }
        Ok(edited)
    }
}
