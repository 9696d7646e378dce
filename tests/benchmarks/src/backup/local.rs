//! Three nodes on one machine with their default scheme, beside programs that only use its disk.
//!
//! A get is compared with `dd conv=fsync`, both from the page cache. A backup and a restore of small files and photos
//! are compared with restic and a local folder, and restores start with a cold page cache. The two programs take turns,
//! and the medians count.

use std::path::Path;
use std::process::Command;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use potluck_tests::process::{Client, ProcessCluster, quick};

use super::{Restic, backup};
use crate::load::{PATIENCE, forget_cached, get, make, make_small, plain, put};
use crate::store::median;
use crate::{Effort, Figure, Goal};

const NODES: usize = 3;
const ROUNDS: usize = 3;

/// Bytes of a photo.
const PHOTO: u64 = 4 << 20;

/// The goals, as parts of the other program's time.
const GET: f64 = 1.1;
const BACKUP: f64 = 1.0 / 1.4;
const RESTORE: f64 = 1.0 / 1.5;

/// The seconds that Potluck and the other program have taken in one round.
type Pair = (f64, f64);

pub(crate) fn run(effort: Effort) -> Result<Vec<Figure>> {
    let folder = tempfile::Builder::new().prefix("potluck-local-").tempdir()?;
    let large = folder.path().join("large");
    let files = folder.path().join("files");
    let hash = make(&large, effort.bytes(512 << 20, 64 << 20))?;
    make_small(&files, if effort == Effort::Quick { 2_000 } else { 40_000 })?;
    for number in 0..effort.bytes(1 << 30, 64 << 20) / PHOTO {
        make(&files.join(format!("photo-{number}")), PHOTO)?;
    }
    let mut gets = Vec::new();
    let mut backups = Vec::new();
    let mut restores = Vec::new();
    for _ in 0..ROUNDS {
        let mut cluster = ProcessCluster::found(quick())?;
        cluster.grow(NODES, NODES)?;
        let client = cluster.client("client");
        client.run(["vault", "create", &cluster.invite(&["--vault"])?, "--no-passphrase"])?.ok()?;
        let restic = Restic::new(&cluster)?.context("restic is not installed")?;
        backups.push(backed_up(&client, &restic, &files)?);
        restores.push(restored(&cluster, &client, &restic, &files)?);
        gets.push(got(&cluster, &client, &large, hash)?);
    }
    Ok(vec![
        beside("get, beside dd", gets, GET),
        beside("backup, beside restic", backups, BACKUP),
        beside("restore, beside restic", restores, RESTORE),
    ])
}

fn beside(case: &str, rounds: Vec<Pair>, most: f64) -> Figure {
    let (own, other) = rounds.into_iter().unzip();
    Figure { floor: Some(median(other)), goal: Some(Goal::AtMost(most)), ..plain(case, median(own), "s") }
}

fn backed_up(client: &Client, restic: &Restic, files: &Path) -> Result<Pair> {
    rustix::fs::sync();
    Ok((backup(client, files)?.time.as_secs_f64(), restic.backup(files)?.time.as_secs_f64()))
}

fn restored(cluster: &ProcessCluster, client: &Client, restic: &Restic, files: &Path) -> Result<Pair> {
    let [own, other] = ["own", "other"].map(|name| cluster.path(name).to_string_lossy().into_owned());
    (0..NODES).try_for_each(|number| forget_cached(cluster.data(number)))?;
    forget_cached(&restic.0)?;
    rustix::fs::sync();
    let done = client.start(["restore", "--target", &own])?.wait(PATIENCE)?.ok()?;
    let took = restic.run(&["restore", "latest", "--target", &other])?;
    let same = Command::new("diff").arg("-rq").arg(files).arg(format!("{own}{}", files.display())).status()?;
    ensure!(same.success(), "the restore has other files");
    Ok((done.time.as_secs_f64(), took.time.as_secs_f64()))
}

fn got(cluster: &ProcessCluster, client: &Client, file: &Path, hash: blake3::Hash) -> Result<Pair> {
    put(client, file, "large")?;
    // The first get fills the page cache.
    get(client, "large", &cluster.path("got"), hash)?;
    rustix::fs::sync();
    let own = get(client, "large", &cluster.path("got"), hash)?.time;
    let places = [format!("if={}", file.display()), format!("of={}", cluster.path("copied").display())];
    rustix::fs::sync();
    let began = Instant::now();
    ensure!(Command::new("dd").args(places).args(["bs=4M", "conv=fsync", "status=none"]).status()?.success());
    Ok((own.as_secs_f64(), began.elapsed().as_secs_f64()))
}
