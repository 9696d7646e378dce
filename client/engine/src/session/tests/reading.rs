//! What reads cost: read-ahead, shared fetches, holes and the caches.

use futures_util::FutureExt;
use futures_util::future::join_all;

use super::losses::noise;
use super::*;
use crate::session::write::writer;
use crate::vault::content::ContentBuilder;
use crate::vault::entry::ChunkRef;
use crate::vault::memory::MemoryStore;
use crate::vault::pointer::{PendingPointer, StripeRef};

const MIB: usize = 1 << 20;

/// The size of the kernel's requests.
const REQUEST: usize = 128 << 10;

impl Setup {
    /// A vault with these files, and a device that has read nothing yet.
    async fn holding(files: impl IntoIterator<Item = (String, Vec<u8>)>) -> Self {
        let mut setup = Self::new().await;
        let mut writer = writer::writer_with_timeout(&setup.device, PATIENCE).await.unwrap();
        for (name, bytes) in files {
            writer.put_file(name.into(), Meta::default(), Cursor::new(bytes), &Progress::default()).await.unwrap();
        }
        writer.commit().await.unwrap();
        setup.restart().await;
        setup
    }

    async fn restart(&mut self) {
        self.device.inner.fetcher.flush_disk_cache().await;
        let (device, home) = Self::device(&self.world, 9).await;
        // Only the caches go along.
        let _ = std::fs::rename(self.device.folder().catalog(), device.folder().catalog());
        (self.device, self._home) = (device, home);
    }

    async fn file(&self) -> FileReader {
        let reader = self.device.reader(&self.device.state().await.unwrap());
        reader.open(reader.get(b"file").await.unwrap().unwrap())
    }

    /// Requests for shards since the last call.
    fn gets(&self) -> usize {
        self.world.nodes.values().map(|(_, fake)| std::mem::take(&mut fake.state().gets)).sum()
    }
}

/// Reads the start of a file as the kernel does: several requests at once, and not in order.
async fn compare(file: &ReadAhead, expected: &[u8]) {
    let requests: Vec<_> = expected.chunks(REQUEST).enumerate().collect();
    for batch in requests.chunks(4) {
        let reads = batch.iter().rev().map(async |(number, bytes)| {
            assert!(file.read_at((number * REQUEST) as u64, REQUEST).await.unwrap() == bytes, "request {number}");
        });
        tokio::time::timeout(PATIENCE, join_all(reads)).await.unwrap();
    }
}

#[tokio::test]
async fn read_ahead_runs_before_its_reader_and_gives_its_memory_back() {
    let bytes = noise(1, 12 * MIB + 5);
    let setup = Setup::holding([("file".into(), bytes.clone())]).await;
    let inner = &setup.device.inner;
    let plain = setup.file().await;
    let file = ReadAhead::new(plain.clone());
    let budget = inner.readers.read_ahead_budget.free().available_permits() as u32;
    compare(&file, &bytes[..3 * MIB]).await;
    let (start, chunk) = plain.chunk_at(7 << 20).await.unwrap();
    let over = Instant::now() + PATIENCE;
    while inner.fetcher.slot(chunk.id).lock().await.is_none() {
        assert!(Instant::now() < over, "nothing was fetched ahead");
        tokio::task::yield_now().await;
    }
    assert_eq!(file.read_at(start, 9).now_or_never().unwrap().unwrap(), bytes[start as usize..][..9]);
    assert!(inner.readers.read_ahead_budget.free().try_acquire_many(budget).is_err());
    drop(file);

    // Other files have taken all memory, and this one is still read.
    let _all =
        tokio::time::timeout(PATIENCE, inner.readers.read_ahead_budget.free().acquire_many(budget)).await.unwrap();
    let file = ReadAhead::new(plain);
    compare(&file, &bytes).await;
    assert!(file.read_at(u64::MAX, REQUEST).await.unwrap().is_empty());
}

