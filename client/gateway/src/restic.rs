//! Serves restic's REST protocol. A repository is stored in the same layout as on a disk, so restic can also read it
//! from a mount.
//!
//! `answer` is the entry point. A `vault_path` is a full path in the vault's tree, and a `view` reads one committed
//! state of that tree. The `Caller` limits all access to the client's folder and rights.

use aws_lc_rs::digest::{Context, SHA256};
use axum::body::Body;
use axum::extract::Request;
use axum::http::{HeaderMap, Method, StatusCode, header};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use percent_encoding::percent_decode_str;
use potluck_engine::human::hex;
use potluck_engine::vault::path;
use potluck_engine::{EntryKind, Reader};

use crate::body;
use crate::body::{LISTING_BUFFER_LEN, buffer_first_bytes, incomplete_body};
use crate::caller::{Caller, is_hash};
use crate::error::{GatewayError, GatewayResult};

/// A repository's subfolders, one for each kind of file.
const KINDS: [&str; 5] = ["data", "index", "keys", "locks", "snapshots"];

/// The media types of a listing in the two versions of the protocol.
const V1: &str = "application/vnd.x.restic.rest.v1";
const V2: &str = "application/vnd.x.restic.rest.v2";

/// Largest file. restic's own limit for a pack is 4 GiB.
const SIZE_LIMIT: u64 = 5 << 30;

/// A listing is streamed in buffers of about this many bytes.
const LISTING_PAGE_LEN: usize = 64 << 10;

/// What a request's path refers to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ResticTarget<'a> {
    Repository,
    Config,
    List(&'a str),
    /// A file, by its kind and name.
    Blob(&'a str, &'a str),
}

/// Splits a path into its repository, which is empty or ends in a slash, and the target within it. For example,
/// `/laptop/index/` lists the kind `index` in the repository `laptop/`, and `/laptop/index/HASH` is a file there.
/// `is_create` is whether the query is `create=true`.
fn parse(path: &str, is_create: bool) -> Option<(&str, ResticTarget<'_>)> {
    let path = path.strip_prefix('/')?;
    let (parent, name) = split_last_name(path);
    if name.is_empty() && is_create {
        return Some((parent, ResticTarget::Repository));
    }
    if name == "config" {
        return Some((parent, ResticTarget::Config));
    }
    let (repository, kind) = split_last_name(parent.strip_suffix('/')?);
    if !KINDS.contains(&kind) {
        return None;
    }
    if name.is_empty() {
        return Some((repository, ResticTarget::List(kind)));
    }
    is_hash(name.as_bytes()).then_some((repository, ResticTarget::Blob(kind, name)))
}

/// Splits a path just after its last slash.
fn split_last_name(path: &str) -> (&str, &str) {
    path.split_at(path.rfind('/').map_or(0, |slash| slash + 1))
}

/// For the fuzzer: panics if `parse` violates its invariants.
pub(crate) fn check_parser(path: &str) {
    if let Some((repository, _)) = parse(path, false) {
        assert!(path[1..].starts_with(repository) && (repository.is_empty() || repository.ends_with('/')));
    }
}

/// Serves one request of an authenticated client.
pub(crate) async fn answer(caller: Caller, request: Request) -> GatewayResult<Response> {
    let (head, body) = request.into_parts();
    if head.headers.contains_key(header::ORIGIN) {
        // A web site can POST with a password that the browser remembers.
        return Err(GatewayError::denied("web pages may not call this port"));
    }

    let path = percent_decode_str(head.uri.path()).decode_utf8().map_err(GatewayError::bad_request)?;
    let parsed = parse(&path, head.uri.query() == Some("create=true"));
    let (repository, target) =
        parsed.ok_or_else(|| GatewayError::bad_request("this is no path of a restic repository"))?;
    let resolve = |rest: &str| caller.resolve_path(format!("{repository}{rest}").as_bytes());
    let vault_path = match target {
        // A repository may be the caller's folder itself, so it is resolved as the parent of its `config`.
        ResticTarget::Repository | ResticTarget::Config => resolve("config")?,
        ResticTarget::List(kind) => path::dir_of(&resolve(kind)?),
        // As on a disk, data files lie in subfolders that are named after their first two digits.
        ResticTarget::Blob("data", name) => resolve(&format!("data/{}/{name}", &name[..2]))?,
        ResticTarget::Blob(kind, name) => resolve(&format!("{kind}/{name}"))?,
    };

    match (head.method, target) {
        (Method::POST, ResticTarget::Repository) => create(&caller, path::parent(&vault_path)).await?,
        (Method::GET, ResticTarget::List(_)) => {
            return list(caller.objects().view().await?, vault_path, &head.headers).await;
        }
        (_, ResticTarget::Repository | ResticTarget::List(_)) => {
            return Ok(StatusCode::METHOD_NOT_ALLOWED.into_response());
        }
        (method @ (Method::GET | Method::HEAD), _) => return load(&caller, &vault_path, &method, &head.headers).await,
        (Method::POST, _) => save(&caller, vault_path, target, &head.headers, body).await?,
        (Method::DELETE, _) => {
            let mut transaction = caller.begin_transaction().await?;
            let removed = caller.remove(&mut transaction, vault_path);
            transaction.end(removed).await?;
        }
        _ => return Ok(StatusCode::METHOD_NOT_ALLOWED.into_response()),
    }
    Ok(StatusCode::OK.into_response())
}

/// Creates a repository's folders.
async fn create(caller: &Caller, repository: &[u8]) -> GatewayResult {
    let mut transaction = caller.begin_transaction().await?;
    for kind in KINDS {
        caller.ensure_folder(&mut transaction, &[repository, kind.as_bytes(), b"/"].concat()).await?;
    }
    transaction.end(Ok(())).await
}

