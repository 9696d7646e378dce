//! Applies random calls to the store and to a map. Without faults but rot, the two must agree.
//!
//! A failing sequence is shrunk to the shortest one that still fails.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use proptest::prelude::{Just, Strategy, any, proptest};
use proptest::prop_oneof;
use proptest::test_runner::Config;

use super::*;

/// Length at which segments are sealed, in bytes: a few calls fill one.
const SEGMENT: u64 = 64 << 10;

/// Indices of a stripe.
const INDICES: usize = 3;

/// Vaults that have heads.
const VAULTS: u8 = 3;

/// The range of trash and deletion timestamps, in milliseconds.
const TIMES: u64 = 8;

static STRIPES: LazyLock<Vec<Stripe>> =
    LazyLock::new(|| [(1, 700), (2, 9_000), (3, 150_000)].map(|(salt, len)| stripe(salt, len)).to_vec());

/// A shard, as a place in [`STRIPES`] and an index.
type Name = (usize, usize);

#[derive(Debug, Clone)]
enum Call {
    Put(Name, u64),
    Read(Name),
    ReadRange(Name, u64, u64),
    Verify(Name),
    /// The first block of a shard rots, and the store finds that out.
    Rot(Name),
    DeleteDamaged(Name),
    TrashDamaged(Name, u64),
    Trash(Name, u64),
    Revive(Name),
    Complete(Name),
    Hold(Name, u64),
    Condemn(Name, u64, u64),
    Delete(Name, u64),
    Expired(u64, Name, usize),
    Keep(u8, u8, usize),
    Compact,
    /// Writes a checkpoint. The numbers are the newest segments to omit, and the segments per step.
    Checkpoint(usize, usize),
    /// Closed cleanly and reopened.
    Reopen,
    /// The power fails between two calls.
    Crash,
}

fn call() -> impl Strategy<Value = Call> {
    let name = || (0..STRIPES.len(), 0..INDICES);
    prop_oneof![
        6 => (name(), 0..5_u64).prop_map(|(name, touched)| Call::Put(name, touched)),
        2 => name().prop_map(Call::Read),
        2 => (name(), any::<u64>(), any::<u64>()).prop_map(|(name, from, to)| Call::ReadRange(name, from, to)),
        1 => name().prop_map(Call::Verify),
        3 => name().prop_map(Call::Rot),
        1 => name().prop_map(Call::DeleteDamaged),
        1 => (name(), 0..TIMES).prop_map(|(name, since)| Call::TrashDamaged(name, since)),
        4 => (name(), 0..TIMES).prop_map(|(name, since)| Call::Trash(name, since)),
        1 => name().prop_map(Call::Revive),
        2 => (name(), 0..5_u64).prop_map(|(name, live_set)| Call::Hold(name, live_set)),
        4 => (name(), 0..6_u64, 0..TIMES).prop_map(|(name, live_set, since)| Call::Condemn(name, live_set, since)),
        1 => name().prop_map(Call::Complete),
        4 => (name(), 0..TIMES).prop_map(|(name, now)| Call::Delete(name, now)),
        1 => (0..TIMES, name(), 0..4_usize).prop_map(|(now, after, limit)| Call::Expired(now, after, limit)),
        2 => (0..VAULTS, any::<u8>(), 0..40_000_usize).prop_map(|(vault, value, len)| Call::Keep(vault, value, len)),
        3 => Just(Call::Compact),
        2 => (0..3_usize, 1..4_usize).prop_map(|(newest, at_once)| Call::Checkpoint(newest, at_once)),
        1 => Just(Call::Reopen),
        1 => Just(Call::Crash),
    ]
}

/// The store and the map.
struct Pair {
    disk: FaultyDisk,
    store: Option<SegmentStore>,
    shards: BTreeMap<ShardKey, ShardInfo>,
    damaged: BTreeMap<ShardKey, ShardInfo>,
    /// The shards that have rotted since the store was opened, and whether any ever has.
    rotted: u64,
    has_rotted: bool,
    heads: BTreeMap<[u8; 32], Vec<u8>>,
}

