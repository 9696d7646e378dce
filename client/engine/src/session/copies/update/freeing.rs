//! Makes room on a copy's full disk, at a person's request.

use std::collections::BTreeSet;

use futures_util::StreamExt;
use potluck_proto::id::StripeId;

use super::{PASS_DEADLINE, Update, UpdateError};
use crate::copy::CopyError;
use crate::local::copies::Copies;
use crate::session::SessionError;

/// What a stripe's file takes besides its data: its header, and the rest of a cluster of exFAT.
const OVERHEAD: u64 = 132 << 10;

impl Update<'_> {
    /// Deletes the earlier states, and if the `wanted` stripes still do not fit, all `unneeded` ones of the last state.
    /// Returns the deleted stripes. It deletes nothing if all that is not enough.
    pub(super) async fn free(
        &self,
        wanted: BTreeSet<StripeId>,
        mut unneeded: BTreeSet<StripeId>,
    ) -> Result<Vec<StripeId>, UpdateError> {
        let mut bytes = OVERHEAD;
        let mut headers = self.session.liveness().headers(wanted.into_iter().collect());
        while let Some((_, header)) = headers.next().await {
            bytes += u64::from(header.map_err(SessionError::from)?.data_len) + OVERHEAD;
        }
        let vault = self.session.folder().clone();
        self.on_disk(PASS_DEADLINE, move |copy| {
            if let lacking @ 1.. = copy.lacking_without(bytes, unneeded.iter())? {
                return Err(CopyError::TooSmall(copy.path().into(), lacking));
            }
            let mut deleted = copy.expire(u64::MAX, &unneeded)?;
            if copy.lacking_without(bytes, [].iter())? > 0 {
                Copies::note_incomplete(&vault, copy.path()).map_err(|why| CopyError::Io(vault.path().into(), why))?;
                deleted.iter().for_each(|stripe| _ = unneeded.remove(stripe));
                unneeded.iter().try_for_each(|stripe| copy.discard(stripe))?;
                deleted.extend(unneeded);
            }
            Ok(deleted)
        })
        .await
    }
}
