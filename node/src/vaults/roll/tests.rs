//! The rolls on disk, and what answers mean.

use potluck_proto::id::NodeId;

use super::call::Search;
use super::*;

const VAULT: VaultTag = VaultTag([7; 8]);

fn enrolled(byte: u8, sweep: u64) -> Enrolled {
    Enrolled { stripe: StripeId([byte; 32]), sweep, bytes: 0x0102, spare: None }
}

fn listed(rolls: &Rolls) -> Vec<(u8, u64)> {
    rolls.page(VAULT, None, 99).iter().map(|(stripe, entry)| (stripe.0[0], entry.sweep)).collect()
}

/// Golden: FORMAT.md, "Rolls".
#[test]
fn the_file_is_as_documented_and_damage_costs_only_its_line() {
    let folder = tempfile::tempdir().unwrap();
    let (open, file) = (|| Rolls::open(folder.path()), folder.path().join("rolls"));
    let rolls = open();
    rolls.add(VAULT, [enrolled(1, 3)]);
    let fields = [&[7; 8][..], &[1; 32], &3u64.to_le_bytes(), &[2, 1, 0, 0]].concat();
    assert_eq!(std::fs::read(&file).unwrap(), [&[1, 0], &fields[..], &blake3::hash(&fields).as_bytes()[..4]].concat());
    rolls.add(VAULT, [enrolled(2, 0), enrolled(1, 2), enrolled(3, 0), enrolled(3, 5)]);
    assert_eq!(listed(&open()), [(1, 3), (2, 0), (3, 5)]);

    let mut bytes = std::fs::read(&file).unwrap();
    bytes[2 + 56 + 9] ^= 1;
    std::fs::write(&file, &bytes[..bytes.len() - 1]).unwrap();
    let rolls = open();
    assert_eq!(listed(&rolls), [(1, 3), (3, 0)]);
    rolls.add(VAULT, [enrolled(4, 0)]);
    assert_eq!(listed(&open()), [(1, 3), (3, 0), (4, 0)]);
    rolls.remove(&[(VAULT, StripeId([3; 32]))]).unwrap();
    assert_eq!(listed(&open()), [(1, 3), (4, 0)]);
}

#[test]
fn a_roll_is_one_vaults_and_its_sums_show_where_another_differs() {
    let folders = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let [ours, theirs] = folders.each_ref().map(|folder| Rolls::open(folder.path()));
    ours.await_claim(VAULT, StripeId([9; 32]));
    assert!(ours.is_unclaimed(&StripeId([9; 32])));
    ours.add(VAULT, [enrolled(1, 0), enrolled(9, 0), enrolled(255, 0)]);
    assert!(!ours.is_unclaimed(&StripeId([9; 32])));
    theirs.add(VAULT, [enrolled(1, 4)]);
    theirs.add(VaultTag([8; 8]), [enrolled(9, 0)]);
    assert!(!theirs.has(VAULT, &StripeId([9; 32])));
    let (ours, theirs) = (ours.sums(VAULT), theirs.sums(VAULT));
    assert_eq!((0..256).filter(|first| ours[*first] != theirs[*first]).collect::<Vec<_>>(), [9, 255]);
}

#[test]
fn a_stripe_is_missing_unless_a_holder_reports_it_or_it_can_be_read() {
    let found = |holdings: &[wire::Holding]| {
        let mut search = Search::default();
        holdings.iter().for_each(|holding| search.hear(NodeId([1; 32]), holding));
        search.found()
    };
    let live = |index| wire::Holding { live: vec![index], needed: 2, ..wire::Holding::default() };
    let trashed = wire::Holding { trash: vec![1], needed: 2, complete: true, ..wire::Holding::default() };
    let reports = |home| wire::Holding { complete: true, home, ..live(0) };
    assert_eq!(found(&[wire::Holding::default()]), Found::Missing);
    assert_eq!(found(&[live(0), live(0)]), Found::Missing);
    assert_eq!(found(std::slice::from_ref(&trashed)), Found::Missing);
    let both = |condemned| wire::Holding { trash: vec![0, 1], condemned, ..trashed.clone() };
    assert_eq!([found(&[both(false)]), found(&[both(true)])], [Found::Missing, Found::Scattered]);
    assert_eq!(found(&[live(0), trashed]), Found::Scattered);
    assert_eq!(found(&[reports(false)]), Found::Elsewhere(0x0101_0101));
    assert_eq!(found(&[reports(true), reports(false)]), Found::AtHome(0x0101_0101));
}

#[test]
fn the_file_does_not_grow_with_what_is_said_again() {
    let folder = tempfile::tempdir().unwrap();
    let rolls = Rolls::open(folder.path());
    (0..50).for_each(|sweep| rolls.add(VAULT, (0..99).map(|byte| enrolled(byte, sweep))));
    assert!(std::fs::metadata(folder.path().join("rolls")).unwrap().len() < 100_000);
    assert_eq!(listed(&Rolls::open(folder.path())), (0..99).map(|byte| (byte, 49)).collect::<Vec<_>>());
}
