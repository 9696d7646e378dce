//! Frees space on the full disk of a *copy* (a replica of a vault in a local folder) during an update. This runs only
//! when the user asks for it.
//!
//! A copy keeps one *state* for each update, together with the stripes that these states need.

use std::collections::BTreeSet;

use futures_util::StreamExt;
use potluck_proto::id::StripeId;

use super::{CopyUpdate, CopyUpdateError, PASS_TIMEOUT};
use crate::copy::CopyError;
use crate::local::copies::RegisteredCopies;
use crate::session::SessionError;

/// The space that a stripe's file needs besides its data: its header, and the slack of an exFAT allocation unit.
const STRIPE_FILE_OVERHEAD: u64 = 132 << 10;

impl CopyUpdate<'_> {
    /// Makes space for the `wanted` stripes, which the new state needs and the copy lacks. `unneeded` are the copy's
    /// stripes that the new state does not need.
    ///
    /// Deletes all states but the last, with their stripes. If that is not enough, deletes the other `unneeded` stripes
    /// too, which leaves the last state incomplete. Returns the deleted stripes. Deletes nothing if even that would not
    /// free enough space.
    pub(super) async fn free_space(
        &self,
        wanted: BTreeSet<StripeId>,
        mut unneeded: BTreeSet<StripeId>,
    ) -> Result<Vec<StripeId>, CopyUpdateError> {
        let mut needed_bytes = STRIPE_FILE_OVERHEAD;
        let mut headers = self.session.liveness().headers(wanted.into_iter().collect());
        while let Some((_, header)) = headers.next().await {
            needed_bytes += u64::from(header.map_err(SessionError::from)?.data_len) + STRIPE_FILE_OVERHEAD;
        }
        let vault = self.session.folder().clone();
        self.run_on_disk(PASS_TIMEOUT, move |copy| {
            let lacking = copy.missing_space_after_deleting(needed_bytes, unneeded.iter())?;
            if lacking > 0 {
                return Err(CopyError::TooSmall(copy.path().into(), lacking));
            }
            // `u64::MAX` expires all superseded states, however recent they are.
            let mut deleted = copy.expire(u64::MAX, &unneeded)?;
            let still_lacks_space = copy.missing_space_after_deleting(needed_bytes, [].iter())? > 0;
            if still_lacks_space {
                RegisteredCopies::record_incomplete(&vault, copy.path())
                    .map_err(|why| CopyError::Io(vault.path().into(), why))?;
                for stripe in &deleted {
                    unneeded.remove(stripe);
                }
                for stripe in &unneeded {
                    copy.delete_stripe(stripe)?;
                }
                deleted.extend(unneeded);
            }
            Ok(deleted)
        })
        .await
    }
}
