//! Identifiers of 32 bytes. Each kind has its own type, so that the compiler keeps them apart.
//!
//! Nodes, clusters, vaults and devices are identified by their Ed25519 public keys, and stripes, heads and chunks by
//! BLAKE3 hashes. This file only parses, compares and prints ids.

use std::cmp::Ordering;
use std::fmt;
use std::str::FromStr;

/// Length of every id, in bytes.
pub const ID_LEN: usize = 32;

/// Why a text is not an id.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ParseIdError {
    /// The text has a length other than 64.
    #[error("an id has 64 hexadecimal digits, this text has {0} characters")]
    Length(usize),
    /// The text has a character that is not a hexadecimal digit.
    #[error("an id has only hexadecimal digits (0-9, a-f)")]
    Digit,
}

fn parse_hex(text: &str) -> Result<[u8; ID_LEN], ParseIdError> {
    let digits = text.as_bytes();
    if digits.len() != 2 * ID_LEN {
        return Err(ParseIdError::Length(text.chars().count()));
    }
    let mut bytes = [0u8; ID_LEN];
    for (byte, pair) in bytes.iter_mut().zip(digits.as_chunks::<2>().0) {
        let high = (pair[0] as char).to_digit(16).ok_or(ParseIdError::Digit)?;
        let low = (pair[1] as char).to_digit(16).ok_or(ParseIdError::Digit)?;
        *byte = (high * 16 + low) as u8;
    }
    Ok(bytes)
}

/// Lexicographic order. Ids almost always differ in their first eight bytes, which compare without a function call.
/// This matters because nodes spend most of their time searching maps of ids.
fn compare(one: &[u8; ID_LEN], other: &[u8; ID_LEN]) -> Ordering {
    let beginning = |[a, b, c, d, e, f, g, h, ..]: &[u8; ID_LEN]| u64::from_be_bytes([*a, *b, *c, *d, *e, *f, *g, *h]);
    beginning(one).cmp(&beginning(other)).then_with(|| one.cmp(other))
}

macro_rules! id {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, Hash)]
        pub struct $name(pub [u8; ID_LEN]);

        impl Ord for $name {
            fn cmp(&self, other: &Self) -> Ordering {
                compare(&self.0, &other.0)
            }
        }

        impl PartialOrd for $name {
            fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
                Some(self.cmp(other))
            }
        }

        impl $name {
            /// The id's bytes.
            #[must_use]
            pub fn as_bytes(&self) -> &[u8; ID_LEN] {
                &self.0
            }

            /// The id from a slice; `None` unless it has exactly 32 bytes.
            #[must_use]
            pub fn from_slice(bytes: &[u8]) -> Option<Self> {
                bytes.try_into().ok().map(Self)
            }

            /// The first eight hexadecimal digits, for display.
            #[must_use]
            pub fn short(&self) -> String {
                self.to_string()[..8].to_string()
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, concat!(stringify!($name), "({})"), self.short())
            }
        }

        impl From<[u8; ID_LEN]> for $name {
            fn from(bytes: [u8; ID_LEN]) -> Self {
                Self(bytes)
            }
        }

        impl FromStr for $name {
            type Err = ParseIdError;

            fn from_str(text: &str) -> Result<Self, ParseIdError> {
                parse_hex(text).map(Self)
            }
        }
    };
}

id!(
    /// One storage node: its Ed25519 public key.
    NodeId
);
id!(
    /// One cluster: the public key that admits its nodes.
    ClusterId
);
id!(
    /// One user's vault: its Ed25519 public key.
    VaultId
);
id!(
    /// One installation of the client: its Ed25519 public key.
    DeviceId
);
id!(
    /// One stripe: BLAKE3 of its header.
    StripeId
);
id!(
    /// One head: BLAKE3 of its signed bytes.
    HeadId
);
id!(
    /// One chunk: keyed BLAKE3 of its plaintext.
    ChunkId
);
id!(
    /// BLAKE3 of some bytes.
    #[derive(Default)]
    Digest
);

impl Digest {
    /// BLAKE3 of `bytes`.
    #[must_use]
    pub fn of(bytes: &[u8]) -> Self {
        Self(*blake3::hash(bytes).as_bytes())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_sort_like_their_bytes() {
        let ids: Vec<[u8; ID_LEN]> = (0..ID_LEN)
            .flat_map(|place| {
                [0, 1, 0x7f, 0x80, 0xff].map(|byte| {
                    let mut id = [0x80; ID_LEN];
                    id[place] = byte;
                    id
                })
            })
            .collect();
        for (one, other) in ids.iter().flat_map(|one| ids.iter().map(move |other| (one, other))) {
            assert_eq!(NodeId(*one).cmp(&NodeId(*other)), one.cmp(other));
        }
    }

    #[test]
    fn text_round_trip_and_errors() {
        let id = NodeId([0xa5; 32]);
        assert_eq!(id.to_string().parse(), Ok(id));
        assert_eq!("abc".parse::<NodeId>(), Err(ParseIdError::Length(3)));
        assert_eq!("zz".repeat(32).parse::<NodeId>(), Err(ParseIdError::Digit));
    }
}
