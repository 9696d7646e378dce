//! A vault on the simulated network: join, put, loss, partition, kill m, repair, read; two writers; a new replica list.

mod undo;

use std::collections::BTreeMap;
use std::time::Duration;

use potluck_engine::session::maintenance::pruning;
use potluck_engine::session::{Environment, Progress, Session, SessionError, SnapshotDraft, StripeSample};
use potluck_engine::vault::keyfile::Protection;
use potluck_engine::vault::snapshot::Snapshot;
use potluck_node::config::Settings;
use potluck_node::store::ShardKey;
use potluck_proto::cert::Rights;
use potluck_proto::human::Span;
use potluck_proto::stripe::Scheme;
use potluck_tests::cluster::{Device, SimCluster, quick};
use potluck_tests::sim::{self, NetConfig, Network};
use potluck_tests::vaults::{self, compare, have_settled, noise, put, store, try_store};
use tokio::time::Instant;

use crate::{seconds, seed};

/// Virtual time after which a scenario has failed.
const LIMIT: Duration = Duration::from_secs(6 * 3600);

fn lossy() -> NetConfig {
    NetConfig { loss: 0.01, ..NetConfig::homes() }
}

async fn founded(network: Network, count: usize, zones: usize) -> (SimCluster, Session) {
    vaults::founded(network, seed(), quick(), count, zones).await
}

fn files() -> BTreeMap<&'static str, Vec<u8>> {
    BTreeMap::from([
        ("empty", Vec::new()),
        ("notes/tiny", b"a few bytes".to_vec()),
        ("photos/one", noise(1, 3_000_000)),
        ("photos/two", noise(2, 700_000)),
    ])
}

#[test]
#[ignore = "slow"]
fn join_put_lose_m_repair_lose_m_more_read() {
    sim::run(seed(), lossy(), LIMIT, |network| async move {
        let (mut cluster, session) = founded(network, 14, 4).await;
        let files = files();
        store(&session, &files).await;
        compare(&session, &files).await;
        for deaths in [[2, 6, 11], [3, 7, 12]] {
            for number in deaths {
                cluster.destroy(number).await;
            }
            cluster.settled(seconds(120)).await.unwrap();
            session.cluster().refresh().await.unwrap();
            compare(&session, &files).await;
            let whole = |cluster: &SimCluster| {
                cluster.running().all(|node| {
                    let status = node.status();
                    status.stripes_degraded + status.stripes_at_risk + status.stripes_unreadable == 0
                        && status.survey_age_ms < 10_000
                })
            };
            // The survey must have seen the deaths first.
            tokio::time::sleep(seconds(15)).await;
            cluster.until("all is whole", seconds(900), whole).await.unwrap();
            // With six of fourteen merely absent, there would be no head quorum.
            for number in deaths {
                cluster.declare_lost(number).await.unwrap();
            }
            tokio::time::sleep(seconds(15)).await;
            cluster.until("all replicas have settled", seconds(300), have_settled).await.unwrap();
            session.cluster().refresh().await.unwrap();
        }
        compare(&session, &files).await;
    });
}

#[test]
#[ignore = "slow"]
fn what_a_disk_has_spoiled_is_found_by_a_check_and_rebuilt() {
    sim::run(seed(), NetConfig::homes(), LIMIT, |network| async move {
        let (cluster, session) = founded(network, 12, 4).await;
        // Each shard has a single block, so no challenge can miss the damage.
        let files = BTreeMap::from([("one", noise(1, 3000)), ("two", noise(2, 2000))]);
        store(&session, &files).await;
        let check = async || {
            let state = session.state().await.unwrap();
            session.maintenance().check(&state, Some(StripeSample::all()), &Progress::default()).await.unwrap()
        };
        let sound = check().await;
        assert_eq!(
            (sound.complete_stripes, sound.failed_proofs, sound.unreadable_parts.len()),
            (sound.stripes, 0, 0),
            "{sound:?}"
        );
        let mut spoiled = 0;
        for number in 0..3 {
            for stripe in cluster.store(number).stripes(None, usize::MAX) {
                for held in cluster.store(number).shards_of(&stripe) {
                    spoiled += u64::from(cluster.damage(number, ShardKey { stripe, index: held.index }));
                }
            }
        }
        // Everything is still readable, and the check counts the failed proofs.
        let found = check().await;
        assert!(
            found.failed_proofs > 0 && found.failed_proofs <= spoiled && found.unreadable_parts.is_empty(),
            "{spoiled}: {found:?}"
        );
        assert_eq!(found.complete_stripes + found.degraded.len() as u64, found.stripes);
        assert!(found.degraded.iter().all(|stripe| stripe.tolerated_losses().is_some()), "{found:?}");
        tokio::time::sleep(seconds(120)).await;
        let mended = check().await;
        assert_eq!((mended.complete_stripes, mended.failed_proofs), (mended.stripes, 0), "{mended:?}");
    });
}

