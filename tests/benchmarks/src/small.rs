//! Many small files, and time to first byte: 8 node processes, each in its own zone, scheme 5+3.
//!
//! The floor of each case is its goal, in objects per second or milliseconds.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use futures_util::future::try_join_all;
use potluck_engine::local::home::Home;
use potluck_engine::session::objects::ObjectStore;
use potluck_engine::session::{Environment, Reader, Session};
use potluck_engine::vault::keyfile::Protection;
use potluck_tests::vaults::put_object;

use super::load::{PATIENCE, cluster, scheme};
use super::store::median;
use super::{Effort, Figure, Goal};

const NODES: usize = 8;

/// Bytes of a small file.
const SMALL: usize = 4 << 10;

/// Puts, or gets, at once.
const AT_ONCE: usize = 32;

/// File size for the time to first byte: more than one read caches.
const LONGER: usize = 1 << 20;

/// Goals for one client, in objects per second.
const PUTS: f64 = 5_000.0;
const GETS: f64 = 10_000.0;

/// Goals for the time to first byte, p50 and p99.
const HALF_MS: f64 = 2.0;
const MOST_MS: f64 = 10.0;

pub(super) fn run(effort: Effort) -> Result<Vec<Figure>> {
    let quick = effort == Effort::Quick;
    let count = if quick { 2_000 } else { 10_000 };
    let (cluster, client) = cluster(NODES)?;
    let figure = |case: &str, value, unit, floor, goal| Figure {
        case: case.into(),
        value,
        unit,
        floor: Some(floor),
        goal: Some(goal),
    };
    let mut figures = Vec::new();

    let folder = cluster.path("folder");
    std::fs::create_dir(&folder)?;
    (0..count).try_for_each(|number| std::fs::write(folder.join(format!("file-{number}")), contents(number, SMALL)))?;
    let done = client.start(["put", "--recursive", &folder.to_string_lossy(), "folder"])?.wait(PATIENCE)?.ok()?;
    figures.push(figure(
        "put -r of 4 KiB files, whole command",
        per_second(count, done.time),
        "/s",
        PUTS,
        Goal::AtLeast(1.0),
    ));

    let token = cluster.invite(&["--vault"])?.parse()?;
    let place = Home::at(cluster.path("machine")).vault("small")?;
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    runtime.block_on(async {
        let env = Environment::real()?;
        let (session, _) = Session::create(&env, place, &token, Protection::Bare, Some(scheme()?)).await?;
        let time = put(&session, count, SMALL).await?;
        figures.push(figure(
            "put 4 KiB, 32 at once, each acknowledged",
            per_second(count, time),
            "/s",
            PUTS,
            Goal::AtLeast(1.0),
        ));
        let reader = session.reader(&session.state().await?);
        let time = get(&reader, count).await?;
        figures.push(figure("get 4 KiB, 32 at once", per_second(count, time), "/s", GETS, Goal::AtLeast(1.0)));
        let files = if quick { 100 } else { 400 };
        put(&session, files, LONGER).await?;
        let mut times = first_bytes(&session, files).await?;
        times.sort_by(f64::total_cmp);
        let most = times[times.len() * 99 / 100];
        figures.push(figure("first byte of a file, p50", median(times), "ms", HALF_MS, Goal::AtMost(1.0)));
        figures.push(figure("first byte of a file, p99", most, "ms", MOST_MS, Goal::AtMost(1.0)));
        session.close().await;
        Ok(figures)
    })
}

fn per_second(count: usize, time: Duration) -> f64 {
    count as f64 / time.as_secs_f64()
}

fn contents(number: usize, len: usize) -> Vec<u8> {
    potluck_tests::vaults::noise((number * LONGER + len) as u64, len)
}

fn key(number: usize, len: usize) -> Bytes {
    format!("{len}/{number:06}").into()
}

/// Puts files, each acknowledged before its lane goes on.
async fn put(session: &Session, count: usize, len: usize) -> Result<Duration> {
    let files: Vec<Bytes> = (0..count).map(|number| contents(number, len).into()).collect();
    let objects = ObjectStore::new(session.clone());
    let next = AtomicUsize::new(0);
    let began = Instant::now();
    let lane = || async {
        while let Some((number, bytes)) = {
            let number = next.fetch_add(1, Ordering::Relaxed);
            files.get(number).map(|bytes| (number, bytes))
        } {
            put_object(&objects, key(number, len), bytes).await?;
        }
        anyhow::Ok(())
    };
    try_join_all((0..AT_ONCE).map(|_| lane())).await?;
    let time = began.elapsed();
    Ok(time)
}

/// Gets files, and verifies them outside the measured time.
async fn get(reader: &Reader, count: usize) -> Result<Duration> {
    let next = Arc::new(AtomicUsize::new(0));
    let began = Instant::now();
    let lanes = (0..AT_ONCE).map(|_| {
        let reader = reader.clone();
        let next = next.clone();
        tokio::spawn(async move {
            let mut got = Vec::new();
            loop {
                let number = next.fetch_add(1, Ordering::Relaxed);
                if number >= count {
                    return anyhow::Ok(got);
                }
                let entry = reader.get(&key(number, SMALL)).await?.context("a file is not there")?;
                got.push((number, reader.open(entry).read_at(0, SMALL).await?));
            }
        })
    });
    let lanes = try_join_all(lanes).await?;
    let time = began.elapsed();
    for lane in lanes {
        for (number, bytes) in lane? {
            ensure!(bytes == contents(number, SMALL), "the bytes read differ from those put");
        }
    }
    Ok(time)
}

/// Milliseconds from opening a file to its first bytes, one file after the other, none read before.
async fn first_bytes(session: &Session, count: usize) -> Result<Vec<f64>> {
    let reader = session.reader(&session.state().await?);
    let mut times = Vec::new();
    for number in 0..count {
        let began = Instant::now();
        let entry = reader.get(&key(number, LONGER)).await?.context("a file is not there")?;
        let size = entry.size;
        let first = reader.open(entry).stream(0..size).next().await.context("a file without bytes")??;
        times.push(began.elapsed().as_secs_f64() * 1e3);
        ensure!(contents(number, LONGER).starts_with(&first), "the bytes read differ from those put");
    }
    Ok(times)
}
