//! Checks one segment: applies its records to the table as recovery does, and identifies its damaged parts.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use super::{Depth, Part, SegmentReport, Standing, State, What};
use crate::store::ShardKey;
use crate::store::segments::disk::{Disk, DiskFile};
use crate::store::segments::format::{BLOCK, Kind, RECORD_LEN, Record, RecordHeader, Seal, SegmentHeader, StoreId};
use crate::store::segments::log::segment_name;
use crate::store::segments::recovery::{Contents, Gap, Unusable, Window, read_segment};
use crate::store::segments::table::{Place, Table};
use potluck_proto::id::StripeId;

/// A record's subject: kind, key and index. All records about a shard use `Kind::Shard`.
type RecordKey = (Kind, [u8; 32], u8);

/// The state of a check, which reads segments in order.
pub(super) struct Reading {
    store: StoreId,
    depth: Depth,
    pub(super) segments: Vec<SegmentReport>,
    pub(super) table: Table,
    pub(super) kinds: BTreeMap<Kind, u64>,
    /// Damaged records by subject, to detect when a newer record supersedes one.
    damaged: BTreeMap<RecordKey, Vec<DamagedRecord>>,
    pub(super) superseded: BTreeSet<Place>,
    /// The newest segment in which records may have been lost.
    pub(super) doubted: Option<u64>,
}

struct DamagedRecord {
    place: Place,
    kind: Kind,
    generation: u64,
    sequence: u64,
}

impl DamagedRecord {
    /// Whether `header`, a record with the same subject, supersedes this one.
    fn is_superseded_by(&self, header: &RecordHeader) -> bool {
        header.sequence > self.sequence
            && match header.kind {
                Kind::Delete => header.generation >= self.generation,
                kind if kind.is_state() => self.kind.is_state(),
                _ => true,
            }
    }
}

fn record_key(kind: Kind, key: [u8; 32], index: u8) -> RecordKey {
    (if kind == Kind::Delete || kind.is_state() { Kind::Shard } else { kind }, key, index)
}

impl Reading {
    pub(super) fn new(store: StoreId, depth: Depth) -> Self {
        Self {
            store,
            depth,
            segments: Vec::new(),
            table: Table::default(),
            kinds: BTreeMap::new(),
            damaged: BTreeMap::new(),
            superseded: BTreeSet::new(),
            doubted: None,
        }
    }

    fn apply(&mut self, header: &RecordHeader) {
        *self.kinds.entry(header.kind).or_default() += 1;
        self.table.apply(header);
        let Some(damaged) = self.damaged.get(&record_key(header.kind, header.key, header.index)) else { return };
        self.superseded.extend(damaged.iter().filter(|older| older.is_superseded_by(header)).map(|older| older.place));
    }

    /// Notes a damaged part. Call it before applying the records that follow the part.
    fn note_damage(&mut self, segment: u64, part: &mut Part) {
        let What::Record { kind, key, index, generation, sequence } = part.what else { return };
        part.older = match kind {
            Kind::Shard => {
                let shard = ShardKey { stripe: StripeId(key), index: index.into() };
                self.table.entry(&shard).map(|entry| entry.place)
            }
            _ => self.table.fact(kind, key).map(|fact| fact.place),
        };
        let place = Place { segment, offset: part.offset };
        let damaged = DamagedRecord { place, kind, generation, sequence };
        self.damaged.entry(record_key(kind, key, index)).or_default().push(damaged);
    }
}

