//! A guest's snapshots: what was acknowledged stays, what was forgotten stays away, and each night costs the same.

use potluck_proto::id::ChunkId;
use potluck_proto::stripe::SignedHeader;

use super::*;
use crate::session::maintenance::losses::drop_lost_parts;
use crate::session::maintenance::pruning;
use crate::vault::commit::{COMMIT_VERSION, RootPointer};
use crate::vault::entry::{Entry, EntryKind};
use crate::vault::pointer::{EncodingTarget, StripeRef, Unsealed};
use crate::vault::{NodeStore, StoredObject, VaultError};

const DAY: u64 = 86_400_000;

/// A vault with a file, and a new session of its guest for each night, so that nothing is cached.
struct Nights(Setup);

/// The shards that were taken from each node.
type Taken = Vec<Vec<((StripeId, usize), (SignedHeader, Bytes))>>;

impl Nights {
    async fn new() -> Self {
        let setup = Setup::new().await;
        setup.put("file").await;
        Self(setup)
    }

    async fn guest(&self) -> (Session, TempDir) {
        Setup::device_with(&self.0.world, 10, Rights::READ.union(Rights::WRITE)).await
    }

    /// A device of the owner whose clock is later than all nights.
    async fn owner(&self) -> (Session, TempDir) {
        Setup::device(&self.0.world, 11).await
    }

    /// Backs up, and returns the stripes of that night.
    async fn night(&self, number: u64) -> BTreeSet<StripeId> {
        let before = losses::stripes(&self.0.world);
        let (guest, _home) = self.guest().await;
        finish(guest.writer().await.unwrap(), number).await;
        &losses::stripes(&self.0.world) - &before
    }

    fn take(&self, stripes: &BTreeSet<StripeId>) -> Taken {
        let nodes = self.0.world.nodes.values();
        nodes.map(|(_, fake)| fake.state().shards.extract_if(.., |key, _| stripes.contains(&key.0)).collect()).collect()
    }

    fn give_back(&self, taken: Taken) {
        self.0.world.nodes.values().zip(taken).for_each(|((_, fake), shards)| fake.state().shards.extend(shards));
    }

    /// The nights that a new device lists, oldest first, and whether it is certain of them.
    async fn listed(&self) -> (Vec<u64>, bool) {
        let (owner, _home) = self.owner().await;
        let state = owner.state().await.unwrap();
        (owner.snapshots(&state).await.unwrap().iter().map(number).collect(), state.freshness == Freshness::Current)
    }

    async fn forget(&self, numbers: &[u64]) {
        let (owner, _home) = self.owner().await;
        let mut writer = owner.writer().await.unwrap();
        let kept = owner.snapshots(writer.base()).await.unwrap();
        writer
            .forget_snapshots(kept.into_iter().filter(|kept| numbers.contains(&number(kept))).map(|kept| kept.key))
            .await
            .unwrap();
        commit(writer).await;
    }

    /// Prunes, and gives up what is lost if `accept` is set.
    async fn prune(&self, accept: bool) -> Result<(), SessionError> {
        let (owner, _home) = self.owner().await;
        let mut writer = owner.writer().await?;
        let plan = owner.maintenance().plan_prune(pruning::commit_pending_merge(&mut writer).await?, 1.0).await?;
        if accept {
            drop_lost_parts(&mut writer, &plan.losses).await?;
        }
        pruning::prune(writer, &plan, &Progress::default()).await?;
        owner.inner.cluster.finish_background_calls().await;
        Ok(())
    }

    /// Replaces the guest's head with one that has this root.
    async fn head_with(&self, root: Vec<u8>) {
        let (guest, _home) = self.guest().await;
        let own =
            guest.history().read_heads().await.unwrap().heads.into_iter().find(|head| head.is_from_guest()).unwrap();
        let mut vector = own.vector.clone();
        let number = guest.inner.cert.guest_number().unwrap();
        vector.set(number, own.vector.get(number) + 1);
        let head = Head { vector, root, ..(*own).clone() };
        guest.inner.cluster.heads().write_head(&head.sign(&guest.inner.secrets.device)).await.unwrap();
        guest.inner.cluster.finish_background_calls().await;
    }
}

/// Night 0 follows the first commit of the vault.
fn about(number: u64) -> Snapshot {
    Snapshot { time_ms: (241 + number) * DAY, host: "night".into(), complete: true, ..Snapshot::default() }
}

