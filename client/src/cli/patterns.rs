//! Patterns as in .gitignore files, for paths of this machine and in the vault.
//!
//! People paste names too, and `[old] x` is then no choice of three letters. So a pattern has readings, the most
//! literal one first. Where there are several, they are tried on all paths before anything is done, and the first
//! reading that fits something is the pattern's meaning.

mod readings;

use std::cell::Cell;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use bytes::Bytes;
use globset::{Glob, GlobSet, GlobSetBuilder};
use potluck_proto::text;

use self::readings::{Reading, readings};
use super::failure::Usage;
use super::screen::Screen;
use super::{human, typed};
use crate::vault::path::{self, PATH_LIMIT};

/// Longest file of patterns, in bytes.
const FILE_LIMIT: u64 = 4 << 20;

/// About the most bytes of memory for all globs: some 100,000 paths, or 15,000 patterns with wildcards.
const MEMORY_LIMIT: usize = 512 << 20;

/// About the bytes of memory that a glob takes once it is compiled, as measured.
fn memory(glob: &Glob) -> usize {
    let text = glob.glob().trim_start_matches("**/");
    (text.len() + 16) * if text.contains(['*', '?', '[', '{']) { 1024 } else { 64 }
}

/// Most patterns that one warning names.
const NAMED: usize = 5;

/// A pattern as somebody wrote it.
#[derive(Debug, Clone)]
pub(super) struct Written {
    text: String,
    /// The file and its line, unless it is an argument.
    line: Option<(String, usize)>,
}

impl Written {
    /// Those that are arguments.
    pub(super) fn arguments(all: &[String]) -> Vec<Self> {
        all.iter().map(|text| Self { text: text.clone(), line: None }).collect()
    }

    /// Those of a file.
    pub(super) fn in_file(file: &Path) -> anyhow::Result<Vec<Self>> {
        let read = || {
            let list = typed::list(file, FILE_LIMIT)?;
            let lines = list.lines().map(|line| {
                line.as_str()?;
                Ok(Self {
                    text: String::from_utf8_lossy(line.raw).into(),
                    line: Some((human::path(file), line.number)),
                })
            });
            lines.collect::<Result<_, _>>()
        };
        read().map_err(|why| typed::unreadable(file, why))
    }

    fn shown(&self) -> String {
        let line = self.line.as_ref().map(|(file, number)| format!(" ({file}, line {number})"));
        format!("'{}'{}", text::excerpt(&self.text), line.unwrap_or_default())
    }
}

/// Some patterns. A path fits if the last one that says anything about it says so.
#[derive(Debug)]
pub(super) struct Patterns {
    written: Vec<Written>,
    /// In the order of their patterns, and for each the most literal first.
    rules: Vec<Rule>,
    globs: GlobSet,
    /// The rule of each glob.
    owners: Vec<usize>,
}

/// A reading of a pattern, and how it has fared.
#[derive(Debug)]
struct Rule {
    pattern: usize,
    reading: Reading,
    /// It decides what fits. Others are only watched.
    counts: bool,
    has_fit: Cell<bool>,
}

impl Patterns {
    /// Reads them. One that begins with `./` lies in the working folder or, if that leads into none of the `folders`,
    /// in each of those. With `any_case`, capital and small letters are the same.
    pub(super) fn new(written: Vec<Written>, folders: &[Bytes], any_case: bool) -> Result<Self, Usage> {
        let (mut rules, mut globs, mut owners) = (Vec::new(), GlobSetBuilder::new(), Vec::new());
        let mut room = MEMORY_LIMIT;
        for (pattern, one) in written.iter().enumerate() {
            if one.text.len() > PATH_LIMIT {
                return Err(Usage(format!("the pattern {} is longer than any path", one.shown())));
            }
            let all = readings(&one.text, one.line.is_some(), folders, any_case);
            for (reading, its) in all.map_err(|why| Usage(format!("{} is no pattern: {}", one.shown(), why.kind())))? {
                let too_many =
                    || Usage(format!("the patterns are too many from {} on: name whole folders", one.shown()));
                room = room.checked_sub(its.iter().map(memory).sum()).ok_or_else(too_many)?;
                owners.extend(its.iter().map(|_| rules.len()));
                its.into_iter().for_each(|glob| _ = globs.add(glob));
                // A far-fetched reading would hide from the trial what the others fit.
                rules.push(Rule { pattern, counts: !reading.is_far_fetched, reading, has_fit: Cell::new(false) });
            }
        }
        let globs =
            globs.build().map_err(|why| Usage(format!("the patterns are too many or too long: {}", why.kind())))?;
        Ok(Self { written, rules, globs, owners })
    }

    /// Whether there are none.
    pub(super) fn is_empty(&self) -> bool {
        self.written.is_empty()
    }

    /// Whether some have several readings: all paths are then to be tried, and [`Patterns::settle`] called.
    pub(super) fn need_trial(&self) -> bool {
        self.rules.windows(2).any(|pair| pair[0].pattern == pair[1].pattern)
    }

    /// Gives each pattern its first reading that has fit something, or else its last.
    pub(super) fn settle(&mut self) {
        for rules in self.rules.chunk_by_mut(|left, right| left.pattern == right.pattern) {
            let meant = rules.iter().position(|rule| rule.has_fit.get()).unwrap_or(rules.len() - 1);
            rules.iter_mut().enumerate().for_each(|(number, rule)| rule.counts = number == meant);
        }
    }

