//! A check of the table's counters, for the store's tests.

use super::*;
use crate::store::ShardInfo;

impl LogTable {
    /// Asserts that the counters match the entries.
    pub(in crate::store) fn check(&self) {
        let mut counted: BTreeMap<u64, u64> = self.sizes.segments.keys().map(|segment| (*segment, 0)).collect();
        let mut add = |segment: u64, bytes: u64| *counted.entry(segment).or_default() += bytes;
        let entries: Vec<ShardEntry> = self.shards.iter().map(|shard| self.unpack(shard).unwrap()).collect();
        for entry in &entries {
            add(entry.location.segment, entry.record_len());
            if let Some(state_record) = entry.state_record {
                add(state_record.segment, RECORD_HEADER_LEN as u64);
            }
        }
        for (key, entry) in &self.damaged.entries {
            assert!(self.entry(key).is_none(), "{key:?} is both held and damaged");
            add(entry.location.segment, entry.record_len());
        }
        self.tombstones.newest.values().for_each(|tombstone| add(tombstone.location.segment, RECORD_HEADER_LEN as u64));
        self.facts.values().for_each(|fact| add(fact.location.segment, fact.record_len()));
        let live: BTreeMap<u64, u64> =
            self.sizes.segments.iter().map(|(segment, stats)| (*segment, stats.live)).collect();
        assert_eq!(counted, live);
        let trash = |held: &ShardInfo| matches!(held.state, ShardState::Trash { .. });
        assert_eq!(self.trash.len(), entries.iter().filter(|entry| trash(&entry.info)).count());
        assert_eq!(self.sizes.bytes, self.sizes.segments.values().map(|stats| stats.bytes).sum::<u64>());
        assert_eq!(self.sizes.records, self.sizes.segments.values().map(|stats| stats.records).sum::<u64>());
        let readable = entries.iter().filter(|entry| !entry.unreadable);
        let (trashed, wanted): (Vec<&ShardEntry>, Vec<&ShardEntry>) = readable.partition(|entry| trash(&entry.info));
        let sum = |entries: &[&ShardEntry]| entries.iter().map(|entry| entry.record_len()).sum::<u64>();
        assert_eq!((self.usage.totals.live, self.usage.totals.trash), (sum(&wanted), sum(&trashed)));
        assert_eq!(self.usage.totals.shards, wanted.len() as u64);
        let mut owned = BTreeMap::new();
        wanted.iter().for_each(|entry| *owned.entry(entry.info.vault).or_default() += u64::from(entry.info.len));
        assert_eq!(self.usage.vault_bytes, owned);
    }
}
