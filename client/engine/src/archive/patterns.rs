//! Patterns as in .gitignore files, for local paths and paths in the vault.
//!
//! People also paste names, and `[old] x` is then not a character class. So a pattern has several *readings*, the most
//! literal first. A trial run matches them against all paths before any work is done. The first reading that matches
//! something becomes the pattern's meaning.

mod readings;

use std::ffi::OsStr;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use globset::{Glob, GlobSet, GlobSetBuilder};
use potluck_proto::text;

use self::readings::{Reading, literal, readings};
use super::paths;
use crate::known_paths::is_among_programs;
use crate::os::NameBytes;
use crate::vault::path::{self, PATH_LIMIT};

/// Approximate memory limit for all globs, in bytes: some 100,000 paths, or 15,000 patterns with wildcards.
const MEMORY_LIMIT: usize = 512 << 20;

/// Estimates the bytes that a compiled glob takes, from measurements.
fn memory(glob: &Glob) -> usize {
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
    /// It stands for one path, which need not exist, and has one reading.
    pub is_path: bool,
}

impl Pattern {
    /// Patterns that come from no file.
    pub fn arguments(all: &[String]) -> Vec<Self> {
        all.iter().map(|text| Self { text: text.clone(), line: None, is_path: false }).collect()
    }

    /// The pattern for exactly this absolute path.
    pub fn path(path: &str) -> Self {
        Self { text: literal(&paths::as_stored(path.as_ref()).to_string_lossy()), line: None, is_path: true }
    }

    /// The pattern in quotes, with its origin, for messages.
    pub fn shown(&self) -> String {
        let line = self.line.as_ref().map(|(file, number)| format!(" ({file}, line {number})"));
        format!("'{}'{}", text::excerpt(&self.text), line.unwrap_or_default())
    }
}

/// Compiled patterns. The last one that applies to a path decides.
#[derive(Debug, Default)]
pub struct Patterns {
    patterns: Vec<Pattern>,
    /// Ordered by pattern, and then most literal first.
    rules: Vec<Rule>,
    globs: GlobSet,
    /// The rule of each glob.
    owners: Vec<usize>,
}

/// One reading of a pattern.
#[derive(Debug)]
struct Rule {
    pattern: usize,
    reading: Reading,
    /// This reading decides matches. The others only record whether they would match.
    counts: bool,
    has_matched: AtomicBool,
}

impl Patterns {
    /// Compiles the patterns. One that begins with `./` is relative to the working folder or, if that leads into none
    /// of the `folders`, to each of them. `any_case` ignores case.
    pub fn new(patterns: Vec<Pattern>, folders: &[Bytes], any_case: bool) -> Result<Self, PatternError> {
        let mut rules = Vec::new();
        let mut globs = GlobSetBuilder::new();
        let mut owners = Vec::new();
        let mut room = MEMORY_LIMIT;
        for (pattern, one) in patterns.iter().enumerate() {
            if one.text.len() > PATH_LIMIT {
                return Err(PatternError(format!("the pattern {} is longer than any path", one.shown())));
            }
            let all = readings(one, folders, any_case);
            let all =
                all.map_err(|why| PatternError(format!("{} is not a valid pattern: {}", one.shown(), why.kind())))?;
            for (reading, its) in all.into_iter().take(if one.is_path { 1 } else { usize::MAX }) {
                let too_many =
                    || PatternError(format!("the patterns are too many from {} on: name whole folders", one.shown()));
                room = room.checked_sub(its.iter().map(memory).sum()).ok_or_else(too_many)?;
                owners.extend(its.iter().map(|_| rules.len()));
                its.into_iter().for_each(|glob| _ = globs.add(glob));
                // An unlikely reading could exclude folders and so hide other matches from the trial.
                rules.push(Rule {
                    pattern,
                    counts: !reading.is_unlikely,
                    reading,
                    has_matched: AtomicBool::new(false),
                });
            }
        }
        let globs = globs
            .build()
            .map_err(|why| PatternError(format!("the patterns are too many or too long: {}", why.kind())))?;
        Ok(Self { patterns, rules, globs, owners })
    }

