//! Parses a recovery phrase (24 English BIP-39 words) from the text that people keep it in, with its titles, numbers,
//! bullets and notes.
//!
//! Numbered words are ordered by their numbers. Other words are read in order, in whole lines. No word is ever
//! corrected: the checksum has only eight bits, so one guess in 256 would give a wrong key. "The list" is the BIP-39
//! word list, and the *key* is the 32-byte secret that the phrase encodes.

use bip39::{Language, Mnemonic};
use zeroize::Zeroizing;

use super::{excerpt, plain};

/// The number of words in a phrase.
const WORDS: usize = 24;

/// This many letters identify a word of the list. Metal backup plates have room for no more.
const UNIQUE_PREFIX_LEN: usize = 4;

/// The largest edit distance at which a word is suggested, and the most words that are suggested.
const MAX_EDIT_DISTANCE: usize = 2;
const MAX_SUGGESTIONS: usize = 5;

/// The secret that a phrase encodes.
pub type Key = Zeroizing<[u8; 32]>;

/// Why a text has no key.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PhraseError {
    /// There are too many words of the list, or too few.
    #[error("there must be {WORDS} words, these are {count}{}", between(*.lines))]
    Count {
        /// Words that were found.
        count: usize,
        /// The lines of the first and the last one.
        lines: Option<(usize, usize)>,
    },
    /// The words have numbers, and none has this one.
    #[error("word {0} of the {WORDS} words is missing")]
    Missing(usize),
    /// A word is not in the list.
    #[error("line {line}: word {position}, \"{word}\", is not in the word list: {}", hint(word))]
    Unknown {
        /// Counted from 1.
        line: usize,
        /// Counted from 1.
        position: usize,
        /// The start of the word.
        word: String,
    },
    /// Each word is in the list, but the checksum is wrong.
    #[error(
        "all words are in the word list, but their checksum is wrong: a word is wrong, or two are swapped. \
         On a sheet they run down the columns"
    )]
    Checksum,
    /// The words of a second key begin in this line.
    #[error("line {0}: the words of another key begin here: give one key at a time")]
    Several(usize),
}

fn between(lines: Option<(usize, usize)>) -> String {
    match lines {
        None => String::new(),
        Some((first, last)) if first == last => format!(" (line {first})"),
        Some((first, last)) => format!(" (lines {first} to {last})"),
    }
}

/// Returns advice on a word that is not in the list, such as: perhaps it is "rabbit".
#[must_use]
pub fn hint(typed: &str) -> String {
    let distances = Language::English.word_list().map(|word| (strsim::osa_distance(typed, word), word));
    let least = distances.iter().map(|(distance, _)| *distance).fold(MAX_EDIT_DISTANCE, usize::min);
    let nearest = Vec::from_iter(
        distances.iter().filter(|(distance, _)| *distance == least).map(|(_, word)| format!("{word:?}")),
    );
    match nearest.len() {
        1..=MAX_SUGGESTIONS => format!("perhaps it is {}", nearest.join(" or ")),
        _ => "look for a slip of the pen".into(),
    }
}

/// A word of the input, with its position.
#[derive(Clone, Copy)]
struct Word<'a> {
    typed: &'a str,
    /// The word of the list that it stands for.
    known: Option<&'static str>,
    /// The number in front of it.
    number: Option<usize>,
    line: usize,
    /// The part of its line. Colons and brackets split a line, because they set off labels and remarks.
    part: usize,
    /// How many numbers in its line lack a word, plus how many words lack a number. A date or a sentence has many, and
    /// a numbered list has none.
    strays: usize,
}

/// Finds the phrase in a text, and returns its key. `#` begins a comment, unless a number follows it directly.
pub fn read(text: &str) -> Result<Key, PhraseError> {
    let text = plain(text);
    let words = words(&text);
    // For each number from 1 to 24, collect the words that may carry it.
    let slots: Vec<Vec<Word<'_>>> = (1..=WORDS).map(|number| numbered(&words, number)).collect();
    let first: Vec<Word<'_>> = slots.iter().filter_map(|slot| slot.first().copied()).collect();
    match slots.iter().position(Vec::is_empty) {
        // Every number has a word. If the first and the last candidates mostly differ, the text has two phrases.
        None => {
            let last: Vec<Word<'_>> = slots.iter().filter_map(|slot| slot.last().copied()).collect();
            let differing = first.iter().zip(&last).filter(|(first, last)| first.known != last.known).count();
            if differing > WORDS / 2 { Err(PhraseError::Several(last[0].line)) } else { key(&first) }
        }
        // Most numbers are there, but one is missing. The number itself may be mistyped, so try the order of the words.
        Some(gap) if first.len() > WORDS / 2 => in_order(&words).map_err(|_| PhraseError::Missing(gap + 1)),
        Some(_) => in_order(&words),
    }
}

/// A line without its comment.
#[must_use]
pub fn uncommented(line: &str) -> &str {
    let mut signs = line.match_indices('#').map(|(at, _)| at);
    signs.find(|at| !line[at + 1..].starts_with(|next: char| next.is_ascii_digit())).map_or(line, |at| &line[..at])
}

