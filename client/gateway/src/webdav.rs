//! Serves WebDAV, through the crate `dav-server`.
//!
//! That crate skips what it cannot read, changes folders file by file, and writes before it checks a length. To make
//! requests atomic, each one gets its own file system (`filesystem`), which records the first error and only *plans*
//! changes. The plan is committed at the end, if the whole request has succeeded.
//!
//! A `key` of bytes is a path in the vault's tree, whereas `caller.key` is the client's access key. A *view* is a
//! reader of one committed state of that tree. The virtual folder `.snapshots` shows the backups.

mod checksums;
mod filesystem;
mod locks;
mod overwrites;
mod plan;
mod snapshots;

use std::sync::Arc;
use std::time::{Duration, Instant, UNIX_EPOCH};

use axum::extract::Request;
use axum::http::request::Parts;
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use dav_server::DavHandler;
use dav_server::davpath::DavPath;
use futures_util::StreamExt;
use potluck_engine::Reader;
use potluck_proto::sync::Mutex;
use xmltree::Element;

use self::filesystem::{QuotaCache, RequestFileSystem, RequestPurpose, etag, key_of};
use self::locks::{LockTable, RequestLocks};
use self::overwrites::{OverwriteGuard, OverwriteTracker};
use self::plan::{ChangePlan, PlanStep};
use self::snapshots::SnapshotCache;
use crate::body::{self, LISTING_BUFFER_LEN, buffer_head};
use crate::caller::Caller;
use crate::error::{GatewayError, GatewayResult};
use crate::keys::AccessRights;

/// Most bytes and tags in a request's XML. The parser recurses for each level of nesting.
const MAX_XML_LEN: usize = 64 << 10;
const MAX_XML_TAGS: usize = 400;

/// Finder looks for a `._` file beside every other file. "Not found" for such a name may be answered from a cached view
/// up to this old.
const MAX_CACHED_MISS_AGE: Duration = Duration::from_secs(1);

/// Headers that make a change depend on what is there.
const CONDITIONS: [&str; 4] = ["if", "if-match", "if-none-match", "if-unmodified-since"];

/// The PROPFIND body that replaces Windows Explorer's. Explorer asks for all properties, but reads only a megabyte of
/// the response.
const EXPLORER_PROPFIND: &str = r#"<D:propfind xmlns:D="DAV:" xmlns:Z="urn:schemas-microsoft-com:"><D:prop><D:resourcetype/>
    <D:getcontentlength/><D:getlastmodified/><Z:Win32FileAttributes/></D:prop></D:propfind>"#;

/// The latest view of the vault's files.
#[derive(Clone, Default)]
struct ViewCache {
    /// The view, with the time just before it was requested.
    view: Option<(Instant, Reader)>,
    /// When this gateway last committed a WebDAV change.
    changed_at: Option<Instant>,
}

/// The state that all WebDAV requests share.
#[derive(Default)]
pub(crate) struct WebdavState {
    locks: Arc<LockTable>,
    /// The vault's used and free space.
    room: Arc<QuotaCache>,
    /// The running and recently failed overwrites, whose files must not be deleted.
    updates: OverwriteTracker,
    snapshots: SnapshotCache,
    recent: Mutex<ViewCache>,
}

impl WebdavState {
    /// Returns a view of the vault's files for a request about `key`. It is up to date, except for reads of missing
    /// `._` files.
    async fn files(&self, caller: &Caller, key: &[u8], rights: AccessRights) -> GatewayResult<Reader> {
        let ViewCache { view, changed_at: changed } = self.recent.lock().clone();
        let is_finder_probe =
            rights == AccessRights::ReadOnly && potluck_engine::vault::path::name(key).starts_with(b"._");
        if is_finder_probe
            && let Some((at, files)) = view
            && at.elapsed() < MAX_CACHED_MISS_AGE
            && Some(at) > changed
            && matches!(files.lookup(key).await, Ok(None))
        {
            return Ok(files);
        }
        let at = Instant::now();
        let files = caller.objects().view().await?;
        self.recent.lock().view = Some((at, files.clone()));
        Ok(files)
    }
}

/// Serves one request of an authenticated client.
pub(crate) async fn answer(shared: Arc<WebdavState>, caller: Caller, request: Request) -> GatewayResult<Response> {
    let method = request.method().clone();
    let rights = rights_for(&request)?;
    caller.require(rights)?;
    let key = key_of(&caller, &DavPath::new(request.uri().path()).map_err(GatewayError::bad)?)?;
    if rights > AccessRights::ReadOnly && snapshots::holds(&caller, &key) {
        return Err(GatewayError::denied("backups cannot be changed"));
    }
    if method == "DELETE" {
        caller.may_remove(&key)?;
        shared.updates.may_delete(&caller.key.id, &key)?;
    }

    // If this guard is dropped without `forget`, the PUT counts as failed, and the old file is protected from deletion.
    let mut update = (method == "PUT").then(|| shared.updates.begin(&caller.key.id, &key));
    let mut response = handle(&shared, caller, key, rights, request, &mut update).await.into_response();
    // A client that uses conditions or locks knows that the old file is intact after 412 or 423.
    let is_harmless = response.status().is_success() || matches!(response.status().as_u16(), 412 | 423);
    if is_harmless && let Some(update) = update.take() {
        update.forget();
    }
    fix_response(&mut response, method == "PROPFIND");
    Ok(response)
}

