//! Segments, records, footers and seals must decode without a panic, round-trip, and stay within their file.
//!
//! Checksums reject random bytes, so most inputs are used as a recipe. Records are built from the input and laid out as
//! the writer would, sealed or not. Then some bytes are changed and the checksums are fixed up.

use std::ops::Range;

use potluck_node::store::segments::check;
use potluck_node::store::segments::disk::faults::{Faults, FaultyDisk};
use potluck_node::store::segments::disk::{Disk, DiskFile};
use potluck_node::store::segments::format::{
    BLOCK, FormatError, RECORD_HEADER_LEN, Record, RecordHeader, RecordKind, STRIPE_HEADER_LIMIT, Seal, SegmentHeader,
    StoreId, TrashTime, decode_footer, decode_front, encode_footer,
};
use potluck_node::store::segments::log::segment_name;
use potluck_node::store::segments::recovery::{UnusableSegment, read_segment};
use potluck_proto::id::Digest;

const STORE: StoreId = StoreId([7; 16]);
const SEGMENT: u64 = 3;

/// Longest file that is made, in bytes.
const FILE_LIMIT: usize = 1 << 20;

/// Bytes of a checksum.
const CHECKSUM_LEN: usize = 32;

/// Where a record's header has its version.
const VERSION: Range<usize> = 8..10;

/// Takes fields from the input; zeros when it is used up.
struct Input<'a>(&'a [u8]);

impl Input<'_> {
    fn bytes<const N: usize>(&mut self) -> [u8; N] {
        let (taken, rest) = self.0.split_at(N.min(self.0.len()));
        self.0 = rest;
        let mut bytes = [0; N];
        bytes[..taken.len()].copy_from_slice(taken);
        bytes
    }

    fn u8(&mut self) -> u8 {
        self.bytes::<1>()[0]
    }

    fn u16(&mut self) -> u16 {
        u16::from_le_bytes(self.bytes())
    }

    fn u64(&mut self) -> u64 {
        u64::from_le_bytes(self.bytes())
    }
}

/// Takes any bytes.
pub fn run(data: &[u8]) {
    let mut input = Input(data);
    match input.u8() % 4 {
        0 => decode(input.0, input.0),
        1 => dressed(&mut input),
        2 => file(input.0.to_vec()),
        _ => {
            let bytes = segment(&mut input);
            file(bytes);
        }
    }
}

/// Runs every standalone decoder.
fn decode(data: &[u8], block: &[u8]) {
    if let Ok(header) = SegmentHeader::decode(block) {
        assert_eq!(header.encode(), block[..BLOCK]);
    }
    if let Ok(seal) = Seal::decode(block) {
        assert_eq!(seal.encode(), block[..BLOCK]);
        assert!(seal.footer_offset < seal.len);
        let _ = decode_footer(data, &seal);
    }
    if let Ok(header) = RecordHeader::decode(data) {
        written_back(&header, data);
        let end = header.payload_at() + u64::from(header.payload_len);
        assert!(header.payload_at() >= RECORD_HEADER_LEN as u64 && header.record_len() >= end);
        // No length in a header may demand more memory than a front, a payload and their padding.
        assert!(header.stripe_header_len as usize <= STRIPE_HEADER_LIMIT && header.record_len() < 17 << 20);
        let _ = decode_front(&header, data);
        if let Ok(record) = Record::decode(data, header.store, header.segment, header.offset) {
            assert_eq!(record.header, header);
            assert_eq!(record.payload.len(), header.payload_len as usize);
            assert_eq!(Digest::of(record.payload), header.payload_hash);
        }
    }
    // Decode it as a footer with a matching seal.
    let seal = Seal {
        store: STORE,
        segment: SEGMENT,
        footer_offset: BLOCK as u64 * 2,
        record_count: (data.len() / RECORD_HEADER_LEN) as u32,
        footer_hash: Digest::of(data),
        len: BLOCK as u64 * 4,
    };
    if let Ok(headers) = decode_footer(data, &seal) {
        assert_eq!(headers.len() * RECORD_HEADER_LEN, data.len());
        headers.iter().zip(data.chunks(RECORD_HEADER_LEN)).for_each(|(header, bytes)| written_back(header, bytes));
    }
}

/// A record header must encode to the bytes that it was decoded from.
fn written_back(header: &RecordHeader, bytes: &[u8]) {
    assert_eq!(header.encode(), bytes[..RECORD_HEADER_LEN]);
}

