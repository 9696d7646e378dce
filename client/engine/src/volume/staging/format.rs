//! The bytes of the journal's records and of the files `state` and `sent`. Layout: LOCAL-STATE.md, "Staging".

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use potluck_proto::encoding::{DecodeError, Decoder, Encoder};

use super::changes::{Change, Changes, Record};
use super::draft::{Draft, Extent, Fill, Metadata, Origin, Version};
use super::journal::{Frame, Journal, POSITION_LIMIT};
use crate::vault::entry::{ENTRY_LIMIT, Entry};
use crate::vault::path::PATH_LIMIT;
use crate::vault::pointer::{Anywhere, StripeRef};

/// From version 2 on, the state names the base of its changes.
const VERSION: u16 = 2;

const SET: u8 = 1;
const DESCRIBE: u8 = 2;
const WRITE: u8 = 3;
const ZERO: u8 = 4;
const BASE: u8 = 5;

/// The versions that went into commits whose outcome is not recorded yet, each with the position that it shows.
pub(super) type Sent = BTreeMap<(Bytes, Version), u64>;

type Decoded<T> = Result<T, DecodeError>;

fn invalid(field: &'static str) -> DecodeError {
    DecodeError::Invalid { field, why: "out of range, or the journal lacks it" }
}

pub(super) fn put_records(records: &[(Bytes, Record)]) -> Vec<u8> {
    let mut out = Encoder::new();
    for (key, record) in records {
        out.bytes(key);
        match record {
            Record::Set(change) => put_change(out.u8(SET), change),
            Record::Describe(metadata) => put_entry(out.u8(DESCRIBE), &metadata.onto(Entry::dir())),
            Record::Write(fill) => put_fill(out.u8(WRITE), fill),
            Record::Zero(fill) => put_fill(out.u8(ZERO), fill),
            Record::Base(heads) => _ = out.u8(BASE).bytes(heads),
        }
    }
    out.into_bytes()
}

/// Applies the frame at the position `made`.
pub(super) fn replay(frame: &Frame, made: u64, journal: &Journal, changes: &mut Changes) -> Decoded<()> {
    let input = &mut Decoder::new(&frame.records);
    while input.left() > 0 {
        let key = key(input)?;
        let record = match input.u8("record")? {
            SET => Record::Set(change(input, journal)?),
            DESCRIBE => Record::Describe(Metadata::of(&entry(input)?)),
            WRITE => match fill(input)? {
                fill if fill.range.end.checked_sub(fill.range.start) == Some(frame.end - frame.data.at) => {
                    Record::Write(fill)
                }
                _ => return Err(invalid("written range")),
            },
            ZERO => Record::Zero(fill(input)?),
            BASE => Record::Base(heads(input)?),
            _ => return Err(invalid("record")),
        };
        changes.apply(key, record, made, &frame.data).ok_or(invalid("edited file"))?;
    }
    Ok(())
}

pub(super) fn put_state(position: u64, changes: &Changes) -> Vec<u8> {
    sealed(|out| {
        out.varint(position);
        let base = changes.base.as_ref().filter(|_| !changes.by_key.is_empty());
        put_optional(out, base, |out, heads| _ = out.bytes(heads));
        changes.by_key.iter().for_each(|(key, change)| put_change(out.bytes(key), change));
    })
}

/// The position at which the replay begins, and the changes before it.
pub(super) fn state(bytes: &[u8], journal: &Journal) -> Decoded<(u64, Changes)> {
    let (version, input) = &mut opened(bytes)?;
    let position = position(input)?;
    let base = if *version >= 2 { optional(input, heads)? } else { None };
    let mut changes = Changes { base, ..Changes::default() };
    while input.left() > 0 {
        changes.insert(key(input)?, change(input, journal)?);
    }
    Ok((position, changes))
}

pub(super) fn position_of_state(bytes: &[u8]) -> Decoded<u64> {
    let (_, input) = &mut opened(bytes)?;
    position(input)
}

pub(super) fn put_sent(sent: &Sent) -> Vec<u8> {
    sealed(|out| {
        for ((key, version), frozen) in sent {
            out.bytes(key).u64(version.0).varint(*frozen);
        }
    })
}

pub(super) fn sent(bytes: &[u8]) -> Decoded<Sent> {
    let (_, input) = &mut opened(bytes)?;
    let mut sent = Sent::new();
    while input.left() > 0 {
        sent.insert((key(input)?, version(input)?), position(input)?);
    }
    Ok(sent)
}

