//! A vault's metadata tolerates more failures than its data, and losing part of it costs as little as possible.

use super::*;
use crate::cluster::tests::fake::Fake;
use crate::session::maintenance::{losses, pruning, tree_repair};
use crate::session::write::writer;

/// Eight nodes, of which the vault's data needs four.
async fn eight() -> (World, Session, TempDir) {
    let world = World::with_vault(8, VaultSecret::from_bytes([7; 32]).signing());
    let (device, home) = Setup::device(&world, 8).await;
    device.scheme_choice().set(Some("4+4".parse().unwrap())).unwrap();
    (world, device, home)
}

/// The schemes of the stripes added since the last call.
fn coded(world: &World, known: &mut BTreeSet<StripeId>) -> Vec<String> {
    let mut new = std::collections::BTreeMap::new();
    for (_, fake) in world.nodes.values() {
        for ((stripe, _), (header, _)) in &fake.state().shards {
            if !known.contains(stripe) {
                new.insert(*stripe, header.scheme.to_string());
            }
        }
    }
    known.extend(new.keys());
    let mut schemes: Vec<String> = new.into_values().collect();
    schemes.sort();
    schemes
}

pub(crate) fn stripes(world: &World) -> BTreeSet<StripeId> {
    let held = |fake: &Fake| fake.state().shards.keys().map(|(stripe, _)| *stripe).collect::<Vec<_>>();
    world.nodes.values().flat_map(|(_, fake)| held(fake)).collect()
}

pub(crate) fn noise(seed: u8, len: usize) -> Vec<u8> {
    let mut bytes = vec![0; len];
    blake3::Hasher::new().update(&[seed]).finalize_xof().fill(&mut bytes);
    bytes
}

#[tokio::test]
async fn metadata_tolerates_more_failures_than_data() {
    let (world, device, _home) = eight().await;
    let mut known = BTreeSet::new();
    let mut put = async |name: &'static str, bytes: Vec<u8>| {
        let mut writer = writer::writer_with_timeout(&device, PATIENCE).await.unwrap();
        writer.put_file(name.into(), Meta::default(), Cursor::new(bytes), &Progress::default()).await.unwrap();
        let committed = writer.commit().await.unwrap();
        assert_eq!((committed.losses_survived, &committed.degraded), (4, &None));
        coded(&world, &mut known)
    };
    assert_eq!(put("in the tree", noise(0, 100)).await, ["2+6"]);
    assert_eq!(put("a little", noise(1, 5000)).await, ["2+6"], "it needs no stripe of its own");
    assert_eq!(put("more", noise(2, 300_000)).await, ["2+6", "4+4"]);
    assert_eq!(put("much", noise(3, 3 << 20)).await, ["2+6", "4+4"]);
    let state = device.state().await.unwrap();
    assert!(
        device.maintenance().find_weak(&state).await.unwrap().is_empty(),
        "the spine is not taken for what was stored long ago"
    );

    // With five of eight nodes gone, the data is lost but all names survive.
    for (_, fake) in world.nodes.values().take(5) {
        fake.state().shards.clear();
    }
    let (other, _home) = Setup::device(&world, 9).await;
    let state = other.state().await.unwrap();
    let reader = other.reader(&state);
    reader.ensure_tree_readable().await.unwrap();
    let read = async |name: &str| {
        let entry = reader.get(name.as_bytes()).await.unwrap().unwrap();
        reader.open(entry).read_at(0, 5 << 20).await
    };
    assert!(read("a little").await.unwrap() == noise(1, 5000));
    assert!(matches!(read("more").await.unwrap_err(), SessionError::Read(_)));
}

#[tokio::test]
async fn a_device_that_is_new_to_a_vault_codes_data_as_was_chosen_last() {
    let (world, device, _home) = eight().await;
    let put = async |device: &Session, name: &'static str| {
        let mut writer = writer::writer_with_timeout(device, PATIENCE).await.unwrap();
        writer.put_file(name.into(), Meta::default(), Cursor::new(name), &Progress::default()).await.unwrap();
        writer.commit().await.unwrap();
    };
    let adopted = async |key: u8| {
        let (other, home) = Setup::device(&world, key).await;
        let heads = other.history().read_heads().await.unwrap();
        let state = other.state().await.unwrap();
        other.scheme_choice().adopt_scheme(&heads.heads, &state).await.unwrap();
        (other.scheme_choice().chosen().map(|scheme| scheme.to_string()), other, home)
    };
    put(&device, "a").await;
    let (chosen, other, _home) = adopted(9).await;
    assert_eq!(chosen.as_deref(), Some("4+4"));
    // An unchanged choice is not written again.
    put(&other, "b").await;
    device.scheme_choice().set(None).unwrap();
    put(&device, "c").await;
    let (chosen, other, _home) = adopted(10).await;
    assert_eq!(chosen, None, "the cluster's size decides");
    // Set the profile as an older program would after one of our commits.
    let taken = other.inner.profile();
    other
        .change_settings(|profile| VaultSettings {
            scheme: "1+3".parse().ok(),
            recorded_scheme_choice: None,
            ..profile
        })
        .unwrap();
    put(&other, "d").await;
    assert_eq!(other.inner.profile(), taken);
}

