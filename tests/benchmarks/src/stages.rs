//! The minimum cost of each stage of a put and a get: alone, on one core, with its data in the CPU cache.
//!
//! Values are CPU seconds per GB of user data, in the scheme of `putget`, which measures QUIC and the disk. If the sum
//! exceeds a put's CPU goal on top of raw QUIC, no pipeline can reach that goal on this machine.

use std::hint::black_box;
use std::io::{Read, Seek, Write};
use std::time::Instant;

use anyhow::{Context, Result};
use potluck_engine::vault::chunker::Chunker;
use potluck_engine::vault::keys::VaultSecret;
use potluck_engine::vault::seal;
use potluck_engine::vault::seal::{Opener, Sealer};
use potluck_proto::coding::block_tree::{BLOCK_LEN, chaining_values};
use potluck_proto::coding::codec::Codec;
use potluck_sys::buffers::BufferPool;

use super::load::{plain, scheme};
use super::putget::OWN_CPU;
use super::{Effort, Figure, Goal};

/// Bytes of a chunk.
const CHUNK: usize = 256 << 10;

/// Bytes given to the chunker, which scans only part of each chunk.
const CUT: usize = 4 << 20;

/// Rounds per stage. The best counts, because it shows what the processor can do.
const ROUNDS: usize = 15;

pub(super) fn run(effort: Effort) -> Result<Vec<Figure>> {
    let bytes = if effort == Effort::Quick { 8 << 20 } else { 64 << 20 };
    let scheme = scheme()?;
    let k = scheme.k();
    let spread = scheme.n() as f64 / scheme.k() as f64;
    let keys = VaultSecret::from_bytes([7; 32]).keys();
    let mut noise = vec![0; CUT];
    blake3::Hasher::new().finalize_xof().fill(&mut noise);

    let mut file = tempfile::tempfile()?;
    file.write_all(&noise[..CHUNK])?;
    // Page-aligned, like the client's buffers. At an allocator's offset of 16 bytes the copy takes eight times as long.
    let mut buffer = BufferPool::new(0).take(CHUNK);
    let read = seconds(bytes, CHUNK, || {
        file.rewind()?;
        Ok(file.read_exact(&mut buffer)?)
    })?;
    let chunker = Chunker::new(keys.chunking_seed());
    let cut = seconds(bytes, CUT, || {
        let mut ahead = &noise[..];
        while let Some(length) = chunker.cut(ahead, true) {
            ahead = &ahead[length..];
        }
        Ok(())
    })?;
    let chunk = &noise[..CHUNK];
    let name = seconds(bytes, CHUNK, || {
        black_box(seal::chunk_id(&keys, chunk));
        Ok(())
    })?;
    let sealed = Sealer::new(&keys)?.seal(chunk)?;
    let mut stored = vec![0; sealed.stored_len()];
    let encrypt = seconds(bytes, CHUNK, || Ok(sealed.write(&mut stored)?))?;
    let mut opener = Opener::new(&keys)?;
    let open = seconds(bytes, CHUNK, || {
        black_box(opener.open_chunk(&sealed.id, &sealed.hash, &stored)?);
        Ok(())
    })?;
    let codec = Codec::new(scheme);
    let data = &noise[..k * BLOCK_LEN];
    let mut parity = vec![0; scheme.m() * BLOCK_LEN];
    let code = seconds(bytes, data.len(), || Ok(codec.encode(data, &mut parity)?))?;
    let hash = seconds(bytes, BLOCK_LEN, || {
        black_box(chaining_values(&noise[..BLOCK_LEN]));
        Ok(())
    })?;

    let put = [
        ("put: read from the page cache", read),
        ("put: cut into chunks", cut),
        ("put: name chunks", name),
        ("put: encrypt", encrypt),
        ("put: erasure code", code),
        ("put: hash shards, client", hash * spread),
        ("put: hash shards, nodes", hash * spread),
    ];
    let mut figures: Vec<Figure> = put.iter().map(|(case, seconds)| plain(case, *seconds, "s/GB")).collect();
    figures.push(Figure {
        case: "put: all of these".into(),
        value: put.iter().map(|(_, seconds)| seconds).sum(),
        unit: "s/GB",
        floor: Some(OWN_CPU),
        goal: Some(Goal::AtMost(1.0)),
    });
    figures.push(plain("get: decrypt and prove chunks", open, "s/GB"));
    Ok(figures)
}

/// Seconds per GB for work on `piece` bytes at a time.
fn seconds(bytes: usize, piece: usize, mut work: impl FnMut() -> Result<()>) -> Result<f64> {
    let times = bytes.div_ceil(piece);
    let mut rounds = (0..ROUNDS).map(|_| {
        let began = Instant::now();
        (0..times).try_for_each(|_| work())?;
        Ok(began.elapsed().as_secs_f64() / (times * piece) as f64 * 1e9)
    });
    let first: Result<f64> = rounds.next().context("no round")?;
    rounds.try_fold(first?, |best, round| Ok(best.min(round?)))
}
