//! Merging gives the same table in any order, and accepts only genuine entries.

use proptest::prelude::{any, prop_assert_eq, proptest};

use super::merge::FORGED_ENTRY_COST;
use super::*;
use crate::cert::MemberCert;
use crate::id::Digest;
use crate::key::SecretKey;
use crate::wire;

pub(super) fn cluster() -> SecretKey {
    SecretKey::from_seed(&[1; 32])
}

pub(super) fn node(number: u8) -> SecretKey {
    SecretKey::from_seed(&[number; 32])
}

pub(super) fn record(number: u8, generation: u64) -> SignedRecord {
    let key = node(number);
    let cert = MemberCert::issue(&cluster(), key.public().into(), "attic", 0, 0);
    let addresses = vec![([127, 0, 0, 1], u16::from(number)).into(), (std::net::Ipv6Addr::LOCALHOST, 9).into()];
    let software = "potluck 0.1.0".to_string();
    let left = false;
    let leaving = false;
    let full = true;
    let used_sixteenths = 15;
    MemberRecord {
        cert,
        generation,
        start_count: 3,
        addresses,
        capacity: 7 << 30,
        left,
        leaving,
        full,
        used_sixteenths,
        software,
    }
    .sign(&key)
}

pub(super) fn empty() -> MemberTable {
    MemberTable::new(cluster().public().into())
}

#[test]
fn releases_compare_by_number_and_unknown_software_counts_as_new() {
    let is_older =
        |software: &str| MemberRecord { software: software.into(), ..(*record(1, 1)).clone() }.is_older_than(6);
    assert_eq!(["potluck 0.1.0", "potluck 0.5.9"].map(is_older), [true; 2]);
    assert_eq!(["potluck 0.6.0", "potluck 0.10.0", "potluck 1.0.0", "potluck 0.x", ""].map(is_older), [false; 5]);
}

#[test]
fn labels_tell_alike_names_apart() {
    let mut source = empty();
    let mut table = empty();
    for (number, name) in (2..).zip(["attic", "Büro", "ＢU\u{308}RO", ""]) {
        let said =
            crate::records::advertisement::Advertisement { display_name: name.parse().ok(), ..Default::default() };
        source.add_record(record(number, 1));
        source.add_advertisement(said.sign(source.cluster(), 1, &node(number)));
    }
    table.merge(&source.to_wire());
    let ids = [2, 3, 4, 5].map(|number| NodeId::from(node(number).public()));
    let [_, one, other, nameless] = ids.map(|id| id.short());
    let expected = ["\"attic\"".into(), format!("\"Büro\" ({one})"), format!("\"ＢÜRO\" ({other})"), nameless];
    assert_eq!(table.names().labels(), ids.into_iter().zip(expected).collect());
    assert_eq!((table.names().name(&ids[0]), table.names().name(&ids[3])), (Some("attic"), None));
}

#[test]
fn only_a_name_of_one_word_goes_without_quotes() {
    let mut table = empty();
    table.add_record(record(9, 1));
    let nameless = NodeId::from(node(9).public()).short();
    let names = ["anns-nas_2", "Büro", "barn is back", "up.", "aʺb", "upꓸ", &nameless];
    for (number, name) in (2..).zip(names) {
        let said =
            crate::records::advertisement::Advertisement { display_name: name.parse().ok(), ..Default::default() };
        table.add_record(record(number, 1));
        table.add_advertisement(said.sign(table.cluster(), 1, &node(number)));
    }
    let labels = table.names().word_labels();
    let shown = [2, 3, 4, 5, 6, 7, 8, 9].map(|number| labels[&NodeId::from(node(number).public())].as_str());
    assert_ne!(shown[6], shown[7], "a name passes for another node's id");
    assert_eq!(shown[..6], ["anns-nas_2", "Büro", "\"barn is back\"", "\"up.\"", "\"a\\ʺb\"", "\"upꓸ\""]);
}

#[test]
fn records_round_trip_and_the_newest_holds() {
    let old = record(2, 1);
    let decoded = SignedRecord::decode(old.as_bytes()).unwrap();
    assert_eq!(*decoded, *old);
    let mut table = empty();
    assert!(table.add_record(record(2, 5)));
    assert!(!table.add_record(old));
    assert_eq!(table.record(&node(2).public().into()).unwrap().generation, 5);
}

