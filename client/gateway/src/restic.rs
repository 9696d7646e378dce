//! restic's REST protocol. A repository is laid out as on a disk, so restic can also read it from a mount.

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
use potluck_engine::{Kind, Reader};

use crate::body::{self, LIST_HEAD, broken, primed};
use crate::caller::{Caller, is_hash};
use crate::fault::{Fault, Outcome};

const KINDS: [&str; 5] = ["data", "index", "keys", "locks", "snapshots"];
const V1: &str = "application/vnd.x.restic.rest.v1";
const V2: &str = "application/vnd.x.restic.rest.v2";

/// Largest file. restic's own limit for a pack is 4 GiB.
const SIZE_LIMIT: u64 = 5 << 30;

/// Bytes in a piece of a list.
const PIECE: usize = 64 << 10;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Target<'a> {
    Repository,
    Config,
    List(&'a str),
    /// With its kind and its name.
    Blob(&'a str, &'a str),
}

/// Splits a path into its repository, which is empty or ends in a slash, and the rest.
fn parse(path: &str, creates: bool) -> Option<(&str, Target<'_>)> {
    let path = path.strip_prefix('/')?;
    let (above, last) = path.split_at(path.rfind('/').map_or(0, |slash| slash + 1));
    let kind = above.strip_suffix('/').and_then(|above| above.rsplit('/').next()).filter(|it| KINDS.contains(it));
    Some(match (kind.map(|kind| (&above[..above.len() - kind.len() - 1], kind)), last) {
        (_, "") if creates => (above, Target::Repository),
        (_, "config") => (above, Target::Config),
        (Some((repository, kind)), "") => (repository, Target::List(kind)),
        (Some((repository, kind)), name) if is_hash(name.as_bytes()) => (repository, Target::Blob(kind, name)),
        _ => return None,
    })
}

pub(crate) fn check_parser(path: &str) {
    if let Some((repository, _)) = parse(path, false) {
        assert!(path[1..].starts_with(repository) && (repository.is_empty() || repository.ends_with('/')));
    }
}

pub(crate) async fn answer(caller: Caller, request: Request) -> Outcome<Response> {
    let (head, body) = request.into_parts();
    if head.headers.contains_key(header::ORIGIN) {
        // A web site can POST with a password that the browser remembers.
        return Err(Fault::denied("web pages may not call this port"));
    }
    let path = percent_decode_str(head.uri.path()).decode_utf8().map_err(Fault::bad)?;
    let parsed = parse(&path, head.uri.query() == Some("create=true"));
    let (repository, target) = parsed.ok_or_else(|| Fault::bad("this is no path of a restic repository"))?;
    let within = |rest: &str| caller.file(format!("{repository}{rest}").as_bytes());
    let key = match target {
        Target::Repository | Target::Config => within("config")?,
        Target::List(kind) => path::dir_of(&within(kind)?),
        Target::Blob("data", name) => within(&format!("data/{}/{name}", &name[..2]))?,
        Target::Blob(kind, name) => within(&format!("{kind}/{name}"))?,
    };
    match (head.method, target) {
        (Method::POST, Target::Repository) => create(&caller, path::parent(&key)).await?,
        (Method::GET, Target::List(_)) => return list(caller.objects().view().await?, key, &head.headers).await,
        (_, Target::Repository | Target::List(_)) => return Ok(StatusCode::METHOD_NOT_ALLOWED.into_response()),
        (method @ (Method::GET | Method::HEAD), _) => return load(&caller, &key, &method, &head.headers).await,
        (Method::POST, _) => save(&caller, key, target, &head.headers, body).await?,
        (Method::DELETE, _) => {
            let mut change = caller.change().await?;
            let removed = caller.remove(&mut change, key);
            change.end(removed).await?;
        }
        _ => return Ok(StatusCode::METHOD_NOT_ALLOWED.into_response()),
    }
    Ok(StatusCode::OK.into_response())
}

async fn create(caller: &Caller, repository: &[u8]) -> Outcome {
    let mut change = caller.change().await?;
    for kind in KINDS {
        caller.keep_folder(&mut change, &[repository, kind.as_bytes(), b"/"].concat()).await?;
    }
    change.end(Ok(())).await
}

