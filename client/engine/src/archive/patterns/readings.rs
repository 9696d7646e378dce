//! Expands one include or exclude pattern into its possible *readings* (interpretations), each as a list of globs. The
//! globs match absolute paths without their leading slash.
//!
//! Users write globs, but also paste literal file names. So the readings differ in whether surrounding blanks, quotes,
//! comments, backslashes, brackets and braces are literal. `Patterns` later picks the first reading that matches a
//! file.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use globset::{Error, Glob, GlobBuilder};
use potluck_proto::text;
use potluck_sys::os::canonical;

use super::Pattern;
use crate::archive::paths;
use crate::os::{NameBytes, names};

/// This many letters in brackets look more like a word than like a character class.
const MIN_WORD_LETTERS: usize = 3;

/// The properties of one interpretation of a pattern.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct PatternReading {
    /// It begins with `!`.
    pub(super) is_exception: bool,
    /// It ends with `/`.
    pub(super) only_folders: bool,
    /// It treats a word in brackets as a character class.
    pub(super) is_unlikely: bool,
}

/// Returns the readings of a pattern, the most literal first. Fails if none of them is a valid glob. `folders` are the
/// paths of the backup, and `any_case` ignores case.
pub(super) fn readings(
    written: &Pattern,
    folders: &[Bytes],
    any_case: bool,
) -> Result<Vec<(PatternReading, Vec<Glob>)>, Error> {
    let is_line = written.line.is_some();
    let is_path = written.is_path;
    let written = text::composed(&written.text);
    let mut texts =
        vec![&written[..], text::trimmed(&written), text::bare(if is_line { uncommented(&written) } else { &written })];
    texts.dedup();
    let mut all = Vec::new();
    let mut last_error = None;
    // The text of a path is escaped already.
    for text in texts
        .into_iter()
        .flat_map(|text| if is_path { vec![text.into()] } else { backslash_readings(&as_stored(text)) })
    {
        let text = text.as_str();
        // First take brackets and braces literally, and then as glob syntax. As in a shell, braces without a comma are
        // always literal.
        let mut patterns = vec![escaped(text, "[]{}"), escaped(text, if text.contains(',') { "" } else { "{}" })];
        patterns.dedup();
        for (number, pattern) in patterns.iter().enumerate() {
            let path = pattern.strip_prefix('!');
            let reading = PatternReading {
                is_exception: path.is_some(),
                only_folders: pattern.ends_with('/'),
                is_unlikely: number > 0 && has_word_in_brackets(text),
            };
            let any_case = any_case || names::IGNORES_CASE;
            let glob = |glob: &String| {
                GlobBuilder::new(&if any_case { in_both_cases(glob) } else { glob.clone() })
                    .literal_separator(true)
                    .backslash_escape(true)
                    .case_insensitive(any_case)
                    .build()
            };
            match anchored(path.unwrap_or(pattern), folders).iter().map(glob).collect() {
                Ok(globs) => all.push((reading, globs)),
                Err(error) => last_error = Some(error),
            }
        }
    }
    match last_error {
        Some(error) if all.is_empty() => Err(error),
        _ => Ok(all),
    }
}

/// Turns `ä` into `{ä,Ä}`, except in brackets. A glob matches bytes, and can ignore case only for ASCII.
fn in_both_cases(glob: &str) -> String {
    let mut both = String::new();
    let mut is_escaped = false;
    let mut in_brackets = false;
    for letter in glob.chars() {
        match letter {
            _ if letter.is_ascii() || is_escaped || in_brackets => both.push(letter),
            _ if letter.is_lowercase() => both += &format!("{{{letter},{}}}", letter.to_uppercase()),
            _ if letter.is_uppercase() => both += &format!("{{{letter},{}}}", letter.to_lowercase()),
            _ => both.push(letter),
        }
        in_brackets = if in_brackets { letter != ']' } else { letter == '[' && !is_escaped };
        is_escaped = letter == '\\' && !is_escaped && !in_brackets;
    }
    both
}

/// Converts a pattern to the path syntax of snapshots. On Windows it may begin with a drive, and backslashes separate.
fn as_stored(text: &str) -> String {
    let (mark, path) = text.split_at(text.starts_with('!').into());
    format!("{mark}{}", paths::as_stored(path.as_ref()).display())
}

/// Returns the interpretations of a text's backslashes: literal, as in `mnt-my\x2ddisk`; separators, as in a list from
/// Windows; or escapes. They are not separators if the text has a slash, or if one precedes a special character.
fn backslash_readings(text: &str) -> Vec<String> {
    let begins_name = |part: &str| part.starts_with(|first: char| first.is_alphanumeric() || first == '_');
    let may_separate = !text.contains('/') && text.trim_end_matches('\\').split('\\').skip(1).all(begins_name);
    let mut all = vec![text.replace('\\', r"\\")];
    if may_separate {
        all.push(text.replace('\\', "/"));
    }
    all.push(text.into());
    all.dedup();
    all
}

/// Strips a trailing comment, which starts at a `#` between blanks. `Take #1` has none.
fn uncommented(line: &str) -> &str {
    let is_comment = |at: &usize| line[..*at].ends_with(text::is_blank) && line[at + 1..].starts_with(text::is_blank);
    &line[..line.match_indices('#').map(|(at, _)| at).find(is_comment).unwrap_or(line.len())]
}

