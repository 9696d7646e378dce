//! Tests that the member table is saved durably.

use potluck_proto::cert::MemberCert;
use potluck_proto::id::VaultId;

use super::*;
use crate::store::segments::disk::faults::{Faults, FaultyDisk};

#[test]
fn persist_is_durable_despite_concurrent_writers() {
    let disk = FaultyDisk::new(1, 1 << 30, Faults::default());
    let store = Arc::new(SegmentStore::simulated(disk, 1 << 30).unwrap());
    let cluster = SecretKey::from_seed(&[1; 32]);
    let key = SecretKey::from_seed(&[2; 32]);
    let cert = MemberCert::issue(&cluster, key.public().into(), "attic", 0, 0);
    let empty = MemberTable::new(cluster.public().into());
    let membership = Membership::open(store.clone(), key.clone(), empty.clone(), Arc::new(|| 0)).unwrap();
    let renew = |membership: &Membership| {
        membership.renew_own_record(|_| MemberRecord {
            cert: cert.clone(),
            generation: 0,
            start_count: 1,
            addresses: Vec::new(),
            capacity: 1,
            left: false,
            leaving: false,
            full: false,
            used_sixteenths: 0,
            software: String::new(),
        })
    };
    let on_disk = || Membership::open(store.clone(), key.clone(), empty.clone(), Arc::new(|| 0)).unwrap().view();
    std::thread::scope(|scope| {
        for writer in 0..6_u8 {
            let membership = &membership;
            let cluster = &cluster;
            let on_disk = &on_disk;
            let renew = &renew;
            scope.spawn(move || {
                for round in 0..10_u8 {
                    if writer == 0 {
                        renew(membership).unwrap();
                        let mine = membership.view().table.record(&membership.me).unwrap().generation;
                        assert!(on_disk().table.record(&membership.me).unwrap().generation >= mine);
                        continue;
                    }
                    let vault = VaultId([writer * 16 + round; 32]);
                    membership.add_vault(VaultCert::issue(cluster, vault, 0, 0));
                    membership.persist().unwrap();
                    assert!(on_disk().table.vault(&vault).is_some(), "an older table was written over a newer one");
                }
            });
        }
    });
    assert_eq!(on_disk().digest, membership.view().digest);
}