#[test]
fn a_returning_node_ends_its_loss_but_not_its_eviction() {
    let id = NodeId::from(node(2).public());
    let mut table = empty();
    table.add_record(record(2, 5));
    table.add_removal(RemovalStatement::issue(&cluster(), id, RemovalReason::Lost { generation: 5 }, 0));
    assert_eq!(table.status(&id), Some(MemberStatus::Lost));
    assert_eq!(table.ring().len(), 0);
    table.add_record(record(2, 6));
    assert_eq!(table.status(&id), Some(MemberStatus::Member));
    assert_eq!(table.ring().len(), 1);
    table.add_removal(RemovalStatement::issue(&cluster(), id, RemovalReason::Evicted, 0));
    table.add_record(record(2, 7));
    assert_eq!(table.status(&id), Some(MemberStatus::Evicted));
}

#[test]
fn most_witnesses_together_call_a_node_lost_until_it_is_back() {
    let id = |number| NodeId::from(node(number).public());
    let vote = |by: u8| LossVote::cast(cluster().public().into(), id(2), 5, &node(by), 0);
    let mut table = empty();
    (2..8).for_each(|number| _ = table.add_record(record(number, 5)));
    // Two of its five witnesses are too few, and a stranger is not a witness.
    assert!(
        table.add_vote(vote(3)) && table.add_vote(vote(4)) && !table.add_vote(vote(4)) && !table.add_vote(vote(50))
    );
    assert_eq!(table.status(&id(2)), Some(MemberStatus::Member));
    assert!(table.add_vote(vote(5)));
    assert_eq!((table.status(&id(2)), table.ring().len()), (Some(MemberStatus::Lost), 5));
    // A statement about another node leaves the votes in force.
    table.add_removal(RemovalStatement::issue(&cluster(), id(8), RemovalReason::Evicted, 0));
    assert_eq!(table.status(&id(2)), Some(MemberStatus::Lost));
    assert!(table.has_vote(id(2), id(3)));
    table.add_record(record(2, 6));
    assert_eq!((table.status(&id(2)), table.ring().len()), (Some(MemberStatus::Member), 6));
    assert!(!table.has_vote(id(2), id(3)) && !table.add_vote(vote(3)), "it is void now");
}

#[test]
fn a_lost_node_stops_being_a_witness() {
    let id = |number| NodeId::from(node(number).public());
    let mut table = empty();
    (2..12).for_each(|number| _ = table.add_record(record(number, 5)));
    // The nodes die one by one, and all survivors vote.
    for dead in 2..9 {
        for by in dead + 1..12 {
            table.add_vote(LossVote::cast(cluster().public().into(), id(dead), 5, &node(by), 0));
        }
        assert_eq!((dead, table.status(&id(dead))), (dead, Some(MemberStatus::Lost)));
    }
    assert_eq!(table.ring().len(), 3);
}

#[test]
fn records_and_statements_of_another_cluster_are_refused() {
    let other = node(9);
    let mut table = empty();
    let cert = MemberCert::issue(&other, node(2).public().into(), "", 0, 0);
    let foreign = MemberRecord { cert, ..(*record(2, 1)).clone() }.sign(&node(2));
    assert!(!table.add_record(foreign));
    let id = NodeId::from(node(2).public());
    assert!(!table.add_removal(RemovalStatement::issue(&other, id, RemovalReason::Evicted, 0)));
    // The signer is not the node that the certificate names.
    let forged = (*record(2, 1)).clone().sign(&node(3));
    let table_on_wire = wire::Table { records: vec![forged.as_bytes().to_vec().into()], ..Default::default() };
    assert_eq!(table.merge(&table_on_wire), MergeStats { added: 0, refused: 1 });
}

/// One table for each (node, generation, kind), with that entry and those that it depends on.
fn entries(steps: &[(u8, u64, u8)]) -> Vec<wire::Table> {
    let entry = |&(number, generation, kind): &(u8, u64, u8)| {
        let mut table = wire::Table::default();
        let id = NodeId::from(node(number).public());
        match kind {
            0 => table.records.push(record(number, generation).as_bytes().to_vec().into()),
            1 => {
                let verdict = RemovalReason::Lost { generation };
                table.statements.push(RemovalStatement::issue(&cluster(), id, verdict, 0).bytes);
            }
            2 => {
                table.statements.push(RemovalStatement::issue(&cluster(), id, RemovalReason::Evicted, generation).bytes)
            }
            3 => {
                let about = NodeId::from(node(2 + number % 3).public());
                let vote = LossVote::cast(cluster().public().into(), about, generation, &node(number), 0);
                // It needs the records before it.
                table.records.extend([2, 3, 4, 5].map(|number| record(number, 0).as_bytes().to_vec().into()));
                table.votes.push(vote.as_bytes().to_vec().into());
            }
            4 => {
                let vault = VaultCert::issue(&cluster(), VaultId([number; 32]), 0, generation);
                table.vaults.push(vault.as_bytes().to_vec().into());
            }
            _ => {
                let vault = VaultId([number; 32]);
                // It needs the vault.
                table.vaults.push(VaultCert::issue(&cluster(), vault, 0, 0).as_bytes().clone());
                let ending = VaultEnding::issue(&cluster(), vault, generation / 2, generation % 2 == 0, 0);
                table.endings.push(ending.as_bytes().clone());
            }
        }
        table
    };
    steps.iter().map(entry).collect()
}

