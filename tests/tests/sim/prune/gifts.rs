//! Gifts beside prunes, a recode and the calendar.

use std::collections::BTreeMap;
use std::sync::Arc;

use potluck_engine::local::home::Home;
use potluck_engine::session::gifts::{GiftCode, GiftError, ReceivedGift, Recipient, giving};
use potluck_engine::session::maintenance::{pruning, recoding};
use potluck_engine::session::{Environment, Progress, Session, Writer};
use potluck_engine::tasks::Unobserved;
use potluck_proto::stripe::Scheme;
use potluck_tests::cluster::{SimCluster, quick};
use potluck_tests::sim::{self, NetConfig};
use potluck_tests::vaults::{
    create, create_numbered, noise, open_on_another_device, prune, remove, store, wait_for_live_set,
};
use tokio::time::sleep;

use crate::{seconds, seed};

const NODES: usize = 4;

struct Friends {
    cluster: SimCluster,
    ann: Session,
    bob: Session,
}

fn photo() -> Vec<u8> {
    noise(1, 900_000)
}

fn among_friends(scenario: impl AsyncFnOnce(Friends)) {
    sim::run(seed(), NetConfig::perfect(), seconds(3600), |network| async move {
        let mut cluster = SimCluster::found(network, seed(), quick()).await.unwrap();
        cluster.grow(NODES, NODES).await.unwrap();
        cluster.settled(seconds(60)).await.unwrap();
        let ann = create(&mut cluster, Scheme::new(2, 1).unwrap()).await.unwrap();
        let bob = create_numbered(&mut cluster, Scheme::new(2, 1).unwrap(), 1).await.unwrap();
        cluster.give_share(bob.vault_id(), 1).await.unwrap();
        sleep(seconds(10)).await;
        ann.cluster().connect().await.unwrap();
        store(&ann, &BTreeMap::from([("trip/day/photo", photo()), ("diary", noise(2, 900_000))])).await;
        scenario(Friends { cluster, ann, bob }).await;
    });
}

impl Friends {
    async fn give(&self, writer: Writer) -> GiftCode {
        let reader = self.ann.reader(writer.base());
        let found = reader.lookup("trip").await.unwrap().unwrap();
        giving::give(writer, &reader, found, &Recipient::named(&self.ann, "zone-1").unwrap()).await.unwrap().code
    }

    /// Another session of the same device, so many days later.
    async fn reopen(&mut self, session: Session, days: u64) -> Session {
        let clock = self.cluster.clock();
        let usual = self.cluster.device(3000).unwrap().environment;
        let environment = Environment { clock: Arc::new(move || clock() + days * 86_400_000), ..usual };
        (0..NODES).for_each(|number| self.cluster.set_clock(number, days as i64 * 86_400_000));
        Session::open(&environment, session.folder().clone(), None).await.unwrap()
    }

    async fn receive(&mut self, code: &GiftCode, days: u64) -> Result<(), GiftError> {
        let session = self.reopen(self.bob.clone(), days).await;
        let target = self.cluster.new_folder().unwrap();
        let gift = ReceivedGift::open(&session, code).await?;
        let stats = gift.receive(&session, &Home::at(target.join("keys")), &target, &Unobserved).await.unwrap();
        assert_eq!((stats.files, stats.left_out), (1, 0));
        assert!(std::fs::read(target.join("trip/day/photo")).unwrap() == photo());
        Ok(())
    }

    fn live_bytes(&self) -> u64 {
        (0..NODES).map(|number| self.cluster.store(number).usage().live).sum()
    }
}

#[test]
fn a_gift_outlasts_a_recode_and_prunes_for_thirty_days_and_then_frees_its_room() {
    among_friends(async |mut friends| {
        let ann = friends.ann.clone();
        let code = friends.give(ann.writer().await.unwrap()).await;
        ann.scheme_choice().set("2+2".parse().ok()).unwrap();
        let mut writer = ann.writer().await.unwrap();
        let weak = ann.maintenance().find_weak(writer.base()).await.unwrap();
        assert!(recoding::recode(&mut writer, &weak, &Progress::default()).await.unwrap().chunks > 0);
        writer.commit().await.unwrap();
        remove(&ann, "trip/day/photo").await;
        remove(&ann, "diary").await;

        let later = friends.reopen(ann.clone(), 29).await;
        wait_for_live_set(&later, prune(&later).await, NODES).await;
        friends.receive(&code, 29).await.unwrap();
        assert!(matches!(friends.receive(&code, 31).await, Err(GiftError::Expired(_))));
        assert!(friends.live_bytes() > 1_000_000);
        let later = friends.reopen(ann, 31).await;
        wait_for_live_set(&later, prune(&later).await, NODES).await;
        assert!(friends.live_bytes() < 100_000);
    });
}

#[test]
fn a_gift_survives_a_prune_that_has_not_heard_of_it() {
    for is_prune_first in [true, false] {
        among_friends(async |mut friends| {
            let other = open_on_another_device(&mut friends.cluster, &friends.ann).await;
            let giving = friends.ann.writer().await.unwrap();
            remove(&other, "trip/day/photo").await;
            let pruning = other.writer().await.unwrap();
            let plan = other.maintenance().plan_prune(pruning.base(), 0.3).await.unwrap();
            assert!(plan.bytes_to_move > 0);
            let pruned = async {
                wait_for_live_set(
                    &other,
                    pruning::prune(pruning, &plan, &Progress::default()).await.unwrap().live_set,
                    NODES,
                )
                .await;
            };
            let code = if is_prune_first {
                pruned.await;
                friends.give(giving).await
            } else {
                let code = friends.give(giving).await;
                pruned.await;
                code
            };
            friends.receive(&code, 0).await.unwrap();
        });
    }
}
