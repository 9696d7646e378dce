//! The web UI's read-only views of a vault: its snapshots, a folder's entries, a search, and a file's versions.
//!
//! A *source* is a snapshot or the vault's live files. A *key* is a path within a source. A *history* is the series of
//! one computer's backups. A *forgotten* snapshot is deleted, but still readable during the grace period.

use std::collections::HashSet;
use std::convert::Infallible;
use std::ops::ControlFlow;
use std::path::PathBuf;
use std::sync::Arc;

use axum::body::Body;
use axum::response::Response;
use bytes::Bytes;
use potluck_engine::human;
use potluck_engine::local::home::VaultFolder;
use potluck_engine::nightly::Profile;
use potluck_engine::session::{Session, SessionError};
use potluck_engine::tasks::browse;
use potluck_engine::tasks::browse::{BrowseSource, SearchHit, SearchQuery};
use potluck_engine::vault::attributes::Attributes;
use potluck_engine::vault::entry::{Entry, EntryKind};
use potluck_engine::vault::path;
use serde_json::{Value, json};
use tokio::runtime::Handle;
use tokio::sync::mpsc;

use super::deleted;
use super::files::media_type;
use super::ui_session::{HexPath, OpenVault, SnapshotItem};
use crate::explain;

/// The maximum number of entries in one folder listing, and of hits in one search.
const PAGE_SIZE: usize = 120;
const MAX_HITS: usize = 500;

/// Describes a file or a folder as JSON.
fn entry_json(source: &BrowseSource, key: &[u8], entry: &Entry) -> Value {
    let kind = match entry.kind {
        EntryKind::Dir => "folder",
        EntryKind::File => media_type(key).unwrap_or("file"),
        _ => "special",
    };
    json!({
        "source": source.id, "key": human::hex(key), "name": human::name(path::name(key)), "kind": kind,
        "in_doubt": Attributes::changed_while_read(entry).is_some(),
        "folder": human::name(path::parent(key)), "size": entry.size,
        "changed_ms": entry.modified_ns().map(|ns| ns / 1_000_000),
    })
}

/// Describes a source as JSON.
fn source_json(session: &Session, source: &BrowseSource) -> Value {
    let snapshot = source.snapshot.as_ref().map(|listed| &listed.snapshot);
    json!({
        "id": source.id,
        "time_ms": source.time_ms,
        "host": source.host(),
        "has_places": source.may_restore_in_place(session),
        "own": source.is_own(),
        "history": source.history_index(),
        "computer": source.origin.as_ref().map(|origin| &origin.host),
        "paths": snapshot.map(|snapshot| human::names(&snapshot.paths)),
        "complete": snapshot.is_none_or(|snapshot| snapshot.complete),
        "bytes": snapshot.map(|snapshot| snapshot.size()),
    })
}

pub(super) fn sources(opened: &OpenVault) -> Value {
    opened.sources().iter().map(|source| source_json(&opened.session, source)).collect()
}

/// Lists one page of `requested_folder`, starting after the entry `after`. If the source lacks that folder, lists its
/// top folder, the deepest one with all its files. The result's `trail` has the folders from the top down to the
/// listed one.
pub(super) async fn list(
    source: &BrowseSource,
    requested_folder: Option<HexPath>,
    after: Option<HexPath>,
) -> anyhow::Result<Value> {
    let top = source.common_folder().await?;
    let key = match requested_folder {
        Some(HexPath(key)) if key.starts_with(&top) && source.reader.lookup(&key).await?.is_some() => key,
        _ => top.clone(),
    };
    let mut listing = source.reader.list(&key)?;
    let mut entries = Vec::new();
    if let Some(HexPath(after)) = &after {
        listing.resume_after(after);
    }
    // Read one entry more than a page holds, to learn whether more follow.
    while entries.len() <= PAGE_SIZE
        && let Some(child) = listing.next().await?
    {
        let mut entry = child.entry.unwrap_or_else(Entry::dir);
        if child.key.ends_with(b"/") {
            // A folder with unreadable parts is still listed, without a size.
            entry.size = source.size_of(&child.key).await.unwrap_or(0);
        }
        entries.push(entry_json(source, &child.key, &entry));
    }
    let has_more = entries.len() > PAGE_SIZE;
    entries.truncate(PAGE_SIZE);
    let ancestors = std::iter::successors(Some(&key[..]), |key| (key.len() > top.len()).then(|| path::parent(key)));
    let mut trail = Vec::from_iter(ancestors.map(|key| entry_json(source, key, &Entry::dir())));
    trail.reverse();
    Ok(json!({ "trail": trail, "entries": entries, "more": has_more }))
}

/// The sending side of a search's response.
struct HitSender<'a> {
    opened: &'a OpenVault,
    lines: &'a mpsc::Sender<Value>,
    /// The history and the current path of each file that was sent.
    sent_files: HashSet<(Option<usize>, Bytes)>,
}

