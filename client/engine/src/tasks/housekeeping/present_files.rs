//! Takes the daily snapshot of the live files, so that their old versions outlive a prune.
//!
//! The live files are in the vault already, so this does not depend on the outcome of the run's backups.

use super::{Chores, Housekeeping};
use crate::local::choices::Choices;
use crate::session::maintenance::pruning;
use crate::session::{Draft, ListedSnapshot, State, Writer};
use crate::tasks::TaskError;
use crate::vault::snapshot::{PRESENT_FILES, Snapshot};

impl Housekeeping<'_> {
    /// Returns a sentence for the log if it has taken a snapshot.
    pub(super) async fn snapshot_live_files(&self, chores: &mut Chores) -> Result<Option<String>, TaskError> {
        let mut has_changed = false;
        // Most vaults hold only backups, and those need no writer here.
        if self.session.state().await?.files > 0 {
            let mut writer = self.session.writer().await?;
            let state = pruning::settle(&mut writer).await?.with_catalog();
            let all = self.session.snapshots(&state).await?;
            has_changed = self.keep_present_files(&mut writer, &state, &all).await?;
            if has_changed {
                writer.commit().await?;
            }
        }
        chores.live_snapshot_ms = self.begun_ms;
        Ok(has_changed.then(|| "Took a snapshot of the present files.".into()))
    }

    /// Returns false if nothing has changed since the last such snapshot. Rotating folders are left out.
    async fn keep_present_files(
        &self,
        writer: &mut Writer,
        state: &State,
        all: &[ListedSnapshot],
    ) -> Result<bool, TaskError> {
        let session = self.session;
        let choices = Choices::of(self.session.folder());
        let last = all.iter().rfind(|kept| kept.snapshot.is_of_present_files() && kept.by.is_none());
        let before = session.reader(&state.at(last.map_or(&Snapshot::default(), |kept| &kept.snapshot)));
        let present = session.reader(state);
        let mut has_changed = false;
        let mut differences = before.differences(&present);
        while state.files > 0
            && !has_changed
            && let Some(difference) = differences.next().await?
        {
            has_changed = !choices.rotates(&difference.key);
        }
        if !has_changed {
            return Ok(false);
        }
        // It is dated before the backup, because a released program takes the newest snapshot for "latest".
        let about = Snapshot {
            files: state.root.clone(),
            time_ms: self.begun_ms.saturating_sub(1),
            host: session.host().into(),
            device: Some(session.device()),
            paths: vec![PRESENT_FILES.into()],
            complete: true,
            ..Snapshot::default()
        };
        let mut draft = Draft::after(Some(&about));
        for folder in choices.rotating.iter().filter(|folder| !folder.is_empty()) {
            let mut scan = present.scan(folder.clone().into());
            while let Some((key, _)) = scan.next().await? {
                writer.draw(&mut draft, key, None).await?;
            }
        }
        writer.keep(&mut draft, about, None).await?;
        Ok(true)
    }
}