async fn save(caller: &Caller, key: Bytes, target: Target<'_>, headers: &HeaderMap, body: Body) -> Outcome {
    let size = body::text(headers, "content-length").and_then(|size| size.parse().ok());
    let mut file = caller.upload(&key, size).await?;
    let mut pieces = body.into_data_stream();
    let mut hash = Context::new(&SHA256);
    let mut size = 0;
    while let Some(piece) = pieces.try_next().await.map_err(broken)? {
        size += piece.len() as u64;
        if size > SIZE_LIMIT {
            return Err(Fault::new(StatusCode::PAYLOAD_TOO_LARGE, "a file of a repository has at most 5 GiB"));
        }
        hash.update(&piece);
        file.write(&piece).await?;
    }
    if matches!(target, Target::Blob(_, name) if name != hex(hash.finish().as_ref())) {
        return Err(Fault::bad("the name is not the SHA-256 of the bytes. Nothing was stored"));
    }
    let file = file.finish().await?;
    let mut change = caller.change().await?;
    let saved = async {
        let entry = caller.store.stamped(caller.take(&mut change, &key, file).await?);
        let differs = |old| !caller.objects().session().snapshot_list().same_content(&old, &entry);
        if target == Target::Config && change.get(&key).await?.is_some_and(differs) {
            return Err(Fault::denied("there is a repository here already"));
        }
        caller.put(&mut change, key, entry).await
    }
    .await;
    change.end(saved).await
}

async fn load(caller: &Caller, key: &[u8], method: &Method, headers: &HeaderMap) -> Outcome<Response> {
    let view = caller.objects().view().await?;
    let entry = view.get(key).await?.filter(|entry| entry.kind == Kind::File).ok_or_else(Fault::missing)?;
    let part = body::range(headers, entry.size)?;
    let mut response = Response::builder();
    if let Some(part) = &part {
        response = response.status(206).header(header::CONTENT_RANGE, body::content_range(part, entry.size));
    }
    let range = part.unwrap_or(0..entry.size);
    response = response.header(header::CONTENT_LENGTH, range.end - range.start).header(header::ACCEPT_RANGES, "bytes");
    let body =
        if method == Method::GET { primed(caller.store.read(&view, entry, range), 1).await? } else { Body::empty() };
    response.header(header::CONTENT_TYPE, "application/octet-stream").body(body).map_err(Fault::later)
}

async fn list(view: Reader, folder: Bytes, headers: &HeaderMap) -> Outcome<Response> {
    let has_sizes = body::text(headers, "accept").is_some_and(|types| types.contains(V2));
    let pieces = stream::try_unfold(Some(None), move |from: Option<Option<Bytes>>| {
        let view = view.clone();
        let folder = folder.clone();
        async move {
            let Some(from) = from else { return Ok(None) };
            let mut scan = view.scan(folder.clone());
            let mut text = String::from(if from.is_some() { "" } else { "[" });
            scan.seek(from.unwrap_or_default());
            while let Some((key, entry)) = scan.next().await? {
                // Another repository may lie below this one.
                let name = path::name(&key);
                let is_own = key.len() - folder.len() == if path::name(&folder) == b"data" { 67 } else { 64 };
                if entry.kind != Kind::File || !is_hash(name) || !is_own {
                    continue;
                }
                if text.len() >= PIECE {
                    return Ok(Some((text.into(), Some(Some(key)))));
                }
                let comma = if text == "[" { "" } else { "," };
                let name = String::from_utf8_lossy(name);
                text += &match has_sizes {
                    true => format!(r#"{comma}{{"name":"{name}","size":{}}}"#, entry.size),
                    false => format!(r#"{comma}"{name}""#),
                };
            }
            Ok(Some(((text + "]").into(), None)))
        }
    });
    let body = primed(pieces.boxed(), LIST_HEAD).await?;
    Ok(([(header::CONTENT_TYPE, if has_sizes { V2 } else { V1 })], body).into_response())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_repository_may_have_the_name_of_a_kind() {
        let name = "a".repeat(64);
        assert_eq!(parse("/data/", true), Some(("data/", Target::Repository)));
        assert_eq!(parse("/data/", false), Some(("", Target::List("data"))));
        assert_eq!(parse("/data/config", false), Some(("data/", Target::Config)));
        assert_eq!(parse(&format!("/keys/data/{name}"), false), Some(("keys/", Target::Blob("data", &name))));
        assert_eq!(parse("/mydata/", false), None);
        assert_eq!(parse("/data/short", false), None);
    }
}
