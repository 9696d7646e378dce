//! Serves WebDAV, through the crate `dav-server`.
//!
//! On its own, that crate could leave a failed request half done: it skips files that it cannot read, changes folders
//! file by file, and writes an upload before it checks the length. So `answer` makes each request atomic:
//!
//! 1. It checks the access key's rights, and finds the tree that the path lies in.
//! 2. It runs `dav-server` on a file system of its own, which records the first error and only *plans* changes.
//! 3. It commits the plan in one transaction, if the whole request has succeeded.
//!
//! A `vault_path` is a path in the vault's tree. The virtual, read-only folder `.snapshots` shows the backups.

mod checksums;
mod filesystem;
mod locks;
mod overwrites;
mod plan;
mod request;
mod snapshots;

use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::extract::Request;
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use dav_server::DavHandler;
use dav_server::davpath::DavPath;
use futures_util::StreamExt;
use potluck_engine::{Entry, Reader};
use potluck_proto::sync::Mutex;

use self::filesystem::{QuotaCache, RequestFileSystem, RequestPurpose, etag, vault_path_of};
use self::locks::{LockTable, RequestLocks};
use self::overwrites::{OverwriteGuard, OverwriteTracker};
use self::plan::{ChangePlan, PlanStep, Precondition};
pub(crate) use self::request::check_parser;
use self::request::{MTIME_HEADER, PreparedBody};
use self::snapshots::{SnapshotCache, SnapshotFolders};
use crate::body::{self, DOWNLOAD_BUFFER_LEN, LISTING_BUFFER_LEN, buffer_first_bytes};
use crate::caller::Caller;
use crate::error::{GatewayError, GatewayResult};
use crate::keys::AccessRights;

/// Finder looks for a `._` file beside every other file. "Not found" for such a name may be answered from a cached view
/// up to this old.
const MAX_CACHED_MISS_AGE: Duration = Duration::from_secs(1);

/// The headers that make a request conditional on the file's current state.
const CONDITIONAL_HEADERS: [&str; 4] = ["if", "if-match", "if-none-match", "if-unmodified-since"];

/// The most bytes that `dav-server` reads from a file at a time.
const READ_BUFFER_LEN: usize = 2 << 20;

/// The latest view of the live files, which is a reader of one committed state of the vault.
#[derive(Clone, Default)]
struct ViewCache {
    /// The time just before the view was requested, and the view.
    view: Option<(Instant, Reader)>,
    /// When this gateway last committed a WebDAV change.
    changed_at: Option<Instant>,
}

/// The state that all WebDAV requests share.
#[derive(Default)]
pub(crate) struct WebdavState {
    locks: Arc<LockTable>,
    quota_cache: Arc<QuotaCache>,
    /// The running and recently failed overwrites, whose files must not be deleted.
    overwrites: OverwriteTracker,
    snapshot_cache: SnapshotCache,
    view_cache: Mutex<ViewCache>,
}

impl WebdavState {
    /// Returns a view of the live files for a request about `vault_path` that needs `rights`. The view is up to date,
    /// except for reads of missing `._` files.
    async fn live_files(&self, caller: &Caller, vault_path: &[u8], rights: AccessRights) -> GatewayResult<Reader> {
        let ViewCache { view, changed_at } = self.view_cache.lock().clone();
        let is_finder_probe =
            rights == AccessRights::ReadOnly && potluck_engine::vault::path::name(vault_path).starts_with(b"._");
        if is_finder_probe && let Some((requested_at, files)) = view {
            let is_fresh = requested_at.elapsed() < MAX_CACHED_MISS_AGE
                && changed_at.is_none_or(|changed_at| requested_at > changed_at);
            // A miss in a view that is recent, and newer than the last WebDAV change, needs no call to the nodes.
            if is_fresh && matches!(files.lookup(vault_path).await, Ok(None)) {
                return Ok(files);
            }
        }
        let requested_at = Instant::now();
        let files = caller.objects().view().await?;
        self.view_cache.lock().view = Some((requested_at, files.clone()));
        Ok(files)
    }
}

/// Serves one request of an authenticated client: authorizes it, and then executes it.
pub(crate) async fn answer(state: Arc<WebdavState>, caller: Caller, request: Request) -> GatewayResult<Response> {
    let method = request.method().clone();
    let rights = rights_for(&request)?;
    caller.require(rights)?;
    let vault_path = vault_path_of(&caller, &DavPath::new(request.uri().path()).map_err(GatewayError::bad_request)?)?;
    if rights > AccessRights::ReadOnly && snapshots::is_snapshot_path(&caller, &vault_path) {
        return Err(GatewayError::denied("backups cannot be changed"));
    }
    if method == "DELETE" {
        caller.require_may_remove(&vault_path)?;
        state.overwrites.check_deletion(&caller.access_key.id, &vault_path)?;
    }

    // After a failed PUT, rclone deletes the file, because it expects a partial one. That would lose the intact old
    // version. So this guard blocks deletions while the PUT runs, and for a minute longer unless `release` is called.
    let mut overwrite_guard = (method == "PUT").then(|| state.overwrites.begin(&caller.access_key.id, &vault_path));
    let operation = Operation { state: &state, caller, method, vault_path, rights };
    let mut response = operation.execute(request, &mut overwrite_guard).await.into_response();

    // A client that uses conditions or locks knows that the old file is intact after such a refusal.
    let is_clean_refusal = matches!(response.status(), StatusCode::PRECONDITION_FAILED | StatusCode::LOCKED);
    if (response.status().is_success() || is_clean_refusal)
        && let Some(guard) = overwrite_guard.take()
    {
        guard.release();
    }
    fix_response(&mut response, &operation.method);
    Ok(response)
}

