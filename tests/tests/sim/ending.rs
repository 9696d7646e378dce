//! Ending a vault on the simulated network. For 90 days of each node's running time the vault is read-only, is still
//! repaired, and the end can be withdrawn. Then it is deleted.

use std::collections::BTreeMap;
use std::time::Duration;

use potluck_engine::session::maintenance::pruning;
use potluck_engine::session::{Progress, Session, SessionError, ending};
use potluck_node::config::Settings;
use potluck_proto::cert::Rights;
use potluck_proto::human::Span;
use potluck_proto::id::VaultId;
use potluck_proto::stripe::Scheme;
use potluck_tests::cluster::{SimCluster, quick};
use potluck_tests::sim::{self, NetConfig, Network};
use potluck_tests::vaults::{compare, create, noise, store, try_store};

use crate::seed;

const NODES: usize = 5;

const TRASH: Duration = Duration::from_secs(600);

const DAY: Duration = Duration::from_secs(86_400);

/// Virtual time after which a scenario has failed.
const LIMIT: Duration = Duration::from_secs(24 * 3600);

/// Waits until all nodes have heard whether a vault ends.
async fn heard(cluster: &SimCluster, vault: VaultId, ends: bool) {
    let all = |cluster: &SimCluster| {
        cluster.running().all(|node| node.membership().view().table.vault_states().has_ended(&vault) == ends)
    };
    cluster.until("all know whether the vault ends", Duration::from_secs(300), all).await.unwrap();
}

/// Bytes of a vault's shards in use on each node.
fn owned(cluster: &SimCluster, vault: VaultId) -> Vec<u64> {
    (0..cluster.len()).map(|number| cluster.store(number).vault_bytes(&vault)).collect()
}

fn held(cluster: &SimCluster) -> u64 {
    (0..cluster.len()).map(|number| cluster.store(number).usage()).map(|usage| usage.live + usage.trash).sum()
}

async fn founded(network: Network) -> (SimCluster, Session) {
    let settings = Settings { trash_time: Some(Span(TRASH)), ..quick() };
    let mut cluster = SimCluster::found(network, seed(), settings).await.unwrap();
    cluster.grow(NODES, NODES).await.unwrap();
    cluster.settled(Duration::from_secs(60)).await.unwrap();
    let session = create(&mut cluster, Scheme::new(2, 2).unwrap()).await.unwrap();
    (cluster, session)
}

#[test]
fn a_vault_that_its_owner_deletes_gives_its_space_back_and_can_be_used_again() {
    sim::run(seed(), NetConfig::homes(), LIMIT, |network| async move {
        let (cluster, session) = founded(network).await;
        store(&session, &BTreeMap::from([("photos", noise(1, 3_000_000)), ("notes", b"few bytes".to_vec())])).await;
        session.devices().add("nas", Rights::READ, 0).await.unwrap();
        let mut writer = session.writer().await.unwrap();
        ending::remove_all(&mut writer).unwrap();
        writer.commit().await.unwrap();
        let state = session.state().await.unwrap();
        assert_eq!((state.file_count, session.devices().list(&state).await.unwrap().len()), (0, 0));
        let writer = session.writer().await.unwrap();
        let plan = session.maintenance().plan_prune(writer.base(), 0.3).await.unwrap();
        let pruned = pruning::prune(writer, &plan, &Progress::default()).await.unwrap();
        session.liveness().announce_live_set(pruned.live_set).await;
        cluster.until("its space is free", 4 * TRASH, |cluster| held(cluster) < 100_000).await.unwrap();
        let files = BTreeMap::from([("again", noise(2, 100_000))]);
        store(&session, &files).await;
        compare(&session, &files).await;
    });
}