#[test]
fn the_newest_ending_wins_and_a_table_without_endings_keeps_its_digest() {
    let mut table = empty();
    let vault = VaultId([7; 32]);
    let say = |number, ends| VaultEnding::issue(&cluster(), vault, number, ends, 0);
    assert!(!table.add_ending(say(1, true)), "a vault that is not known");
    assert!(table.add_vault(VaultCert::issue(&cluster(), vault, 0, 0)));
    let mut hasher = blake3::Hasher::new();
    for part in [0, 0, 1, 0, 0] {
        hasher.update(&u64::to_le_bytes(part));
        if part == 1 {
            hasher.update(blake3::hash(&table.to_wire().vaults[0]).as_bytes());
        }
    }
    assert_eq!(table.digest(), Digest(*hasher.finalize().as_bytes()), "as of a node that knows of no endings");
    assert!(
        table.add_ending(say(1, true)) && table.vault_states().has_ended(&vault) && !table.add_ending(say(1, true))
    );
    assert!(table.add_ending(say(1, false)) && !table.vault_states().has_ended(&vault), "in doubt it stays");
    assert!(table.add_ending(say(2, true)) && table.vault_states().has_ended(&vault));
    assert!(!table.add_ending(say(1, false)) && table.vault_states().has_ended(&vault));
    assert!(!table.add_ending(VaultEnding::issue(&node(9), vault, 3, false, 0)), "another cluster's key");
}

proptest! {
    #[test]
    fn any_order_of_merging_gives_the_same_table(steps in proptest::collection::vec((2u8..6, 0u64..4, 0u8..6), 0..12)) {
        let (mut forward, mut backward) = (empty(), empty());
        entries(&steps).iter().for_each(|entry| { forward.merge(entry); });
        entries(&steps).iter().rev().for_each(|entry| { backward.merge(entry); });
        prop_assert_eq!(forward.digest(), backward.digest());
        prop_assert_eq!(forward.merge(&backward.to_wire()), MergeStats::default());
    }

    #[test]
    fn two_tables_are_equal_after_exchanging_missing_entries(
        steps in proptest::collection::vec((2u8..6, 0u64..4, 0u8..6), 0..16),
        split in 0usize..16,
    ) {
        let (mut one, mut other) = (empty(), empty());
        let entries = entries(&steps);
        let (left, right) = entries.split_at(split.min(entries.len()));
        left.iter().for_each(|entry| { one.merge(entry); });
        right.iter().for_each(|entry| { other.merge(entry); });
        let digest = one.digest();
        one.merge(&other.exchange().entries_missing_from(digest.as_bytes(), &one.exchange().entry_hashes(&digest)));
        let digest = other.digest();
        other.merge(&one.exchange().entries_missing_from(digest.as_bytes(), &other.exchange().entry_hashes(&digest)));
        prop_assert_eq!(one.digest(), other.digest());
        if one.digest() != empty().digest() {
            let digest = other.digest();
            prop_assert_eq!(one.exchange().entries_missing_from(digest.as_bytes(), &other.exchange().entry_hashes(&digest)), wire::Table::default());
        }
    }

    #[test]
    fn any_bytes_are_read_without_panic(bytes in any::<Vec<u8>>()) {
        let _ = SignedRecord::decode(&bytes);
        let _ = RemovalStatement::decode(&bytes);
        let _ = LossVote::decode(&bytes);
    }
}

