//! Checks one *segment*, a file of the store's log, for fsck. It applies the records to the in-memory log table as a
//! start would, and identifies the damaged parts.
//!
//! A *sealed* segment ends with a *footer* that repeats its records' headers, and a *seal* block that points to the
//! footer. Any other segment is scanned, and a *gap* is a region in which no valid record was found. A *state record*
//! changes a shard's flags, such as whether it is in the trash. A shard's *generation* identifies the put that stored
//! it.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use potluck_proto::id::StripeId;

use super::{CheckDepth, DamageImpact, DamagedPart, PartKind, SegmentReport, SegmentState};
use crate::store::ShardKey;
use crate::store::segments::disk::{Disk, DiskFile};
use crate::store::segments::format::{
    BLOCK, RECORD_LEN, Record, RecordHeader, RecordKind, Seal, SegmentHeader, StoreId,
};
use crate::store::segments::log::segment_name;
use crate::store::segments::recovery::{LogGap, ReadAheadBuffer, SegmentContents, UnusableSegment, read_segment};
use crate::store::segments::table::{LogTable, RecordLocation};

/// A record's subject: kind, key and index. All records about a shard use `RecordKind::Shard`.
type RecordKey = (RecordKind, [u8; 32], u8);

/// The state of a check, which reads segments in order.
pub(super) struct Checker {
    store: StoreId,
    depth: CheckDepth,
    pub(super) segments: Vec<SegmentReport>,
    pub(super) table: LogTable,
    /// The number of records of each kind.
    pub(super) kinds: BTreeMap<RecordKind, u64>,
    /// Damaged records by subject, to detect when a newer record supersedes one.
    damaged: BTreeMap<RecordKey, Vec<DamagedRecord>>,
    /// The damaged records that a newer record has superseded.
    pub(super) superseded: BTreeSet<RecordLocation>,
    /// The newest segment in which records may have been lost.
    pub(super) last_incomplete_segment: Option<u64>,
}

struct DamagedRecord {
    place: RecordLocation,
    kind: RecordKind,
    generation: u64,
    sequence: u64,
}

impl DamagedRecord {
    /// Whether `header`, a record with the same subject, supersedes this one.
    fn is_superseded_by(&self, header: &RecordHeader) -> bool {
        header.sequence > self.sequence
            && match header.kind {
                RecordKind::Delete => header.generation >= self.generation,
                kind if kind.is_state() => self.kind.is_state(),
                _ => true,
            }
    }
}

fn record_key(kind: RecordKind, key: [u8; 32], index: u8) -> RecordKey {
    (if kind == RecordKind::Delete || kind.is_state() { RecordKind::Shard } else { kind }, key, index)
}

impl Checker {
    pub(super) fn new(store: StoreId, depth: CheckDepth) -> Self {
        Self {
            store,
            depth,
            segments: Vec::new(),
            table: LogTable::default(),
            kinds: BTreeMap::new(),
            damaged: BTreeMap::new(),
            superseded: BTreeSet::new(),
            last_incomplete_segment: None,
        }
    }

    /// Applies a record to the table, and notes which damaged records it supersedes.
    fn apply(&mut self, header: &RecordHeader) {
        *self.kinds.entry(header.kind).or_default() += 1;
        self.table.apply(header);
        let Some(damaged) = self.damaged.get(&record_key(header.kind, header.key, header.index)) else { return };
        self.superseded.extend(damaged.iter().filter(|older| older.is_superseded_by(header)).map(|older| older.place));
    }

    /// Notes a damaged part, and sets its field `older`. Call it before applying the records that follow the part.
    fn note_damage(&mut self, segment: u64, part: &mut DamagedPart) {
        let PartKind::Record { kind, key, index, generation, sequence } = part.kind else { return };
        part.older = match kind {
            RecordKind::Shard => {
                let shard = ShardKey { stripe: StripeId(key), index: index.into() };
                self.table.entry(&shard).map(|entry| entry.location)
            }
            _ => self.table.fact(kind, key).map(|fact| fact.location),
        };
        let place = RecordLocation { segment, offset: part.offset };
        let damaged = DamagedRecord { place, kind, generation, sequence };
        self.damaged.entry(record_key(kind, key, index)).or_default().push(damaged);
    }
}

/// Reads a segment and adds its findings to `checker`.
pub(super) fn check_segment(checker: &mut Checker, disk: &dyn Disk, segment: u64) {
    let mut report =
        SegmentReport { segment, bytes: 0, records: 0, missing: 0, state: SegmentState::Empty, parts: Vec::new() };
    let read = disk.open(&segment_name(segment)).map_err(UnusableSegment::from).and_then(|file| {
        report.bytes = file.len()?;
        Ok((read_segment(&*file, checker.store, segment)?, file))
    });
    match read {
        Ok((contents, file)) => {
            report.state = if contents.sealed { SegmentState::Sealed } else { SegmentState::Open };
            find_damage(checker, &*file, &contents, &mut report);
            apply_records(checker, &contents, &mut report);
        }
        Err(UnusableSegment::Empty) => {}
        Err(why) => {
            report.state = match why {
                UnusableSegment::Newer(error) => SegmentState::Newer(error.to_string()),
                UnusableSegment::Disk(error) => SegmentState::Unreadable(error.to_string()),
                UnusableSegment::Foreign | UnusableSegment::Empty => SegmentState::Foreign,
            };
            checker.table.mark_unread(segment);
            checker.last_incomplete_segment = Some(segment);
        }
    }
    checker.segments.push(report);
}

