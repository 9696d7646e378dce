//! The maintenance step that reads back a random sample of the vault each week, to detect damage early.

use std::sync::Arc;

use super::{CHECKING, Chores, Housekeeping};
use crate::exit::ExitCode;
use crate::session::{Mended, Portion};
use crate::tasks::{TaskError, check};

/// The approximate size of the weekly sample, in bytes of shards.
const SAMPLE_BYTES: f64 = 200e6;

impl Housekeeping<'_> {
    /// Verifies a sample, records the result in `state`, and returns a sentence for the log.
    pub(super) async fn sample(
        &self,
        state: &mut Chores,
        repaired: Option<&Mended>,
    ) -> Result<Option<String>, TaskError> {
        let session = self.session;
        let seed = state.damaged.unwrap_or(self.begun_ms);
        let fraction =
            session.capacity().on_nodes().await.map_or(0.001, |bytes| (SAMPLE_BYTES / bytes as f64).min(1.0));
        let progress = Arc::default();
        let _shown = self.observer.working_on(CHECKING, &progress, session);
        let mut report =
            session.maintenance().sample(&session.state().await?, Portion::random(fraction, seed), &progress).await?;
        // The nodes' verdict already reports an irreparable loss, which must not block the other steps forever.
        if let Some(repaired) = repaired {
            repaired.explain(&mut report);
        }
        let is_partly_unreadable = !report.wrong.is_empty()
            || !report.losses.all.is_empty()
            || report.lacking.iter().any(|it| it.spare().is_none());
        Ok(Some(match check::severity(&report) {
            ExitCode::Damaged => {
                state.damaged = Some(seed);
                "A sample came back damaged: 'potluck check --read-data' names the files.".into()
            }
            _ if is_partly_unreadable => "A part of the sample is on machines that are away.".into(),
            _ => {
                state.sampled_ms = self.begun_ms;
                state.damaged = None;
                let has_lost = repaired.is_some_and(|repaired| !repaired.damaged.is_empty());
                format!("Read a sample back: it is sound{}.", if has_lost { ", apart from the lost data" } else { "" })
            }
        }))
    }
}
