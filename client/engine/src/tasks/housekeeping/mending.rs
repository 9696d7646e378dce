//! Mends older snapshots once the nodes or a sample have told of a loss.

use super::{Chores, Housekeeping};
use crate::session::Mended;
use crate::tasks::TaskError;
use crate::tasks::prune::mending;

impl Housekeeping<'_> {
    /// `None` if there is no sign of a loss, or if this key may not change snapshots.
    pub(super) async fn mend(&self, chores: &Chores) -> Result<Option<Mended>, TaskError> {
        let session = self.session;
        if session.may_remove().is_err() {
            return Ok(None);
        }
        if chores.damaged.is_none() && !session.cluster().auditor().misses_data(session.vault_id()).await {
            return Ok(None);
        }
        let mut writer = session.writer().await?;
        Ok(Some(mending::mend(&mut writer, self.observer).await?))
    }

    pub(super) fn tell_mended(&self, mended: &Mended) -> Option<String> {
        let mut text = mending::told(mended)?;
        if self.keep.is_none() && mended.damaged.is_empty() {
            text += " Run 'potluck prune', so that the machines stop missing it.";
        }
        Some(text)
    }
}
