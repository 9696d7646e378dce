//! What each job costs in a family's vault of 4 TB, at a hundredth, a tenth and the full size. Time is virtual.
//!
//! `--quick` takes the smallest, and `--size 400GB` one of the caller's. The jobs that move data move 1.3 GB at
//! every size, so their fixed costs weigh more than in real life. A run needs 30 GB in `TMPDIR`.

use std::time::Duration;

use anyhow::Result;
use potluck_proto::stripe::Scheme;
use potluck_tests::family::{ChunkListPlacement, FILES, JobCost, LargeVault};
use potluck_tests::homes::{UPLINK, path_between_homes};
use potluck_tests::sim;

use super::load::{bounded, plain};
use super::{Effort, Figure, Goal};

const SEED: u64 = 7;
const FULL_BYTES: u64 = 4_000_000_000_000;
/// Enough to be killed on the way.
const MOVED: u64 = 1_300_000_000;
const NEVER: Duration = Duration::from_secs(30 * 86_400);
const TEN_MINUTES: Duration = Duration::from_secs(600);

/// A restore that reads a finished file again takes so many seconds: 2 MB at 65 MB/s.
const REHASH: f64 = 0.031;

/// The same for a stripe of the copy: 10 MB.
const REREAD: f64 = 0.16;

/// The goals of one job: requests, megabytes and seconds.
type Goals = [Option<f64>; 3];

struct Report {
    size: String,
    figures: Vec<Figure>,
}

impl Report {
    fn of(files: u64) -> Self {
        Self { size: format!("{} GB", files * (FULL_BYTES / FILES) / 1_000_000_000), figures: Vec::new() }
    }

    fn add(&mut self, job: &str, cost: JobCost, [requests, megabytes, seconds]: Goals) {
        // A run takes long, so show that it goes on.
        eprintln!("{}: {job}: {cost:?}", self.size);
        for (what, value, unit, most) in [
            ("requests", cost.requests as f64, "", requests),
            ("reads among them", cost.reads as f64, "", None),
            ("traffic", cost.bytes as f64 / 1e6, "MB", megabytes),
            ("seeks", cost.seeks as f64, "", None),
            ("memory", cost.memory as f64 / 1e6, "MB", Some(256.0)),
            ("time", cost.time.as_secs_f64(), "s", seconds),
            ("real time of the simulation", cost.real_time.as_secs_f64(), "s", None),
        ] {
            let case = format!("{}: {job}: {what}", self.size);
            self.figures.push(most.map_or_else(|| plain(&case, value, unit), |most| bounded(&case, value, unit, most)));
        }
    }
}

fn files_for(effort: Effort) -> u64 {
    (effort.bytes(FULL_BYTES, FULL_BYTES / 100) / (FULL_BYTES / FILES)).max(10_000).next_multiple_of(1000)
}

/// The copy on a disk, at one size. An update's time includes the real time, and a slow disk's for its sample.
pub(super) fn copy(effort: Effort) -> Result<Vec<Figure>> {
    let mut report = Report::of(files_for(effort));
    sim::run(SEED, path_between_homes(), NEVER, async |network| {
        let family = LargeVault::new(network, SEED, files_for(effort), ChunkListPlacement::InMetadata).await?;
        let copy = family.begin_copy().await?;
        family.night(100).await?;
        let (mut cost, updated) = family.update_copy(&copy).await?;
        cost.time += cost.real_time + Duration::from_secs_f64(updated.verified as f64 * REREAD);
        report.add("the copy's update after 100 photos", cost, [None, Some(2.0), Some(60.0)]);
        let (cost, new) = family.restore_with_old_copy(&copy, 5).await?;
        report.add("a restore with a month-old copy", cost, [None, Some(1.1 * new as f64 / 1e6), None]);
        anyhow::Ok(())
    })?;
    Ok(report.figures)
}

/// Vanished files and gaps, at one size.
pub(super) fn files(effort: Effort) -> Result<Vec<Figure>> {
    let mut report = Report::of(files_for(effort));
    sim::run(SEED, path_between_homes(), NEVER, async |network| {
        let mut family = LargeVault::new(network, SEED, files_for(effort), ChunkListPlacement::InMetadata).await?;
        family.night(0).await?;
        report.add("a night with 5 new photos", family.night(5).await?.0, [None; 3]);
        report.add("housekeeping after 500 deleted photos", family.lose_album().await?, [None; 3]);
        report.add("finding one of them", family.find_photo().await?, [None; 3]);
        report.add("a night with a file that has no room", family.night_with_full_quota().await?, [None; 3]);
        report.add("the status with that gap", family.status_with_gap().await?, [None; 3]);
        anyhow::Ok(())
    })?;
    Ok(report.figures)
}

