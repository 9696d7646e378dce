//! A laptop's mount of a vault in four homes, over one line with 20 Mbit/s and a round trip of 40 ms.
//!
//! The network is simulated, and the kernel is left out. The measured parts run in real time, as the cache has threads.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Result, ensure};
use potluck_engine::archive::{Pattern, Patterns, Restore, RestoreOptions, Selection};
use potluck_engine::local::home::Home;
use potluck_engine::tasks::Unobserved;
use potluck_engine::tasks::find::find;
use potluck_engine::vault::snapshot::Snapshot;
use potluck_node::config::Settings;
use potluck_node::metrics::label::Direction;
use potluck_tests::homes::laptop::Laptop;
use potluck_tests::homes::{Homes, path_between_homes};
use potluck_tests::sim;
use potluck_tests::vaults::{have_settled, noise, try_store};
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};
use tokio::time::Instant;

use super::SEED;
use crate::load::{bounded, plain};
use crate::{Effort, Figure, Goal};

const REFRESH: Duration = Duration::from_secs(5);
const CACHE: u64 = 1 << 30;

/// What a piece of work has taken.
struct Cost {
    seconds: f64,
    /// Bytes on the line to the laptop, with all headers.
    fetched: f64,
}

pub(crate) fn run(effort: Effort) -> Result<Vec<Figure>> {
    let bytes = effort.bytes(90_000_000, 30_000_000) as usize;
    let papers = |rng: &mut StdRng| if rng.random_ratio(1, 6) { 400_000 } else { 20_000 };
    let any = |rng: &mut StdRng| (1000.0 * rng.random_range(0.0..12.5_f64).exp2()) as usize;
    let all = [
        among_four(async |homes| copy(homes, "of 20 and 400 kB", bytes, papers).await)?,
        among_four(async |homes| copy(homes, "of 1 kB to 6 MB", bytes, any).await)?,
        among_four(database)?,
        among_four(versions)?,
    ];
    Ok(all.concat())
}

fn among_four(scenario: impl AsyncFnOnce(&mut Homes) -> Result<Vec<Figure>>) -> Result<Vec<Figure>> {
    let seed = sim::seed(SEED);
    sim::run(seed, path_between_homes(), Duration::from_secs(86_400), |network| async move {
        let mut homes = Homes::new(network, seed, 4, Settings::default()).await?;
        homes.cluster.until("the replicas settle", Duration::from_secs(120), have_settled).await?;
        scenario(&mut homes).await
    })
}

/// Runs `work` in real time. All homes send through the first one's uplink, which stands for the laptop's line.
async fn measure(homes: &Homes, work: impl Future<Output = Result<()>>) -> Result<Cost> {
    let cluster = &homes.cluster;
    (1..cluster.len()).for_each(|number| cluster.network.join_lan(cluster.ip(number), cluster.ip(0)));
    let sent = || cluster.network.uplink_stats(cluster.ip(0)).bytes;
    tokio::time::resume();
    let began = Instant::now();
    let before = sent();
    let done = work.await;
    let seconds = began.elapsed().as_secs_f64();
    tokio::time::pause();
    // What was fetched in advance counts too.
    tokio::time::sleep(Duration::from_secs(10)).await;
    done.map(|()| Cost { seconds, fetched: (sent() - before) as f64 })
}

