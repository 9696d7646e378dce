//! Handles the files that a backup *withholds* (does not store) because they contain one of the vault's secrets, such
//! as its recovery phrase.
//!
//! A printed recovery sheet or a key file is left out with a warning. A file that also contains other text becomes a
//! gap, and the snapshot keeps its *stand-in*: the last stored version without the secret.

use std::io::Read;

use bip39::Language;
use potluck_proto::text::Text;
use zeroize::Zeroizing;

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
    pub(super) found: WalkEntry,
    pub(super) secret: SecretKind,
}

/// The beginning of every sheet that Potluck prints.
const SHEET_HEADING: &str = "# Potluck ";

/// Returns whether a token is the number of a recovery word, a node with its addresses, or a device token.
fn is_key_detail(token: &str) -> bool {
    let is_number =
        token.is_empty() || token.parse().is_ok_and(|number: usize| token.len() <= 2 && number <= WORD_COUNT);
    let key = token.split('@').next().unwrap_or_default();
    is_number || (key.len() >= KEY_TEXT_LEN && key.bytes().all(|byte| byte.is_ascii_alphanumeric()))
}

fn is_id_group(token: &str) -> bool {
    token.len() == ID_GROUP_LEN && token.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Returns whether a file with a secret contains anything else that its owner would miss. Labels do not count, and
/// neither do the comments and the cluster's id on a printed sheet.
fn has_other_text(bytes: &[u8]) -> bool {
    // Potluck writes these formats itself, and users do not add notes to them.
    if bytes.len() == KEY_LEN || bytes.starts_with(&keyfile::MAGIC) || bytes.starts_with(b"%PDF-") {
        return false;
    }
    let Ok(text) = Text::read(bytes, bytes.len() as u64) else { return true };
    let mut listed_words = 0;
    let is_printed = text.as_str().is_ok_and(|text| text.trim_start().starts_with(SHEET_HEADING));
    for line in text.all_lines() {
        let Ok(line) = line.as_str() else { return true };
        if is_printed && line.starts_with('#') {
            continue;
        }
        // Skip a label, which ends in a colon.
        let value = if line.ends_with(':') { "" } else { line.split_once(": ").map_or(line, |(_, value)| value) };
        for token in value.split_whitespace() {
            let token = Zeroizing::new(token.trim_matches(|letter: char| !letter.is_alphanumeric()).to_lowercase());
            if Language::English.find_word(&token).is_some() {
                listed_words += 1;
            } else if !(is_key_detail(&token) || is_printed && is_id_group(&token)) {
                return true;
            }
        }
    }
    // Ordinary text can consist of words from the recovery word list too, so more words than one phrase count.
    listed_words > WORD_COUNT
}

impl WithheldFile {
    /// Reads the file again and checks it for other text. If that fails, the answer is yes.
    fn has_other_text(&self) -> bool {
        if self.secret == SecretKind::GatewayKey {
            return false;
        }
        let mut bytes = Zeroizing::new(Vec::with_capacity(*SEARCHED_FILE_SIZES.end() as usize));
        let read =
            open(self.found.read_path()).and_then(|file| file.take(*SEARCHED_FILE_SIZES.end()).read_to_end(&mut bytes));
        read.is_err() || has_other_text(&bytes)
    }
}

impl BackupPass<'_> {
    /// Returns whether a stored version contains a secret, as it can after a backup that named the file explicitly. A
    /// version that cannot be read now may be the only copy of the other text, so it counts as clean for this backup.
    async fn holds_stored_secret(&self, reader: &Reader, entry: &Entry) -> bool {
        if !SEARCHED_FILE_SIZES.contains(&entry.size) {
            return false;
        }
        let stored = reader.open(entry.clone()).read_at(0, entry.size as usize).await;
        stored.is_ok_and(|bytes| SecretFinder::of(self.backup.session).find(&bytes).is_some())
    }

    /// Reports a withheld file, and returns its stand-in if it gets one. `parent` reads the last snapshot of the same
    /// paths.
    pub(super) async fn report_withheld(
        &mut self,
        file: &WithheldFile,
        parent: &Reader,
    ) -> Result<Option<Entry>, SessionError> {
        let WithheldFile { found, secret } = file;
        let old = parent.get(&found.key).await?;
        let is_in_parent = old.is_some();
        let mut stand_in = old.filter(|old| old.kind == EntryKind::File);
        let was_stored = match &stand_in {
            Some(old) => self.holds_stored_secret(parent, old).await,
            None => false,
        };
        if was_stored {
            stand_in = None;
        }
        self.reporter.report(Event::Secret { path: &found.path, secret: *secret, was_stored });

        if file.has_other_text() {
            if let Some((reader, newer)) = self.related.newest(&found.key, is_in_parent).await
                && newer.kind == EntryKind::File
                && !self.holds_stored_secret(reader, &newer).await
            {
                stand_in = Some(newer);
            }
            let is_open = self.recorder.record_gap(GapKind::Secret, &found.path, found.size(), stand_in.is_some());
            self.recorder.stats.left_out += u64::from(is_open);
        } else {
            stand_in = None;
        }
        self.recorder.stats.gone += u64::from(is_in_parent && stand_in.is_none());
        Ok(stand_in)
    }

    /// Gives each withheld file its stand-in in the new snapshot, or removes it from that snapshot.
    pub(super) async fn resolve_withheld(
        &mut self,
        writer: &mut Writer,
        work: &mut SnapshotInProgress,
        parent: &Reader,
    ) -> Result<(), SessionError> {
        for file in std::mem::take(&mut self.withheld) {
            let stand_in = Box::pin(self.report_withheld(&file, parent)).await?;
            writer.set_in_draft(&mut work.draft, file.found.key.into(), stand_in).await?;
        }
        Ok(())
    }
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
