//! Reads a vault's recovery phrase or recovery sheet, from a file, a pipe or the terminal.
//!
//! The *phrase* is the 24 words that encode the vault's secret. The *sheet* is the printed page that has the phrase and
//! the addresses of some nodes.

use std::io::IsTerminal;
use std::ops::Range;
use std::path::Path;

use anyhow::Context as _;
use potluck_engine::session::SessionError;
use potluck_engine::vault::keys::VaultSecret;
use potluck_engine::vault::sheet::RecoverySheet;
use potluck_proto::text::phrase::{PhraseError, hint};
use zeroize::Zeroizing;

use super::prompt;
use crate::cli::failure::KeyError;

/// Reads a whole sheet from `file`, or from standard input if that is `None` or `-`.
pub(crate) fn read_sheet(file: Option<&Path>) -> anyhow::Result<Zeroizing<String>> {
    match file.filter(|path| *path != Path::new("-")) {
        Some(path) => {
            prompt::read_bounded(std::fs::File::open(path).with_context(|| format!("cannot read {}", path.display()))?)
        }
        None => correct_typos(prompt::paste("the recovery sheet")?),
    }
}

/// Reads a sheet or only the phrase. At a terminal, the input ends after the 24th word.
pub(crate) fn read_phrase_or_sheet(file: Option<&Path>) -> anyhow::Result<Zeroizing<String>> {
    if file.is_some_and(|path| path != Path::new("-")) || !std::io::stdin().is_terminal() {
        return read_sheet(file);
    }
    eprintln!("Type the 24 words of your recovery sheet, on one line or on several:");
    let mut text = Zeroizing::new(String::new());
    while matches!(VaultSecret::from_words(&text), Err(PhraseError::Count { .. } | PhraseError::Missing(_))) {
        let Some(line) = prompt::ask("")? else { break };
        text = Zeroizing::new(format!("{}{}\n", *text, *line));
        // The rest of a pasted sheet must not answer the next questions.
        if line.starts_with("# Potluck")
            || line.starts_with("Potluck recovery sheet")
            || line.eq_ignore_ascii_case("Words:")
        {
            text = Zeroizing::new(format!("{}{}", *text, *prompt::paste("the rest of the sheet")?));
            break;
        }
    }
    correct_typos(text)
}

/// Reads and parses the vault's secret. Without a file, it needs a terminal.
pub(crate) fn read_secret(file: Option<&Path>) -> anyhow::Result<VaultSecret> {
    if file.is_none() && !std::io::stdin().is_terminal() {
        return Err(SessionError::NotOwner.into());
    }
    let text = read_phrase_or_sheet(file)?;
    let words = text.parse().map(|sheet: RecoverySheet| sheet.secret).or_else(|_| VaultSecret::from_words(&text));
    Ok(words.map_err(|error| KeyError(format!("the words cannot be read: {error}")))?)
}

/// At a terminal, asks again for each misspelt word, so that the user need not retype the whole phrase.
fn correct_typos(mut text: Zeroizing<String>) -> anyhow::Result<Zeroizing<String>> {
    while std::io::stdin().is_terminal()
        && let Err(PhraseError::Unknown { line, position, word }) = VaultSecret::from_words(&text)
        && let Some(range) = find_word(&text, line, &word)
    {
        let question =
            format!("Word {position}, \"{word}\", is not in the word list: {}. Type it again: ", hint(&word));
        let Some(correction) = prompt::ask(&question)?.filter(|answer| !answer.is_empty()) else { break };
        text = Zeroizing::new([&text[..range.start], &correction, &text[range.end..]].concat());
    }
    Ok(text)
}

/// Returns the byte range in `text` of `word` on the given line. Lines count from 1.
fn find_word(text: &str, line: usize, word: &str) -> Option<Range<usize>> {
    let line = text.lines().nth(line.checked_sub(1)?)?;
    let found = line.split(|letter: char| !letter.is_alphabetic()).find(|other| other.to_lowercase() == word)?;
    // `found` is a slice of `text`, so the difference of their addresses is its offset.
    let start = found.as_ptr().addr() - text.as_ptr().addr();
    Some(start..start + found.len())
}