/// Wraps arbitrary bytes in a magic number, a version and a valid checksum.
fn dressed(input: &mut Input<'_>) {
    let (magic, len) = match input.u8() % 3 {
        0 => (b"potsegmt", 42),
        1 => (b"potseald", 86),
        _ => (b"potrecrd", RECORD_HEADER_LEN - CHECKSUM_LEN),
    };
    let mut bytes = input.0.to_vec();
    bytes.resize(bytes.len().max(BLOCK), 0);
    bytes[..8].copy_from_slice(magic);
    // Records get the current version or the unknown one on either side of it.
    let version =
        if len < RECORD_HEADER_LEN - CHECKSUM_LEN { 1 } else { input.0.first().map_or(1, |byte| byte % 3 + 1) };
    bytes[VERSION].copy_from_slice(&[version, 0]);
    fit(&mut bytes, 0, len);
    let mut block = bytes[..BLOCK].to_vec();
    if len < RECORD_HEADER_LEN - CHECKSUM_LEN {
        block[len + CHECKSUM_LEN..].fill(0);
    }
    decode(&bytes, &block);
}

fn fit(bytes: &mut [u8], at: usize, len: usize) {
    let checksum = blake3::hash(&bytes[at..at + len]);
    bytes[at + len..at + len + CHECKSUM_LEN].copy_from_slice(checksum.as_bytes());
}

fn kind(byte: u8) -> RecordKind {
    let kinds = [
        RecordKind::Head,
        RecordKind::Member,
        RecordKind::LiveSet,
        RecordKind::Delete,
        RecordKind::Trash,
        RecordKind::Restore,
        RecordKind::Complete,
        RecordKind::Padding,
        RecordKind::Shard,
        RecordKind::Footer,
    ];
    kinds[usize::from(byte) % kinds.len()]
}

/// Builds a segment from the records that the input describes, then damages it as the input says.
fn segment(input: &mut Input<'_>) -> Vec<u8> {
    let header = SegmentHeader { store: STORE, segment: SEGMENT, created_ms: input.u64() };
    let mut bytes = header.encode();
    let mut headers: Vec<RecordHeader> = Vec::new();
    let shape = input.u8();
    for _ in 0..shape % 24 {
        let kind = kind(input.u8());
        let has_payload =
            !matches!(kind, RecordKind::Delete | RecordKind::Trash | RecordKind::Restore | RecordKind::Complete);
        let payload = vec![input.u8(); if has_payload { usize::from(input.u16()) * 2 } else { 0 }];
        let is_shard = kind == RecordKind::Shard;
        let mut header = RecordHeader {
            scheme: if is_shard { (2, 1) } else { (0, 0) },
            sequence: (SEGMENT << 32) + headers.len() as u64 + u64::from(input.u8() / 250),
            store: STORE,
            segment: SEGMENT,
            stripe_header_len: if is_shard { u32::from(input.u8()) } else { 0 },
            tree_len: if is_shard { payload.len().div_ceil(64 << 10).max(1) as u32 * 32 } else { 0 },
            payload_len: payload.len() as u32,
            payload_hash: Digest::of(&payload),
            trashed: (input.u8() % 2 == 1).then_some(TrashTime::Since(5)),
            ..RecordHeader::bare(kind, [input.u8(); 32], input.u8() % 3)
        };
        if header.is_aligned() {
            bytes.resize(bytes.len().next_multiple_of(BLOCK), 0);
        }
        header.offset = bytes.len() as u64;
        if bytes.len() + header.record_len() as usize > FILE_LIMIT {
            break;
        }
        let start = bytes.len();
        bytes.extend_from_slice(&header.encode());
        bytes.resize(start + header.payload_at() as usize, 0);
        bytes.extend_from_slice(&payload);
        bytes.resize(start + header.record_len() as usize, 0);
        headers.push(header);
    }
    bytes.resize(bytes.len().next_multiple_of(BLOCK), 0);
    if shape & 0x20 != 0 {
        seal(&mut bytes, &headers);
    }
    for _ in 0..input.u8() % 6 {
        let at = input.u64() as usize % bytes.len();
        let how = input.u8();
        let value = input.u8();
        match how % 4 {
            0 => bytes[at] ^= value,
            1 => {
                let block = at / BLOCK * BLOCK;
                bytes[block..block + BLOCK].fill(0);
            }
            2 => bytes.truncate((at / BLOCK).max(1) * BLOCK),
            // Change a header field and fix up the checksum.
            _ if !headers.is_empty() => {
                let start = headers[at % headers.len()].offset as usize;
                if start + RECORD_HEADER_LEN <= bytes.len() {
                    bytes[start + 8 + usize::from(how / 4)] ^= value;
                    fit(&mut bytes, start, RECORD_HEADER_LEN - CHECKSUM_LEN);
                }
            }
            _ => {}
        }
    }
    bytes
}

