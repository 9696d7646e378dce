//! Backups of many small and a few large files to 8 node processes, compared with restic to a folder on the same disk.
//! Then a million tiny files: memory use, and the time to list one folder.
//!
//! The floor is restic's time in the same run, if restic is installed. Restores start with a cold page cache. restic
//! encrypts and writes everything once; Potluck also codes it and waits for eight nodes to sync.

pub(super) mod copy;
pub(super) mod local;

use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use potluck_tests::process::{Client, FinishedProcess, ProcessCluster, cpu_time};

use super::load::{
    FOLDER, PATIENCE, bounded, cluster, forget_cached, make, make_folders, make_small, mebibytes, nodes_used, plain,
    scheme,
};
use super::store::median;
use super::{Effort, Figure, Goal};

const NODES: usize = 8;

/// Large files.
const LARGE: usize = 20;

/// Goals as fractions of restic's time: in general, and for a backup without changes.
const TIME: f64 = 1.0;
const QUIET: f64 = 0.5;

/// Goal for stored bytes, relative to the scheme's minimum.
const STORED: f64 = 1.03;

/// Memory goals in MiB: for a backup of very many files, and for listing one folder.
const MANY_MEMORY: f64 = 400.0;
const LIST_MEMORY: f64 = 50.0;

/// Time goal for the listing, from process start to exit, in milliseconds.
const LIST_TIME: f64 = 100.0;

/// How often it is listed; the median counts.
const LISTS: usize = 15;

pub(super) fn run(effort: Effort) -> Result<Vec<Figure>> {
    let quick = effort == Effort::Quick;
    let (mut cluster, client) = cluster(NODES)?;
    let restic = Restic::new(&cluster)?;
    let mut figures = Vec::new();

    let small = cluster.path("small");
    let bytes = make_small(&small, if quick { 2_000 } else { 100_000 })?;
    let before = nodes_used(&mut cluster)?.cpu;
    let first = backup(&client, &small)?;
    let together = first.used.cpu + nodes_used(&mut cluster)?.cpu - before;
    let other = restic.as_ref().map(|restic| restic.backup(&small)).transpose()?;
    figures.push(beside("first backup of small files", first.time, other, TIME));
    figures.push(Figure {
        case: "the same: CPU of the client".into(),
        value: first.used.cpu.as_secs_f64(),
        unit: "s",
        floor: other.map(|other| other.cpu.as_secs_f64()),
        goal: other.map(|_| Goal::AtMost(TIME)),
    });
    figures.push(plain("the same: CPU of client and nodes", together.as_secs_f64(), "s"));
    let stored: serde_json::Value = serde_json::from_str(first.out.trim()).context("the backup printed no JSON")?;
    let scheme = scheme()?;
    let stored = stored["stored_bytes"].as_u64().context("no number of bytes")?;
    figures.push(Figure {
        case: "stored bytes".into(),
        value: stored as f64 / 1e6,
        unit: "MB",
        floor: Some(bytes as f64 / 1e6 * scheme.n() as f64 / scheme.k() as f64),
        goal: Some(Goal::AtMost(STORED)),
    });
    figures.push(plain("peak memory, client", mebibytes(first.used.peak), "MiB"));
    let again = backup(&client, &small)?;
    let other = restic.as_ref().map(|restic| restic.backup(&small)).transpose()?;
    figures.push(beside("second backup, nothing changed", again.time, other, QUIET));
    figures.push(restored(&cluster, &client, restic.as_ref(), "restore of small files")?);
    std::fs::remove_dir_all(&small)?;

    let large = cluster.path("large");
    std::fs::create_dir(&large)?;
    let each = effort.bytes(4 << 30, 256 << 20) / LARGE as u64;
    (0..LARGE).try_for_each(|number| make(&large.join(format!("file-{number}")), each).map(drop))?;
    let first = backup(&client, &large)?;
    let other = restic.as_ref().map(|restic| restic.backup(&large)).transpose()?;
    figures.push(beside("first backup of large files", first.time, other, TIME));
    figures.push(restored(&cluster, &client, restic.as_ref(), "restore of large files")?);
    std::fs::remove_dir_all(&large)?;
    drop(cluster);
    figures.extend(very_many(if quick { 20_000 } else { 1_000_000 })?);
    Ok(figures)
}

