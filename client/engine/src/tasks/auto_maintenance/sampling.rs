//! The maintenance step that reads back a random sample of the vault each week, to detect damage early.

use std::sync::Arc;

use super::{AutoMaintenance, CHECKING, MaintenanceState};
use crate::exit::ExitCode;
use crate::session::{StripeSample, TreeRepairReport};
use crate::tasks::{TaskError, check};

/// The approximate size of the weekly sample, in bytes of shards.
const SAMPLE_BYTES: f64 = 200e6;

/// The share of the vault that is sampled if its size is unknown.
const DEFAULT_SAMPLE_FRACTION: f64 = 0.001;

impl AutoMaintenance<'_> {
    /// Verifies a sample, records the result in `saved_state`, and returns a sentence for the log.
    pub(super) async fn verify_sample(
        &self,
        saved_state: &mut MaintenanceState,
        repaired: Option<&TreeRepairReport>,
    ) -> Result<Option<String>, TaskError> {
        let session = self.session;
        // After damage, read the same sample again.
        let seed = saved_state.damaged_sample_seed.unwrap_or(self.started_ms);
        let fraction = session
            .capacity()
            .used_on_nodes()
            .await
            .map_or(DEFAULT_SAMPLE_FRACTION, |bytes| (SAMPLE_BYTES / bytes as f64).min(1.0));
        let progress = Arc::default();
        let _shown = self.observer.working_on(CHECKING, &progress, session);
        let mut report = session
            .maintenance()
            .check_sample(&session.state().await?, StripeSample::random(fraction, seed), &progress)
            .await?;
        // Ignore the losses that the tree repair already knows to be irreparable. The nodes' verdict reports them, and
        // they must not block retention and pruning forever.
        if let Some(repaired) = repaired {
            repaired.remove_explained_findings(&mut report);
        }
        let is_partly_unreadable = !report.unreadable_parts.is_empty()
            || !report.losses.all.is_empty()
            || report.degraded.iter().any(|it| it.tolerated_losses().is_none());
        Ok(Some(match check::severity(&report) {
            ExitCode::Damaged => {
                saved_state.damaged_sample_seed = Some(seed);
                "A sample came back damaged: 'potluck check --read-data' names the files.".into()
            }
            _ if is_partly_unreadable => "A part of the sample is on machines that are away.".into(),
            _ => {
                saved_state.sampled_ms = self.started_ms;
                saved_state.damaged_sample_seed = None;
                let has_lost = repaired.is_some_and(|repaired| !repaired.damaged.is_empty());
                format!("Read a sample back: it is sound{}.", if has_lost { ", apart from the lost data" } else { "" })
            }
        }))
    }
}