    /// Whether there are no patterns.
    pub fn is_empty(&self) -> bool {
        self.patterns.is_empty()
    }

    /// Whether a pattern has several readings. If so, match all paths once and then call [`Patterns::resolve`].
    pub fn are_ambiguous(&self) -> bool {
        self.rules.windows(2).any(|pair| pair[0].pattern == pair[1].pattern)
    }

    /// Gives each pattern its first reading that has matched, or its last if none has.
    pub fn resolve(&mut self) {
        for rules in self.rules.chunk_by_mut(|left, right| left.pattern == right.pattern) {
            let meant =
                rules.iter().position(|rule| rule.has_matched.load(Ordering::Relaxed)).unwrap_or(rules.len() - 1);
            rules.iter_mut().enumerate().for_each(|(number, rule)| rule.counts = number == meant);
        }
    }

    /// Disables the unlikely readings, even resolved ones. Once the last draft is deleted, `*[draft]*` must not keep
    /// every name with an `a` out of a backup.
    pub(super) fn drop_unlikely(&mut self) {
        for rule in self.rules.iter_mut().filter(|rule| rule.reading.is_unlikely && !rule.reading.is_exception) {
            rule.counts = false;
        }
    }

    /// Whether the key itself matches. A folder's key ends in a slash.
    pub fn matches(&self, key: &[u8]) -> bool {
        self.verdict(key).unwrap_or(false)
    }

    /// Whether the key or a folder above it matches.
    pub fn matches_with_parents(&self, key: &[u8]) -> bool {
        let upwards = std::iter::successors(Some(key), |key| Some(path::parent(key)));
        upwards.take_while(|key| !key.is_empty() && !self.is_empty()).find_map(|key| self.verdict(key)).unwrap_or(false)
    }

    fn verdict(&self, key: &[u8]) -> Option<bool> {
        if self.is_empty() {
            return None;
        }
        let folder = key.strip_suffix(b"/");
        let mut verdict = None;
        for glob in self.globs.matches(OsStr::from_bytes(&paths::composed(folder.unwrap_or(key)))) {
            let rule = &self.rules[self.owners[glob]];
            if folder.is_some() || !rule.reading.only_folders {
                rule.has_matched.store(true, Ordering::Relaxed);
                verdict = rule.counts.then_some(!rule.reading.is_exception).or(verdict);
            }
        }
        verdict
    }

    /// The patterns that have matched nothing so far, or perhaps not what was meant.
    pub fn warnings(&self) -> PatternWarnings<'_> {
        // A set-up excludes the folders of programs, and Windows's registry, whether or not they exist.
        let is_usual = |path: &str| is_among_programs(path.as_bytes()) || path.contains("/ntuser.dat.");
        let should_match = |one: &Pattern| !one.is_path || !is_usual(&one.text);
        let mut idle = Vec::from_iter(self.patterns.iter().map(|one| should_match(one).then_some(one)));
        let mut brackets_as_class = Vec::new();
        for rule in self.rules.iter().filter(|rule| rule.counts && rule.has_matched.load(Ordering::Relaxed)) {
            idle[rule.pattern] = None;
            brackets_as_class.extend(rule.reading.is_unlikely.then(|| &self.patterns[rule.pattern]));
        }
        let unused =
            self.rules.iter().filter(|rule| rule.reading.is_unlikely && rule.has_matched.load(Ordering::Relaxed));
        let brackets_as_name = unused.filter_map(|rule| idle[rule.pattern].take()).collect();
        PatternWarnings { brackets_as_class, brackets_as_name, unmatched: idle.into_iter().flatten().collect() }
    }
}

