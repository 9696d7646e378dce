//! The file that stores a device's secrets, protected by a passphrase unless the user opts out.
//!
//! A checksum distinguishes a damaged file from a wrong passphrase. The file stores its key derivation cost, which is
//! bounded on reading so that it cannot exhaust memory. This module does no I/O: the caller must make the file readable
//! only by its owner. Layout: FORMAT.md, "Key file".

use std::fmt;

use argon2::{Algorithm, Argon2, Params, Version};
use potluck_proto::encoding::{DecodeError, Decoder, Encoder};
use potluck_proto::key::SecretKey;
use potluck_proto::text::{composed, decomposed, trimmed};
use zeroize::Zeroizing;

use super::cipher::{self, NONCE_LEN, TAG_LEN};
use super::keys::{KEY_LEN, KEYS_LEN, VaultKeys, VaultSecret};

/// First bytes of every key file.
pub(crate) const MAGIC: [u8; 8] = *b"potluckK";

/// Newest format version of a key file.
pub(crate) const KEYFILE_VERSION: u16 = 2;

/// Format version of a key file with the vault's secret. A file with only the content keys has `KEYFILE_VERSION`.
const VERSION_WITH_SECRET: u16 = 1;

/// Longest key file, in bytes.
pub(crate) const KEYFILE_LIMIT: usize = 4096;

const SALT_LEN: usize = 16;
const CHECKSUM_LEN: usize = 16;
const KDF_NONE: u8 = 0;
const KDF_ARGON2ID: u8 = 1;
const BARE_CONTEXT: &str = "potluck 2026 key file 1 without passphrase";

/// Argon2id's parameters, which set the cost of guessing a passphrase.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KdfCost {
    memory_kib: u32,
    passes: u32,
    lanes: u32,
}

impl KdfCost {
    /// 64 MiB, three passes, one lane: about a tenth of a second.
    pub const DEFAULT: KdfCost = KdfCost { memory_kib: 64 << 10, passes: 3, lanes: 1 };

    /// Most memory that a file may ask for: 1 GiB.
    pub(crate) const MEMORY_LIMIT_KIB: u32 = 1 << 20;

    /// Most passes that a file may ask for.
    pub(crate) const PASSES_LIMIT: u32 = 16;

    /// Most lanes that a file may ask for.
    pub(crate) const LANES_LIMIT: u32 = 16;

    /// Returns a cost, or `None` if it is outside the limits or below 8 KiB of memory per lane.
    #[must_use]
    pub fn new(memory_kib: u32, passes: u32, lanes: u32) -> Option<Self> {
        let lanes_fit = (1..=Self::LANES_LIMIT).contains(&lanes);
        let passes_fit = (1..=Self::PASSES_LIMIT).contains(&passes);
        let fits = lanes_fit && passes_fit && (8 * lanes..=Self::MEMORY_LIMIT_KIB).contains(&memory_kib);
        fits.then_some(Self { memory_kib, passes, lanes })
    }
}

/// How a key file is protected.
pub enum Protection<'a> {
    /// A passphrase.
    Passphrase(&'a str, KdfCost),
    /// No protection: anyone who can read the file has the secrets.
    Bare,
}

/// A device's secrets.
#[derive(Clone)]
pub struct DeviceSecrets {
    /// The device's key.
    pub device: SecretKey,
    /// Its access to the vault.
    pub vault: KeyAccess,
}

/// A device's access to its vault.
#[derive(Clone)]
pub enum KeyAccess {
    /// The vault's secret. The device is the owner's and has all rights.
    Owner(VaultSecret),
    /// Only the content keys. Nodes enforce the rights in the device's certificate.
    Keys(Box<VaultKeys>),
}

impl KeyAccess {
    /// Returns the keys that open the vault's contents.
    #[must_use]
    pub(crate) fn keys(&self) -> VaultKeys {
        match self {
            Self::Owner(secret) => secret.keys(),
            Self::Keys(keys) => (**keys).clone(),
        }
    }

    /// Returns the vault's secret, if this is an owner's device.
    #[must_use]
    pub fn secret(&self) -> Option<&VaultSecret> {
        match self {
            Self::Owner(secret) => Some(secret),
            Self::Keys(_) => None,
        }
    }
}

