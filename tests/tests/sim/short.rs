//! Stripes that lack shards, on the simulated network: each reports why, futile repairs back off, and every node gives
//! the true verdict.

mod truth;

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use potluck_node::config::Settings;
use potluck_node::store::segments::format::RecordKind;
use potluck_proto::coding::block_tree::hash_shard;
use potluck_proto::human::{ByteSize, Span};
use potluck_proto::id::StripeId;
use potluck_proto::stripe::Scheme;
use potluck_proto::verdict::shortfall;
use potluck_proto::wire::{self, request};
use potluck_tests::cluster::{SimCluster, quick};
use potluck_tests::shards::{StripeClient, whole};
use potluck_tests::sim::{self, NetConfig, Network};

use crate::{seconds, seed};

/// Virtual time after which a scenario has failed.
const LIMIT: Duration = Duration::from_secs(6 * 3600);

/// How long repair waits for nodes that are away.
const LAZY: Duration = Duration::from_secs(600);

fn scheme() -> Scheme {
    Scheme::new(2, 2).unwrap()
}

/// `count` nodes that wait for absent peers, and a writer.
async fn ready(network: Network, count: usize) -> (SimCluster, StripeClient) {
    ready_within(network, count, 1 << 30).await
}

/// The same with a background `budget` in bytes a second.
async fn ready_within(network: Network, count: usize, budget: u64) -> (SimCluster, StripeClient) {
    let lazy = Some(Span(LAZY));
    let lost_after = Some(Span(seconds(100_000)));
    let interval = Some(Span(seconds(60)));
    let settings = Settings { repair_lazy_after: lazy, lost_after, survey_interval: interval, ..quick() };
    let settings = Settings { background_budget: Some(ByteSize(budget)), ..settings };
    let mut cluster = SimCluster::found(network, seed(), settings).await.unwrap();
    cluster.grow(count, count).await.unwrap();
    cluster.settled(seconds(60)).await.unwrap();
    let writer = StripeClient::admitted(&mut cluster, seed()).await.unwrap();
    (cluster, writer)
}

/// The number of short stripes for each reason, as these nodes report it.
fn reasons(cluster: &SimCluster, numbers: impl IntoIterator<Item = usize>) -> BTreeMap<&'static str, u64> {
    let running = numbers.into_iter().filter_map(|number| cluster.node(number));
    let told: Vec<_> = running.flat_map(|node| node.status().shortfalls).collect();
    shortfall::sum(&told).iter().map(|part| (part.reason().name(), part.stripes)).collect()
}

