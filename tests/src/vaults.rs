//! Common steps of tests with a vault on a simulated cluster. Functions that return no `Result` panic on failure.

#![allow(clippy::unwrap_used, reason = "a test harness")]

use std::collections::BTreeMap;
use std::io::Cursor;
use std::time::Duration;

use anyhow::ensure;
use bytes::Bytes;
use potluck_engine::session::maintenance::pruning;
use potluck_engine::session::objects::{ObjectError, ObjectStore, UploadedObject};
use potluck_engine::session::{Freshness, Meta, Progress, Reader, Session, SessionError, Writer};
use potluck_engine::vault::entry::Content;
use potluck_engine::vault::keyfile::Protection;
use potluck_engine::vault::path;
use potluck_node::config::Settings;
use potluck_node::store::ShardKey;
use potluck_proto::stripe::Scheme;
use rand::SeedableRng;
use rand::rngs::StdRng;

use crate::cluster::{Device, SimCluster};
use crate::sim::{self, Network};

/// Incompressible bytes.
#[must_use]
pub fn noise(seed: u64, len: usize) -> Vec<u8> {
    let mut bytes = vec![0; len];
    sim::fill(&mut StdRng::seed_from_u64(seed), &mut bytes);
    bytes
}

/// Creates `count` nodes in `zones` zones, and a 5+3 vault.
///
/// # Panics
///
/// If the setup fails.
pub async fn founded(
    network: Network,
    seed: u64,
    settings: Settings,
    count: usize,
    zones: usize,
) -> (SimCluster, Session) {
    let mut cluster = SimCluster::found(network, seed, settings).await.unwrap();
    cluster.grow(count, zones).await.unwrap();
    cluster.settled(Duration::from_secs(60)).await.unwrap();
    let session = create(&mut cluster, Scheme::new(5, 3).unwrap()).await.unwrap();
    (cluster, session)
}

/// A new vault on a cluster.
///
/// # Errors
/// The invite or the creation fails.
pub async fn create(cluster: &mut SimCluster, scheme: Scheme) -> anyhow::Result<Session> {
    create_numbered(cluster, scheme, 0).await
}

/// Like `create`, for one of several vaults. `number` seeds the vault's keys.
///
/// # Errors
/// The invite or the creation fails.
pub async fn create_numbered(cluster: &mut SimCluster, scheme: Scheme, number: u64) -> anyhow::Result<Session> {
    let token = cluster.invite(true).await?;
    let Device { environment, folder, .. } = cluster.device(1_000 + number)?;
    Ok(Session::create(&environment, folder, &token, Protection::Bare, Some(scheme)).await?.0)
}

/// Puts these files; they are not committed.
///
/// # Panics
///
/// If one cannot be put.
pub async fn put(writer: &mut Writer, files: &BTreeMap<&str, Vec<u8>>) {
    try_put(writer, files).await.unwrap();
}

async fn try_put(writer: &mut Writer, files: &BTreeMap<&str, Vec<u8>>) -> Result<(), SessionError> {
    for (name, bytes) in files {
        let key = path::file(name).map_err(SessionError::from)?;
        let meta = Meta { mode: 0o644, mtime_ns: 7 };
        writer.put_file(key, meta, Cursor::new(bytes.clone()), &Progress::default()).await?;
    }
    Ok(())
}

/// Stores these files in one commit.
///
/// # Errors
/// The commit was not acknowledged, so the files may or may not be there.
pub async fn try_store(session: &Session, files: &BTreeMap<&str, Vec<u8>>) -> Result<(), SessionError> {
    let mut writer = session.writer().await?;
    try_put(&mut writer, files).await?;
    writer.commit().await.map(drop)
}

/// Stores these files in one commit.
///
/// # Panics
///
/// If that fails.
pub async fn store(session: &Session, files: &BTreeMap<&str, Vec<u8>>) {
    try_store(session, files).await.unwrap();
}

/// The newest state of a vault.
///
/// # Errors
/// Too few nodes are up to be sure that it is current.
pub async fn newest(session: &Session) -> anyhow::Result<Reader> {
    let state = session.state().await?;
    ensure!(matches!(state.freshness, Freshness::Current), "{:?}", state.freshness);
    Ok(session.reader(&state))
}

