//! Reads a sample of the vault back.

use std::sync::Arc;

use super::{CHECKING, Chores, Housekeeping};
use crate::exit::ExitCode;
use crate::session::{Mended, Portion};
use crate::tasks::{TaskError, check};

/// About so many bytes of shards are read back each week.
const SAMPLE_BYTES: f64 = 200e6;

impl Housekeeping<'_> {
    pub(super) async fn sample(
        &self,
        chores: &mut Chores,
        mended: Option<&Mended>,
    ) -> Result<Option<String>, TaskError> {
        let session = self.session;
        let seed = chores.damaged.unwrap_or(self.begun_ms);
        let part = session.capacity().on_nodes().await.map_or(0.001, |bytes| (SAMPLE_BYTES / bytes as f64).min(1.0));
        let progress = Arc::default();
        let _shown = self.observer.working_on(CHECKING, &progress, session);
        let mut checked =
            session.maintenance().sample(&session.state().await?, Portion::random(part, seed), &progress).await?;
        // The nodes' verdict tells of a loss that cannot be mended. It must not stop the other chores for good.
        if let Some(mended) = mended {
            mended.explain(&mut checked);
        }
        let is_unread = !checked.wrong.is_empty()
            || !checked.losses.all.is_empty()
            || checked.lacking.iter().any(|it| it.spare().is_none());
        Ok(Some(match check::severity(&checked) {
            ExitCode::Damaged => {
                chores.damaged = Some(seed);
                "A sample came back damaged: 'potluck check --read-data' names the files.".into()
            }
            _ if is_unread => "A part of the sample is on machines that are away.".into(),
            _ => {
                (chores.sampled_ms, chores.damaged) = (self.begun_ms, None);
                let has_lost = mended.is_some_and(|mended| !mended.damaged.is_empty());
                format!("Read a sample back: it is sound{}.", if has_lost { ", apart from the lost data" } else { "" })
            }
        }))
    }
}