async fn until(cluster: &SimCluster, limit: Duration, expected: &[(&'static str, u64)]) {
    let expected: BTreeMap<&str, u64> = expected.iter().copied().collect();
    let told = |cluster: &SimCluster| reasons(cluster, 0..cluster.len()) == expected;
    let waited = cluster.until("the reasons are reported", limit, told).await;
    waited.unwrap_or_else(|error| panic!("{error}: {expected:?}, not {:?}", reasons(cluster, 0..cluster.len())));
}

/// What a request for `/api/v1/cluster` gets from a node.
async fn overview(cluster: &SimCluster, number: usize) -> serde_json::Value {
    let node = cluster.node(number).unwrap();
    node.monitor().await_overview().await;
    node.monitor().cluster_json()
}

/// Looks each second until the verdict's text has `words`, for at most 15 s. No answer on the way may be `wrong`.
async fn says(cluster: &SimCluster, number: usize, words: &str, wrong: &[&str]) -> serde_json::Value {
    says_within(seconds(15), cluster, number, words, wrong).await
}

async fn says_within(
    limit: Duration,
    cluster: &SimCluster,
    number: usize,
    words: &str,
    wrong: &[&str],
) -> serde_json::Value {
    let began = tokio::time::Instant::now();
    loop {
        let all = overview(cluster, number).await;
        let verdict = &all["verdict"];
        let took = began.elapsed();
        assert!(took <= limit, "seed {}: {verdict} after {took:?}, expected: {words}", seed());
        assert!(!wrong.contains(&verdict["answer"].as_str().unwrap()), "seed {}: {verdict}", seed());
        if verdict["text"].as_str().unwrap().contains(words) {
            println!("{took:?}: {verdict}");
            return all;
        }
        tokio::time::sleep(seconds(1)).await;
    }
}

fn label(cluster: &SimCluster, number: usize) -> String {
    cluster.node(0).unwrap().membership().view().table.names().labels()[&cluster.id(number)].clone()
}

async fn store(writer: &mut StripeClient, stripes: usize) {
    for _ in 0..stripes {
        writer.put(scheme(), 70_000).await.unwrap();
    }
}

#[test]
fn the_verdict_follows_a_backup_a_sleeper_and_unreadable_data() {
    sim::run(seed(), NetConfig::homes(), LIMIT, |network| async move {
        let (mut cluster, mut writer) = ready(network, 5).await;
        says(&cluster, 0, "Yes. Nothing is stored yet.", &["no", "careful"]).await;
        store(&mut writer, 12).await;
        assert!(!overview(&cluster, 0).await["verdict"].to_string().contains("Nothing"));
        let all = says(&cluster, 0, "Yes. The data tolerates two node failures.", &["no", "careful"]).await;
        assert!(all["vaults"][0]["used_bytes"].as_u64().unwrap() >= 12 * 140_000, "{all}");
        for node in writer.cluster.reports().status().await {
            assert_eq!(node.answer.unwrap().unwrap().vaults, [], "a device learns no vault's use");
        }
        // No node is asked while nobody looks, and the old answer is not served.
        tokio::time::sleep(seconds(100)).await;
        let old = cluster.node(0).unwrap().monitor().cluster_json();
        assert!(old["verdict"]["answer"] == "unknown" && old["age_ms"].as_u64() > Some(95_000), "{old}");
        overview(&cluster, 0).await;

        cluster.kill(4).await;
        let asleep = format!("Yes. Node {} is offline; the data tolerates one more failure.", label(&cluster, 4));
        for _ in 0..12 {
            let now = says(&cluster, 0, &asleep, &["no", "careful", "unknown"]).await;
            assert!(now["at_risk_bytes"] == 0 && now["repair"]["left_ms"] == 0, "{now}");
            tokio::time::sleep(seconds(8)).await;
        }
        cluster.kill(3).await;
        cluster.kill(2).await;
        let unreadable = "of one vault cannot be read until at least one of these nodes is back";
        says_within(seconds(20), &cluster, 0, unreadable, &["yes"]).await;
        tokio::time::sleep(seconds(15)).await;
        let is_unreadable =
            |stripe: &&StripeId| (0..2).any(|number| cluster.store(number).shards_of(stripe).is_empty());
        let bytes = overview(&cluster, 0).await["unreadable_bytes"].as_u64().unwrap();
        assert_eq!(bytes / 70_000, writer.put.keys().filter(is_unreadable).count() as u64);
        for number in 2..5 {
            cluster.start(number).await.unwrap();
        }
        says(&cluster, 0, "Yes. The data tolerates two node failures.", &[]).await;
    });
}

#[test]
fn four_of_seven_machines_are_a_majority_that_can_save_no_backup() {
    sim::run(seed(), NetConfig::homes(), LIMIT, |network| async move {
        let (mut cluster, _writer) = ready(network, 7).await;
        says(&cluster, 0, "Yes.", &[]).await;
        for number in 4..7 {
            cluster.kill(number).await;
        }
        assert_eq!(says(&cluster, 0, "Careful: no backup can be saved", &["no"]).await["majority"], true);
        cluster.start(4).await.unwrap();
        says_within(seconds(60), &cluster, 0, "Yes.", &["no"]).await;
    });
}

#[test]
fn the_verdict_names_a_wiped_disk_and_each_side_of_a_split_tells_what_it_sees() {
    sim::run(seed(), NetConfig::homes(), LIMIT, |network| async move {
        let (mut cluster, mut writer) = ready_within(network, 5, 64 << 10).await;
        store(&mut writer, 40).await;
        tokio::time::sleep(seconds(120)).await;
        // Gossip misses a restart that is so quick.
        cluster.kill(3).await;
        cluster.start(3).await.unwrap();
        says(&cluster, 0, "Yes. The data tolerates two node failures.", &["no", "careful"]).await;
        cluster.destroy(4).await;
        let lost_shards = writer.put.keys().filter(|stripe| !whole(&cluster, stripe, scheme())).count() as u64;
        cluster.settled(seconds(60)).await.unwrap();
        cluster.start(4).await.unwrap();
        let repairs =
            format!("Yes, and repair rebuilds what was on the disk of {}: 1 minute left.", label(&cluster, 4));
        assert_eq!(says(&cluster, 0, &repairs, &["no", "careful"]).await["verdict"]["may_fail"], 1);
        let is_whole = |cluster: &SimCluster| writer.put.keys().all(|stripe| whole(cluster, stripe, scheme()));
        // A repair ends with a proof, which can wait for the small budget long after its shard has arrived.
        let proved = |cluster: &SimCluster| cluster.running().map(|node| node.status().repaired_shards).sum::<u64>();
        cluster.until("all is whole", LAZY, |it| is_whole(it) && proved(it) >= lost_shards).await.unwrap();
        says(&cluster, 0, "Yes. The data tolerates two node failures.", &["no", "careful"]).await;

        tokio::time::sleep(seconds(120)).await;
        let ips: Vec<_> = (0..5).map(|number| cluster.ip(number)).collect();
        cluster.network.partition(&ips[..4], &ips[4..]);
        // The page serves one result for seven seconds.
        tokio::time::sleep(seconds(7)).await;
        assert_eq!(says(&cluster, 4, "From here, only 1 of 5 nodes", &["yes"]).await["majority"], false);
        assert_eq!(
            says(&cluster, 1, "is offline; the data tolerates one more failure.", &["no", "careful"]).await["majority"],
            true
        );
    });
}

#[test]
#[ignore = "slow"]
fn the_verdict_is_never_yes_when_holders_die_before_their_stripe_is_counted() {
    for dead in [3, 4] {
        sim::run(seed(), NetConfig::homes(), LIMIT, |network| async move {
            let (mut cluster, mut writer) = ready(network, 9).await;
            let (stripe, _) = writer.put(scheme(), 70_000).await.unwrap();
            let (holders, others): (Vec<usize>, Vec<usize>) =
                (0..9).partition(|at| cluster.store(*at).usage().shards > 0);
            for number in &holders[..dead] {
                cluster.kill(*number).await;
            }
            let stripes = vec![wire::Enrolled { stripe: stripe.0.to_vec().into(), ..Default::default() }];
            let head = wire::WriteHead {
                vault: writer.device.vault().0.to_vec().into(),
                enrolls: true,
                stripes,
                ..Default::default()
            };
            for (from, to) in others.iter().zip(others.iter().cycle().skip(1)) {
                let node = cluster.node(*from).unwrap();
                let peer = node.membership().view().peer(&cluster.id(*to)).unwrap();
                let call = request::Kind::WriteHead(head.clone());
                // The stripes count, whatever becomes of the head.
                node.endpoint().call(&peer, call, Vec::new(), seconds(5)).await.unwrap_err();
            }
            for _ in 0..45 {
                let verdict = &overview(&cluster, others[0]).await["verdict"];
                assert!(verdict["answer"] == "no", "seed {}: {verdict}", seed());
                tokio::time::sleep(seconds(1)).await;
            }
        });
    }
}

#[test]
fn a_shard_that_has_failed_its_audit_is_proved_again_or_rebuilt() {
    sim::run(seed(), NetConfig::homes(), LIMIT, |network| async move {
        let (cluster, mut writer) = ready(network, 5).await;
        let (stripe, _) = writer.put(scheme(), 70_000).await.unwrap();
        tokio::time::sleep(seconds(180)).await;
        let homes = cluster.node(0).unwrap().membership().view().ring.stripe_preference_list(&stripe, scheme()).take(2);
        let [first, second] = [0, 1].map(|place| (0..5).find(|number| cluster.id(*number) == homes[place]).unwrap());
        let node = cluster.node(first).unwrap();
        node.repair().failed_audits.add(stripe, homes[1], cluster.store(second).shards_of(&stripe)[0].index);
        let is_settled =
            |_: &SimCluster| node.repair().failed_audits.of(&stripe).is_empty() || node.status().repaired_shards > 0;
        cluster.until("the doubt is settled", seconds(180), is_settled).await.unwrap();
    });
}

/// Nodes die one by one. Repair waits, then rebuilds, and finally has too few nodes.
#[test]
#[ignore = "slow"]
fn repair_reports_how_long_it_waits_and_then_that_nodes_are_missing() {
    sim::run(seed(), NetConfig::homes(), LIMIT, |network| async move {
        let (mut cluster, mut writer) = ready(network, 5).await;
        for _ in 0..8 {
            writer.put(scheme(), 70_000).await.unwrap();
        }
        tokio::time::sleep(seconds(180)).await;
        until(&cluster, seconds(1), &[]).await;
        let held = cluster.store(4).usage().shards;
        assert!(held > 0, "seed {}", seed());
        cluster.destroy(4).await;
        until(&cluster, seconds(180), &[("away", held)]).await;
        let told: Vec<_> = cluster.running().flat_map(|node| node.status().shortfalls).collect();
        let wait = shortfall::sum(&told)[0].wait_ms;
        assert!((400_000..=600_000).contains(&wait), "{wait} ms");
        assert_eq!(shortfall::sum(&told)[0].blocked, 0);
        assert_eq!(overview(&cluster, 0).await["spare_nodes"]["repair_blocked"], false);
        until(&cluster, 2 * LAZY, &[]).await;
        assert!(writer.put.keys().all(|stripe| whole(&cluster, stripe, scheme())));
        // Wait until all nodes know where the new shards are.
        tokio::time::sleep(seconds(180)).await;
        cluster.destroy(3).await;
        until(&cluster, seconds(180), &[("away", 8)]).await;
        // No node is left to rebuild onto, which is said before the wait is over.
        let all = says(&cluster, 0, "No node is spare", &["no"]).await;
        assert!(all["repair"]["reasons"].to_string().contains("repair needs a new node"), "{all}");
        let metrics = cluster.node(0).unwrap().monitor().cluster_metrics();
        for (name, value) in [("repair_blocked", " 1"), ("spare_nodes", " 0")] {
            let name = format!("potluck_cluster_{name}{{");
            assert!(metrics.lines().any(|line| line.starts_with(&name) && line.ends_with(value)), "{metrics}");
        }
        assert!(!metrics.contains("It begins"), "{metrics}");
        until(&cluster, 2 * LAZY, &[("too_few_nodes", 8)]).await;
        // A returning node takes the missing shards.
        cluster.start(3).await.unwrap();
        until(&cluster, seconds(600), &[]).await;
    });
}

#[test]
fn a_node_that_is_cut_off_says_so() {
    sim::run(seed(), NetConfig::homes(), LIMIT, |network| async move {
        let (cluster, mut writer) = ready(network, 5).await;
        for _ in 0..8 {
            writer.put(scheme(), 70_000).await.unwrap();
        }
        let ips: Vec<_> = (0..5).map(|number| cluster.ip(number)).collect();
        cluster.network.partition(&ips[..2], &ips[2..]);
        // At first they wait for the absent nodes.
        let told = |cluster: &SimCluster| {
            let reasons = reasons(cluster, 0..2);
            reasons.len() == 1 && reasons.contains_key("cut_off")
        };
        cluster.until("the minority says so", 3 * LAZY, told).await.unwrap();
    });
}

#[test]
#[ignore = "slow"]
fn what_a_faulty_program_stored_is_malformed_and_not_repaired() {
    sim::run(seed(), NetConfig::homes(), LIMIT, |network| async move {
        let (mut cluster, mut writer) = ready(network, 6).await;
        // Each shard matches its hash, but the last two are not the parity of the others.
        let (header, mut shards, _) = writer.stripe(scheme(), 70_000).unwrap();
        let mut faulty = (*header).clone();
        for (shard, hash) in shards.iter_mut().zip(&mut faulty.shards).skip(2) {
            *shard = Bytes::from(vec![7; shard.len()]);
            *hash = hash_shard(shard).0;
        }
        let header = faulty.sign(&writer.device_key);
        writer.cluster.writer().put_stripe(&header, shards, 0).await.unwrap();
        tokio::time::sleep(seconds(180)).await;
        let holder = (1..6).find(|number| !cluster.store(*number).shards_of(&header.id()).is_empty()).unwrap();
        cluster.destroy(holder).await;
        until(&cluster, 3 * LAZY, &[("malformed", 1)]).await;
    });
}

/// Two nodes are empty, so not full, but offer less than one shard.
#[test]
#[ignore = "slow"]
fn what_nobody_takes_is_hardly_ever_fetched_until_somebody_has_room() {
    sim::run(seed(), NetConfig::homes(), LIMIT, |network| async move {
        const DATA: usize = 8 << 20;
        const LITTLE: u64 = 7 << 19;
        let (mut cluster, mut writer) = ready(network, 6).await;
        for number in [4, 5] {
            cluster.stop(number).await;
            cluster.offer(number, LITTLE);
            cluster.start(number).await.unwrap();
        }
        let view = |cluster: &SimCluster| cluster.node(0).unwrap().membership().view();
        let offers = |cluster: &SimCluster| {
            [4, 5]
                .iter()
                .all(|number| view(cluster).table.record(&cluster.id(*number)).is_some_and(|it| it.capacity == LITTLE))
        };
        cluster.until("all know what they offer", seconds(120), offers).await.unwrap();
        let ring = view(&cluster).ring.clone();
        let mut stripes: Vec<StripeId> = Vec::new();
        while stripes.len() < 3 {
            let (header, shards, _) = writer.stripe(scheme(), DATA).unwrap();
            let homes = ring.stripe_preference_list(&header.id(), scheme()).take(4);
            let numbers: Vec<usize> =
                homes.iter().filter_map(|home| (0..4).find(|at| cluster.id(*at) == *home)).collect();
            if numbers.len() == 4 {
                for (number, (index, shard)) in numbers.into_iter().zip(shards.iter().enumerate()) {
                    cluster.store(number).put(&header, index, shard, &hash_shard(shard).1, 0).unwrap();
                }
                stripes.push(header.id());
            }
        }
        tokio::time::sleep(seconds(180)).await;
        cluster.destroy(3).await;
        until(&cluster, 3 * LAZY, &[("full", 3)]).await;
        assert!(cluster.running().all(|node| !node.status().full), "seed {}: none says so", seed());
        tokio::time::sleep(seconds(2 * 3600)).await;
        let read: u64 = cluster.running().map(|node| node.metrics().repair_read_bytes.get()).sum();
        println!("{} stripes' data were fetched", read / DATA as u64);
        // Three holders try in turn, with all three stripes, after 1, 2, 4, ... minutes.
        assert!((1..=3 * 3 * 8).contains(&(read / DATA as u64)), "seed {}: {read} bytes for nothing", seed());
        until(&cluster, seconds(600), &[("full", 3)]).await;
        let risk = "Careful: 25.2 MB of one vault tolerates only one more failure.";
        let advice = says(&cluster, 0, risk, &[]).await["verdict"]["advice"].to_string();
        assert!(advice.contains("Add a new node with at least") && advice.contains("offer at least"), "{advice}");
        cluster.stop(4).await;
        cluster.offer(4, 1 << 30);
        cluster.start(4).await.unwrap();
        let whole = |cluster: &SimCluster| stripes.iter().all(|stripe| whole(cluster, stripe, scheme()));
        cluster.until("all is whole once one has room", seconds(600), whole).await.unwrap();
    });
}

#[test]
#[ignore = "slow"]
fn a_node_tells_what_has_happened_also_after_a_restart() {
    sim::run(seed(), NetConfig::homes(), LIMIT, |network| async move {
        let (mut cluster, mut writer) = ready(network, 5).await;
        for _ in 0..30 {
            writer.put(scheme(), 70_000).await.unwrap();
        }
        let activity = |cluster: &SimCluster| cluster.node(0).unwrap().monitor().activity_json();
        let times = |cluster: &SimCluster, text: &str| activity(cluster)["events"].to_string().matches(text).count();
        let tells = async |cluster: &SimCluster, text: &str| {
            let told = cluster.until(text, 2 * LAZY, |cluster| times(cluster, text) > 0).await;
            told.unwrap_or_else(|error| panic!("{error}: {:#}", activity(cluster)));
        };
        tells(&cluster, "joined").await;
        cluster.destroy(4).await;
        tells(&cluster, &format!("The node {} is offline.", cluster.id(4).short())).await;
        tells(&cluster, "This node has rebuilt").await;
        for number in 1..4 {
            cluster.kill(number).await;
        }
        tells(&cluster, "cannot be read: too few shards can be reached. The nodes").await;
        let health = |cluster: &SimCluster| cluster.node(0).unwrap().monitor().health();
        cluster.until("it is unhealthy", seconds(60), |cluster| health(cluster).is_err()).await.unwrap();
        for number in 1..4 {
            cluster.start(number).await.unwrap();
        }
        tells(&cluster, "unreadable any more").await;
        tells(&cluster, "No longer the case: this node reaches").await;
        cluster.kill(0).await;
        cluster.start(0).await.unwrap();
        cluster.fill(0);
        tells(&cluster, "This node is full").await;
        assert_eq!(health(&cluster), Ok(()), "a full node still serves its shards");
        let told = activity(&cluster);
        assert_eq!(told["problems"][0]["kind"], "full", "seed {}: {told:#}", seed());
        let counts = ["has started", "This node reaches at most half", "No longer the case: this node reaches"]
            .map(|text| times(&cluster, text));
        assert_eq!(counts, [2, 1, 1], "seed {}: {told:#}", seed());
        let hours = told["hours"].as_array().unwrap();
        let received: u64 = hours.iter().map(|hour| hour["in_bytes"].as_u64().unwrap()).sum();
        assert!((30 * 35_000..10_000_000).contains(&received), "seed {}: {told:#}", seed());
    });
}

#[test]
fn a_node_says_that_it_is_full_also_if_it_cannot_write_that_down() {
    sim::run(seed(), NetConfig::homes(), LIMIT, |network| async move {
        let (mut cluster, _) = ready(network, 3).await;
        let table = |cluster: &SimCluster| cluster.node(0).unwrap().membership().view().table.clone();
        let is_full = |cluster: &SimCluster| table(cluster).record(&cluster.id(1)).unwrap().full;
        cluster.fill(1);
        let store = cluster.store(1).clone();
        let key = table(&cluster).cluster().0;
        let saved = store.read_fact(RecordKind::Member, key).unwrap();
        assert!(
            (0..10_000).any(|_| store.put_fact(RecordKind::Member, key, &saved).is_err()),
            "the last segment is used up"
        );
        cluster.until("it is known to be full", seconds(300), is_full).await.unwrap();

        // Its next start knows nothing of that record.
        drop(store);
        cluster.kill(1).await;
        cluster.disk(1).resize(1 << 30);
        cluster.start(1).await.unwrap();
        cluster.until("it has room again", seconds(300), |cluster| !is_full(cluster)).await.unwrap();
        cluster.settled(seconds(300)).await.unwrap();
    });
}
