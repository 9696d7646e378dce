//! Changes the vault's live files by calling a mount's volume as the kernel would, without a real FUSE mount. It also
//! reads the vault back for the checks of a sequence.

use std::collections::BTreeSet;

use anyhow::{Context, ensure};
use bytes::Bytes;
use potluck_engine::session::{Environment, Reader, Session, is_loss};
use potluck_engine::vault::entry::{Entry, EntryKind};
use potluck_engine::volume::view::{Caller, NewEntry, OpenMode, SetStat};
use potluck_engine::volume::{Staging, Volume, VolumeError, VolumeEvent, VolumeSettings};
use tokio::sync::mpsc;

use super::contents::{FileChange, FileSet};
use crate::life::desk::ComputerFixture;
use crate::life::processes::SimInstallation;

/// The inode of a volume's top folder.
const TOP: u64 = 1;

/// The size of the kernel's requests.
const REQUEST_SIZE: usize = 128 << 10;

/// A mount retries a failed upload, for example after another computer has committed first.
const UPLOAD_ATTEMPTS: usize = 3;

/// The capacity of the event channel. It exceeds what one mount reports.
const EVENTS_LIMIT: usize = 1000;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Connectivity {
    Online,
    Offline,
}

/// The live files, or those of a snapshot.
#[derive(Debug, Clone, Default)]
pub(super) struct VaultFiles {
    pub(super) readable: FileSet,
    pub(super) lost: BTreeSet<String>,
}

/// Mounts, makes the changes, and unmounts. An online mount uploads them, together with any that earlier mounts staged.
/// Returns both names of each conflict that the mount has reported.
pub(super) async fn mount(
    desk: &ComputerFixture,
    device: &SimInstallation,
    connectivity: Connectivity,
    changes: &[FileChange],
) -> anyhow::Result<Vec<String>> {
    let work = async |environment: Environment, folder| {
        let settings = VolumeSettings { owner: (0, 0), ..VolumeSettings::default() };
        let (session, _) = Session::open_allowing_offline(&environment, folder, None).await?;
        session.offline().cache_on_disk(settings.staging_limit)?;
        let state = match connectivity {
            Connectivity::Online => session.state().await?,
            Connectivity::Offline => session.offline().load_offline_state().await.context("no offline state")?,
        };
        let staging = Staging::open(&session.folder().path().join("staged"))?;
        let (sender, mut events) = mpsc::channel(EVENTS_LIMIT);
        let volume = Volume::open(&session, &state, settings, Some(staging), sender).await;
        for change in changes {
            tracing::info!(device.host, ?connectivity, "{change}");
            apply(&volume, change).await.with_context(|| change.to_string())?;
        }
        volume.sync().await?;
        if connectivity == Connectivity::Online {
            upload(&volume).await?;
            volume.cache_tree().await?;
        }
        drop(volume);
        session.close().await;
        let mut conflicts = Vec::new();
        while let Ok(event) = events.try_recv() {
            tracing::info!(device.host, ?event);
            if let VolumeEvent::Conflict(conflict) = event {
                conflicts
                    .extend([conflict.path, conflict.copy].map(|name| String::from_utf8_lossy(&name).into_owned()));
            }
        }
        anyhow::Ok(conflicts)
    };
    desk.as_process(device, work).await.with_context(|| format!("the mount of {}", device.host))
}

async fn upload(volume: &Volume) -> anyhow::Result<()> {
    let mut result = Ok(());
    for _ in 0..UPLOAD_ATTEMPTS {
        if volume.pending_changes().changes > 0 {
            result = volume.flush().await;
        }
    }
    result?;
    ensure!(volume.pending_changes().changes == 0, "changes stay in the staging");
    Ok(())
}

