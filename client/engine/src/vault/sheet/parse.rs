//! Parses a hand-copied *recovery sheet*: the paper with a vault's recovery phrase, the cluster's id and a few nodes as
//! `KEY@ADDRESS`. The copy may lack headings and contain personal notes.
//!
//! A *key* is any 64 hex digits, perhaps written in *groups*: a node's public key if an address follows, and otherwise
//! the cluster's id. The recovery phrase is in the remaining text. Error messages never quote a line, because it may
//! contain the phrase.

use std::ops::Range;

use potluck_proto::human::{Address, NODE_PORT, ParseValueError};
use potluck_proto::id::{ClusterId, NodeId};
use potluck_proto::text::{phrase, plain};
use zeroize::Zeroizing;

use super::{KEY_DIGITS, NodeError, RecoverySheet, SheetError, SheetNode, node_name};
use crate::vault::keys::VaultSecret;

/// A line with this many digits was meant to be a key.
const MIN_KEY_LIKE_DIGITS: usize = 20;

/// Punctuation that may surround an address.
const ADDRESS_DELIMITERS: &str = ",;\"'“”‘’`()<>|";

/// Parses a sheet: first cuts out the keys and addresses, and then reads the recovery phrase from the rest.
pub(super) fn read(text: &str) -> Result<RecoverySheet, SheetError> {
    let text = Zeroizing::new(plain(text).lines().map(uncommented).collect::<Vec<_>>().join("\n"));
    let groups = groups(&text);
    let mut cluster = None;
    let mut nodes = Vec::new();
    let mut cluster_has_heading = false;
    // The text without keys and addresses, and the offset processed so far.
    let mut rest = Zeroizing::new(String::with_capacity(text.len()));
    let mut done = 0;
    for (first, group) in groups.iter().enumerate() {
        if group.start < done {
            continue;
        }
        let Some((key, end)) = key_at(&text, &groups, first) else { continue };
        let before = &text[done..group.start];
        let mut after = &text[end..];
        let after_at_sign = after.trim_start().strip_prefix('@');
        match node(key, after_at_sign.unwrap_or(after)) {
            Ok((node, left)) if after_at_sign.is_some() || cluster.is_some() => {
                nodes.push(node);
                after = left;
            }
            Err(error) if after_at_sign.is_some() => {
                return Err(SheetError::Node(text[..end].lines().count(), error.into()));
            }
            _ => {
                // A key without an address is the cluster's id. The first one counts, unless a later one has the
                // heading.
                let has_heading = before.split_whitespace().rev().take(3).any(|word| word.contains("cluster"));
                if cluster.is_none() || (has_heading && !cluster_has_heading) {
                    cluster = Some(ClusterId(key.0));
                    cluster_has_heading = has_heading;
                }
            }
        }
        done = text.len() - after.len();

        // Drop the heading, because "cluster" is also a valid word of a recovery phrase. Keep the line breaks, for line
        // numbers in errors.
        for part in before.split("cluster:") {
            rest.extend([part, ":"]);
        }
        rest.extend(text[group.start..done].matches('\n'));
    }
    rest.push_str(&text[done..]);

    check_for_mistyped_keys(&rest, cluster.is_some())?;
    let secret = VaultSecret::from_words(&rest)?;
    Ok(RecoverySheet { secret, cluster: cluster.ok_or(SheetError::NoCluster)?, nodes })
}

/// Strips a line's comment. `#12` numbers a word, but `#12ab34cd` is a key that was struck out.
fn uncommented(line: &str) -> &str {
    let first = line.trim_start().strip_prefix('#').and_then(|rest| groups(rest).into_iter().next());
    if first.is_some_and(|group| group.len() > 2) { "" } else { phrase::uncommented(line) }
}

/// Looks for mistyped keys in the remaining text.
fn check_for_mistyped_keys(rest: &str, has_cluster: bool) -> Result<(), SheetError> {
    for (number, line) in (1..).zip(rest.lines()) {
        let (key, address) = line.split_once('@').map_or((line, None), |(key, address)| (key, Some(address)));
        let is_group = |group: &&str| group.len() > 2 && group.contains(|letter: char| letter.is_ascii_digit());
        let is_key = groups(key).into_iter().map(|group| &key[group]).filter(is_group).map(str::len).sum::<usize>()
            >= MIN_KEY_LIKE_DIGITS;
        match address {
            Some(_) if is_key => return Err(SheetError::Node(number, NodeError::Key)),
            None if is_key && !has_cluster => return Err(SheetError::Cluster(number)),
            _ => {}
        }
    }
    Ok(())
}