fn key_of((stripe, index): Name) -> ShardKey {
    key(&STRIPES[stripe], index)
}

/// Reduces an error to its kind, for comparison.
fn plain<T>(outcome: Result<T, StoreError>) -> Result<T, &'static str> {
    outcome.map_err(|error| match error {
        StoreError::NotFound => "not found",
        StoreError::Range => "range",
        other => panic!("where nothing fails: {other:?}"),
    })
}

impl Pair {
    fn new() -> Self {
        let disk = double(1);
        let mut pair = Self {
            disk,
            store: None,
            shards: BTreeMap::new(),
            damaged: BTreeMap::new(),
            rotted: 0,
            has_rotted: false,
            heads: BTreeMap::new(),
        };
        pair.open();
        pair
    }

    fn open(&mut self) {
        self.store = None;
        self.store = Some(SegmentStore::open(Arc::new(self.disk.clone()), options(SEGMENT)).unwrap());
        self.rotted = 0;
        assert!(self.store().recovery_report().is_whole() || self.has_rotted);
        // Rot in an unsealed segment looks like a lost record, so the store has revived its trash.
        for (key, held) in &self.shards {
            if let ShardState::Trash { since_ms } = held.state
                && self.has_rotted
            {
                self.store().trash(*key, since_ms).unwrap();
            }
        }
    }

    fn rot(&mut self, key: ShardKey) {
        let Some(held) = self.shards.remove(&key) else { return };
        damaged::flip(&self.disk, self.store(), key, 0);
        assert!(matches!(self.store().verify(key), Err(StoreError::Corrupt(_))));
        self.damaged.insert(key, held);
        self.rotted += 1;
        self.has_rotted = true;
    }

    fn store(&self) -> &SegmentStore {
        self.store.as_ref().unwrap()
    }

