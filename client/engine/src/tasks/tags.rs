//! Splits, normalizes and compares snapshot tags, so that differences in case, spacing or Unicode form do not matter.

use potluck_proto::text;

use super::TaskError;
use crate::vault::snapshot::{TAG_LIMIT, TAGS_LIMIT};

/// Splits tags at commas. Earlier versions stored `a,b` as one tag, which is read as two.
pub fn each_tag(tags: &[String]) -> impl Iterator<Item = &str> {
    tags.iter().flat_map(|tag| tag.split(',')).map(text::trimmed)
}

/// Normalizes and checks tags for a snapshot.
pub fn normalized<'a>(typed: impl Iterator<Item = &'a str>) -> Result<Vec<String>, TaskError> {
    let mut tags: Vec<String> = typed.map(|tag| text::composed(tag).into_owned()).collect();
    tags.sort();
    tags.dedup();
    if tags.len() > TAGS_LIMIT || tags.iter().any(|tag| tag.is_empty() || tag.len() > TAG_LIMIT) {
        return Err(TaskError::InvalidTags);
    }
    Ok(tags)
}

/// Returns whether `tag` is among `tags` in any spelling. The match is lenient, so that `--keep-tag` errs on keeping.
pub(crate) fn has_tag(tags: &[String], tag: &str) -> bool {
    each_tag(tags).any(|other| text::same_name(other, tag))
}