/// Escapes each of the characters `special` in a pattern, unless it is escaped already.
fn escaped(pattern: &str, special: &str) -> String {
    let mut text = String::new();
    let mut letters = pattern.chars();
    while let Some(letter) = letters.next() {
        match letter {
            sign if special.contains(sign) => text.extend(['\\', sign]),
            '\\' => text.extend([letter].into_iter().chain(letters.next())),
            _ => text.push(letter),
        }
    }
    text
}

/// Returns the pattern that matches only `text`.
pub(super) fn literal(text: &str) -> String {
    escaped(text, "*?[]{}\\")
}

/// Returns whether bracketed text is a word (`old`, `2021-22`, `1`) rather than a class (`Cc`, `0-9`, `abc`).
fn is_word(inside: &str) -> bool {
    let letters: Vec<char> = inside.chars().collect();
    // `is_run` means consecutive characters, as in `abc`. `loose` counts the letters and digits outside ranges.
    let is_run = letters.windows(2).all(|pair| u32::from(pair[0]) + 1 == u32::from(pair[1]));
    let in_ranges = 2 * inside.matches('-').count();
    let loose = letters.iter().filter(|letter| letter.is_alphanumeric()).count().saturating_sub(in_ranges);
    (loose == 1 && letters.len() == 1) || (loose >= MIN_WORD_LETTERS && !is_run && !inside.starts_with(['!', '^']))
}

/// Returns true for `[old] x` and `*[draft]*`, and false for `*.py[cod]`.
fn has_word_in_brackets(pattern: &str) -> bool {
    pattern.match_indices('[').any(|(at, _)| {
        let continues_name = pattern[..at].ends_with(|before: char| before.is_alphanumeric() || ".\\".contains(before));
        !continues_name && pattern[at + 1..].split_once(']').is_some_and(|(inside, _)| is_word(inside))
    })
}

/// Returns the globs for a pattern. A pattern that starts with `/`, `~`, `./` or `../` is anchored there, and any other
/// matches the end of a path. `folders` are the paths of the backup.
fn anchored(pattern: &str, folders: &[Bytes]) -> Vec<String> {
    let parts: Vec<&str> = pattern.split('/').collect();
    let is_relative = matches!(parts[0], "." | "..");
    let is_at_home = matches!(parts[0], "~" | "$HOME" | "${HOME}" | r"$\{HOME\}");
    let join_parts = |parts: &[&str]| {
        let mut parts: Vec<&str> = parts.iter().copied().filter(|part| !matches!(*part, "" | ".")).collect();
        // A final `**` matches the folder's contents, but not the folder itself.
        parts.extend((parts.last() == Some(&"**")).then_some("*"));
        parts.join("/")
    };
    if join_parts(&parts).is_empty() {
        return Vec::new();
    }
    // A lone `~` means the stray name that a mistyped target leaves behind, not the home folder.
    if !(is_relative || is_at_home || parts[0].is_empty()) || join_parts(&parts) == "~" {
        return vec![format!("**/{}", join_parts(&parts))];
    }

    // The parts before the first wildcard are a local path, which may lead through links.
    let literal_parts = 1 + parts[1..].iter().take_while(|part| !part.contains(['*', '?', '[', '{', '\\'])).count();
    let first = if is_at_home { "~" } else { parts[0] };
    let rest = join_parts(&parts[literal_parts..]);
    let start = PathBuf::from(format!("{first}/{}", parts[1..literal_parts].join("/")));
    let folders = folders.iter().map(|folder| PathBuf::from(&OsStr::from_bytes(folder)));
    let is_inside = |path: &Path| folders.clone().any(|folder| path.starts_with(folder));

    // A backup follows no link inside its folders, so resolve only the links above them.
    let real = |path: PathBuf| {
        let found = names::local(&names::stored(&path)).and_then(|local| canonical(&local).ok());
        found.map_or(path, |found| paths::as_stored(&found))
    };
    let whole = |path: &Path| {
        if path.has_root() { paths::without_dots(path) } else { paths::as_stored(&paths::absolute(path)[0]) }
    };
    // Match the start both as it was written, and with its links followed.
    let written = whole(&start);
    let base = whole(Path::new(&format!("{first}/")));
    let followed = (1..literal_parts).fold(real(base), |above, at| {
        let path = paths::without_dots(&above.join(parts[at]));
        if is_inside(&above) || join_parts(&parts[at + 1..]).is_empty() { path } else { real(path) }
    });

    // A `./` pattern that points outside the backup is also tried relative to each backed-up folder.
    let is_elsewhere = parts[0] == "." && !is_inside(&followed);
    let mut starts = vec![written, followed];
    if is_elsewhere {
        starts.extend(folders.map(|folder| paths::without_dots(&folder.join(&start))));
    }
    starts.sort();
    starts.dedup();
    let glob = |start: &str| format!("{}/{rest}", literal(&text::composed(start))).trim_matches('/').to_string();
    starts.iter().filter_map(|start| paths::as_stored(start).to_str().map(glob)).collect()
}