pub(super) fn sealed(body: impl FnOnce(&mut Encoder)) -> Vec<u8> {
    let mut out = Encoder::new();
    body(out.u16(VERSION));
    let sum = crc32fast::hash(out.as_slice());
    out.raw(&sum.to_le_bytes());
    out.into_bytes()
}

/// The format's version, and what follows it.
fn opened(bytes: &[u8]) -> Decoded<(u16, Decoder<'_>)> {
    let whole = bytes.split_last_chunk().filter(|(body, sum)| crc32fast::hash(body).to_le_bytes() == **sum);
    let mut input = Decoder::new(whole.ok_or(DecodeError::Invalid { field: "checksum", why: "wrong" })?.0);
    Ok((input.version("staging", VERSION)?, input))
}

fn put_change(out: &mut Encoder, change: &Change) {
    out.varint(change.since_ms).varint(change.made);
    put_optional(out, change.based, |out, based| _ = out.u64(based.0));
    put_optional(out, change.draft.as_deref(), put_draft);
}

fn change(input: &mut Decoder<'_>, journal: &Journal) -> Decoded<Change> {
    Ok(Change {
        since_ms: input.varint("time")?,
        made: position(input)?,
        based: optional(input, version)?,
        draft: optional(input, |input| draft(input, journal))?.map(Arc::new),
    })
}

fn put_draft(out: &mut Encoder, draft: &Draft) {
    put_optional(out.bytes(&draft.origin.key), draft.origin.sweep, |out, sweep| _ = out.raw(sweep.as_bytes()));
    put_entry(out, &draft.metadata.onto(draft.origin.entry.clone()));
    out.varint(draft.id).varint(draft.size).varint(draft.extents.len() as u64);
    for (start, extent) in &draft.extents {
        out.varint(*start).varint(extent.end).varint(extent.made);
        put_optional(out, extent.data.as_ref(), |out, data| _ = out.varint(data.at));
    }
}

fn draft(input: &mut Decoder<'_>, journal: &Journal) -> Decoded<Draft> {
    let origin = Origin { key: key(input)?, sweep: optional(input, |input| input.id("sweep"))?, entry: entry(input)? };
    let mut draft = Draft { id: position(input)?, size: input.varint("size")?, ..Draft::of(origin) };
    for _ in 0..input.count("extents", input.left())? {
        let (start, end, made) = (input.varint("start")?, input.varint("end")?, position(input)?);
        let at = optional(input, position)?;
        let data = at.map(|at| journal.data(at, end.saturating_sub(start)).ok_or(invalid("a file's data")));
        draft.cover(start, Extent { end, made, data: data.transpose()? });
    }
    Ok(draft)
}

fn put_fill(out: &mut Encoder, fill: &Fill) {
    out.varint(fill.range.start).varint(fill.range.end).varint(fill.size).u64(fill.now_ns as u64);
}

fn fill(input: &mut Decoder<'_>) -> Decoded<Fill> {
    let range = input.varint("start")?..input.varint("end")?;
    Ok(Fill { range, size: input.varint("size")?, now_ns: input.u64("time")? as i64 })
}

fn put_entry(out: &mut Encoder, entry: &Entry) {
    // Cannot fail: `Anywhere` names every stripe.
    out.bytes(&entry.encode(&Anywhere).unwrap_or_default());
}

fn entry(input: &mut Decoder<'_>) -> Decoded<Entry> {
    // New times and an owner can take a stored entry past its limit.
    Entry::decode(input.bytes("entry", 2 * ENTRY_LIMIT)?, StripeRef::Open(0))
}

fn put_optional<T>(out: &mut Encoder, value: Option<T>, put: impl FnOnce(&mut Encoder, T)) {
    out.u8(value.is_some().into());
    if let Some(value) = value {
        put(out, value);
    }
}

fn optional<T>(input: &mut Decoder<'_>, take: impl FnOnce(&mut Decoder<'_>) -> Decoded<T>) -> Decoded<Option<T>> {
    (input.u8("presence")? != 0).then(|| take(input)).transpose()
}

fn key(input: &mut Decoder<'_>) -> Decoded<Bytes> {
    input.bytes("key", PATH_LIMIT).map(Bytes::copy_from_slice)
}

fn heads(input: &mut Decoder<'_>) -> Decoded<Bytes> {
    input.bytes("heads", input.left()).map(Bytes::copy_from_slice)
}

fn version(input: &mut Decoder<'_>) -> Decoded<Version> {
    input.u64("version").map(Version)
}

fn position(input: &mut Decoder<'_>) -> Decoded<u64> {
    Some(input.varint("position")?).filter(|position| *position < POSITION_LIMIT).ok_or(invalid("position"))
}
