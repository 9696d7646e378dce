//! A vault's input from the cluster and the user: entries, commits, rosters, gifts, key files, sheets and paths.

use std::sync::LazyLock;

use potluck_engine::computers::{ComputerNote, RetentionPreference};
use potluck_engine::session::gifts::{GiftCode, GiftList};
use potluck_engine::vault::commit::{Commit, RootPointer};
use potluck_engine::vault::entry::{Entry, EntryKind};
use potluck_engine::vault::gaps::Gaps;
use potluck_engine::vault::keys::{VaultKeys, VaultSecret};
use potluck_engine::vault::pointer::StripeRef;
use potluck_engine::vault::roster::{Roster, RosterKey};
use potluck_engine::vault::setup::ComputerSetup;
use potluck_engine::vault::sheet::RecoverySheet;
use potluck_engine::vault::{keyfile, path};
use potluck_proto::id::StripeId;

static KEYS: LazyLock<(VaultSecret, VaultKeys)> = LazyLock::new(|| {
    let secret = VaultSecret::from_bytes([5; 32]);
    (secret.clone(), secret.keys_until(2))
});

/// Takes any bytes.
pub fn run(data: &[u8]) {
    let container = StripeRef::Sealed(StripeId([7; 32]));
    if let Ok(entry) = Entry::decode(data, container) {
        let _ = entry.check();
    }
    if let Ok(gift) = GiftList::decode(data) {
        let parts = gift.keys().flat_map(|key| key.strip_suffix(b"/").unwrap_or(key).split(|byte| *byte == b'/'));
        parts.for_each(|part| assert!(!matches!(part, b"" | b"." | b"..")));
        assert!(GiftList::decode(&gift.encode()).is_ok_and(|again| again == gift));
    }
    let _ = Gaps::decode(data).map(|gaps| gaps.text(|_| true));
    let _ = ComputerNote::of(&Entry::inline(EntryKind::File, data.to_vec()));
    let _ = ComputerSetup::of(&Entry { other_attributes: vec![(25, data.to_vec().into())], ..Entry::dir() })
        .map(ComputerSetup::encode);
    let _ = Commit::decode(data, container);
    let state = [b"potstate", data].concat();
    let _ = potluck_engine::copy::CopyState::decode(&[&state[..], &potluck_proto::id::Digest::of(&state).0].concat());
    let (secret, keys) = &*KEYS;
    let _ = RootPointer::decrypt(keys, data);
    // The last epoch is the cheapest to derive.
    let _ = Roster::open(data, 4095, RosterKey::Owner(secret));
    let _ = Roster::open(data, 4095, RosterKey::Device(&secret.device("nas")));
    // Use no passphrase: key derivation is slow by design, and all fields are parsed before it.
    let _ = keyfile::needs_passphrase(data);
    let _ = keyfile::read(data, None);
    let _ = path::file(data);
    let _ = path::dir(data);
    if let Ok(text) = std::str::from_utf8(data) {
        let _ = text.parse::<RecoverySheet>();
        let _ = text.parse::<GiftCode>();
        let _ = VaultSecret::from_words(text);
        let mut setup = ComputerSetup::default();
        setup.profile_toml = Some(text.into());
        let _ = RetentionPreference::of(&setup);
        setup.agent_toml = Some(text.into());
        setup.choices_json = Some(text.into());
        let _ = RetentionPreference::of(&setup);
    }
}
