//! Compatibility with `agent.told` as older versions wrote it. `nightly/legacy.rs` covers the agent's other files.
//!
//! The file is not migrated, because an older agent may still be running and writing it after an upgrade.

use super::policy::ProblemKind;
use super::problem::FactSource;

/// Returns the fact source of an open problem that was saved without one.
pub(super) fn default_fact_source(kind: ProblemKind) -> FactSource {
    if kind <= ProblemKind::Careful { FactSource::Nodes } else { FactSource::Computer }
}