#[test]
#[ignore = "slow"]
fn a_partition_stops_the_minoritys_writes_and_loses_nothing() {
    sim::run(seed(), NetConfig::homes(), LIMIT, |network| async move {
        let (mut cluster, session) = founded(network, 9, 9).await;
        let first = BTreeMap::from([("before", noise(3, 200_000))]);
        store(&session, &first).await;
        let nodes: Vec<_> = (0..9).map(|number| cluster.ip(number)).collect();
        // The client stays with the majority.
        cluster.network.partition(&nodes[..2], &nodes[2..]);
        tokio::time::sleep(seconds(60)).await;
        session.cluster().refresh().await.unwrap();
        let second = BTreeMap::from([("during", noise(4, 200_000))]);
        store(&session, &second).await;
        cluster.network.heal();
        cluster.settled(seconds(900)).await.unwrap();
        // A client that meets the two first sees the commit made without them.
        for number in 4..9 {
            cluster.stop(number).await;
        }
        for number in 4..9 {
            cluster.start(number).await.unwrap();
        }
        cluster.settled(seconds(300)).await.unwrap();
        session.cluster().refresh().await.unwrap();
        tokio::time::sleep(seconds(120)).await;
        compare(&session, &first).await;
        compare(&session, &second).await;
    });
}

#[test]
#[ignore = "slow"]
fn a_backup_outlasts_a_network_that_is_gone_at_any_time() {
    sim::run(seed(), NetConfig::homes(), LIMIT, |network| async move {
        let (mut cluster, session) = founded(network, 9, 9).await;
        // Files this small are stored inline, so the tree has many nodes.
        let names: Vec<String> = (0..3000).map(|number| format!("{number:04}")).collect();
        let mut files: BTreeMap<&str, Vec<u8>> =
            names.iter().zip(0..).map(|(name, seed)| (&**name, noise(seed, 200))).collect();
        store(&session, &files).await;
        let sheet = session.access().recovery_sheet().unwrap();
        let Device { environment, folder, ips } = cluster.device(2_000).unwrap();
        let nodes: Vec<_> = (0..9).map(|number| cluster.ip(number)).collect();
        Session::recover(&environment, folder.clone(), &sheet, Protection::Bare).await.unwrap().0.close().await;
        // Reopen, so that nothing is cached.
        let device = Session::open(&environment, folder, None).await.unwrap();
        let gone_after = async |time: Duration, left: usize| {
            tokio::time::sleep(time).await;
            cluster.network.partition(&ips, &nodes[left..]);
            tokio::time::sleep(seconds(200)).await;
            cluster.network.heal();
        };
        let mut writer = device.writer().await.unwrap();
        let changed = BTreeMap::from([(&*names[1500], noise(3, 200_000))]);
        device.connection().retry_outages_for(seconds(600));
        // The network fails while the writer reads the tree, then at each stage of a commit.
        tokio::join!(put(&mut writer, &changed), gone_after(Duration::ZERO, 2));
        writer.commit().await.unwrap();
        files.extend(changed);
        for begun in 0..8 {
            let changed = BTreeMap::from([("little", vec![begun])]);
            let mut writer = device.writer().await.unwrap();
            put(&mut writer, &changed).await;
            // A few nodes may stay reachable. A head that they accept is committed once the others return.
            let after = Duration::from_millis(50) * begun.into();
            let left = usize::from(begun) % 3;
            let (committed, ()) = tokio::join!(writer.commit(), gone_after(after, left));
            assert!(!committed.unwrap().unchanged);
            files.extend(changed);
        }
        compare(&session, &files).await;

        // The wait has a limit.
        device.connection().retry_outages_for(seconds(60));
        let mut writer = device.writer().await.unwrap();
        put(&mut writer, &BTreeMap::from([("late", vec![3])])).await;
        cluster.network.partition(&ips, &nodes);
        let begun = Instant::now();
        writer.commit().await.unwrap_err();
        assert!((60..300).contains(&begun.elapsed().as_secs()), "{:?}", begun.elapsed());
    });
}