/// Corrects `dav-server`'s response: it advertises partial updates, which are unsupported here.
fn fix_response(response: &mut Response, is_listing: bool) {
    // dav-server answers 501 to a PROPFIND of infinite depth, for which RFC 4918 specifies 403.
    if is_listing && response.status() == StatusCode::NOT_IMPLEMENTED {
        *response.status_mut() = StatusCode::FORBIDDEN;
    }
    let headers = response.headers_mut();
    for (name, unsupported) in [("dav", ",sabredav-partialupdate"), ("allow", "PATCH,")] {
        if let Some(value) = body::text(headers, name).and_then(|value| value.replace(unsupported, "").parse().ok()) {
            headers.insert(name, value);
        }
    }
}

/// Runs `dav-server` on a request for `key` that needs `rights`, and commits the changes that it plans. `update` is a
/// PUT's guard against the deletion of the old file. It is released here if there is no old file to protect.
async fn handle(
    shared: &WebdavState,
    caller: Caller,
    key: Bytes,
    rights: AccessRights,
    request: Request,
    update: &mut Option<OverwriteGuard<'_>>,
) -> GatewayResult<Response> {
    let (mut head, body) = request.into_parts();
    let method = head.method.clone();
    let (body, mtime_ns) = match method.as_str() {
        "PUT" => (body, body::text(&head.headers, "x-oc-mtime").and_then(parse_mtime)),
        _ => {
            let xml = axum::body::to_bytes(body, MAX_XML_LEN).await.map_err(body::incomplete_body)?;
            let time = windows_time(&xml)?;
            // "MiniRedir" is the WebDAV client of Windows Explorer.
            let is_explorer = body::text(&head.headers, "user-agent").is_some_and(|name| name.contains("MiniRedir"));
            let lists_all = method == "PROPFIND" && xml.is_empty() && body::text(&head.headers, "depth") != Some("0");
            (
                if is_explorer && lists_all { EXPLORER_PROPFIND.into() } else { xml.into() },
                time.filter(|_| method == "PROPPATCH"),
            )
        }
    };

    // Find the tree that the request is about, a snapshot's or the live files, and the path `inner` within that tree.
    let backups = if snapshots::holds(&caller, &key) {
        Some(shared.snapshots.get(caller.objects().session()).await?)
    } else {
        None
    };
    let (files, inner) = match &backups {
        Some(backups) => backups.locate(&key).unwrap_or_else(|| (backups.live_files(), Bytes::new())),
        None => (shared.files(&caller, &key, rights).await?, key.clone()),
    };
    let before = files.get(&inner).await?;
    let is_top = key == caller.key.root() || backups.as_ref().is_some_and(|it| it.above(&key).is_some());
    let has_old_contents = before.as_ref().is_some_and(|old| old.size > 0);
    if !has_old_contents && let Some(update) = update.take() {
        update.forget();
    }
    // Answer a HEAD request for a folder directly.
    if method == "HEAD" && before.is_none() && (is_top || (!inner.is_empty() && files.lookup(&inner).await?.is_some()))
    {
        return Ok([(header::CONTENT_TYPE, "httpd/unix-directory")].into_response());
    }

    let end = sanitize_headers(&mut head, before.as_ref().map(|entry| entry.size))?;
    let purpose = match rights {
        AccessRights::ReadOnly => RequestPurpose::Read(end),
        _ if method == "COPY" => RequestPurpose::Copy(key.clone()),
        _ => RequestPurpose::Change,
    };
    let is_conditional = CONDITIONS.iter().any(|name| head.headers.contains_key(*name));
    let plan =
        ChangePlan { expected: is_conditional.then(|| (key.clone(), before)), mtime_ns, ..ChangePlan::default() };
    let view = RequestFileSystem::new(caller.clone(), files, backups, shared.room.clone(), plan, purpose);
    let locks = RequestLocks::new(&shared.locks, &caller.key)?;
    let handler = DavHandler::builder().filesystem(Box::new(view.clone())).locksystem(Box::new(locks.clone()));
    let handler = handler.principal(&caller.key.id).read_buf_size(2 << 20).build_handler();
    let (mut head, body) = Box::pin(handler.handle(Request::from_parts(head, body))).await.into_parts();

    // dav-server skips entries that fail, so any recorded error must fail the whole response.
    let watched = view.clone();
    let buffers =
        body.map(move |buffer| watched.first_error().and_then(|()| buffer.map_err(GatewayError::unavailable)));
    let body = buffer_head(buffers.boxed(), if method == "GET" { 1 } else { LISTING_BUFFER_LEN }).await?;
    view.first_error()?;
    if head.status == StatusCode::MULTI_STATUS && !method.as_str().starts_with("PROP") {
        return Err(GatewayError::new(StatusCode::CONFLICT, "that cannot be done for all files. Nothing was changed"));
    }
    if head.status == StatusCode::METHOD_NOT_ALLOWED && method == "GET" {
        return Err(GatewayError::new(head.status, "this is a WebDAV folder: open its address in a file manager"));
    }

    let mut plan = view.take_plan();
    // `dav-server` drops the modification time that Explorer sets. An empty change of properties applies it.
    if method == "PROPPATCH" && mtime_ns.is_some() && caller.require(AccessRights::ReadWrite).is_ok() {
        plan.steps.push(PlanStep::SetProperties(key, Vec::new()));
    }
    if head.status.is_success() && !plan.steps.is_empty() {
        let written = Box::pin(plan.commit(&caller)).await;
        shared.recent.lock().changed_at = Some(Instant::now());
        if let Some(entry) = written? {
            head.headers.extend(format!("\"{}\"", etag(&caller, &entry)).parse().map(|tag| (header::ETAG, tag)));
            if mtime_ns.is_some() {
                head.headers.insert("x-oc-mtime", HeaderValue::from_static("accepted"));
            }
        }
    }
    locks.confirm();
    Ok(Response::from_parts(head, body))
}

