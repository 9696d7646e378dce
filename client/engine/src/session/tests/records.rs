//! Undecodable records are never written, and an existing one blocks only a prune.

use potluck_proto::head::VECTOR_LIMIT;

use super::*;
use crate::session::maintenance::{losses, pruning};
use crate::session::write::writer;
use crate::vault::VaultError;
use crate::vault::entry::{Entry, EntryKind};

fn too_long() -> [Snapshot; 2] {
    [
        Snapshot { host: "é".repeat(128), ..Snapshot::default() },
        Snapshot { paths: vec!["x".repeat(4097).into()], ..Snapshot::default() },
    ]
}

/// Commits an entry to the tree of snapshots, as another program may.
async fn plant(device: &Session, key: &'static str, entry: Entry) -> State {
    let mut writer = writer::writer_with_timeout(device, PATIENCE).await.unwrap();
    writer.change_snapshots(vec![(key.into(), Some(entry))]).await.unwrap();
    writer.commit().await.unwrap();
    device.state().await.unwrap()
}

#[tokio::test]
async fn nothing_is_committed_that_cannot_be_read() {
    let setup = Setup::new().await;
    let is_refused = |error| matches!(error, SessionError::Vault(VaultError::Unwritable { .. }));
    let mut writer = writer::writer_with_timeout(&setup.device, PATIENCE).await.unwrap();
    let mut draft = SnapshotDraft::default();
    for about in too_long().into_iter().chain([Snapshot { tags: vec!["x".repeat(101)], ..Snapshot::default() }]) {
        assert!(is_refused(writer.save_snapshot(&mut draft, about, None).await.unwrap_err()));
    }
    let without_group = Entry { other_attributes: vec![(8, Bytes::from_static(&[1]))], ..Entry::dir() };
    writer.set_in_draft(&mut draft, "a/".into(), Some(without_group)).await.unwrap_err();
    (1..=VECTOR_LIMIT as u64).for_each(|number| writer.working.vector.set(number, 1));
    assert!(is_refused(writer.force_commit().await.unwrap_err()));
}

#[tokio::test]
async fn a_snapshot_with_too_long_a_host_or_path_is_read_and_cut_when_it_changes() {
    for snapshot in too_long() {
        let setup = Setup::new().await;
        plant(&setup.device, "0", snapshot.entry()).await;
        setup.prune().await.unwrap();
        let mut writer = writer::writer_with_timeout(&setup.device, PATIENCE).await.unwrap();
        let kept = setup.device.snapshots(writer.base()).await.unwrap().remove(0);
        assert_eq!(kept.snapshot, snapshot);
        writer.replace_snapshot(&kept, snapshot).await.unwrap().snapshot.check().unwrap();
    }
}

#[tokio::test]
async fn an_entry_that_cannot_be_read_is_named_and_goes_only_when_asked() {
    let setup = Setup::new().await;
    let device = &setup.device;
    plant(device, "0", Entry::inline(EntryKind::Snapshot, "")).await;
    plant(device, "1", Snapshot::default().entry()).await;
    let state = plant(device, "device/odd", Entry::inline(EntryKind::File, "no certificate")).await;
    let (kept, unlisted) = device.snapshot_list().readable(&state).await.unwrap();
    assert_eq!((kept.len(), unlisted.undecodable_keys), (1, vec!["0".into()]));
    assert!(device.devices().list_readable(&state).await.unwrap().1.devices().eq(["odd"]));
    device.inner.folder.set_certs(&device.inner.cert, &setup.world.vault_cert()).unwrap();
    device.devices().add("odd", Rights::READ, 0).await.unwrap();

    assert!(matches!(setup.prune().await.unwrap_err(), SessionError::Vault(_)));
    let mut writer = writer::writer_with_timeout(device, PATIENCE).await.unwrap();
    let plan = device.maintenance().plan_prune(writer.base(), 1.0).await.unwrap();
    assert!(matches!(plan.losses.all[..], [TreeLoss { tree: TreeLabel::Snapshots, entries: 1, .. }]));
    losses::drop_lost_parts(&mut writer, &plan.losses).await.unwrap();
    pruning::prune(writer, &plan, &Progress::default()).await.unwrap();
    let state = device.state().await.unwrap();
    assert_eq!(device.snapshot_list().readable(&state).await.unwrap(), (kept, UnreadableRecords::default()));
    assert_eq!(device.devices().list(&state).await.unwrap().len(), 1);
}
