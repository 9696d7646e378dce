//! The heads of one vault that this replica has held, thinned to a budget. It sends nothing and stores nothing.
//!
//! Only this node's clocks count, and a head is worth the time between its device's previous and next one. A device
//! that commits more often therefore only makes its own heads cheaper. Layout: FORMAT.md, "History".

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use potluck_proto::encoding::{DecodeError, Decoder, Encoder};
use potluck_proto::head::{HEAD_LIMIT, SignedHead};
use potluck_proto::id::DeviceId;
use potluck_proto::wire;

/// Most bytes of heads: about 600 usual ones.
const BUDGET: usize = 256 << 10;

/// Beyond this age in milliseconds, a head is kept only to cover its part of the time: twice the default delay.
const RECENT_MS: u64 = 60 * 86_400_000;

/// Stands for a time that has not come yet.
const OPEN: u64 = u64::MAX;

const VERSION: u16 = 1;

#[derive(Debug, Clone, PartialEq, Eq)]
struct Entry {
    head: Bytes,
    device: DeviceId,
    live_set: u64,
    is_guests: bool,
    /// When its device's previous head came, when it came, and when the next came, in milliseconds since 1970.
    after_ms: u64,
    came_ms: u64,
    went_ms: u64,
    /// The node's running time when a later live set was ripe.
    swept_ms: u64,
}

/// Heads in the order of their arrival.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Timeline(Vec<Entry>);

impl Timeline {
    /// Adds a head, and returns whether it is new.
    pub(crate) fn note(&mut self, head: &SignedHead, now_ms: u64) -> bool {
        if self.0.iter().rev().any(|entry| entry.head == head.bytes()) {
            return false;
        }
        let device = head.device.device();
        let mut after_ms = now_ms;
        if let Some(last) = self.0.iter_mut().rfind(|entry| entry.device == device) {
            (last.went_ms, after_ms) = (last.went_ms.min(now_ms), last.came_ms);
        }
        let live_set = head.live_set;
        let is_guests = head.is_guests();
        let head = head.bytes().clone();
        self.0.push(Entry {
            head,
            device,
            live_set,
            is_guests,
            after_ms,
            came_ms: now_ms,
            went_ms: OPEN,
            swept_ms: OPEN,
        });
        if self.bytes() > BUDGET {
            self.thin(now_ms);
        }
        true
    }

    fn bytes(&self) -> usize {
        self.0.iter().map(|entry| entry.head.len()).sum()
    }

    /// Half of the budget keeps the recent heads that lasted longest. The rest covers all time, the older more thinly.
    fn thin(&mut self, now_ms: u64) {
        let mut is_kept = self.longest_lasting(now_ms);
        while self.bytes() > BUDGET / 8 * 7 {
            let mut last = BTreeMap::new();
            let mut next = BTreeMap::new();
            let from = Vec::from_iter(self.0.iter().map(|entry| last.insert(entry.device, entry.came_ms).unwrap_or(0)));
            let worth = self.0.iter().enumerate().rev().map(|(index, entry)| {
                let until = next.insert(entry.device, entry.came_ms).unwrap_or(now_ms);
                let [gap, age] = [until, now_ms].map(|end| end.abs_diff(from[index]) as f64 + 1.0);
                (index, gap / age / entry.head.len() as f64)
            });
            let least = worth.filter(|(index, _)| !is_kept[*index]).min_by(|left, right| left.1.total_cmp(&right.1));
            let Some((index, _)) = least else { return };
            self.0.remove(index);
            is_kept.remove(index);
        }
    }

    fn longest_lasting(&self, now_ms: u64) -> Vec<bool> {
        let is_recent = |(_, entry): &(usize, &Entry)| now_ms.saturating_sub(entry.went_ms) < RECENT_MS;
        let mut recent: Vec<_> = self.0.iter().enumerate().filter(is_recent).collect();
        // By powers of two, so that the older of two similar heads stays.
        recent.sort_by_key(|(_, entry)| {
            let lasted = entry.went_ms.min(now_ms).saturating_sub(entry.after_ms);
            Reverse((lasted / (1 + entry.head.len() as u64 / 1024)).checked_ilog2())
        });
        let mut is_kept = vec![false; self.0.len()];
        let mut bytes = 0;
        for (index, entry) in recent {
            bytes += entry.head.len();
            is_kept[index] = bytes <= BUDGET / 2;
        }
        is_kept
    }

    /// Drops the heads that have been older than the `delay_elapsed` live set for the `trash` time. Returns whether
    /// anything has changed.
    pub(crate) fn advance(&mut self, running_ms: u64, delay_elapsed: u64, trash: Duration) -> bool {
        let mut has_changed = false;
        self.0.retain_mut(|entry| {
            let since_ms = if entry.live_set < delay_elapsed { entry.swept_ms.min(running_ms) } else { OPEN };
            let stays = since_ms == OPEN || Duration::from_millis(running_ms - since_ms) < trash;
            has_changed |= std::mem::replace(&mut entry.swept_ms, since_ms) != since_ms || !stays;
            stays
        });
        has_changed
    }

