//! The store under the gateways, beside prunes, other devices, outages and callers that hang up.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use potluck::session::Session;
use potluck::session::objects::{Notes, ObjectError, Objects, Uploaded};
use potluck_node::config::Settings;
use potluck_proto::human::Span;
use potluck_tests::cluster::{SimCluster, quick};
use potluck_tests::sim::{self, NetConfig, Network};
use potluck_tests::vaults::{self, another, compare, name, noise, prune, read, remove, store, swept, used};

use crate::{seconds, seed};

const NODES: usize = 8;
const TRASH: Duration = Duration::from_secs(300);
const LIMIT: Duration = Duration::from_secs(24 * 3600);

/// A cluster, a gateway's store, and another device of its vault.
async fn founded(network: Network) -> (SimCluster, Objects, Session) {
    let settings = Settings { trash_time: Some(Span(TRASH)), ..quick() };
    let (mut cluster, session) = vaults::founded(network, seed(), settings, NODES, NODES).await;
    let other = another(&mut cluster, &session).await;
    (cluster, Objects::new(session), other)
}

async fn upload(objects: &Objects, bytes: &[u8]) -> Result<Uploaded, ObjectError> {
    let mut file = objects.upload();
    for piece in bytes.chunks(100_003) {
        file.write(piece).await?;
    }
    file.finish().await
}

async fn put(objects: &Objects, key: &str, bytes: &[u8]) -> Result<(), ObjectError> {
    name(objects, key, upload(objects, bytes).await?).await
}

#[test]
fn a_prune_takes_neither_a_running_upload_nor_bytes_that_come_again() {
    sim::run(seed(), NetConfig::homes(), LIMIT, |network| async move {
        let (cluster, objects, other) = founded(network).await;
        let files = BTreeMap::from([("slow", noise(1, 4_000_000)), ("again", noise(2, 900_000))]);
        let slow = upload(&objects, &files["slow"]).await.unwrap();
        put(&objects, "flushes the first bytes of slow", b"").await.unwrap();
        put(&objects, "again", &files["again"]).await.unwrap();
        remove(&other, "again").await;
        swept(&other, prune(&other).await, NODES).await;
        put(&objects, "follows the prune", b"").await.unwrap();
        name(&objects, "slow", slow).await.unwrap();
        put(&objects, "again", &files["again"]).await.unwrap();
        let before = used(&cluster);
        let is_emptied =
            |cluster: &SimCluster| (0..NODES).all(|it| cluster.store(it).trashed_by(u64::MAX, None, 1).is_empty());
        cluster.until("the trash is empty", 6 * TRASH, is_emptied).await.unwrap();
        assert!(used(&cluster) < before);
        compare(&other, &files).await;
    });
}

#[test]
fn callers_share_commits_and_one_that_hangs_up_harms_no_other() {
    sim::run(seed(), NetConfig::homes(), LIMIT, |network| async move {
        let (cluster, objects, other) = founded(network).await;
        let (objects, bytes) = (&objects, |number: u64| noise(number, 200 * number as usize));
        let puts = (0..100).map(|number| async move {
            let patience = if number % 2 == 0 { LIMIT } else { Duration::from_millis(number * number / 5) };
            tokio::time::timeout(patience, put(objects, &number.to_string(), &bytes(number))).await.map(Result::unwrap)
        });
        let (ends, view) = (join_all(puts).await, vaults::newest(&other).await.unwrap());
        assert!(ends.iter().any(Result::is_err));
        for (number, end) in (0..).zip(ends) {
            let found = read(&view, &number.to_string()).await.unwrap();
            assert!(found == Some(bytes(number)) || (end.is_err() && found.is_none()), "{number}");
        }
        assert!(cluster.store(0).stripes(None, 100).len() < 15);
    });
}

#[test]
fn a_view_is_the_newest_or_none_and_a_refusal_rests_on_what_is_stored() {
    sim::run(seed(), NetConfig::homes(), LIMIT, |network| async move {
        let (mut cluster, objects, other) = founded(network).await;
        let bytes = noise(1, 3_500_000);
        put(&objects, "pushed", &bytes).await.unwrap();
        store(&other, &BTreeMap::from([("read", bytes)])).await;
        let view = objects.view().await.unwrap();
        let [pushed, read] = [view.get(b"pushed").await, view.get(b"read").await].map(|it| it.unwrap().unwrap());
        assert!(other.same_content(&pushed, &read));
        let mut noted = objects.noted(pushed, &Notes::from([("etag".into(), "1".into())]));
        assert_eq!(objects.notes(&noted).len(), 1);
        noted.size -= 1;
        assert!(objects.notes(&noted).is_empty(), "notes outlive their bytes");

        let mut first = objects.change().await.unwrap();
        first.remove("read".into()).unwrap();
        for number in 1..NODES {
            cluster.kill(number).await;
        }
        let second = async {
            let change = objects.change().await.unwrap();
            assert_eq!(change.get(b"read").await.unwrap(), None);
            change.end::<(), _>(Err(ObjectError::TooMuch("it is gone"))).await
        };
        let (second, first) = tokio::join!(biased; second, first.end::<_, ObjectError>(Ok(())));
        assert!(first.is_err() && matches!(second, Err(ObjectError::Session(_))), "{second:?}");
        assert!(objects.view().await.is_err());
        for number in 1..NODES {
            cluster.start(number).await.unwrap();
        }
        cluster.settled(seconds(300)).await.unwrap();
        let back = tokio::time::Instant::now();
        while let Err(why) = put(&objects, "later", b"").await {
            assert!(back.elapsed() < seconds(120), "{why}");
            tokio::time::sleep(seconds(5)).await;
        }
        assert!(objects.view().await.unwrap().get(b"read").await.unwrap().is_some());
    });
}