/// Splits a text into words, and attaches to each the number that precedes it.
fn words(text: &str) -> Vec<Word<'_>> {
    let mut words = Vec::new();
    let mut number = None;
    for (line, text) in (1..).zip(text.lines()) {
        let before = words.len();
        let mut strays = 0;
        for (part, text) in uncommented(text).split([':', '=', '(', ')']).enumerate() {
            for token in text.split(|letter: char| !letter.is_alphanumeric()) {
                let typed = token.trim_start_matches(|letter: char| letter.is_ascii_digit());
                // A number may be written as `3`, `3rd` or `word3`, or directly before its word.
                let digits = token.strip_prefix("word").unwrap_or(&token[..token.len() - typed.len()]);
                if let Ok(new) = digits.parse() {
                    strays += usize::from(number.replace(new).is_some());
                    if token.ends_with(digits) || ["st", "nd", "rd", "th"].contains(&typed) {
                        continue;
                    }
                }
                // The number in a title such as "24 words" belongs to no word.
                if typed == "words" {
                    number = None;
                } else if !typed.is_empty() {
                    strays += usize::from(number.is_none() && typed != "word");
                    words.push(Word { typed, known: listed(typed), number: number.take(), line, part, strays: 0 });
                }
            }
        }
        // A number counts for the next line only where it stands alone, as in a table that was pasted.
        if words.len() > before || strays > 0 {
            strays += usize::from(number.take().is_some());
        }
        for word in &mut words[before..] {
            word.strays = strays;
        }
    }
    words
}

/// Returns the BIP-39 word that `typed` spells, or abbreviates to four letters.
fn listed(typed: &str) -> Option<&'static str> {
    let list = Language::English.word_list();
    let next = *list.get(list.partition_point(|word| *word < typed))?;
    (next == typed || typed.len() == UNIQUE_PREFIX_LEN && next.starts_with(typed)).then_some(next)
}

/// The likeliest candidates for the word with this number.
fn numbered<'a>(words: &[Word<'a>], number: usize) -> Vec<Word<'a>> {
    let penalty = |word: &Word<'_>| (word.known.is_none(), word.strays);
    let candidates = words.iter().copied().filter(|word| word.number == Some(number));
    let least = candidates.clone().map(|word| penalty(&word)).min();
    candidates.filter(|word| Some(penalty(word)) == least).collect()
}

fn in_same_part(one: &Word<'_>, next: &Word<'_>) -> bool {
    (one.line, one.part) == (next.line, next.part)
}

fn known(words: &[Word<'_>]) -> usize {
    words.iter().filter(|word| word.known.is_some()).count()
}

/// Returns all runs of 24 consecutive words that begin and end at the boundary of a part of a line. Runs that are set
/// off by blank lines come first.
fn runs<'a, 'b>(words: &'a [Word<'b>]) -> Vec<&'a [Word<'b>]> {
    let around = |at: usize| words[..at].last().zip(words.get(at));
    let cuts = |at| around(at).is_some_and(|(one, next)| in_same_part(one, next));
    let touches = |at| usize::from(around(at).is_some_and(|(one, next)| next.line <= one.line + 1));
    let mut ends: Vec<usize> = (WORDS..=words.len()).filter(|end| !cuts(end - WORDS) && !cuts(*end)).collect();
    ends.sort_by_key(|end| touches(end - WORDS) + touches(*end));
    ends.into_iter().map(|end| &words[end - WORDS..end]).collect()
}

/// Finds the key among words without numbers. It tries whole lines, then columns, then lines with other words in them.
fn in_order(words: &[Word<'_>]) -> Result<Key, PhraseError> {
    let parts = || words.chunk_by(in_same_part);
    // First, use only the parts of lines in which every word is in the list. A second valid run is another phrase.
    let sure: Vec<Word<'_>> = parts().filter(|part| known(part) == part.len()).flatten().copied().collect();
    let whole = runs(&sure);
    let mut keys = whole.iter().filter_map(|run| Some((run[0].line, run[WORDS - 1].line, key(run).ok()?)));
    if let Some((begin, end, found)) = keys.next() {
        return match keys.find(|(first, last, other)| (*first > end || *last < begin) && *other != found) {
            Some((first, ..)) => Err(PhraseError::Several(first.max(begin))),
            None => Ok(found),
        };
    }
    if let Some(found) = whole.iter().find_map(|run| key(&down_the_columns(run)?).ok()) {
        return Ok(found);
    }
    // Then also use the parts in which at least half of the words are in the list.
    let is_likely = |part: &&[Word<'_>]| part.len() == 1 || 2 * known(part) >= part.len();
    let likely: Vec<Word<'_>> = parts().filter(is_likely).flatten().copied().collect();
    // A name or a note may stand in one line with the words.
    let listed = Vec::from_iter(likely.iter().copied().filter(|word| word.known.is_some()));
    let without_others = (listed.len() == WORDS).then(|| key(&listed));
    if let Some(Ok(found)) = without_others {
        return Ok(found);
    }
    // Use the run with the fewest unknown words, so that the error names the mistyped word.
    let nearest = runs(&likely).into_iter().min_by_key(|run| WORDS - known(run));
    if let Some(run) = nearest.filter(|run| known(run) > WORDS / 2) {
        return key(run);
    }
    let lines = || listed.iter().map(|word| word.line);
    without_others.unwrap_or(Err(PhraseError::Count { count: listed.len(), lines: lines().min().zip(lines().max()) }))
}

/// The words of a table, column by column, as a recovery sheet prints them.
fn down_the_columns<'a>(run: &[Word<'a>]) -> Option<Vec<Word<'a>>> {
    let width = run.chunk_by(in_same_part).next()?.len();
    let is_table = run.chunk_by(in_same_part).all(|row| row.len() == width);
    is_table.then(|| (0..width).flat_map(|column| run[column..].iter().step_by(width)).copied().collect())
}

