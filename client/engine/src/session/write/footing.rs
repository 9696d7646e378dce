//! Detects that the head replicas were rolled back while a writer was open.
//!
//! Replicas that are restored from older disk images lose a state together with its data and its inventory. A commit
//! on top of that state would bring back only the head, and no node would notice that the data is missing.

use std::time::Duration;

use potluck_proto::head::VersionVector;
use tokio::time::Instant;

use crate::cluster::Stale;
use crate::local::home::Seen;
use crate::session::history::state::{Heads, joined};
use crate::session::write::writer;
use crate::session::{Session, SessionError};

/// How long a writer assumes that no other device has committed. The next read or commit merges any write in that
/// window, like any other concurrent write.
pub(super) const FRESH: Duration = Duration::from_secs(1);

/// How long a writer waits for a read quorum.
pub(in crate::session) const QUORUM_WAIT: Duration = Duration::from_secs(30);

/// Remembers the newest state that a quorum has confirmed to a writer, in order to detect a rollback.
pub(super) struct Footing {
    state: Seen,
    /// When a quorum last returned `state`.
    confirmed_at: Instant,
    /// The number of connections that had been opened, and that had been closed, by then.
    turnover: (u64, u64),
}

impl Footing {
    /// Starts from these heads. Those of an unsettled quorum are ignored, because later reads need not return them.
    pub(super) fn on(session: &Session, heads: &Heads) -> Self {
        let heads = if heads.stale.is_none() { &heads.heads[..] } else { &[] };
        let committed_ms = heads.iter().map(|head| head.created_ms).max().unwrap_or(0);
        let state = Seen { vector: joined(heads), committed_ms };
        Self { state, confirmed_at: Instant::now(), turnover: session.cluster().turnover() }
    }

    /// Adds an acknowledged commit.
    pub(super) fn raise(&mut self, vector: &VersionVector, committed_ms: u64) {
        self.state.vector.join(vector);
        self.state.committed_ms = committed_ms;
    }

    /// Reads the heads. Fails with `RolledBack` if a quorum no longer has the remembered state.
    pub(in crate::session) async fn read_heads(&mut self, session: &Session) -> Result<Heads, SessionError> {
        let mut heads = session.history().read_heads().await?;
        if heads.lack(&self.state) && !matches!(heads.stale, None | Some(Stale::TooFew { answered: 0, .. })) {
            // Only a settled quorum can distinguish a lag from a loss, so wait for one here, before the head is
            // written.
            heads = writer::quorum(session, QUORUM_WAIT).await?;
        }
        if heads.stale.is_none() {
            if heads.lack(&self.state) {
                return Err(SessionError::RolledBack { seen_ms: self.state.committed_ms });
            }
            self.confirmed_at = Instant::now();
            self.turnover = session.cluster().turnover();
        }
        Ok(heads)
    }

    /// Checks the heads again if connections have changed. A replica cannot be rolled back without losing its
    /// connection.
    pub(super) async fn confirm(&mut self, session: &Session) -> Result<(), SessionError> {
        let (opened, closed) = session.cluster().turnover();
        let (opened_before, closed_before) = self.turnover;
        // New connections are normal in the first second, while the slower replicas are still being dialled.
        if closed != closed_before || (opened != opened_before && self.confirmed_at.elapsed() >= FRESH) {
            self.read_heads(session).await?;
        }
        Ok(())
    }
}
