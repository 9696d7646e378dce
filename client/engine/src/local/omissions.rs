//! `omitted.json`: the folders that the last scheduled backup left out automatically, because they are of a known kind
//! that need not be backed up, or have a `CACHEDIR.TAG`.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::state_file::StateFile;

/// Maps each folder's path, in the form that snapshots use, to the name of its kind.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Omissions(pub(crate) BTreeMap<String, String>);

impl StateFile for Omissions {
    const NAME: &str = "omitted.json";
    const IS_DECISION: bool = false;
}
