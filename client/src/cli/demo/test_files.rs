//! The files that the demo stores. Each is hashed while it is uploaded, and compared with that hash when it is read
//! back.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use blake3::{Hash, Hasher, OutputReader};
use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use potluck_engine::archive::walk::Walk;
use potluck_engine::human;
use potluck_engine::session::{Meta, Progress, Reader, Session, SessionError, State};
use potluck_engine::vault::entry::{Entry, EntryKind};
use potluck_engine::vault::path;
use potluck_proto::sync::Mutex;

use crate::cli::terminal::meter::ProgressMeter;
use crate::os::names;

/// The size of the generated file, in bytes.
const GENERATED_BYTES: u64 = 256 << 20;

const GENERATED_NAME: &str = "generated.bin";

/// Files compared at once: many are small, and each waits for the network.
const COMPARE_CONCURRENCY: usize = 8;

/// What the demo stores: a folder, a generated file, or both.
pub(super) struct DemoFiles {
    folder: Option<PathBuf>,
    exclude: Vec<OsString>,
    generated: bool,
}

/// The size and hash of each stored file.
pub(super) struct StoredFiles {
    files: BTreeMap<Bytes, (u64, Hash)>,
    /// Paths that could not be read.
    pub(super) left_out: u64,
}

/// The result of reading everything back.
#[derive(Debug, Clone, Copy)]
pub(super) struct ReadBackStats {
    pub(super) files: u64,
    pub(super) bytes: u64,
    pub(super) time: Duration,
}

impl DemoFiles {
    pub(super) fn folder(folder: &Path) -> anyhow::Result<Self> {
        if !folder.is_dir() {
            bail!("{} is not a folder", folder.display());
        }
        Ok(Self { folder: Some(folder.into()), exclude: Vec::new(), generated: false })
    }

    /// Selects the source tree that this program runs from, if any, and a generated file.
    pub(super) fn source_tree_and_generated() -> Self {
        // Find the tree at run time: a compiled-in path would make the build depend on its folder.
        let places = [std::env::var_os("CARGO_MANIFEST_DIR").map(PathBuf::from), std::env::current_exe().ok()];
        let mut above = places.iter().flatten().flat_map(|place| place.ancestors());
        let tree = above.find(|tree| tree.join("client/src/cli/demo.rs").is_file());
        Self { folder: tree.map(Path::to_path_buf), exclude: vec!["target".into(), ".git".into()], generated: true }
    }

    pub(super) fn bytes(&self) -> u64 {
        let folder = self
            .folder
            .as_ref()
            .map_or(0, |folder| Walk::for_put(folder, &self.exclude).flatten().map(|found| found.size()).sum());
        folder + if self.generated { GENERATED_BYTES } else { 0 }
    }

    /// Stores everything in one commit.
    pub(super) async fn store(&self, session: &Session, progress: &Arc<Progress>) -> anyhow::Result<StoredFiles> {
        let stored_ns = (session.now_ms() as i64).saturating_mul(1_000_000);
        let meta = || Meta { mode: 0o644, mtime_ns: stored_ns };
        let mut writer = session.writer().await?;
        let mut stored = StoredFiles { files: BTreeMap::new(), left_out: 0 };
        for found in self.folder.iter().flat_map(|folder| Walk::for_put(folder, &self.exclude)) {
            let Ok(found) = found else {
                stored.left_out += 1;
                continue;
            };
            let kind = found.metadata.file_type();
            if kind.is_dir() {
                continue;
            }
            let key = path::file([b"files/", &found.key[..]].concat())?;
            if kind.is_symlink() {
                let target = Bytes::from(names::slashed(&found.path.read_link()?).into_owned());
                stored.files.insert(key.clone(), (target.len() as u64, blake3::hash(&target)));
                writer.put_entry(key, Entry::symlink(target)).await?;
                continue;
            }
            let file = match File::open(&found.path) {
                Ok(file) if kind.is_file() => file,
                _ => {
                    stored.left_out += 1;
                    continue;
                }
            };
            let (source, digest) = HashingReader::new(file);
            match writer.put_file(key.clone(), meta(), source, progress).await {
                Ok(_) => stored.files.insert(key, digest.length_and_hash()),
                Err(SessionError::Source(_)) => {
                    stored.left_out += 1;
                    continue;
                }
                Err(error) => return Err(error.into()),
            };
        }
        if self.generated {
            let key = Bytes::from_static(GENERATED_NAME.as_bytes());
            let noise = Noise {
                source: Hasher::new().update(session.vault_id().as_bytes()).finalize_xof(),
                left: GENERATED_BYTES,
            };
            let (source, digest) = HashingReader::new(noise);
            writer.put_file(key.clone(), meta(), source, progress).await?;
            stored.files.insert(key, digest.length_and_hash());
        }
        if stored.files.is_empty() {
            bail!("there is no file to store");
        }
        writer.commit().await?;
        Ok(stored)
    }
}