/// Why a key file cannot be opened.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum KeyfileError {
    /// Not a key file at all.
    #[error("this is not a Potluck key file")]
    NotAKeyfile,
    /// Its checksum or format is wrong.
    #[error("the key file is damaged ({0}): restore it from a copy, or recover the vault from its recovery sheet")]
    Damaged(#[from] DecodeError),
    /// Written by a newer version.
    #[error("the key file is protected in a way ({0}) that this program does not know: a newer Potluck is needed")]
    Kdf(u8),
    /// It asks for more memory or time than the limits allow.
    #[error("the key file asks for more memory or time than is allowed")]
    Cost,
    /// It needs a passphrase and none was given.
    #[error("the key file needs its passphrase")]
    PassphraseNeeded,
    /// The file is intact, but the passphrase is wrong.
    #[error("the passphrase is wrong")]
    WrongPassphrase,
    /// Key derivation failed, most likely for lack of memory.
    #[error("deriving the key from the passphrase failed: {0}")]
    Derivation(String),
}

/// The unencrypted start of a key file. `cost` is `None` without a passphrase.
struct KeyfileHeader {
    version: u16,
    cost: Option<KdfCost>,
    salt: [u8; SALT_LEN],
    nonce: [u8; NONCE_LEN],
}

impl KeyfileHeader {
    fn encode(&self) -> Encoder {
        let mut encoder = Encoder::new();
        encoder.raw(&MAGIC).u16(self.version);
        match self.cost {
            None => encoder.u8(KDF_NONE).u32(0).u32(0).u32(0),
            Some(cost) => encoder.u8(KDF_ARGON2ID).u32(cost.memory_kib).u32(cost.passes).u32(cost.lanes),
        };
        encoder.raw(&self.salt).raw(&self.nonce);
        encoder
    }

    fn decode(decoder: &mut Decoder<'_>) -> Result<Self, KeyfileError> {
        let version = decoder.version("key file", KEYFILE_VERSION)?;
        let kdf = decoder.u8("kdf")?;
        let memory = decoder.u32("memory")?;
        let passes = decoder.u32("passes")?;
        let lanes = decoder.u32("lanes")?;
        let cost = match kdf {
            KDF_NONE => None,
            KDF_ARGON2ID => Some(KdfCost::new(memory, passes, lanes).ok_or(KeyfileError::Cost)?),
            other => return Err(KeyfileError::Kdf(other)),
        };
        Ok(Self { version, cost, salt: decoder.array("salt")?, nonce: decoder.array("nonce")? })
    }

    /// Derives the cipher key from a passphrase. An unprotected file's key derives from its salt alone.
    fn key(&self, passphrase: &str) -> Result<Zeroizing<[u8; KEY_LEN]>, KeyfileError> {
        let Some(cost) = self.cost else {
            return Ok(Zeroizing::new(blake3::derive_key(BARE_CONTEXT, &self.salt)));
        };
        let failed = |error: argon2::Error| KeyfileError::Derivation(error.to_string());
        let params = Params::new(cost.memory_kib, cost.passes, cost.lanes, Some(KEY_LEN)).map_err(failed)?;
        let mut key = Zeroizing::new([0; KEY_LEN]);
        Argon2::new(Algorithm::Argon2id, Version::V0x13, params)
            .hash_password_into(passphrase.as_bytes(), &self.salt, &mut *key)
            .map_err(failed)?;
        Ok(key)
    }
}

fn checksum(bytes: &[u8]) -> [u8; CHECKSUM_LEN] {
    let mut sum = [0; CHECKSUM_LEN];
    sum.copy_from_slice(&blake3::hash(bytes).as_bytes()[..CHECKSUM_LEN]);
    sum
}

/// Normalises a passphrase: trims it, and unifies Unicode letters and spaces. A file, an environment variable and any
/// keyboard then produce the same bytes.
#[must_use]
pub fn normalize_passphrase(passphrase: &str) -> Zeroizing<String> {
    let is_odd_space = |letter: char| letter.is_whitespace() && !letter.is_ascii();
    let spaced = Zeroizing::new(trimmed(passphrase).replace(is_odd_space, " "));
    Zeroizing::new(composed(&spaced).into_owned())
}