/// Converts exactly 24 words to their key, and verifies the checksum.
fn key(words: &[Word<'_>]) -> Result<Key, PhraseError> {
    let known = (1..).zip(words).map(|(position, word)| {
        word.known.ok_or_else(|| PhraseError::Unknown { line: word.line, position, word: excerpt(word.typed) })
    });
    let phrase = Zeroizing::new(known.collect::<Result<Vec<_>, _>>()?.join(" "));
    let mnemonic = Mnemonic::parse_in_normalized(Language::English, &phrase).map_err(|_| PhraseError::Checksum)?;
    let entropy = Zeroizing::new(mnemonic.to_entropy_array().0);
    Ok(Zeroizing::new(std::array::from_fn(|at| entropy[at])))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words_of(key: [u8; 32]) -> Vec<&'static str> {
        Mnemonic::from_entropy(&key).unwrap().words().collect()
    }

    fn sample(seed: u16) -> [u8; 32] {
        *blake3::hash(&seed.to_le_bytes()).as_bytes()
    }

    fn written(words: &[&str], form: &str) -> String {
        (1..).zip(words).map(|(number, word)| form.replace('N', &number.to_string()).replace('X', word)).collect()
    }

    #[test]
    fn the_words_are_found_however_they_are_written() {
        let forms = ["X ", "X,", "• X\n", "“X” ", "(N) X\n", "Word N: X\n", "wordN=X ", "#N X\n", "N\nX\n", "NX;"];
        // Enough keys that some contain "word", "cluster" or "march", and some notes fit the checksum.
        for key in (0..600).map(sample) {
            for form in forms {
                let words = written(&words_of(key), form);
                let text = format!("My 24 words for Potluck\nSecret\n\n{words}\n\nCluster\nPrinted 12 March 2026\n");
                assert_eq!(read(&text).as_deref(), Ok(&key), "{text}");
            }
        }
    }

    #[test]
    fn columns_and_first_letters_are_read() {
        let words = words_of(sample(1));
        let row = |row: usize| words[row..].iter().step_by(6).copied().collect::<Vec<_>>().join("\t") + "\n";
        assert_eq!(read(&(0..6).map(row).collect::<String>()).as_deref(), Ok(&sample(1)));
        let short: Vec<&str> = words.iter().map(|word| word.get(..4).unwrap_or(word)).collect();
        assert_eq!(read(&format!("Key: {} (keep safe)", short.join(" "))).as_deref(), Ok(&sample(1)));
    }

    #[test]
    fn a_name_may_stand_beside_the_words() {
        let mut words = words_of(sample(1));
        for form in ["X Ann", "Ann X", "X - Ann Miller"] {
            assert_eq!(read(&form.replace('X', &words.join(" "))).as_deref(), Ok(&sample(1)), "{form}");
        }
        words.swap(3, 4);
        assert_eq!(read(&format!("{} Ann", words.join(" "))), Err(PhraseError::Checksum));
    }

    #[test]
    fn a_misspelt_word_gets_a_suggestion() {
        assert_eq!(hint("elehpant"), "perhaps it is \"elephant\"");
        assert_eq!(hint("rabit"), "perhaps it is \"habit\" or \"rabbit\"");
        assert_eq!(hint("xylophone"), "look for a slip of the pen");
    }

    #[test]
    fn a_mistake_is_named() {
        let mut words = words_of(sample(1));
        assert_eq!(read(&written(&words[..23], "N. X\n")), Err(PhraseError::Missing(24)));
        assert_eq!(read(&written(&words[..23], "X\n")), Err(PhraseError::Count { count: 23, lines: Some((1, 23)) }));
        for form in ["N. X ", "X "] {
            let both = [1, 2].map(|seed| written(&words_of(sample(seed)), form)).join("\n");
            assert_eq!(read(&both), Err(PhraseError::Several(2)));
        }
        words.swap(3, 4);
        assert_eq!(read(&words.join(" ")), Err(PhraseError::Checksum));
        words[6] = "potluck";
        for (form, line) in [("N. X\n", 7), ("X\n", 7), ("X ", 1)] {
            let unknown = PhraseError::Unknown { line, position: 7, word: "potluck".into() };
            assert_eq!(read(&written(&words, form)), Err(unknown));
        }
    }
}
