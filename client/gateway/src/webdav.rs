//! WebDAV, through the crate dav-server.
//!
//! That crate skips what it cannot read, changes folders file by file, and writes before it checks a length. So each
//! request gets one view of the vault, which notes failures and only plans changes. The plan is committed at the end.

mod checksums;
mod locks;
mod plan;
mod snapshots;
mod updates;
mod view;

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

use self::locks::{Locks, Table};
use self::plan::{Plan, Step};
use self::snapshots::SnapshotCache;
use self::updates::{Update, Updates};
use self::view::{Purpose, Room, View, etag, key_of};
use crate::body::{self, LIST_HEAD, primed};
use crate::caller::Caller;
use crate::fault::{Fault, Outcome};
use crate::keys::Rights;

/// Most bytes and tags in a request's XML. Its parser recurses for each level.
const XML_LIMITS: (usize, usize) = (64 << 10, 400);

/// Finder asks for a `._` file beside every other. A miss of such a name may come from a view of this age.
const MISS_AGE: Duration = Duration::from_secs(1);

/// Headers that make a change depend on what is there.
const CONDITIONS: [&str; 4] = ["if", "if-match", "if-none-match", "if-unmodified-since"];

/// What a listing has for Explorer, which asks for everything and reads only a megabyte of it.
const FOR_EXPLORER: &str = r#"<D:propfind xmlns:D="DAV:" xmlns:Z="urn:schemas-microsoft-com:"><D:prop><D:resourcetype/>
    <D:getcontentlength/><D:getlastmodified/><Z:Win32FileAttributes/></D:prop></D:propfind>"#;

/// A view, and when it was asked for.
type Dated = (Instant, Reader);

/// What outlives a request.
#[derive(Default)]
pub(crate) struct Shared {
    locks: Arc<Table>,
    room: Arc<Room>,
    updates: Updates,
    snapshots: SnapshotCache,
    /// The last view with the time before it was asked for, and the time of the last change.
    recent: Mutex<(Option<Dated>, Option<Instant>)>,
}

impl Shared {
    async fn files(&self, caller: &Caller, key: &[u8], only_reads: bool) -> Outcome<Reader> {
        let (recent, changed) = self.recent.lock().clone();
        if let Some((at, files)) =
            recent.filter(|_| only_reads && potluck_engine::vault::path::name(key).starts_with(b"._"))
            && at.elapsed() < MISS_AGE
            && Some(at) > changed
            && matches!(files.lookup(key).await, Ok(None))
        {
            return Ok(files);
        }
        let at = Instant::now();
        let files = caller.objects().view().await?;
        self.recent.lock().0 = Some((at, files.clone()));
        Ok(files)
    }
}

pub(crate) async fn answer(shared: Arc<Shared>, caller: Caller, request: Request) -> Outcome<Response> {
    let method = request.method().clone();
    let rights = rights_for(&request)?;
    caller.needs(rights)?;
    let key = key_of(&caller, &DavPath::new(request.uri().path()).map_err(Fault::bad)?)?;
    if rights > Rights::ReadOnly && snapshots::holds(&caller, &key) {
        return Err(Fault::denied("backups cannot be changed"));
    }
    if method == "DELETE" {
        caller.may_remove(&key)?;
        shared.updates.may_delete(&caller.key.id, &key)?;
    }
    let mut update = (method == "PUT").then(|| shared.updates.begin(&caller.key.id, &key));
    let answered = handle(&shared, caller, (key, rights), request, &mut update).await;
    let mut response = answered.into_response();
    // Whoever sends conditions or locks knows that the old file stays.
    if response.status().is_success() || matches!(response.status().as_u16(), 412 | 423) {
        update.into_iter().for_each(Update::forget);
    }
    amend(&mut response, method == "PROPFIND");
    Ok(response)
}

/// Corrects what dav-server says of itself.
fn amend(response: &mut Response, is_listing: bool) {
    // That is its answer to an infinite depth.
    if is_listing && response.status() == StatusCode::NOT_IMPLEMENTED {
        *response.status_mut() = StatusCode::FORBIDDEN;
    }
    let headers = response.headers_mut();
    for (name, lacking) in [("dav", ",sabredav-partialupdate"), ("allow", "PATCH,")] {
        if let Some(value) = body::text(headers, name).and_then(|value| value.replace(lacking, "").parse().ok()) {
            headers.insert(name, value);
        }
    }
}