/// Returns the spellings of a passphrase to try, likeliest first. Old key files were made from the raw passphrase,
/// including invisible characters that an editor or a shell had added.
fn spellings(passphrase: &str) -> Vec<Zeroizing<String>> {
    let plain = normalize_passphrase(passphrase);
    // A byte order mark (BOM) in front, or a line ending or a space behind.
    let affixes = [("\u{feff}", ""), ("", "\n"), ("", "\r"), ("", "\r\n"), ("", " ")];
    let added = affixes.map(|(before, behind)| [before, &plain, behind].concat());
    let mut all = vec![plain.clone()];
    let with_bom = ["\u{feff}", passphrase.trim_start_matches('\u{feff}')].concat();
    for other in [passphrase.into(), decomposed(&plain), with_bom].into_iter().chain(added).map(Zeroizing::new) {
        if !all.contains(&other) {
            all.push(other);
        }
    }
    all
}

/// Encodes a key file with these secrets. The salt and the nonce come from `rng`.
pub fn write(
    secrets: &DeviceSecrets,
    protection: &Protection<'_>,
    rng: &mut impl rand::Rng,
) -> Result<Vec<u8>, KeyfileError> {
    let (cost, passphrase) = match protection {
        Protection::Passphrase(passphrase, cost) => (Some(*cost), *passphrase),
        Protection::Bare => (None, ""),
    };
    // Allocate once, so that no reallocation leaves a copy of the secret behind.
    let mut secret = Zeroizing::new(Vec::with_capacity(KEY_LEN + KEYS_LEN));
    secret.extend_from_slice(&*secrets.device.seed());
    let version = match &secrets.vault {
        KeyAccess::Owner(vault) => {
            secret.extend_from_slice(vault.as_bytes());
            VERSION_WITH_SECRET
        }
        KeyAccess::Keys(keys) => {
            secret.extend_from_slice(&*keys.to_bytes());
            KEYFILE_VERSION
        }
    };

    let mut header = KeyfileHeader { version, cost, salt: [0; SALT_LEN], nonce: [0; NONCE_LEN] };
    rng.fill_bytes(&mut header.salt);
    rng.fill_bytes(&mut header.nonce);
    let key = header.key(&normalize_passphrase(passphrase))?;
    let mut file = header.encode();
    let tag = cipher::encrypt(&key, header.nonce, file.as_slice(), &mut secret)
        .map_err(|_| KeyfileError::Derivation("the cipher failed".into()))?;
    file.raw(&secret).raw(&tag);
    let sum = checksum(file.as_slice());
    file.raw(&sum);
    Ok(file.into_bytes())
}

/// Verifies the checksum, and returns the header, the header's bytes and the ciphertext.
fn split_verified(file: &[u8]) -> Result<(KeyfileHeader, &[u8], &[u8]), KeyfileError> {
    let rest = file.strip_prefix(&MAGIC).ok_or(KeyfileError::NotAKeyfile)?;
    let damaged = |why| KeyfileError::Damaged(DecodeError::Invalid { field: "key file", why });
    // The version comes first: a newer format may have its checksum elsewhere.
    Decoder::new(rest).version("key file", KEYFILE_VERSION)?;
    if !(CHECKSUM_LEN..=KEYFILE_LIMIT).contains(&file.len()) {
        return Err(damaged("of the wrong length"));
    }
    let (body, sum) = file.split_at(file.len() - CHECKSUM_LEN);
    if checksum(body) != *sum {
        return Err(damaged("its checksum does not match"));
    }

    let mut decoder = Decoder::new(&body[MAGIC.len()..]);
    let header = KeyfileHeader::decode(&mut decoder)?;
    let (header_bytes, sealed) = body.split_at(body.len() - decoder.left());
    let vault_len = if header.version == VERSION_WITH_SECRET { KEY_LEN } else { KEYS_LEN };
    if sealed.len() != KEY_LEN + vault_len + TAG_LEN {
        return Err(damaged("of the wrong length"));
    }
    Ok((header, header_bytes, sealed))
}

/// Whether a key file needs a passphrase.
pub fn needs_passphrase(file: &[u8]) -> Result<bool, KeyfileError> {
    Ok(split_verified(file)?.0.cost.is_some())
}

