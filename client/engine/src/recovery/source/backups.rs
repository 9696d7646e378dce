//! Finds the snapshots that a recovery's plan names, even if they were rewritten or forgotten since. A plan consists of
//! *parts*, each one backed-up path from one snapshot.

use crate::computers::coverage::Coverage;
use crate::computers::facts::{read_setup, stable_backup_id};
use crate::recovery::plan::{PlanPart, RecoveryPlan};
use crate::session::{Freshness, ListedSnapshot, Reader, Session, SessionError, State};
use crate::vault::gaps::Gaps;

/// A snapshot that is open for reading.
pub(in crate::recovery) struct OpenSnapshot {
    pub(in crate::recovery) reader: Reader,
    pub(super) time_ms: u64,
}

/// The snapshots that are available to a recovery.
pub(in crate::recovery) struct AvailableBackups<'a> {
    session: &'a Session,
    state: State,
    all: Vec<ListedSnapshot>,
    /// The list may be incomplete, for example because nodes are offline.
    pub(in crate::recovery) may_be_incomplete: bool,
}

impl<'a> AvailableBackups<'a> {
    /// Lists the snapshots. If one that the plan needs was forgotten, this searches the vault's history for it. The
    /// `superseded` parts, those of earlier plans, need theirs too, to recognise the files that were restored from
    /// them.
    pub(in crate::recovery) async fn list(session: &'a Session, plan: &RecoveryPlan) -> Result<Self, SessionError> {
        let state = session.state().await?;
        let (mut all, unreadable) = session.snapshot_list().readable(&state).await?;
        let mut may_be_incomplete = unreadable.lost_entries > 0 || state.freshness != Freshness::Current;
        let is_unlisted = |part: &PlanPart| all.iter().all(|listed| listed.id != part.snapshot);
        if plan.parts.iter().chain(&plan.superseded).any(is_unlisted) {
            match session.history().past().await.forgotten_snapshots(&state).await {
                Ok(forgotten) => all.extend(forgotten),
                // The part that needs it becomes a gap, and the other parts are still restored.
                Err(error) => {
                    tracing::warn!(%error, "the vault's history cannot be searched for a forgotten backup");
                    may_be_incomplete = true;
                }
            }
        }
        Ok(Self { session, state, all, may_be_incomplete })
    }

    /// Returns the part's snapshot. Changing a snapshot's tags or erasing a path from it gives it a new id, so this
    /// falls back to such a rewritten version.
    fn snapshot_of(&self, part: &PlanPart) -> Option<&ListedSnapshot> {
        let exact = self.all.iter().find(|listed| listed.id == part.snapshot);
        exact.or_else(|| self.all.iter().rfind(|listed| stable_backup_id(listed) == part.stable_backup_id))
    }

    /// Opens the part's snapshot.
    pub(in crate::recovery) fn open(&self, part: &PlanPart) -> Option<OpenSnapshot> {
        let snapshot = &self.snapshot_of(part)?.snapshot;
        let reader = self.session.reader(&self.state.at(snapshot)).with_catalog();
        Some(OpenSnapshot { reader, time_ms: snapshot.time_ms })
    }

    /// Returns which paths the part's snapshot was asked to back up and did not exclude.
    pub(in crate::recovery) fn coverage_of(&self, part: &PlanPart) -> Option<Coverage> {
        Some(Coverage::of(&self.snapshot_of(part)?.snapshot, self.open(part)?.reader))
    }

    /// Checks whether the two parts' snapshots show which files were deleted between them. If so, this returns the gaps
    /// of the `newer` one. A file that only the `older` snapshot has was deleted, unless it is in one of those gaps.
    ///
    /// That conclusion needs the newer snapshot to be a complete nightly backup with the same exclusion settings, and
    /// the result is `None` otherwise. A missing file may then just have been excluded, which backups from before
    /// version 0.7 do not record.
    pub(in crate::recovery) async fn gaps_if_comparable(
        &self,
        older: &PlanPart,
        newer: &PlanPart,
    ) -> Result<Option<Gaps>, SessionError> {
        let (Some(older), Some(newer)) = (self.snapshot_of(older), self.snapshot_of(newer)) else { return Ok(None) };
        let exclusions = self.exclusions_of(newer).await?;
        let is_later_and_complete = newer.snapshot.complete && newer.snapshot.time_ms > older.snapshot.time_ms;
        if !is_later_and_complete || exclusions.is_none() || exclusions != self.exclusions_of(older).await? {
            return Ok(None);
        }
        let recorded = self.session.snapshot_list().recorded_gaps(&self.state, &newer.snapshot).await?;
        // A snapshot without a record of its gaps only states how many paths it has left out.
        Ok(Some(recorded.unwrap_or_else(|| Gaps::from_count(newer.snapshot.left_out))))
    }

    /// Returns the exclusion settings with which a nightly backup was made, or `None` if they do not determine what was
    /// excluded. The snapshot has them in its copy of the computer's profile.
    async fn exclusions_of(&self, listed: &ListedSnapshot) -> Result<Option<Vec<(String, toml::Value)>>, SessionError> {
        let text = read_setup(self.session, &self.state, listed).await?.and_then(|setup| setup.profile_toml);
        let Some(mut profile) = text.and_then(|text| text.parse::<toml::Table>().ok()) else { return Ok(None) };
        let Some(toml::Value::Table(backup)) = profile.remove("backup") else { return Ok(None) };
        let mut exclusions = Vec::new();
        for (setting, value) in profile.into_iter().chain(backup) {
            // Match loosely, so that every spelling of `exclude…` and `one-file-system` is found.
            let name = setting.to_lowercase();
            if !name.starts_with("exclude") && !name.starts_with("one") {
                continue;
            }
            // With `exclude-file`, `exclude-if-present` or `exclude-larger-than`, the same setting can exclude other
            // files each time.
            let depends_on_files = ["file", "present", "than"].iter().any(|ending| name.ends_with(ending));
            if depends_on_files {
                return Ok(None);
            }
            exclusions.push((setting, value));
        }
        Ok(Some(exclusions))
    }

    /// Opens a reader for the snapshot of each of these parts.
    pub(super) fn readers<'p>(&self, parts: impl Iterator<Item = &'p PlanPart>) -> Vec<Reader> {
        let mut parts = Vec::from_iter(parts);
        parts.dedup_by_key(|part| &part.snapshot);
        parts.into_iter().filter_map(|part| Some(self.open(part)?.reader)).collect()
    }
}
