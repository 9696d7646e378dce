//! A simulated laptop that mounts a vault from outside the nodes' LANs. It calls the volume as the kernel would.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use potluck_engine::session::Session;
use potluck_engine::vault::entry::{Entry, EntryKind};
use potluck_engine::vault::keyfile::Protection;
use potluck_engine::volume::view::{Caller, NewEntry, OpenMode};
use potluck_engine::volume::{Staging, Volume, VolumeError, VolumeSettings};
use tokio::task::JoinSet;

use super::Homes;
use crate::cluster::Device;

/// The inode of a volume's top folder.
const TOP: u64 = 1;

/// The size of the kernel's requests.
const REQUEST: usize = 128 << 10;

/// A new computer with access to the vault of `Homes`.
pub struct Laptop {
    /// Its session.
    pub session: Session,
    /// Its addresses.
    pub ips: Vec<IpAddr>,
}

/// A running mount. Dropping it stops the mount.
pub struct LaptopMount {
    /// Its volume.
    pub volume: Arc<Volume>,
    _running: JoinSet<()>,
}

impl Laptop {
    /// Recovers the vault on a new laptop. Each laptop needs a distinct `number`.
    pub async fn new(homes: &mut Homes, number: u64) -> Result<Self> {
        let Device { environment, folder, ips } = homes.cluster.device(3_000 + number)?;
        let sheet = homes.session.access().recovery_sheet()?;
        Ok(Self { session: Session::recover(&environment, folder, &sheet, Protection::Bare).await?.0, ips })
    }

    /// Mounts the newest state. Data stays available for later mounts only if the session has a cache on disk.
    pub async fn mount(&self, refresh: Duration) -> Result<LaptopMount> {
        let staging = Staging::open(&self.session.folder().path().join("staged"))?;
        let settings = VolumeSettings { refresh, owner: (0, 0), ..VolumeSettings::default() };
        let state = self.session.state().await?;
        let volume =
            Volume::open(&self.session, &state, settings, Some(staging), tokio::sync::mpsc::channel(1).0).await;
        let mut running = JoinSet::new();
        let driven = volume.clone();
        running.spawn(async move { driven.run().await });
        Ok(LaptopMount { volume, _running: running })
    }
}

impl LaptopMount {
    /// The inode at a path.
    pub async fn find(&self, path: &str) -> Result<u64, VolumeError> {
        let mut ino = TOP;
        for name in path.split('/') {
            ino = self.volume.with_view(|view| view.lookup(ino, name.as_bytes())).await?.ino;
        }
        Ok(ino)
    }

    /// Reads a file from its start to its end.
    pub async fn read(&self, path: &str) -> Result<Vec<u8>, VolumeError> {
        let ino = self.find(path).await?;
        self.volume.with_view(|view| view.open(ino, OpenMode::Read)).await?;
        let mut bytes = Vec::new();
        let read = loop {
            let start = bytes.len() as u64;
            match self.volume.read(ino, Some(ino), start..start + REQUEST as u64).await {
                Ok(part) if part.is_empty() => break Ok(bytes),
                Ok(part) => bytes.extend_from_slice(&part),
                Err(why) => break Err(why),
            }
        };
        self.volume.close(ino, ino, OpenMode::Read);
        read
    }

    /// Creates a file at the top, writes it, and leaves it open. Returns its inode.
    pub async fn begin(&self, name: &str, bytes: &[u8]) -> Result<u64> {
        let new = NewEntry {
            parent: TOP,
            name: name.into(),
            entry: Entry::inline(EntryKind::File, ""),
            caller: Caller::default(),
        };
        let (stat, _) = self.volume.with_view(|view| view.create_open(&new, OpenMode::Write)).await?;
        self.write(name, 0, bytes).await?;
        Ok(stat.ino)
    }

    /// Writes to a file in the top folder, creating it if necessary.
    pub async fn write(&self, name: &str, offset: usize, bytes: &[u8]) -> Result<()> {
        ensure!(!name.contains('/'), "{name} is not at the top");
        let new = NewEntry {
            parent: TOP,
            name: name.into(),
            entry: Entry::inline(EntryKind::File, ""),
            caller: Caller::default(),
        };
        let ino = match self.find(name).await {
            Err(VolumeError::NotFound) => self.volume.with_view(|view| view.create(&new)).await?.ino,
            found => found?,
        };
        for (at, part) in (offset..).step_by(REQUEST).zip(bytes.chunks(REQUEST)) {
            self.volume.with_view(|view| view.write(ino, at as u64, part)).await?;
        }
        Ok(())
    }
}
