//! The folders that the last nightly backup has left out for their kind, or for a `CACHEDIR.TAG`.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::state_file::StateFile;

/// The name of each folder's kind, by its path in the form of a snapshot's paths.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Omissions(pub(crate) BTreeMap<String, String>);

impl StateFile for Omissions {
    const NAME: &str = "omitted.json";
    const IS_DECISION: bool = false;
}
