//! Include and exclude patterns in the style of .gitignore, for local paths and for paths in the vault.
//!
//! Users also paste literal file names, in which `[old]` is not a character class. So a pattern can have several
//! *readings* (interpretations), ordered from the most literal one. For example, `[old] x` may be that very name, or
//! one of `o x`, `l x` and `d x`. The second reading is *unlikely*, because it treats a word in brackets as a character
//! class. A job chooses among the readings before it starts:
//!
//! 1. `Patterns::new` compiles all readings. The unlikely ones are inactive: they decide nothing.
//! 2. A trial run matches all paths, which records the readings that match.
//! 3. `resolve` activates only the first reading of each pattern that has matched, even if that is an unlikely one.
//! 4. A backup then calls `drop_unlikely`, so that no unlikely reading excludes a file.
//!
//! Patterns are matched against *keys*: paths without the leading slash, where a folder's ends in a slash. Each match
//! is recorded, for `resolve` and `warnings`.

mod readings;

use std::ffi::OsStr;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use globset::{Glob, GlobSet, GlobSetBuilder};
use potluck_proto::text;

use self::readings::{LeadingBang, PatternReading, begins_with_bang, literal, readings};
use super::paths;
use crate::known_paths::is_in_program_folder;
use crate::os::NameBytes;
use crate::vault::path::{self, PATH_LIMIT};

/// The approximate memory limit for all globs, in bytes: about 100,000 paths, or 15,000 patterns with wildcards.
const MEMORY_LIMIT: usize = 512 << 20;

/// Estimates the memory of a compiled glob in bytes. The factors were measured.
fn estimate_memory(glob: &Glob) -> usize {
    let text = glob.glob().trim_start_matches("**/");
    (text.len() + 16) * if text.contains(['*', '?', '[', '{']) { 1024 } else { 64 }
}

/// A pattern as the user wrote it.
#[derive(Debug, Clone)]
pub struct Pattern {
    /// The pattern itself.
    pub text: String,
    /// The file and line number that it comes from, if any.
    pub line: Option<(String, usize)>,
    /// The pattern is an escaped literal path, which need not exist. It has only one reading.
    pub is_path: bool,
}

impl Pattern {
    /// Creates patterns from command line arguments.
    pub fn arguments(all: &[String]) -> Vec<Self> {
        all.iter().map(|text| Self { text: text.clone(), line: None, is_path: false }).collect()
    }

    /// Creates the pattern that matches exactly this absolute path.
    pub fn path(path: &str) -> Self {
        Self { text: literal(&paths::as_stored(path.as_ref()).to_string_lossy()), line: None, is_path: true }
    }

    /// Formats the pattern for a message: in quotes, with the file and line that it comes from. If it begins with `!`,
    /// which may have been meant as part of a name, this adds how to write that name.
    pub fn shown(&self) -> String {
        let excerpt = text::excerpt(&self.text);
        let mut notes = Vec::new();
        if let Some((file, number)) = &self.line {
            notes.push(format!("{file}, line {number}"));
        }
        if self.text.starts_with('!') {
            // A backslash would do too, except on Windows, where it separates folders.
            notes.push(format!("for a name that begins with '!', write '**/{excerpt}'"));
        }
        if notes.is_empty() { format!("'{excerpt}'") } else { format!("'{excerpt}' ({})", notes.join("; ")) }
    }
}

/// Compiled patterns. The last one that applies to a path decides.
#[derive(Debug, Default)]
pub struct Patterns {
    patterns: Vec<Pattern>,
    /// Ordered by pattern, and then most literal first.
    rules: Vec<Rule>,
    globs: GlobSet,
    /// For each glob, the index of its rule.
    rule_of_glob: Vec<usize>,
}

/// One reading of a pattern.
#[derive(Debug)]
struct Rule {
    /// The index of the pattern.
    pattern: usize,
    reading: PatternReading,
    /// Whether this reading decides matches. An inactive reading only records whether it would have matched.
    is_active: bool,
    has_matched: AtomicBool,
}

impl Patterns {
    /// Compiles the patterns. `folders` are the backed-up folders, and `any_case` ignores case.
    ///
    /// `./tmp` is relative to the working folder. If that leads outside the `folders`, it also means `tmp` in each of
    /// them. So in a backup of `/data/user` that is started in `/srv`, it matches `/data/user/tmp` too.
    ///
    /// Patterns that begin with `!` and come before all others have nothing to be an exception to, so they are names.
    ///
    /// # Errors
    ///
    /// Fails if a pattern is longer than any path, or if the patterns are too many or too complex.
    pub fn new(patterns: Vec<Pattern>, folders: &[Bytes], any_case: bool) -> Result<Self, PatternError> {
        let literal_bang_count = patterns.iter().take_while(|pattern| begins_with_bang(pattern)).count();
        Self::compile(patterns, folders, any_case, literal_bang_count)
    }

