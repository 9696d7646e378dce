//! Sessions against in-memory nodes, including commits that too few replicas accept or that replicas forget.

use std::collections::BTreeSet;
use std::io::Cursor;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use potluck_net::Endpoint;
use potluck_proto::cert::{DeviceCert, Rights};
use potluck_proto::head::{Causality, Head, SignedHead};
use potluck_proto::id::{DeviceId, Digest, NodeId, StripeId};
use potluck_proto::key::SecretKey;
use potluck_proto::replica::Replica;
use potluck_sys::executor::Executor;
use tempfile::TempDir;
use tokio::time::Instant;

use super::maintenance::pruning;
use super::*;
use crate::archive::{Backup, BackupOptions, Event, Phase, Source};
use crate::cluster::tests::fake::{Fault, World};
use crate::cluster::{PutError, StaleReason, WriteHeadError};
use crate::local::home::{Home, VaultSettings};
use crate::session::write::writer;
use crate::vault::entry::{Content, Entry};
use crate::vault::keyfile::KeyAccess;
use crate::vault::keys::VaultSecret;
use crate::vault::snapshot::Snapshot;
use crate::vault::tree;

mod guests;
pub(crate) mod losses;
mod offline;
mod reading;
mod records;
mod restoring;
mod reuse;
mod together;

/// Three nodes, of which two are a quorum, and a device.
pub(crate) struct Setup {
    pub(crate) world: World,
    nodes: Vec<NodeId>,
    pub(crate) device: Session,
    _home: TempDir,
}

impl Setup {
    pub(crate) async fn new() -> Self {
        let vault = VaultSecret::from_bytes([7; 32]);
        let world = World::with_vault(3, vault.signing());
        let nodes = world.nodes.keys().copied().collect();
        let (device, home) = Self::device(&world, 8).await;
        Self { world, nodes, device, _home: home }
    }

    /// A device of the vault's owner, with a key of its own.
    pub(crate) async fn device(world: &World, key: u8) -> (Session, TempDir) {
        Self::device_with(world, key, Rights::ALL).await
    }

    async fn device_with(world: &World, key: u8, rights: Rights) -> (Session, TempDir) {
        let vault = VaultSecret::from_bytes([7; 32]);
        let home = tempfile::tempdir().unwrap();
        let folder = Home::at(home.path().into()).vault("test").unwrap();
        folder.make().unwrap();
        let env = Environment {
            speed: Default::default(),
            node: None,
            brief: false,
            bind: Arc::new(|key, gate, limits| Endpoint::bind("127.0.0.1:0".parse().unwrap(), key, gate, limits)),
            executor: Executor::inline(),
            // Each later device's clock is weeks further on.
            clock: Arc::new(move || 1_000 + u64::from(key) * 30 * 86_400_000),
            seed: Some(1),
        };
        let keys = vault.keys();
        let signing = vault.signing();
        let secrets = DeviceSecrets { device: SecretKey::from_seed(&[key; 32]), vault: KeyAccess::Owner(vault) };
        let device = DeviceId::from(secrets.device.public());
        let cert = DeviceCert::issue(&signing, device, rights, 0, 0);
        let profile = VaultSettings {
            cluster: world.cluster(),
            vault: keys.vault(),
            scheme: None,
            recorded_scheme_choice: None,
            weakest_scheme_in_use: None,
            sheet: Vec::new(),
        };
        let certs = (cert, world.vault_cert());
        let device = setup::assemble(&env, folder, secrets, certs, &world.members(), profile).unwrap();
        device.inner.cluster.connect().await.unwrap();
        (device, home)
    }

    pub(crate) fn set(&self, faults: [Fault; 3]) {
        self.nodes.iter().zip(faults).for_each(|(node, fault)| self.world.set(*node, fault));
    }

    fn replica(&self, index: usize) -> Replica {
        self.world.nodes[&self.nodes[index]].1.state().replicas[&self.device.vault_id()].clone()
    }

    fn set_replica(&self, index: usize, replica: Replica) {
        let vault = self.device.vault_id();
        self.world.nodes[&self.nodes[index]].1.state().replicas.insert(vault, replica);
    }

    /// Puts a file without waiting for a quorum.
    async fn try_put(&self, name: &'static str) -> Result<(), SessionError> {
        self.put_within(name, Duration::ZERO).await
    }

