//! Measures read throughput: a new computer without a node of its own reads a backup from nodes (*friends*) with
//! unequal uplinks. The result is compared with the best rate that those uplinks allow.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use potluck_engine::archive::{Backup, BackupOptions, Restore, RestoreOptions, Selection, Source};
use potluck_engine::local::home::Home;
use potluck_engine::os::simulated;
use potluck_engine::session::{Progress, ReadAhead, Reader, Session, StripeSample};
use potluck_engine::tasks::Unobserved;
use potluck_engine::vault::entry::EntryKind;
use potluck_engine::vault::keyfile::Protection;
use potluck_engine::vault::snapshot::Snapshot;
use potluck_node::config::Settings;
use potluck_proto::human::ByteSize;
use tokio::time::{Instant, sleep};

use super::{Homes, MBIT};
use crate::cluster::Device;
use crate::sim::{CompetingUpload, Network, PortMapping};
use crate::vaults::{have_settled, noise};

/// Returns the highest rate that the uplinks allow, if each stripe is on `n` random nodes and `k` of them must send.
#[must_use]
pub fn attainable(uplinks: &[f64], k: usize, n: usize) -> f64 {
    let mut falling = uplinks.to_vec();
    falling.sort_by(|one, other| other.total_cmp(one));
    let placements = Vec::from_iter((0..1_u32 << falling.len()).filter(|holders| holders.count_ones() as usize == n));
    // Even if the `fastest` nodes send every shard that they hold, the others must send the remainder.
    let beside = |fastest: usize| {
        let lacking = |holders: &u32| k.saturating_sub((holders % (1 << fastest)).count_ones() as usize);
        let rest = placements.iter().map(lacking).sum::<usize>() as f64 / (k * placements.len()) as f64;
        falling.iter().skip(fastest).sum::<f64>() / rest
    };
    (0..falling.len()).map(beside).fold(f64::INFINITY, f64::min)
}

/// How the new computer reads.
#[derive(Debug, Clone, Copy)]
pub enum ReadJob {
    /// It restores all files.
    Restore,
    /// It checks all data.
    Check,
    /// It reads up to this many bytes of each file in turn, as a program does through the mount.
    Mount(u64),
}

/// The measurements of a [`ReadJob`].
#[derive(Debug, Clone, Copy)]
pub struct ReadResult {
    /// The files' bytes divided by the job's time, in Mbit/s.
    pub rate: f64,
    /// The [`attainable`] rate with the uplinks at the start, in Mbit/s.
    pub attainable: f64,
    /// Bytes on all uplinks, with all headers, for each byte of the files.
    pub fetched: f64,
}

/// A cluster that holds the backups of one folder.
pub struct ReadBenchmark {
    homes: Homes,
    folder: PathBuf,
    /// Each node's uplink in Mbit/s; 0 for a node that is off.
    uplinks: Vec<f64>,
    devices: u64,
}

impl ReadBenchmark {
    /// Creates `count` nodes, whose uplinks are fast until [`Self::set_uplinks`] is called.
    pub async fn new(network: Network, seed: u64, count: usize) -> Result<Self> {
        Self::behind(|_| None, network, seed, count).await
    }

    /// Like `new`, but only the first node is publicly reachable. Its disk is full, so all data that it sends is
    /// relayed.
    pub async fn behind_relay(network: Network, seed: u64, count: usize) -> Result<Self> {
        let friends = Self::behind(|_| Some(PortMapping::Symmetric), network, seed, count).await?;
        friends.homes.cluster.fill(0);
        Ok(friends)
    }

    async fn behind(
        routers: fn(usize) -> Option<PortMapping>,
        network: Network,
        seed: u64,
        count: usize,
    ) -> Result<Self> {
        let settings = Settings { helper_budget: Some(ByteSize(0)), ..Settings::default() };
        let homes = Homes::behind(routers, network, seed, count, settings).await?;
        homes.cluster.until("the replicas settle", Duration::from_secs(120), have_settled).await?;
        let mut friends = Self { folder: homes.cluster.new_folder()?, homes, uplinks: Vec::new(), devices: 0 };
        friends.set_uplinks(&vec![1000.0; count]).await?;
        Ok(friends)
    }

    /// Replaces the default scheme.
    pub async fn choose(&mut self, k: u32, m: u32) -> Result<()> {
        self.homes.choose(k, m).await
    }

    /// Writes a file of random bytes into the folder.
    pub fn write(&self, name: &str, seed: u64, len: usize) -> Result<()> {
        let path = self.folder.join(name);
        fs::create_dir_all(path.parent().context("no folder")?)?;
        Ok(fs::write(path, noise(seed, len))?)
    }

    /// Backs the folder up.
    pub async fn back_up(&self) -> Result<()> {
        let session = &self.homes.session;
        let back_up = async {
            let source = Source::files(std::slice::from_ref(&self.folder))?;
            let backup = Backup::new(session, &source, BackupOptions::default());
            backup.run(&backup.start(&Unobserved).await?, session.writer().await?, &Unobserved).await?;
            Ok(())
        };
        simulated::on("laptop".into(), Box::pin(back_up)).await
    }

