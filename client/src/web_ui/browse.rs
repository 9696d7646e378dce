//! The web UI's read-only views of a vault: its snapshots, a folder's entries, a search, and a file's versions.
//!
//! A *source* is a snapshot or the vault's live files. A *key* is a path within a source. A *history* is the series of
//! one computer's backups. A *forgotten* snapshot is deleted, but still readable during the grace period.

use std::collections::HashSet;
use std::convert::Infallible;
use std::ops::ControlFlow;
use std::sync::Arc;

use axum::body::Body;
use axum::response::Response;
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
        "folder": human::name(path::parent(key)), "size": entry.size, "changed_ms": entry.modified_ns().map(|ns| ns / 1_000_000),
    })
}

/// Describes a source as JSON.
fn source_json(session: &Session, source: &BrowseSource) -> Value {
    let snapshot = source.snapshot.as_ref().map(|kept| &kept.snapshot);
    json!({
        "id": source.id, "time_ms": source.time_ms, "host": source.host(), "has_places": source.has_local_paths(session),
        "own": source.is_own(), "history": source.history_index(), "computer": source.origin.as_ref().map(|it| &it.name),
        "paths": snapshot.map(|it| human::names(&it.paths)),
        "complete": snapshot.is_none_or(|it| it.complete), "bytes": snapshot.map(|it| it.size()),
    })
}

pub(super) fn sources(opened: &OpenVault) -> Value {
    opened.sources().iter().map(|source| source_json(&opened.session, source)).collect()
}

/// Lists one page of the folder `wanted`, starting after the entry `after`. If the source lacks that folder, lists its
/// top folder. The result's `trail` has the folders from the top down to the listed one.
pub(super) async fn list(
    source: &BrowseSource,
    wanted: Option<HexPath>,
    after: Option<HexPath>,
) -> anyhow::Result<Value> {
    let top = source.common_folder().await?;
    let key = match wanted {
        Some(HexPath(key)) if key.starts_with(&top) && source.reader.lookup(&key).await?.is_some() => key,
        _ => top.clone(),
    };
    let mut listing = source.reader.list(&key)?;
    let mut entries = Vec::new();
    if let Some(HexPath(after)) = &after {
        listing.resume_after(after);
    }
    while entries.len() <= PAGE_SIZE
        && let Some(listed) = listing.next().await?
    {
        let mut entry = listed.entry.unwrap_or_else(Entry::dir);
        if listed.key.ends_with(b"/") {
            // A folder with unreadable parts is still listed, without a size.
            entry.size = source.size_of(&listed.key).await.unwrap_or(0);
        }
        entries.push(entry_json(source, &listed.key, &entry));
    }
    let more = entries.drain(PAGE_SIZE.min(entries.len())..).count() > 0;
    let above = std::iter::successors(Some(&key[..]), |key| (key.len() > top.len()).then(|| path::parent(key)));
    let mut trail = Vec::from_iter(above.map(|key| entry_json(source, key, &Entry::dir())));
    trail.reverse();
    Ok(json!({ "trail": trail, "entries": entries, "more": more }))
}

/// Searches the current snapshots, and then the forgotten ones. Returns `Ok(Some(error))` if a part of the current ones
/// is unreadable.
async fn search_all(
    opened: &OpenVault,
    query: &SearchQuery,
    mut found: impl FnMut(SearchHit<'_>) -> ControlFlow<()>,
) -> Result<Option<SessionError>, SessionError> {
    let mut is_enough = false;
    let listed = |hit: SearchHit<'_>| found(hit).map_break(|()| is_enough = true);
    let why = browse::search(opened.sources(), query, listed).await?.last_error;
    if !is_enough && let forgotten @ [_, ..] = opened.forgotten().await? {
        // Forgotten snapshots come last in their histories, so they only add files that no listed snapshot has.
        browse::search(&[opened.sources(), forgotten].concat(), query, found).await?;
    }
    Ok(why)
}

/// Searches the folder `below` for file names that contain `part`; with `deleted`, only for deleted files. Streams one
/// line of JSON for each hit. A final line says whether the results are incomplete, and why.
pub(super) fn search(
    opened: Arc<OpenVault>,
    vault: VaultFolder,
    name_substring: String,
    HexPath(below): HexPath,
    only_deleted: bool,
) -> Response {
    let (sender, mut lines) = mpsc::channel(MAX_HITS + 1);
    let query = SearchQuery { name_substring, below, only_deleted };
    let searching = async move {
        let mut sent = HashSet::new();
        let mut found = |hit: SearchHit<'_>| {
            let mut value = entry_json(hit.source, &hit.key, &hit.entry);
            value["deleted"] = hit.is_deleted.into();
            if opened.sources().iter().all(|listed| listed.id != hit.source.id) {
                value["forgotten"] = source_json(&opened.session, hit.source);
            }
            // Send each file of a history only once.
            let is_new = sent.insert((hit.source.history_index(), hit.source.current_key(&hit.key)));
            if (is_new && sender.try_send(value).is_err()) || sent.len() >= MAX_HITS {
                ControlFlow::Break(())
            } else {
                ControlFlow::Continue(())
            }
        };
        let mut has_more = false;
        let search = async {
            if !only_deleted {
                return search_all(&opened, &query, &mut found).await;
            }
            // The nightly backup reports an invalid profile.
            let nightly = Profile::nightly(&vault).and_then(|profile| profile.folders()).unwrap_or_default();
            // First find the files deleted since the last backup, then those that only older backups have, unless they
            // are on the disk again.
            has_more = deleted::since_last_backup(&opened, &nightly, &query, &mut found).await?;
            let is_back = deleted::is_back(&opened, &nightly);
            let mut unless_back =
                |hit: SearchHit<'_>| if is_back(&hit) { ControlFlow::Continue(()) } else { found(hit) };
            search_all(&opened, &query, &mut unless_back).await
        };
        let why = tokio::select! {
            () = sender.closed() => return,
            searched = search => searched.unwrap_or_else(Some),
        };
        let more = has_more || sent.len() >= MAX_HITS;
        let _ =
            sender.try_send(json!({ "end": true, "more": more, "why": why.map(|why| explain::failure(&why.into())) }));
    };
    // A search for deleted files blocks on the local disks.
    let runtime = Handle::current();
    tokio::task::spawn_blocking(move || runtime.block_on(searching));
    let lines = futures_util::stream::poll_fn(move |cx| {
        lines.poll_recv(cx).map(|line| line.map(|line| Ok::<_, Infallible>(format!("{line}\n"))))
    });
    Response::new(Body::from_stream(lines))
}

/// Lists the versions of a file across the snapshots.
pub(super) async fn versions(opened: &OpenVault, item: &SnapshotItem) -> anyhow::Result<Value> {
    let (source, key, own) = opened.find(item).await?;
    let (all, unread) = browse::versions(&opened.session, opened.sources(), source, &key).await;
    let shown = all.iter().position(|version| opened.session.snapshot_list().same_content(&version.entry, &own));
    let versions = Value::from_iter(all.iter().map(|version| entry_json(version.source, &version.key, &version.entry)));
    Ok(json!({ "versions": versions, "shown": shown, "unread": unread }))
}
