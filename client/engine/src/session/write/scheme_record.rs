//! The user's choice of an erasure coding scheme, and its record in the vault.
//!
//! The record is a key in the snapshot tree, such as `scheme/4+2` or `scheme/auto`. `scheme_choice.rs` reads and
//! writes it, so that all of a vault's devices follow the same choice.

use potluck_proto::stripe::Scheme;

/// Key prefix in the snapshot tree.
pub(super) const KEY_PREFIX: &str = "scheme/";

/// The name recorded when the planner decides.
const AUTO_NAME: &str = "auto";

/// What the user has chosen.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::session) enum Choice {
    /// The cluster's planner picks a scheme for the cluster's size.
    Auto,
    Fixed(Scheme),
}

impl Choice {
    /// Converts from the form in the settings, where `None` is auto.
    pub(super) fn from_fixed_scheme(scheme: Option<Scheme>) -> Self {
        scheme.map_or(Self::Auto, Self::Fixed)
    }

    pub(in crate::session) fn fixed_scheme(self) -> Option<Scheme> {
        match self {
            Self::Auto => None,
            Self::Fixed(scheme) => Some(scheme),
        }
    }

    pub(super) fn name(self) -> String {
        match self {
            Self::Auto => AUTO_NAME.into(),
            Self::Fixed(scheme) => scheme.to_string(),
        }
    }

    /// Parses the key of a record. Returns `None` if it names no choice.
    pub(super) fn from_key(key: &[u8]) -> Option<Self> {
        let name = std::str::from_utf8(key.strip_prefix(KEY_PREFIX.as_bytes())?).ok()?;
        if name == AUTO_NAME { Some(Self::Auto) } else { name.parse().ok().map(Self::Fixed) }
    }
}