/// Returns the ranges of all alphanumeric runs.
fn groups(text: &str) -> Vec<Range<usize>> {
    let mut groups: Vec<Range<usize>> = Vec::new();
    for (at, letter) in text.match_indices(char::is_alphanumeric) {
        match groups.last_mut() {
            Some(last) if last.end == at => last.end += letter.len(),
            _ => groups.push(at..at + letter.len()),
        }
    }
    groups
}

/// Returns the letters and digits of a text. No key has an `o`, `i` or `l`, so these become the digits that they
/// resemble.
pub(super) fn digits(text: &str) -> Zeroizing<String> {
    let digit = |letter| match letter {
        'o' | 'O' => '0',
        'i' | 'I' | 'l' => '1',
        other => other,
    };
    Zeroizing::new(text.chars().filter(|letter| letter.is_alphanumeric()).map(digit).collect())
}

/// Parses a key that begins with the group `first`, and returns it with the offset of its end.
fn key_at(text: &str, groups: &[Range<usize>], first: usize) -> Option<(NodeId, usize)> {
    let is_hex = |at: &usize| digits(&text[groups[*at].clone()]).bytes().all(|digit| digit.is_ascii_hexdigit());
    let mut length = 0;
    let last = (first..groups.len()).take_while(is_hex).find(|at| {
        length += groups[*at].len();
        length >= KEY_DIGITS
    })?;
    // A key does not begin or end within a row of equally long groups. Otherwise a preceding word of hex letters, such
    // as "face", would be taken for its start.
    let cuts_row = |at: usize| {
        groups[..at].last().zip(groups.get(at)).is_some_and(|(one, next)| {
            let is_alike = one.len() == next.len() && one.len() < KEY_DIGITS && is_hex(&(at - 1)) && is_hex(&at);
            is_alike && matches!(&text[one.end..next.start], " " | "-")
        })
    };
    let written = &text[groups[first].start..groups[last].end];
    if written.contains(['.', ')', '@']) || cuts_row(first) || cuts_row(last + 1) {
        return None;
    }
    Some((digits(written).parse().ok()?, groups[last].end))
}

/// Parses a node's addresses from the start of a text, and returns the rest too. Only the first may be a name.
fn node(key: NodeId, text: &str) -> Result<(SheetNode, &str), ParseValueError> {
    let (first, mut rest) = address(text)?;
    let mut node = SheetNode::at(key, Vec::new());
    match first {
        Address::Numeric(address) => node.addresses.push(address),
        Address::Named(..) => node.name = Some(first),
    }
    while let Ok((Address::Numeric(next), after)) = address(rest) {
        node.addresses.push(next);
        rest = after;
    }
    Ok((node, rest))
}

/// Parses one address from the start of a text, and returns the rest too.
fn address(text: &str) -> Result<(Address, &str), ParseValueError> {
    let is_delimiter = |letter: char| letter.is_whitespace() || ADDRESS_DELIMITERS.contains(letter);
    let text = text.trim_start_matches(is_delimiter);
    let (written, rest) = text.split_at(text.find(is_delimiter).unwrap_or(text.len()));
    let written = written.trim_end_matches(['.', ':']);
    let parse_with_port = |port| match node_name(written) {
        Some(_) => Address::read(written, port),
        None => Address::numeric(written, port).map(Address::Numeric),
    };
    let with_default_port = parse_with_port(NODE_PORT)?;
    // The port may be separate: "192.0.2.7: 4811", "192.0.2.7, port 4811".
    let port_text =
        rest.trim_start_matches([' ', '\t', ',', ';', ':']).trim_start_matches("port").trim_start_matches([' ', ':']);
    let (port, after) = port_text.split_at(port_text.find(is_delimiter).unwrap_or(port_text.len()));
    match port.trim_end_matches('.').parse() {
        Ok(port) if parse_with_port(port)?.port() == port => Ok((parse_with_port(port)?, after)),
        _ => Ok((with_default_port, rest)),
    }
}