fn number(kept: &ListedSnapshot) -> u64 {
    kept.snapshot.time_ms / DAY - 241
}

async fn commit(writer: Writer) -> CommitResult {
    let session = writer.session.clone();
    let committed = writer.commit().await.unwrap();
    session.inner.cluster.finish_background_calls().await;
    committed
}

async fn finish(mut writer: Writer, number: u64) -> CommitResult {
    let mut draft = SnapshotDraft::default();
    writer
        .set_in_draft(&mut draft, "doc".into(), Some(Entry::inline(EntryKind::File, number.to_string())))
        .await
        .unwrap();
    writer.save_snapshot(&mut draft, about(number), None).await.unwrap();
    commit(writer).await
}

#[tokio::test]
async fn what_is_forgotten_during_a_backup_stays_forgotten() {
    // A guest that does not look again repeats all its snapshots, as version 0.2.0 always does.
    for looks_again in [true, false] {
        let nights = Nights::new().await;
        for number in 1..=4 {
            nights.night(number).await;
        }
        let (guest, _home) = nights.guest().await;
        let mut writer = guest.writer().await.unwrap();
        nights.forget(&[1, 2]).await;
        writer.heads_read_at = (!looks_again).then(Instant::now);
        finish(writer, 5).await;
        assert_eq!(nights.listed().await, (vec![3, 4, 5], true));
        nights.night(6).await;
        nights.forget(&[3]).await;
        assert_eq!(nights.listed().await, (vec![4, 5, 6], true));
    }
}

#[tokio::test]
async fn a_backup_does_not_need_what_was_pruned_while_it_ran() {
    let nights = Nights::new().await;
    let first = nights.night(1).await;
    nights.night(2).await;
    let (guest, _home) = nights.guest().await;
    let mut writer = guest.writer().await.unwrap();
    nights.forget(&[1]).await;
    nights.prune(false).await.unwrap();
    nights.take(&first);
    writer.heads_read_at = None;
    finish(writer, 3).await;
    assert_eq!(nights.listed().await, (vec![2, 3], true));
}

#[tokio::test]
async fn a_snapshot_that_is_changed_during_a_backup_is_not_doubled() {
    let nights = Nights::new().await;
    nights.night(1).await;
    let (guest, _home) = nights.guest().await;
    let (owner, _own) = nights.owner().await;
    let mut backup = guest.writer().await.unwrap();
    let mut writer = owner.writer().await.unwrap();
    let kept = owner.snapshots(writer.base()).await.unwrap().remove(0);
    writer.replace_snapshot(&kept, Snapshot { tags: vec!["good".into()], ..kept.snapshot.clone() }).await.unwrap();
    commit(writer).await;
    backup.heads_read_at = Some(Instant::now());
    finish(backup, 2).await;
    assert_eq!(nights.listed().await, (vec![1, 2], true));
}

#[tokio::test]
async fn what_one_owner_forgets_does_not_return_with_another_that_adopts_it() {
    for looks_again in [true, false] {
        let nights = Nights::new().await;
        nights.night(1).await;
        nights.night(2).await;
        let mut writer = nights.0.device.writer().await.unwrap();
        let first = nights.0.device.snapshots(writer.base()).await.unwrap().remove(0);
        nights.forget(&[1]).await;
        writer.heads_read_at = (!looks_again).then(Instant::now);
        commit(writer).await;
        assert_eq!(nights.listed().await, (vec![2], true));

        let mut writer = nights.0.device.writer().await.unwrap();
        pruning::restore_forgotten(&mut writer, &first).await.unwrap();
        commit(writer).await;
        assert_eq!(nights.listed().await, (vec![1, 2], true));
    }
}

/// More nights follow than replicas keep former heads.
#[tokio::test]
#[ignore = "slow"]
async fn a_guest_that_cannot_read_its_last_commit_keeps_it() {
    let nights = Nights::new().await;
    nights.night(1).await;
    nights.night(2).await;
    let away = nights.take(&nights.night(3).await);
    for number in 4..=22 {
        nights.night(number).await;
    }
    assert!(!nights.listed().await.1);
    nights.give_back(away);
    for index in 0..3 {
        // The replicas drop their former heads.
        let mut bare = Replica::default();
        let replica = nights.0.replica(index);
        bare.switch_list(replica.list(), None);
        bare.learn(replica.heads().iter().cloned()).unwrap();
        bare.settle(replica.list(), false);
        nights.0.set_replica(index, bare);
    }
    assert_eq!(nights.listed().await, ((1..=22).collect(), true));
    nights.night(23).await;
    nights.prune(false).await.unwrap();
    assert_eq!(nights.listed().await, ((1..=23).collect(), true));
}