#[test]
fn a_merge_stops_after_many_forged_entries() {
    let forged = |number: u8| (*record(number, 1)).clone().sign(&node(99));
    let bytes = |record: SignedRecord| record.as_bytes().clone();
    let mut records: Vec<_> = (10..40).map(|number| bytes(forged(number))).collect();
    records.push(bytes(record(2, 1)));
    let sent = wire::Table { records, ..Default::default() };
    assert_eq!(empty().merge_within(&sent, 3 * FORGED_ENTRY_COST), MergeStats { added: 0, refused: 3 });
    assert_eq!(empty().merge(&sent), MergeStats { added: 1, refused: 30 });
    // Outdated entries count for little, because a member that was away for long has many.
    let mut table = empty();
    (10..40).for_each(|number| _ = table.add_record(record(number, 5)));
    let mut records: Vec<_> = (10..40).map(|number| bytes(record(number, 1))).collect();
    records.push(bytes(record(2, 1)));
    assert_eq!(table.merge_within(&wire::Table { records, ..Default::default() }, FORGED_ENTRY_COST).added, 1);
}

#[test]
fn tables_agree_on_a_device_that_was_revoked_twice() {
    let [cluster, vault] = [1, 2].map(|seed| SecretKey::from_seed(&[seed; 32]));
    let digest = |times: &[u64]| {
        let mut table = MemberTable::new(cluster.public().into());
        table.add_vault(VaultCert::issue(&cluster, vault.public().into(), 0, 0));
        times.iter().for_each(|time| _ = table.add_revocation(Revocation::issue(&vault, DeviceId([3; 32]), *time)));
        table.digest()
    };
    assert_ne!(digest(&[5]), digest(&[6]));
    assert_eq!(digest(&[5, 6]), digest(&[6, 5]));
}

/// What the delegate with key 2 signs under this delegation: node `number`, and a vault with the same id.
fn admitted_by(delegation: &Delegation, number: u8, quota: u64) -> wire::Table {
    let delegate = node(2);
    let key = node(number);
    let issuer = crate::cert::Issuer { key: &delegate, delegation: Some(delegation) };
    let cert = MemberCert::issue(issuer, key.public().into(), "attic", 0, 0);
    let record = MemberRecord { cert, ..(*record(number, 1)).clone() }.sign(&key);
    let vault = VaultCert::issue(issuer, key.public().into(), quota, quota);
    wire::Table { records: vec![record.bytes], vaults: vec![vault.as_bytes().clone()], ..Default::default() }
}

#[test]
fn a_delegate_lowers_no_quota() {
    let mut table = empty();
    table.merge(&table.delegations().sign_permission(&cluster(), node(2).public().into()));
    let delegation = table.delegations().permission(&node(2).public().into()).cloned().unwrap();
    let vault = node(3).public().into();
    let quotas = [500, 1, 0, 900].map(|quota| {
        let issuer = crate::cert::Issuer { key: &node(2), delegation: Some(&delegation) };
        let issued_ms = table.vault(&vault).map_or(0, |old| old.issued_ms() + 1);
        table.add_vault(VaultCert::issue(issuer, vault, quota, issued_ms));
        table.vault(&vault).unwrap().quota()
    });
    assert_eq!(quotas, [500, 500, 0, 0]);
}

#[test]
fn a_dismissal_keeps_earlier_admissions_and_voids_later_ones() {
    let mut founder = empty();
    let delegate = NodeId::from(node(2).public());
    let entry = founder.delegations().sign_permission(&cluster(), delegate);
    founder.merge(&entry);
    let delegation = founder.delegations().permission(&delegate).unwrap().clone();
    let before = admitted_by(&delegation, 3, 10);
    founder.merge(&before);
    let dismissal = founder.delegations().sign_dismissal(&cluster(), delegate);
    let after = admitted_by(&delegation, 4, 10);
    let meddling = admitted_by(&delegation, 3, 99);
    let meddling = wire::Table { records: Vec::new(), ..meddling };
    let mut news = [entry, before, dismissal, after, meddling];
    let mut digests = BTreeSet::new();
    for turn in 0..2 * news.len() {
        if turn == news.len() {
            news.reverse()
        } else {
            news.rotate_left(1)
        }
        let mut table = empty();
        news.iter().for_each(|part| _ = table.merge(part));
        digests.insert(table.digest());
        // A new delegation does not revive what was signed under the old one.
        for _ in 0..2 {
            let seen = [3, 4]
                .map(|number| node(number).public())
                .map(|key| (table.status(&key.into()).unwrap(), table.vault(&key.into()).map(VaultCert::quota)));
            assert_eq!(seen, [(MemberStatus::Member, Some(10)), (MemberStatus::Evicted, None)], "order {turn}");
            table.merge(&table.delegations().sign_permission(&cluster(), delegate));
        }
    }
    assert_eq!(digests.len(), 1);
}