/// Decrypts a key file. The passphrase is ignored if the file is unprotected.
pub fn read(file: &[u8], passphrase: Option<&str>) -> Result<DeviceSecrets, KeyfileError> {
    let (header, header_bytes, sealed) = split_verified(file)?;
    if header.cost.is_some() && passphrase.is_none() {
        return Err(KeyfileError::PassphraseNeeded);
    }
    // Take the first spelling that decrypts the file. A failed key derivation ends the search too, with its error.
    let opened = spellings(passphrase.unwrap_or_default()).iter().find_map(|spelling| {
        header.key(spelling).map(|key| cipher::decrypt(&key, header.nonce, header_bytes, sealed).ok()).transpose()
    });
    let secret = Zeroizing::new(opened.ok_or(KeyfileError::WrongPassphrase)??);

    let mut device = Zeroizing::new([0; KEY_LEN]);
    device.copy_from_slice(&secret[..KEY_LEN]);
    let vault = if header.version == VERSION_WITH_SECRET {
        let mut vault = Zeroizing::new([0; KEY_LEN]);
        vault.copy_from_slice(&secret[KEY_LEN..]);
        KeyAccess::Owner(VaultSecret::from_bytes(*vault))
    } else {
        let mut keys = Zeroizing::new([0; KEYS_LEN]);
        keys.copy_from_slice(&secret[KEY_LEN..]);
        KeyAccess::Keys(Box::new(VaultKeys::from_bytes(&keys)))
    };
    Ok(DeviceSecrets { device: SecretKey::from_seed(&device), vault })
}

impl fmt::Debug for DeviceSecrets {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "DeviceSecrets of {:?}", self.device.public())
    }
}

#[cfg(test)]
mod tests {
    use potluck_proto::key::SecretKey;
    use rand::SeedableRng;

    use super::{
        DeviceSecrets, KdfCost, KeyAccess, KeyfileError, MAGIC, Protection, checksum, needs_passphrase, read, write,
    };
    use crate::vault::keys::VaultSecret;

    const CHEAP: KdfCost = KdfCost { memory_kib: 8, passes: 1, lanes: 1 };

    fn secrets() -> DeviceSecrets {
        let vault = KeyAccess::Owner(VaultSecret::from_bytes([2; 32]));
        DeviceSecrets { device: SecretKey::from_seed(&[1; 32]), vault }
    }

    fn guest() -> DeviceSecrets {
        let keys = secrets().vault.keys();
        DeviceSecrets { vault: KeyAccess::Keys(Box::new(keys)), ..secrets() }
    }

    fn file_of(secrets: &DeviceSecrets, protection: &Protection<'_>) -> Vec<u8> {
        write(secrets, protection, &mut rand::rngs::StdRng::seed_from_u64(1)).unwrap()
    }

    fn file(protection: &Protection<'_>) -> Vec<u8> {
        file_of(&secrets(), protection)
    }

    /// Overwrites bytes of the file and fixes its checksum.
    fn forged(file: &[u8], at: usize, bytes: &[u8]) -> Vec<u8> {
        let mut body = file[..file.len() - 16].to_vec();
        body[at..at + bytes.len()].copy_from_slice(bytes);
        let sum = checksum(&body);
        [body, sum.to_vec()].concat()
    }

    #[test]
    fn each_spelling_opens_new_files_and_files_made_from_the_raw_passphrase() {
        assert_eq!(*super::normalize_passphrase("a\u{a0} b"), "a  b");
        for typed in ["\u{feff}süßer Brei", "süßer Brei\n", "süßer Brei\r", "süßer Brei ", "su\u{308}ßer Brei"]
        {
            let new = file(&Protection::Passphrase(typed, CHEAP));
            assert_eq!(new, file(&Protection::Passphrase("süßer Brei", CHEAP)));
            let (header, header_bytes, _) = super::split_verified(&new).unwrap();
            let mut sealed = vec![1; 64];
            let tag =
                super::cipher::encrypt(&header.key(typed).unwrap(), header.nonce, header_bytes, &mut sealed).unwrap();
            let earlier = forged(&new, header_bytes.len(), &[&sealed[..], &tag].concat());
            for file in [&new, &earlier] {
                assert!(read(file, Some(typed)).is_ok() && read(file, Some("süßer Brei")).is_ok(), "{typed:?}");
                assert_eq!(read(file, Some("süßer brei")).unwrap_err(), KeyfileError::WrongPassphrase);
            }
        }
    }

