//! Detects a *rollback*, and lets the user accept it.
//!
//! A rollback means that the cluster serves an older state than one of this computer's devices has seen, because the
//! nodes have lost the newer one. Accepting it makes the devices continue from the older state.

use super::observer::NEWEST_STATE;
use super::{Observer, TaskError, waiting};
use crate::session::{Freshness, Rollback, Session, State};

/// The state that the cluster serves, compared with what this device and this computer's device for nightly backups
/// have seen.
pub struct RollbackCheck<'a> {
    session: &'a Session,
    shown: State,
    nightly: Option<Rollback>,
}

impl<'a> RollbackCheck<'a> {
    /// Reads the newest state. Fails if it finds no rollback, and too few nodes answer to rule one out.
    pub async fn run(session: &'a Session, observer: &dyn Observer) -> Result<Self, TaskError> {
        let shown = waiting(observer, NEWEST_STATE, session.state()).await?;
        let nightly = waiting(observer, NEWEST_STATE, session.history().nightly_rollback()).await;
        // A rollback is certain even if some commit cannot be read.
        if let (Freshness::PossiblyStale(why), None, None) = (&shown.freshness, &shown.rollback, &nightly) {
            return Err(TaskError::RollbackUnknown(why.to_string()));
        }
        Ok(Self { session, shown, nightly })
    }

    /// Returns the state that the cluster serves.
    #[must_use]
    pub fn shown(&self) -> &State {
        &self.shown
    }

    /// Returns the rollback with the newest lost state, or `None` if there is nothing to accept.
    #[must_use]
    pub fn rollback(&self) -> Option<&Rollback> {
        self.shown.rollback.iter().chain(&self.nightly).max_by_key(|rollback| rollback.seen_ms)
    }

    /// Makes both devices continue from the state that the cluster serves. Ask the user first.
    pub fn accept(&self) -> Result<(), TaskError> {
        self.session.history().accept_rollback(&self.shown)?;
        if self.nightly.is_some() {
            self.session.history().accept_nightly_rollback(&self.shown)?;
        }
        Ok(())
    }
}