#[test]
#[ignore = "slow"]
fn heads_outlive_a_change_of_most_replicas() {
    sim::run(seed(), NetConfig::homes(), LIMIT, |network| async move {
        let (mut cluster, session) = founded(network, 10, 10).await;
        let files = BTreeMap::from([("kept", noise(5, 100_000))]);
        store(&session, &files).await;
        // Twelve more nodes join: most of the fifteen replicas are new, and have to learn the heads first.
        cluster.grow(22, 11).await.unwrap();
        cluster.settled(seconds(120)).await.unwrap();
        cluster.until("all replicas have settled", seconds(900), have_settled).await.unwrap();
        session.cluster().refresh().await.unwrap();
        compare(&session, &files).await;
        let more = BTreeMap::from([("after", noise(6, 100_000))]);
        store(&session, &more).await;
        compare(&session, &files).await;
        compare(&session, &more).await;
    });
}

/// One of four nodes is away for a long time, while two leave cleanly and are replaced.
#[test]
fn a_node_that_was_away_while_others_were_replaced_tells_of_no_loss() {
    sim::run(seed(), NetConfig::homes(), LIMIT, |network| async move {
        let patient = Settings { lost_after: Some(Span(seconds(30 * 86_400))), ..quick() };
        let mut cluster = SimCluster::found(network, seed(), patient).await.unwrap();
        cluster.grow(4, 4).await.unwrap();
        cluster.settled(seconds(60)).await.unwrap();
        let session = vaults::create(&mut cluster, Scheme::new(1, 2).unwrap()).await.unwrap();
        let files = BTreeMap::from([("kept", noise(5, 100_000))]);
        store(&session, &files).await;
        cluster.stop(3).await;
        for leaver in [1, 2] {
            cluster.grow(cluster.len() + 1, 4).await.unwrap();
            cluster.settled(seconds(60)).await.unwrap();
            cluster.until("the newcomer has settled", seconds(300), have_settled).await.unwrap();
            cluster.node(leaver).unwrap().leave().await.unwrap();
            // The others learn its heads and rebuild its shards. Whether it hands them off itself does not matter.
            tokio::time::sleep(seconds(120)).await;
            cluster.until("the others have settled without it", seconds(300), have_settled).await.unwrap();
            cluster.stop(leaver).await;
            cluster.settled(seconds(60)).await.unwrap();
            // It may have left by itself.
            let _ = cluster.declare_lost(leaver).await;
            let is_gone =
                |cluster: &SimCluster| cluster.node(0).unwrap().membership().view().is_gone(&cluster.id(leaver));
            cluster.until("it is gone for good", seconds(60), is_gone).await.unwrap();
            tokio::time::sleep(seconds(120)).await;
        }
        cluster.start(3).await.unwrap();
        cluster.settled(seconds(60)).await.unwrap();
        tokio::time::sleep(seconds(15)).await;
        cluster.until("all have settled", seconds(300), have_settled).await.unwrap();
        assert_eq!(cluster.running().map(|node| node.vaults().heads.counts().behind).sum::<u64>(), 0);
        session.cluster().refresh().await.unwrap();
        assert!(!session.state().await.unwrap().may_have_lost_commits);
        compare(&session, &files).await;
    });
}

#[test]
fn a_loss_is_told_until_its_owner_accepts_it() {
    sim::run(seed(), NetConfig::homes(), LIMIT, |network| async move {
        let mut cluster = SimCluster::found(network, seed(), quick()).await.unwrap();
        cluster.grow(3, 3).await.unwrap();
        cluster.settled(seconds(60)).await.unwrap();
        let session = vaults::create(&mut cluster, Scheme::new(1, 2).unwrap()).await.unwrap();
        for number in [1, 2] {
            cluster.destroy(number).await;
        }
        cluster.settled(seconds(120)).await.unwrap();
        for number in [1, 2] {
            cluster.declare_lost(number).await.unwrap();
        }
        // The replacements know no more than the survivor.
        cluster.grow(5, 5).await.unwrap();
        cluster.settled(seconds(120)).await.unwrap();
        tokio::time::sleep(seconds(15)).await;
        cluster.until("all have settled", seconds(300), have_settled).await.unwrap();
        let behind =
            |cluster: &SimCluster| cluster.running().map(|node| node.vaults().heads.counts().behind).sum::<u64>();
        assert_eq!(behind(&cluster), 3);
        session.cluster().refresh().await.unwrap();
        assert!(session.state().await.unwrap().may_have_lost_commits);
        let mut writer = session.writer().await.unwrap();
        writer.accept_loss();
        writer.commit().await.unwrap();
        assert!(!session.state().await.unwrap().may_have_lost_commits);
        cluster.until("all have heard of it", seconds(120), |cluster| behind(cluster) == 0).await.unwrap();
    });
}

