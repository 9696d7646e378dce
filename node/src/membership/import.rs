//! Merges the member table file of the data folder into the copy in the log, when a node starts.
//!
//! Joining writes that file before there is a log, and `autosave` keeps it current. It is never removed, because a
//! node that has lost its log needs it to find its peers.

use std::io;
use std::path::Path;

use potluck_proto::id::ClusterId;
use potluck_proto::member::MemberTable;
use potluck_proto::wire;
use potluck_sys::durable;
use prost::Message;

use crate::identity::TABLE_FILE;
use crate::store::StoreError;
use crate::store::segments::SegmentStore;
use crate::store::segments::format::RecordKind;

/// Merges the member table file in `folder` into the table in the log.
pub(crate) fn import_table_file(folder: &Path, cluster: ClusterId, store: &SegmentStore) -> Result<(), StoreError> {
    let path = folder.join(TABLE_FILE);
    let add_path = |error: io::Error| io::Error::new(error.kind(), format!("{}: {error}", path.display()));
    if let Some(bytes) = durable::read(&path).map_err(add_path)? {
        let mut table = MemberTable::new(cluster);
        match store.read_fact(RecordKind::Member, cluster.0) {
            Ok(saved_bytes) => merge(&mut table, &saved_bytes),
            Err(StoreError::NotFound) => {}
            // The store reports any damaged record in the same way as a lost shard. The file then replaces the copy in
            // the log.
            Err(error) if error.is_shard_lost() => {}
            Err(error) => return Err(error),
        }
        let digest_in_log = table.digest();
        merge(&mut table, &bytes);
        if table.digest() != digest_in_log {
            store.put_fact(RecordKind::Member, cluster.0, &table.to_wire().encode_to_vec())?;
        }
    }
    Ok(())
}

fn merge(table: &mut MemberTable, bytes: &[u8]) {
    match wire::Table::decode(bytes) {
        Ok(stored) => _ = table.merge(&stored),
        Err(error) => tracing::warn!(%error, "a member table on disk is damaged: fetching it again"),
    }
}

#[cfg(test)]
mod tests {
    use potluck_proto::cert::VaultCert;
    use potluck_proto::id::VaultId;
    use potluck_proto::key::SecretKey;

    use super::*;
    use crate::store::segments::disk::faults::{Faults, FaultyDisk};

    #[test]
    fn the_table_is_imported_and_its_file_stays() {
        let folder = tempfile::tempdir().unwrap();
        let at = |name: &str| folder.path().join(name);
        let cluster_key = SecretKey::from_seed(&[3; 32]);
        let cluster = cluster_key.public().into();
        let store = SegmentStore::simulated(FaultyDisk::new(1, 1 << 30, Faults::default()), 1 << 30).unwrap();
        import_table_file(folder.path(), cluster, &store).unwrap();
        assert!(store.fact_keys(RecordKind::Member).is_empty());
        let mut table = MemberTable::new(cluster_key.public().into());
        table.add_vault(VaultCert::issue(&cluster_key, VaultId([9; 32]), 0, 0));
        let table = table.to_wire().encode_to_vec();
        std::fs::write(at(TABLE_FILE), &table).unwrap();
        for _ in 0..2 {
            import_table_file(folder.path(), cluster, &store).unwrap();
            assert_eq!(store.read_fact(RecordKind::Member, cluster.0).unwrap(), table);
            assert!(at(TABLE_FILE).exists());
        }
    }
}
