//! Multipart uploads. Each is a folder of the vault and each part a file, so restarts and prunes keep them.
//!
//! Completing one joins the parts' chunks, and moves no data.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use axum::http::HeaderMap;
use bytes::Bytes;
use potluck_engine::session::objects::{Change, Notes};
use potluck_engine::vault::path;
use potluck_engine::{Entry, Kind, Reader};
use s3s::S3ErrorCode;
use s3s::dto::CompletedPart;

use super::bucket::{Bucket, ETAG, Files, Object};
use super::listing::Query;
use super::object::{self, PARTS};
use super::sums::{self, CHECKSUM, FULL, TYPE};
use crate::body::text;
use crate::caller::Store;
use crate::fault::{Fault, Outcome};
use crate::keys::{RESERVED, Rights, random};

/// An upload's notes beside those of its object: the key, who began it, and its checksum.
const KEY: &str = "key";
const OWNER: &str = "owner";
pub(super) const ALGORITHM: &str = "x-amz-checksum-algorithm";

/// The note by which an object knows its upload, if the client asks again to complete that.
const UPLOAD: &str = "upload";

const PART_LIMIT: i32 = 10_000;
const LEAST_PART: u64 = 5 << 20;

/// Most bytes of the note with the parts' sizes. Parts that need more cannot be fetched by number.
const SIZES_LIMIT: usize = 2048;

/// An upload is abandoned if it gets no part for so long. The gateway looks for such at its start, and so often.
const ABANDONED: Duration = Duration::from_secs(7 * 86_400);
const CLEAR_INTERVAL: Duration = Duration::from_secs(3600);

/// An upload that need not exist.
pub(super) struct Upload<'a> {
    pub(super) bucket: &'a Bucket,
    pub(super) key: &'a str,
    pub(super) id: &'a str,
}

/// Begins an upload, and returns its id and its notes.
pub(super) async fn begin(bucket: &Bucket, key: &str, headers: &HeaderMap) -> Outcome<(String, Notes)> {
    let caller = &bucket.caller;
    let mut notes = object::metadata(headers)?;
    notes.extend([(KEY.into(), key.into()), (OWNER.into(), caller.key.id.clone())]);
    if let Some(algorithm) = text(headers, ALGORITHM) {
        let name = sums::header_of(algorithm)?;
        let is_full = text(headers, TYPE).map_or(name.ends_with("nvme"), |kind| kind == FULL);
        sums::joined(&[], &name, is_full)?;
        notes.extend([
            (ALGORITHM.into(), algorithm.into()),
            (TYPE.into(), if is_full { FULL } else { "COMPOSITE" }.into()),
        ]);
    }
    // Ids sort by their time.
    let id = format!("{:016x}{}", caller.store.now_ns(), random(12).map_err(Fault::later)?);
    let mut change = caller.change().await?;
    let begun = async {
        bucket.exists(Files::Changing(&change)).await?;
        Upload { bucket, key, id: &id }.write(&mut change, "", Entry::dir(), &notes).await
    }
    .await;
    change.end(begun).await.map(|()| (id, notes))
}

/// The name of a part's file.
pub(super) fn part_name(number: i32) -> Outcome<String> {
    let wrong = || Fault::s3(S3ErrorCode::InvalidArgument, format!("parts have the numbers 1 to {PART_LIMIT}"));
    (1..=PART_LIMIT).contains(&number).then(|| format!("{number:05}")).ok_or_else(wrong)
}