#[test]
fn a_device_that_knows_only_old_addresses_can_be_told_one() {
    sim::run(seed(), NetConfig::homes(), LIMIT, |network| async move {
        let mut cluster = SimCluster::found(network, seed(), quick()).await.unwrap();
        cluster.grow(5, 5).await.unwrap();
        cluster.settled(seconds(60)).await.unwrap();
        let token = cluster.invite(true).await.unwrap();
        let Device { environment, folder, .. } = cluster.device(1_000).unwrap();
        let made = Session::create(&environment, folder.clone(), &token, Protection::Bare, None);
        let (session, sheet) = made.await.unwrap();
        session.close().await;
        // The nodes move one by one. They tell each other, but not the device.
        for number in 0..5 {
            cluster.stop(number).await;
            cluster.relocate(number);
            cluster.start(number).await.unwrap();
            cluster.settled(seconds(300)).await.unwrap();
        }
        let told = |environment: &Environment, node: String| Environment {
            node: Some(node.parse().unwrap()),
            ..environment.clone()
        };
        let open = async |environment: &Environment| Session::open(environment, folder.clone(), None).await;
        for lost in [open(&environment).await, open(&told(&environment, "10.9.9.9".into())).await] {
            let lost = lost.err().unwrap().to_string();
            assert!(lost.contains("--node ADDRESS"), "{lost}");
        }
        // Any node will do, and the device remembers its member table.
        open(&told(&environment, cluster.ip(2).to_string())).await.unwrap().close().await;
        open(&environment).await.unwrap().close().await;

        let Device { environment, folder, .. } = cluster.device(2_000).unwrap();
        let recover = async |environment: &Environment| {
            Session::recover(environment, folder.clone(), &sheet, Protection::Bare).await.map(|(session, _)| session)
        };
        let lost = recover(&environment).await.err().unwrap().to_string();
        assert!(lost.contains("--node ADDRESS"), "{lost}");
        let other = format!("{}@{}", cluster.id(1), cluster.ip(2));
        assert!(recover(&told(&environment, other)).await.is_err(), "another node answers there");
        let named = format!("{}@{}", cluster.id(3), cluster.ip(3));
        recover(&told(&environment, named)).await.unwrap().close().await;
    });
}

#[test]
fn two_devices_that_write_at_once_both_keep_their_files() {
    sim::run(seed(), NetConfig::homes(), LIMIT, |network| async move {
        let (mut cluster, session) = founded(network, 8, 8).await;
        let sheet = session.access().recovery_sheet().unwrap();
        let Device { environment, folder, .. } = cluster.device(2_000).unwrap();
        let (other, _) = Session::recover(&environment, folder, &sheet, Protection::Bare).await.unwrap();
        let ours = BTreeMap::from([("ours", noise(7, 90_000))]);
        let theirs = BTreeMap::from([("theirs", noise(8, 90_000))]);
        tokio::join!(store(&session, &ours), store(&other, &theirs));
        for device in [&session, &other] {
            compare(device, &ours).await;
            compare(device, &theirs).await;
        }
    });
}