/// Adds the segment's damaged parts to `report`.
fn find_damage(checker: &Checker, file: &dyn DiskFile, contents: &SegmentContents, report: &mut SegmentReport) {
    let mut window = ReadAheadBuffer::new(file);
    let first = window.get(0, BLOCK as u64).map(SegmentHeader::decode);
    // What is wrong with the segment's header, and whether it is unreadable.
    let header_damage = match first {
        Ok(Ok(_)) => None,
        Ok(Err(error)) => Some((error.to_string(), false)),
        Err(error) => Some((read_failure(&error), true)),
    };
    if let Some((why, unreadable)) = header_damage {
        let part = DamagedPart { unreadable, ..part(0, BLOCK as u64, PartKind::SegmentHeader, why) };
        report.parts.push(DamagedPart { impact: DamageImpact::Redundant, ..part });
    }
    if !contents.sealed {
        let mut parts = GapScanner { store: checker.store, window }.parts(contents, report);
        report.parts.append(&mut parts);
    } else if checker.depth == CheckDepth::Full {
        let damaged = contents.records.iter().filter_map(|header| check_listed(&mut window, checker.store, header));
        report.parts.extend(damaged);
    }
}

/// Verifies a record against `header`, its entry in the footer. Returns `None` if it is intact.
fn check_listed(window: &mut ReadAheadBuffer<'_>, store: StoreId, header: &RecordHeader) -> Option<DamagedPart> {
    let (why, unreadable) = match window.get(header.offset, header.extent()) {
        Ok(bytes) => match Record::decode(bytes, store, header.segment, header.offset) {
            Ok(record) if record.header == *header => return None,
            Ok(_) => ("another record than the footer lists".into(), false),
            Err(error) => (error.to_string(), false),
        },
        Err(error) => (read_failure(&error), true),
    };
    Some(DamagedPart { unreadable, ..record_part(header, header.extent(), why, true) })
}

/// Applies the records in recovery order, and notes the damaged parts between them.
fn apply_records(checker: &mut Checker, contents: &SegmentContents, report: &mut SegmentReport) {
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
        checker.table.mark_damaged_segment(segment, contents.unreadable);
    }
    if contents.may_lack_records() {
        checker.last_incomplete_segment = Some(segment);
    }
}

fn read_failure(error: &io::Error) -> String {
    format!("the disk does not give it: {error}")
}

/// Creates a damaged part whose impact is not known yet.
fn part(offset: u64, len: u64, kind: PartKind, why: String) -> DamagedPart {
    DamagedPart { offset, len, kind, why, unreadable: false, impact: DamageImpact::Unknown, older: None }
}

/// Describes a damaged record whose header is known. In a sealed segment the header comes from the footer.
fn record_part(header: &RecordHeader, len: u64, why: String, sealed: bool) -> DamagedPart {
    let RecordHeader { kind, key, index, generation, sequence, .. } = *header;
    let what = PartKind::Record { kind, key, index, generation, sequence };
    // The footer holds a full copy of every header-only record.
    let bare = kind == RecordKind::Delete || kind.is_state();
    let repeated = matches!(kind, RecordKind::Padding | RecordKind::Footer) || (sealed && bare);
    let impact = if repeated { DamageImpact::Redundant } else { DamageImpact::Unknown };
    DamagedPart { impact, ..part(header.offset, len, what, why) }
}

/// Examines the gaps of a segment that has no valid footer.
struct GapScanner<'a> {
    store: StoreId,
    window: ReadAheadBuffer<'a>,
}

impl GapScanner<'_> {
    /// Turns the gaps into damaged parts. A gap at the end of a segment that was never sealed counts as a torn write.
    fn parts(&mut self, contents: &SegmentContents, report: &mut SegmentReport) -> Vec<DamagedPart> {
        let segment = report.segment;
        let block = BLOCK as u64;
        let last = contents.records.last();
        let records_end = last.map_or(block, |header| header.offset + header.extent());
        // The gaps after the last valid record.
        let tails: Vec<&LogGap> =
            contents.gaps.iter().filter(|gap| last.is_none_or(|header| gap.offset > header.offset)).collect();

        // A surviving footer header or seal shows that the segment was once sealed.
        let footer = std::iter::once(records_end)
            .chain(tails.iter().flat_map(|gap| [gap.offset, gap.offset + gap.len]))
            .find_map(|at| self.header(segment, at).filter(|header| header.kind == RecordKind::Footer));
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
                let seal = part(gap.offset, len, PartKind::Seal, gap.why.clone());
                parts.push(DamagedPart { impact: DamageImpact::Redundant, ..seal });
                continue;
            }
            self.split(gap, report.bytes, &mut parts);
            if !was_sealed && tails.contains(&gap) {
                for part in &mut parts[from..] {
                    part.impact = DamageImpact::Torn;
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

    /// Splits a gap into the records whose headers survive and the unknown regions between them, and adds those to
    /// `parts`.
    fn split(&mut self, gap: &LogGap, file_len: u64, parts: &mut Vec<DamagedPart>) {
        // A gap is rounded up to whole blocks.
        let end = (gap.offset + gap.len).min(file_len);
        let from = parts.len();
        let mut at = gap.offset;
        while at < end {
            let Some(header) = self.header(gap.segment, at) else {
                let next = (at + 1).next_multiple_of(BLOCK as u64).min(end);
                let unreadable = self.window.get(at, next - at).is_err();
                match parts[from..].last_mut().filter(|last| last.kind == PartKind::Unknown) {
                    Some(last) => {
                        last.len += next - at;
                        last.unreadable |= unreadable;
                    }
                    None => {
                        parts.push(DamagedPart {
                            unreadable,
                            ..part(at, next - at, PartKind::Unknown, gap.why.clone())
                        });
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
            parts.push(DamagedPart { unreadable, ..record_part(&header, len, why, false) });
            at += header.extent();
        }
        if gap.len == 0 {
            parts.push(part(gap.offset, 0, PartKind::Unknown, gap.why.clone()));
        }
    }
}