pub(super) fn run(effort: Effort) -> Result<Vec<Figure>> {
    let sizes = match effort {
        Effort::Full => vec![FILES / 100, FILES / 10, FILES],
        _ => vec![files_for(effort)],
    };
    let mut reports = Vec::new();
    for files in sizes {
        let mut report = Report::of(files);
        sim::run(SEED, path_between_homes(), NEVER, async |network| {
            let family = LargeVault::new(network, SEED, files, ChunkListPlacement::InMetadata).await?;
            upkeep(&family, files, &mut report).await?;
            moves(&family, &mut report).await
        })?;
        sim::run(SEED, path_between_homes(), NEVER, async |network| {
            let family = LargeVault::new(network, SEED, files, ChunkListPlacement::Scattered).await?;
            report.add("filling the catalog, data of 0.3", family.night(0).await?.0, [None, None, Some(7200.0)]);
            anyhow::Ok(())
        })?;
        reports.push(report.figures);
    }
    let growth = match &reports[..] {
        [.., tenth, full] => greatest_growth(tenth, full),
        _ => None,
    };
    Ok(reports.into_iter().flatten().chain(growth).collect())
}

async fn upkeep(family: &LargeVault, files: u64, report: &mut Report) -> Result<()> {
    report.add("filling the catalog", family.night(0).await?.0, [None, None, Some(1800.0)]);
    report.add("the first plan of a prune", family.plan().await?, [None; 3]);
    report.add("a night without changes", family.night(0).await?.0, [Some(30.0), Some(2.0), None]);
    report.add("a week's housekeeping", family.week().await?, [None, Some(300.0), Some(900.0)]);
    report.add("the look after a deletion", family.status_after_deletion().await?, [None; 3]);
    let (cost, bytes) = family.night(100).await?;
    report.add("100 new photos after a prune", cost, [None, Some(1.2 * bytes as f64 / 1e6 + 10.0), None]);
    let thousandth = (files * (FULL_BYTES / FILES)) as f64 / 1e9;
    let case = format!("{}: the catalog on disk", report.size);
    report.figures.push(bounded(&case, family.local_bytes()? as f64 / 1e6, "MB", thousandth));
    let (mut cost, read) = family.resumed_restore().await?;
    cost.time += cost.real_time + Duration::from_secs_f64(read as f64 * REHASH);
    report.add("a resumed restore, to its first file", cost, [None, None, Some(120.0)]);
    Ok(())
}

async fn moves(family: &LargeVault, report: &mut Report) -> Result<()> {
    let usual = Scheme::new(3, 2)?;
    let weak = Scheme::new(4, 1)?;
    let on_line = |bytes: u64| Some(1.3 * bytes as f64 / UPLINK as f64);
    let stored = family.store("a", 2 * MOVED, usual, NEVER).await?;
    let (pruned, bytes) = family.prune_half("a", NEVER).await?;
    report.add("a prune", pruned, [None, None, on_line(bytes)]);
    family.store("b", MOVED, weak, NEVER).await?;
    let recoded = family.recode(NEVER).await?;
    report.add("a recode", recoded, [None, None, on_line(MOVED)]);

    let beside = |unkilled: JobCost| [None, Some(1.2 * unkilled.bytes as f64 / 1e6), None];
    report.add("a backup that is killed", family.store("c", 2 * MOVED + 1, usual, TEN_MINUTES).await?, beside(stored));
    report.add("a prune that is killed", family.prune_half("c", TEN_MINUTES).await?.0, beside(pruned));
    Ok(())
}

/// The cost that has grown most with ten times the size. Real time is left out, as it has the nodes' work too.
fn greatest_growth(tenth: &[Figure], full: &[Figure]) -> Option<Figure> {
    let costs = tenth.iter().zip(full).filter(|(small, _)| small.value > 0.0 && !small.case.contains("real time"));
    let grown = costs.map(|(small, large)| Figure {
        case: format!("the greatest growth: {}", large.case),
        floor: Some(small.value),
        goal: Some(Goal::AtMost(12.0)),
        ..large.clone()
    });
    grown.max_by(|left, right| (left.ratio().unwrap_or(0.0)).total_cmp(&right.ratio().unwrap_or(0.0)))
}
