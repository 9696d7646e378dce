//! How long a node with 8 TB takes from its start to serving, and its memory then. A run needs 5 GB in `TMPDIR`.
//!
//! The store is generated, with the true numbers of segments and records. A real process starts on it. The time that a
//! spinning disk would add is counted in a start of its own.

use std::time::Instant;

use anyhow::Result;
use potluck_node::config::Settings;
use potluck_node::store::segments::SEGMENT_BYTES;
use potluck_node::store::segments::disk::STORE_FOLDER;
use potluck_proto::human::ByteSize;
use potluck_tests::family::generated;
use potluck_tests::process::{ProcessCluster, quick};

use super::load::{bounded, plain};
use super::{Effort, Figure};

const FULL_BYTES: u64 = 8_000_000_000_000;

pub(super) fn run(effort: Effort) -> Result<Vec<Figure>> {
    let Settings { listen, http, .. } = quick();
    let settings = Settings { listen, http, capacity: Some(ByteSize(FULL_BYTES)), ..Settings::default() };
    let mut cluster = ProcessCluster::found(settings)?;
    cluster.stop(0)?;
    let folder = cluster.data(0).join(STORE_FOLDER);
    generated::generate(&folder, effort.bytes(FULL_BYTES, FULL_BYTES / 100) / SEGMENT_BYTES)?;

    let (store, without) = generated::open(&folder)?;
    store.write_checkpoint()?;
    store.index_segments(usize::MAX);
    drop(store);
    let mut figures = vec![
        plain("without a checkpoint: seeks", without.seeks as f64, ""),
        plain("without a checkpoint: time", (without.disk + without.real_time).as_secs_f64(), "s"),
    ];
    for (case, crashes, most) in [("after a clean stop", false, 20.0), ("after a crash", true, 60.0)] {
        let prepare = || if crashes { generated::crash(&folder) } else { Ok(()) };
        prepare()?;
        let on_disk = generated::open(&folder)?.1;
        prepare()?;
        let began = Instant::now();
        cluster.start(0)?;
        let took = began.elapsed();
        let memory = cluster.used(0)?.peak;
        cluster.stop(0)?;
        figures.extend([
            plain(&format!("{case}: seeks"), on_disk.seeks as f64, ""),
            plain(&format!("{case}: time on this machine"), took.as_secs_f64(), "s"),
            bounded(
                &format!("{case}: with a spinning disk's time added"),
                (took + on_disk.disk).as_secs_f64(),
                "s",
                most,
            ),
            bounded(&format!("{case}: memory"), memory as f64 / 1e6, "MB", 400.0),
        ]);
    }
    Ok(figures)
}