fn seal(bytes: &mut Vec<u8>, headers: &[RecordHeader]) {
    let payload = encode_footer(headers);
    let at = bytes.len();
    let header = RecordHeader {
        sequence: (SEGMENT << 32) + 1000,
        store: STORE,
        segment: SEGMENT,
        offset: at as u64,
        payload_len: payload.len() as u32,
        payload_hash: Digest::of(&payload),
        ..RecordHeader::bare(RecordKind::Footer, [0; 32], 0)
    };
    bytes.extend_from_slice(&header.encode());
    bytes.resize(at + header.payload_at() as usize, 0);
    bytes.extend_from_slice(&payload);
    bytes.resize(bytes.len().next_multiple_of(BLOCK), 0);
    let seal = Seal {
        store: STORE,
        segment: SEGMENT,
        footer_offset: at as u64,
        record_count: headers.len() as u32,
        footer_hash: header.payload_hash,
        len: (bytes.len() + BLOCK) as u64,
    };
    bytes.extend_from_slice(&seal.encode());
}

/// Reads the bytes as a segment file, through both recovery and the checker.
fn file(mut bytes: Vec<u8>) {
    bytes.truncate(FILE_LIMIT);
    bytes.resize(bytes.len().next_multiple_of(BLOCK), 0);
    let len = bytes.len() as u64;
    let disk = FaultyDisk::new(1, 8 << 20, Faults::default());
    let (Ok(file), Ok(name)) = (disk.create(&segment_name(SEGMENT), len), disk.create("store", BLOCK as u64)) else {
        panic!("a disk without faults");
    };
    let written = if bytes.is_empty() { Ok(()) } else { file.write_at(0, &[&bytes]) };
    let named = name.write_at(0, &[&SegmentHeader { store: STORE, segment: 0, created_ms: 0 }.encode()]);
    assert!(written.is_ok() && named.is_ok());
    let counted = read(&*file, &bytes);
    let looked = check::check_store(&disk, check::CheckDepth::Full, &mut |_, _| {});
    let Ok(report) = looked else { panic!("a store with a name") };
    let segment = &report.segments[0];
    assert_eq!(segment.records, counted);
    let mut end = 0;
    for part in &segment.parts {
        assert!(part.offset >= end && part.offset + part.len <= len.max(BLOCK as u64), "{part:?}");
        end = part.offset + part.len;
    }
    if segment.parts.is_empty() && segment.state == check::SegmentState::Sealed {
        assert!(report.is_sound());
    }
}

/// Whether the bytes contain a record of an unknown version.
fn holds_newer(bytes: &[u8]) -> bool {
    let is_newer = |at| matches!(RecordHeader::decode(&bytes[at..]), Err(FormatError::Version(_)));
    (0..bytes.len()).any(|at| bytes[at..].starts_with(b"potrecrd") && is_newer(at))
}

/// How many records recovery finds in a file of these bytes.
fn read(file: &dyn DiskFile, bytes: &[u8]) -> u64 {
    let len = bytes.len() as u64;
    let contents = match read_segment(file, STORE, SEGMENT) {
        Ok(contents) => contents,
        Err(UnusableSegment::Disk(error)) => panic!("a disk without faults: {error}"),
        Err(_) => return 0,
    };
    let mut end = BLOCK as u64;
    let mut sequence = None;
    for header in &contents.records {
        assert!(header.expect_at(STORE, SEGMENT, header.offset).is_ok());
        assert!(header.offset >= end && sequence.is_none_or(|last| header.sequence > last));
        (end, sequence) = (header.offset + header.record_len(), Some(header.sequence));
        assert!(end <= len);
        if !contents.sealed {
            let Ok(bytes) = file.read_at(header.offset..end) else { panic!("a disk without faults") };
            assert!(Record::decode(&bytes, STORE, SEGMENT, header.offset).is_ok());
        }
    }
    assert!(contents.data_end <= len);
    // This disk never fails, so only an unknown version can make a part unreadable.
    assert!(!contents.unreadable || holds_newer(bytes));
    for gap in &contents.gaps {
        assert!(gap.offset >= BLOCK as u64 && gap.offset + gap.len <= len.next_multiple_of(BLOCK as u64));
    }
    contents.records.len() as u64
}
