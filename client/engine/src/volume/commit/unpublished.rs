//! The part of commit preparation that uploads files which must not be published yet: unfinished files (new or
//! truncated, and still open for writing), and the other members of their file groups.
//!
//! An *unpublished upload* is a record in the vault that keeps such data alive without showing it to other devices.
//! It lets a file grow larger than the staging, and makes publishing it later instantaneous.
//!
//! To *publish* a file is to commit it under its path (its *key*). A *draft* is the file as the mount shows it, and its
//! *origin* is the stored entry that it builds on. A *held* change is one that this commit leaves out. A *file group*
//! is a set of files that are only valid together, such as a database and its journals.

use std::collections::{BTreeSet, HashSet};

use bytes::Bytes;

use super::{CommitBuilder, UploadError};
use crate::file_group::FileGroup;
use crate::session::UnpublishedUpload;
use crate::session::write::unpublished;
use crate::volume::staging::{ContentVersion, Draft, unpublished_key};

/// A draft whose contents are in an unpublished upload.
pub(super) struct UploadedDraft {
    /// The draft's ID in the staging.
    pub(super) id: u64,
    /// The file's original key. If the file has been renamed, the vault keeps the old name until it is published.
    pub(super) source: Bytes,
    /// The key of the unpublished upload.
    pub(super) record: Bytes,
}

impl CommitBuilder<'_> {
    /// Returns the groups with an unfinished member. Committing part of one would publish a state that never existed.
    pub(super) fn unfinished_groups(&self) -> HashSet<FileGroup> {
        let unfinished = self.frozen.changes.iter().filter(|(_, change)| change.unfinished.is_some());
        let group_of = |(key, change): (&Bytes, &super::StagedChange)| {
            let group = FileGroup::of(key).filter(|group| self.groups.contains_key(group))?;
            change.drafts().any(|draft| group.is_significant(key, draft.size)).then_some(group)
        };
        unfinished.filter_map(group_of).collect()
    }

    /// Uploads the data of every draft that stays staged after this commit, and drops the records that are obsolete.
    pub(super) async fn upload_unpublished(&mut self) -> Result<(), UploadError> {
        let frozen = self.frozen;
        let mut added = Vec::new();
        let mut still_needed = BTreeSet::new();
        for (key, change) in &frozen.changes {
            let held = if self.commit.held.contains(key) { change.draft.as_ref() } else { None };
            for draft in held.into_iter().chain(&change.unfinished) {
                let is_due = draft.has_data() && !self.commit.failed.contains(key);
                let record = if is_due { self.upload_draft(key, draft).await? } else { None };
                match record {
                    Some(record) => added.push(record),
                    // Nothing was uploaded, so the draft may still build on an earlier unpublished upload.
                    None => _ = still_needed.insert(ContentVersion::of(&draft.origin.entry)),
                }
            }
        }
        let mut removed = Vec::new();
        for (record, version) in frozen.unpublished() {
            if still_needed.contains(&version) {
                self.commit.unpublished.insert(record);
            } else {
                removed.push(record);
            }
        }
        Ok(unpublished::change_unpublished(self.writer, added, removed).await?)
    }

    /// Uploads one draft. Returns its new record, or `None` if the data cannot be uploaded and stays in the staging.
    async fn upload_draft(&mut self, key: &Bytes, draft: &Draft) -> Result<Option<UnpublishedUpload>, UploadError> {
        let previous = self.before.get(key).await.ok().flatten();
        let entry = match self.upload_content(key, draft, previous.as_ref()).await {
            Ok(Some(entry)) => draft.metadata.apply_to(entry),
            Ok(None) => {
                self.commit.failed.insert(key.clone());
                return Ok(None);
            }
            Err(error) => return self.record_failure(key, Some(draft), error).await.map(|()| None),
        };
        let version = ContentVersion::of(&entry);
        let record = UnpublishedUpload::new(key, entry, version.number(), self.session.now_ms());
        self.commit.new_versions.push((unpublished_key(&record.key), version));
        self.commit.unpublished.insert(record.key.clone());
        let source = self.before.shown_key(&draft.origin.key);
        self.commit.uploaded.push(UploadedDraft { id: draft.id, source, record: record.key.clone() });
        Ok(Some(record))
    }
}