    /// Sets each friend's uplink in Mbit/s, and switches those with 0 off. Returns once the others have noticed.
    pub async fn set_uplinks(&mut self, uplinks: &[f64]) -> Result<()> {
        for (number, uplink) in uplinks.iter().enumerate() {
            let is_running = self.homes.cluster.node(number).is_some();
            if *uplink > 0.0 {
                self.homes.set_uplink(number, (uplink * MBIT) as u64);
            }
            match (is_running, *uplink > 0.0) {
                (true, false) => self.homes.cluster.stop(number).await,
                (false, true) => self.homes.cluster.start(number).await?,
                _ => {}
            }
        }
        self.uplinks = uplinks.into();
        sleep(Duration::from_secs(60)).await;
        Ok(())
    }

    /// Starts a competing TCP upload on a friend's uplink.
    #[must_use]
    pub fn competing_upload(&self, friend: usize) -> CompetingUpload {
        self.homes.cluster.network.competing_upload(self.homes.cluster.ip(friend))
    }

    /// Runs a job on a new computer, and compares what it has read.
    pub async fn read(&mut self, job: ReadJob) -> Result<ReadResult> {
        self.read_beside(job, async |_| {}).await
    }

    /// Restores, and changes a friend's uplink `after` some time. A rate of 0 Mbit/s disconnects it without warning.
    pub async fn restore_with_change(&mut self, after: Duration, friend: usize, uplink: f64) -> Result<ReadResult> {
        let change = async |homes: &Homes| {
            sleep(after).await;
            if uplink > 0.0 {
                homes.set_uplink(friend, (uplink * MBIT) as u64);
            } else {
                homes.cluster.network.limit_uplink(homes.cluster.ip(friend), 1, 0);
            }
        };
        self.read_beside(ReadJob::Restore, change).await
    }

    async fn read_beside(&mut self, job: ReadJob, event: impl AsyncFnOnce(&Homes)) -> Result<ReadResult> {
        self.devices += 1;
        let Device { environment, folder, ips } = self.homes.cluster.device(2_000 + self.devices)?;
        if let Some(ports) = (self.homes.cluster.routers)(self.uplinks.len()) {
            ips.iter().for_each(|ip| self.homes.cluster.put_behind_router(*ip, ports));
        }
        let sheet = self.homes.session.access().recovery_sheet()?;
        let (session, _) = Session::recover(&environment, folder, &sheet, Protection::Bare).await?;
        let state = session.state().await?;
        let snapshot = session.snapshots(&state).await?.pop().context("no backup")?.snapshot;
        let reader = session.reader(&state.at(&snapshot));
        let cluster = &self.homes.cluster;
        let scheme = self.homes.session.scheme();
        let sent =
            || (0..cluster.len()).map(|number| cluster.network.uplink_stats(cluster.ip(number)).bytes).sum::<u64>();
        let measure = async {
            let began = Instant::now();
            let before = sent();
            let bytes = match job {
                ReadJob::Restore => self.restore(&session, &reader, &snapshot).await?,
                ReadJob::Mount(most) => read_starts(&reader, most).await?,
                ReadJob::Check => {
                    let checked =
                        session.maintenance().check(&state, Some(StripeSample::all()), &Progress::default()).await?;
                    ensure!(checked.unreadable_parts.is_empty(), "{:?}", checked.unreadable_parts);
                    checked.bytes_read
                }
            };
            Ok(ReadResult {
                rate: bytes as f64 / MBIT / began.elapsed().as_secs_f64(),
                attainable: attainable(&self.uplinks, scheme.k(), scheme.n()),
                fetched: (sent() - before) as f64 / bytes as f64,
            })
        };
        let (result, ()) = tokio::join!(simulated::on("new".into(), Box::pin(measure)), event(&self.homes));
        session.close().await;
        result
    }

    async fn restore(&self, session: &Session, reader: &Reader, snapshot: &Snapshot) -> Result<u64> {
        let target = tempfile::tempdir()?;
        let home = &Home::at(session.folder().path().into());
        let selection = Selection::new(snapshot, Vec::from_iter(reader.lookup("").await?));
        let restore = Restore { session, reader, home, options: RestoreOptions::default(), reporter: &Unobserved };
        let stats = restore.snapshot(&selection, target.path()).await?;
        compare(&self.folder, &target.path().join(self.folder.strip_prefix("/")?))?;
        Ok(stats.bytes)
    }
}

fn compare(original: &Path, restored: &Path) -> Result<()> {
    if original.is_file() {
        ensure!(fs::read(original)? == fs::read(restored)?, "{} differs", restored.display());
        return Ok(());
    }
    for entry in fs::read_dir(original)? {
        let name = entry?.file_name();
        compare(&original.join(&name), &restored.join(&name))?;
    }
    Ok(())
}

async fn read_starts(reader: &Reader, most: u64) -> Result<u64> {
    /// The size of the kernel's requests.
    const REQUEST: usize = 128 << 10;
    let mut scan = reader.scan(Default::default());
    let mut bytes = 0;
    while let Some((key, entry)) = scan.next().await? {
        if entry.kind != EntryKind::File {
            continue;
        }
        let mut original = fs::read(Path::new("/").join(std::str::from_utf8(&key)?))?;
        original.truncate(entry.size.min(most) as usize);
        let file = ReadAhead::new(reader.open(entry));
        for (number, expected) in original.chunks(REQUEST).enumerate() {
            ensure!(file.read_at((number * REQUEST) as u64, expected.len()).await? == expected, "{key:?} differs");
        }
        bytes += original.len() as u64;
    }
    Ok(bytes)
}