impl HitSender<'_> {
    /// Sends `hit`, unless the same file was already sent from another snapshot of its history. Breaks if the limit is
    /// reached or the browser is gone.
    fn send(&mut self, hit: SearchHit<'_>) -> ControlFlow<()> {
        let mut line = entry_json(hit.source, &hit.key, &hit.entry);
        line["deleted"] = hit.is_deleted.into();
        let is_forgotten = self.opened.sources().iter().all(|source| source.id != hit.source.id);
        if is_forgotten {
            line["forgotten"] = source_json(&self.opened.session, hit.source);
        }
        let is_new = self.sent_files.insert((hit.source.history_index(), hit.source.current_key(&hit.key)));
        let has_failed = is_new && self.lines.try_send(line).is_err();
        if has_failed || self.is_full() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    }

    fn is_full(&self) -> bool {
        self.sent_files.len() >= MAX_HITS
    }
}

/// Searches the current snapshots, and then the forgotten ones. If a part of the current ones is unreadable, the search
/// goes on, and returns that error at the end.
async fn search_snapshots(
    opened: &OpenVault,
    query: &SearchQuery,
    mut on_hit: impl FnMut(SearchHit<'_>) -> ControlFlow<()>,
) -> Result<(), SessionError> {
    let mut was_stopped = false;
    let on_current_hit = |hit: SearchHit<'_>| {
        let flow = on_hit(hit);
        was_stopped |= flow.is_break();
        flow
    };
    let read_error = browse::search(opened.sources(), query, on_current_hit).await?.last_error;
    if !was_stopped {
        let forgotten = opened.forgotten().await?;
        if !forgotten.is_empty() {
            // The current snapshots are searched again, since a file counts as deleted only in comparison with them.
            // The forgotten ones come last, so they only add files that no current snapshot has.
            browse::search(&[opened.sources(), forgotten].concat(), query, on_hit).await?;
        }
    }
    read_error.map_or(Ok(()), Err)
}

/// Returns the folders that the nightly backup covers. An invalid profile gives none; the backup itself reports that.
fn nightly_folders(vault: &VaultFolder) -> Vec<PathBuf> {
    Profile::nightly(vault).and_then(|profile| profile.folders()).unwrap_or_default()
}

/// Sends a line for each hit, and then the final line. Stops early if the browser is gone.
async fn run_search(opened: &OpenVault, vault: &VaultFolder, query: &SearchQuery, lines: mpsc::Sender<Value>) {
    let mut hits = HitSender { opened, lines: &lines, sent_files: HashSet::new() };
    let mut has_more_deleted = false;
    let find_hits = async {
        if !query.only_deleted {
            return search_snapshots(opened, query, |hit| hits.send(hit)).await;
        }
        // First send the files that the last backup has, but the disk lacks.
        let folders = nightly_folders(vault);
        has_more_deleted = deleted::since_last_backup(opened, &folders, query, |hit| hits.send(hit)).await?;
        // Then send those that only older backups have, unless they are on the disk again.
        let is_on_disk_again = deleted::restored_file_filter(opened, &folders);
        let send_if_missing =
            |hit: SearchHit<'_>| if is_on_disk_again(&hit) { ControlFlow::Continue(()) } else { hits.send(hit) };
        search_snapshots(opened, query, send_if_missing).await
    };
    let result = tokio::select! {
        () = lines.closed() => return,
        result = find_hits => result,
    };
    let has_more = has_more_deleted || hits.is_full();
    let error = result.err().map(|error| explain::message_for_anyhow(&error.into()));
    let _ = lines.try_send(json!({ "end": true, "more": has_more, "why": error }));
}

/// Runs a search for file names. The response streams one line of JSON for each hit. A final line says whether the
/// results are incomplete, and why.
pub(super) fn search(opened: Arc<OpenVault>, vault: VaultFolder, query: SearchQuery) -> Response {
    let (sender, mut receiver) = mpsc::channel(MAX_HITS + 1);
    // A search for deleted files blocks on the local disks.
    let runtime = Handle::current();
    tokio::task::spawn_blocking(move || runtime.block_on(run_search(&opened, &vault, &query, sender)));
    let lines = futures_util::stream::poll_fn(move |cx| {
        receiver.poll_recv(cx).map(|line| line.map(|line| Ok::<_, Infallible>(format!("{line}\n"))))
    });
    Response::new(Body::from_stream(lines))
}

/// Lists the versions of a file across the snapshots, and says which of them has the contents of `item`.
pub(super) async fn versions(opened: &OpenVault, item: &SnapshotItem) -> anyhow::Result<Value> {
    let (source, key, selected_entry) = opened.find(item).await?;
    let (versions, unreadable) = browse::versions(&opened.session, opened.sources(), source, &key).await;
    let selected_index = versions
        .iter()
        .position(|version| opened.session.snapshot_list().same_content(&version.entry, &selected_entry));
    let versions =
        Value::from_iter(versions.iter().map(|version| entry_json(version.source, &version.key, &version.entry)));
    Ok(json!({ "versions": versions, "shown": selected_index, "unread": unreadable }))
}
