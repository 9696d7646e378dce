//! The maintenance step that takes a daily snapshot of the live files (those written through a mount or a gateway), so
//! that their old versions survive a prune.
//!
//! The live files are already in the vault, so this step runs even if the run's backups have failed.

use super::{AutoMaintenance, MaintenanceState};
use crate::local::choices::UserChoices;
use crate::session::maintenance::pruning;
use crate::session::{ListedSnapshot, SnapshotDraft, State, Writer};
use crate::tasks::TaskError;
use crate::vault::snapshot::{LIVE_FILES, Snapshot};

impl AutoMaintenance<'_> {
    /// Takes the snapshot if the live files have changed, and then returns a sentence for the log.
    pub(crate) async fn snapshot_live_files(
        &self,
        saved_state: &mut MaintenanceState,
    ) -> Result<Option<String>, TaskError> {
        let mut has_changed = false;
        // Most vaults hold only backups, and those need no writer here.
        if self.session.state().await?.files > 0 {
            let mut writer = self.session.writer().await?;
            let state = pruning::commit_pending_merge(&mut writer).await?.with_catalog();
            let all = self.session.snapshots(&state).await?;
            has_changed = self.add_snapshot_if_changed(&mut writer, &state, &all).await?;
            if has_changed {
                writer.commit().await?;
            }
        }
        saved_state.live_snapshot_ms = self.started_ms;
        Ok(has_changed.then(|| "Took a snapshot of the present files.".into()))
    }

    /// Adds the snapshot to `writer`. It leaves out the *rotating* folders, in which another program keeps and expires
    /// its own backups. Returns false, and adds nothing, if no other live file has changed since the last such
    /// snapshot.
    async fn add_snapshot_if_changed(
        &self,
        writer: &mut Writer,
        state: &State,
        all: &[ListedSnapshot],
    ) -> Result<bool, TaskError> {
        let session = self.session;
        let choices = UserChoices::of(self.session.folder());
        let last = all.iter().rfind(|listed| listed.snapshot.is_of_live_files() && listed.by.is_none());
        let before = session.reader(&state.at(last.map_or(&Snapshot::default(), |listed| &listed.snapshot)));
        let live = session.reader(state);
        let mut has_changed = false;
        let mut differences = before.differences(&live);
        while state.files > 0
            && !has_changed
            && let Some(difference) = differences.next().await?
        {
            has_changed = !choices.is_in_rotating_folder(&difference.key);
        }
        if !has_changed {
            return Ok(false);
        }

        // Date it before the backup, because older releases resolve "latest" to the newest snapshot of any kind.
        let snapshot_record = Snapshot {
            files: state.root.clone(),
            time_ms: self.started_ms.saturating_sub(1),
            host: session.host().into(),
            device: Some(session.device()),
            paths: vec![LIVE_FILES.into()],
            complete: true,
            ..Snapshot::default()
        };
        let mut draft = SnapshotDraft::based_on(Some(&snapshot_record));
        for folder in choices.rotating.iter().filter(|folder| !folder.is_empty()) {
            let mut scan = live.scan(folder.clone().into());
            while let Some((key, _)) = scan.next().await? {
                writer.set_in_draft(&mut draft, key, None).await?;
            }
        }
        writer.save_snapshot(&mut draft, snapshot_record, None).await?;
        Ok(true)
    }
}
