//! Measures, on the large vault, the cost of detecting, retaining and finding deleted files, and of backing up when one
//! file does not fit into the quota.

use std::fs;

use anyhow::{Context, Result, ensure};
use potluck_engine::archive::{Backup, BackupOptions, Pattern, Patterns, Source};
use potluck_engine::health::HealthStatus;
use potluck_engine::session::Session;
use potluck_engine::tasks::Unobserved;
use potluck_engine::tasks::auto_maintenance::{AutoMaintenance, MaintenanceState, RetentionPeriods};
use potluck_engine::tasks::find::find;
use potluck_engine::tasks::selection::SnapshotFilter;
use potluck_engine::vault::gaps::GapKind;

use super::jobs::{DOCUMENT, write_files};
use super::{JobCost, LargeVault, SNAPSHOTS};

/// The album that is deleted, and one of its 500 photos.
const ALBUM: &str = "album-0001";
const PHOTO: &str = "IMG_0000502.jpg";

/// The bytes on the nodes that remain free in the nearly full quota.
const LEFT: u64 = 20_000_000;

impl LargeVault {
    /// Deletes an album and backs up. Returns the cost of the following maintenance, without the weekly tasks.
    /// Maintenance must detect the loss and keep every snapshot, because each has the last version of some file.
    pub async fn lose_album(&self) -> Result<JobCost> {
        let mut chores = MaintenanceState::default();
        chores.sampled_ms = self.cluster.clock()();
        self.run_maintenance(&[], &mut chores).await?;
        fs::remove_dir_all(self.pictures.join(ALBUM))?;
        let (_, (made, _)) = self.measure(self.back_up(self.laptop.nightly(), &self.pictures)).await?;
        chores.retention_applied_ms = 0;
        let (cost, said) = self.run_maintenance(&[made], &mut chores).await?;
        ensure!(said == ["Since the backup before, 500 files were deleted or rewritten."], "{said:?}");
        Ok(cost)
    }

    async fn run_maintenance(
        &self,
        new_snapshots: &[String],
        chores: &mut MaintenanceState,
    ) -> Result<(JobCost, Vec<String>)> {
        let job = async |session: &Session| {
            let retention = Some(RetentionPeriods::default());
            let started_ms = session.now_ms();
            Ok(AutoMaintenance { session, new_snapshots, started_ms, retention, observer: &Unobserved }
                .run(chores)
                .await)
        };
        self.measure(self.with(self.laptop.owner.clone(), job)).await
    }

    /// Searches all snapshots for a photo of that album.
    pub async fn find_photo(&self) -> Result<JobCost> {
        let job = async |session: &Session| {
            let mut name = Patterns::new(Pattern::arguments(&[PHOTO.into()]), &[], false)?;
            Ok(find(session, &session.state().await?, &mut name, &SnapshotFilter::default(), &Unobserved).await?.0)
        };
        let (cost, found) = self.measure(self.with(self.laptop.owner.clone(), job)).await?;
        ensure!(found.len() == 1 && found[0].snapshots().len() >= SNAPSHOTS, "{found:?}");
        Ok(cost)
    }

    /// Measures a nightly backup with a new document, and a download that does not fit into the quota.
    pub async fn night_with_full_quota(&mut self) -> Result<JobCost> {
        let vault = self.laptop.owner.settings()?.vault;
        let used = self
            .with(self.laptop.owner.clone(), async |it| it.capacity().used_on_nodes().await.context("no size"))
            .await?;
        self.cluster.set_quota(vault, used + LEFT).await?;
        tokio::time::sleep(std::time::Duration::from_secs(120)).await;
        write_files(&self.pictures.join("downloads"), 2000, 1, 2 * LEFT)?;
        write_files(&self.pictures.join("letters"), 2001, 1, DOCUMENT / 2)?;
        let job = async |session: &Session| {
            let source = Source::files(std::slice::from_ref(&self.pictures))?;
            let backup = Backup::new(session, &source, BackupOptions::default());
            Ok(backup.run(&backup.start(&Unobserved).await?, session.writer().await?, &Unobserved).await?)
        };
        let (cost, done) = self.measure(self.with(self.laptop.nightly(), job)).await?;
        ensure!(done.complete && done.stats.bytes == DOCUMENT / 2, "{done:?}");
        Ok(cost)
    }

    /// Measures the status check after that backup, which must report the download as a gap.
    pub async fn status_with_gap(&self) -> Result<JobCost> {
        let job = async |session: &Session| {
            let mut status = HealthStatus::default();
            status.gather(session, &Unobserved).await?;
            Ok(status.own_backups.context("no answer for this computer")?.gaps)
        };
        let (cost, gaps) = self.measure(self.with(self.laptop.owner.clone(), job)).await?;
        ensure!(gaps.totals() == [(GapKind::OutOfSpace, (1, 2 * LEFT))].into(), "{gaps:?}");
        Ok(cost)
    }
}