/// Backs up `count` files to a new vault.
fn very_many(count: usize) -> Result<Vec<Figure>> {
    let (cluster, client) = cluster(NODES)?;
    let files = cluster.path("files");
    let folder = make_folders(&files, count)?;
    let first = backup(&client, &files)?;
    let listed: Result<Vec<FinishedProcess>> = (0..LISTS)
        .map(|_| {
            let done = client.run(["ls", "--snapshot", "latest", &folder.to_string_lossy()])?.ok()?;
            ensure!(done.out.lines().count() == FOLDER, "not all files of a folder are listed");
            Ok(done)
        })
        .collect();
    let listed = listed?;
    let of = |figure: fn(&FinishedProcess) -> f64| median(listed.iter().map(figure).collect());
    let time = of(|done| done.time.as_secs_f64() * 1e3);
    let memory = of(|done| mebibytes(done.used.peak));
    Ok(vec![
        plain(&format!("first backup of {count} files"), first.time.as_secs_f64(), "s"),
        bounded("the same: peak memory of the client", mebibytes(first.used.peak), "MiB", MANY_MEMORY),
        bounded("listing one of their folders", time, "ms", LIST_TIME),
        bounded("the same: peak memory", memory, "MiB", LIST_MEMORY),
    ])
}

fn beside(case: &str, time: Duration, other: Option<Took>, most: f64) -> Figure {
    Figure {
        case: case.into(),
        value: time.as_secs_f64(),
        unit: "s",
        floor: other.map(|other| other.time.as_secs_f64()),
        goal: other.map(|_| Goal::AtMost(most)),
    }
}

fn backup(client: &Client, folder: &Path) -> Result<FinishedProcess> {
    client.start(["backup", "--json", &folder.to_string_lossy()])?.wait(PATIENCE)?.ok()
}

fn restored(cluster: &ProcessCluster, client: &Client, restic: Option<&Restic>, case: &str) -> Result<Figure> {
    let target = cluster.path("restored");
    // A real restore comes long after the backup, with cold caches.
    (0..NODES).try_for_each(|number| forget_cached(cluster.data(number)))?;
    restic.map_or(Ok(()), |restic| forget_cached(&restic.0))?;
    let done = client.start(["restore", "--target", &target.to_string_lossy()])?.wait(PATIENCE)?.ok()?;
    std::fs::remove_dir_all(&target)?;
    let other = restic.map(|restic| restic.run(&["restore", "latest", "--target", &target.to_string_lossy()]));
    let figure = beside(case, done.time, other.transpose()?, TIME);
    if restic.is_some() {
        std::fs::remove_dir_all(&target)?;
    }
    Ok(figure)
}

/// What a run of restic took.
#[derive(Clone, Copy)]
struct Took {
    time: Duration,
    cpu: Duration,
}

/// restic with a repository of its own.
struct Restic(std::path::PathBuf);

impl Restic {
    /// `None` if it is not installed.
    fn new(cluster: &ProcessCluster) -> Result<Option<Self>> {
        let restic = Self(cluster.path("restic"));
        let there =
            Command::new("restic").arg("version").stdout(Stdio::null()).status().is_ok_and(|code| code.success());
        if !there {
            return Ok(None);
        }
        restic.run(&["init"])?;
        Ok(Some(restic))
    }

    fn backup(&self, folder: &Path) -> Result<Took> {
        self.run(&["backup", &folder.to_string_lossy()])
    }

    fn run(&self, words: &[&str]) -> Result<Took> {
        let mut command = Command::new("restic");
        command.args(["--quiet", "--repo"]).arg(&self.0).args(words);
        command.env("RESTIC_PASSWORD", "bench").env("RESTIC_CACHE_DIR", self.0.with_extension("cache"));
        let began = Instant::now();
        let mut child = command.stdout(Stdio::null()).spawn()?;
        // Read its CPU time before reaping it.
        let waited = rustix::process::waitid(
            rustix::process::WaitId::Pid(rustix::process::Pid::from_child(&child)),
            rustix::process::WaitIdOptions::EXITED | rustix::process::WaitIdOptions::NOWAIT,
        );
        waited.context("restic cannot be waited for")?;
        let time = began.elapsed();
        let cpu = cpu_time(child.id()).unwrap_or_default();
        ensure!(child.wait()?.success(), "restic {words:?} failed");
        Ok(Took { time, cpu })
    }
}
