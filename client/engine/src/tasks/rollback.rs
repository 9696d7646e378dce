//! Lets a machine go on after the nodes have lost the newest state that one of its devices has seen.

use super::observer::NEWEST_STATE;
use super::{Observer, TaskError, waiting};
use crate::session::{Freshness, Rollback, Session, State};

/// What the cluster shows, compared with what this device and its nightly device have seen.
pub struct Comparison<'a> {
    session: &'a Session,
    shown: State,
    nightly: Option<Rollback>,
}

impl<'a> Comparison<'a> {
    /// Reads the newest state. Fails if it finds no rollback, and too few nodes answer to rule one out.
    pub async fn make(session: &'a Session, observer: &dyn Observer) -> Result<Self, TaskError> {
        let shown = waiting(observer, NEWEST_STATE, session.state()).await?;
        let nightly = waiting(observer, NEWEST_STATE, session.history().nightly_rollback()).await;
        // A rollback is certain even if some commit cannot be read.
        if let (Freshness::PossiblyStale(why), None, None) = (&shown.freshness, &shown.rollback, &nightly) {
            return Err(TaskError::RollbackUnknown(why.to_string()));
        }
        Ok(Self { session, shown, nightly })
    }

    /// The state that the cluster shows.
    #[must_use]
    pub fn shown(&self) -> &State {
        &self.shown
    }

    /// The newest state that was seen and is not shown; `None` if there is nothing to accept.
    #[must_use]
    pub fn rollback(&self) -> Option<&Rollback> {
        self.shown.rollback.iter().chain(&self.nightly).max_by_key(|rollback| rollback.seen_ms)
    }

    /// Makes both devices go on from the state that is shown. Ask the user first.
    pub fn accept(&self) -> Result<(), TaskError> {
        self.session.history().accept_rollback(&self.shown)?;
        if self.nightly.is_some() {
            self.session.history().accept_nightly_rollback(&self.shown)?;
        }
        Ok(())
    }
}
