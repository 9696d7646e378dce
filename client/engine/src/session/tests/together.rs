//! Concurrent devices: in-memory merges, and two machines that share a guest's key.

use super::*;
use crate::session::write::writer;

/// The tree has several nodes, so the merge creates new nodes that point to other new ones.
async fn two_wrote_at_once(setup: &Setup) -> (Session, TempDir) {
    let progress = Progress::default();
    let mut writer = writer::writer_with_timeout(&setup.device, PATIENCE).await.unwrap();
    for number in 0..300 {
        writer.put_file(format!("{number:03}").into(), Meta::default(), Cursor::new("old"), &progress).await.unwrap();
    }
    writer.commit().await.unwrap();
    let (other, home) = Setup::device(&setup.world, 9).await;
    let ours = writer::writer_with_timeout(&setup.device, PATIENCE).await.unwrap();
    let mut writers = [ours, writer::writer_with_timeout(&other, PATIENCE).await.unwrap()];
    for (writer, name) in writers.iter_mut().zip(["050", "250"]) {
        writer.put_file(name.into(), Meta::default(), Cursor::new(vec![7; 400]), &progress).await.unwrap();
    }
    for mut writer in writers {
        // Neither has heard of the other.
        writer.heads_read_at = Some(Instant::now());
        writer.commit().await.unwrap();
    }
    (other, home)
}

#[tokio::test]
async fn what_is_merged_in_memory_names_no_stripe_that_never_was() {
    let setup = Setup::new().await;
    let (_other, _home) = two_wrote_at_once(&setup).await;
    let state = setup.device.state().await.unwrap();
    assert_eq!((state.head_count, state.file_count), (2, 300));
    assert!(!state.merged_tree_nodes.is_empty());
    let checked =
        setup.device.maintenance().check(&state, Some(StripeSample::all()), &Progress::default()).await.unwrap();
    assert!(
        checked.degraded.is_empty()
            && checked.unreadable_parts.is_empty()
            && checked.complete_stripes == checked.stripes,
        "{checked:?}"
    );
    assert!(setup.device.maintenance().find_weak(&state).await.unwrap().is_empty());
    assert_eq!(setup.device.maintenance().plan_prune(&state, 1.0).await.unwrap().stripe_count, checked.stripes);
}

/// Replicas hold only one of two guest heads with equal vectors. Here no owner's device commits before they drop the
/// former heads.
#[tokio::test]
#[ignore = "slow"]
async fn two_machines_with_one_guests_key_lose_no_snapshot() {
    let setup = Setup::new().await;
    setup.put("file").await;
    let rights = Rights::READ.union(Rights::WRITE);
    let (first, _home) = Setup::device_with(&setup.world, 9, rights).await;
    let (second, _copy) = Setup::device_with(&setup.world, 9, rights).await;
    let mut expected = BTreeSet::new();
    let mut noticed = 0;
    for night in 0..24 {
        let mut writers = Vec::new();
        for (device, name) in [(&first, "first"), (&second, "second")] {
            let host = format!("{name} {night}");
            let snapshot = Snapshot { host: host.clone(), complete: true, ..Snapshot::default() };
            let mut writer = writer::writer_with_timeout(device, PATIENCE).await.unwrap();
            let change = (device.snapshot_list().snapshot_key(&snapshot, None), Some(snapshot.entry()));
            writer.change_snapshots(vec![change]).await.unwrap();
            writers.push(writer);
            expected.insert(host);
        }
        for mut writer in writers {
            writer.heads_read_at = Some(Instant::now());
            noticed += usize::from(writer.commit().await.unwrap().key_used_elsewhere);
            first.inner.cluster.finish_background_calls().await;
            second.inner.cluster.finish_background_calls().await;
        }
    }
    assert!(noticed > 0, "of 24 pairs of heads, in some the later one has the greater id");
    let kept = setup.device.snapshots(&setup.device.state().await.unwrap()).await.unwrap();
    assert_eq!(kept.into_iter().map(|kept| kept.snapshot.host).collect::<BTreeSet<_>>(), expected);
}

/// Each round leaves heads that have all merged the heads of the round before.
#[tokio::test]
#[ignore = "slow"]
async fn devices_that_always_commit_at_once_revive_nothing_and_do_not_conflict_with_themselves() {
    for count in [2, 3] {
        let setup = Setup::new().await;
        let mut devices = Vec::new();
        let progress = Progress::default();
        for key in 0..count {
            devices.push(Setup::device(&setup.world, 9 + key).await);
            // The devices share a seed, and would draw the same number if they began at once.
            devices[usize::from(key)].0.writer().await.unwrap().force_commit().await.unwrap();
        }
        for round in 1..10 {
            let mut writers = Vec::new();
            let mut expected = Vec::new();
            for (number, (device, _)) in devices.iter().enumerate() {
                let mut writer = device.writer().await.unwrap();
                writer.remove_entry(format!("{number}/{}", round - 1).into()).await.unwrap();
                for name in [format!("{number}/{round}"), format!("{number}/log")] {
                    let meta = Meta { mode: 0, mtime_ns: round };
                    let text = round.to_string();
                    writer.put_file(name.clone().into(), meta, Cursor::new(text.clone()), &progress).await.unwrap();
                    expected.push((name.into(), Content::Inline(text.into())));
                }
                writers.push(writer);
            }
            for mut writer in writers {
                writer.heads_read_at = Some(Instant::now());
                writer.commit().await.unwrap();
            }
            let state = setup.device.state().await.unwrap();
            let reader = setup.device.reader(&state);
            let mut found = Vec::new();
            let mut scan = reader.scan(Bytes::new());
            while let Some((key, entry)) = scan.next().await.unwrap() {
                found.push((key, entry.content));
            }
            assert_eq!((state.head_count, found), (count.into(), expected), "round {round}");
        }
    }
}