/// Stores an uploaded file. It refuses a file whose name is not the hash of its bytes, and a `config` that would
/// replace a different one.
async fn save(
    caller: &Caller,
    vault_path: Bytes,
    target: ResticTarget<'_>,
    headers: &HeaderMap,
    body: Body,
) -> GatewayResult {
    let declared_size = body::header_text(headers, "content-length").and_then(|size| size.parse().ok());
    let mut file = caller.begin_upload(&vault_path, declared_size).await?;
    let mut buffers = body.into_data_stream();
    let mut hash = Context::new(&SHA256);
    let mut size = 0;
    while let Some(buffer) = buffers.try_next().await.map_err(incomplete_body)? {
        size += buffer.len() as u64;
        if size > SIZE_LIMIT {
            return Err(GatewayError::new(StatusCode::PAYLOAD_TOO_LARGE, "a file of a repository has at most 5 GiB"));
        }
        hash.update(&buffer);
        file.write(&buffer).await?;
    }
    if matches!(target, ResticTarget::Blob(_, name) if name != hex(hash.finish().as_ref())) {
        return Err(GatewayError::bad_request("the name is not the SHA-256 of the bytes. Nothing was stored"));
    }
    let file = file.finish().await?;

    let mut transaction = caller.begin_transaction().await?;
    let saved = async {
        let entry = caller.store.with_fresh_metadata(caller.store_upload(&mut transaction, &vault_path, file).await?);
        let differs = |old_entry| !caller.has_same_content(&old_entry, &entry);
        if target == ResticTarget::Config && transaction.get(&vault_path).await?.is_some_and(differs) {
            return Err(GatewayError::denied("there is a repository here already"));
        }
        caller.put(&mut transaction, vault_path, entry).await
    }
    .await;
    transaction.end(saved).await
}

/// Answers a GET or HEAD request for a file, or for a range of it.
async fn load(caller: &Caller, vault_path: &[u8], method: &Method, headers: &HeaderMap) -> GatewayResult<Response> {
    let view = caller.objects().view().await?;
    let entry = view
        .get(vault_path)
        .await?
        .filter(|entry| entry.kind == EntryKind::File)
        .ok_or_else(GatewayError::not_found)?;
    let part = body::range(headers, entry.size)?;
    let mut response = Response::builder();
    if let Some(part) = &part {
        response = response.status(206).header(header::CONTENT_RANGE, body::content_range(part, entry.size));
    }
    let range = part.unwrap_or(0..entry.size);
    response = response.header(header::CONTENT_LENGTH, range.end - range.start).header(header::ACCEPT_RANGES, "bytes");
    let body = if method == Method::GET {
        buffer_first_bytes(caller.store.read(&view, entry, range), body::DOWNLOAD_BUFFER_LEN).await?
    } else {
        Body::empty()
    };
    response.header(header::CONTENT_TYPE, "application/octet-stream").body(body).map_err(GatewayError::unavailable)
}

/// How far a streamed listing has got.
enum ListCursor {
    Start,
    /// The next buffer begins with the file at this path.
    At(Bytes),
    Done,
}

/// Streams the names of the files in `folder` as JSON, with their sizes if the client speaks version 2.
async fn list(view: Reader, folder: Bytes, headers: &HeaderMap) -> GatewayResult<Response> {
    let has_sizes = body::header_text(headers, "accept").is_some_and(|types| types.contains(V2));
    // A name has 64 digits. Below `data`, it is preceded by a subfolder of two digits and a slash.
    let relative_path_len = if path::name(&folder) == b"data" { 67 } else { 64 };
    let buffers = stream::try_unfold(ListCursor::Start, move |cursor| {
        let view = view.clone();
        let folder = folder.clone();
        async move {
            let (mut text, from) = match cursor {
                ListCursor::Start => (String::from("["), Bytes::new()),
                ListCursor::At(vault_path) => (String::new(), vault_path),
                ListCursor::Done => return Ok(None),
            };
            let mut scan = view.scan(folder.clone());
            scan.seek(from);
            while let Some((vault_path, entry)) = scan.next().await? {
                // Skip the files of another repository that lies below this one.
                let name = path::name(&vault_path);
                if entry.kind != EntryKind::File
                    || !is_hash(name)
                    || vault_path.len() - folder.len() != relative_path_len
                {
                    continue;
                }
                if text.len() >= LISTING_PAGE_LEN {
                    return Ok(Some((text.into(), ListCursor::At(vault_path))));
                }
                let is_first_item = text == "[";
                let comma = if is_first_item { "" } else { "," };
                let name = String::from_utf8_lossy(name);
                text += &if has_sizes {
                    format!(r#"{comma}{{"name":"{name}","size":{}}}"#, entry.size)
                } else {
                    format!(r#"{comma}"{name}""#)
                };
            }
            Ok(Some(((text + "]").into(), ListCursor::Done)))
        }
    });
    let body = buffer_first_bytes(buffers.boxed(), LISTING_BUFFER_LEN).await?;
    Ok(([(header::CONTENT_TYPE, if has_sizes { V2 } else { V1 })], body).into_response())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_repository_may_have_the_name_of_a_kind() {
        let name = "a".repeat(64);
        assert_eq!(parse("/data/", true), Some(("data/", ResticTarget::Repository)));
        assert_eq!(parse("/data/", false), Some(("", ResticTarget::List("data"))));
        assert_eq!(parse("/data/config", false), Some(("data/", ResticTarget::Config)));
        assert_eq!(parse(&format!("/keys/data/{name}"), false), Some(("keys/", ResticTarget::Blob("data", &name))));
        assert_eq!(parse("/mydata/", false), None);
        assert_eq!(parse("/data/short", false), None);
    }
}
