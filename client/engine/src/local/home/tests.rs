//! Tests of vault folders: names, damaged or half-written files, and the writers' seats.

use potluck_proto::id::{ClusterId, NodeId, VaultId};
use potluck_proto::stripe::Scheme;

use super::*;
use crate::vault::sheet::SheetNode;

#[test]
fn vault_names_are_validated_and_resolved() {
    let folder = tempfile::tempdir().unwrap();
    let home = Home::at(folder.path().join("home"));
    assert!(matches!(home.only_or_default(None), Err(HomeError::NoVault(_))));
    for bad in ["", ".", "..", "a/b", "a b", ".hidden", "ä"] {
        assert!(matches!(home.vault(bad), Err(HomeError::Name(_))), "{bad:?}");
    }
    let set_up = |name: &str, scheme: Option<&str>| {
        let vault = home.vault(name).unwrap();
        vault.make().unwrap();
        let scheme = scheme.map(|scheme| scheme.parse().unwrap());
        let profile = VaultSettings {
            cluster: ClusterId([1; 32]),
            vault: VaultId([2; 32]),
            scheme,
            recorded_scheme_choice: Some("auto".into()),
            weakest_scheme_in_use: scheme,
            sheet: vec![SheetNode::at(NodeId([3; 32]), vec!["192.0.2.1:4701".parse().unwrap()])],
        };
        vault.set_settings(&profile).unwrap();
        assert_eq!(vault.settings().unwrap(), profile);
    };
    set_up("photos", None);
    assert_eq!(home.only_or_default(None).unwrap().name(), "photos");
    set_up("work", Some("5+3"));
    assert!(matches!(home.only_or_default(None), Err(HomeError::Several(_))));
    assert!(matches!(home.only_or_default(Some("other")), Err(HomeError::Unknown { .. })));
    assert_eq!(home.only_or_default(Some("work")).unwrap().name(), "work");
    set_up(DEFAULT_VAULT, None);
    assert_eq!(home.only_or_default(None).unwrap().name(), DEFAULT_VAULT);
    home.vault("half").unwrap().make().unwrap();
    assert_eq!(home.vaults().unwrap(), ["default", "photos", "work"]);
}

#[test]
fn state_is_kept_and_damage_is_noticed() {
    let folder = tempfile::tempdir().unwrap();
    let vault = Home::at(folder.path().into()).vault("v").unwrap();
    vault.make().unwrap();
    let seat = vault.seat(1).unwrap();
    assert_eq!((seat.counter().unwrap(), vault.seen().unwrap()), (None, SeenState::default()));
    let counter = WriterCounter { writer_number: 7, counter: 9, is_all_acknowledged: true };
    assert!(!vault.has_written());
    seat.set_counter(&counter).unwrap();
    assert_eq!((seat.counter().unwrap(), vault.has_written()), (Some(counter), true));
    let mut seen = SeenState { committed_ms: 5, ..SeenState::default() };
    seen.vector.set(7, 9);
    vault.set_seen(&seen).unwrap();
    assert_eq!(vault.seen().unwrap(), seen);
    for file in [COUNTER, SEEN] {
        let path = vault.path().join(file);
        let mut bytes = fs::read(&path).unwrap();
        bytes[3] ^= 1;
        fs::write(&path, bytes).unwrap();
    }
    assert_eq!(seat.counter().unwrap(), None, "a new number will be taken");
    assert!(matches!(vault.seen(), Err(HomeError::Damaged { .. })));
}

#[test]
fn each_writer_has_a_seat_of_its_own() {
    let folder = tempfile::tempdir().unwrap();
    let vault = Home::at(folder.path().into()).vault("v").unwrap();
    vault.make().unwrap();
    let first = vault.seat(1).unwrap();
    assert!(matches!(vault.seat(1), Err(HomeError::Busy(_))));
    let second = vault.seat(2).unwrap();
    let counter = WriterCounter { writer_number: 7, counter: 9, is_all_acknowledged: true };
    second.set_counter(&counter).unwrap();
    assert_eq!((first.counter().unwrap(), second.counter().unwrap()), (None, Some(counter)));
    drop(first);
    assert_eq!(vault.seat(2).unwrap().counter().unwrap(), None, "the first again");
}

#[test]
fn the_widest_scheme_counts_as_weak_once_the_cluster_is_smaller() {
    let folder = tempfile::tempdir().unwrap();
    let vault = Home::at(folder.path().join("home")).vault("default").unwrap();
    vault.make().unwrap();
    let wide = Scheme::new(3, 3).unwrap();
    vault.set_widest_scheme(wide).unwrap();
    assert_eq!([6, 4].map(|nodes| vault.weakest_scheme(nodes)), [None, Some(wide)]);
}