    #[test]
    fn secrets_round_trip() {
        let wrapped = file(&Protection::Passphrase("open sesame", CHEAP));
        assert_eq!(needs_passphrase(&wrapped), Ok(true));
        let vault = |file: &[u8], passphrase| read(file, passphrase).unwrap().vault.secret().cloned();
        assert_eq!(vault(&wrapped, Some("open sesame")).as_ref(), secrets().vault.secret());
        assert_eq!(read(&wrapped, Some("open sesame")).unwrap().device.seed(), secrets().device.seed());
        assert_eq!(read(&wrapped, Some("Open sesame")).unwrap_err(), KeyfileError::WrongPassphrase);
        assert_eq!(read(&wrapped, None).unwrap_err(), KeyfileError::PassphraseNeeded);
        let bare = file(&Protection::Bare);
        assert_eq!(needs_passphrase(&bare), Ok(false));
        assert_eq!(vault(&bare, None).as_ref(), secrets().vault.secret());
    }

    #[test]
    fn a_device_that_is_not_the_owners_has_keys_and_no_secret() {
        let wrapped = file_of(&guest(), &Protection::Passphrase("open sesame", CHEAP));
        let read = read(&wrapped, Some("open sesame")).unwrap();
        assert!(read.vault.secret().is_none());
        assert_eq!(read.vault.keys().to_bytes(), secrets().vault.keys().to_bytes());
        assert_eq!(read.device.seed(), secrets().device.seed());
        // One kind never passes for the other.
        let owners = forged(&wrapped, 8, &[1, 0]);
        assert!(matches!(super::read(&owners, Some("open sesame")), Err(KeyfileError::Damaged(_))));
    }

    #[test]
    fn every_flipped_bit_and_every_cut_is_damage() {
        let whole = file(&Protection::Passphrase("open sesame", CHEAP));
        for at in MAGIC.len()..whole.len() {
            let mut damaged = whole.clone();
            damaged[at] ^= 1;
            assert!(matches!(read(&damaged, Some("open sesame")), Err(KeyfileError::Damaged(_))), "byte {at}");
            assert!(matches!(read(&whole[..at], Some("open sesame")), Err(KeyfileError::Damaged(_))), "cut at {at}");
        }
        assert_eq!(read(b"something else", None).unwrap_err(), KeyfileError::NotAKeyfile);
        assert_eq!(read(b"", None).unwrap_err(), KeyfileError::NotAKeyfile);
    }

    #[test]
    fn a_hostile_file_gets_no_memory() {
        let whole = file(&Protection::Passphrase("open sesame", CHEAP));
        for (at, value) in [(11, u32::MAX), (11, (1 << 20) + 1), (11, 7), (15, 17), (15, 0), (19, 17), (19, 0)] {
            let hostile = forged(&whole, at, &value.to_le_bytes());
            assert_eq!(read(&hostile, Some("open sesame")).unwrap_err(), KeyfileError::Cost, "{at} {value}");
        }
        assert_eq!(read(&forged(&whole, 10, &[7]), Some("x")).unwrap_err(), KeyfileError::Kdf(7));
        assert!(matches!(read(&forged(&whole, 8, &[9, 0]), Some("x")), Err(KeyfileError::Damaged(_))));
        assert_eq!(KdfCost::new(64 << 10, 3, 1), Some(KdfCost::DEFAULT));
    }

    /// Golden: FORMAT.md, "Key file".
    #[test]
    fn bytes_are_as_documented() {
        let wrapped = file(&Protection::Passphrase("open sesame", CHEAP));
        assert_eq!(wrapped.len(), 8 + 2 + 1 + 12 + 16 + 12 + 64 + 16 + 16);
        assert_eq!(wrapped[..23], *b"potluckK\x01\0\x01\x08\0\0\0\x01\0\0\0\x01\0\0\0");
        assert_eq!(
            blake3::hash(&wrapped).to_string(),
            "2ae2b0918d63b11e70f06baa07272b05e8b9a7aede9d686f6abf434d761bfe96"
        );
        let wrapped = file_of(&guest(), &Protection::Passphrase("open sesame", CHEAP));
        assert_eq!(wrapped.len(), 8 + 2 + 1 + 12 + 16 + 12 + 32 + 256 + 16 + 16);
        assert_eq!(
            (wrapped[8], blake3::hash(&wrapped).to_string()),
            (2, "d81fe0adb9f9a994b8d3d21617588e501825dd70e628928c0d501fe5d2437ca5".into())
        );
    }
}