#[test]
#[ignore = "slow"]
fn an_ended_vault_is_read_only_for_90_days_of_each_nodes_running_time() {
    sim::run(seed(), NetConfig::homes(), LIMIT, |network| async move {
        let (mut cluster, session) = founded(network).await;
        let vault = session.vault_id();
        let files = BTreeMap::from([("kept", noise(1, 3_000_000))]);
        store(&session, &files).await;
        let new = BTreeMap::from([("new", noise(2, 1_000))]);

        cluster.end_vault(vault, true).await.unwrap();
        heard(&cluster, vault, true).await;
        // Old clients do not know about endings, so the nodes must refuse.
        assert!(try_store(&session, &new).await.is_err(), "seed {}", seed());
        session.cluster().connect().await.unwrap();
        assert!(session.ended().is_some());
        assert!(matches!(try_store(&session, &new).await, Err(SessionError::Ended(_))));
        compare(&session, &files).await;

        // A clock that is years ahead ends nothing, and repair goes on.
        cluster.set_clock(1, 10 * 365 * 86_400_000);
        cluster.age(&[0, 1, 2, 3, 4], 80 * DAY).await.unwrap();
        // A stripe lies on four of the five nodes.
        let (lost, left) = if owned(&cluster, vault)[4] > 0 { (4, [0, 1, 2, 3]) } else { (3, [0, 1, 2, 4]) };
        cluster.destroy(lost).await;
        let before: u64 = owned(&cluster, vault).iter().sum();
        let repaired = |cluster: &SimCluster| {
            let whole =
                |status: &potluck_proto::wire::StatusReply| status.stripes_degraded + status.stripes_at_risk == 0;
            owned(cluster, vault).iter().sum::<u64>() > before && cluster.running().all(|node| whole(&node.status()))
        };
        cluster.until("the vault is repaired", Duration::from_secs(1800), repaired).await.unwrap();

        // After a withdrawal the vault accepts files again, and the next end restarts the count.
        cluster.end_vault(vault, false).await.unwrap();
        heard(&cluster, vault, false).await;
        session.cluster().connect().await.unwrap();
        store(&session, &new).await;
        cluster.end_vault(vault, true).await.unwrap();
        heard(&cluster, vault, true).await;
        tokio::time::sleep(Duration::from_secs(120)).await;
        cluster.age(&left, 89 * DAY).await.unwrap();
        tokio::time::sleep(2 * TRASH).await;
        compare(&session, &files).await;

        // Only the node whose 90 days are over trashes its shards. A withdrawal revives them.
        cluster.age(&[2], 2 * DAY).await.unwrap();
        let gave_up = |cluster: &SimCluster| owned(cluster, vault)[2] == 0;
        cluster.until("a node's days are over", TRASH, gave_up).await.unwrap();
        assert!(owned(&cluster, vault).iter().filter(|bytes| **bytes > 0).count() >= 3);
        cluster.end_vault(vault, false).await.unwrap();
        heard(&cluster, vault, false).await;
        let back = |cluster: &SimCluster| owned(cluster, vault)[2] > 0;
        cluster.until("its shards are revived", TRASH, back).await.unwrap();
        compare(&session, &files).await;

        cluster.end_vault(vault, true).await.unwrap();
        heard(&cluster, vault, true).await;
        tokio::time::sleep(Duration::from_secs(120)).await;
        cluster.age(&left, 91 * DAY).await.unwrap();
        let stored = held(&cluster);
        let gone = |cluster: &SimCluster| owned(cluster, vault).iter().sum::<u64>() == 0;
        cluster.until("the vault is in the trash", TRASH, gone).await.unwrap();
        assert!(held(&cluster) > stored / 2, "the trash time is not over");
        cluster.until("its space is free", 4 * TRASH, |cluster| held(cluster) < 100_000).await.unwrap();
    });
}

#[test]
fn a_node_can_leave_with_an_ended_vault_that_another_has_deleted() {
    sim::run(seed(), NetConfig::homes(), LIMIT, |network| async move {
        let (mut cluster, session) = founded(network).await;
        let vault = session.vault_id();
        store(&session, &BTreeMap::from([("left behind", noise(1, 100_000))])).await;
        cluster.end_vault(vault, true).await.unwrap();
        let all_count =
            |cluster: &SimCluster| cluster.running().all(|node| node.vaults().endings.countdown(&vault).is_some());
        cluster.until("the countdowns have begun", Duration::from_secs(300), all_count).await.unwrap();
        let late = (1..NODES).max_by_key(|number| owned(&cluster, vault)[*number]).unwrap();
        // No other node lacks a shard of the file's stripe.
        let early = (0..NODES).min_by_key(|number| owned(&cluster, vault)[*number]).unwrap();
        cluster.age(&[early], 91 * DAY).await.unwrap();
        let is_deleted = |cluster: &SimCluster| owned(cluster, vault)[early] == 0;
        cluster.until("one node has deleted it", Duration::from_secs(1800), is_deleted).await.unwrap();
        assert!(owned(&cluster, vault)[late] > 0);
        cluster.node(late).unwrap().leave().await.unwrap();
        let has_left = |cluster: &SimCluster| cluster.node(late).is_some_and(|node| node.has_left());
        cluster.until("it has left", Duration::from_secs(1800), has_left).await.unwrap();
    });
}