    /// Takes back the far-fetched readings that were settled on. Once the last draft is deleted, `*[draft]*` must not
    /// keep every name with an `a` out of a backup.
    pub(super) fn spare_in_doubt(&mut self) {
        for rule in self.rules.iter_mut().filter(|rule| rule.reading.is_far_fetched && !rule.reading.is_exception) {
            rule.counts = false;
        }
    }

    /// Whether a key fits itself. A folder's ends in a slash.
    pub(super) fn fit(&self, key: &[u8]) -> bool {
        self.verdict(key).unwrap_or(false)
    }

    /// Whether a key fits, or a folder that it is in.
    pub(super) fn fit_with_parents(&self, key: &[u8]) -> bool {
        let upwards = std::iter::successors(Some(key), |key| Some(path::parent(key)));
        upwards.take_while(|key| !key.is_empty() && !self.is_empty()).find_map(|key| self.verdict(key)).unwrap_or(false)
    }

    fn verdict(&self, key: &[u8]) -> Option<bool> {
        if self.is_empty() {
            return None;
        }
        let folder = key.strip_suffix(b"/");
        let mut verdict = None;
        for glob in self.globs.matches(OsStr::from_bytes(&typed::composed(folder.unwrap_or(key)))) {
            let rule = &self.rules[self.owners[glob]];
            if folder.is_some() || !rule.reading.only_folders {
                rule.has_fit.set(true);
                verdict = rule.counts.then_some(!rule.reading.is_exception).or(verdict);
            }
        }
        verdict
    }

    /// Says which patterns have fit nothing, and which perhaps not what was meant.
    pub(super) fn tell(&self, screen: &Screen) {
        let mut idle: Vec<Option<&Written>> = self.written.iter().map(Some).collect();
        for rule in self.rules.iter().filter(|rule| rule.counts && rule.has_fit.get()) {
            idle[rule.pattern] = None;
            if rule.reading.is_far_fetched {
                screen.warn(format!(
                    "nothing has the name {}, so its brackets stand for any one of the letters in them, and that fits \
                     other names. Write \\[ for a bracket itself",
                    self.written[rule.pattern].shown()
                ));
            }
        }
        for rule in self.rules.iter().filter(|rule| rule.reading.is_far_fetched && rule.has_fit.get()) {
            if let Some(written) = idle[rule.pattern].take() {
                screen.warn(format!(
                    "the pattern {} fits nothing: its brackets are taken as part of a name. Write {{a,b,c}} for any \
                     one of some letters",
                    written.shown()
                ));
            }
        }
        let named: Vec<String> = idle.iter().flatten().take(NAMED).map(|written| written.shown()).collect();
        match (idle.iter().flatten().count(), named.join(", ")) {
            (0, _) => {}
            (1, named) => screen.warn(format!("the pattern {named} fits nothing")),
            (count @ ..=NAMED, named) => screen.warn(format!("{count} patterns fit nothing: {named}")),
            (count, named) => screen.warn(format!("{count} patterns fit nothing, among them {named}")),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::proptest;

    use super::*;

    /// Those of the keys that fit these lines of a file.
    fn fitting<'k>(lines: &[&str], keys: &[&'k str]) -> Vec<&'k str> {
        let written = lines.iter().map(|text| Written { text: (*text).into(), line: Some(("list".into(), 1)) });
        let mut patterns = Patterns::new(written.collect(), &["/srv/[a]".into()], false).unwrap();
        if patterns.need_trial() {
            keys.iter().for_each(|key| _ = patterns.fit(key.as_bytes()));
            patterns.settle();
        }
        keys.iter().copied().filter(|key| patterns.fit(key.as_bytes())).collect()
    }

    #[test]
    fn names_fit_anywhere_and_paths_where_they_are() {
        assert_eq!(fitting(&["*.jpg"], &["ann/a.jpg", "ann/a.JPG", "jpg/"]), ["ann/a.jpg"]);
        let letters = ["users/ann/letters/", "users/ann/letters", "users/ann/letters/x", "users/joann/letters"];
        assert_eq!(fitting(&["/users/*/letters/"], &letters), letters[..1]);
        assert_eq!(fitting(&["ann/letters", "!ann/letters/"], &letters), letters[1..2]);
        assert_eq!(fitting(&["letters/**"], &letters), letters[2..3]);
        assert_eq!(fitting(&["/ann", "/", "!", "."], &letters), [""; 0]);
        assert_eq!(fitting(&["\\!a", "\\#b", "c\\ ", "\\[d\\]"], &["!a", "#b", "c ", "[d]", "c", "d"]).len(), 4);
        let any_case = Patterns::new(Written::arguments(&["ANN/".into()]), &[], true).unwrap();
        assert!(any_case.fit_with_parents(b"users/ann/letters/x") && !any_case.fit(b"users/ann/letters/x"));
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

    proptest! {
        #[test]
        fn a_pasted_name_fits_itself_alone(name in r#"[ab\[\]{},^# "-]{0,8}[ab\]}]"#, other in "[ab,]{1,3}") {
            assert!(fitting(&[&name], &[&other, &name]).iter().all(|key| *key == name));
            assert_eq!(fitting(&[&name], &[&name]), [&name]);
        }
    }
}