#[test]
#[ignore = "slow"]
fn a_device_that_was_let_in_has_the_rights_it_was_given_until_they_are_taken_back() {
    sim::run(seed(), NetConfig::homes(), LIMIT, |network| async move {
        let (mut cluster, session) = founded(network, 8, 8).await;
        let ours = BTreeMap::from([("ours", noise(7, 90_000))]);
        let theirs = BTreeMap::from([("theirs", noise(8, 90_000))]);
        store(&session, &ours).await;
        let mut join = async |name: &str, rights, seed| {
            let token = session.devices().add(name, rights, 0).await.unwrap();
            assert_eq!(session.devices().add(name, rights, 0).await.unwrap().cert, token.cert);
            let token = token.to_string().parse().unwrap();
            let Device { environment, folder, .. } = cluster.device(seed).unwrap();
            Session::join_vault(&environment, folder, &token, Protection::Bare).await.map(|(session, _)| session)
        };
        let backup = Rights::READ.union(Rights::WRITE);
        let reader = join("friend", Rights::READ, 2_000).await.unwrap();
        let writer = join("nas", backup, 3_000).await.unwrap();
        assert!(matches!(join("nas", backup, 4_000).await, Err(SessionError::TokenUsed)));
        join("friend", Rights::READ, 5_000).await.unwrap();
        compare(&reader, &ours).await;
        let backup_of = async |host: &str| {
            let mut change = writer.writer().await?;
            let about = Snapshot { host: host.into(), complete: true, ..Snapshot::default() };
            change.save_snapshot(&mut SnapshotDraft::default(), about, None).await?;
            change.commit().await
        };
        let hosts = async |device: &Session| {
            let kept = device.snapshots(&device.state().await.unwrap()).await.unwrap();
            kept.into_iter().map(|kept| kept.snapshot.host).collect::<Vec<_>>()
        };
        backup_of("nas").await.unwrap();
        store(&session, &theirs).await;
        backup_of("again").await.unwrap();
        for device in [&session, &reader, &writer] {
            compare(device, &ours).await;
            compare(device, &theirs).await;
            assert_eq!(hosts(device).await.len(), 2);
        }

        let refused = |result: Result<_, SessionError>| result.map(drop).unwrap_err();
        assert!(matches!(refused(reader.writer().await), SessionError::NoRight(_)));
        let mut change = writer.writer().await.unwrap();
        assert_eq!(refused(writer.writer().await).exit_code(), 7, "it has one number for its heads");
        assert!(matches!(change.forget_snapshots([]).await.unwrap_err(), SessionError::NoRight(_)));
        let plan = writer.maintenance().plan_prune(change.base(), 0.3).await.unwrap();
        assert!(matches!(
            pruning::prune(change, &plan, &Progress::default()).await.unwrap_err(),
            SessionError::NoRight(_)
        ));
        assert!(matches!(writer.access().recovery_sheet().unwrap_err(), SessionError::NotOwner));
        assert!(matches!(writer.devices().add("mine", backup, 0).await.unwrap_err(), SessionError::NotOwner));
        assert!(matches!(writer.devices().revoke("friend").await.unwrap_err(), SessionError::NotOwner));
        assert!(matches!(
            session.devices().add("nas", Rights::READ, 0).await.unwrap_err(),
            SessionError::DeviceName { .. }
        ));

        // A device with all rights can do everything that does not need the vault's words.
        let laptop = join("laptop", Rights::ALL, 6_000).await.unwrap();
        let mut change = laptop.writer().await.unwrap();
        let oldest = laptop.snapshots(change.base()).await.unwrap().remove(0);
        change.forget_snapshots([oldest.key]).await.unwrap();
        change.commit().await.unwrap();
        assert_eq!(hosts(&session).await.len(), 1);
        store(&laptop, &BTreeMap::from([("changed", noise(10, 90_000))])).await;
        assert!(matches!(laptop.devices().add("mine", backup, 0).await.unwrap_err(), SessionError::NotOwner));

        session.devices().revoke("laptop").await.unwrap();
        session.devices().revoke("nas").await.unwrap();
        let listed = session.devices().list(&session.state().await.unwrap()).await.unwrap();
        let listed: Vec<_> = listed.iter().map(|device| (&*device.name, device.revoked)).collect();
        assert_eq!(listed, [("friend", false), ("laptop", true), ("nas", true)]);
        assert!(matches!(session.devices().add("nas", backup, 0).await.unwrap_err(), SessionError::DeviceName { .. }));
        // The nodes tell each other.
        tokio::time::sleep(Duration::from_secs(120)).await;
        let more = BTreeMap::from([("more", noise(9, 90_000))]);
        assert!(backup_of("late").await.is_err());
        assert!(try_store(&laptop, &more).await.is_err());
        compare(&reader, &theirs).await;
        store(&session, &more).await;
        compare(&reader, &more).await;
    });
}
