//! A vault's local settings (`profile.toml`), and this computer's record of the schemes that the vault's data uses.
//!
//! The *nightly device* is a second device on this computer, which runs the scheduled backups. It has its own settings.

use std::fs::File;
use std::io;

use potluck_proto::capacity::planner::strength;
use potluck_proto::id::{ClusterId, VaultId};
use potluck_proto::stripe::Scheme;
use potluck_proto::text::{Text, TextError, format_parse_error};
use serde::{Deserialize, Serialize};

use super::{HomeError, PROFILE, VaultFolder, damaged};
use crate::vault::sheet::SheetNode;

/// The file that names the recorded scheme with the largest k.
const WIDEST: &str = "widest.json";

/// Longest settings file, in bytes.
const PROFILE_LIMIT: u64 = 1 << 20;

/// A vault's local settings. Users may edit all but the ids.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VaultSettings {
    /// The cluster that stores the vault.
    #[serde(with = "text")]
    pub cluster: ClusterId,
    /// The vault.
    #[serde(with = "text")]
    pub vault: VaultId,
    /// The scheme that the user chose for new stripes; `None` lets the cluster's size decide.
    #[serde(default, with = "text_option", skip_serializing_if = "Option::is_none")]
    pub scheme: Option<Scheme>,
    /// The name of the scheme choice that this device last wrote to the vault or found there. It is `None` if the
    /// device has done neither, and an empty string if the user has made a new choice that is not in the vault yet.
    #[serde(rename = "noted_scheme", default, skip_serializing_if = "Option::is_none")]
    pub(crate) recorded_scheme_choice: Option<String>,
    /// The weakest scheme of the vault's data that this device is aware of.
    #[serde(default, with = "text_option", skip_serializing_if = "Option::is_none")]
    #[serde(rename = "coded")]
    pub weakest_scheme_in_use: Option<Scheme>,
    /// The nodes on the recovery sheet that this device last showed.
    #[serde(rename = "sheet_nodes", default, with = "text_list", skip_serializing_if = "Vec::is_empty")]
    pub(crate) sheet: Vec<SheetNode>,
}

impl VaultFolder {
    /// Reads the vault's settings. Fails with [`HomeError::NoVault`] if the vault is not set up.
    pub fn settings(&self) -> Result<VaultSettings, HomeError> {
        let path = self.path.join(PROFILE);
        let text = match File::open(&path).map_err(TextError::Read).and_then(|file| Text::read(file, PROFILE_LIMIT)) {
            Err(TextError::Read(error)) if error.kind() == io::ErrorKind::NotFound => {
                Err(HomeError::NoVault(self.path.clone()))
            }
            Err(TextError::Read(source)) => Err(HomeError::Io { path, source }),
            read => read.map_err(|error| damaged(self, PROFILE, error)),
        }?;
        let text = text.as_str().map_err(|error| damaged(self, PROFILE, error))?;
        let why =
            |error: toml::de::Error| format_parse_error(text, error.span().map(|span| span.start), error.message());
        toml::from_str(text).map_err(|error| damaged(self, PROFILE, why(error)))
    }

    pub(crate) fn set_settings(&self, profile: &VaultSettings) -> Result<(), HomeError> {
        let text = toml::to_string(profile).map_err(|error| damaged(self, PROFILE, error))?;
        self.replace(PROFILE, text.as_bytes())
    }

    /// Returns the weakest scheme in use, on a ring of `node_count` nodes, as far as this device and its nightly device
    /// know.
    pub(crate) fn weakest_scheme(&self, node_count: usize) -> Option<Scheme> {
        let devices = [self.clone()].into_iter().chain(self.nightly_device());
        let known = devices.filter_map(|device| device.settings().ok()?.weakest_scheme_in_use);
        let too_wide = self.widest_scheme().filter(|scheme| scheme.n() > node_count);
        known.chain(too_wide).min_by_key(|scheme| strength(*scheme, node_count))
    }

    /// Returns the recorded scheme with the largest k. It becomes the weakest when the cluster shrinks.
    pub(crate) fn widest_scheme(&self) -> Option<Scheme> {
        let json = self.shared_folder().read(WIDEST).ok().flatten()?;
        let name: String = serde_json::from_slice(&json).ok()?;
        name.parse().ok()
    }

    pub(crate) fn set_widest_scheme(&self, scheme: Scheme) -> Result<(), HomeError> {
        self.shared_folder().replace(WIDEST, format!("\"{scheme}\"").as_bytes())
    }
}

/// Serializes a value as a string.
mod text {
    use std::fmt::Display;
    use std::str::FromStr;

    use serde::de::Error;
    use serde::{Deserialize, Deserializer, Serializer};

    pub(crate) fn serialize<T: Display, S: Serializer>(value: &T, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(value)
    }

    pub(crate) fn deserialize<'de, T: FromStr<Err: Display>, D: Deserializer<'de>>(source: D) -> Result<T, D::Error> {
        String::deserialize(source)?.parse().map_err(D::Error::custom)
    }
}

/// Serializes a list as strings.
mod text_list {
    use std::fmt::Display;
    use std::str::FromStr;

    use serde::de::Error;
    use serde::{Deserialize, Deserializer, Serializer};

    pub(crate) fn serialize<T: Display, S: Serializer>(values: &[T], serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(values.iter().map(T::to_string))
    }

    pub(crate) fn deserialize<'de, T: FromStr<Err: Display>, D: Deserializer<'de>>(
        source: D,
    ) -> Result<Vec<T>, D::Error> {
        let texts = Vec::<String>::deserialize(source)?;
        texts.iter().map(|text| text.parse().map_err(D::Error::custom)).collect()
    }
}

/// Serializes an optional value as a string.
mod text_option {
    use std::fmt::Display;
    use std::str::FromStr;

    use serde::de::Error;
    use serde::{Deserialize, Deserializer, Serializer};

    pub(crate) fn serialize<T: Display, S: Serializer>(value: &Option<T>, serializer: S) -> Result<S::Ok, S::Error> {
        match value {
            Some(value) => serializer.collect_str(value),
            None => serializer.serialize_none(),
        }
    }

    pub(crate) fn deserialize<'de, T: FromStr<Err: Display>, D: Deserializer<'de>>(
        source: D,
    ) -> Result<Option<T>, D::Error> {
        Option::<String>::deserialize(source)?.map(|text| text.parse().map_err(D::Error::custom)).transpose()
    }
}
