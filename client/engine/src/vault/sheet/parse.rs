//! Parses a hand-copied *recovery sheet*: the paper with a vault's recovery phrase, the cluster's id and a few nodes as
//! `KEY@ADDRESS`. The copy may lack headings and contain personal notes. For example, with the keys shortened:
//!
//! ```text
//! 1 abandon  2 ability  3 able ...
//! cluster: 0007 0e15 1c23 ...
//! 9f3a 77b2 c410 ... @ 192.0.2.7:4811
//! ```
//!
//! A *key* is any 64 hex digits, perhaps written in *groups*: a node's public key if an address follows, and otherwise
//! the cluster's id. The recovery phrase is in the remaining text. Error messages never quote a line, because it may
//! contain the phrase.

use std::ops::Range;

use potluck_proto::human::{Address, NODE_PORT, ParseValueError};
use potluck_proto::id::{ClusterId, NodeId};
use potluck_proto::text::{normalize_secret, phrase};
use zeroize::Zeroizing;

use super::{KEY_DIGITS, NodeError, RecoverySheet, SheetError, SheetNode, node_name};
use crate::vault::keys::VaultSecret;

/// A line with this many digits was meant to be a key.
const MIN_KEY_LIKE_DIGITS: usize = 20;

/// A group of at most this many characters may be the number of a word, and is not taken for part of a key.
const MAX_WORD_NUMBER_LEN: usize = 2;

/// Punctuation that may surround an address.
const ADDRESS_DELIMITERS: &str = ",;\"'“”‘’`()<>|";

/// The heading "cluster" counts if it is among this many words before a key.
const MAX_HEADING_DISTANCE_WORDS: usize = 3;

/// Parses a sheet: first cuts out the keys and addresses, and then reads the recovery phrase from the rest.
pub(super) fn read(text: &str) -> Result<RecoverySheet, SheetError> {
    let text = Zeroizing::new(normalize_secret(text).lines().map(uncommented).collect::<Vec<_>>().join("\n"));
    let (found, remaining_text) = cut_out_keys(&text)?;
    check_for_mistyped_keys(&remaining_text, found.cluster.is_some())?;
    let secret = VaultSecret::from_words(&remaining_text)?;
    Ok(RecoverySheet { secret, cluster: found.cluster.ok_or(SheetError::NoCluster)?, nodes: found.nodes })
}

/// Returns the keys and addresses in a text, and the text without them. For example, `able cluster: KEY acid` leaves
/// `able : : acid`. The colons keep the surrounding words apart.
fn cut_out_keys(text: &str) -> Result<(SheetKeys, Zeroizing<String>), SheetError> {
    let groups = alphanumeric_groups(text);
    let mut found = SheetKeys::default();
    // `remaining_text` has what is left of the first `parsed_len` bytes.
    let mut remaining_text = Zeroizing::new(String::with_capacity(text.len()));
    let mut parsed_len = 0;
    for (group_index, group) in groups.iter().enumerate() {
        if group.start < parsed_len {
            continue;
        }
        let Some((key, key_end)) = key_at(text, &groups, group_index) else { continue };
        let text_before = &text[parsed_len..group.start];
        let text_after = found
            .add(key, text_before, &text[key_end..])
            .map_err(|error| SheetError::Node(text[..key_end].lines().count(), error.into()))?;
        parsed_len = text.len() - text_after.len();

        // Drop the heading, because "cluster" is also a valid word of a recovery phrase. Each part is followed by a
        // colon, in place of the heading or the key.
        for part in text_before.split("cluster:") {
            remaining_text.extend([part, ":"]);
        }
        // Keep the line breaks, for line numbers in errors.
        remaining_text.extend(text[group.start..parsed_len].matches('\n'));
    }
    remaining_text.push_str(&text[parsed_len..]);
    Ok((found, remaining_text))
}

/// The keys that have been found so far.
#[derive(Default)]
struct SheetKeys {
    cluster: Option<ClusterId>,
    /// Whether the word "cluster" came just before that id.
    cluster_has_heading: bool,
    nodes: Vec<SheetNode>,
}