/// Two snapshots and the current files share all but one leaf, and the shared nodes are lost.
async fn broken(setup: &Setup, folder: &str) -> (Session, TempDir) {
    let progress = Progress::default();
    let mut draft = SnapshotDraft::default();
    let mut writer = writer::writer_with_timeout(&setup.device, PATIENCE).await.unwrap();
    let name = |number: u32| Bytes::from(format!("{folder}{number:03}"));
    for number in 0..300 {
        let source = writer.prepare(Cursor::new(vec![7; 100]));
        let (entry, _) = writer.upload_prepared(source, None, &progress).await.unwrap();
        writer.set_in_draft(&mut draft, name(number), Some(entry)).await.unwrap();
        writer.put_file(name(number), Meta::default(), Cursor::new(vec![7; 100]), &progress).await.unwrap();
    }
    let about = |host: &str, time_ms| Snapshot { host: host.into(), time_ms, complete: true, ..Snapshot::default() };
    writer.save_snapshot(&mut draft, about("first", 1), None).await.unwrap();
    writer.commit().await.unwrap();
    let lost = stripes(&setup.world);
    // New nodes from the root to this file, in another stripe. The list of snapshots is new, too.
    let mut writer = writer::writer_with_timeout(&setup.device, PATIENCE).await.unwrap();
    let first = setup.device.snapshots(writer.base()).await.unwrap().remove(0);
    let mut draft = SnapshotDraft::based_on(Some(&first.snapshot));
    let source = writer.prepare(Cursor::new("new"));
    let (entry, _) = writer.upload_prepared(source, None, &progress).await.unwrap();
    writer.set_in_draft(&mut draft, name(150), Some(entry)).await.unwrap();
    writer.put_file(name(150), Meta::default(), Cursor::new("new"), &progress).await.unwrap();
    writer.save_snapshot(&mut draft, about("second", 2), None).await.unwrap();
    writer.commit().await.unwrap();
    // This fills the first device's catalog.
    setup.device.liveness().survey_state(&setup.device.state().await.unwrap()).await;
    for (_, fake) in setup.world.nodes.values() {
        fake.state().shards.retain(|(stripe, _), _| !lost.contains(stripe));
    }
    // A new device has nothing cached.
    Setup::device(&setup.world, 9).await
}

/// Returns a vault that has lost a folder's files except those near `150`, and a guard that keeps its nodes running.
pub(crate) async fn with_lost_leaves(folder: &'static str) -> (Session, impl Sized) {
    let setup = Setup::new().await;
    let (device, home) = broken(&setup, folder).await;
    (device, (setup, home))
}

#[tokio::test]
async fn a_lost_list_of_snapshots_keeps_no_new_device_from_the_vault() {
    let setup = Setup::new().await;
    setup.put("a").await;
    let lost = stripes(&setup.world);
    setup.put("b").await;
    for (_, fake) in setup.world.nodes.values() {
        fake.state().shards.retain(|(stripe, _), _| !lost.contains(stripe));
    }
    let (device, _home) = Setup::device(&setup.world, 9).await;
    let heads = device.history().read_heads().await.unwrap();
    let state = device.state().await.unwrap();
    device.snapshots(&state).await.unwrap_err();
    device.scheme_choice().adopt_scheme(&heads.heads, &state).await.unwrap();
    let mut writer = writer::writer_with_timeout(&device, PATIENCE).await.unwrap();
    writer.load_chunk_index(true).await.unwrap();
    writer.put_file("c".into(), Meta::default(), Cursor::new("c"), &Progress::default()).await.unwrap();
    assert_eq!(writer.commit().await.unwrap().files, 3);
}