async fn handle(
    shared: &Shared,
    caller: Caller,
    (key, rights): (Bytes, Rights),
    request: Request,
    update: &mut Option<Update<'_>>,
) -> Outcome<Response> {
    let (mut head, body) = request.into_parts();
    let method = head.method.clone();
    let (body, mtime_ns) = match method.as_str() {
        "PUT" => (body, body::text(&head.headers, "x-oc-mtime").and_then(seconds)),
        _ => {
            let xml = axum::body::to_bytes(body, XML_LIMITS.0).await.map_err(body::broken)?;
            let time = windows_time(&xml)?;
            let is_explorer = body::text(&head.headers, "user-agent").is_some_and(|name| name.contains("MiniRedir"));
            let lists_all = method == "PROPFIND" && xml.is_empty() && body::text(&head.headers, "depth") != Some("0");
            (
                if is_explorer && lists_all { FOR_EXPLORER.into() } else { xml.into() },
                time.filter(|_| method == "PROPPATCH"),
            )
        }
    };
    let backups = match snapshots::holds(&caller, &key) {
        true => Some(shared.snapshots.get(caller.objects().session()).await?),
        false => None,
    };
    let (files, inner) = match &backups {
        Some(backups) => backups.locate(&key).unwrap_or_else(|| (backups.present_files(), Bytes::new())),
        None => (shared.files(&caller, &key, rights == Rights::ReadOnly).await?, key.clone()),
    };
    let before = files.get(&inner).await?;
    let is_top = key == caller.key.root() || backups.as_ref().is_some_and(|it| it.above(&key).is_some());
    update.take_if(|_| before.as_ref().is_none_or(|old| old.size == 0)).into_iter().for_each(Update::forget);
    if method == "HEAD" && before.is_none() && (is_top || (!inner.is_empty() && files.lookup(&inner).await?.is_some()))
    {
        return Ok([(header::CONTENT_TYPE, "httpd/unix-directory")].into_response());
    }
    let end = tame(&mut head, before.as_ref().map(|entry| entry.size))?;
    let purpose = match rights {
        Rights::ReadOnly => Purpose::Read(end),
        _ if method == "COPY" => Purpose::Copy(key.clone()),
        _ => Purpose::Change,
    };
    let is_conditional = CONDITIONS.iter().any(|name| head.headers.contains_key(*name));
    let plan = Plan { expected: is_conditional.then(|| (key.clone(), before)), mtime_ns, ..Plan::default() };
    let view = View::new(caller.clone(), files, backups, shared.room.clone(), plan, purpose);
    let locks = Locks::new(&shared.locks, &caller.key)?;
    let handler = DavHandler::builder().filesystem(Box::new(view.clone())).locksystem(Box::new(locks.clone()));
    let handler = handler.principal(&caller.key.id).read_buf_size(2 << 20).build_handler();
    let (mut head, body) = Box::pin(handler.handle(Request::from_parts(head, body))).await.into_parts();
    let watched = view.clone();
    let pieces = body.map(move |piece| watched.trouble().and_then(|()| piece.map_err(Fault::later)));
    let body = primed(pieces.boxed(), if method == "GET" { 1 } else { LIST_HEAD }).await?;
    view.trouble()?;
    if head.status == StatusCode::MULTI_STATUS && !method.as_str().starts_with("PROP") {
        return Err(Fault::new(StatusCode::CONFLICT, "that cannot be done for all files. Nothing was changed"));
    }
    if head.status == StatusCode::METHOD_NOT_ALLOWED && method == "GET" {
        return Err(Fault::new(head.status, "this is a WebDAV folder: open its address in a file manager"));
    }
    let mut plan = view.take_plan();
    if method == "PROPPATCH" && mtime_ns.is_some() && caller.needs(Rights::ReadWrite).is_ok() {
        plan.steps.push(Step::Describe(key, Vec::new()));
    }
    if head.status.is_success() && !plan.steps.is_empty() {
        let written = Box::pin(plan.commit(&caller)).await;
        shared.recent.lock().1 = Some(Instant::now());
        if let Some(entry) = written? {
            head.headers.extend(format!("\"{}\"", etag(&caller, &entry)).parse().map(|tag| (header::ETAG, tag)));
            mtime_ns.inspect(|_| _ = head.headers.insert("x-oc-mtime", HeaderValue::from_static("accepted")));
        }
    }
    locks.confirm();
    Ok(Response::from_parts(head, body))
}

fn rights_for(request: &Request) -> Outcome<Rights> {
    Ok(match request.method().as_str() {
        "GET" | "HEAD" | "OPTIONS" | "PROPFIND" => Rights::ReadOnly,
        "PUT" if request.headers().contains_key(header::CONTENT_RANGE) => {
            return Err(Fault::bad("send the whole file"));
        }
        "PUT" | "MKCOL" | "COPY" | "LOCK" | "UNLOCK" | "PROPPATCH" | "DELETE" => Rights::AppendOnly,
        "MOVE" => Rights::ReadWrite,
        _ => return Err(Fault::unsupported("such method")),
    })
}

/// Leaves only a range and a depth that are bounded. Returns where a download of a file of this `size` ends.
fn tame(head: &mut Parts, size: Option<u64>) -> Outcome<Option<u64>> {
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
            return Err(Fault::bad("a folder is deleted with all that it has, or not at all"));
        }
        _ => {}
    }
    Ok(range.map(|range| range.end))
}

/// Seconds since 1970, as nanoseconds.
fn seconds(text: &str) -> Option<i64> {
    text.split('.').next()?.parse::<i64>().ok()?.checked_mul(1_000_000_000)
}

/// Refuses XML that is not safe to parse. Returns the file time that Explorer sets with it, which dav-server drops.
fn windows_time(xml: &[u8]) -> Outcome<Option<i64>> {
    let has = |part: &[u8]| xml.windows(part.len()).any(|window| window == part);
    if xml.iter().filter(|byte| **byte == b'<').count() > XML_LIMITS.1 || has(b"\0") || has(b"<!DOCTYPE") {
        return Err(Fault::bad("send short XML in UTF-8, without a DOCTYPE"));
    }
    const NAME: &str = "Win32LastModifiedTime";
    let time = || {
        let update = Element::parse(xml).ok()?;
        let text = update.get_child("set")?.get_child("prop")?.get_child(NAME)?.get_text()?;
        httpdate::parse_http_date(&text).ok()?.duration_since(UNIX_EPOCH).ok()?.as_nanos().try_into().ok()
    };
    Ok(has(NAME.as_bytes()).then(time).flatten())
}

pub(crate) fn check_parser(bytes: &[u8]) {
    let _ = (windows_time(bytes), seconds(&String::from_utf8_lossy(bytes)));
}
