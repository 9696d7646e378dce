//! The mount of a vault on 8 node processes, beside `rclone mount`, a pass-through FUSE (bindfs) and the bare disk.
//!
//! Each case gets a new mount, so the kernel has none of its pages. A *cold* mount has an empty cache folder, and its
//! source is not in memory. A *warm* one has read the file before. A rival that is not installed gives no floor.

mod mounts;
mod work;

use std::fs;
use std::path::Path;
use std::time::Instant;

use anyhow::{Result, ensure};

use self::mounts::{Cache, Mount, Rclone, Vault};
use super::load::{PATIENCE, bounded, get, hash, make, make_folders, make_small, plain, put, rate};
use super::store::median;
use super::{Effort, Figure, Goal, putget};

/// How often a read or a write is measured; the median counts.
const ROUNDS: usize = 3;

/// One random read is made for this many bytes of file. More cold reads would mostly find their chunk cached.
const COLD_SPACING: u64 = 1 << 20;
const WARM_SPACING: u64 = 16 << 10;

pub(super) fn run(effort: Effort) -> Result<Vec<Figure>> {
    let (size, fewer) = (effort.bytes(1 << 30, 64 << 20), if effort == Effort::Quick { 20 } else { 1 });
    ensure!(size >= 16 << 20, "this benchmark needs a file of at least 16 MiB");
    let vault = Vault::new()?;
    let local = vault.path("local");
    fs::create_dir(&local)?;
    let rclone = Rclone::serve(&local)?;
    let mut figures = reads(&vault, rclone.as_ref(), &local, size)?;
    figures.push(write(&vault, size)?);
    figures.extend(untar(&vault, rclone.as_ref(), 10_000 / fewer)?);
    drop((rclone, vault));
    figures.extend(find(100_000 / fewer)?);
    figures.extend(walk(1_000_000 / fewer)?);
    Ok(figures)
}

fn beside(case: &str, value: f64, unit: &'static str, floor: Option<f64>, least: f64) -> Figure {
    Figure { floor, goal: Some(Goal::AtLeast(least)), ..plain(case, value, unit) }
}

fn typical(measure: impl Fn() -> Result<f64>) -> Result<f64> {
    Ok(median((0..ROUNDS).map(|_| measure()).collect::<Result<_>>()?))
}

fn reads(vault: &Vault, rclone: Option<&Rclone>, local: &Path, size: u64) -> Result<Vec<Figure>> {
    let (file, client) = (local.join("file"), &vault.client);
    let expected = make(&file, size)?;
    put(client, &file, "file")?;
    let cat = typical(|| Ok(rate(size, client.start_discarding(["cat", "file"])?.wait(PATIENCE)?.ok()?.time)))?;
    let got = typical(|| Ok(rate(size, get(client, "file", &vault.path("got"), expected)?.time)))?;

    let stream = |folder: &Path| {
        let time = work::read(&folder.join("file"))?;
        ensure!(hash(&folder.join("file"))? == expected, "what was read is not what was put");
        Ok(rate(size, time))
    };
    let scatter = |folder: &Path, spacing| work::read_at_random(&folder.join("file"), &file, size / spacing);
    let cases = |mount: &dyn Fn(Cache) -> Result<Mount>| {
        anyhow::Ok([
            typical(|| mount(Cache::Cold)?.run(stream))?,
            typical(|| mount(Cache::Warm)?.run(stream))?,
            typical(|| mount(Cache::Warm)?.run(|folder| scatter(folder, WARM_SPACING)))?,
            typical(|| mount(Cache::Cold)?.run(|folder| scatter(folder, COLD_SPACING)))?,
        ])
    };
    let bare = typical(|| stream(local))?;
    let passed = mounts::is_installed("bindfs").then(|| typical(|| Mount::passing(local)?.run(stream))).transpose()?;
    // The work that any cold read has: a get, FUSE's copies, and a copy into a cache.
    let least = |folder: &Path| {
        let (began, copy) = (Instant::now(), vault.path("copy"));
        let getting = client.start_discarding(["cat", "file"])?;
        work::tool("cp", [&folder.join("file"), &copy])?;
        getting.wait(PATIENCE)?.ok()?;
        let speed = rate(size, began.elapsed());
        Ok(fs::remove_file(copy).map(|()| speed)?)
    };
    let least = passed.map(|_| typical(|| Mount::passing(local)?.run(least))).transpose()?;
    let [cold, warm, random_warm, random_cold] = cases(&|cache| vault.mount(cache))?;
    let rival = rclone.map(|rclone| cases(&|cache| rclone.mount(cache))).transpose()?;
    let [its_cold, its_warm, its_random_warm, its_random_cold] = rival.map_or([None; 4], |rival| rival.map(Some));
    Ok(vec![
        beside("get, output discarded, beside its floor", cat, "MB/s", Some(putget::get_floor(size)?), 0.6),
        beside("sequential read, cold, beside that get", cold, "MB/s", Some(cat), 0.8),
        Figure { floor: Some(got), ..plain("the same, beside a get into a file", cold, "MB/s") },
        Figure { floor: least, ..plain("the same, beside a get with a copy out of bindfs", cold, "MB/s") },
        Figure { floor: its_cold, ..plain("the same, beside rclone", cold, "MB/s") },
        beside("sequential read, warm, beside bindfs", warm, "MB/s", passed, 0.5),
        Figure { floor: its_warm, ..plain("the same, beside rclone", warm, "MB/s") },
        Figure { floor: Some(bare), ..plain("the same, beside no FUSE", warm, "MB/s") },
        beside("random reads of 4 KiB, warm, beside rclone", random_warm, "/s", its_random_warm, 2.0),
        beside("random reads of 4 KiB, cold, beside rclone", random_cold, "/s", its_random_cold, 1.0),
    ])
}