impl SheetKeys {
    /// Records a key as a node's or as the cluster's id, judging by the text around it. Returns the part of
    /// `text_after` that follows the node's addresses. Fails if an `@` is not followed by an address.
    fn add<'a>(&mut self, key: NodeId, text_before: &str, text_after: &'a str) -> Result<&'a str, ParseValueError> {
        if let Some(addresses) = text_after.trim_start().strip_prefix('@') {
            let (node, rest) = parse_node(key, addresses)?;
            self.nodes.push(node);
            return Ok(rest);
        }
        // The `@` may have been left out. But the first such key is the cluster's id, even if an address follows it.
        if self.cluster.is_some()
            && let Ok((node, rest)) = parse_node(key, text_after)
        {
            self.nodes.push(node);
            return Ok(rest);
        }
        // Of several candidates for the cluster's id, the first one counts, unless only a later one has the heading.
        let has_heading =
            text_before.split_whitespace().rev().take(MAX_HEADING_DISTANCE_WORDS).any(|word| word.contains("cluster"));
        if self.cluster.is_none() || (has_heading && !self.cluster_has_heading) {
            self.cluster = Some(ClusterId(key.0));
            self.cluster_has_heading = has_heading;
        }
        Ok(text_after)
    }
}

/// Returns a line without its comment. A line such as `#12ab34cd` is a key that was struck out, and is dropped
/// entirely. A leading `#12` is no comment, but the number of a word.
fn uncommented(line: &str) -> &str {
    let first_group = line.trim_start().strip_prefix('#').and_then(|rest| alphanumeric_groups(rest).into_iter().next());
    if first_group.is_some_and(|group| group.len() > MAX_WORD_NUMBER_LEN) { "" } else { phrase::uncommented(line) }
}

/// Fails if the text without the valid keys still has a line that looks like a key. Before an `@`, that is a node's
/// mistyped key. Otherwise it is the cluster's mistyped id, unless a valid one was found.
fn check_for_mistyped_keys(rest: &str, has_cluster: bool) -> Result<(), SheetError> {
    for (number, line) in (1..).zip(rest.lines()) {
        let (key, address) = line.split_once('@').map_or((line, None), |(key, address)| (key, Some(address)));
        let is_key_part =
            |group: &&str| group.len() > MAX_WORD_NUMBER_LEN && group.contains(|letter: char| letter.is_ascii_digit());
        let key_parts = alphanumeric_groups(key).into_iter().map(|group| &key[group]).filter(is_key_part);
        let is_key = key_parts.map(str::len).sum::<usize>() >= MIN_KEY_LIKE_DIGITS;
        match address {
            Some(_) if is_key => return Err(SheetError::Node(number, NodeError::Key)),
            None if is_key && !has_cluster => return Err(SheetError::Cluster(number)),
            _ => {}
        }
    }
    Ok(())
}

/// Returns the ranges of all alphanumeric runs.
fn alphanumeric_groups(text: &str) -> Vec<Range<usize>> {
    let mut groups: Vec<Range<usize>> = Vec::new();
    for (index, letter) in text.match_indices(char::is_alphanumeric) {
        match groups.last_mut() {
            Some(last) if last.end == index => last.end += letter.len(),
            _ => groups.push(index..index + letter.len()),
        }
    }
    groups
}

/// Returns the letters and digits of a text. No key has an `o`, `i` or `l`, so these become the digits that they
/// resemble.
pub(super) fn normalize_hex(text: &str) -> Zeroizing<String> {
    let digit = |letter| match letter {
        'o' | 'O' => '0',
        'i' | 'I' | 'l' => '1',
        other => other,
    };
    Zeroizing::new(text.chars().filter(|letter| letter.is_alphanumeric()).map(digit).collect())
}

