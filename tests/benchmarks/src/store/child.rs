//! The child process of a measurement: this executable, run as [`CHILD`]. It fills or opens a store and prints the
//! cost.

use std::fs::File;
use std::io::Write;
use std::path::Path;
use std::time::Instant;

use anyhow::{Context, Result, bail};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::stripes::Stripes;
use crate::load::scheme;

/// The argument that makes the benchmark act as the child.
pub const CHILD: &str = "store-child";

/// Bytes of a payload where only the number of records counts.
const SMALL: usize = 1 << 10;

/// Writers at once: few syncs for many records.
const WRITERS: usize = 64;

/// Reads before memory is measured.
const READS: usize = 1_000;

/// The stripes that such a store is filled with.
pub(super) fn source() -> Result<Stripes> {
    Ok(Stripes::new(scheme()?, SMALL))
}

/// The child's one-line result.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct Said {
    /// Seconds from before opening to after the first read.
    pub(super) seconds: f64,
    /// Growth of resident memory since before opening, in bytes.
    pub(super) memory: f64,
}

impl Said {
    /// Reads the line.
    pub(super) fn parse(line: &str) -> Result<Self> {
        let (seconds, memory) = line.trim().split_once(' ').context("not two numbers")?;
        Ok(Self { seconds: seconds.parse()?, memory: memory.parse()? })
    }

    fn tell(self) -> Result<()> {
        println!("{} {}", self.seconds, self.memory);
        Ok(std::io::stdout().flush()?)
    }
}

/// `fill FOLDER FROM TO` puts the stripes with these numbers and closes the store. `fill-on` keeps putting until it is
/// killed. `open FOLDER FROM TO` opens the store, reads some of them, and closes it.
///
/// # Errors
/// The store fails, or the arguments make no sense.
pub fn main(arguments: &[String]) -> Result<()> {
    let [what, folder, from, to] = arguments else { bail!("expected an action, a folder and two numbers") };
    let folder = Path::new(folder);
    let from = from.parse()?;
    let to = to.parse()?;
    match what.as_str() {
        "fill" => fill(folder, from, to, false),
        "fill-on" => fill(folder, from, to, true),
        "open" => open(folder, from, to),
        _ => bail!("unknown action {what:?}"),
    }
}

fn fill(folder: &Path, from: usize, to: usize, on: bool) -> Result<()> {
    let source = source()?;
    let before = memory()?;
    let began = Instant::now();
    let store = super::open(folder)?;
    let seconds = began.elapsed().as_secs_f64();
    // Writers sign as they go, because stripes made in advance would count as the store's memory.
    let put = |number: usize| {
        let stripe = source.stripe(number);
        (0..source.n()).try_for_each(|index| source.put(&store, &stripe, index))
    };
    super::in_lanes(WRITERS, to - from, |number, ()| put(from + number))?;
    Said { seconds, memory: memory()? - before }.tell()?;
    if on {
        // The pipe closes however the parent exits.
        std::thread::spawn(|| {
            let _ = std::io::copy(&mut std::io::stdin().lock(), &mut std::io::sink());
            std::process::exit(0);
        });
        super::in_lanes(WRITERS, usize::MAX / 2, |number, ()| put(to + number))?;
    }
    Ok(())
}

fn open(folder: &Path, from: usize, to: usize) -> Result<()> {
    let source = source()?;
    let mut rng = StdRng::seed_from_u64(1);
    let some: Vec<_> = (0..READS).map(|_| source.stripe(rng.random_range(from..to))).collect();
    // This matters only on file systems without direct I/O.
    for entry in std::fs::read_dir(folder.join("segments"))? {
        let _ = rustix::fs::fadvise(File::open(entry?.path())?, 0, None, rustix::fs::Advice::DontNeed);
    }
    let before = memory()?;
    let began = Instant::now();
    let store = super::open(folder)?;
    source.read(&store, &some[0], 0)?;
    let seconds = began.elapsed().as_secs_f64();
    for stripe in &some {
        source.read(&store, stripe, rng.random_range(0..source.n()))?;
    }
    Said { seconds, memory: memory()? - before }.tell()
}

/// This process's resident memory, in bytes.
fn memory() -> Result<f64> {
    let status = std::fs::read_to_string("/proc/self/status")?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).context("no VmRSS")?;
    let kib: f64 = line.trim().trim_end_matches(" kB").parse()?;
    Ok(kib * 1024.0)
}