/// Returns the rights that a request's method needs at least. Overwriting and removing are checked again later.
fn rights_for(request: &Request) -> GatewayResult<AccessRights> {
    Ok(match request.method().as_str() {
        "GET" | "HEAD" | "OPTIONS" | "PROPFIND" => AccessRights::ReadOnly,
        "PUT" if request.headers().contains_key(header::CONTENT_RANGE) => {
            return Err(GatewayError::bad("send the whole file"));
        }
        "PUT" | "MKCOL" | "COPY" | "LOCK" | "UNLOCK" | "PROPPATCH" | "DELETE" => AccessRights::AppendOnly,
        "MOVE" => AccessRights::ReadWrite,
        _ => return Err(GatewayError::unsupported("such method")),
    })
}

/// Rewrites the `Range` and `Depth` headers so that `dav-server` does only bounded work. `size` is that of the
/// requested file, if it is one. Returns the end of the requested range.
fn sanitize_headers(head: &mut Parts, size: Option<u64>) -> GatewayResult<Option<u64>> {
    let headers = &mut head.headers;
    let reads = head.method == "GET" || head.method == "HEAD";
    let range = match size.filter(|size| reads && *size > 0).map(|size| body::range(headers, size)).transpose() {
        Err(_) if headers.contains_key(header::IF_RANGE) => None,
        range => range?.flatten(),
    };
    headers.remove(header::RANGE);
    let text = range.as_ref().and_then(|range| format!("bytes={}-{}", range.start, range.end - 1).parse().ok());
    headers.extend(text.map(|text| (header::RANGE, text)));
    // With this header dav-server would walk any depth.
    headers.remove("x-litmus");
    match head.method.as_str() {
        "PROPFIND" => _ = headers.entry("depth").or_insert(HeaderValue::from_static("1")),
        "DELETE" if size.is_none() && headers.get("depth").is_some_and(|depth| depth == "0") => {
            return Err(GatewayError::bad("a folder is deleted with all that it has, or not at all"));
        }
        _ => {}
    }
    Ok(range.map(|range| range.end))
}

/// Parses seconds since 1970, and returns nanoseconds.
fn parse_mtime(text: &str) -> Option<i64> {
    text.split('.').next()?.parse::<i64>().ok()?.checked_mul(1_000_000_000)
}

/// Refuses XML that is not safe to parse. Returns the modification time that Explorer sets in it, which `dav-server`
/// drops.
fn windows_time(xml: &[u8]) -> GatewayResult<Option<i64>> {
    let has = |part: &[u8]| xml.windows(part.len()).any(|window| window == part);
    if xml.iter().filter(|byte| **byte == b'<').count() > MAX_XML_TAGS || has(b"\0") || has(b"<!DOCTYPE") {
        return Err(GatewayError::bad("send short XML in UTF-8, without a DOCTYPE"));
    }
    const NAME: &str = "Win32LastModifiedTime";
    let time = || {
        let update = Element::parse(xml).ok()?;
        let text = update.get_child("set")?.get_child("prop")?.get_child(NAME)?.get_text()?;
        httpdate::parse_http_date(&text).ok()?.duration_since(UNIX_EPOCH).ok()?.as_nanos().try_into().ok()
    };
    Ok(has(NAME.as_bytes()).then(time).flatten())
}

/// For the fuzzer: runs the parsers of the WebDAV front end.
pub(crate) fn check_parser(bytes: &[u8]) {
    let _ = (windows_time(bytes), parse_mtime(&String::from_utf8_lossy(bytes)));
}