/// A file's bytes; `None` if it is not there.
///
/// # Errors
/// Too few nodes are up to read it.
pub async fn read(reader: &Reader, name: &str) -> anyhow::Result<Option<Vec<u8>>> {
    let Some((_, entry)) = reader.lookup(name).await? else { return Ok(None) };
    let file = reader.open(entry);
    Ok(Some(file.read_at(0, usize::try_from(file.size())?).await?.to_vec()))
}

/// Reads these files in the newest state, and compares them.
///
/// # Panics
///
/// If a file is missing or differs.
pub async fn compare(session: &Session, files: &BTreeMap<&str, Vec<u8>>) {
    let reader = newest(session).await.unwrap();
    for (name, bytes) in files {
        let read = read(&reader, name).await.unwrap().unwrap_or_else(|| panic!("{name} is not there"));
        assert!(read == *bytes, "{name} differs");
    }
}

/// Opens the vault on another device, which has nothing cached.
pub async fn open_on_another_device(cluster: &mut SimCluster, session: &Session) -> Session {
    let Device { environment, folder, .. } = cluster.device(2_000).unwrap();
    Session::recover(&environment, folder, &session.access().recovery_sheet().unwrap(), Protection::Bare)
        .await
        .unwrap()
        .0
}

/// Removes a file in one commit.
pub async fn remove(session: &Session, name: &str) {
    let mut writer = session.writer().await.unwrap();
    writer.remove(name, false).await.unwrap();
    writer.commit().await.unwrap();
}

/// Prunes the vault and returns the number of the live set.
pub async fn prune(session: &Session) -> u64 {
    let writer = session.writer().await.unwrap();
    let plan = session.maintenance().plan_prune(writer.base(), 0.3).await.unwrap();
    let pruned = pruning::prune(writer, &plan, &Progress::default()).await.unwrap();
    assert!(pruned.moved.error.is_none(), "{:?}", pruned.moved.error);
    pruned.live_set
}

/// Waits until `nodes` nodes have moved every shard that the live set does not reference to the trash.
pub async fn wait_for_live_set(session: &Session, live_set: u64, nodes: usize) {
    for _ in 0..600 {
        let replies = session.liveness().announce_live_set(live_set).await;
        if replies.len() == nodes && replies.iter().all(|reply| reply.live_set >= live_set && reply.done) {
            return;
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    panic!("not all nodes follow sweep {live_set}");
}

/// Bytes of shards on all nodes, trash included.
pub fn used(cluster: &SimCluster) -> u64 {
    (0..cluster.len()).map(|number| cluster.store(number).usage()).map(|usage| usage.live + usage.trash).sum()
}

/// Whether all running head replicas have settled.
pub fn have_settled(cluster: &SimCluster) -> bool {
    cluster.running().all(|node| node.vaults().heads.counts().unsettled == 0)
}

/// Commits an uploaded file under a name.
///
/// # Errors
/// It is not stored.
pub async fn name(objects: &ObjectStore, name: &str, file: UploadedObject) -> Result<(), ObjectError> {
    let mut change = objects.begin_transaction().await?;
    let entry = change.store_file(file).await?;
    let put = change.put(name.to_owned().into(), entry).await;
    change.end(put).await
}

/// Damages every shard of the stripe with a small file's first chunk, and lets the nodes notice.
pub async fn lose_file(cluster: &SimCluster, session: &Session, name: &str) {
    let entry = newest(session).await.unwrap().get(name.as_bytes()).await.unwrap().unwrap();
    let Content::Chunks(chunks) = entry.content else { panic!("{name} is inline, or has a chunk list") };
    let stripe = chunks[0].pointer.sealed().unwrap().stripe;
    for node in 0..cluster.len() {
        for held in cluster.store(node).shards_of(&stripe) {
            let shard = ShardKey { stripe, index: held.index };
            assert!(cluster.damage(node, shard) && cluster.store(node).verify(shard).is_err());
        }
    }
}

/// Stores one file as the gateway does: concurrent calls share stripes and commits.
///
/// # Errors
/// The upload or its commit fails.
pub async fn put_object(objects: &ObjectStore, key: Bytes, contents: &[u8]) -> Result<(), ObjectError> {
    let mut upload = objects.upload();
    upload.write(contents).await?;
    let uploaded = upload.finish().await?;
    let mut change = objects.begin_transaction().await?;
    let result = async {
        let entry = change.store_file(uploaded).await?;
        change.put(key, entry).await
    }
    .await;
    change.end(result).await
}