#[tokio::test]
async fn a_lost_subtree_blocks_only_prune_and_only_until_dropped() {
    let setup = Setup::new().await;
    let (device, _home) = broken(&setup, "").await;
    let state = device.state().await.unwrap();
    let reader = device.reader(&state);
    let mut scan = reader.scan(Bytes::new());
    let mut found = 0;
    let mut lacking = 0;
    loop {
        match scan.next().await {
            Ok(Some(_)) => found += 1,
            Ok(None) => break,
            Err(error) => {
                assert!(matches!(error, SessionError::Read(_)), "{error}");
                lacking += scan.skip().unwrap().entries;
            }
        }
    }
    assert!(found > 0 && lacking > 0 && found + lacking == 300, "{found} {lacking}");

    // The first snapshot is lost entirely. The other trees keep only their new nodes.
    let checked = device.maintenance().check(&state, None, &Progress::default()).await.unwrap();
    let kept = device.snapshots(&state).await.unwrap();
    let expected = |host: &str, entries| {
        let kept = kept.iter().find(|kept| kept.snapshot.host == host).unwrap();
        (TreeLabel::Snapshot(kept.id.clone().into()), entries)
    };
    let lost =
        |losses: &VaultLosses| losses.all.iter().map(|loss| (loss.tree.clone(), loss.entries)).collect::<Vec<_>>();
    let all = [(TreeLabel::Files, lacking), expected("first", 300), expected("second", lacking)];
    assert_eq!(lost(&checked.losses), all);
    assert!(checked.unreadable_parts.iter().all(UnreadableItem::is_lost_metadata));

    // A prune refuses to run while parts are unreadable.
    let plan = device.maintenance().plan_prune(&state, 1.0).await.unwrap();
    assert_eq!((lost(&plan.losses), plan.losses.unavailable_nodes, plan.losses.is_transient), (all.to_vec(), 0, false));
    let writer = writer::writer_with_timeout(&device, PATIENCE).await.unwrap();
    assert!(matches!(pruning::prune(writer, &plan, &Progress::default()).await.unwrap_err(), SessionError::Read(_)));
    let mut writer = writer::writer_with_timeout(&device, PATIENCE).await.unwrap();
    losses::drop_lost_parts(&mut writer, &plan.losses).await.unwrap();
    pruning::prune(writer, &plan, &Progress::default()).await.unwrap();
    assert_eq!(
        device.history().read_heads().await.unwrap().heads[0].vector.get(potluck_proto::head::ABANDONED_DATA_SLOT),
        1
    );
    let state = device.state().await.unwrap();
    let checked = device.maintenance().check(&state, Some(StripeSample::all()), &Progress::default()).await.unwrap();
    assert!(checked.unreadable_parts.is_empty() && checked.complete_stripes == checked.stripes, "{checked:?}");
    assert_eq!(state.file_count, found);
    let kept = device.snapshots(&state).await.unwrap();
    let left =
        kept.iter().map(|kept| (kept.snapshot.files.as_ref().map_or(0, |root| root.count), kept.snapshot.left_out));
    assert_eq!(left.collect::<Vec<_>>(), [(0, 300), (found, lacking)]);
}

#[tokio::test]
async fn lost_parts_of_trees_are_stored_again_from_a_catalog_that_has_them() {
    let setup = Setup::new().await;
    let (newcomer, _home) = broken(&setup, "").await;
    let progress = Progress::default();
    for (device, damaged) in [(&newcomer, 3), (&setup.device, 0)] {
        let mut writer = writer::writer_with_timeout(device, PATIENCE).await.unwrap();
        assert!(device.maintenance().plan_prune(writer.base(), 1.0).await.unwrap().lacks_data);
        assert_eq!(tree_repair::repair(&mut writer, &progress).await.unwrap().damaged.len(), damaged);
    }
    let state = newcomer.state().await.unwrap();
    let checked = newcomer.maintenance().check(&state, Some(StripeSample::all()), &progress).await.unwrap();
    assert!(
        checked.unreadable_parts.is_empty() && checked.degraded.is_empty() && state.file_count == 300,
        "{checked:?}"
    );
}