    /// Compiles the exclude patterns of a backup. Unlike in [`Patterns::new`], a `!` always makes an exception: a list
    /// may begin with one, such as `!*.jpg`, and as a name that would silently drop `!cover.jpg` from the backup.
    pub(super) fn for_backup(patterns: Vec<Pattern>, folders: &[Bytes]) -> Result<Self, PatternError> {
        let any_case = false;
        let literal_bang_count = 0;
        Self::compile(patterns, folders, any_case, literal_bang_count)
    }

    /// In the first `literal_bang_count` patterns, a leading `!` is part of the name.
    fn compile(
        patterns: Vec<Pattern>,
        folders: &[Bytes],
        any_case: bool,
        literal_bang_count: usize,
    ) -> Result<Self, PatternError> {
        let mut rules = Vec::new();
        let mut globs = GlobSetBuilder::new();
        let mut rule_of_glob = Vec::new();
        let mut memory_left = MEMORY_LIMIT;
        for (pattern, written) in patterns.iter().enumerate() {
            if written.text.len() > PATH_LIMIT {
                return Err(PatternError(format!(
                    "the pattern {} is longer than any path: write one pattern in each argument or line",
                    written.shown()
                )));
            }
            let leading_bang = if pattern < literal_bang_count { LeadingBang::Literal } else { LeadingBang::Exception };
            let pattern_readings = readings(written, folders, any_case, leading_bang).map_err(|_| {
                PatternError(format!(
                    "{} is not a valid pattern: write a name or a path, with * for any text, and with a backslash \
                     before a literal [, {{ or backslash",
                    written.shown()
                ))
            })?;
            let max_readings = if written.is_path { 1 } else { usize::MAX };
            for (reading, reading_globs) in pattern_readings.into_iter().take(max_readings) {
                let too_many = || {
                    PatternError(format!(
                        "there are too many patterns, from {} on: name whole folders instead of their files",
                        written.shown()
                    ))
                };
                memory_left =
                    memory_left.checked_sub(reading_globs.iter().map(estimate_memory).sum()).ok_or_else(too_many)?;
                for glob in reading_globs {
                    rule_of_glob.push(rules.len());
                    globs.add(glob);
                }
                // An unlikely reading starts inactive. Otherwise it could exclude folders, and so hide other matches
                // from the trial run.
                rules.push(Rule {
                    pattern,
                    is_active: !reading.is_unlikely,
                    reading,
                    has_matched: AtomicBool::new(false),
                });
            }
        }
        let globs = globs.build().map_err(|_| {
            PatternError(
                "the patterns are too many or too complex: name whole folders, and use fewer wildcards and braces"
                    .into(),
            )
        })?;
        Ok(Self { patterns, rules, globs, rule_of_glob })
    }

    /// Whether there are no patterns.
    pub fn is_empty(&self) -> bool {
        self.patterns.is_empty()
    }

    /// Whether a pattern has several readings. If so, match all paths once and then call [`Patterns::resolve`].
    pub(crate) fn are_ambiguous(&self) -> bool {
        self.rules.windows(2).any(|pair| pair[0].pattern == pair[1].pattern)
    }

    /// Gives each pattern its first reading that has matched, or its last if none has.
    pub(crate) fn resolve(&mut self) {
        for rules in self.rules.chunk_by_mut(|left, right| left.pattern == right.pattern) {
            let chosen_index =
                rules.iter().position(|rule| rule.has_matched.load(Ordering::Relaxed)).unwrap_or(rules.len() - 1);
            for (index, rule) in rules.iter_mut().enumerate() {
                rule.is_active = index == chosen_index;
            }
        }
    }

    /// Disables the unlikely readings, even if they were chosen. Otherwise, once the last file with `[draft]` in its
    /// name is deleted, `*[draft]*` would exclude every name with an `a` from the backup. A `!` exception stays active,
    /// because it can only add files to the backup.
    pub(super) fn drop_unlikely(&mut self) {
        for rule in self.rules.iter_mut().filter(|rule| rule.reading.is_unlikely && !rule.reading.is_exception) {
            rule.is_active = false;
        }
    }

    /// Whether the key itself matches. A folder's key ends in a slash. This also records which readings have matched.
    pub(crate) fn matches(&self, key: &[u8]) -> bool {
        self.decision(key).unwrap_or(false)
    }

    /// Whether the key or a folder above it matches.
    pub(crate) fn matches_with_parents(&self, key: &[u8]) -> bool {
        let upwards = std::iter::successors(Some(key), |key| Some(path::parent(key)));
        upwards
            .take_while(|key| !key.is_empty() && !self.is_empty())
            .find_map(|key| self.decision(key))
            .unwrap_or(false)
    }

