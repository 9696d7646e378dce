//! Keeps the names of all present files on this computer, so that any folder can be used without the line.

use std::time::Duration;

use super::rebase::IfUnreadable;
use super::{Base, Shows, Volume};
use crate::session::SessionError;

/// The first and the longest pause after a part of the names could not be fetched.
const RETRY: (Duration, Duration) = (Duration::from_secs(5), Duration::from_secs(600));

impl Volume {
    /// Fetches the names of the newest state that was read. It returns at once if they are here.
    pub async fn fetch_names(&self) -> Result<(), SessionError> {
        let mut keeper = self.names.lock().await;
        let state = self.newest.borrow().clone();
        Box::pin(keeper.keep(&self.session, &state)).await
    }

    pub(super) async fn keep_names(&self) {
        let mut newest = self.newest.subscribe();
        let mut pause = RETRY.0;
        loop {
            match self.fetch_names().await {
                Ok(()) => pause = RETRY.0,
                Err(error) => {
                    tracing::debug!(%error, "not all names are on this computer yet");
                    tokio::time::sleep(pause).await;
                    pause = RETRY.1.min(2 * pause);
                }
            }
            // The volume holds the sender. Nothing is read while the cluster is away.
            let _ = newest.changed().await;
        }
    }

    /// Goes back to the state whose names are all on this computer, if the cluster was given up before those of the
    /// shown one had come. No commit of this mount is newer. Returns whether that has changed the base.
    pub(super) async fn fall_back(&self) -> bool {
        let before = self.base();
        if !self.line.is_given_up() || self.settings.shows != Shows::Files || before.state.is_recalled() {
            return false;
        }
        let Some(state) = self.session.last_state().await else { return false };
        let base = Base::of(&self.session, state, Some(&before)).await;
        Box::pin(self.switch_base(&before, base, IfUnreadable::AssumeConflict)).await.is_ok()
    }
}
