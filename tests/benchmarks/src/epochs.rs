//! What changing a vault's keys costs: a vault with ten epochs beside one with a single epoch, and a revocation in a
//! vault of very many files. The two vaults take turns on one cluster, and the median counts.

use anyhow::{Context, Result};
use potluck_tests::process::{Client, FinishedProcess};

use super::load::{PATIENCE, bounded, cluster, make, make_folders, plain, vault};
use super::store::median;
use super::{Effort, Figure, Goal};

const NODES: usize = 8;
const EPOCHS: usize = 10;

/// Runs of each command for each vault.
const ROUNDS: usize = 9;

/// Goals: the time relative to one epoch, and the seconds of a revocation.
const SLOWER: f64 = 1.05;
const REVOKING: f64 = 5.0;

fn command(client: &Client, words: &[&str]) -> Result<FinishedProcess> {
    client.start(words)?.wait(PATIENCE)?.ok()
}

fn revoke(client: &Client, number: usize) -> Result<FinishedProcess> {
    let name = format!("device-{number}");
    command(client, &["device", "add", &name])?;
    command(client, &["device", "revoke", "--new-keys", &name])
}

fn on_nodes(client: &Client) -> Result<f64> {
    let stats: serde_json::Value = serde_json::from_str(&command(client, &["stats", "--json"])?.out)?;
    ["node_bytes", "leftover_bytes"].iter().map(|name| stats[name].as_f64().context("no number of bytes")).sum()
}

pub(super) fn run(effort: Effort) -> Result<Vec<Figure>> {
    let (cluster, one) = cluster(NODES)?;
    let ten = cluster.client("ten");
    vault(&cluster, &ten)?;
    (0..EPOCHS - 1).try_for_each(|number| revoke(&ten, number).map(drop))?;

    let paths = ["file", "restored", "files"].map(|name| cluster.path(name));
    let [file, target, files] = paths.each_ref().map(|path| path.to_string_lossy());
    let cases: [&[&str]; 3] = [&["backup", &file], &["restore", "--target", &target], &["vault", "open"]];
    let mut times: [[Vec<f64>; 2]; 3] = Default::default();
    for round in 0..ROUNDS {
        // The name decides the bytes.
        let fresh = cluster.path(&format!("round-{round}"));
        make(&fresh, effort.bytes(256 << 20, 16 << 20))?;
        std::fs::rename(fresh, &paths[0])?;
        for side in [round % 2, 1 - round % 2] {
            for (words, times) in cases.iter().zip(&mut times) {
                times[side].push(command([&one, &ten][side], words)?.time.as_secs_f64() * 1e3);
            }
            std::fs::remove_dir_all(&paths[1])?;
        }
    }
    let beside = |(case, [one, ten]): (&str, [Vec<f64>; 2])| Figure {
        floor: Some(median(one)),
        goal: Some(Goal::AtMost(SLOWER)),
        ..plain(&format!("{case} with {EPOCHS} epochs"), median(ten), "ms")
    };
    let mut figures = Vec::from_iter(["backup", "restore", "opening"].into_iter().zip(times).map(beside));

    let count = if effort == Effort::Quick { 20_000 } else { 1_000_000 };
    make_folders(&paths[2], count)?;
    command(&ten, &["backup", &files])?;
    let before = on_nodes(&ten)?;
    let revoked = revoke(&ten, EPOCHS)?;
    figures.push(bounded(&format!("revoking beside {count} files"), revoked.time.as_secs_f64(), "s", REVOKING));
    figures.push(plain("the same: stored on all nodes", (on_nodes(&ten)? - before) / 1e3, "kB"));
    Ok(figures)
}