    /// Returns the decision of the last pattern that applies to a key: true for a match, false for a `!` exception, and
    /// `None` if no pattern applies. Every reading that applies is marked as matched, even an inactive one.
    fn decision(&self, key: &[u8]) -> Option<bool> {
        if self.is_empty() {
            return None;
        }
        let folder = key.strip_suffix(b"/");
        let mut decision = None;
        let nfc_path = paths::composed(folder.unwrap_or(key));
        for glob in self.globs.matches(OsStr::from_bytes(&nfc_path)) {
            let rule = &self.rules[self.rule_of_glob[glob]];
            let is_folder = folder.is_some();
            if is_folder || !rule.reading.only_folders {
                rule.has_matched.store(true, Ordering::Relaxed);
                if rule.is_active {
                    decision = Some(!rule.reading.is_exception);
                }
            }
        }
        decision
    }

    /// Returns the patterns that have matched nothing so far, or perhaps not what the user meant.
    pub fn warnings(&self) -> PatternWarnings<'_> {
        let mut warnings =
            PatternWarnings { brackets_as_class: Vec::new(), brackets_as_name: Vec::new(), unmatched: Vec::new() };
        let mut has_active_match = vec![false; self.patterns.len()];
        let mut has_unlikely_match = vec![false; self.patterns.len()];
        for rule in self.rules.iter().filter(|rule| rule.has_matched.load(Ordering::Relaxed)) {
            has_active_match[rule.pattern] |= rule.is_active;
            has_unlikely_match[rule.pattern] |= rule.reading.is_unlikely;
            if rule.is_active && rule.reading.is_unlikely {
                warnings.brackets_as_class.push(&self.patterns[rule.pattern]);
            }
        }
        for (index, pattern) in self.patterns.iter().enumerate() {
            if has_active_match[index] || is_default_exclusion(pattern) {
                continue;
            }
            if has_unlikely_match[index] {
                warnings.brackets_as_name.push(pattern);
            } else {
                warnings.unmatched.push(pattern);
            }
        }
        warnings
    }
}

/// Returns whether the setup wizard excludes this path whether or not it exists. It does so for the folders of
/// programs, and for the Windows registry.
fn is_default_exclusion(pattern: &Pattern) -> bool {
    pattern.is_path && (is_in_program_folder(pattern.text.as_bytes()) || pattern.text.contains("/ntuser.dat."))
}

/// Patterns that may be mistakes.
#[derive(Debug)]
pub struct PatternWarnings<'a> {
    /// These have a word in brackets that matched only as a character class, and was used as one.
    pub brackets_as_class: Vec<&'a Pattern>,
    /// These have a word in brackets that would have matched as a character class, but was taken literally and matched
    /// nothing.
    pub brackets_as_name: Vec<&'a Pattern>,
    /// The other patterns that matched nothing.
    pub unmatched: Vec<&'a Pattern>,
}

/// A pattern is malformed, or the patterns exceed a limit.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct PatternError(String);

#[cfg(test)]
mod tests {
    use proptest::proptest;

    use super::*;