    async fn put_within(&self, name: &'static str, patience: Duration) -> Result<(), SessionError> {
        let mut writer = writer::writer_with_timeout(&self.device, patience).await?;
        writer.put_file(name.into(), Meta::default(), Cursor::new(name), &Progress::default()).await?;
        writer.commit().await.map(drop)
    }

    /// Puts a file and waits until all reachable replicas have the head.
    async fn put(&self, name: &'static str) {
        self.put_within(name, PATIENCE).await.unwrap();
        self.device.inner.cluster.finish_background_calls().await;
    }

    /// Runs the first prune and returns its live set. The last two replicas must be up.
    pub(crate) async fn prune(&self) -> Result<(u64, Digest), SessionError> {
        let writer = writer::writer_with_timeout(&self.device, PATIENCE).await?;
        let plan = self.device.maintenance().plan_prune(writer.base(), 1.0).await?;
        let pruned = pruning::prune(writer, &plan, &Progress::default()).await?;
        let live_set = self.replica(1).heads().iter().map(|head| (head.live_set, head.live_set_hash)).next().unwrap();
        assert_eq!((pruned.live_set, live_set.0), (1, 1));
        Ok(live_set)
    }

    /// Returns the stripes written by a commit that only one replica accepts.
    async fn stripes_of(&self, commit: impl AsyncFnOnce() -> SessionError) -> BTreeSet<StripeId> {
        let stripes = || -> BTreeSet<StripeId> {
            let held =
                self.world.nodes.values().map(|(_, fake)| fake.state().shards.keys().copied().collect::<Vec<_>>());
            held.flatten().map(|(stripe, _)| stripe).collect()
        };
        let heads = || self.replica(0).heads().iter().map(SignedHead::id).collect::<Vec<_>>();
        let over = Instant::now() + PATIENCE;
        let is_news =
            |head: &SignedHead| self.replica(0).heads().iter().all(|own| own.compare(head) == Causality::Before);
        // The last head may still be on its way to the first replica.
        while self.replica(1).heads().iter().any(is_news) {
            assert!(Instant::now() < over, "the first replica lags");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        let before = stripes();
        let held = heads();
        self.set([Fault::None, Fault::HeadsRefused, Fault::HeadsRefused]);
        let error = commit().await;
        assert!(matches!(error, SessionError::Head(WriteHeadError::Refused(_))), "{error}");
        // Two refusals end the commit, while the third call may still be on its way.
        while heads() == held {
            assert!(Instant::now() < over, "the first replica has not taken it");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        stripes().difference(&before).copied().collect()
    }

    /// Brings all replicas up and exchanges their heads.
    fn replicas_meet(&self) {
        self.set(ALL);
        let heads: Vec<SignedHead> =
            (0..3).flat_map(|index| self.replica(index).heads().iter().cloned().collect::<Vec<_>>()).collect();
        for index in 0..3 {
            let mut replica = self.replica(index);
            replica.learn(heads.clone()).unwrap();
            self.set_replica(index, replica);
        }
    }

    /// Deletes stripes, and checks that writes and reads work again once most nodes follow the acknowledged live set.
    async fn goes_on_without(mut self, gone: &BTreeSet<StripeId>, acknowledged: (u64, Digest), left: &[&str]) {
        for (_, fake) in self.world.nodes.values() {
            fake.state().shards.retain(|(stripe, _), _| !gone.contains(stripe));
        }
        // A read ends with the first two answers that agree, so only a head on two replicas is certain to be seen.
        self.set_replica(1, self.replica(0));
        // A new device has nothing cached.
        let (device, _home) = Self::device(&self.world, 9).await;
        self.device = device;
        // Until most nodes follow the live set, the late head may have been acknowledged.
        assert!(self.try_put("x").await.is_err(), "committed: {:?}", self.names().await);
        self.world.nodes.values().for_each(|(_, fake)| fake.state().live_set = Some(acknowledged));
        self.put("z").await;
        self.comes_to_hold(left).await;
    }

    async fn names(&self) -> Vec<String> {
        let state = self.device.state().await.unwrap();
        let reader = self.device.reader(&state);
        let mut scan = reader.scan(Bytes::new());
        let mut names = Vec::new();
        while let Some((key, _)) = scan.next().await.unwrap() {
            names.push(String::from_utf8(key.to_vec()).unwrap());
        }
        names
    }

    /// Reads until all of `wanted` are there: a replica may answer a moment after a quorum has.
    async fn comes_to_hold(&self, wanted: &[&str]) {
        let over = Instant::now() + PATIENCE;
        loop {
            let names = self.names().await;
            if names == wanted {
                return;
            }
            assert!(Instant::now() < over, "{names:?} instead of {wanted:?}");
        }
    }
}

const ALL: [Fault; 3] = [Fault::None; 3];

/// Longest wait for anything, on a busy machine.
const PATIENCE: Duration = Duration::from_secs(120);

#[tokio::test]
async fn a_minority_commit_is_never_an_ancestor_of_a_state_without_it() {
    let setup = Setup::new().await;
    setup.put("a").await;
    setup.set([Fault::None, Fault::HeadsRefused, Fault::HeadsRefused]);
    let error = setup.try_put("b").await.unwrap_err();
    assert!(matches!(error, SessionError::Head(WriteHeadError::Refused(_))), "{error}");
    // The replica that accepted it misses the next put, then returns.
    setup.set([Fault::HeadsAway, Fault::None, Fault::None]);
    setup.put("c").await;
    assert_eq!(setup.names().await, ["a", "c"]);
    setup.set(ALL);
    setup.comes_to_hold(&["a", "b", "c"]).await;
    setup.put("d").await;
    setup.comes_to_hold(&["a", "b", "c", "d"]).await;
}

#[tokio::test]
async fn a_minority_commit_is_not_missed_after_a_read_without_a_quorum() {
    let setup = Setup::new().await;
    setup.put("a").await;
    setup.stripes_of(async || setup.try_put("b").await.unwrap_err()).await;
    setup.set([Fault::None, Fault::HeadsAway, Fault::HeadsAway]);
    assert_eq!(setup.names().await, ["a", "b"]);
    setup.set([Fault::HeadsAway, Fault::None, Fault::None]);
    assert_eq!(setup.device.state().await.unwrap().rollback, None);
}

#[tokio::test]
async fn a_minority_commit_is_not_reported_as_stored_when_retried() {
    let setup = Setup::new().await;
    setup.put("a").await;
    let mut writer = writer::writer_with_timeout(&setup.device, PATIENCE).await.unwrap();
    setup.set([Fault::None, Fault::HeadsRefused, Fault::HeadsRefused]);
    let progress = Progress::default();
    writer.put_file("b".into(), Meta::default(), Cursor::new("b"), &progress).await.unwrap();
    for _ in 0..2 {
        // The second attempt finds the head on the replica that accepted it.
        let error = writer.checkpoint(&progress).await.unwrap_err();
        assert!(matches!(error, SessionError::Head(WriteHeadError::Refused(_))), "{error}");
    }
    setup.set(ALL);
    writer.commit().await.unwrap();
    setup.comes_to_hold(&["a", "b"]).await;
}

#[tokio::test]
async fn an_upload_outlasts_nodes_that_are_away_for_a_while() {
    let setup = Setup::new().await;
    let put = async |outage: Duration| {
        let mut writer = writer::writer_with_timeout(&setup.device, PATIENCE).await.unwrap();
        setup.device.connection().retry_outages_for(outage);
        setup.set([Fault::Stopping; 3]);
        writer.put_file("a".into(), Meta::default(), Cursor::new("a"), &Progress::default()).await.unwrap();
        writer.commit().await.map(drop)
    };
    let error = put(Duration::ZERO).await.unwrap_err();
    assert!(matches!(error, SessionError::Put(PutError::TooFew { away: 3, .. })), "{error}");
    // A put tries each node three times, so the tenth call is a retry of the whole put.
    let asked = || -> usize { setup.world.nodes.values().map(|(_, fake)| fake.state().put_off).sum() };
    let and_then = async |fault: Fault| {
        let enough = asked() + 10;
        let over = Instant::now() + PATIENCE;
        while asked() < enough {
            assert!(Instant::now() < over, "it is not put again");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        setup.set([fault; 3]);
    };
    let (refused, ()) = tokio::join!(put(PATIENCE), and_then(Fault::Full));
    let error = refused.unwrap_err();
    assert!(matches!(error, SessionError::Put(PutError::TooFew { away: 0, .. })), "waiting is of no use: {error}");
    let (stored, ()) = tokio::join!(put(PATIENCE), and_then(Fault::None));
    stored.unwrap();
}

#[tokio::test]
async fn a_backup_says_once_that_it_waits_for_nodes() {
    let setup = Setup::new().await;
    let open = || Ok(Box::new(Cursor::new("a")) as _);
    let source = Source::stream(b"a", &open).unwrap();
    for fault in [Fault::HeadsAway, Fault::Stopping] {
        let stalls = AtomicUsize::new(0);
        // The nodes come back only after the backup has said that it waits.
        let reporter = |event: Event<'_>| match event {
            Event::Phase(Phase::Committing) => setup.set([Fault::None, fault, fault]),
            Event::Stalled { .. } => {
                stalls.fetch_add(1, Ordering::Relaxed);
                setup.set([Fault::None; 3]);
            }
            _ => {}
        };
        let options = BackupOptions { tags: vec![format!("{fault:?}")], ..BackupOptions::default() };
        let backup = Backup::new(&setup.device, &source, options);
        let started = backup.start(&reporter).await.unwrap();
        let run = backup.run(&started, writer::writer_with_timeout(&setup.device, PATIENCE).await.unwrap(), &reporter);
        tokio::time::timeout(PATIENCE, run).await.expect("it waits in silence").unwrap();
        assert_eq!(stalls.into_inner(), 1, "{fault:?}");
    }
}

/// A lost chunk does not count as stored, so a local copy is uploaded again.
#[tokio::test]
async fn a_chunk_in_a_stripe_that_is_lost_is_stored_anew() {
    let setup = Setup::new().await;
    let put = async |name: &'static str| {
        let mut writer = writer::writer_with_timeout(&setup.device, PATIENCE).await.unwrap();
        writer.audit_known_chunks().await.unwrap();
        let source = Cursor::new(vec![7; 5000]);
        let stored = writer.put_file(name.into(), Meta::default(), source, &Progress::default()).await.unwrap();
        writer.commit().await.unwrap();
        stored.new_bytes
    };
    assert_eq!((put("a").await, put("b").await), (5000, 0));
    let state = setup.device.state().await.unwrap();
    let entry = setup.device.reader(&state).get(b"a").await.unwrap().unwrap();
    let Content::Chunks(chunks) = entry.content else { panic!("it has a chunk") };
    let lost = chunks[0].pointer.sealed().unwrap().stripe;
    for (_, fake) in setup.world.nodes.values() {
        fake.state().shards.retain(|(stripe, _), _| *stripe != lost);
    }
    assert_eq!((put("c").await, put("d").await), (5000, 0));
    // Putting the original file again heals it too.
    assert_eq!(put("a").await, 0);
    let (device, _home) = Setup::device(&setup.world, 9).await;
    let reader = device.reader(&device.state().await.unwrap());
    let entry = reader.get(b"a").await.unwrap().unwrap();
    assert_eq!(reader.open(entry).read_at(0, 5000).await.unwrap().len(), 5000);
}

#[tokio::test]
async fn a_stream_takes_more_files_at_its_end_and_after_an_error() {
    let setup = Setup::new().await;
    let mut writer = writer::writer_with_timeout(&setup.device, PATIENCE).await.unwrap();
    for (name, len) in [("a", 3), ("b", 400_000), ("c", 5)] {
        let mut bytes = vec![0; len];
        blake3::Hasher::new().finalize_xof().fill(&mut bytes);
        writer.put_file(name.into(), Meta::default(), Cursor::new(bytes), &Progress::default()).await.unwrap();
    }
    writer.commit().await.unwrap();
    let (device, _home) = Setup::device(&setup.world, 9).await;
    let reader = device.reader(&device.state().await.unwrap());
    let entry = async |name: &str| reader.get(name.as_bytes()).await.unwrap().unwrap();
    let a = entry("a").await;
    let b = entry("b").await;
    let c = entry("c").await;
    setup.set([Fault::NotFound; 3]);
    let mut stream = reader.stream_all([a.clone()]);
    assert_eq!(stream.next().await.unwrap().unwrap().len(), 3);
    assert!(stream.next().await.is_none());
    stream.add(c.clone());
    assert_eq!(stream.next().await.unwrap().unwrap().len(), 5);
    stream.add(b);
    stream.add(a);
    assert!(stream.next().await.unwrap().is_err());
    assert!(stream.next().await.is_none(), "nothing that was asked for before comes after an error");
    stream.add(c);
    assert_eq!(stream.next().await.unwrap().unwrap().len(), 5);
    assert!(stream.next().await.is_none());
}

/// The stripe may hold many files, and each would take seconds to fail.
#[tokio::test]
async fn a_stripe_that_cannot_be_read_is_tried_again_after_a_while_and_not_at_once() {
    let setup = Setup::new().await;
    let mut writer = writer::writer_with_timeout(&setup.device, PATIENCE).await.unwrap();
    // Too large to be fetched along with the tree.
    let mut bytes = vec![0; 400_000];
    blake3::Hasher::new().finalize_xof().fill(&mut bytes);
    writer.put_file("a".into(), Meta::default(), Cursor::new(bytes), &Progress::default()).await.unwrap();
    writer.commit().await.unwrap();
    // A new device has nothing cached.
    let (device, _home) = Setup::device(&setup.world, 9).await;
    let reader = device.reader(&device.state().await.unwrap());
    let entry = reader.get(b"a").await.unwrap().unwrap();
    let read = async || {
        let read = reader.open(entry.clone()).read_at(0, 400_000).await;
        read.map(|bytes| bytes.len()).map_err(|error| error.to_string())
    };
    setup.set([Fault::NotFound; 3]);
    let error = read().await.unwrap_err();
    setup.set(ALL);
    assert_eq!(read().await.unwrap_err(), error);
    let over = Instant::now() + PATIENCE;
    while let Err(again) = read().await {
        assert!(again == error && Instant::now() < over, "{again}");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

#[tokio::test]
async fn writes_stop_at_the_quota() {
    let setup = Setup::new().await;
    setup.world.set_quota(600_000);
    let (device, _home) = Setup::device(&setup.world, 9).await;
    let scheme = device.scheme();
    let noise = |seed: u8, len: usize| {
        let mut bytes = vec![0; len];
        blake3::Hasher::new().update(&[seed]).finalize_xof().fill(&mut bytes);
        Cursor::new(bytes)
    };
    let put = async |seed: u8, len: usize| {
        let mut writer = writer::writer_with_timeout(&device, PATIENCE).await?;
        let name = Bytes::from(vec![b'a' + seed]);
        writer.put_file(name, Meta::default(), noise(seed, len), &Progress::default()).await?;
        writer.commit().await.map(drop)
    };
    let room = async || device.capacity().quota().await.unwrap().free_bytes(scheme);
    let all = room().await;
    put(0, all as usize / 2).await.unwrap();
    assert!(room().await < all / 2 + 1);
    let refused = put(1, all as usize / 2 + 50_000).await.unwrap_err();
    assert!(matches!(refused, SessionError::OverQuota(quota) if quota.limit == 600_000), "{refused}");
    // Files can be removed however full the vault is.
    setup.world.set_quota(1);
    device.inner.cluster.refresh().await.unwrap();
    let mut writer = writer::writer_with_timeout(&device, PATIENCE).await.unwrap();
    writer.remove(b"a", false).await.unwrap();
    writer.commit().await.unwrap();
    assert_eq!(device.state().await.unwrap().file_count, 0);
}

/// A later prune deletes the head's stripes. That must block neither readers nor writers.
#[tokio::test]
async fn a_pruned_minority_commit_blocks_nobody() {
    let setup = Setup::new().await;
    setup.put("a").await;
    let gone = setup.stripes_of(async || setup.try_put("b").await.unwrap_err()).await;
    setup.set([Fault::HeadsAway, Fault::None, Fault::None]);
    let acknowledged = setup.prune().await.unwrap();
    setup.replicas_meet();
    setup.comes_to_hold(&["a", "b"]).await;
    setup.goes_on_without(&gone, acknowledged, &["a", "z"]).await;
}

/// Both prunes have the same number but different lists.
#[tokio::test]
async fn a_minority_prune_blocks_nobody_after_the_next_prune() {
    // A merge of both follows the list with the greater hash.
    for list in [Digest([0; 32]), Digest([0xff; 32])] {
        let setup = Setup::new().await;
        setup.put("a").await;
        let gone = setup.stripes_of(async || setup.prune().await.unwrap_err()).await;
        let late = setup.replica(0).heads().iter().find(|head| head.live_set == 1).unwrap().clone();
        let late = Head { live_set_hash: list, ..(*late).clone() }.sign(&setup.device.inner.secrets.device);
        let replicas = setup.world.head_list(&setup.device.vault_id());
        let mut replica = Replica::default();
        replica.switch_list(&replicas, None);
        replica.write(late).unwrap();
        replica.settle(&replicas, false);
        setup.set_replica(0, replica);
        setup.set([Fault::HeadsAway, Fault::None, Fault::None]);
        setup.put("b").await;
        let acknowledged = setup.prune().await.unwrap();
        setup.replicas_meet();
        setup.comes_to_hold(&["a", "b"]).await;
        setup.goes_on_without(&gone, acknowledged, &["a", "b", "z"]).await;
    }
}

/// The head's tree is still readable, but a writer that merged it could never commit again.
#[tokio::test]
async fn a_file_that_too_few_replicas_took_is_left_out_once_its_bytes_are_gone() {
    let setup = Setup::new().await;
    setup.put("a").await;
    let mut writer = writer::writer_with_timeout(&setup.device, PATIENCE).await.unwrap();
    let progress = Progress::default();
    let mut put = async |name: &'static str, len| {
        let mut bytes = vec![0; len];
        blake3::Hasher::new().finalize_xof().fill(&mut bytes);
        writer.put_file(name.into(), Meta::default(), Cursor::new(bytes), &progress).await.unwrap();
        writer.checkpoint(&progress).await.unwrap_err()
    };
    let gone = setup.stripes_of(async || put("b", 50_000).await).await;
    setup.stripes_of(async || put("c", 5).await).await;
    drop(writer);
    setup.set([Fault::HeadsAway, Fault::None, Fault::None]);
    let acknowledged = setup.prune().await.unwrap();
    setup.replicas_meet();
    setup.comes_to_hold(&["a", "b", "c"]).await;
    setup.goes_on_without(&gone, acknowledged, &["a", "z"]).await;
}

/// One replica has missed another device's prune, so it accepts a head that the others refuse.
#[tokio::test]
async fn what_a_writer_tried_first_does_not_stay_beside_what_it_commits() {
    let setup = Setup::new().await;
    setup.put("a").await;
    let mut writer = writer::writer_with_timeout(&setup.device, PATIENCE).await.unwrap();
    writer.put_file("b".into(), Meta::default(), Cursor::new("b"), &Progress::default()).await.unwrap();
    setup.set([Fault::HeadsAway, Fault::None, Fault::None]);
    let (other, _home) = Setup::device(&setup.world, 9).await;
    let pruner = writer::writer_with_timeout(&other, PATIENCE).await.unwrap();
    let plan = other.maintenance().plan_prune(pruner.base(), 1.0).await.unwrap();
    assert_eq!(pruning::prune(pruner, &plan, &Progress::default()).await.unwrap().live_set, 1);
    setup.set([Fault::HeadsUntold, Fault::None, Fault::None]);
    // Pretend that the prune happened just after the writer's last read.
    writer.heads_read_at = Some(Instant::now());
    writer.commit().await.unwrap();
    setup.device.inner.cluster.finish_background_calls().await;
    let heads = |index| setup.replica(index).heads().iter().map(SignedHead::id).collect::<Vec<_>>();
    assert_eq!((heads(0).len(), heads(0)), (1, heads(1)));
    setup.set(ALL);
    setup.comes_to_hold(&["a", "b"]).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_quorum_that_has_not_settled_and_tells_less_than_was_seen_is_not_built_upon() {
    let setup = Setup::new().await;
    setup.put("a").await;
    let old = setup.replica(1);
    setup.put("b").await;
    let list = setup.world.head_list(&setup.device.vault_id());
    let forgetful = || {
        let mut replica = Replica::default();
        replica.switch_list(&list, None);
        assert!(old.heads().iter().all(|head| replica.write(head.clone()).is_ok()));
        assert!(!replica.settled());
        replica
    };
    setup.set_replica(1, forgetful());
    setup.set_replica(2, forgetful());
    setup.set([Fault::HeadsAway, Fault::None, Fault::None]);
    // On a busy machine the two replicas may answer too late for one try.
    let over = Instant::now() + PATIENCE;
    let refused = loop {
        match setup.try_put("c").await.unwrap_err() {
            SessionError::NoQuorum(StaleReason::TooFew { .. }) if Instant::now() < over => {}
            refused => break refused,
        }
    };
    assert!(matches!(refused, SessionError::NoQuorum(StaleReason::Unsettled { .. })), "{refused}");
    setup.set(ALL);
    setup.comes_to_hold(&["a", "b"]).await;
    setup.put("c").await;
    setup.comes_to_hold(&["a", "b", "c"]).await;
}

#[tokio::test]
async fn what_comes_back_after_a_rollback_was_accepted_is_merged() {
    let setup = Setup::new().await;
    setup.put("a").await;
    let old = [0, 1, 2].map(|index| setup.replica(index));
    setup.put("b").await;
    let newer = setup.replica(0);
    old.into_iter().enumerate().for_each(|(index, replica)| setup.set_replica(index, replica));
    let refused = setup.try_put("c").await.unwrap_err();
    assert!(matches!(refused, SessionError::RolledBack { .. }), "{refused}");
    assert!(refused.to_string().contains("potluck vault accept-rollback"), "{refused}");
    let shown = setup.device.state().await.unwrap();
    assert!(shown.rollback.is_some());
    setup.device.history().accept_rollback(&shown).unwrap();
    setup.put("c").await;
    assert_eq!(setup.names().await, ["a", "c"]);
    for head in newer.heads().iter() {
        // This would be refused if the head looked like an ancestor of the current one.
        let mut replica = setup.replica(0);
        replica.write(head.clone()).unwrap();
        setup.set_replica(0, replica);
    }
    setup.comes_to_hold(&["a", "b", "c"]).await;
}

/// A stolen device can bypass the client's own permission checks.
#[tokio::test]
async fn a_guest_adds_snapshots_and_changes_nothing_else() {
    let setup = Setup::new().await;
    let (nas, _home) = Setup::device_with(&setup.world, 9, Rights::READ.union(Rights::WRITE)).await;
    let change = async |device: &Session, changes: Vec<tree::TreeChange>| {
        let mut writer = writer::writer_with_timeout(device, PATIENCE).await.unwrap();
        writer.change_snapshots(changes).await.unwrap();
        writer.commit().await.unwrap();
        device.inner.cluster.finish_background_calls().await;
    };
    let backup = async |device: &Session, host: &str, complete| {
        let snapshot = Snapshot { host: host.into(), complete, ..Snapshot::default() };
        let key = device.snapshot_list().snapshot_key(&snapshot, None);
        change(device, vec![(key.clone(), Some(snapshot.entry()))]).await;
        key
    };
    let hosts = async |device: &Session| {
        let kept = device.snapshots(&device.state().await.unwrap()).await.unwrap();
        kept.into_iter().map(|kept| kept.snapshot.host).collect::<BTreeSet<_>>()
    };
    let are = |hosts: &[&str]| hosts.iter().map(ToString::to_string).collect::<BTreeSet<_>>();
    setup.put("file").await;
    let first = backup(&setup.device, "owner", true).await;
    backup(&nas, "nas", true).await;
    backup(&nas, "half", false).await;
    assert_eq!(hosts(&setup.device).await, are(&["owner", "nas", "half"]));
    setup.put("the owner takes them in").await;
    assert_eq!(setup.device.state().await.unwrap().head_count, 1);

    // The guest forgets every snapshot, including its own, and adds one under the owner's prefix.
    let forged = Snapshot { host: "forged".into(), complete: true, ..Snapshot::default() };
    let all = setup.device.snapshots(&setup.device.state().await.unwrap()).await.unwrap();
    let mut changes: Vec<tree::TreeChange> = all.into_iter().map(|kept| (kept.key, None)).collect();
    changes.push((forged.key(&nas.inner.keys), Some(forged.entry())));
    change(&nas, changes).await;
    for device in [&setup.device, &nas] {
        assert_eq!(hosts(device).await, are(&["owner", "nas", "half"]));
    }
    let mut writer = writer::writer_with_timeout(&nas, PATIENCE).await.unwrap();
    let put = writer.put_file("x".into(), Meta::default(), Cursor::new("x"), &Progress::default()).await;
    assert!(matches!(put.unwrap_err(), SessionError::NoRight(_)));
    drop(writer);
    // A complete backup replaces the incomplete one.
    backup(&nas, "half", true).await;
    let kept = setup.device.snapshots(&setup.device.state().await.unwrap()).await.unwrap();
    assert!(kept.len() == 3 && kept.iter().all(|kept| kept.snapshot.complete), "{kept:?}");

    // A dangling head blocks nobody, and the owner's next commit removes it.
    let state = nas.history().read_heads().await.unwrap();
    let own = state.heads.iter().find(|head| head.is_from_guest()).unwrap();
    let mut vector = potluck_proto::head::VersionVector::default();
    vector.set(nas.inner.cert.guest_number().unwrap(), u64::MAX);
    let head = Head { vector, root: b"nowhere".to_vec(), ..(**own).clone() };
    nas.inner.cluster.heads().write_head(&head.sign(&nas.inner.secrets.device)).await.unwrap();
    nas.inner.cluster.finish_background_calls().await;
    assert_eq!(hosts(&setup.device).await, are(&["owner", "nas", "half"]));
    setup.put("more").await;
    assert_eq!(setup.device.state().await.unwrap().head_count, 1);
    change(&setup.device, vec![(first, None)]).await;
    assert_eq!(hosts(&nas).await, are(&["nas", "half"]));
    assert_eq!(setup.names().await, ["file", "more", "the owner takes them in"]);
}

/// No owner's device saw the guest's snapshots before the theft.
#[tokio::test]
async fn a_stolen_guest_hides_nothing_that_it_had_added() {
    let setup = Setup::new().await;
    let (nas, _home) = Setup::device_with(&setup.world, 9, Rights::READ.union(Rights::WRITE)).await;
    let change = async |changes: Vec<tree::TreeChange>| {
        let mut writer = writer::writer_with_timeout(&nas, PATIENCE).await.unwrap();
        writer.change_snapshots(changes).await.unwrap();
        writer.commit().await.unwrap();
        nas.inner.cluster.finish_background_calls().await;
    };
    setup.put("file").await;
    let nights =
        ["monday", "tuesday"].map(|host| Snapshot { host: host.into(), complete: true, ..Snapshot::default() });
    let keys = nights.each_ref().map(|snapshot| nas.snapshot_list().snapshot_key(snapshot, None));
    for (snapshot, key) in nights.iter().zip(&keys) {
        change(vec![(key.clone(), Some(snapshot.entry()))]).await;
    }
    change(keys.map(|key| (key, None)).to_vec()).await;
    let hosts = async || {
        let kept = setup.device.snapshots(&setup.device.state().await.unwrap()).await.unwrap();
        kept.into_iter().map(|kept| kept.snapshot.host).collect::<BTreeSet<_>>()
    };
    assert_eq!(hosts().await, BTreeSet::from(["monday".into(), "tuesday".into()]));
    setup.put("more").await;
    assert_eq!(hosts().await, BTreeSet::from(["monday".into(), "tuesday".into()]));
    assert_eq!(setup.device.inner.cluster.heads().unmerged_guest_heads(setup.device.vault_id()).await, []);

    // The same while an owner's device is running a long backup.
    let mut writer = writer::writer_with_timeout(&setup.device, PATIENCE).await.unwrap();
    let wednesday = Snapshot { host: "wednesday".into(), complete: true, ..Snapshot::default() };
    let key = nas.snapshot_list().snapshot_key(&wednesday, None);
    change(vec![(key.clone(), Some(wednesday.entry()))]).await;
    change(vec![(key, None)]).await;
    writer.put_file("late".into(), Meta::default(), Cursor::new("late"), &Progress::default()).await.unwrap();
    writer.commit().await.unwrap();
    setup.put("later").await;
    assert!(hosts().await.contains("wednesday"));
}

/// The guest's folder is empty or outdated, so the vault knows more of its commits than it does.
#[tokio::test]
async fn a_guest_that_was_restored_from_an_image_loses_no_snapshot() {
    let setup = Setup::new().await;
    setup.put("file").await;
    let backup = async |host: &str| {
        let (nas, _home) = Setup::device_with(&setup.world, 9, Rights::READ.union(Rights::WRITE)).await;
        let snapshot = Snapshot { host: host.into(), complete: true, ..Snapshot::default() };
        let mut writer = writer::writer_with_timeout(&nas, PATIENCE).await.unwrap();
        writer
            .change_snapshots(vec![(nas.snapshot_list().snapshot_key(&snapshot, None), Some(snapshot.entry()))])
            .await
            .unwrap();
        writer.commit().await.unwrap();
        nas.inner.cluster.finish_background_calls().await;
    };
    backup("before").await;
    setup.put("the owner takes it in").await;
    backup("after").await;
    let kept = setup.device.snapshots(&setup.device.state().await.unwrap()).await.unwrap();
    let hosts: BTreeSet<_> = kept.into_iter().map(|kept| kept.snapshot.host).collect();
    assert_eq!(hosts, BTreeSet::from(["after".into(), "before".into()]));
}

#[test]
fn an_address_of_a_home_is_not_reached_from_elsewhere() {
    for (address, global) in [
        ("192.168.1.7", false),
        ("10.0.0.1", false),
        ("100.64.3.2", false),
        ("100.128.3.2", true),
        ("127.0.0.1", false),
        ("9.9.9.9", true),
        ("::ffff:192.168.1.7", false),
        ("fd00::1", false),
        ("fe80::1", false),
        ("2620:fe::fe", true),
    ] {
        assert_eq!(potluck_proto::records::advertisement::is_global(address.parse().unwrap()), global, "{address}");
    }
}
