//! Restores from a copy on the local disk with the words alone, beside restic from a repository on that disk.
//!
//! No node runs then. Each restore starts with a cold page cache, the two take turns, and the medians count.

use std::path::Path;

use anyhow::{Context, Result};
use potluck_tests::process::{ProcessCluster, quick};

use super::{LARGE, Restic, backup};
use crate::load::{PATIENCE, forget_cached, make, make_small, plain};
use crate::store::median;
use crate::{Effort, Figure, Goal};

const ROUNDS: usize = 3;

/// The goal, as a multiple of restic's speed.
const SPEED: f64 = 1.5;

pub(crate) fn run(effort: Effort) -> Result<Vec<Figure>> {
    let each = effort.bytes(4 << 30, 256 << 20) / LARGE as u64;
    let large = |folder: &Path| {
        std::fs::create_dir(folder)?;
        (0..LARGE).map(|number| make(&folder.join(format!("file-{number}")), each).map(|_| each)).sum()
    };
    let small = |folder: &Path| make_small(folder, if effort == Effort::Quick { 2_000 } else { 100_000 });
    Ok(vec![restored("large files", large)?, restored("small files", small)?])
}

fn restored(case: &str, make_files: impl Fn(&Path) -> Result<u64>) -> Result<Figure> {
    let mut cluster = ProcessCluster::found(quick())?;
    let client = cluster.client("client");
    let stranger = cluster.client("stranger");
    let restic = Restic::new(&cluster)?.context("restic is not installed")?;
    let [files, copy, sheet, target] =
        ["files", "copy", "sheet", "restored"].map(|name| cluster.path(name).to_string_lossy().into_owned());
    let bytes = make_files(files.as_ref())?;
    client.run(["vault", "create", &cluster.invite(&["--vault"])?, "--no-passphrase", "--sheet", &sheet])?.ok()?;
    backup(&client, files.as_ref())?;
    client.start(["copy", &copy])?.wait(PATIENCE)?.ok()?;
    restic.backup(files.as_ref())?;
    cluster.stop(0)?;

    let speed = |source: &Path, restore: &dyn Fn() -> Result<std::time::Duration>| {
        forget_cached(source)?;
        rustix::fs::sync();
        let time = restore()?;
        let same = std::process::Command::new("diff").args(["-rq", &files, &format!("{target}{files}")]).status()?;
        anyhow::ensure!(same.success(), "a restore from {} has other files", source.display());
        std::fs::remove_dir_all(&target)?;
        anyhow::Ok(bytes as f64 / 1e6 / time.as_secs_f64())
    };
    let mut own = Vec::new();
    let mut other = Vec::new();
    for _ in 0..ROUNDS {
        let words = ["restore", "--from", &copy, "--words", &sheet, "--target", &target];
        own.push(speed(copy.as_ref(), &|| Ok(stranger.start(words)?.wait(PATIENCE)?.ok()?.time))?);
        other.push(speed(&restic.0, &|| Ok(restic.run(&["restore", "latest", "--target", &target])?.time))?);
    }
    let figure = plain(&format!("restore of {case}, beside restic"), median(own), "MB/s");
    Ok(Figure { floor: Some(median(other)), goal: Some(Goal::AtLeast(SPEED)), ..figure })
}
