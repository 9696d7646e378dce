//! The changes of one request. They take effect together, on the newest files.

use axum::http::StatusCode;
use bytes::Bytes;
use potluck_engine::session::objects::{Change, Uploaded};
use potluck_engine::vault::path;
use potluck_engine::{Entry, Kind};

use super::checksums;
use crate::caller::Caller;
use crate::fault::{Fault, Outcome};
use crate::keys::Rights;

/// One change. Its keys have no slash at the end, whatever they name.
pub(super) enum Step {
    /// With the file's checksums.
    Write(Bytes, Box<Uploaded>, String),
    /// Makes an empty file, unless there is one.
    Touch(Bytes),
    MakeFolder(Bytes),
    /// Removes a file, or a folder with all that it has.
    Remove(Bytes),
    Copy(Bytes, Bytes),
    Move(Bytes, Bytes),
    /// Sets or removes notes.
    Describe(Bytes, Vec<(String, Option<String>)>),
}

#[derive(Default)]
pub(super) struct Plan {
    pub(super) steps: Vec<Step>,
    /// The file as the request's conditions have found it.
    pub(super) expected: Option<(Bytes, Option<Entry>)>,
    /// The file time that the client gives.
    pub(super) mtime_ns: Option<i64>,
}

impl Plan {
    /// Returns the file that was written, if any.
    pub(super) async fn commit(self, caller: &Caller) -> Outcome<Option<Entry>> {
        let mut change = caller.change().await?;
        let applied = self.apply(caller, &mut change).await;
        change.end(applied).await
    }

    async fn apply(self, caller: &Caller, change: &mut Change) -> Outcome<Option<Entry>> {
        if let Some((key, entry)) = &self.expected
            && change.get(key).await?.as_ref().map(Entry::identity) != entry.as_ref().map(Entry::identity)
        {
            return Err(Fault::unmet());
        }
        let objects = caller.objects();
        let mut written = None;
        let dated = |entry: Entry| Entry { mtime_ns: self.mtime_ns.unwrap_or(entry.mtime_ns), ..entry };
        for step in self.steps {
            match step {
                Step::Write(key, file, sums) => {
                    let entry = dated(caller.store.stamped(caller.take(change, &key, *file).await?));
                    let old = change.get(&key).await?.filter(|old| old.kind == Kind::File);
                    let mut notes = old.as_ref().map(|old| objects.notes(old)).unwrap_or_default();
                    notes.retain(|name, _| name.starts_with('{'));
                    notes.insert(checksums::NOTE.into(), sums);
                    let entry = objects.noted(Entry { mode: old.map_or(entry.mode, |old| old.mode), ..entry }, &notes);
                    caller.put(change, key, written.insert(entry).clone()).await?;
                }
                Step::Touch(key) if change.get(&key).await?.is_some() => {}
                Step::Touch(key) => {
                    caller.put(change, key, caller.store.stamped(Entry::inline(Kind::File, ""))).await?
                }
                Step::MakeFolder(key) => caller.keep_folder(change, &path::dir_of(&key)).await?,
                Step::Remove(key) => _ = remove(caller, change, &key).await?,
                Step::Copy(from, to) => {
                    let entries = named(change, &from, Change::LIMIT).await?;
                    place(caller, change, entries, &from, &to).await?;
                }
                Step::Move(from, to) => {
                    let entries = remove(caller, change, &from).await?;
                    place(caller, change, entries, &from, &to).await?;
                }
                Step::Describe(key, changes) => {
                    caller.needs(Rights::ReadWrite)?;
                    let (first, _) = named(change, &key, 0).await?.pop().ok_or_else(Fault::missing)?;
                    let key = if first == key { key } else { path::dir_of(&key) };
                    let entry = change.get(&key).await?.unwrap_or_else(|| caller.store.stamped(Entry::dir()));
                    let mut notes = objects.notes(&entry);
                    for (name, value) in changes {
                        notes.remove(&name);
                        notes.extend(value.map(|value| (name, value)));
                    }
                    caller.put(change, key, objects.noted(dated(entry), &notes)).await?;
                }
            }
        }
        Ok(written)
    }
}

/// The file with this key, or what the folder has. More than `most` entries mean that there are too many.
async fn named(change: &Change, key: &Bytes, most: usize) -> Outcome<Vec<(Bytes, Entry)>> {
    Ok(match change.get(key).await? {
        Some(entry) => vec![(key.clone(), entry)],
        None => change.below(&path::dir_of(key), most + 1).await?,
    })
}

async fn remove(caller: &Caller, change: &mut Change, key: &Bytes) -> Outcome<Vec<(Bytes, Entry)>> {
    let entries = named(change, key, Change::LIMIT).await?;
    entries.iter().try_for_each(|(key, _)| caller.remove(change, key.clone()))?;
    if !entries.is_empty() {
        caller.keep_folder(change, path::parent(key)).await?;
    }
    Ok(entries)
}

/// What was to be overwritten is removed by now, so anything at `to` is another request's.
async fn place(
    caller: &Caller,
    change: &mut Change,
    entries: Vec<(Bytes, Entry)>,
    from: &Bytes,
    to: &Bytes,
) -> Outcome {
    if entries.is_empty() || to.starts_with(&path::dir_of(from)) {
        return Err(Fault::new(
            StatusCode::CONFLICT,
            "the source is gone, or one path is in the other. Nothing was changed",
        ));
    }
    if !named(change, to, 0).await?.is_empty() {
        return Err(Fault::unmet());
    }
    for (key, entry) in entries {
        caller.put(change, [to, &key[from.len()..]].concat().into(), entry).await?;
    }
    Ok(())
}
