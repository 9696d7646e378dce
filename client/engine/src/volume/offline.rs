//! Keeps the names of all live files on this computer, so that any folder can be used offline. It also
//! pins the state that the staged changes were made on.

use std::time::Duration;

use bytes::Bytes;

use super::rebase::IfUnreadable;
use super::{Base, Shows, Staging, Volume};
use crate::session::{Session, SessionError, State, pin_bases};

/// The first and the longest pause after a part of the names could not be fetched.
const RETRY: (Duration, Duration) = (Duration::from_secs(5), Duration::from_secs(600));

/// The pause after the names were fetched. Each new offline state syncs the disk, which commits need too.
const PAUSE: Duration = Duration::from_secs(1);

/// The bases that the staging's folder pins.
#[derive(Default)]
pub(super) struct PinnedBases {
    /// Their heads, the oldest first.
    heads: Vec<Bytes>,
    /// The journal's position when they were last chosen.
    position: u64,
}

impl Volume {
    /// Fetches the names of the newest state that was read. It returns at once if they are here.
    pub async fn fetch_names(&self) -> Result<(), SessionError> {
        let state = self.newest.borrow().clone();
        self.session.offline().fetch_names(&state).await
    }

    /// Pins a state that may become the base, beside those that the staging may have recorded.
    pub(super) fn pin_base(&self, next: &State) {
        let mut pinned = self.pinned.lock();
        let view = self.view();
        let Some(staging) = &view.staging else { return };
        let mut heads = Vec::new();
        if pinned.heads.is_empty() {
            // Empty heads stand for a base that is not known.
            heads.push(staging.resumed_base(&self.session).unwrap_or_default());
        } else if !staging.changes().is_empty() && staging.position() == pinned.position {
            // The journal records a newer base only with its next frame.
            heads.push(pinned.heads[0].clone());
        }
        heads.extend([view.base.state.encoded_heads(), next.encoded_heads()]);
        heads.dedup();
        pinned.position = staging.position();
        let folder = staging.folder.clone();
        drop(view);
        if heads != pinned.heads {
            pin_bases(&folder, &heads);
            pinned.heads = heads;
        }
    }

    /// Lets go of the bases if no change waits. It is the last call on a volume.
    pub fn unpin_bases(&self) {
        if let Some(staging) = self.view().staging.as_ref().filter(|staging| staging.changes().is_empty()) {
            pin_bases(&staging.folder, &[]);
        }
    }

    pub(super) async fn keep_names(&self) {
        self.session.offline().leave_names_to_mount();
        let mut newest = self.newest.subscribe();
        let mut pause = RETRY.0;
        loop {
            match self.fetch_names().await {
                Ok(()) => {
                    pause = RETRY.0;
                    tokio::time::sleep(PAUSE).await;
                }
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
        let Some(state) = self.session.offline().last_state().await else { return false };
        self.pin_base(&state);
        let base = Base::of(&self.session, state, Some(&before)).await;
        Box::pin(self.switch_base(&before, base, IfUnreadable::AssumeConflict)).await.is_ok()
    }
}

impl Staging {
    /// The heads of the state that the changes were made on, also if version 0.6 has left them.
    pub(super) fn resumed_base(&self, session: &Session) -> Option<Bytes> {
        if self.changes().is_empty() {
            return None;
        }
        self.base().cloned().or_else(|| session.offline().unrecorded_base(&self.folder))
    }
}