/// Reads a segment and adds its findings to `checker`.
pub(super) fn read_one(checker: &mut Reading, disk: &dyn Disk, segment: u64) {
    let mut report =
        SegmentReport { segment, bytes: 0, records: 0, missing: 0, state: State::Empty, parts: Vec::new() };
    let read = disk.open(&segment_name(segment)).map_err(Unusable::from).and_then(|file| {
        report.bytes = file.len()?;
        Ok((read_segment(&*file, checker.store, segment)?, file))
    });
    match read {
        Ok((contents, file)) => {
            report.state = if contents.sealed { State::Sealed } else { State::Open };
            find_damage(checker, &*file, &contents, &mut report);
            apply_records(checker, &contents, &mut report);
        }
        Err(Unusable::Empty) => {}
        Err(why) => {
            report.state = match why {
                Unusable::Newer(error) => State::Newer(error.to_string()),
                Unusable::Disk(error) => State::Unreadable(error.to_string()),
                Unusable::Foreign | Unusable::Empty => State::Foreign,
            };
            checker.table.set_blind(segment);
            checker.doubted = Some(segment);
        }
    }
    checker.segments.push(report);
}

/// Adds the segment's damaged parts to `report`.
fn find_damage(checker: &Reading, file: &dyn DiskFile, contents: &Contents, report: &mut SegmentReport) {
    let mut window = Window::new(file);
    let first = window.get(0, BLOCK as u64).map(SegmentHeader::decode);
    let header_damage = match first {
        Ok(Ok(_)) => None,
        Ok(Err(error)) => Some((error.to_string(), false)),
        Err(error) => Some((read_failure(&error), true)),
    };
    if let Some((why, unreadable)) = header_damage {
        let part = Part { unreadable, ..part(0, BLOCK as u64, What::First, why) };
        report.parts.push(Part { standing: Standing::Repeated, ..part });
    }
    if !contents.sealed {
        let mut parts = GapScanner { store: checker.store, window }.parts(contents, report);
        report.parts.append(&mut parts);
    } else if checker.depth == Depth::Whole {
        let damaged = contents.records.iter().filter_map(|header| check_listed(&mut window, checker.store, header));
        report.parts.extend(damaged);
    }
}

/// Compares a record with its footer entry.
fn check_listed(window: &mut Window<'_>, store: StoreId, header: &RecordHeader) -> Option<Part> {
    let (why, unreadable) = match window.get(header.offset, header.extent()) {
        Ok(bytes) => match Record::decode(bytes, store, header.segment, header.offset) {
            Ok(record) if record.header == *header => return None,
            Ok(_) => ("another record than the footer lists".into(), false),
            Err(error) => (error.to_string(), false),
        },
        Err(error) => (read_failure(&error), true),
    };
    Some(Part { unreadable, ..record_part(header, header.extent(), why, true) })
}

/// Applies the records in recovery order, and notes the damaged parts between them.
fn apply_records(checker: &mut Reading, contents: &Contents, report: &mut SegmentReport) {
    let segment = report.segment;
    report.records = contents.records.len() as u64;
    checker.table.begin_segment(segment);
    let mut parts = report.parts.iter_mut().peekable();
    for header in &contents.records {
        while let Some(part) = parts.next_if(|part| part.offset <= header.offset) {
            checker.note_damage(segment, part);
        }
        checker.apply(header);
    }
    for part in parts {
        checker.note_damage(segment, part);
    }
    if !contents.gaps.is_empty() {
        checker.table.distrust(segment, contents.unreadable);
    }
    if contents.may_lack_records() {
        checker.doubted = Some(segment);
    }
}

fn read_failure(error: &io::Error) -> String {
    format!("the disk does not give it: {error}")
}

fn part(offset: u64, len: u64, what: What, why: String) -> Part {
    Part { offset, len, what, why, unreadable: false, standing: Standing::Unknown, older: None }
}

/// Describes a damaged record whose header is known. In a sealed segment the header comes from the footer.
fn record_part(header: &RecordHeader, len: u64, why: String, sealed: bool) -> Part {
    let RecordHeader { kind, key, index, generation, sequence, .. } = *header;
    let what = What::Record { kind, key, index, generation, sequence };
    // The footer holds a full copy of every header-only record.
    let bare = kind == Kind::Delete || kind.is_state();
    let repeated = matches!(kind, Kind::Padding | Kind::Footer) || (sealed && bare);
    let standing = if repeated { Standing::Repeated } else { Standing::Unknown };
    Part { standing, ..part(header.offset, len, what, why) }
}

