//! What the benchmark does in a folder, whichever file system serves it.

use std::fs::File;
use std::io::Read;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, ensure};
use potluck_tests::process::{FinishedProcess, RunningProcess};
use rand::SeedableRng;
use rand::rngs::StdRng;
use rustix::fs::{Advice, fadvise};

use crate::load::PATIENCE;

/// Bytes in a short sequential read. `cat` and `cp` make none shorter.
const SHORT: u64 = 128 << 10;

/// Bytes in a random read.
const PAGE: usize = 4096;

/// Random reads at once.
const READERS: usize = 16;

/// Runs a program, which must succeed.
pub(super) fn tool<const N: usize>(program: &str, words: [&Path; N]) -> Result<FinishedProcess> {
    let mut command = Command::new(program);
    command.args(words);
    RunningProcess::capture(command)?.wait(PATIENCE)?.ok()
}

/// How much a sequential reader asks for at once.
#[derive(Clone, Copy)]
pub(super) enum Reads {
    /// The size that the file system prefers, as `cat` and `cp` do.
    Preferred,
    /// Always 128 KiB.
    Short,
}

/// Reads a file from start to end.
pub(super) fn read(path: &Path, reads: Reads) -> Result<Duration> {
    let began = Instant::now();
    let mut file = File::open(path)?;
    let len = match reads {
        Reads::Preferred => file.metadata()?.blksize().max(SHORT),
        Reads::Short => SHORT,
    };
    let mut buffer = vec![0; len as usize];
    while file.read(&mut buffer)? > 0 {}
    Ok(began.elapsed())
}

/// Reads `count` different pages, and returns the reads a second. Afterwards it compares them with `original`.
pub(super) fn read_at_random(path: &Path, original: &Path, count: u64) -> Result<f64> {
    let original = File::open(original)?;
    let all = original.metadata()?.len() as usize / PAGE;
    let numbers = rand::seq::index::sample(&mut StdRng::seed_from_u64(1), all, count as usize);
    let mut pages: Vec<_> = numbers.iter().map(|number| ((number * PAGE) as u64, [1; PAGE])).collect();
    let read = |pages: &mut [(u64, [u8; PAGE])]| {
        let file = File::open(path)?;
        fadvise(&file, 0, None, Advice::Random)?;
        pages.iter_mut().try_for_each(|(offset, page)| file.read_exact_at(page, *offset))?;
        // A slow close is no slow read.
        anyhow::Ok(file)
    };
    let began = Instant::now();
    let _open: Vec<File> = std::thread::scope(|scope| {
        let shares = pages.chunks_mut((count as usize).div_ceil(READERS));
        let readers: Vec<_> = shares.map(|share| scope.spawn(|| read(share))).collect();
        readers
            .into_iter()
            .map(|reader| reader.join().map_err(|_| anyhow!("a reader panicked"))?)
            .collect::<Result<_>>()
    })?;
    let time = began.elapsed();
    let mut expected = [0; PAGE];
    for (offset, page) in &pages {
        original.read_exact_at(&mut expected, *offset)?;
        ensure!(*page == expected, "wrong bytes at {offset}");
    }
    Ok(count as f64 / time.as_secs_f64())
}

/// The seconds in which `find` prints a line for each of `count` files.
pub(super) fn find(folder: &Path, line: &str, count: usize) -> Result<f64> {
    let done = tool("find", [folder, "-type".as_ref(), "f".as_ref(), "-printf".as_ref(), line.as_ref()])?;
    let found = done.out.lines().count();
    ensure!(found == count, "find saw {found} of {count} files");
    Ok(done.time.as_secs_f64())
}
