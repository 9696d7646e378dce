//! Tests the format of a copy's states, and that expiry never deletes a stripe that a remaining state needs.

use std::collections::BTreeSet;
use std::fs;

use potluck_proto::id::{StripeId, VaultId};
use potluck_proto::wire;
use proptest::collection::{btree_set, vec};
use proptest::proptest;

use super::*;

const DELAY_MS: u64 = 10;

proptest! {
    /// Each update needs random stripes, moves the clock either way, and may be interrupted before it writes its state.
    #[test]
    #[ignore = "slow"]
    fn every_state_keeps_its_stripes(updates in vec((btree_set(0..8u8, 0..5), -5..9i64, 0..4u8), 1..25)) {
        let top = tempfile::tempdir().unwrap();
        let copy = CopyFolder::open_or_create(&top.path().join("copy"), VaultId([1; 32])).unwrap();
        let (_lock, mut now_ms, mut states) = (copy.lock_for_update().unwrap(), 1000_u64, Vec::new());
        for (needed, step_ms, outcome) in updates {
            now_ms = now_ms.saturating_add_signed(step_ms);
            let table = wire::Table { vault_policies: vec![[&[9], &Vec::from_iter(needed.clone())[..]].concat().into()], ..Default::default() };
            let needed = BTreeSet::from_iter(needed.into_iter().map(|byte| StripeId([byte; 32])));
            copy.expire(now_ms - DELAY_MS, &(&copy.stripes().unwrap() - &needed)).unwrap();
            for file in needed.iter().map(|stripe| copy.stripe_path(stripe)) {
                fs::create_dir_all(file.with_file_name("")).and_then(|()| fs::write(file, b"")).unwrap();
            }
            let (present, last) = (copy.stripes().unwrap(), copy.last_state(u64::MAX).unwrap().unwrap_or_default());
            if let Some(next) = last.next((Vec::new(), table), present.difference(&needed), outcome != 1, now_ms).filter(|_| outcome > 0) {
                copy.commit_state(&next).unwrap();
                assert_eq!(copy.last_state(u64::MAX).unwrap().as_ref(), Some(&next));
                states.push((next.time_ms, needed));
            }
            for (time_ms, needed) in &states {
                let is_there = copy.states().iter().any(|state| state.time_ms == *time_ms);
                assert!(!is_there || needed.is_subset(&present), "{time_ms}");
            }
        }
    }
}

#[test]
fn a_leftover_ages_only_from_the_next_complete_state() {
    let stripes = BTreeSet::from([StripeId([7; 32])]);
    let next =
        |last: &CopyState, is_complete, now_ms| last.next(Default::default(), stripes.iter(), is_complete, now_ms);
    let incomplete = next(&next(&CopyState::default(), true, 1).unwrap(), false, 2).unwrap();
    assert!(incomplete.unneeded_since(1000, &stripes).is_empty() && next(&incomplete, false, 3).is_none());
    let complete = next(&incomplete, true, 1000).unwrap();
    assert_eq!([999, 1000].map(|ms| complete.unneeded_since(ms, &stripes).len()), [0, 1]);
}

#[test]
fn a_state_is_laid_out_as_documented_and_any_change_shows() {
    let table = wire::Table {
        vault_policies: vec!["c".into()],
        revocations: vec!["r".into()],
        vaults: vec!["v".into()],
        ..Default::default()
    };
    let state = CopyState::default().next((Vec::new(), table), [StripeId([7; 32])].iter(), true, 5).unwrap();
    let time = 5_u64.to_le_bytes();
    let body = [&b"potstate\x01\x00"[..], &time, b"\x00\x01\x01r\x01c\x01", &[7; 8], &time, b"\x01v"].concat();
    let bytes = [&body[..], blake3::hash(&body).as_bytes()].concat();
    assert_eq!((state.encode(), CopyState::decode(&bytes).unwrap()), (bytes.clone(), state));
    for at in 0..bytes.len() {
        let mut changed = bytes.clone();
        changed[at] ^= 1;
        assert!(CopyState::decode(&changed).is_err() && CopyState::decode(&bytes[..at]).is_err(), "{at}");
    }
}
