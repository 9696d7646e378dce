//! Serves backed-up files to the browser: one file, a byte range of it, or several files as a zip archive.
//!
//! A *ticket* is the list of files that one URL grants access to, and a *key* is a file's path in a snapshot. No file
//! is ever served with a media type that a browser would execute.

use std::io::{self, Write};
use std::ops::Range;
use std::sync::Arc;

use axum::body::Body;
use axum::http::{StatusCode, header};
use axum::response::Response;
use bytes::Bytes;
use futures_util::stream;
use potluck_engine::session::Reader;
use potluck_engine::tasks::{Unobserved, dump};
use potluck_engine::vault::entry::EntryKind;
use potluck_engine::vault::path;
use tokio::sync::mpsc;

use super::ui_session::{FileTicket, UiSession};
use crate::system::awake::StayAwake;

/// The media types that are displayed inline, each with its file extensions. HTML and SVG are served as plain text.
const MEDIA_TYPES: [(&str, &str); 15] = [
    ("image/jpeg", "jpg jpeg"),
    ("image/png", "png"),
    ("image/gif", "gif"),
    ("image/webp", "webp"),
    ("image/avif", "avif"),
    ("image/bmp", "bmp"),
    ("application/pdf", "pdf"),
    ("audio/mpeg", "mp3"),
    ("audio/mp4", "m4a"),
    ("audio/ogg", "ogg oga opus"),
    ("audio/flac", "flac"),
    ("audio/wav", "wav"),
    ("video/mp4", "mp4 m4v mov"),
    ("video/webm", "webm mkv"),
    ("text/plain", "txt md csv log json toml yaml yml xml html htm svg css js py rs c sh tex ini conf eml"),
];

pub(super) fn media_type(key: &[u8]) -> Option<&'static str> {
    let extension = &key[key.iter().rposition(|byte| *byte == b'.')? + 1..];
    MEDIA_TYPES
        .iter()
        .find(|(_, extensions)| extensions.split(' ').any(|known| known.as_bytes().eq_ignore_ascii_case(extension)))
        .map(|(media_type, _)| *media_type)
}

/// Builds the `Content-Disposition` header, with the file name percent-encoded.
fn disposition(download: bool, name: &[u8]) -> String {
    let escaped: String = String::from_utf8_lossy(name).bytes().map(|byte| format!("%{byte:02X}")).collect();
    format!("{}; filename*=UTF-8''{escaped}", if download { "attachment" } else { "inline" })
}

/// Parses a `Range` header. `None` means the whole file, and an empty range is unsatisfiable.
fn parse_range(header: &str, size: u64) -> Option<Range<u64>> {
    Some(match header.strip_prefix("bytes=")?.split_once('-')? {
        ("", suffix_len) => size.saturating_sub(suffix_len.parse().ok()?)..size,
        (from, "") => from.parse().ok()?..size,
        (from, to) => from.parse().ok()?..to.parse::<u64>().ok()?.saturating_add(1).min(size),
    })
}

/// Serves the files of `ticket`. `range_header` is the request's `Range` header.
pub(super) async fn serve(
    ui_session: Arc<UiSession>,
    ticket: FileTicket,
    range_header: Option<&str>,
) -> anyhow::Result<Response> {
    let opened = ui_session.open_cached().await?;
    let mut found = Vec::new();
    for item in &ticket.items {
        found.push(opened.find(item).await?);
    }
    // Anything but one regular file is sent as a zip archive.
    let (source, key, entry) = match &found[..] {
        [(source, key, entry)] if entry.kind == EntryKind::File => (source, key, entry),
        _ => return zip(ui_session, found.into_iter().map(|(source, key, _)| (source.reader.clone(), key)).collect()),
    };
    let size = entry.size;
    let inline_type = if ticket.download { None } else { media_type(key) };
    let is_download = inline_type.is_none();
    let mut response = Response::builder()
        .header(header::CONTENT_TYPE, inline_type.unwrap_or("application/octet-stream"))
        .header(header::CONTENT_DISPOSITION, disposition(is_download, path::name(key)))
        .header(header::ACCEPT_RANGES, "bytes");
    let part = range_header.and_then(|header| parse_range(header, size));
    if let Some(Range { start, end }) = part {
        if start >= end {
            let refusal = response.status(StatusCode::RANGE_NOT_SATISFIABLE);
            return Ok(refusal.header(header::CONTENT_RANGE, format!("bytes */{size}")).body(Body::empty())?);
        }
        response = response
            .status(StatusCode::PARTIAL_CONTENT)
            .header(header::CONTENT_RANGE, format!("bytes {start}-{}/{size}", end - 1));
    }
    let part = part.unwrap_or(0..size);
    // A paused video keeps its stream open, so only a download keeps the computer awake.
    let awake = is_download.then(StayAwake::begin);
    // The stream holds the session, which keeps it from expiring.
    let file_and_guards = (source.reader.open(entry.clone()).stream(part.clone()), ui_session, awake);
    let body = stream::unfold(file_and_guards, async |mut state| Some((state.0.next().await?, state)));
    Ok(response.header(header::CONTENT_LENGTH, part.end - part.start).body(Body::from_stream(body))?)
}

/// Forwards the zip writer's blocking output to the response body.
struct ChannelWriter(mpsc::Sender<io::Result<Bytes>>);

impl Write for ChannelWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let sent = tokio::task::block_in_place(|| self.0.blocking_send(Ok(Bytes::copy_from_slice(bytes))));
        sent.map(|()| bytes.len()).map_err(|_| io::ErrorKind::BrokenPipe.into())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Streams a zip archive. If a file is unreadable the response is aborted, so a partial archive never looks complete.
fn zip(ui_session: Arc<UiSession>, parts: Vec<(Reader, Bytes)>) -> anyhow::Result<Response> {
    let name = match &parts[..] {
        [(_, key)] if !key.is_empty() => [path::name(key), b".zip"].concat(),
        _ => b"Potluck.zip".into(),
    };
    let (sender, mut chunks) = mpsc::channel(2);
    tokio::spawn(async move {
        let _awake = StayAwake::begin();
        let packed = dump::zip(parts, Box::new(ChannelWriter(sender.clone())), &Unobserved).await;
        let is_complete = packed.is_ok_and(|packed| packed.lost_count == 0 && packed.unlisted.last_error.is_none());
        if !is_complete {
            let _ = sender.send(Err(io::ErrorKind::UnexpectedEof.into())).await;
        }
        // The task has held the session until now, to keep it from expiring.
        drop(ui_session);
    });
    let response = Response::builder()
        .header(header::CONTENT_TYPE, "application/zip")
        .header(header::CONTENT_DISPOSITION, disposition(true, &name));
    Ok(response.body(Body::from_stream(stream::poll_fn(move |cx| chunks.poll_recv(cx))))?)
}