async fn copy(homes: &mut Homes, kind: &str, bytes: usize, size: impl Fn(&mut StdRng) -> usize) -> Result<Vec<Figure>> {
    let mut rng = StdRng::seed_from_u64(SEED);
    let mut files = Vec::<(String, Vec<u8>)>::new();
    let mut total = 0;
    while total < bytes {
        let number = files.len();
        let content = noise(number as u64, size(&mut rng));
        total += content.len();
        files.push((format!("{:02}/{number:05}", number / 100), content));
    }
    try_store(&homes.session, &files.iter().map(|(name, content)| (&name[..], content.clone())).collect()).await?;

    let Laptop { session, .. } = &Laptop::new(homes, 0).await?;
    let reader = &session.reader(&session.state().await?);
    let target = tempfile::tempdir()?;
    let home = &Home::at(session.folder().path().into());
    let restore = Restore { session, reader, home, options: RestoreOptions::default(), reporter: &Unobserved };
    let restored = measure(homes, async {
        let all = Snapshot::default();
        let stats =
            restore.snapshot(&Selection::new(&all, Vec::from_iter(reader.lookup("").await?)), target.path()).await?;
        ensure!(stats.bytes == total as u64, "the restore has brought {} bytes", stats.bytes);
        Ok(())
    })
    .await?;

    // `cp -r` takes the files of each folder in no useful order.
    files.chunks_mut(100).for_each(|folder| folder.shuffle(&mut rng));
    let laptop = Laptop::new(homes, 1).await?;
    laptop.session.offline().cache_on_disk(CACHE)?;
    let copied = measure(homes, async {
        let mount = laptop.mount(REFRESH).await?;
        for (name, content) in &files {
            ensure!(mount.read(name).await? == *content, "{name} differs");
        }
        Ok(())
    })
    .await?;
    let time = plain("  its time, beside a restore", copied.seconds, "s");
    Ok(vec![
        bounded(&format!("a copy of files {kind}: bytes for each byte"), copied.fetched / total as f64, "x", 1.15),
        plain("  the same for a restore", restored.fetched / total as f64, "x"),
        Figure { floor: Some(restored.seconds), goal: Some(Goal::AtMost(1.1)), ..time },
    ])
}

/// Each update writes what SQLite writes: the first page, and one other.
async fn database(homes: &mut Homes) -> Result<Vec<Figure>> {
    const PAGE: usize = 4096;
    let laptop = Laptop::new(homes, 0).await?;
    laptop.session.offline().cache_on_disk(CACHE)?;
    let mut rng = StdRng::seed_from_u64(SEED);
    let first = async {
        let mount = laptop.mount(REFRESH).await?;
        mount.write("base", 0, &noise(0, 5_000_000)).await?;
        Ok(mount.volume.flush().await?)
    };
    measure(homes, first).await?;
    let payload =
        || homes.cluster.running().map(|node| node.metrics().payload_bytes.with(Direction::Out).get()).sum::<u64>();
    let before = payload();
    let updates = async {
        let mount = laptop.mount(REFRESH).await?;
        for update in 1..=10 {
            for page in [0, rng.random_range(1..5_000_000 / PAGE)] {
                mount.write("base", page * PAGE, &noise(update, PAGE)).await?;
            }
            mount.volume.flush().await?;
        }
        Ok(())
    };
    measure(homes, updates).await?;
    Ok(vec![bounded("ten flushed updates of 5 MB: fetched", (payload() - before) as f64 / 1e6, "MB", 0.1)])
}

async fn versions(homes: &mut Homes) -> Result<Vec<Figure>> {
    const VERSIONS: u64 = 300;
    for version in 0..VERSIONS {
        try_store(&homes.session, &BTreeMap::from([("plan", noise(version, 60_000))])).await?;
    }
    let Laptop { session, .. } = &Laptop::new(homes, 0).await?;
    let found = measure(homes, async {
        let mut patterns = Patterns::new(Pattern::arguments(&["plan".into()]), &[], false)?;
        let (found, _) =
            find(session, &session.state().await?, &mut patterns, &Default::default(), &Unobserved).await?;
        ensure!(found.len() as u64 == VERSIONS, "it has found {} versions", found.len());
        Ok(())
    })
    .await?;
    Ok(vec![
        bounded("find for 300 versions of 60 kB, cold", found.seconds, "s", 10.0),
        bounded("  fetched", found.fetched / 1e6, "MB", 10.0),
    ])
}