#[tokio::test]
async fn readers_of_a_chunk_share_one_fetch_and_holes_need_none() {
    let bytes = [noise(2, 5 * MIB), vec![0; 8 * MIB]].concat();
    let setup = Setup::holding([("file".into(), bytes.clone())]).await;
    let file = setup.file().await;
    let reads = join_all((0..16).map(|_| file.read_at(3 << 20, 1))).await;
    let reads: Vec<Bytes> = reads.into_iter().map(Result::unwrap).collect();
    assert!(reads.iter().all(|read| read.as_ptr() == reads[0].as_ptr() && read[0] == bytes[3 * MIB]));
    assert_eq!(file.read_at(9 << 20, 4096).now_or_never().unwrap().unwrap(), [0; 4096][..]);

    let (_, mut chunk) = file.chunk_at(3 << 20).await.unwrap();
    chunk.id.0[0] ^= 1;
    assert!(setup.device.inner.fetcher.chunk_range(&chunk, 0..1).await.is_err(), "a cached chunk under another id");
}

#[tokio::test]
async fn the_next_session_reads_from_the_disk_and_fetches_only_damage() {
    let bytes = noise(3, 8 * MIB);
    let folder = tempfile::tempdir().unwrap();
    let mut setup = Setup::holding([("file".into(), bytes.clone())]).await;
    let mut session = async |fault| {
        setup.set([fault; 3]);
        setup.device.inner.fetcher.enable_disk_cache(folder.path(), 64 << 20).unwrap();
        compare(&ReadAhead::new(setup.file().await), &bytes).await;
        setup.restart().await;
        std::fs::read(folder.path().join("data")).unwrap()
    };
    let mut data = session(Fault::None).await;
    assert!(session(Fault::NotFound).await == data);
    data[4 * MIB] ^= 1;
    std::fs::write(folder.path().join("data"), &data).unwrap();
    let fetched = session(Fault::None).await.len() - data.len();
    assert!((1..3 * MIB).contains(&fetched), "{fetched}");
    session(Fault::NotFound).await;
}

#[tokio::test]
async fn what_a_long_run_has_fetched_is_on_the_disk_too() {
    let bytes = noise(4, 24 * MIB);
    let folder = tempfile::tempdir().unwrap();
    let mut setup = Setup::holding([("file".into(), bytes.clone())]).await;
    for fault in [Fault::None, Fault::NotFound] {
        setup.set([fault; 3]);
        setup.device.inner.fetcher.enable_disk_cache(folder.path(), 64 << 20).unwrap();
        let file = ReadAhead::new(setup.file().await);
        for (number, expected) in bytes.chunks(16 * MIB).enumerate() {
            assert!(file.read_at((number * 16 * MIB) as u64, 16 * MIB).await.unwrap() == expected);
        }
        drop(file);
        setup.restart().await;
    }
}

#[tokio::test]
async fn a_walk_fetches_neighbouring_nodes_together() {
    let bytes = noise(4, 3 * MIB);
    let files = bytes.chunks(256).enumerate().map(|(number, bytes)| (format!("{number:05}"), bytes.to_vec()));
    let setup = Setup::holding(files).await;
    setup.device.offline().cache_on_disk(64 << 20).unwrap();
    setup.gets();
    assert_eq!(setup.names().await.len(), 12_288);
    let gets = setup.gets();
    assert!(gets < 32, "{gets} requests for about 400 nodes in 50 blocks");
}

#[tokio::test]
async fn nested_lists_lead_to_each_byte_and_are_loaded_once() {
    let keys = VaultSecret::from_bytes([7; 32]).keys();
    let mut store = MemoryStore::new(&keys);
    let mut builder = ContentBuilder::new();
    let lists = read::lists::ChunkListCache::default();
    for offset in 0..2001 {
        let stripe = StripeRef::Sealed(StripeId([1; 32]));
        let pointer = PendingPointer { stripe, offset, len: 20, hash: Digest([2; 32]) };
        let chunk = ChunkRef { id: potluck_proto::id::ChunkId([3; 32]), size: 3, pointer };
        builder.push_ref(&mut store, chunk).await.unwrap();
    }
    let (size, content) = builder.finish(&mut store).await.unwrap();
    for store in [store, MemoryStore::new(&keys)] {
        for offset in 0..size {
            let (start, chunk) = lists.chunk_at(&store, &keys, &content, offset).await.unwrap();
            assert_eq!((start, u64::from(chunk.pointer.offset)), (offset / 3 * 3, offset / 3));
        }
        assert!(lists.chunk_at(&store, &keys, &content, size).await.is_err());
    }
}