impl StoredFiles {
    pub(super) fn files(&self) -> u64 {
        self.files.len() as u64
    }

    pub(super) fn bytes(&self) -> u64 {
        self.files.values().map(|(bytes, _)| bytes).sum()
    }

    /// Reads every file of the vault, and fails unless the files are exactly those that were stored.
    pub(super) async fn compare(
        &self,
        session: &Session,
        state: &State,
        meter: &ProgressMeter,
    ) -> anyhow::Result<ReadBackStats> {
        let start_time = Instant::now();
        let reader = session.reader(state);
        let mut scan = reader.scan(Bytes::new());
        let mut found = Vec::new();
        while let Some((key, entry)) = scan.next().await? {
            if entry.kind != EntryKind::Dir {
                found.push((key, entry));
            }
        }
        if found.len() != self.files.len() {
            bail!("{} were stored, {} are in the vault", human::count(self.files(), "file"), found.len());
        }
        let compared = stream::iter(found).map(|(key, entry)| self.compare_one(&reader, key, entry, meter));
        let bytes =
            compared.buffer_unordered(COMPARE_CONCURRENCY).try_fold(0, async |sum, bytes| Ok(sum + bytes)).await?;
        Ok(ReadBackStats { files: self.files(), bytes, time: start_time.elapsed() })
    }

    async fn compare_one(
        &self,
        reader: &Reader,
        key: Bytes,
        entry: Entry,
        meter: &ProgressMeter,
    ) -> anyhow::Result<u64> {
        let name = || human::name(&key);
        let (size, hash) = self.files.get(&key).with_context(|| format!("{} was never stored", name()))?;
        let mut hasher = Hasher::new();
        let mut bytes = 0;
        let mut stream = reader.open(entry).stream(0..u64::MAX);
        while let Some(part) = stream.next().await {
            let part = part.with_context(|| format!("{} cannot be read", name()))?;
            hasher.update(&part);
            bytes += part.len() as u64;
            meter.add(part.len() as u64);
        }
        if bytes != *size || hasher.finalize() != *hash {
            bail!("{} came back with different content", name());
        }
        Ok(bytes)
    }
}

/// A reader that hashes the bytes that pass through it.
struct HashingReader<R> {
    inner: R,
    digest: SharedDigest,
}

/// The length and hash of the bytes read through a [`HashingReader`]. It stays available after the reader has been
/// moved.
#[derive(Clone, Default)]
struct SharedDigest(Arc<Mutex<Hasher>>);

impl SharedDigest {
    fn length_and_hash(&self) -> (u64, Hash) {
        let hasher = self.0.lock();
        (hasher.count(), hasher.finalize())
    }
}

impl<R> HashingReader<R> {
    fn new(inner: R) -> (Self, SharedDigest) {
        let digest = SharedDigest::default();
        (Self { inner, digest: digest.clone() }, digest)
    }
}

impl<R: Read> Read for HashingReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.inner.read(buffer)?;
        self.digest.0.lock().update(&buffer[..read]);
        Ok(read)
    }
}

/// Incompressible bytes: BLAKE3's output stream.
struct Noise {
    source: OutputReader,
    left: u64,
}

impl Read for Noise {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = usize::try_from(self.left).unwrap_or(usize::MAX).min(buffer.len());
        self.source.fill(&mut buffer[..length]);
        self.left -= length as u64;
        Ok(length)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_read_is_hashed_and_noise_has_its_length() {
        let noise = |left| Noise { source: Hasher::new().finalize_xof(), left };
        let (mut source, digest) = HashingReader::new(noise(100_001));
        let mut read = Vec::new();
        source.read_to_end(&mut read).unwrap();
        assert_eq!(digest.length_and_hash(), (100_001, blake3::hash(&read)));
        assert_eq!(read.len(), 100_001);
        let mut other = Vec::new();
        noise(64).read_to_end(&mut other).unwrap();
        assert_eq!(other, read[..64]);
    }
}
