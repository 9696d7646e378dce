//! Finds tokens, such as invites, in the text that a person has pasted around them.

use zeroize::Zeroizing;

use super::normalize_secret;

/// The longest token, in bytes.
const MAX_TOKEN_LEN: usize = 4096;

/// The most occurrences of a token's prefix that are examined in one text.
const MAX_TOKEN_PREFIXES: usize = 16;

/// Finds the distinct tokens (such as invites) in a pasted text that start with `prefix` and that `is_valid` accepts.
/// Returns them in lower case.
///
/// A token may be broken up anywhere, even in its prefix: mail programs wrap and quote it, and people write it in
/// groups. So fragments are appended one by one until `is_valid` accepts the checksum.
pub fn tokens(text: &str, prefix: &str, is_valid: impl Fn(&str) -> bool) -> Vec<Zeroizing<String>> {
    let text = normalize_secret(text);
    let mut valid_tokens = Vec::new();
    for start in token_starts(&text, prefix).take(MAX_TOKEN_PREFIXES) {
        let mut token = Zeroizing::new(String::with_capacity(MAX_TOKEN_LEN));
        for fragment in
            text[start..].split(|letter: char| !letter.is_alphanumeric()).filter(|fragment| !fragment.is_empty())
        {
            if token.len() + fragment.len() > MAX_TOKEN_LEN {
                break;
            }
            token.push_str(fragment);
            if is_valid(&token) {
                if !valid_tokens.contains(&token) {
                    valid_tokens.push(token);
                }
                break;
            }
        }
    }
    valid_tokens
}

/// Whether a pasted text has the `prefix` of a token, which may be damaged.
#[must_use]
pub fn has_token_prefix(text: &str, prefix: &str) -> bool {
    token_starts(&normalize_secret(text), prefix).next().is_some()
}

/// Returns the offsets at which `prefix` begins in a normalized text, with or without separators between its letters.
fn token_starts<'a>(text: &'a str, prefix: &'a str) -> impl Iterator<Item = usize> + 'a {
    let letters_from = |offset: usize| text[offset..].chars().filter(|letter| letter.is_alphanumeric());
    let first_letter_offsets = text.match_indices(|letter| prefix.starts_with(letter)).map(|(offset, _)| offset);
    first_letter_offsets.filter(move |offset| letters_from(*offset).take(prefix.len()).eq(prefix.chars()))
}
