//! What a full member table costs: time, memory and traffic of the table, the ring and the verdict.

use std::hint::black_box;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use potluck_proto::key::SecretKey;
use potluck_proto::member::{MemberTable, TableRequester};
use potluck_proto::stripe::Scheme;
use potluck_proto::verdict::ClusterOverview;
use potluck_proto::wire::{self, reply, request};
use potluck_tests::cluster::{SimCluster, quick};
use potluck_tests::crowd::synthetic_members;
use potluck_tests::shards::StripeClient;
use potluck_tests::sim::{self, NetConfig};
use prost::Message;

use super::load::plain;
use super::{Effort, Figure};

pub(super) fn run(effort: Effort) -> Result<Vec<Figure>> {
    let cluster = SecretKey::from_seed(&[7; 32]);
    let report = real_report()?;
    let mut figures = Vec::new();
    let mut kept = Vec::new();
    for count in [500, 5000, 50_000].into_iter().take(if matches!(effort, Effort::Quick) { 1 } else { 3 }) {
        let mut add = |case: &str, value, unit| figures.push(plain(&format!("{count}: {case}"), value, unit));
        let entries = synthetic_members(&cluster, 0..count, 1, false);
        let mut table = MemberTable::new(cluster.public().into());
        add("table on the wire", entries.encoded_len() as f64 / 1e6, "MB");
        let before = resident_mb()?;
        add("read and verify it", timed(|| table.merge(&entries)).1, "ms");
        let (ring, ms) = timed(|| table.ring());
        add("build the ring", ms, "ms");
        add("memory of both", resident_mb()? - before, "MB");
        // A fifth of the machines start anew each day.
        let one = synthetic_members(&cluster, 0..1, 2, false);
        let day = synthetic_members(&cluster, 0..count / 5, 2, false);
        let mut newer = table.clone();
        add(
            "take one change in",
            timed(|| (newer.merge(&one), newer.exchange().entry_hashes(&newer.digest()), newer.clone())).1,
            "ms",
        );
        newer.merge(&day);
        let [up, down] = catch_up(&mut table, &newer)?;
        add("a day's changes: sent", up, "MB");
        add("a day's changes: received", down, "MB");
        let replies = ring.nodes().iter().map(|node| (*node, &report));
        add("verdict", timed(|| ClusterOverview::of(&table, replies, None)).1, "ms");
        add("its reports, at least", report.encoded_len() as f64 * count as f64 / 1e6, "MB");
        // Freed memory would hide some of the next size's.
        kept.push((entries, table, newer, ring));
    }
    Ok(figures)
}

fn timed<T>(work: impl FnOnce() -> T) -> (T, f64) {
    let began = Instant::now();
    (black_box(work()), began.elapsed().as_secs_f64() * 1e3)
}

fn resident_mb() -> Result<f64> {
    let status = std::fs::read_to_string("/proc/self/status")?;
    let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:")).context("no resident size")?;
    Ok(line.trim().trim_end_matches(" kB").parse::<f64>()? * 1024.0 / 1e6)
}

/// The megabytes that an exchange sends and receives, the list of the members that are up included.
fn catch_up(own: &mut MemberTable, theirs: &MemberTable) -> Result<[f64; 2]> {
    let up = theirs.members().map(|record| record.node().0.to_vec().into()).collect();
    let bare = wire::MembersReply { digest: theirs.digest().0.to_vec().into(), up, ..Default::default() };
    let mut sync = TableRequester::new(None);
    let mut bytes = [0; 2];
    loop {
        let call = sync.next_request(own.digest(), own.exchange().entry_hashes(&own.digest()));
        ensure!(call.pulls, "the answer would need marks");
        let reply = theirs.exchange().answer(&call, bare.clone(), std::iter::empty()).ok().context("refused")?;
        reply.table.iter().for_each(|news| _ = own.merge(news));
        bytes = [bytes[0] + call.encoded_len(), bytes[1] + reply.encoded_len()];
        if sync.finish_or_advance(own, own.digest(), &reply)? {
            return Ok(bytes.map(|bytes| bytes as f64 / 1e6));
        }
    }
}

/// What a node of a small cluster answers to another. In a large one, its lists of nodes and vaults are longer.
fn real_report() -> Result<wire::StatusReply> {
    sim::run(1, NetConfig::perfect(), Duration::from_secs(600), |network| async move {
        let mut sim = SimCluster::found(network, 1, quick()).await?;
        sim.grow(4, 4).await?;
        sim.settled(Duration::from_secs(60)).await?;
        StripeClient::admitted(&mut sim, 1).await?.put(Scheme::new(2, 2)?, 100_000).await?;
        let node = sim.node(0).context("no node")?;
        let peer = node.membership().view().peer(&sim.id(1)).context("no peer")?;
        let call = wire::Status { brief: true };
        match node.endpoint().call(&peer, request::Kind::Status(call), Vec::new(), Duration::from_secs(10)).await?.0 {
            reply::Kind::Status(report) => Ok(report),
            _ => anyhow::bail!("another kind of answer"),
        }
    })
}