fn write(vault: &Vault, size: u64) -> Result<Figure> {
    let mut rounds = (0..ROUNDS).map(|round| write_once(vault, size, round)).collect::<Result<Vec<_>>>()?;
    rounds.sort_by(|one, other| (one.0 / one.1).total_cmp(&(other.0 / other.1)));
    let (written, put) = rounds[ROUNDS / 2];
    Ok(beside("write and unmount, beside put", written, "MB/s", Some(put), 0.7))
}

/// The speeds of a write and of a put, each with bytes that the vault lacks.
fn write_once(vault: &Vault, size: u64, round: usize) -> Result<(f64, f64)> {
    let name = format!("written{round}");
    let (one, other) = (vault.path(&format!("put{round}")), vault.path(&name));
    make(&one, size)?;
    let putting = put(&vault.client, &one, "put")?.time;
    fs::remove_file(one)?;
    let expected = make(&other, size)?;
    let time = vault.mount(Cache::Cold)?.run(|folder| {
        let began = Instant::now();
        work::tool("cp", [&other, folder])?;
        vault.command(&["umount"], folder)?;
        Ok(began.elapsed())
    })?;
    fs::remove_file(other)?;
    get(&vault.client, &name, &vault.path("got"), expected)?;
    Ok((rate(size, time), rate(size, putting)))
}

fn untar(vault: &Vault, rclone: Option<&Rclone>, count: usize) -> Result<Vec<Figure>> {
    let (small, archive, back) = (vault.path("small"), vault.path("small.tar"), vault.path("back"));
    let bytes = make_small(&small, count)?;
    work::tool("tar", ["-cf".as_ref(), &archive, "-C".as_ref(), &small, ".".as_ref()])?;
    work::tool("sync", ["-f".as_ref(), &small])?;
    let unpack = |folder: &Path, flush: &dyn Fn() -> Result<()>| {
        let (into, began) = (folder.join("unpacked"), Instant::now());
        fs::create_dir(&into)?;
        work::tool("tar", ["-xf".as_ref(), &archive, "-C".as_ref(), &into])?;
        flush()?;
        Ok(count as f64 / began.elapsed().as_secs_f64())
    };
    let bare = unpack(&vault.path(""), &|| work::tool("sync", ["-f".as_ref(), &small]).map(drop))?;
    let ours = vault.mount(Cache::Cold)?.run(|folder| {
        let speed = unpack(folder, &|| vault.command(&["mount", "--flush"], folder))?;
        vault.command(&["get", "-r", "unpacked"], &back)?;
        work::tool("diff", ["-r".as_ref(), &small, &back])?;
        Ok(speed)
    })?;
    let rival = rclone
        .map(|rclone| rclone.mount(Cache::Cold)?.run(|folder| unpack(folder, &|| rclone.until_has("unpacked", bytes))));
    Ok(vec![
        beside(&format!("untar {count} files and flush, beside rclone"), ours, "/s", rival.transpose()?, 2.0),
        Figure { floor: Some(bare), ..plain("the same, beside no FUSE", ours, "/s") },
    ])
}

/// A new vault with `count` small files.
fn vault_of(count: usize) -> Result<Vault> {
    let vault = Vault::new()?;
    let files = vault.path("files");
    make_folders(&files, count)?;
    vault.client.start(["put", "-r", &files.to_string_lossy(), "files"])?.wait(PATIENCE)?.ok()?;
    fs::remove_dir_all(files)?;
    work::tool("sync", ["-f".as_ref(), &vault.path("")])?;
    Ok(vault)
}

fn find(count: usize) -> Result<Vec<Figure>> {
    vault_of(count)?.mount(Cache::Cold)?.run(|folder| {
        Ok(vec![
            bounded(&format!("find over {count} files, cold"), work::find(folder, "%p\n", count)?, "s", 2.0),
            bounded("the same again", work::find(folder, "%p\n", count)?, "s", 0.5),
        ])
    })
}

fn walk(count: usize) -> Result<Vec<Figure>> {
    let vault = vault_of(count)?;
    let mut mount = vault.mount(Cache::Cold)?;
    // Sizes make the kernel look up every file, so the mount must remember each.
    let time = work::find(mount.folder(), "%s\n", count)?;
    Ok(vec![
        plain(&format!("find with the sizes of {count} files"), time, "s"),
        bounded("the same: peak memory", mount.peak() as f64 / 1e6, "MB", 300.0),
    ])
}
