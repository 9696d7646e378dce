//! Generates synthetic members for tests of large member tables. Each has all the entries that `potluck join` creates.

use std::ops::Range;

use potluck_proto::cert::{MemberCert, VaultCert};
use potluck_proto::key::SecretKey;
use potluck_proto::member::{MemberRecord, MemberTable};
use potluck_proto::records::admin_record::{RecordedDecision, VaultOwner};
use potluck_proto::records::advertisement::{Advertisement, Reachability};
use potluck_proto::wire;

use crate::sim::seed_of;

/// Returns the table entries of the members with these numbers, at their start number `start_count`. Each offers 100
/// GB.
#[must_use]
pub fn synthetic_members(cluster: &SecretKey, numbers: Range<u64>, start_count: u64, left: bool) -> wire::Table {
    let mut all = wire::Table::default();
    for number in numbers {
        let [key, vault] = [1, 2].map(|kind| SecretKey::from_seed(&seed_of(u64::MAX - kind, number)));
        let node = key.public().into();
        let vault = vault.public().into();
        let zone = format!("member-{number}");
        let record = MemberRecord {
            cert: MemberCert::issue(cluster, node, &zone, 1 << 42, 0),
            generation: start_count,
            start_count,
            addresses: vec![([192, 168, 1, 2], 4701).into(), ([203, 0, 113, number as u8], 4701).into()],
            capacity: 100_000_000_000,
            left,
            leaving: left,
            full: false,
            used_sixteenths: 0,
            software: potluck_node::context::SOFTWARE.into(),
        };
        let mut one = MemberTable::new(cluster.public().into());
        let said = Advertisement {
            reachability: Reachability::Punched,
            display_name: zone.parse().ok(),
            ..Advertisement::default()
        };
        one.add_record(record.sign(&key));
        one.add_advertisement(said.sign(one.cluster(), 1, &key));
        one.add_vault(VaultCert::issue(cluster, vault, 0, 0));
        let wire::Table { records, advertisement, vaults, .. } = one.to_wire();
        all.records.extend(records);
        all.advertisement.extend(advertisement);
        all.vaults.extend(vaults);
        all.admin_records.extend(
            one.admin_records()
                .sign_decisions(
                    cluster.into(),
                    [RecordedDecision::AssignVault(vault, VaultOwner { zone, node: Some(node) })],
                )
                .admin_records,
        );
    }
    all
}
