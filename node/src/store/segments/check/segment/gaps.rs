//! Finds out for fsck what was in the *gaps* of a segment: the regions of a log file in which a scan found no valid
//! record.
//!
//! A segment is scanned if it has no valid *footer*, the list of its records, or no valid *seal*, the last block, which
//! points to the footer. Either it was never finished, or those parts are damaged. In an unfinished segment, a gap at
//! the end is a *torn* write: a crash interrupted it, and it was never acknowledged.

use super::{Damage, verify_record};
use crate::store::segments::check::{DamageImpact, DamagedPart, PartKind, SegmentReport};
use crate::store::segments::format::{BLOCK, RECORD_HEADER_LEN, RecordHeader, RecordKind, Seal, StoreId};
use crate::store::segments::recovery::{LogGap, ReadAheadBuffer, SegmentContents};

/// Examines the gaps of one segment.
pub(super) struct GapScanner<'a> {
    pub(super) store: StoreId,
    pub(super) segment: u64,
    pub(super) file_len: u64,
    pub(super) buffer: ReadAheadBuffer<'a>,
}

impl GapScanner<'_> {
    /// Adds the gaps to `report` as damaged parts. Also sets its number of missing records, if a seal has survived.
    pub(super) fn classify_gaps(&mut self, contents: &SegmentContents, report: &mut SegmentReport) {
        let last_record = contents.records.last();
        let trailing_gaps: Vec<&LogGap> =
            contents.gaps.iter().filter(|gap| last_record.is_none_or(|header| gap.offset > header.offset)).collect();
        let footer = self.find_footer(last_record, &trailing_gaps);
        let seal = self.read_seal();
        report.missing =
            seal.map_or(0, |seal| u64::from(seal.record_count).saturating_sub(contents.records.len() as u64));
        let was_finished = seal.is_some() || footer.is_some();
        let footer_end = footer.map(|header| (header.offset + header.record_len()).next_multiple_of(BLOCK as u64));

        for gap in &contents.gaps {
            // Only the seal comes after the footer, and it holds no record.
            if footer_end.is_some_and(|end| gap.offset >= end) {
                let len = gap.len.min(self.file_len - gap.offset);
                let part = Damage::corrupt(&gap.why).into_part(gap.offset, len, PartKind::Seal);
                report.parts.push(DamagedPart { impact: DamageImpact::Redundant, ..part });
                continue;
            }
            let mut parts = self.split_gap(gap);
            if !was_finished && trailing_gaps.contains(&gap) {
                for part in &mut parts {
                    part.impact = DamageImpact::Torn;
                }
            }
            report.parts.append(&mut parts);
        }
    }

    /// Searches for the footer's record header, directly after the last valid record and at both ends of the gaps that
    /// follow.
    fn find_footer(&mut self, last_record: Option<&RecordHeader>, trailing_gaps: &[&LogGap]) -> Option<RecordHeader> {
        let records_end = last_record.map_or(BLOCK as u64, |header| header.offset + header.record_len());
        let gap_edges = trailing_gaps.iter().flat_map(|gap| [gap.offset, gap.offset + gap.len]);
        let mut offsets = std::iter::once(records_end).chain(gap_edges);
        offsets.find_map(|offset| self.header_at(offset).filter(|header| header.kind == RecordKind::Footer))
    }

    /// Returns the file's last block, if that is this segment's seal.
    fn read_seal(&mut self) -> Option<Seal> {
        let offset = self.file_len.checked_sub(BLOCK as u64)?;
        let seal = Seal::decode(self.buffer.get(offset, BLOCK as u64).ok()?).ok()?;
        (seal.store == self.store && seal.segment == self.segment).then_some(seal)
    }

    /// Returns the record header at `offset`, if it is valid and was written for that location.
    fn header_at(&mut self, offset: u64) -> Option<RecordHeader> {
        let header = RecordHeader::decode(self.buffer.get(offset, RECORD_HEADER_LEN as u64).ok()?).ok()?;
        header.expect_at(self.store, self.segment, offset).is_ok().then_some(header)
    }

    /// Splits a gap into the records whose headers survive and the unknown regions between them.
    fn split_gap(&mut self, gap: &LogGap) -> Vec<DamagedPart> {
        // An empty gap has no bad bytes. The scan has only noticed that record numbers were skipped.
        if gap.len == 0 {
            return vec![Damage::corrupt(&gap.why).into_part(gap.offset, 0, PartKind::Unknown)];
        }
        // A gap is rounded up to whole blocks, so it may reach beyond the file.
        let end = (gap.offset + gap.len).min(self.file_len);
        let mut parts = Vec::new();
        let mut offset = gap.offset;
        while offset < end {
            if let Some(header) = self.header_at(offset) {
                let damage = match verify_record(&mut self.buffer, self.store, &header) {
                    Ok(_) => Damage::corrupt(&gap.why),
                    Err(damage) => damage,
                };
                parts.push(damage.into_record_part(&header, header.record_len().min(end - offset)));
                offset += header.record_len();
            } else {
                let next_block = (offset + 1).next_multiple_of(BLOCK as u64).min(end);
                self.add_unknown_region(gap, offset, next_block - offset, &mut parts);
                offset = next_block;
            }
        }
        parts
    }

    /// Adds `len` unidentified bytes of `gap` to `parts`. They extend the last part if that is unidentified too.
    fn add_unknown_region(&mut self, gap: &LogGap, offset: u64, len: u64, parts: &mut Vec<DamagedPart>) {
        let unreadable = self.buffer.get(offset, len).is_err();
        if let Some(last) = parts.last_mut()
            && last.kind == PartKind::Unknown
        {
            last.len += len;
            last.unreadable |= unreadable;
        } else {
            parts.push(Damage { why: gap.why.clone(), unreadable }.into_part(offset, len, PartKind::Unknown));
        }
    }
}