#[test]
fn void_certificates_do_not_grow_the_table() {
    let mut founder = empty();
    let delegate = NodeId::from(node(2).public());
    founder.merge(&founder.delegations().sign_permission(&cluster(), delegate));
    let delegation = founder.delegations().permission(&delegate).unwrap().clone();
    let with_extras = |number| {
        let key = node(number);
        let mut table = admitted_by(&delegation, number, 0);
        let said = crate::records::advertisement::Advertisement::default().sign(cluster().public().into(), 1, &key);
        table.advertisement.push(said.bytes);
        table.votes.push(LossVote::cast(cluster().public().into(), key.public().into(), 1, &key, 0).as_bytes().clone());
        table.revocations.push(Revocation::issue(&key, DeviceId([3; 32]), 0).as_bytes().clone());
        table
    };
    // More honest guests than the limit: all of them stay.
    (10..30).for_each(|number| _ = founder.merge(&with_extras(number)));
    let dismissal = founder.delegations().sign_dismissal(&cluster(), delegate);
    let mut deceived = founder.clone();
    founder.merge(&dismissal);
    let flood: Vec<wire::Table> = (30..100).map(with_extras).collect();
    flood.iter().for_each(|part| _ = founder.merge(part));
    flood.iter().rev().for_each(|part| _ = deceived.merge(part));
    let flooded = deceived.to_wire();
    deceived.merge(&dismissal);
    for table in [&founder, &deceived] {
        assert_eq!((table.members().count(), table.vaults().count()), (20, 20));
        let wire = table.to_wire();
        let sizes = [&wire.records, &wire.vaults, &wire.advertisement, &wire.votes, &wire.revocations].map(Vec::len);
        assert_eq!(sizes, [20 + 16; 5]);
    }
    assert_eq!(founder.digest(), deceived.digest());
    assert_eq!(founder.merge(&flooded).added, 0, "what was dropped is no news, or nodes would pass it on for ever");
}

#[test]
fn a_retired_device_is_revoked_and_trusted_until_it_is_revoked_in_earnest() {
    let vault = node(2);
    let device = DeviceId([3; 32]);
    let seen = |revocations: &[&Revocation]| {
        let mut table = empty();
        table.add_vault(VaultCert::issue(&cluster(), vault.public().into(), 0, 0));
        let revocations = revocations.iter().map(|revocation| revocation.as_bytes().clone()).collect();
        table.merge(&wire::Table { revocations, ..Default::default() });
        (
            table.vault_states().has_revoked(vault.public().into(), device),
            table.vault_states().distrusts(vault.public().into(), device),
        )
    };
    let retired = Revocation::retire(&vault, device);
    let stolen = Revocation::issue(&vault, device, 0xffff_ffff_ffff);
    assert_eq!([seen(&[]), seen(&[&retired])], [(false, false), (true, false)]);
    assert_eq!([seen(&[&retired, &stolen]), seen(&[&stolen, &retired])], [(true, true); 2]);
}

#[test]
fn a_token_names_addresses_that_a_stranger_can_reach() {
    use crate::records::advertisement::{Advertisement, Reachability};
    let doors = |members: &[(Reachability, &[&str])]| {
        let mut table = empty();
        for (number, (way, addresses)) in (2..).zip(members) {
            let addresses = addresses.iter().map(|address| address.parse().unwrap()).collect();
            table.add_record(MemberRecord { addresses, ..(*record(number, 1)).clone() }.sign(&node(number)));
            let said = Advertisement { reachability: *way, ..Default::default() };
            table.add_advertisement(said.sign(table.cluster(), 1, &node(number)));
        }
        let doors = table.routes().bootstrap_addresses(Some(node(2).public().into()), |_| true);
        doors.iter().map(|(_, address)| address.to_string()).collect::<Vec<_>>()
    };
    let home: &[&str] = &["192.168.0.2:1", "[2001:db8::2]:1", "203.0.113.2:1"];
    let other: &[&str] = &["203.0.113.3:1"];
    assert_eq!(doors(&[(Reachability::Direct, home)]), ["203.0.113.2:1", "192.168.0.2:1"]);
    assert_eq!(
        doors(&[(Reachability::Direct, home), (Reachability::Direct, other)]),
        ["203.0.113.2:1", "203.0.113.3:1"]
    );
    assert_eq!(
        doors(&[(Reachability::Punched, home), (Reachability::Direct, other)]),
        ["203.0.113.3:1", "192.168.0.2:1"]
    );
}