    /// The keys that match these lines of a pattern file.
    fn matching<'k>(lines: &[&str], keys: &[&'k str]) -> Vec<&'k str> {
        let patterns =
            lines.iter().map(|text| Pattern { text: (*text).into(), line: Some(("list".into(), 1)), is_path: false });
        let mut patterns = Patterns::new(patterns.collect(), &["/srv/[a]".into()], false).unwrap();
        if patterns.are_ambiguous() {
            keys.iter().for_each(|key| _ = patterns.matches(key.as_bytes()));
            patterns.resolve();
        }
        keys.iter().copied().filter(|key| patterns.matches(key.as_bytes())).collect()
    }

    #[cfg(unix)]
    #[test]
    fn names_match_anywhere_and_paths_only_at_their_location() {
        assert_eq!(matching(&["*.jpg"], &["ann/a.jpg", "ann/a.JPG", "jpg/"]), ["ann/a.jpg"]);
        let letters = ["users/ann/letters/", "users/ann/letters", "users/ann/letters/x", "users/joann/letters"];
        assert_eq!(matching(&["/users/*/letters/"], &letters), letters[..1]);
        assert_eq!(matching(&["ann/letters", "!ann/letters/"], &letters), letters[1..2]);
        assert_eq!(matching(&["letters/**"], &letters), letters[2..3]);
        assert_eq!(matching(&["/ann", "/", "!", "."], &letters), [""; 0]);
        assert_eq!(matching(&["\\!a", "\\#b", "c\\ ", "\\[d\\]"], &["!a", "#b", "c ", "[d]", "c", "d"]).len(), 4);
        let any_case = Patterns::new(Pattern::arguments(&["ANN/".into()]), &[], true).unwrap();
        assert!(any_case.matches_with_parents(b"users/ann/letters/x") && !any_case.matches(b"users/ann/letters/x"));
    }

    #[test]
    fn a_bang_with_no_pattern_before_it_is_part_of_the_name() {
        let keys = ["a/!Taxes/", "a/!Old", "a/Taxes/", "a/Old"];
        assert_eq!(matching(&["!Taxes*"], &keys), keys[..1]);
        assert_eq!(matching(&["\"!Taxes\"", "!Old"], &keys), keys[..2]);
        assert_eq!(matching(&["!Taxes", "*Old", "!Old"], &keys), keys[..2]);
    }

    #[test]
    fn an_exception_never_excludes_from_a_backup_and_the_warning_shows_how_to_write_the_name() {
        let compile = |text: &str| Patterns::for_backup(Pattern::arguments(&[text.into()]), &[]).unwrap();
        let exception = compile("!Old");
        assert!(!exception.matches(b"a/!Old/"));
        let shown = exception.warnings().unmatched[0].shown();
        assert!(shown.contains("write '**/!Old'"), "{shown}");
        assert!(compile("**/!Old").matches(b"a/!Old/"));
        assert!(!compile("!*.jpg").matches(b"a/!cover.jpg"));
    }

    #[test]
    fn an_error_says_what_to_write() {
        let error = |text: String| Patterns::new(Pattern::arguments(&[text]), &[], false).unwrap_err().to_string();
        let too_long = error("a".repeat(PATH_LIMIT + 1));
        assert!(too_long.ends_with("write one pattern in each argument or line"), "{too_long}");
    }

    #[test]
    fn a_pattern_that_is_an_existing_name_is_literal() {
        for (line, other) in [
            ("[old] x", "o x"),
            ("{id}", "id"),
            ("{a,b}", "a"),
            ("[2019-2020]", "2"),
            ("Take # 1", "Take"),
            ("\"x\"", "x"),
            ("{", ""),
        ] {
            assert_eq!(matching(&[line], &[other, line]), [line]);
        }
        assert_eq!(matching(&["*[draft]*"], &["letter", "a [draft].txt"]), ["a [draft].txt"]);
        assert_eq!(matching(&["{id}"], &["id"]), [""; 0]);
    }

    #[test]
    fn other_patterns_allow_globs_comments_and_quotes() {
        let keys = ["srv/[a]/x.o", "srv/a/y.c"];
        for line in
            ["*.[oa]", "*.{o,a}", "*.o # objects", "  *.o\t", "\"*.o\"", "“*.o” # objects", "./x.o", "/srv//*/./x.o"]
        {
            assert_eq!(matching(&[line], &keys), keys[..1], "{line}");
        }
        for line in ["Büro", "Bu\u{308}ro"] {
            assert_eq!(matching(&[line], &["Büro", "Bu\u{308}ro", "Buro"]).len(), 2);
        }
    }

    #[cfg(unix)]
    #[test]
    fn a_backslash_in_an_existing_name_is_literal() {
        for (line, key, other) in [
            (r"/srv/my\x2ddisk", r"srv/my\x2ddisk", "srv/myx2ddisk"),
            (r"./AC\DC/[live]/", r"srv/[a]/AC\DC/[live]/", "srv/[a]/ACDC/l/"),
            (r"a\b", r"srv/a\b", "srv/a/b"),
            (r"a\\b", r"a\\b", r"a\b"),
            (r"end\", r"end\", "end"),
            (r"AC\DC/*.mp3", r"AC\DC/1.mp3", "ACDC/1.mp3"),
        ] {
            assert_eq!(matching(&[line], &[other, key]), [key], "{line}");
        }
        assert_eq!(matching(&[r"Photos\2019\"], &["srv/Photos/2019/", "srv/Photos/"]), ["srv/Photos/2019/"]);
        assert_eq!(matching(&[r"a\\b", r"*\*"], &[r"a\b", "c/d"]), [r"a\b"]);
        let path = Patterns::new(vec![Pattern::path(r"/a\b")], &[], false).unwrap();
        assert_eq!([r"a\b", r"a\\b", "ab"].map(|key| path.matches(key.as_bytes())), [true, false, false]);
    }

    proptest! {
        #[test]
        fn a_pasted_name_matches_only_itself(name in r#"[ab\[\]{},^# "-]{0,8}[ab\]}]"#, other in "[ab,]{1,3}") {
            assert!(matching(&[&name], &[&other, &name]).iter().all(|key| *key == name));
            assert_eq!(matching(&[&name], &[&name]), [&name]);
        }
    }
}
