//! What the nodes' metrics say of a loss and its repair. `monitoring.rs` asks a real Prometheus.

use std::fs;
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use potluck_node::config::{HttpAddress, Settings};
use potluck_tests::http::get;
use potluck_tests::process::{ProcessCluster, quick};
use potluck_tests::vaults::noise;

/// Longest wait for anything, on a busy machine.
const PATIENCE: Duration = Duration::from_secs(120);

fn scrape(cluster: &ProcessCluster, number: usize, path: &str) -> Result<String> {
    let address = cluster.status(number)?["http"].as_str().context("the node has no page")?.parse()?;
    let (status, page) = get(address, path)?;
    ensure!(status == 200, "{path}: {status} {page}");
    Ok(page)
}

/// A node's value of a metric that has no labels.
fn metric(cluster: &ProcessCluster, number: usize, name: &str) -> Result<u64> {
    let page = scrape(cluster, number, "/metrics")?;
    let value = page.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    Ok(value.with_context(|| format!("{name} is not in: {page}"))?.parse()?)
}

#[test]
fn a_lost_disk_is_repaired_and_the_metrics_say_so() -> Result<()> {
    let http = Some(HttpAddress::On(SocketAddr::from(([127, 0, 0, 1], 0))));
    let mut cluster = ProcessCluster::found(Settings { http, ..quick() })?;
    cluster.grow(5, 5)?;
    let client = cluster.client("client");
    let token = cluster.invite(&["--vault"])?;
    client.run(["vault", "create", "--token", &token, "--no-passphrase", "--scheme", "2+2"])?.ok()?;
    let photo = noise(1, 3 << 20);
    fs::write(cluster.path("photo"), &photo)?;
    client.run(["put".into(), cluster.path("photo"), "photo".into()])?.ok()?;
    cluster.until("the metrics say Yes", PATIENCE, |cluster| {
        let page = scrape(cluster, 0, "/metrics/cluster")?;
        Ok(page.contains("answer=\"yes\"} 1\n") && page.contains("\npotluck_cluster_annual_loss_probability{"))
    })?;
    let page = scrape(&cluster, 0, "/metrics/cluster")?;
    assert_eq!(page.matches("\npotluck_cluster_node_rebuild_seconds{").count(), 5, "{page}");
    if cfg!(target_os = "linux") {
        assert!(metric(&cluster, 0, "process_resident_memory_bytes")? > 1 << 20);
    }

    // One node has no shard of the photo. The fullest has one.
    let used = |number: &usize| metric(&cluster, *number, "potluck_node_used_bytes").unwrap();
    let mut holders = Vec::from_iter(cluster.up());
    holders.sort_by_cached_key(|number| std::cmp::Reverse(used(number)));
    cluster.kill(holders[0])?;
    cluster.wipe(holders[0])?;
    cluster.until("the metrics count the rebuilt shard", PATIENCE, |cluster| {
        let repaired = cluster.up().into_iter().map(|number| metric(cluster, number, "potluck_repaired_bytes_total"));
        Ok(repaired.sum::<Result<u64>>()? >= photo.len() as u64 / 2)
    })?;
    cluster.until_whole(None, PATIENCE)?;

    // Only one of the four first shards is left now, so reading needs the rebuilt one.
    cluster.kill(holders[1])?;
    cluster.kill(holders[2])?;
    client.run(["get".into(), "photo".into(), cluster.path("back")])?.ok()?;
    assert!(fs::read(cluster.path("back"))? == photo);
    Ok(())
}