impl Upload<'_> {
    fn at(&self, name: &str) -> Bytes {
        format!("{}{}/{name}", self.bucket.uploads(), self.id).into()
    }

    async fn write(&self, change: &mut Change, name: &str, entry: Entry, notes: &Notes) -> Outcome {
        let store = &self.bucket.caller.store;
        Ok(change.put(self.at(name), store.objects.noted(store.stamped(entry), notes)).await?)
    }

    /// Its notes, if it is under way. A key that only adds cannot touch another's upload.
    pub(super) async fn notes(&self, files: Files<'_>) -> Outcome<Notes> {
        let caller = &self.bucket.caller;
        let notes = files.get(&self.at("")).await?.map(|entry| caller.objects().notes(&entry));
        let Some(notes) = notes.filter(|notes| notes.get(KEY).is_some_and(|key| key == self.key)) else {
            self.bucket.exists(files).await?;
            return Err(Fault::s3(
                S3ErrorCode::NoSuchUpload,
                "that upload is complete or aborted, or was left for a week",
            ));
        };
        if matches!(files, Files::Changing(_)) && notes.get(OWNER) != Some(&caller.key.id) {
            caller.needs(Rights::ReadWrite)?;
        }
        Ok(notes)
    }

    /// The checksum that each of its parts needs.
    pub(super) async fn checksum(&self, view: &Reader) -> Outcome<Option<String>> {
        self.notes(Files::Seen(view)).await?.get(ALGORITHM).map(|name| sums::header_of(name)).transpose()
    }

    pub(super) async fn add(&self, change: &mut Change, name: &str, entry: Entry, sums: &Notes) -> Outcome {
        let notes = self.notes(Files::Changing(change)).await?;
        self.write(change, "", Entry::dir(), &notes).await?;
        self.write(change, name, entry, sums).await
    }

    /// The first parts after a number.
    pub(super) async fn parts(&self, after: i32, most: usize) -> Outcome<Vec<(i32, Object)>> {
        let view = self.bucket.view().await?;
        let mut parts = Vec::new();
        self.notes(Files::Seen(&view)).await?;
        let mut scan = view.scan(self.at(""));
        while parts.len() < most
            && let Some((key, entry)) = Box::pin(scan.next()).await?
        {
            let number = str::from_utf8(path::name(&key)).ok().and_then(|name| name.parse().ok());
            parts.extend(number.filter(|number| *number > after).zip(self.bucket.object(entry)));
        }
        Ok(parts)
    }

    pub(super) async fn abort(&self, change: &mut Change) -> Outcome {
        self.notes(Files::Changing(change)).await?;
        remove(change, &self.at("")).await
    }

    pub(super) async fn complete(
        &self,
        change: &mut Change,
        listed: &[CompletedPart],
        headers: &HeaderMap,
    ) -> Outcome<Object> {
        let done = self.bucket.find(Files::Changing(change), self.key).await?;
        if let Some((_, object)) = done.filter(|(_, object)| object.note(UPLOAD) == Some(self.id)) {
            return Ok(object);
        }
        let mut notes = self.notes(Files::Changing(change)).await?;
        let parts = self.listed(change, listed).await?;
        let is_full = text(headers, TYPE).or(notes.get(TYPE).map(String::as_str)).is_none_or(|kind| kind == FULL);
        let chosen = notes.remove(ALGORITHM).map(|name| sums::header_of(&name)).transpose()?;
        for name in sums::named(headers).into_iter().chain(chosen) {
            let sum = sums::joined(&parts, &name, is_full)?;
            let given = text(headers, &name);
            if given.is_some_and(|given| given != sum && Some(given) != sum.split('-').next()) {
                return Err(sums::mismatch(&name));
            }
            notes.insert(name, sum);
        }
        let runs = parts.chunk_by(|one, next| one.entry.size == next.entry.size);
        let sizes = Vec::from_iter(runs.map(|run| format!("{}x{}", run[0].entry.size, run.len()))).join(" ");
        notes.retain(|name, _| name != KEY && name != OWNER);
        notes.insert(PARTS.into(), Some(sizes).filter(|sizes| sizes.len() <= SIZES_LIMIT).unwrap_or_default());
        notes.extend([(ETAG.into(), sums::joined_etag(&parts)), (UPLOAD.into(), self.id.into())]);
        let entry =
            change.join(&Vec::from_iter(parts.into_iter().map(|it| (it.entry.clone(), 0..it.entry.size)))).await?;
        if text(headers, "x-amz-mp-object-size").is_some_and(|size| size.parse() != Ok(entry.size)) {
            return Err(Fault::bad(format!("the parts have {} bytes", entry.size)));
        }
        remove(change, &self.at("")).await?;
        self.bucket.put(change, self.key, Object { entry, notes }, |old| object::may_replace(headers, old)).await
    }

    /// The parts that the client lists, if they are as it says.
    async fn listed(&self, change: &Change, listed: &[CompletedPart]) -> Outcome<Vec<Object>> {
        if listed.is_empty() {
            return Err(Fault::s3(S3ErrorCode::MalformedXML, "list at least one part"));
        }
        if !listed.is_sorted_by(|one, next| one.part_number < next.part_number) {
            return Err(Fault::s3(S3ErrorCode::InvalidPartOrder, "list each part once, by rising numbers"));
        }
        let mut parts = Vec::new();
        for said in listed {
            let number = said.part_number.unwrap_or(0);
            let sums = [
                ("crc32", &said.checksum_crc32),
                ("crc32c", &said.checksum_crc32c),
                ("crc64nvme", &said.checksum_crc64nvme),
                ("sha1", &said.checksum_sha1),
                ("sha256", &said.checksum_sha256),
            ];
            let fits = |part: &Object| {
                let has = |(name, sum): &(&str, &Option<String>)| {
                    sum.as_deref()
                        .is_none_or(|sum| sum.is_empty() || part.note(&format!("{CHECKSUM}{name}")) == Some(sum))
                };
                said.e_tag.as_ref().map(|tag| tag.value()) == part.note(ETAG) && sums.iter().all(has)
            };
            let part = change.get(&self.at(&format!("{number:05}"))).await?.and_then(|entry| self.bucket.object(entry));
            let wrong = || Fault::s3(S3ErrorCode::InvalidPart, format!("part {number} is missing, or has other bytes"));
            parts.push(part.filter(fits).ok_or_else(wrong)?);
        }
        match parts.iter().rev().skip(1).any(|part| part.entry.size < LEAST_PART) {
            true => Err(Fault::s3(S3ErrorCode::EntityTooSmall, "each part but the last has at least 5 MiB")),
            false => Ok(parts),
        }
    }
}