/// Examines the gaps of a segment that has no valid footer.
struct GapScanner<'a> {
    store: StoreId,
    window: Window<'a>,
}

impl GapScanner<'_> {
    /// Turns the gaps into damaged parts. A gap at the end of a segment that was never sealed counts as a torn write.
    fn parts(&mut self, contents: &Contents, report: &mut SegmentReport) -> Vec<Part> {
        let segment = report.segment;
        let block = BLOCK as u64;
        let last = contents.records.last();
        let records_end = last.map_or(block, |header| header.offset + header.extent());
        let tails: Vec<&Gap> =
            contents.gaps.iter().filter(|gap| last.is_none_or(|header| gap.offset > header.offset)).collect();

        // A surviving footer header or seal shows that the segment was once sealed.
        let footer = std::iter::once(records_end)
            .chain(tails.iter().flat_map(|gap| [gap.offset, gap.offset + gap.len]))
            .find_map(|at| self.header(segment, at).filter(|header| header.kind == Kind::Footer));
        let seal = report.bytes.checked_sub(block).and_then(|at| Seal::decode(self.window.get(at, block).ok()?).ok());
        let seal = seal.filter(|seal| (seal.store, seal.segment) == (self.store, segment));
        report.missing = seal.map_or(0, |seal| u64::from(seal.count).saturating_sub(contents.records.len() as u64));
        let was_sealed = seal.is_some() || footer.is_some();
        let footer_end = footer.map(|header| (header.offset + header.extent()).next_multiple_of(block));

        let mut parts = Vec::new();
        for gap in &contents.gaps {
            let from = parts.len();
            if footer_end.is_some_and(|end| gap.offset >= end) {
                let len = gap.len.min(report.bytes - gap.offset);
                let seal = part(gap.offset, len, What::Seal, gap.why.clone());
                parts.push(Part { standing: Standing::Repeated, ..seal });
                continue;
            }
            self.split(gap, report.bytes, &mut parts);
            if !was_sealed && tails.contains(&gap) {
                for part in &mut parts[from..] {
                    part.standing = Standing::Torn;
                }
            }
        }
        parts
    }

    /// Returns the record header at `at`, if it is valid and was written for that offset.
    fn header(&mut self, segment: u64, at: u64) -> Option<RecordHeader> {
        let header = RecordHeader::decode(self.window.get(at, RECORD_LEN as u64).ok()?).ok()?;
        header.expect_at(self.store, segment, at).is_ok().then_some(header)
    }

    /// Splits a gap into the records whose headers survive.
    fn split(&mut self, gap: &Gap, file_len: u64, parts: &mut Vec<Part>) {
        // A gap is rounded up to whole blocks.
        let end = (gap.offset + gap.len).min(file_len);
        let from = parts.len();
        let mut at = gap.offset;
        while at < end {
            let Some(header) = self.header(gap.segment, at) else {
                let next = (at + 1).next_multiple_of(BLOCK as u64).min(end);
                let unreadable = self.window.get(at, next - at).is_err();
                match parts[from..].last_mut().filter(|last| last.what == What::Unknown) {
                    Some(last) => {
                        last.len += next - at;
                        last.unreadable |= unreadable;
                    }
                    None => {
                        parts.push(Part { unreadable, ..part(at, next - at, What::Unknown, gap.why.clone()) });
                    }
                }
                at = next;
                continue;
            };
            let (why, unreadable) = match self.window.get(at, header.extent()) {
                Ok(bytes) => match Record::decode(bytes, self.store, gap.segment, at) {
                    Ok(_) => (gap.why.clone(), false),
                    Err(error) => (error.to_string(), false),
                },
                Err(error) => (read_failure(&error), true),
            };
            let len = header.extent().min(end - at);
            parts.push(Part { unreadable, ..record_part(&header, len, why, false) });
            at += header.extent();
        }
        if gap.len == 0 {
            parts.push(part(gap.offset, 0, What::Unknown, gap.why.clone()));
        }
    }
}
