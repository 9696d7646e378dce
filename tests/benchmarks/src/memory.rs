//! Peak memory of client and nodes while a large file is put and fetched, and of the client while many small files
//! follow a large one. The bound holds for any size and number of files.

use anyhow::Result;

use super::load::{PATIENCE, bounded, cluster, make, mebibytes, nodes_used, put};
use super::{Effort, Figure};

const NODES: usize = 8;

/// Length of the smaller files, in bytes: just above the minimum chunk size.
const SMALLER: u64 = 400 << 10;

/// How many of them there are.
const HOW_MANY: usize = 600;

/// Memory goal per process, in MiB.
const BOUND: f64 = 256.0;

pub(super) fn run(effort: Effort) -> Result<Vec<Figure>> {
    let (mut cluster, client) = cluster(NODES)?;
    let file = cluster.path("file");
    make(&file, effort.bytes(4 << 30, 256 << 20))?;
    let figure = |case: &str, bytes: u64| bounded(case, mebibytes(bytes), "MiB", BOUND);
    let putting = put(&client, &file, "file")?.used;
    let mut figures =
        vec![figure("put: client", putting.peak), figure("put: fullest node", nodes_used(&mut cluster)?.peak)];
    let getting = client.start_discarding(["cat", "file"])?.wait(PATIENCE)?.ok()?.used;
    figures.push(figure("get: client", getting.peak));
    figures.push(figure("put and get: fullest node", nodes_used(&mut cluster)?.peak));

    let folder = cluster.path("folder");
    std::fs::create_dir(&folder)?;
    // This file sorts first and has many chunks.
    make(&folder.join("0"), effort.bytes(256 << 20, 64 << 20))?;
    for number in 0..HOW_MANY {
        make(&folder.join(format!("file-{number}")), SMALLER)?;
    }
    let done = client.start(["put", "--recursive", &folder.to_string_lossy(), "folder"])?.wait(PATIENCE)?.ok()?;
    figures.push(figure("put of many files: client", done.used.peak));
    Ok(figures)
}