/// Parses a key that begins with the group `first`, and returns it with the offset of its end.
fn key_at(text: &str, groups: &[Range<usize>], first: usize) -> Option<(NodeId, usize)> {
    let last = last_group_of_key(text, groups, first)?;
    let written = &text[groups[first].start..groups[last].end];
    // These characters belong to an address or to a numbered list, and never separate the groups of a key.
    let spans_other_text = written.contains(['.', ')', '@']);
    // The word "face" consists of hex digits. In "face 0007 0e15 …", a key that began with "face" would miss the real
    // key's last group. So a key may neither begin nor end within a run of hex groups of equal length.
    if spans_other_text || continues_hex_run(text, groups, first) || continues_hex_run(text, groups, last + 1) {
        return None;
    }
    Some((normalize_hex(written).parse().ok()?, groups[last].end))
}

/// Returns the index of the group at which the hex groups from `first` on have enough digits for a key.
fn last_group_of_key(text: &str, groups: &[Range<usize>], first: usize) -> Option<usize> {
    let mut digit_count = 0;
    for (index, group) in groups.iter().enumerate().skip(first) {
        if !is_hex_group(text, group) {
            return None;
        }
        digit_count += group.len();
        if digit_count >= KEY_DIGITS {
            return Some(index);
        }
    }
    None
}

/// Returns whether the group at `index` and the one before it are hex groups of equal length, with only a space or a
/// hyphen between them.
fn continues_hex_run(text: &str, groups: &[Range<usize>], index: usize) -> bool {
    let (Some(previous), Some(group)) = (groups[..index].last(), groups.get(index)) else { return false };
    let have_same_length = previous.len() == group.len() && previous.len() < KEY_DIGITS;
    have_same_length
        && is_hex_group(text, previous)
        && is_hex_group(text, group)
        && matches!(&text[previous.end..group.start], " " | "-")
}

fn is_hex_group(text: &str, group: &Range<usize>) -> bool {
    normalize_hex(&text[group.clone()]).bytes().all(|digit| digit.is_ascii_hexdigit())
}

/// Parses a node's addresses from the start of a text, and returns the rest too. Only the first may be a DNS name.
fn parse_node(key: NodeId, text: &str) -> Result<(SheetNode, &str), ParseValueError> {
    let (first, mut rest) = parse_address(text)?;
    let mut node = SheetNode::at(key, Vec::new());
    match first {
        Address::Numeric(address) => node.addresses.push(address),
        Address::Named(..) => node.name = Some(first),
    }
    while let Ok((Address::Numeric(next), after)) = parse_address(rest) {
        node.addresses.push(next);
        rest = after;
    }
    Ok((node, rest))
}

/// Parses one address from the start of a text, and returns the rest too.
fn parse_address(text: &str) -> Result<(Address, &str), ParseValueError> {
    let text = text.trim_start_matches(is_address_delimiter);
    let (written, rest) = split_first_word(text);
    let written = written.trim_end_matches(['.', ':']);
    let is_dns_name = node_name(written).is_some();
    let parse_with_default_port = |port| {
        if is_dns_name {
            Address::parse(written, port)
        } else {
            Address::parse_numeric(written, port).map(Address::Numeric)
        }
    };
    let address = parse_with_default_port(NODE_PORT)?;

    if let Some((port, after_port)) = separate_port(rest) {
        let address_with_port = parse_with_default_port(port)?;
        // `port` is only the default. In "192.0.2.7:4811 12", the address keeps a port of its own, and the 12 belongs
        // to the following text.
        if address_with_port.port() == port {
            return Ok((address_with_port, after_port));
        }
    }
    Ok((address, rest))
}

/// Parses a port that is written apart from its address, as in "192.0.2.7: 4811" or "192.0.2.7, port 4811". `text` is
/// what follows the address. Returns the rest too.
fn separate_port(text: &str) -> Option<(u16, &str)> {
    let port_text =
        text.trim_start_matches([' ', '\t', ',', ';', ':']).trim_start_matches("port").trim_start_matches([' ', ':']);
    let (port, rest) = split_first_word(port_text);
    Some((port.trim_end_matches('.').parse().ok()?, rest))
}

fn split_first_word(text: &str) -> (&str, &str) {
    text.split_at(text.find(is_address_delimiter).unwrap_or(text.len()))
}

fn is_address_delimiter(letter: char) -> bool {
    letter.is_whitespace() || ADDRESS_DELIMITERS.contains(letter)
}
