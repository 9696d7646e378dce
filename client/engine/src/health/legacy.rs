//! Compatibility with `agent.told`, the agent's record of open problems and sent notifications, as older versions wrote
//! it. `nightly/legacy.rs` covers the agent's other files.
//!
//! The file is not migrated, because an older agent may still be running and writing it after an upgrade.

use super::policy::ProblemKind;
use super::problem::FactSource;

/// Returns the `FactSource` for an open problem that an older version has saved without one.
///
/// The source says who must answer a health check before the problem can count as resolved. Problems with the stored
/// data need the nodes. For all others, a check of this computer is enough.
pub(super) fn default_fact_source(kind: ProblemKind) -> FactSource {
    let is_about_stored_data =
        matches!(kind, ProblemKind::VerdictNo | ProblemKind::DataLost | ProblemKind::VerdictCareful);
    if is_about_stored_data { FactSource::Nodes } else { FactSource::Computer }
}
