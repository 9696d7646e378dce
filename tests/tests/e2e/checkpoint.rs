//! A real node writes a checkpoint of a large store, and starts from it.

use std::time::Duration;

use anyhow::Result;
use potluck_node::config::Settings;
use potluck_node::store::segments::disk::{INDEX_FOLDER, STORE_FOLDER};
use potluck_node::store::segments::log::segment_name;
use potluck_tests::family::generated;
use potluck_tests::process::{ProcessCluster, quick};

const PATIENCE: Duration = Duration::from_secs(120);

#[test]
#[ignore = "slow"]
fn a_node_starts_from_its_checkpoint_and_then_finds_a_segment_that_was_emptied() -> Result<()> {
    let mut cluster = ProcessCluster::found(Settings { survey_interval: None, ..quick() })?;
    cluster.stop(0)?;
    let store = cluster.data(0).join(STORE_FOLDER);
    generated::generate(&store, 140)?;
    cluster.start(0)?;
    cluster.until("a checkpoint is written", PATIENCE, |_| Ok(store.join("0000000000000000.checkpoint").exists()))?;
    let shards = cluster.status(0)?["shards"].as_u64().unwrap();
    cluster.kill(0)?;

    std::fs::remove_dir_all(store.join(INDEX_FOLDER))?;
    std::fs::write(store.join(segment_name(20)), b"")?;
    cluster.start(0)?;
    cluster.until("its shards are missed", PATIENCE, |it| Ok(it.status(0)?["corrupt_shards"] == 90))?;
    assert_eq!(cluster.status(0)?["shards"], shards - 90);
    Ok(())
}