    /// Changes a shard in the map. Fails if it is absent.
    fn change(&mut self, key: ShardKey, change: impl FnOnce(&mut ShardInfo)) -> Result<(), &'static str> {
        self.shards.get_mut(&key).map(change).ok_or("not found")
    }

    fn put(&mut self, name: Name, protected_through_live_set: u64) {
        let (header, shards) = &STRIPES[name.0];
        let shard = &shards[name.1];
        let outcome = self.store().put(header, name.1, shard, &chaining_values(shard), protected_through_live_set);
        let fresh = ShardInfo {
            index: name.1,
            state: ShardState::Live,
            complete: false,
            protected_through_live_set,
            len: shard.len() as u32,
            scheme: header.scheme,
            vault: VaultTag::from(&header.vault),
        };
        let known = self.shards.get(&key_of(name));
        let replaced = known.or(self.damaged.get(&key_of(name)));
        let expected = replaced.map_or(fresh, |held| ShardInfo {
            state: ShardState::Live,
            protected_through_live_set: held.protected_through_live_set.max(protected_through_live_set),
            ..*held
        });
        assert_eq!(plain(outcome), Ok(known.is_none()));
        self.shards.insert(key_of(name), expected);
        self.damaged.remove(&key_of(name));
    }

    fn read(&mut self, name: Name, range: Range<u64>) {
        let key = key_of(name);
        let shard = &STRIPES[name.0].1[name.1];
        let outcome = plain(self.store().read(key, range.clone(), VerifyBy::Store));
        if self.shards.contains_key(&key) && range.end > shard.len() as u64 {
            assert_eq!(outcome.err(), Some("range"));
            return;
        }
        // Reading takes it out of the trash.
        let expected = self.change(key, |held| held.state = ShardState::Live);
        assert_eq!(outcome.as_ref().map(drop), expected.as_ref().copied());
        if let Ok(read) = outcome {
            let from = read.offset as usize;
            let end = read.offset as usize + read.data.len();
            let asked = if range.is_empty() { 0..shard.len() as u64 } else { range };
            assert!(read.offset <= asked.start && asked.end <= end as u64);
            assert!(read.data == shard[from..end] && read.header == *STRIPES[name.0].0.bytes());
        }
    }

    fn call(&mut self, call: &Call) {
        match *call {
            Call::Put(name, touched) => self.put(name, touched),
            Call::Read(name) => self.read(name, 0..0),
            Call::ReadRange(name, from, to) => {
                // Mostly within the shard, and sometimes just past its end.
                let len = STRIPES[name.0].1[name.1].len() as u64 + 2;
                let from = from % len;
                let to = to % len;
                self.read(name, from.min(to)..from.max(to));
            }
            Call::Verify(name) => {
                let expected = self.shards.get(&key_of(name)).map(|held| u64::from(held.len)).ok_or("not found");
                assert_eq!(plain(self.store().verify(key_of(name))), expected);
            }
            Call::Rot(name) => self.rot(key_of(name)),
            Call::DeleteDamaged(name) => {
                let was_damaged = self.damaged.remove(&key_of(name)).is_some();
                assert_eq!(plain(self.store().delete_damaged(key_of(name))), Ok(was_damaged));
            }
            Call::TrashDamaged(name, since_ms) => {
                let state = ShardState::Trash { since_ms };
                self.store().set_damaged_state(key_of(name), state).unwrap();
                self.damaged.entry(key_of(name)).and_modify(|held| held.state = state);
            }
            Call::Trash(name, since_ms) => {
                let outcome = plain(self.store().trash(key_of(name), since_ms));
                let expected = self.change(key_of(name), |held| {
                    if held.state == ShardState::Live {
                        held.state = ShardState::Trash { since_ms };
                    }
                });
                assert_eq!(outcome, expected);
            }
            Call::Revive(name) => {
                let outcome = plain(self.store().revive(key_of(name)));
                assert_eq!(outcome, self.change(key_of(name), |held| held.state = ShardState::Live));
            }
            Call::Hold(name, live_set) => {
                let outcome = plain(self.store().revive_and_protect(key_of(name), live_set));
                let expected = self.change(key_of(name), |held| {
                    (held.state, held.protected_through_live_set) =
                        (ShardState::Live, held.protected_through_live_set.max(live_set));
                });
                assert_eq!(outcome, expected);
            }
            Call::Condemn(name, live_set, since_ms) => {
                let outcome = plain(self.store().trash_unless_protected(key_of(name), live_set, since_ms));
                let mut condemned = false;
                let expected = self.change(key_of(name), |held| {
                    if held.state == ShardState::Live && held.protected_through_live_set < live_set {
                        (held.state, condemned) = (ShardState::Trash { since_ms }, true);
                    }
                });
                assert_eq!(outcome, expected.map(|()| condemned));
            }
            Call::Complete(name) => {
                let outcome = plain(self.store().set_complete(key_of(name)));
                assert_eq!(outcome, self.change(key_of(name), |held| held.complete = true));
            }
            Call::Delete(name, now_ms) => {
                let past = self.expired(now_ms).contains(&key_of(name));
                assert_eq!(plain(self.store().delete(key_of(name), now_ms)), Ok(past));
                if past {
                    self.shards.remove(&key_of(name));
                }
            }
            Call::Expired(now_ms, after, limit) => {
                let after = key_of(after);
                let expected: Vec<_> =
                    self.expired(now_ms).into_iter().filter(|key| *key > after).take(limit).collect();
                assert_eq!(self.store().trashed_until(now_ms, Some(after), limit), expected);
            }
            Call::Keep(vault, value, len) => {
                let payload = vec![value; len];
                self.store().put_fact(RecordKind::Head, [vault; 32], &payload).unwrap();
                self.heads.insert([vault; 32], payload);
            }
            Call::Compact => while self.store().compact().unwrap().is_some() {},
            Call::Checkpoint(newest, at_once) => {
                Checkpointer::new(self.store()).verify_some_segments(at_once).unwrap();
                while Checkpointer::new(self.store()).write_step_with(newest, at_once).unwrap() > 0 {}
            }
            Call::Reopen => self.open(),
            Call::Crash => {
                self.disk.power_cycle();
                self.open();
            }
        }
    }

    /// The map's shards whose trash time has expired.
    fn expired(&self, now_ms: u64) -> Vec<ShardKey> {
        let past = |held: &ShardInfo| matches!(held.state, ShardState::Trash { since_ms } if since_ms <= now_ms);
        self.shards.iter().filter(|(_, held)| past(held)).map(|(key, _)| *key).collect()
    }

    fn compare(&self) {
        let store = self.store();
        for (header, _) in STRIPES.iter() {
            let expected: Vec<ShardInfo> =
                self.shards.iter().filter(|(key, _)| key.stripe == header.id()).map(|(_, held)| *held).collect();
            assert_eq!(store.shards_of(&header.id()), expected);
            assert_eq!(store.header(&header.id()).is_ok(), !expected.is_empty());
        }
        let mut stripes: Vec<StripeId> = self.shards.keys().map(|key| key.stripe).collect();
        stripes.dedup();
        assert_eq!(store.stripes(None, usize::MAX), stripes);
        assert_eq!(store.trashed_until(TIMES, None, usize::MAX), self.expired(TIMES));
        let live = self.shards.values().filter(|held| held.state == ShardState::Live).count();
        assert_eq!((store.usage().shards, store.usage().damaged == 0), (live as u64, self.damaged.is_empty()));
        assert_eq!(store.impaired_keys(None, usize::MAX), Vec::from_iter(self.damaged.keys().copied()));
        for (key, held) in &self.damaged {
            assert!(store.impaired_shards(&key.stripe).contains(held));
            let (_, shards) = STRIPES.iter().find(|(header, _)| header.id() == key.stripe).unwrap();
            assert!(store.read_impaired(*key, 0..0).unwrap().data[1..] == shards[key.index][1..]);
        }
        assert_eq!(store.fact_keys(RecordKind::Head), self.heads.keys().copied().collect::<Vec<_>>());
        for (vault, payload) in &self.heads {
            assert_eq!(store.read_fact(RecordKind::Head, *vault).unwrap(), payload);
        }
        assert_eq!((store.lost_count(), store.write_failures()), (self.rotted, 0));
        store.with_table(LogTable::check);
    }
}

