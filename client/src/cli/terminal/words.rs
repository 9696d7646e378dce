//! Reads a vault's words or its sheet, from a file or from the terminal.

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
use crate::cli::failure::NoKey;

/// Reads a whole sheet from a file, or from standard input without one or for `-`.
pub(crate) fn whole_sheet(file: Option<&Path>) -> anyhow::Result<Zeroizing<String>> {
    match file.filter(|path| *path != Path::new("-")) {
        Some(path) => {
            prompt::read_bounded(std::fs::File::open(path).with_context(|| format!("cannot read {}", path.display()))?)
        }
        None => corrected(prompt::paste("the recovery sheet")?),
    }
}

/// The same where the words are enough. A person who types them is done at the 24th.
pub(crate) fn words_or_sheet(file: Option<&Path>) -> anyhow::Result<Zeroizing<String>> {
    if file.is_some_and(|path| path != Path::new("-")) || !std::io::stdin().is_terminal() {
        return whole_sheet(file);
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
    corrected(text)
}

/// Reads a vault's words or its sheet. Without a file it needs a terminal.
pub(crate) fn read_words(file: Option<&Path>) -> anyhow::Result<VaultSecret> {
    if file.is_none() && !std::io::stdin().is_terminal() {
        return Err(SessionError::NotOwner.into());
    }
    let text = words_or_sheet(file)?;
    let words = text.parse().map(|sheet: RecoverySheet| sheet.secret).or_else(|_| VaultSecret::from_words(&text));
    Ok(words.map_err(|error| NoKey(format!("the words cannot be read: {error}")))?)
}

/// Lets a terminal's user type each misspelt word again, in place of all of them.
fn corrected(mut text: Zeroizing<String>) -> anyhow::Result<Zeroizing<String>> {
    while std::io::stdin().is_terminal()
        && let Err(PhraseError::Unknown { line, position, word }) = VaultSecret::from_words(&text)
        && let Some(place) = place_of(&text, line, &word)
    {
        let question =
            format!("Word {position}, \"{word}\", is not in the word list: {}. Type it again: ", hint(&word));
        let Some(right) = prompt::ask(&question)?.filter(|answer| !answer.is_empty()) else { break };
        text = Zeroizing::new([&text[..place.start], &right, &text[place.end..]].concat());
    }
    Ok(text)
}

/// Where a whole word stands in a line, which counts from 1.
fn place_of(text: &str, line: usize, word: &str) -> Option<Range<usize>> {
    let line = text.lines().nth(line.checked_sub(1)?)?;
    let found = line.split(|letter: char| !letter.is_alphabetic()).find(|other| other.to_lowercase() == word)?;
    let start = found.as_ptr().addr() - text.as_ptr().addr();
    Some(start..start + found.len())
}
