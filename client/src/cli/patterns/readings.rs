//! What one pattern may mean, as globs over keys.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use globset::{Error, Glob, GlobBuilder};
use potluck_proto::text;

use crate::cli::typed;

/// Letters between brackets that look more like a word than like a choice.
const WORD: usize = 3;

/// What a reading says beside its globs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Reading {
    /// It begins with `!`.
    pub(super) is_exception: bool,
    /// It ends with `/`.
    pub(super) only_folders: bool,
    /// It takes a word in brackets for a choice of letters.
    pub(super) is_far_fetched: bool,
}

/// The readings of a pattern, the most literal first. An error if it has none.
pub(super) fn readings(
    written: &str,
    is_line: bool,
    folders: &[Bytes],
    any_case: bool,
) -> Result<Vec<(Reading, Vec<Glob>)>, Error> {
    let written = text::composed(written);
    let mut texts =
        vec![&written[..], text::trimmed(&written), text::bare(if is_line { uncommented(&written) } else { &written })];
    texts.dedup();
    let (mut all, mut refusal) = (Vec::new(), None);
    for text in texts {
        // As in a shell, braces without a comma are no choice.
        let mut patterns = vec![escaped(text, "[]{}"), escaped(text, if text.contains(',') { "" } else { "{}" })];
        patterns.dedup();
        for (number, pattern) in patterns.iter().enumerate() {
            let path = pattern.strip_prefix('!');
            let reading = Reading {
                is_exception: path.is_some(),
                only_folders: pattern.ends_with('/'),
                is_far_fetched: number > 0 && has_word_in_brackets(text),
            };
            let glob = |glob: &String| {
                GlobBuilder::new(glob).literal_separator(true).backslash_escape(true).case_insensitive(any_case).build()
            };
            match anchored(path.unwrap_or(pattern), folders).iter().map(glob).collect() {
                Ok(globs) => all.push((reading, globs)),
                Err(why) => refusal = Some(why),
            }
        }
    }
    refusal.filter(|_| all.is_empty()).map_or(Ok(all), Err)
}

/// A line up to a `#` that follows a blank and begins a remark. `Take #1` has none.
fn uncommented(line: &str) -> &str {
    let is_comment = |at: &usize| line[..*at].ends_with(text::is_blank) && line[at + 1..].starts_with(text::is_blank);
    &line[..line.match_indices('#').map(|(at, _)| at).find(is_comment).unwrap_or(line.len())]
}

/// A pattern in which these signs stand for themselves.
fn escaped(pattern: &str, signs: &str) -> String {
    let (mut text, mut letters) = (String::new(), pattern.chars());
    while let Some(letter) = letters.next() {
        match letter {
            sign if signs.contains(sign) => text.extend(['\\', sign]),
            '\\' => text.extend([letter].into_iter().chain(letters.next())),
            _ => text.push(letter),
        }
    }
    text
}

/// True for `[old] x` and `*[draft]*`, false for `*.py[cod]`, `[Cc]ache` and `[0-9]`.
fn has_word_in_brackets(pattern: &str) -> bool {
    pattern.match_indices('[').any(|(at, _)| {
        let is_word = |(inside, _): (&str, &str)| inside.len() >= WORD && !inside.contains(['-', '!', '^']);
        let goes_on = pattern[..at].ends_with(|before: char| before.is_alphanumeric() || ".\\".contains(before));
        !goes_on && pattern[at + 1..].split_once(']').is_some_and(is_word)
    })
}

/// The globs of a pattern. It fits at the end of any path, unless it begins at the root, at home or with a dot.
fn anchored(pattern: &str, folders: &[Bytes]) -> Vec<String> {
    let parts: Vec<&str> = pattern.split('/').collect();
    let is_relative = matches!(parts[0], "." | "..");
    let is_at_home = matches!(parts[0], "~" | "$HOME" | "${HOME}" | r"$\{HOME\}");
    let below = |parts: &[&str]| {
        let mut parts: Vec<&str> = parts.iter().copied().filter(|part| !matches!(*part, "" | ".")).collect();
        // All that is in a folder, and not the folder itself.
        parts.extend((parts.last() == Some(&"**")).then_some("*"));
        parts.join("/")
    };
    if below(&parts).is_empty() {
        return Vec::new();
    }
    // A lone `~` is the name that a mistyped target leaves behind, not all of the home folder.
    if !(is_relative || is_at_home || parts[0].is_empty()) || below(&parts) == "~" {
        return vec![format!("**/{}", below(&parts))];
    }
    // The parts before the first wildcard are a path of this machine, perhaps through links.
    let plain = 1 + parts[1..].iter().take_while(|part| !part.contains(['*', '?', '[', '{', '\\'])).count();
    let (first, rest) = (if is_at_home { "~" } else { parts[0] }, below(&parts[plain..]));
    let start = PathBuf::from(format!("{first}/{}", parts[1..plain].join("/")));
    let mut starts = typed::absolute(&start).to_vec();
    starts.extend(starts[1].canonicalize().ok().filter(|_| !rest.is_empty()));
    if parts[0] == "." {
        starts.extend(
            folders.iter().map(|folder| typed::without_dots(&Path::new(OsStr::from_bytes(folder)).join(&start))),
        );
    }
    starts.sort();
    starts.dedup();
    let glob =
        |start: &str| format!("{}/{rest}", escaped(&text::composed(start), "*?[]{}\\")).trim_matches('/').to_string();
    starts.iter().filter_map(|start| start.to_str()).map(glob).collect()
}