#[tokio::test]
async fn differences_go_on_behind_a_lost_part_and_call_nothing_in_it_new_or_gone() {
    let setup = Setup::new().await;
    let (device, _home) = broken(&setup, "").await;
    // The same 300 names with other contents, all of which can be read.
    let mut draft = SnapshotDraft::default();
    let mut writer = writer::writer_with_timeout(&device, PATIENCE).await.unwrap();
    for number in 0..300 {
        let entry = Entry::symlink("other");
        writer.set_in_draft(&mut draft, format!("{number:03}").into(), Some(entry)).await.unwrap();
    }
    writer.save_snapshot(&mut draft, Snapshot { time_ms: 3, ..Snapshot::default() }, None).await.unwrap();
    writer.commit().await.unwrap();
    let state = device.state().await.unwrap();
    let kept = device.snapshots(&state).await.unwrap();
    let [lost, partly, whole] = [0, 1, 2].map(|number| device.reader(&state.at(&kept[number].snapshot)));
    for (left, right, any) in [(&partly, &whole, true), (&whole, &partly, true), (&whole, &lost, false)] {
        let mut differences = left.differences(right);
        let mut told = 0;
        let mut skipped = 0;
        while let Some(next) = differences.next().await.transpose() {
            match next {
                Ok(difference) => {
                    assert!(difference.left.is_some() && difference.right.is_some(), "{difference:?}");
                    told += 1;
                }
                Err(_) => skipped += differences.skip().unwrap().entries,
            }
        }
        assert_eq!((told > 0, skipped > 0, told + skipped), (any, true, 300));
    }
}

#[tokio::test]
async fn offline_nodes_may_hold_lost_data() {
    let setup = Setup::new().await;
    let (device, _home) = broken(&setup, "").await;
    setup.world.kill(setup.nodes[2]);
    device.inner.cluster.refresh().await.unwrap();
    let state = device.state().await.unwrap();
    let losses = device.maintenance().plan_prune(&state, 1.0).await.unwrap().losses;
    assert_eq!((losses.all.len(), losses.unavailable_nodes), (3, 1));
}

#[tokio::test]
async fn a_commit_that_is_lost_keeps_nobody_from_reading_what_others_wrote() {
    let setup = Setup::new().await;
    setup.put("a").await;
    let (other, _home) = Setup::device(&setup.world, 9).await;
    let mut writer = writer::writer_with_timeout(&other, PATIENCE).await.unwrap();
    writer.put_file("theirs".into(), Meta::default(), Cursor::new("x"), &Progress::default()).await.unwrap();
    setup.put("ours").await;
    let kept = stripes(&setup.world);
    // This writer has not seen our commit.
    writer.heads_read_at = Some(Instant::now());
    writer.commit().await.unwrap();
    for (_, fake) in setup.world.nodes.values() {
        fake.state().shards.retain(|(stripe, _), _| kept.contains(stripe));
    }
    let (third, _home) = Setup::device(&setup.world, 10).await;
    let state = third.state().await.unwrap();
    assert_eq!((state.head_count, state.file_count), (2, 2));
    assert!(matches!(state.freshness, Freshness::PossiblyStale(_)), "{:?}", state.freshness);
    assert!(writer::writer_with_timeout(&third, PATIENCE).await.is_err(), "nobody writes as if it had never been");
}

#[tokio::test]
async fn states_that_a_loss_keeps_from_being_merged_keep_all_that_can_be_read() {
    let setup = Setup::new().await;
    setup.put("old").await;
    let lost = stripes(&setup.world);
    let before = setup.replica(0);
    // One side keeps the old tree of files, and the other has a new one.
    let mut writer = setup.device.writer().await.unwrap();
    writer.save_snapshot(&mut SnapshotDraft::default(), Snapshot::default(), None).await.unwrap();
    writer.commit().await.unwrap();
    setup.device.cluster().finish_background_calls().await;
    let first = setup.replica(0);
    (0..3).for_each(|index| setup.set_replica(index, before.clone()));
    let (other, _home) = Setup::device(&setup.world, 9).await;
    let mut writer = other.writer().await.unwrap();
    writer.put_file("new".into(), Meta::default(), Cursor::new("new"), &Progress::default()).await.unwrap();
    writer.commit().await.unwrap();
    other.cluster().finish_background_calls().await;
    setup.set_replica(0, first);
    setup.replicas_meet();
    assert!(other.history().lost_state().await.unwrap().is_none());
    for (_, fake) in setup.world.nodes.values() {
        fake.state().shards.retain(|(stripe, _), _| !lost.contains(stripe));
    }

    let (device, _home) = Setup::device(&setup.world, 10).await;
    assert!(device.state().await.unwrap().lacks_commits() && device.writer().await.is_err());
    let lost = device.history().lost_state().await.unwrap().expect("there is a way on");
    assert!(lost.only_blocks_merge());
    let writer = writer::writer_abandoning(&device, &lost).await.unwrap();
    let plan = device.maintenance().plan_prune(writer.base(), 1.0).await.unwrap();
    pruning::prune(writer, &plan, &Progress::default()).await.unwrap();
    let state = device.state().await.unwrap();
    assert_eq!((state.lacks_commits(), state.file_count, device.snapshots(&state).await.unwrap().len()), (false, 2, 1));
}