#[test]
fn a_put_over_a_damaged_shard_keeps_its_protection() {
    let shard = (0, 2);
    let mut pair = Pair::new();
    for call in [
        Call::Put(shard, 1),
        Call::Complete(shard),
        Call::Rot(shard),
        Call::Put(shard, 0),
        Call::Rot(shard),
        Call::Crash,
    ] {
        pair.call(&call);
        pair.compare();
    }
    assert_eq!(pair.damaged[&key_of(shard)].protected_through_live_set, 1);
}

proptest! {
    #![proptest_config(Config { cases: 1_000, ..Config::default() })]

    #[test]
    #[ignore = "slow"]
    fn where_nothing_fails_the_store_is_a_map(calls in proptest::collection::vec(call(), 1..60)) {
        let mut pair = Pair::new();
        for call in &calls {
            pair.call(call);
            pair.compare();
        }
        // All bytes survive a restart.
        pair.open();
        pair.compare();
        let held: Vec<ShardKey> = pair.shards.keys().copied().collect();
        for (stripe, index) in (0..STRIPES.len()).flat_map(|stripe| (0..INDICES).map(move |index| (stripe, index))) {
            if held.contains(&key_of((stripe, index))) {
                pair.read((stripe, index), 0..0);
            }
        }
    }
}
