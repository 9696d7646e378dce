//! The first step of automatic maintenance: after the nodes or a sample have reported lost data, repairs older
//! snapshots by pointing them to other stored copies of the same chunks.

use super::{Chores, Housekeeping};
use crate::session::Mended;
use crate::tasks::TaskError;
use crate::tasks::prune::mending;

impl Housekeeping<'_> {
    /// Runs the repair. Returns `None` if there is no sign of a loss, or if this key may not change snapshots.
    pub(super) async fn mend(&self, saved_state: &Chores) -> Result<Option<Mended>, TaskError> {
        let session = self.session;
        if session.may_remove().is_err() {
            return Ok(None);
        }
        if saved_state.damaged.is_none() && !session.cluster().auditor().misses_data(session.vault_id()).await {
            return Ok(None);
        }
        let mut writer = session.writer().await?;
        Ok(Some(mending::mend(&mut writer, self.observer).await?))
    }

    /// Describes the repair for the log, or returns `None` if nothing was lost.
    pub(super) fn tell_mended(&self, repaired: &Mended) -> Option<String> {
        let mut text = mending::told(repaired)?;
        if self.keep.is_none() && repaired.damaged.is_empty() {
            text += " Run 'potluck prune', so that the machines stop missing it.";
        }
        Some(text)
    }
}
