//! The writers' data. It derives from a seed, so a checker knows every byte without seeing the writes.

use anyhow::{Context, Result};
use bytes::Bytes;
use potluck_proto::cert::{DeviceCert, Rights};
use potluck_proto::coding::block_tree::{BlockTree, hash_shard};
use potluck_proto::key::SecretKey;
use potluck_proto::stripe::{Scheme, SignedHeader, StripeHeader, shard_len};
use potluck_sys::buffers::BufferPool;

use super::lines::{HeadName, ShardName};

/// Shards of a stripe.
pub const SHARDS: u32 = 3;

/// Longest payload of a head, in bytes.
const HEAD_LIMIT: u64 = 9_000;

/// Stripe lengths in bytes. Most are short, to make many records; the last gives block-aligned payloads.
const LENGTHS: [u64; 5] = [200, 3_000, 12_000, 40_000, 400_000];

/// How much is written, and which bytes.
#[derive(Debug, Clone, Copy)]
pub struct Content {
    /// Seeds all bytes.
    pub seed: u64,
    /// Threads that write, each its own shards and heads.
    pub writers: u32,
    /// Stripes of each thread.
    pub stripes: u32,
    /// Heads of each thread.
    pub heads: u32,
}

/// A 2+1 stripe without real parity, since a store never compares shards.
pub struct Stripe {
    /// Its header.
    pub header: SignedHeader,
    /// Its shards with their chaining values. They are page-aligned, like received shards.
    pub shards: Vec<(Bytes, BlockTree)>,
}

impl Content {
    fn noise(&self, what: &str, numbers: &[u32], len: u64) -> Vec<u8> {
        let mut hasher = blake3::Hasher::new();
        hasher.update(what.as_bytes()).update(&self.seed.to_le_bytes());
        for number in numbers {
            hasher.update(&number.to_le_bytes());
        }
        let mut bytes = vec![0; len as usize];
        hasher.finalize_xof().fill(&mut bytes);
        bytes
    }

    /// The stripes of a thread: one signature each.
    ///
    /// # Errors
    /// The scheme is invalid.
    pub fn stripes_of(&self, writer: u32) -> Result<Vec<Stripe>> {
        let device_key = SecretKey::from_seed(&[2; 32]);
        let vault = SecretKey::from_seed(&[1; 32]);
        let device = DeviceCert::issue(&vault, device_key.public().into(), Rights::ALL, 0, 0);
        (0..self.stripes).map(|number| self.stripe(writer, number, &device, &device_key)).collect()
    }

    fn stripe(&self, writer: u32, number: u32, device: &DeviceCert, key: &SecretKey) -> Result<Stripe> {
        let scheme = Scheme::new(2, 1)?;
        let dice = self.noise("length", &[writer, number], 2);
        let longest = LENGTHS[number as usize % LENGTHS.len()];
        let data_len = longest / 2 + longest * u64::from(dice[0]) / 512 + 1;
        let len = shard_len(data_len as usize, scheme.k());
        let shards = (0..SHARDS).map(|index| {
            let mut bytes = BufferPool::new(0).take(len);
            bytes.copy_from_slice(&self.noise("shard", &[writer, number, index], len as u64));
            let (hash, tree) = hash_shard(&bytes);
            (hash, (bytes.freeze(), tree))
        });
        let (hashes, shards): (Vec<_>, Vec<_>) = shards.unzip();
        let header = StripeHeader {
            vault: device.vault(),
            device: device.clone(),
            born: 0,
            created_ms: 0,
            scheme,
            shard_len: len as u32,
            data_len: data_len as u32,
            shards: hashes,
        };
        Ok(Stripe { header: header.sign(key), shards })
    }

    /// A head's key in the store.
    #[must_use]
    pub fn head_key(&self, head: HeadName) -> [u8; 32] {
        let bytes = self.noise("head key", &[head.writer, head.head], 32);
        let mut key = [0; 32];
        key.copy_from_slice(&bytes);
        key
    }

    /// A head's payload for `value`.
    #[must_use]
    pub fn head(&self, head: HeadName, value: u32) -> Vec<u8> {
        let len = u64::from(value.wrapping_mul(0x9e37_79b9)) % HEAD_LIMIT;
        let mut bytes = value.to_le_bytes().to_vec();
        bytes.extend(self.noise("head", &[head.writer, head.head, value], len));
        bytes
    }

    /// The value in a head's first bytes. The caller must compare the rest.
    ///
    /// # Errors
    /// The payload is too short.
    pub fn value_of(payload: &[u8]) -> Result<u32> {
        let first = payload.first_chunk().context("a head of less than four bytes")?;
        Ok(u32::from_le_bytes(*first))
    }

    /// All shards, in order.
    pub fn shards(self) -> impl Iterator<Item = ShardName> {
        let stripes = (0..self.writers).flat_map(move |writer| (0..self.stripes).map(move |stripe| (writer, stripe)));
        stripes.flat_map(|(writer, stripe)| (0..SHARDS).map(move |index| ShardName { writer, stripe, index }))
    }

    /// All heads, in order.
    pub fn heads(self) -> impl Iterator<Item = HeadName> {
        (0..self.writers).flat_map(move |writer| (0..self.heads).map(move |head| HeadName { writer, head }))
    }
}
