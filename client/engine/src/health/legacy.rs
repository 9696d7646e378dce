//! Compatibility with `agent.told`, the agent's record of open problems and sent notifications, as older versions wrote
//! it. `nightly/legacy.rs` covers the agent's other files.
//!
//! The file is not migrated, because an older agent may still be running and writing it after an upgrade.

use super::policy::ProblemKind;
use super::problem::FactSource;

/// Returns the source that a check must reach in order to resolve a problem, for a problem that was saved without one.
/// The kinds up to `Careful` are about the stored data, so they need the nodes.
pub(super) fn default_fact_source(kind: ProblemKind) -> FactSource {
    if kind <= ProblemKind::Careful { FactSource::Nodes } else { FactSource::Computer }
}