/// Corrects two mistakes in `dav-server`'s responses.
fn fix_response(response: &mut Response, method: &Method) {
    // It answers 501 to a PROPFIND of infinite depth, for which RFC 4918 specifies 403.
    if method == "PROPFIND" && response.status() == StatusCode::NOT_IMPLEMENTED {
        *response.status_mut() = StatusCode::FORBIDDEN;
    }
    // It advertises partial updates, which are unsupported here.
    let headers = response.headers_mut();
    for (name, unsupported) in [("dav", ",sabredav-partialupdate"), ("allow", "PATCH,")] {
        if let Some(value) =
            body::header_text(headers, name).and_then(|value| value.replace(unsupported, "").parse().ok())
        {
            headers.insert(name, value);
        }
    }
}

/// What an authorized request asks for.
struct Operation<'a> {
    state: &'a WebdavState,
    caller: Caller,
    method: Method,
    vault_path: Bytes,
    /// The rights that the method needs.
    rights: AccessRights,
}

/// The tree that a request's path lies in: the live files, or one snapshot's.
struct RequestTree {
    files: Reader,
    /// The request's path within `files`.
    path_in_tree: Bytes,
    /// All snapshots, if the path is in `.snapshots`.
    snapshots: Option<Arc<SnapshotFolders>>,
}

