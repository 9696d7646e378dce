//! Handles the files that a backup *withholds* (does not store) because they contain one of the vault's secrets, such
//! as its recovery phrase.
//!
//! A printed recovery sheet or a key file is left out with a warning. A file that also contains other text becomes a
//! gap, which is reported until the user accepts it, because that text is not backed up. The snapshot then keeps the
//! file's *stand-in*: the last stored version without the secret. The *parent* is the last snapshot of the same paths.

use std::io::Read;

use bip39::Language;
use potluck_proto::text::Text;
use zeroize::Zeroizing;

use super::gaps::StandIn;
use super::{BackupPass, SnapshotInProgress};
use crate::archive::local::open;
use crate::archive::report::Event;
use crate::archive::secrets::{SEARCHED_FILE_SIZES, SecretFinder, SecretKind};
use crate::archive::walk::WalkEntry;
use crate::session::{Reader, SessionError, Writer};
use crate::vault::entry::{Entry, EntryKind};
use crate::vault::gaps::GapKind;
use crate::vault::keyfile;
use crate::vault::keys::{KEY_LEN, WORD_COUNT};

/// The minimum length of a key that is written as text, such as a node's key or a device token.
const KEY_TEXT_LEN: usize = 2 * KEY_LEN;

/// A recovery sheet prints the cluster's id in groups of this many hexadecimal digits.
const ID_GROUP_LEN: usize = 8;

/// A file that contains a secret, and whose stand-in has not been looked up yet.
pub(super) struct WithheldFile {
    pub(super) file: WalkEntry,
    pub(super) secret: SecretKind,
}

/// The beginning of every sheet that Potluck prints.
const SHEET_HEADING: &str = "# Potluck ";

/// Returns whether a word is something that a sheet has besides the recovery words: the number of such a word, a node's
/// `key@address`, or a device token. A word of only punctuation arrives here empty, and counts too.
fn is_sheet_field(word: &str) -> bool {
    let is_word_number = word.parse().is_ok_and(|number: usize| word.len() <= 2 && number <= WORD_COUNT);
    let key = word.split('@').next().unwrap_or_default();
    let is_key = key.len() >= KEY_TEXT_LEN && key.bytes().all(|byte| byte.is_ascii_alphanumeric());
    word.is_empty() || is_word_number || is_key
}

/// What a word in a file with a secret can be.
enum WordKind {
    /// It is on the list from which recovery phrases are made.
    RecoveryWord,
    /// See `is_sheet_field`.
    SheetField,
    /// It looks like a part of the cluster's id.
    IdGroup,
    Other,
}

/// Classifies a word, regardless of its case and of the punctuation around it.
fn classify_word(word: &str) -> WordKind {
    let word = Zeroizing::new(word.trim_matches(|letter: char| !letter.is_alphanumeric()).to_lowercase());
    if Language::English.find_word(&word).is_some() {
        WordKind::RecoveryWord
    } else if is_sheet_field(&word) {
        WordKind::SheetField
    } else if word.len() == ID_GROUP_LEN && word.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        WordKind::IdGroup
    } else {
        WordKind::Other
    }
}

/// Returns whether a file with a secret contains anything else that its owner would miss. Labels do not count, and
/// neither do the comments and the cluster's id on a printed sheet.
///
/// For example, `My words: abandon ability …` has nothing else, but a further line `wifi: summer` does.
fn has_other_text(bytes: &[u8]) -> bool {
    // Potluck itself writes raw keys, key files and the PDF of a recovery sheet, and users do not add notes to them.
    let is_raw_key = bytes.len() == KEY_LEN;
    if is_raw_key || bytes.starts_with(&keyfile::MAGIC) || bytes.starts_with(b"%PDF-") {
        return false;
    }
    let Ok(text) = Text::read(bytes, bytes.len() as u64) else { return true };
    let is_printed_sheet = text.as_str().is_ok_and(|text| text.trim_start().starts_with(SHEET_HEADING));
    let mut recovery_word_count = 0;
    for line in text.all_lines() {
        let Ok(line) = line.as_str() else { return true };
        if is_printed_sheet && line.starts_with('#') {
            continue;
        }
        for word in without_label(line).split_whitespace() {
            match classify_word(word) {
                WordKind::RecoveryWord => recovery_word_count += 1,
                WordKind::SheetField => {}
                WordKind::IdGroup if is_printed_sheet => {}
                WordKind::IdGroup | WordKind::Other => return true,
            }
        }
    }
    // A phrase has 24 words. Any further word is other text, even if it is on the list of recovery words.
    recovery_word_count > WORD_COUNT
}

/// Returns a line without its leading label, which ends in a colon.
fn without_label(line: &str) -> &str {
    if line.ends_with(':') {
        return "";
    }
    line.split_once(": ").map_or(line, |(_label, value)| value)
}

impl WithheldFile {
    /// Reads the file again and checks it for other text. If that fails, the answer is yes.
    fn has_other_text(&self) -> bool {
        // A file with the gateway's key is always left out with only a warning.
        if self.secret == SecretKind::GatewayKey {
            return false;
        }
        let mut bytes = Zeroizing::new(Vec::with_capacity(*SEARCHED_FILE_SIZES.end() as usize));
        let read_result =
            open(self.file.read_path()).and_then(|file| file.take(*SEARCHED_FILE_SIZES.end()).read_to_end(&mut bytes));
        read_result.is_err() || has_other_text(&bytes)
    }
}

