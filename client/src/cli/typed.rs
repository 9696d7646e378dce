//! Parses the tags and pattern files that people type.

use std::fs::File;
use std::path::Path;

use potluck_proto::text::{self, Text, TextError};

use super::failure::Usage;
use crate::archive::Pattern;
use crate::human;
use crate::session::home::expanded;
use crate::vault::snapshot::{TAG_LIMIT, TAGS_LIMIT};

/// Splits tags at commas. Earlier versions stored `a,b` as one tag, which is read as two.
pub(super) fn each_tag(tags: &[String]) -> impl Iterator<Item = &str> {
    tags.iter().flat_map(|tag| tag.split(',')).map(text::trimmed)
}

/// Normalizes and checks tags for a snapshot.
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
fn list(file: &Path, limit: u64) -> Result<Text, TextError> {
    Text::read(File::open(expanded(file.into()))?, limit)
}

/// The error for a list that cannot be read.
pub(super) fn unreadable(file: &Path, why: TextError) -> anyhow::Error {
    let cause = match why {
        TextError::Read(error) => anyhow::Error::new(error),
        why => Usage(why.to_string()).into(),
    };
    cause.context(format!("cannot read {}", human::path(file)))
}

/// Longest file of patterns, in bytes.
const FILE_LIMIT: u64 = 4 << 20;

pub(super) fn patterns_in(file: &Path) -> anyhow::Result<Vec<Pattern>> {
    let read = || {
        let list = list(file, FILE_LIMIT)?;
        let lines = list.lines().map(|line| {
            line.as_str()?;
            Ok(Pattern {
                text: String::from_utf8_lossy(line.raw).into(),
                line: Some((human::path(file), line.number)),
                is_path: false,
            })
        });
        lines.collect::<Result<_, _>>()
    };
    read().map_err(|why| unreadable(file, why))
}