#[tokio::test]
async fn later_commits_neither_replace_nor_crowd_out_a_snapshot() {
    let nights = Nights::new().await;
    nights.night(1).await;
    let (guest, _home) = nights.guest().await;
    let mut writer = guest.writer().await.unwrap();
    let first = guest.snapshots(writer.base()).await.unwrap().remove(0);
    let link = |number| {
        (format!("earlier/{:016x}-{number}", 1).into(), Some(Entry::inline(EntryKind::File, format!("{number}"))))
    };
    let emptied = (first.key.clone(), Some(about(1).entry()));
    writer.change_snapshots((0..1100).map(link).chain([emptied]).collect()).await.unwrap();
    commit(writer).await;
    assert!(matches!(nights.prune(false).await, Err(SessionError::UnmergedCommit(_))));
    nights.prune(true).await.unwrap();
    let (owner, _own) = nights.owner().await;
    let kept = owner.snapshots(&owner.state().await.unwrap()).await.unwrap();
    assert_eq!(kept.iter().map(|kept| &kept.id).collect::<Vec<_>>(), [&first.id]);
}

#[tokio::test]
async fn snapshots_that_are_adopted_late_keep_their_times() {
    let nights = Nights::new().await;
    let away = nights.take(&nights.night(1).await);
    nights.night(2).await;
    nights.forget(&[]).await;
    nights.give_back(away);
    nights.forget(&[]).await;
    let (owner, _home) = nights.owner().await;
    let kept = owner.snapshots(&owner.state().await.unwrap()).await.unwrap();
    let made: Vec<u64> = kept.iter().map(|kept| kept.snapshot.made_ms(owner.now_ms())).collect();
    assert_eq!(made, [about(1).time_ms, about(2).time_ms]);
}

#[tokio::test]
async fn a_lost_commit_of_a_guest_is_a_loss_until_it_is_accepted() {
    let nights = Nights::new().await;
    nights.take(&nights.night(1).await);
    for number in 2..=4 {
        nights.night(number).await;
    }
    assert_eq!(nights.listed().await, (vec![2, 3, 4], false));
    nights.forget(&[2, 3]).await;
    assert_eq!(nights.listed().await, (vec![4], false));

    let (owner, _home) = nights.owner().await;
    let state = owner.state().await.unwrap();
    let losses = owner.maintenance().check(&state, None, &Progress::default()).await.unwrap().losses;
    assert!(
        matches!(losses.all[..], [TreeLoss { tree: TreeLabel::Snapshots, .. }]) && losses.appear_permanent(),
        "{losses:?}"
    );
    owner.maintenance().forgotten(&state).await.unwrap();
    assert!(matches!(nights.prune(false).await, Err(SessionError::UnmergedCommit(_))));

    // A backup that runs meanwhile still names the lost commit.
    let (guest, _home) = nights.guest().await;
    let mut backup = guest.writer().await.unwrap();
    let mut writer = owner.writer().await.unwrap();
    drop_lost_parts(&mut writer, &losses).await.unwrap();
    commit(writer).await;
    backup.heads_read_at = Some(Instant::now());
    finish(backup, 5).await;
    assert_eq!(nights.listed().await, (vec![4, 5], true));
    nights.prune(false).await.unwrap();
}

#[tokio::test]
async fn a_lost_list_of_the_owner_costs_no_snapshot_that_it_never_had() {
    let nights = Nights::new().await;
    nights.night(1).await;
    let before = losses::stripes(&nights.0.world);
    nights.forget(&[]).await;
    let list = &losses::stripes(&nights.0.world) - &before;
    nights.0.put("later").await;
    nights.take(&list);
    nights.night(2).await;
    nights.prune(true).await.unwrap();
    assert_eq!(nights.listed().await, (vec![2], true));
}

