//! Makes thumbnails of backed-up images for the web UI.
//!
//! Images are untrusted input, so each is decoded in a child process without the vault's keys, within limits on bytes,
//! pixels and time.

use std::io::{Cursor, Read};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, ensure};
use exif::{In, Tag};
use image::codecs::jpeg::JpegEncoder;
use image::metadata::Orientation;
use image::{DynamicImage, ImageDecoder, ImageReader};
use potluck_engine::session::PreviewSlot;
use potluck_engine::vault::chunker::CHUNK_FIRST;
use tokio::io::AsyncWriteExt;

use super::ui_session::{SnapshotItem, UiSession};
use crate::system::agent;

/// The maximum width and height of a thumbnail, in pixels.
const MAX_SIDE: u32 = 240;
const BYTES_LIMIT: u64 = 48 << 20;
const PIXELS_LIMIT: u64 = 64_000_000;
const MEMORY_LIMIT: u64 = 4 * PIXELS_LIMIT;
const DECODE_TIMEOUT: Duration = Duration::from_secs(15);

/// Returns the thumbnail as a JPEG, or no bytes if none can be made. Results are cached.
pub(super) async fn of(ui_session: &UiSession, item: &SnapshotItem) -> anyhow::Result<Vec<u8>> {
    let opened = ui_session.open_cached().await?;
    let (source, _, entry) = opened.find(item).await?;
    let cache = PreviewSlot::of(&opened.session, &entry);
    if let Some(known) = cache.read() {
        return Ok(known);
    }
    let file = source.reader.open(entry);
    let mut head = file.read_at(0, CHUNK_FIRST).await?;
    // These bytes begin a JPEG whose EXIF segment is nearly 64 KiB long. It may end just after the first chunk, so read
    // two.
    if head.starts_with(&[0xff, 0xd8, 0xff, 0xe1, 0xff]) {
        head = file.read_at(0, 2 * CHUNK_FIRST).await?;
    }
    // For a JPEG (FF D8), try its embedded preview first, which saves fetching the whole file.
    let mut thumbnail_bytes = if head.starts_with(&[0xff, 0xd8]) {
        decode(ui_session, &head, ImagePart::ExifPreview).await?
    } else {
        Vec::new()
    };
    if thumbnail_bytes.is_empty() && file.size() <= BYTES_LIMIT {
        let _permit = ui_session.decoders.acquire().await?;
        let whole_file = file.read_at(0, file.size() as usize).await?;
        thumbnail_bytes = decode(ui_session, &whole_file, ImagePart::MainImage).await?;
    }
    cache.write(&thumbnail_bytes).unwrap_or_else(|error| tracing::debug!(%error, "a thumbnail is not cached"));
    Ok(thumbnail_bytes)
}

/// The image within a file from which a thumbnail is made.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ImagePart {
    ExifPreview,
    MainImage,
}

/// Runs `shrink` in a child process. Returns no bytes if the picture cannot be decoded.
async fn decode(ui_session: &UiSession, picture: &[u8], part: ImagePart) -> anyhow::Result<Vec<u8>> {
    let embedded = part == ImagePart::ExifPreview;
    let mut command = tokio::process::Command::new(agent::executable_path(&ui_session.program));
    command.args(["--home=/", "agent", "thumbnail"]).args(embedded.then_some("--embedded")).kill_on_drop(true);
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn()?;
    let work = async {
        child.stdin.take().context("no pipe")?.write_all(picture).await?;
        let done = child.wait_with_output().await?;
        Ok(if done.status.success() { done.stdout } else { Vec::new() })
    };
    tokio::time::timeout(DECODE_TIMEOUT, work).await.context("the picture takes too long")?
}

/// Runs in the child process, and scales an image down. With `embedded`, it uses the EXIF preview at a JPEG's start.
pub(crate) fn shrink(from: impl Read, embedded: bool) -> anyhow::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    let mut thumbnail_bytes = Vec::new();
    from.take(BYTES_LIMIT).read_to_end(&mut bytes)?;
    let exif = exif::Reader::new().read_from_container(&mut Cursor::new(&bytes)).ok();
    let exif_number = |tag, part| exif.as_ref()?.get_field(tag, part)?.value.get_uint(0).map(|number| number as usize);
    let preview = || {
        let offset = exif_number(Tag::JPEGInterchangeFormat, In::THUMBNAIL)?;
        let len = exif_number(Tag::JPEGInterchangeFormatLength, In::THUMBNAIL)?;
        exif.as_ref()?.buf().get(offset..)?.get(..len)
    };
    let bytes = if embedded { preview().context("it has no preview")? } else { &bytes };
    let decoder = ImageReader::new(Cursor::new(bytes)).with_guessed_format()?.into_decoder()?;
    let (width, height) = decoder.dimensions();
    ensure!(
        u64::from(width) * u64::from(height) <= PIXELS_LIMIT && decoder.total_bytes() <= MEMORY_LIMIT,
        "it has too many pixels"
    );
    let mut picture = DynamicImage::from_decoder(decoder)?;
    if width.max(height) > MAX_SIDE {
        picture = picture.thumbnail(MAX_SIDE, MAX_SIDE);
    }
    let orientation =
        exif_number(Tag::Orientation, In::PRIMARY).and_then(|number| Orientation::from_exif(number as u8));
    picture.apply_orientation(orientation.unwrap_or(Orientation::NoTransforms));
    JpegEncoder::new_with_quality(&mut thumbnail_bytes, 80).encode_image(&picture.into_rgb8())?;
    Ok(thumbnail_bytes)
}