impl BackupPass<'_> {
    /// Returns whether a stored version contains a secret, as it can after a backup that named the file explicitly.
    ///
    /// A version that cannot be read now counts as having no secret, and so is kept as the stand-in. It may be the only
    /// copy of the file's other text.
    async fn stored_version_has_secret(&self, reader: &Reader, entry: &Entry) -> bool {
        if !SEARCHED_FILE_SIZES.contains(&entry.size) {
            return false;
        }
        let stored = reader.open(entry.clone()).read_at(0, entry.size as usize).await;
        stored.is_ok_and(|bytes| SecretFinder::of(self.backup.session).find(&bytes).is_some())
    }

    /// Reports and counts a withheld file, and records its gap if it has other text. Returns its stand-in, if any.
    pub(super) async fn report_withheld(
        &mut self,
        withheld: &WithheldFile,
        parent: &Reader,
    ) -> Result<Option<Entry>, SessionError> {
        let WithheldFile { file, secret } = withheld;
        let old_entry = parent.get(&file.key).await?;
        let is_in_parent = old_entry.is_some();
        let old_version = old_entry.filter(|entry| entry.kind == EntryKind::File);
        let old_version_has_secret = match &old_version {
            Some(entry) => self.stored_version_has_secret(parent, entry).await,
            None => false,
        };
        self.reporter.report(Event::Secret { path: &file.path, secret: *secret, was_stored: old_version_has_secret });

        let mut stand_in = None;
        if withheld.has_other_text() {
            let clean_old_version = if old_version_has_secret { None } else { old_version };
            stand_in = clean_version_elsewhere(self, file, is_in_parent).await.or(clean_old_version);
            record_secret_gap(self, file, StandIn::kept_if(stand_in.is_some()));
        }
        if is_in_parent && stand_in.is_none() {
            // The new snapshot lacks the path, so it counts as deleted.
            self.recorder.stats.gone += 1;
        }
        Ok(stand_in)
    }

    /// Gives each withheld file its stand-in in the new snapshot, or removes it from that snapshot.
    pub(super) async fn resolve_withheld(
        &mut self,
        writer: &mut Writer,
        snapshot: &mut SnapshotInProgress,
        parent: &Reader,
    ) -> Result<(), SessionError> {
        for withheld in std::mem::take(&mut self.withheld) {
            let stand_in = Box::pin(self.report_withheld(&withheld, parent)).await?;
            writer.set_in_draft(&mut snapshot.draft, withheld.file.key.into(), stand_in).await?;
        }
        Ok(())
    }
}

/// Records the gap for a withheld file, and counts the file as left out unless the user has accepted that gap.
fn record_secret_gap(pass: &mut BackupPass<'_>, file: &WalkEntry, stand_in: StandIn) {
    if pass.recorder.record_gap(GapKind::Secret, &file.path, file.size(), stand_in).is_unaccepted() {
        pass.recorder.stats.left_out += 1;
    }
}

/// Returns a file's version in a snapshot of other paths, if that version has no secret. Such a snapshot is used only
/// if it is newer than the parent, or if the parent lacks the file.
async fn clean_version_elsewhere(pass: &BackupPass<'_>, file: &WalkEntry, is_in_parent: bool) -> Option<Entry> {
    let (reader, entry) = pass.related.preferred_version(&file.key, is_in_parent).await?;
    let is_clean_file = entry.kind == EntryKind::File && !pass.stored_version_has_secret(reader, &entry).await;
    is_clean_file.then_some(entry)
}

#[cfg(test)]
mod tests {
    use potluck_proto::id::{ClusterId, NodeId};

    use super::*;
    use crate::vault::keys::VaultSecret;
    use crate::vault::sheet::{RecoverySheet, SheetNode};

    #[test]
    fn only_text_beside_the_secret_counts() {
        let secret = VaultSecret::from_bytes([7; KEY_LEN]);
        let words = secret.words().join(" ");
        let nodes = vec![SheetNode::at(NodeId([1; 32]), vec![([192, 0, 2, 9], 7700).into()])];
        let sheet = RecoverySheet { secret, cluster: ClusterId([2; 32]), nodes }.to_string();
        for only_secret in [sheet.clone(), words.clone(), format!("My words:\n{words}"), format!("potluck: {words}")] {
            assert!(!has_other_text(only_secret.as_bytes()), "{only_secret}");
            for notes in ["bank: invented-1234", "wifi: summer", "4711"] {
                assert!(has_other_text(format!("{notes}\n{only_secret}").as_bytes()), "{notes}");
                assert!(has_other_text(format!("{only_secret}\n{notes}").as_bytes()), "{notes}");
            }
        }
        for notes in ["# PIN 4711", "bank: 48151623", "alarm: 42"] {
            assert!(has_other_text(format!("{notes}\n{words}").as_bytes()), "{notes}");
        }
    }
}