    /// Adds the heads of other nodes' histories. Of two times for one head, the earlier counts.
    pub(crate) fn adopt(&mut self, mut heads: Vec<(u64, SignedHead)>) {
        let own = std::mem::take(&mut self.0).into_iter();
        heads.extend(own.filter_map(|entry| Some((entry.came_ms, SignedHead::decode(entry.head).ok()?))));
        heads.sort_by_key(|(time_ms, _)| *time_ms);
        heads.iter().for_each(|(time_ms, head)| _ = self.note(head, *time_ms));
    }

    pub(crate) fn to_wire(&self) -> Vec<wire::PastHead> {
        self.0.iter().map(|entry| wire::PastHead { head: entry.head.clone(), time_ms: entry.came_ms }).collect()
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut encoder = Encoder::new();
        encoder.u16(VERSION);
        for entry in &self.0 {
            encoder.bytes(&entry.head).raw(entry.device.as_bytes()).u64(entry.live_set).u8(entry.is_guests.into());
            encoder.u64(entry.after_ms).u64(entry.came_ms).u64(entry.went_ms).u64(entry.swept_ms);
        }
        [blake3::hash(encoder.as_slice()).as_bytes(), encoder.as_slice()].concat()
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let sound = bytes.split_first_chunk().filter(|(sum, rest)| blake3::hash(rest).as_bytes() == *sum);
        let (_, bytes) = sound.ok_or(DecodeError::Invalid { field: "checksum", why: "does not match" })?;
        let mut decoder = Decoder::new(bytes);
        let mut entries = Vec::new();
        decoder.version("history", VERSION)?;
        while decoder.left() > 0 {
            entries.push(Entry {
                head: Bytes::copy_from_slice(decoder.bytes("head", HEAD_LIMIT)?),
                device: decoder.id("device")?,
                live_set: decoder.u64("sweep")?,
                is_guests: decoder.u8("guest")? == 1,
                after_ms: decoder.u64("after")?,
                came_ms: decoder.u64("came")?,
                went_ms: decoder.u64("went")?,
                swept_ms: decoder.u64("running time")?,
            });
        }
        Ok(Self(entries))
    }
}

#[cfg(test)]
mod tests {
    use potluck_proto::cert::{DeviceCert, Rights};
    use potluck_proto::head::{Head, VersionVector};
    use potluck_proto::id::{ClusterId, Digest};
    use potluck_proto::key::SecretKey;

    use super::*;

    const HOUR: u64 = 3_600_000;

    fn head(counter: u64, live_set: u64, width: u64) -> SignedHead {
        let key = SecretKey::from_seed(&[1; 32]);
        let mut vector = VersionVector::default();
        (1..=width).for_each(|number| vector.set(number, counter));
        let device = DeviceCert::issue(&key, key.public().into(), Rights::ALL, 0, 0);
        let cluster = ClusterId([0; 32]);
        let live_set_hash = Digest::default();
        Head { cluster, device, vector, live_set, live_set_hash, created_ms: 0, root: vec![0; 135] }.sign(&key)
    }

    #[test]
    fn no_flood_pushes_out_a_night_even_if_it_begins_at_once() {
        let month = 30 * 24 * HOUR;
        for (count, pause, width) in
            [(4000, 1, 1), (4000, month / 4000, 1), (700, month / 700, 1), (40, month / 40, 4000)]
        {
            let mut timeline = Timeline::default();
            let good = Vec::from_iter((1..=30).map(|day| head(day, 0, 1)));
            good.iter().zip(1..).for_each(|(head, day)| _ = timeline.note(head, day * 24 * HOUR));
            for number in 0..count {
                timeline.note(&head(100 + number, number, width), month + number * pause);
                assert!(timeline.bytes() <= BUDGET);
            }
            assert!(good.iter().all(|head| !timeline.note(head, 0)), "{count} heads, {pause} ms apart");
        }
    }

    #[test]
    fn a_steady_stream_of_commits_leaves_some_of_every_day() {
        let mut timeline = Timeline::default();
        (0..30 * 24 * 6).for_each(|number| _ = timeline.note(&head(number + 1, 0, 1), number * HOUR / 6));
        let longest = timeline.0.windows(2).map(|two| two[1].came_ms - two[0].came_ms).max().unwrap();
        assert!(longest < 24 * HOUR, "{} hours", longest / HOUR);
    }

    #[test]
    fn a_newcomer_adopts_the_older_heads_and_keeps_them_until_the_trash_is_emptied() {
        let mut timeline = Timeline::default();
        let trash = Duration::from_millis(HOUR);
        timeline.note(&head(2, 1, 1), 50);
        timeline.adopt(vec![(10, head(1, 0, 1)), (20, head(2, 1, 1))]);
        assert!(timeline.to_wire().iter().map(|past| past.time_ms).eq([10, 20]));
        assert!(!timeline.advance(5 * HOUR, 0, trash));
        assert!(timeline.advance(9 * HOUR, 1, trash) && !timeline.advance(10 * HOUR - 1, 1, trash));

        let mut bytes = timeline.encode();
        assert_eq!(Timeline::decode(&bytes).unwrap(), timeline);
        *bytes.last_mut().unwrap() ^= 1;
        assert!(Timeline::decode(&bytes).is_err());
        assert!(timeline.advance(10 * HOUR, 1, trash) && timeline.0.len() == 1);
    }
}