/// Patterns that may be mistakes.
#[derive(Debug)]
pub struct PatternWarnings<'a> {
    /// These have a word in brackets that matched only as a character class, and was used as one.
    pub brackets_as_class: Vec<&'a Pattern>,
    /// These would have matched in that way, but were taken literally and matched nothing.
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
    fn fitting<'k>(lines: &[&str], keys: &[&'k str]) -> Vec<&'k str> {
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
    fn names_fit_anywhere_and_paths_where_they_are() {
        assert_eq!(fitting(&["*.jpg"], &["ann/a.jpg", "ann/a.JPG", "jpg/"]), ["ann/a.jpg"]);
        let letters = ["users/ann/letters/", "users/ann/letters", "users/ann/letters/x", "users/joann/letters"];
        assert_eq!(fitting(&["/users/*/letters/"], &letters), letters[..1]);
        assert_eq!(fitting(&["ann/letters", "!ann/letters/"], &letters), letters[1..2]);
        assert_eq!(fitting(&["letters/**"], &letters), letters[2..3]);
        assert_eq!(fitting(&["/ann", "/", "!", "."], &letters), [""; 0]);
        assert_eq!(fitting(&["\\!a", "\\#b", "c\\ ", "\\[d\\]"], &["!a", "#b", "c ", "[d]", "c", "d"]).len(), 4);
        let any_case = Patterns::new(Pattern::arguments(&["ANN/".into()]), &[], true).unwrap();
        assert!(any_case.matches_with_parents(b"users/ann/letters/x") && !any_case.matches(b"users/ann/letters/x"));
    }

    #[test]
    fn a_name_that_is_there_is_meant_as_it_stands() {
        for (line, other) in [
            ("[old] x", "o x"),
            ("{id}", "id"),
            ("{a,b}", "a"),
            ("[2019-2020]", "2"),
            ("Take # 1", "Take"),
            ("\"x\"", "x"),
            ("{", ""),
        ] {
            assert_eq!(fitting(&[line], &[other, line]), [line]);
        }
        assert_eq!(fitting(&["*[draft]*"], &["letter", "a [draft].txt"]), ["a [draft].txt"]);
        assert_eq!(fitting(&["{id}"], &["id"]), [""; 0]);
    }

    #[test]
    fn what_is_no_name_is_read_as_people_mean_it() {
        let keys = ["srv/[a]/x.o", "srv/a/y.c"];
        for line in
            ["*.[oa]", "*.{o,a}", "*.o # objects", "  *.o\t", "\"*.o\"", "“*.o” # objects", "./x.o", "/srv//*/./x.o"]
        {
            assert_eq!(fitting(&[line], &keys), keys[..1], "{line}");
        }
        for line in ["Büro", "Bu\u{308}ro"] {
            assert_eq!(fitting(&[line], &["Büro", "Bu\u{308}ro", "Buro"]).len(), 2);
        }
    }

    #[cfg(unix)]
    #[test]
    fn a_backslash_is_part_of_a_name_that_is_there() {
        for (line, key, other) in [
            (r"/srv/my\x2ddisk", r"srv/my\x2ddisk", "srv/myx2ddisk"),
            (r"./AC\DC/[live]/", r"srv/[a]/AC\DC/[live]/", "srv/[a]/ACDC/l/"),
            (r"a\b", r"srv/a\b", "srv/a/b"),
            (r"a\\b", r"a\\b", r"a\b"),
            (r"end\", r"end\", "end"),
            (r"AC\DC/*.mp3", r"AC\DC/1.mp3", "ACDC/1.mp3"),
        ] {
            assert_eq!(fitting(&[line], &[other, key]), [key], "{line}");
        }
        assert_eq!(fitting(&[r"Photos\2019\"], &["srv/Photos/2019/", "srv/Photos/"]), ["srv/Photos/2019/"]);
        assert_eq!(fitting(&[r"a\\b", r"*\*"], &[r"a\b", "c/d"]), [r"a\b"]);
        let path = Patterns::new(vec![Pattern::path(r"/a\b")], &[], false).unwrap();
        assert_eq!([r"a\b", r"a\\b", "ab"].map(|key| path.matches(key.as_bytes())), [true, false, false]);
    }

    proptest! {
        #[test]
        fn a_pasted_name_fits_itself_alone(name in r#"[ab\[\]{},^# "-]{0,8}[ab\]}]"#, other in "[ab,]{1,3}") {
            assert!(fitting(&[&name], &[&other, &name]).iter().all(|key| *key == name));
            assert_eq!(fitting(&[&name], &[&name]), [&name]);
        }
    }
}