#[tokio::test]
async fn a_night_does_not_store_the_earlier_ones_again() {
    let nights = Nights::new().await;
    let (guest, _home) = nights.guest().await;
    let mut writer = guest.writer().await.unwrap();
    let earlier = (0..2000).map(|number| Snapshot { time_ms: number, ..about(0) });
    let earlier = earlier.map(|snapshot| (guest.snapshot_list().snapshot_key(&snapshot, None), Some(snapshot.entry())));
    writer.change_snapshots(earlier.collect()).await.unwrap();
    let all = commit(writer).await.bytes_stored;
    let one = finish(guest.writer().await.unwrap(), 1).await.bytes_stored;
    assert!(one < all / 8, "one night takes {one} bytes, and 2,000 take {all}");
}

#[tokio::test]
async fn a_guest_stops_before_it_lists_more_than_older_programs_adopt() {
    let nights = Nights::new().await;
    let (guest, _home) = nights.guest().await;
    let mut writer = guest.writer().await.unwrap();
    let key = |number| Bytes::from(format!("{number:05}"));
    writer.change_snapshots((0..10_000).map(|number| (key(number), Some(Entry::dir()))).collect()).await.unwrap();
    commit(writer).await;
    assert!(matches!(guest.writer().await.err(), Some(SessionError::TooManySnapshots)));
    nights.forget(&[]).await;
    nights.night(1).await;
}

#[tokio::test]
async fn a_night_after_a_prune_does_not_read_the_earlier_ones() {
    let nights = Nights::new().await;
    nights.prune(false).await.unwrap();
    let first = nights.night(1).await;
    nights.night(2).await;
    nights.take(&first);
    nights.night(3).await;
}

/// A commit that begins with the next format version.
struct NewerCommit;

impl StoredObject for NewerCommit {
    fn id(&self, _: &VaultKeys) -> ChunkId {
        ChunkId([1; 32])
    }

    fn encode(&self, _: &dyn EncodingTarget) -> Result<Vec<u8>, Unsealed> {
        Ok((COMMIT_VERSION + 1).to_le_bytes().to_vec())
    }

    fn read_back(&self, _: &[u8], _: StripeRef) -> Result<(), VaultError> {
        Ok(())
    }
}

#[tokio::test]
async fn a_head_of_a_newer_format_stops_a_prune() {
    for is_root_newer in [false, true] {
        let nights = Nights::new().await;
        nights.night(1).await;
        let (guest, _home) = nights.guest().await;
        let mut writer = guest.writer().await.unwrap();
        let (id, pending) = writer.upload.store(&NewerCommit).await.unwrap();
        writer.upload.flush(&Progress::default()).await.unwrap();
        let pointer = writer.upload.resolve(&pending).unwrap();
        let mut root = RootPointer { id, pointer }.encrypt(&guest.inner.keys).unwrap();
        root[0] += u8::from(is_root_newer);
        drop(writer);
        nights.head_with(root).await;

        let error = nights.prune(true).await.unwrap_err().to_string();
        assert!(error.contains("a newer Potluck is needed"), "{error}");
        nights.0.put("the owner still writes").await;
        assert_eq!(nights.listed().await, (vec![1], false));
        let error = guest.writer().await.err().expect("an older program overwrites the head").to_string();
        assert!(error.contains("a newer Potluck is needed"), "{error}");
    }
}

#[tokio::test]
async fn every_writer_follows_the_scheme_that_the_vault_records() {
    let nights = Nights::new().await;
    let (guest, _home) = nights.guest().await;
    let (other, _own) = nights.owner().await;
    let used = async |device: &Session| device.writer().await.unwrap().upload.scheme().to_string();
    let choose = async |scheme: Option<&str>| {
        nights.0.device.scheme_choice().set(scheme.map(|scheme| scheme.parse().unwrap())).unwrap();
        nights.0.device.writer().await.unwrap().force_commit().await.unwrap();
    };
    let by_size = used(&guest).await;
    choose(Some("2+1")).await;
    assert_eq!([used(&guest).await, used(&other).await], ["2+1"; 2]);
    // A guest's own choice lasts until the owner's next one.
    guest.scheme_choice().set("1+0".parse().ok()).unwrap();
    assert_eq!([used(&guest).await, used(&guest).await], ["1+0"; 2]);
    choose(None).await;
    assert_eq!([used(&guest).await, used(&other).await], [by_size.as_str(); 2]);
}