impl Operation<'_> {
    /// Runs `dav-server` on the request, and commits the changes that it plans. A PUT's `overwrite_guard` is released
    /// early if there are no old contents to protect.
    async fn execute(
        &self,
        request: Request,
        overwrite_guard: &mut Option<OverwriteGuard<'_>>,
    ) -> GatewayResult<Response> {
        let (mut head, body) = request.into_parts();
        let PreparedBody { body, mtime_ns } = request::prepare_body(&mut head, body).await?;
        let tree = self.find_tree().await?;
        // This finds only a file, since the path of a folder's entry ends in a slash.
        let old_entry = tree.files.get(&tree.path_in_tree).await?;
        let file_size = old_entry.as_ref().map(|entry| entry.size);
        let has_nothing_to_lose = matches!(file_size, None | Some(0));
        if has_nothing_to_lose && let Some(guard) = overwrite_guard.take() {
            guard.release();
        }
        if self.method == "HEAD" && old_entry.is_none() && self.is_folder(&tree).await? {
            return Ok([(header::CONTENT_TYPE, "httpd/unix-directory")].into_response());
        }

        let range_end = request::sanitize_range(&mut head, file_size)?;
        request::sanitize_depth(&mut head, file_size)?;
        let plan = self.empty_plan(&head.headers, old_entry, mtime_ns);
        let file_system = RequestFileSystem::new(
            self.caller.clone(),
            tree.files,
            tree.snapshots,
            self.state.quota_cache.clone(),
            plan,
            self.purpose(range_end),
        );
        let locks = RequestLocks::new(&self.state.locks, &self.caller.access_key)?;

        let mut response = self.run_dav_server(Request::from_parts(head, body), &file_system, &locks).await?;
        if response.status().is_success() {
            self.commit(file_system.take_plan(), response.headers_mut()).await?;
        }
        // Only now does a lock that this request has taken outlive the request.
        locks.confirm();
        Ok(response)
    }

    async fn find_tree(&self) -> GatewayResult<RequestTree> {
        let Self { state, caller, vault_path, .. } = self;
        if !snapshots::is_snapshot_path(caller, vault_path) {
            let files = state.live_files(caller, vault_path, self.rights).await?;
            return Ok(RequestTree { files, path_in_tree: vault_path.clone(), snapshots: None });
        }
        let snapshots = state.snapshot_cache.get(caller.objects().session()).await?;
        // A path such as `.snapshots` itself lies in no snapshot. The live files then serve as a placeholder.
        let (files, path_in_tree) =
            snapshots.locate(vault_path).unwrap_or_else(|| (snapshots.live_files(), Bytes::new()));
        Ok(RequestTree { files, path_in_tree, snapshots: Some(snapshots) })
    }

    /// Returns whether the request's path, at which there is no file, is a folder.
    async fn is_folder(&self, tree: &RequestTree) -> GatewayResult<bool> {
        let is_root = self.vault_path == self.caller.access_key.root_path();
        let is_virtual =
            tree.snapshots.as_ref().is_some_and(|snapshots| snapshots.virtual_folder(&self.vault_path).is_some());
        if is_root || is_virtual {
            return Ok(true);
        }
        Ok(!tree.path_in_tree.is_empty() && tree.files.lookup(&tree.path_in_tree).await?.is_some())
    }

    /// Starts a plan that has no steps yet. The plan of a conditional request can be committed only while the file is
    /// still `old_entry`.
    fn empty_plan(&self, headers: &HeaderMap, old_entry: Option<Entry>, mtime_ns: Option<i64>) -> ChangePlan {
        let is_conditional = CONDITIONAL_HEADERS.iter().any(|name| headers.contains_key(*name));
        let precondition =
            is_conditional.then(|| Precondition { vault_path: self.vault_path.clone(), entry: old_entry });
        ChangePlan { steps: Vec::new(), precondition, mtime_ns }
    }

    fn purpose(&self, range_end: Option<u64>) -> RequestPurpose {
        match self.rights {
            AccessRights::ReadOnly => RequestPurpose::Read { range_end },
            _ if self.method == "COPY" => RequestPurpose::Copy { source: self.vault_path.clone() },
            _ => RequestPurpose::Change,
        }
    }

    /// Lets `dav-server` handle the request, and turns a partial success into an error.
    async fn run_dav_server(
        &self,
        request: Request,
        file_system: &RequestFileSystem,
        locks: &RequestLocks,
    ) -> GatewayResult<Response> {
        let handler = DavHandler::builder()
            .filesystem(Box::new(file_system.clone()))
            .locksystem(Box::new(locks.clone()))
            .principal(&self.caller.access_key.id)
            .read_buf_size(READ_BUFFER_LEN)
            .build_handler();
        let (head, body) = Box::pin(handler.handle(request)).await.into_parts();

        // `dav-server` skips entries that fail, so any recorded error must fail the whole response, even in mid-stream.
        let error_source = file_system.clone();
        let buffers = body.map(move |buffer| {
            error_source.first_error()?;
            buffer.map_err(GatewayError::unavailable)
        });
        let buffered_len = if self.method == "GET" { DOWNLOAD_BUFFER_LEN } else { LISTING_BUFFER_LEN };
        let body = buffer_first_bytes(buffers.boxed(), buffered_len).await?;
        file_system.first_error()?;

        // Multi-Status is the normal answer to PROPFIND and PROPPATCH. For other methods it means that some files
        // failed.
        if head.status == StatusCode::MULTI_STATUS && !self.method.as_str().starts_with("PROP") {
            return Err(GatewayError::new(
                StatusCode::CONFLICT,
                "that cannot be done for all files. Nothing was changed",
            ));
        }
        if head.status == StatusCode::METHOD_NOT_ALLOWED && self.method == "GET" {
            return Err(GatewayError::new(head.status, "this is a WebDAV folder: open its address in a file manager"));
        }
        Ok(Response::from_parts(head, body))
    }

    /// Commits the plan, unless it is empty. If it writes a file, that file's ETag is added to `response_headers`.
    async fn commit(&self, mut plan: ChangePlan, response_headers: &mut HeaderMap) -> GatewayResult {
        let sets_mtime = plan.mtime_ns.is_some();
        // An empty change of properties applies the modification time that Explorer sets.
        if self.method == "PROPPATCH" && sets_mtime && self.caller.require(AccessRights::ReadWrite).is_ok() {
            plan.steps.push(PlanStep::SetProperties { vault_path: self.vault_path.clone(), edits: Vec::new() });
        }
        if plan.steps.is_empty() {
            return Ok(());
        }

        let result = Box::pin(plan.commit(&self.caller)).await;
        self.state.view_cache.lock().changed_at = Some(Instant::now());
        let Some(written_entry) = result? else { return Ok(()) };
        // `dav-server` has described the file as it was before the commit.
        response_headers.remove(header::LAST_MODIFIED);
        if let Ok(quoted_etag) = format!("\"{}\"", etag(&self.caller, &written_entry)).parse() {
            response_headers.insert(header::ETAG, quoted_etag);
        }
        if sets_mtime {
            response_headers.insert(MTIME_HEADER, HeaderValue::from_static("accepted"));
        }
        Ok(())
    }
}

/// Returns the least rights that a request's method needs. `Caller` checks each overwrite and removal again, by its
/// path. So DELETE passes here for an append-only access key, which may remove restic's locks but nothing else.
fn rights_for(request: &Request) -> GatewayResult<AccessRights> {
    Ok(match request.method().as_str() {
        "GET" | "HEAD" | "OPTIONS" | "PROPFIND" => AccessRights::ReadOnly,
        "PUT" if request.headers().contains_key(header::CONTENT_RANGE) => {
            return Err(GatewayError::bad_request("send the whole file"));
        }
        "PUT" | "MKCOL" | "COPY" | "LOCK" | "UNLOCK" | "PROPPATCH" | "DELETE" => AccessRights::AppendOnly,
        "MOVE" => AccessRights::ReadWrite,
        _ => return Err(GatewayError::unsupported("such method")),
    })
}
