//! Parses a hand-copied recovery sheet, which may lack headings and contain personal notes.
//!
//! A key is any run of 64 digits: a node's if an address follows, otherwise the cluster's. The 24 words are in the
//! remaining text. Error messages never quote a line, because it may contain the words.

use std::ops::Range;

use potluck_proto::human::{Address, HumanError, NODE_PORT};
use potluck_proto::id::{ClusterId, NodeId};
use potluck_proto::text::{phrase, plain};
use zeroize::Zeroizing;

use super::{KEY_DIGITS, NodeError, RecoverySheet, SheetError, SheetNode, node_name};
use crate::vault::keys::VaultSecret;

/// A line with this many digits was meant to be a key.
const TELLING_DIGITS: usize = 20;

/// Punctuation that may surround an address.
const AROUND_ADDRESS: &str = ",;\"'“”‘’`()<>|";

pub(super) fn read(text: &str) -> Result<RecoverySheet, SheetError> {
    let text = Zeroizing::new(plain(text).lines().map(uncommented).collect::<Vec<_>>().join("\n"));
    let groups = groups(&text);
    let mut cluster = None;
    let mut nodes = Vec::new();
    let mut is_headed = false;
    // The text without keys and addresses, and the offset processed so far.
    let mut rest = Zeroizing::new(String::with_capacity(text.len()));
    let mut done = 0;
    for (first, group) in groups.iter().enumerate() {
        let Some((key, end)) = key_at(&text, &groups, first).filter(|_| group.start >= done) else { continue };
        let before = &text[done..group.start];
        let mut behind = &text[end..];
        let marked = behind.trim_start().strip_prefix('@');
        match node(key, marked.unwrap_or(behind)) {
            Ok((node, left)) if marked.is_some() || cluster.is_some() => {
                nodes.push(node);
                behind = left;
            }
            Err(error) if marked.is_some() => return Err(SheetError::Node(text[..end].lines().count(), error.into())),
            _ => {
                let has_heading = before.split_whitespace().rev().take(3).any(|word| word.contains("cluster"));
                if cluster.is_none() || has_heading && !is_headed {
                    (cluster, is_headed) = (Some(ClusterId(key.0)), has_heading);
                }
            }
        }
        done = text.len() - behind.len();
        // "Cluster" is in the word list too.
        before.split("cluster:").for_each(|piece| rest.extend([piece, ":"]));
        rest.extend(text[group.start..done].matches('\n'));
    }
    rest.push_str(&text[done..]);
    find_slips(&rest, cluster.is_some())?;
    let secret = VaultSecret::from_words(&rest)?;
    Ok(RecoverySheet { secret, cluster: cluster.ok_or(SheetError::NoCluster)?, nodes })
}

/// A line without its comment. `#12` numbers a word, but `#12ab34cd` is a key that was struck out.
fn uncommented(line: &str) -> &str {
    let first = line.trim_start().strip_prefix('#').and_then(|rest| groups(rest).into_iter().next());
    if first.is_some_and(|group| group.len() > 2) { "" } else { phrase::uncommented(line) }
}

/// Looks for mistyped keys in the remaining text.
fn find_slips(rest: &str, has_cluster: bool) -> Result<(), SheetError> {
    for (number, line) in (1..).zip(rest.lines()) {
        let (key, address) = line.split_once('@').map_or((line, None), |(key, address)| (key, Some(address)));
        let is_group = |group: &&str| group.len() > 2 && group.contains(|letter: char| letter.is_ascii_digit());
        let is_key = groups(key).into_iter().map(|group| &key[group]).filter(is_group).map(str::len).sum::<usize>()
            >= TELLING_DIGITS;
        match address {
            Some(_) if is_key => return Err(SheetError::Node(number, NodeError::Key)),
            None if is_key && !has_cluster => return Err(SheetError::Cluster(number)),
            _ => {}
        }
    }
    Ok(())
}

/// The ranges of all alphanumeric runs.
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

/// The letters and digits of a text. No key has an `o`, `i` or `l`, so these stand for the digits that they resemble.
pub(super) fn digits(text: &str) -> Zeroizing<String> {
    let digit = |letter| match letter {
        'o' | 'O' => '0',
        'i' | 'I' | 'l' => '1',
        other => other,
    };
    Zeroizing::new(text.chars().filter(|letter| letter.is_alphanumeric()).map(digit).collect())
}

/// The key that begins with the group `first`, and where it ends.
fn key_at(text: &str, groups: &[Range<usize>], first: usize) -> Option<(NodeId, usize)> {
    let is_hex = |at: &usize| digits(&text[groups[*at].clone()]).bytes().all(|digit| digit.is_ascii_hexdigit());
    let mut length = 0;
    let last = (first..groups.len()).take_while(is_hex).find(|at| {
        length += groups[*at].len();
        length >= KEY_DIGITS
    })?;
    // A key does not begin or end amid a row of equal groups: a word such as "face" would shift it.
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
fn node(key: NodeId, text: &str) -> Result<(SheetNode, &str), HumanError> {
    let (first, mut rest) = address(text)?;
    let mut node = SheetNode::at(key, Vec::new());
    match first {
        Address::Numeric(address) => node.addresses.push(address),
        Address::Named(..) => node.name = Some(first),
    }
    while let Ok((Address::Numeric(next), behind)) = address(rest) {
        node.addresses.push(next);
        rest = behind;
    }
    Ok((node, rest))
}

fn address(text: &str) -> Result<(Address, &str), HumanError> {
    let is_around = |letter: char| letter.is_whitespace() || AROUND_ADDRESS.contains(letter);
    let text = text.trim_start_matches(is_around);
    let (written, rest) = text.split_at(text.find(is_around).unwrap_or(text.len()));
    let written = written.trim_end_matches(['.', ':']);
    let with = |port| match node_name(written) {
        Some(_) => Address::read(written, port),
        None => Address::numeric(written, port).map(Address::Numeric),
    };
    let usual = with(NODE_PORT)?;
    // The port may be separate: "192.0.2.7: 4811", "192.0.2.7, port 4811".
    let apart =
        rest.trim_start_matches([' ', '\t', ',', ';', ':']).trim_start_matches("port").trim_start_matches([' ', ':']);
    let (port, behind) = apart.split_at(apart.find(is_around).unwrap_or(apart.len()));
    match port.trim_end_matches('.').parse() {
        Ok(port) if with(port)?.port() == port => Ok((with(port)?, behind)),
        _ => Ok((usual, rest)),
    }
}