async fn remove(change: &mut Change, folder: &Bytes) -> Outcome {
    Ok(change.below(folder, Change::LIMIT).await?.into_iter().try_for_each(|(key, _)| change.remove(key))?)
}

/// A bucket's first uploads after a key and an id, and one more. A common prefix has no id.
pub(super) async fn list(
    bucket: &Bucket,
    query: &Query,
    after: (&str, Option<&str>),
) -> Outcome<BTreeMap<(String, Option<String>), Entry>> {
    let view = bucket.view().await?;
    let mut found = BTreeMap::new();
    let mut listing = view.list(bucket.uploads())?;
    while let Some(child) = Box::pin(listing.next()).await? {
        let Some(entry) = child.entry else { continue };
        let Some(key) = bucket.caller.objects().notes(&entry).remove(KEY) else { continue };
        let id = String::from_utf8_lossy(path::name(&child.key));
        let item = query.group(&key).map_or((&*key, Some(&*id)), |group| (group, None));
        if key.starts_with(&query.prefix) && (item.0 > after.0 || (after.1.is_some() && item > after)) {
            // The folder's own time is that of the last part.
            let mtime_ns = id.get(..16).and_then(|time| i64::from_str_radix(time, 16).ok()).unwrap_or(entry.mtime_ns);
            found.insert((item.0.into(), item.1.map(String::from)), Entry { mtime_ns, ..entry });
        }
        if found.len() > query.most + 1 {
            found.pop_last();
        }
    }
    Ok(found)
}

/// Removes abandoned uploads, for as long as the gateway runs.
pub(crate) async fn clear_abandoned(store: &Store) -> Infallible {
    loop {
        if let Err(fault) = clear(store).await {
            tracing::debug!(%fault, "abandoned uploads stay for now");
        }
        tokio::time::sleep(CLEAR_INTERVAL).await;
    }
}

async fn clear(store: &Store) -> Outcome {
    let view = store.objects.view().await?;
    let oldest_ns = store.now_ns() - ABANDONED.as_nanos() as i64;
    let is_abandoned = |entry: &Entry| entry.kind == Kind::Dir && entry.mtime_ns < oldest_ns;
    let mut scan = view.scan(format!("{RESERVED}/").into());
    while let Some((key, entry)) = Box::pin(scan.next()).await? {
        if is_abandoned(&entry) && key.iter().filter(|byte| **byte == b'/').count() == 3 {
            let mut change = store.objects.change().await?;
            if change.get(&key).await?.as_ref().is_some_and(is_abandoned) {
                let removed = remove(&mut change, &key).await;
                change.end(removed).await?;
            }
        }
    }
    Ok(())
}