async fn apply(volume: &Volume, change: &FileChange) -> Result<(), VolumeError> {
    let (parent, name) = locate(volume, change.path()).await?;
    match change {
        FileChange::Write { bytes, .. } => {
            let ino = find_or_create(volume, parent, name, EntryKind::File).await?;
            volume.with_view(|view| view.open(ino, OpenMode::Write)).await?;
            let truncation = SetStat { size: Some(0), ..SetStat::default() };
            volume.with_view(|view| view.set_stat(ino, truncation, Caller::default())).await?;
            for (offset, part) in (0..).step_by(REQUEST_SIZE).zip(bytes.chunks(REQUEST_SIZE)) {
                volume.with_view(|view| view.write(ino, offset, part)).await?;
            }
            volume.close(ino, ino, OpenMode::Write);
            Ok(())
        }
        FileChange::Remove { path } => {
            volume.with_view(|view| view.remove(parent, name, false)).await?;
            for (end, _) in path.rmatch_indices('/') {
                let (parent, name) = locate(volume, &path[..end]).await?;
                match volume.with_view(|view| view.remove(parent, name, true)).await {
                    Err(VolumeError::NotEmpty) => break,
                    removed => removed?,
                }
            }
            Ok(())
        }
        FileChange::Rename { to, .. } => {
            let target = locate(volume, to).await?;
            volume.with_view(|view| view.rename((parent, name), target, true)).await
        }
    }
}

/// The inode of a path's folder, which is created if it is missing, and the name in it.
async fn locate<'p>(volume: &Volume, path: &'p str) -> Result<(u64, &'p [u8]), VolumeError> {
    let mut names = path.split('/').map(str::as_bytes);
    let name = names.next_back().unwrap_or_default();
    let mut parent = TOP;
    for folder in names {
        parent = find_or_create(volume, parent, folder, EntryKind::Dir).await?;
    }
    Ok((parent, name))
}

async fn find_or_create(volume: &Volume, parent: u64, name: &[u8], kind: EntryKind) -> Result<u64, VolumeError> {
    let new = NewEntry { parent, name: name.into(), entry: Entry::inline(kind, ""), caller: Caller::default() };
    let stat = match volume.with_view(|view| view.lookup(parent, name)).await {
        Err(VolumeError::NotFound) => volume.with_view(|view| view.create(&new)).await,
        found => found,
    };
    Ok(stat?.ino)
}

/// Reads every live file from the nodes, bypassing the mounts' caches.
pub(super) async fn read_live_files(desk: &ComputerFixture, device: &SimInstallation) -> anyhow::Result<VaultFiles> {
    desk.as_process(device, async |environment, folder| {
        let session = Session::open(&environment, folder, None).await?;
        let files = read_files(&session.reader(&session.state().await?), |_| true).await;
        session.close().await;
        files
    })
    .await
}

/// Returns those of the `wanted` contents that cannot be read from any retained snapshot.
pub(super) async fn missing_from_snapshots(
    desk: &ComputerFixture,
    device: &SimInstallation,
    mut wanted: BTreeSet<Bytes>,
) -> anyhow::Result<BTreeSet<Bytes>> {
    desk.as_process(device, async |environment, folder| {
        let session = Session::open(&environment, folder, None).await?;
        let state = session.state().await?;
        for listed in session.snapshots(&state).await?.iter().rev() {
            let sizes = BTreeSet::from_iter(wanted.iter().map(|bytes| bytes.len() as u64));
            if sizes.is_empty() {
                break;
            }
            let reader = session.reader(&state.at(&listed.snapshot));
            for bytes in read_files(&reader, |entry| sizes.contains(&entry.size)).await?.readable.values() {
                wanted.remove(bytes);
            }
        }
        session.close().await;
        Ok(wanted)
    })
    .await
}

async fn read_files(reader: &Reader, is_wanted: impl Fn(&Entry) -> bool) -> anyhow::Result<VaultFiles> {
    let mut scan = reader.scan(Bytes::new());
    let mut reads = Vec::new();
    while let Some((key, entry)) = scan.next().await? {
        if entry.kind == EntryKind::File && is_wanted(&entry) {
            let size = usize::try_from(entry.size)?;
            reads.push(async move { (key, reader.open(entry).read_at(0, size).await) });
        }
    }
    let mut files = VaultFiles::default();
    for (key, read) in futures_util::future::join_all(reads).await {
        let path = String::from_utf8_lossy(&key).into_owned();
        match read {
            Ok(bytes) => _ = files.readable.insert(path, bytes),
            Err(error) if is_loss(&error) => _ = files.lost.insert(path),
            Err(error) => return Err(error).context(path),
        }
    }
    Ok(files)
}
