//! The code of a *gift*, which is a file or folder that one member shares with another.
//!
//! The gift's *list* (its paths, and the location and key of each chunk) is stored encrypted in one stripe. The *code*
//! is the text that the giver sends to the recipient. It contains that stripe's id, the list's key and the expiry time,
//! encoded as Bech32m.

use std::fmt;
use std::str::FromStr;

use bech32::primitives::decode::CheckedHrpstring;
use bech32::{Bech32m, Hrp};
use potluck_proto::encoding::{DecodeError, Decoder, Encoder};
use potluck_proto::id::StripeId;
use potluck_proto::text::tokens;
use potluck_proto::time_units::{DAY_MS, MINUTE_MS};
use zeroize::Zeroizing;

use super::error::GiftError;
use crate::session::SessionError;
use crate::vault::VaultError;
use crate::vault::cipher::{self, NONCE_LEN};
use crate::vault::keys::Key;
use crate::vault::seal::SealError;

const PREFIX: &str = "potgift";

/// How long a gift lasts.
pub(super) const GIFT_LIFETIME_MS: u64 = 30 * DAY_MS;

/// Everything that a recipient needs to open a gift. It is parsed from and displayed as `potgift1…`.
#[derive(Clone, PartialEq, Eq)]
pub struct GiftCode {
    pub(super) stripe: StripeId,
    pub(super) key: ListKey,
}

/// The key of one gift's list. It is derived from the expiry time too, so that nobody can change that time in a code.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct ListKey {
    secret: Zeroizing<[u8; 16]>,
    /// The expiry time, in minutes since 1970.
    until_minute: u32,
}

impl ListKey {
    pub(super) fn new(secret: [u8; 16], now_ms: u64) -> Self {
        let until_minute = now_ms.saturating_add(GIFT_LIFETIME_MS).div_ceil(MINUTE_MS).try_into().unwrap_or(u32::MAX);
        Self { secret: secret.into(), until_minute }
    }

    fn derived(&self) -> Key {
        let material = Zeroizing::new([&self.secret[..], &self.until_minute.to_le_bytes()].concat());
        blake3::derive_key("potluck 2027 gift 1 list key", &material).into()
    }

    /// Encrypts the list. Call this only once per key, because the nonce is fixed. The result starts with its length,
    /// since a stripe is padded.
    pub(super) fn seal(&self, mut list: Vec<u8>) -> Result<Vec<u8>, SessionError> {
        let tag = cipher::encrypt(&self.derived(), [0; NONCE_LEN], &[], &mut list);
        list.extend(tag.map_err(|_| VaultError::from(SealError::Library("cipher")))?);
        Ok([&(list.len() as u32).to_le_bytes(), &list[..]].concat())
    }

    /// Decrypts the list from the data of its stripe.
    pub(super) fn open(&self, stripe: &[u8]) -> Result<Zeroizing<Vec<u8>>, GiftError> {
        let mut decoder = Decoder::new(stripe);
        let len = decoder.u32("length")?;
        let sealed = decoder.raw("list", len as usize)?;
        cipher::decrypt(&self.derived(), [0; NONCE_LEN], &[], sealed).map(Into::into).map_err(|_| GiftError::Garbled)
    }
}

impl GiftCode {
    /// Returns when the gift expires, in milliseconds since 1970.
    #[must_use]
    pub fn until_ms(&self) -> u64 {
        u64::from(self.key.until_minute) * MINUTE_MS
    }

    pub(super) fn encode(&self) -> Encoder {
        let mut encoder = Encoder::new();
        encoder.raw(self.stripe.as_bytes()).raw(&*self.key.secret).u32(self.key.until_minute);
        encoder
    }

    pub(super) fn decode(decoder: &mut Decoder<'_>) -> Result<Self, DecodeError> {
        let stripe = decoder.id("stripe")?;
        Ok(Self { stripe, key: ListKey { secret: decoder.array("secret")?.into(), until_minute: decoder.u32("end")? } })
    }
}

impl fmt::Display for GiftCode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let bytes = Zeroizing::new(self.encode().into_bytes());
        bech32::encode_to_fmt::<Bech32m, _>(f, Hrp::parse_unchecked(PREFIX), &bytes).map_err(|_| fmt::Error)
    }
}

impl FromStr for GiftCode {
    type Err = GiftError;

    /// Finds the code in a pasted message.
    fn from_str(text: &str) -> Result<Self, GiftError> {
        let read = |token: &str| {
            let bytes = Zeroizing::new(Vec::from_iter(CheckedHrpstring::new::<Bech32m>(token).ok()?.byte_iter()));
            Self::decode(&mut Decoder::new(&bytes)).ok()
        };
        match &tokens(text, &format!("{PREFIX}1"), |token| read(token).is_some())[..] {
            [_, _, ..] => Err(GiftError::SeveralCodes),
            found => found.first().and_then(|token| read(token)).ok_or(GiftError::Garbled),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn code_survives_mail_quoting_but_not_a_typo_or_a_changed_expiry() {
        let code = GiftCode { stripe: StripeId([1; 32]), key: ListKey::new([2; 16], 0) };
        assert_eq!(code.encode().as_slice(), [&[1; 32][..], &[2; 16], &43_200_u32.to_le_bytes()].concat());
        let text = code.to_string();
        let mail = format!("> Here: “{}\r\n> {}”. Enjoy", &text[..60], text[60..].to_uppercase());
        assert!(mail.parse::<GiftCode>().unwrap() == code);
        assert!(text.replacen('q', "p", 1).parse::<GiftCode>().is_err());

        let sealed = code.key.seal(b"list".into()).unwrap();
        assert_eq!(*code.key.open(&sealed).unwrap(), b"list");
        assert!(ListKey::new([2; 16], 1).open(&sealed).is_err());
    }
}
