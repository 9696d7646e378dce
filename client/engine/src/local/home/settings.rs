//! A vault's local settings (`profile.toml`), and this computer's record of the schemes that the vault's data uses.
//!
//! The *weakest* scheme is the one that tolerates the fewest node failures, and the *widest* is the one with the most
//! data shards. The *nightly device* is a second device on this computer, which runs the scheduled backups and has its
//! own settings.

use std::fs::File;
use std::io;

use potluck_proto::capacity::planner::strength;
use potluck_proto::id::{ClusterId, VaultId};
use potluck_proto::stripe::Scheme;
use potluck_proto::text::{Text, TextError, format_parse_error};
use serde::{Deserialize, Serialize};

use super::{HomeError, PROFILE, VaultFolder, damaged};
use crate::vault::sheet::SheetNode;

/// The file that names the widest scheme in use.
const WIDEST_SCHEME_FILE: &str = "widest.json";

/// Longest settings file, in bytes.
const MAX_SETTINGS_BYTES: u64 = 1 << 20;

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
    /// Shows whether `scheme` still has to be published in the vault, where the other devices learn of it.
    ///
    /// - `None`: this device has neither published a choice nor found one.
    /// - An empty string: the user has made a new choice, which is not published yet.
    /// - Any other string: the name of the choice that this device last published or found.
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
        let read_result =
            File::open(&path).map_err(TextError::Read).and_then(|file| Text::read(file, MAX_SETTINGS_BYTES));
        let text = match read_result {
            Ok(text) => text,
            Err(TextError::Read(error)) if error.kind() == io::ErrorKind::NotFound => {
                return Err(HomeError::NoVault(self.path.clone()));
            }
            Err(TextError::Read(source)) => return Err(HomeError::Io { path, source }),
            Err(error) => return Err(damaged(self, PROFILE, error)),
        };
        let text = text.as_str().map_err(|error| damaged(self, PROFILE, error))?;
        toml::from_str(text).map_err(|error| {
            let position = error.span().map(|span| span.start);
            damaged(self, PROFILE, format_parse_error(text, position, error.message()))
        })
    }

    pub(crate) fn set_settings(&self, settings: &VaultSettings) -> Result<(), HomeError> {
        let text = toml::to_string(settings).map_err(|error| damaged(self, PROFILE, error))?;
        self.replace(PROFILE, text.as_bytes())
    }

    /// Returns the weakest scheme in use, on a ring of `node_count` nodes, as far as this device and its nightly device
    /// know.
    pub(crate) fn weakest_scheme(&self, node_count: usize) -> Option<Scheme> {
        let devices = [self.clone()].into_iter().chain(self.nightly_device());
        let mut schemes = Vec::from_iter(devices.filter_map(|device| device.settings().ok()?.weakest_scheme_in_use));
        // A scheme with more shards than there are nodes puts several shards on one node. For example, 8+3 tolerates
        // three failures on eleven nodes, but only one on four nodes. So the widest scheme may be the weakest.
        if let Some(widest) = self.widest_scheme()
            && widest.n() > node_count
        {
            schemes.push(widest);
        }
        schemes.into_iter().min_by_key(|scheme| strength(*scheme, node_count))
    }

    /// Returns the widest scheme in use, as far as this computer knows.
    pub(crate) fn widest_scheme(&self) -> Option<Scheme> {
        // The main device and the nightly device share this file.
        let json = self.shared_folder().read(WIDEST_SCHEME_FILE).ok().flatten()?;
        let name: String = serde_json::from_slice(&json).ok()?;
        name.parse().ok()
    }

    pub(crate) fn set_widest_scheme(&self, scheme: Scheme) -> Result<(), HomeError> {
        self.shared_folder().replace(WIDEST_SCHEME_FILE, format!("\"{scheme}\"").as_bytes())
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
