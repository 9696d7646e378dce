//! The maintenance step that takes a daily snapshot of the live files (those written through a mount or a gateway), so
//! that their old versions survive a prune.
//!
//! The live files are already in the vault, so this step runs even if the run's backups have failed.

use super::{Chores, Housekeeping};
use crate::local::choices::Choices;
use crate::session::maintenance::pruning;
use crate::session::{Draft, ListedSnapshot, State, Writer};
use crate::tasks::TaskError;
use crate::vault::snapshot::{PRESENT_FILES, Snapshot};

impl Housekeeping<'_> {
    /// Takes the snapshot if the live files have changed, and then returns a sentence for the log.
    pub(super) async fn snapshot_live_files(&self, saved_state: &mut Chores) -> Result<Option<String>, TaskError> {
        let mut has_changed = false;
        // Most vaults hold only backups, and those need no writer here.
        if self.session.state().await?.files > 0 {
            let mut writer = self.session.writer().await?;
            let state = pruning::settle(&mut writer).await?.with_catalog();
            let all = self.session.snapshots(&state).await?;
            has_changed = self.add_snapshot_if_changed(&mut writer, &state, &all).await?;
            if has_changed {
                writer.commit().await?;
            }
        }
        saved_state.live_snapshot_ms = self.begun_ms;
        Ok(has_changed.then(|| "Took a snapshot of the present files.".into()))
    }

    /// Adds the snapshot to `writer`, without the rotating folders. Returns false, and adds nothing, if no other live
    /// file has changed since the last such snapshot.
    async fn add_snapshot_if_changed(
        &self,
        writer: &mut Writer,
        state: &State,
        all: &[ListedSnapshot],
    ) -> Result<bool, TaskError> {
        let session = self.session;
        let choices = Choices::of(self.session.folder());
        let last = all.iter().rfind(|listed| listed.snapshot.is_of_present_files() && listed.by.is_none());
        let before = session.reader(&state.at(last.map_or(&Snapshot::default(), |listed| &listed.snapshot)));
        let live = session.reader(state);
        let mut has_changed = false;
        let mut differences = before.differences(&live);
        while state.files > 0
            && !has_changed
            && let Some(difference) = differences.next().await?
        {
            has_changed = !choices.rotates(&difference.key);
        }
        if !has_changed {
            return Ok(false);
        }

        // Date it before the backup, because older releases resolve "latest" to the newest snapshot of any kind.
        let snapshot_record = Snapshot {
            files: state.root.clone(),
            time_ms: self.begun_ms.saturating_sub(1),
            host: session.host().into(),
            device: Some(session.device()),
            paths: vec![PRESENT_FILES.into()],
            complete: true,
            ..Snapshot::default()
        };
        let mut draft = Draft::after(Some(&snapshot_record));
        for folder in choices.rotating.iter().filter(|folder| !folder.is_empty()) {
            let mut scan = live.scan(folder.clone().into());
            while let Some((key, _)) = scan.next().await? {
                writer.draw(&mut draft, key, None).await?;
            }
        }
        writer.keep(&mut draft, snapshot_record, None).await?;
        Ok(true)
    }
}
