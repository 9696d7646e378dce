//! Paths and tags as people type them, and what they mean by them.

use std::borrow::Cow;
use std::fs::File;
use std::path::{Component, Path, PathBuf};

use potluck_proto::text::{self, Text, TextError};

use super::failure::Usage;
use super::human;
use crate::session::home::expanded;
use crate::vault::snapshot::{TAG_LIMIT, TAGS_LIMIT};

/// The absolute paths that a typed one may stand for: as it is written, and with the links on its way followed, as a
/// backup does. It need not exist.
pub(super) fn absolute(path: &Path) -> [PathBuf; 2] {
    let path = expanded(path.into());
    let path = std::path::absolute(&path).unwrap_or(path);
    let followed = |above: &Path| Some(above.canonicalize().ok()?.join(path.strip_prefix(above).ok()?));
    let followed = path.ancestors().skip(1).find_map(followed);
    [without_dots(&path), without_dots(followed.as_ref().unwrap_or(&path))]
}

/// A path without `.`, `..` and slashes that say nothing.
pub(super) fn without_dots(path: &Path) -> PathBuf {
    let mut plain = PathBuf::new();
    for part in path.components() {
        match part {
            Component::ParentDir => _ = plain.pop(),
            Component::CurDir => {}
            part => plain.push(part),
        }
    }
    plain
}

/// A name in the one form in which all ways to write `ü` are equal.
pub(super) fn composed(name: &[u8]) -> Cow<'_, [u8]> {
    match str::from_utf8(name).ok().filter(|name| !name.is_ascii()).map(text::composed) {
        Some(Cow::Owned(composed)) => composed.into_bytes().into(),
        _ => name.into(),
    }
}

/// Each tag by itself: commas part them. Earlier versions stored `a,b` as one, which is read as two.
pub(super) fn each_tag(tags: &[String]) -> impl Iterator<Item = &str> {
    tags.iter().flat_map(|tag| tag.split(',')).map(text::trimmed)
}

/// Tags as a snapshot has them.
pub(super) fn tags<'a>(typed: impl Iterator<Item = &'a str>) -> Result<Vec<String>, Usage> {
    let mut tags: Vec<String> = typed.map(|tag| text::composed(tag).into_owned()).collect();
    tags.sort();
    tags.dedup();
    if tags.len() > TAGS_LIMIT || tags.iter().any(|tag| tag.is_empty() || tag.len() > TAG_LIMIT) {
        return Err(Usage(format!(
            "a snapshot has at most {TAGS_LIMIT} tags of 1 to {TAG_LIMIT} bytes, with commas between them"
        )));
    }
    Ok(tags)
}

/// Reads a list that a person wrote, of at most `limit` bytes.
pub(super) fn list(file: &Path, limit: u64) -> Result<Text, TextError> {
    Text::read(File::open(expanded(file.into()))?, limit)
}

/// What is said of a list that cannot be read.
pub(super) fn unreadable(file: &Path, why: TextError) -> anyhow::Error {
    let cause = match why {
        TextError::Read(error) => anyhow::Error::new(error),
        why => Usage(why.to_string()).into(),
    };
    cause.context(format!("cannot read {}", human::path(file)))
}
