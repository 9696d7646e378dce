//! Keeps a writer from committing on a state that the replicas have lost since it began.
//!
//! Replicas that go back to older images forget that state, its data and its inventory together. A commit would bring
//! back only the head, and no node would miss the data.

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

/// The newest state that a writer knows a quorum to have had.
pub(super) struct Footing {
    state: Seen,
    /// When a quorum last showed it, and how many connections had been made and had ended by then.
    shown: Instant,
    turnover: (u64, u64),
}

impl Footing {
    /// Heads without a settled quorum give no footing: later reads need not show them.
    pub(super) fn on(session: &Session, heads: &Heads) -> Self {
        let heads = if heads.stale.is_none() { &heads.heads[..] } else { &[] };
        let committed_ms = heads.iter().map(|head| head.created_ms).max().unwrap_or(0);
        let state = Seen { vector: joined(heads), committed_ms };
        Self { state, shown: Instant::now(), turnover: session.cluster().turnover() }
    }

    /// Adds an acknowledged commit.
    pub(super) fn raise(&mut self, vector: &VersionVector, committed_ms: u64) {
        self.state.vector.join(vector);
        self.state.committed_ms = committed_ms;
    }

    /// Reads the heads, and fails if a quorum has lost the footing.
    pub(in crate::session) async fn read_heads(&mut self, session: &Session) -> Result<Heads, SessionError> {
        let mut heads = session.history().read_heads().await?;
        if heads.lack(&self.state) && !matches!(heads.stale, None | Some(Stale::TooFew { answered: 0, .. })) {
            // Only a settled quorum can tell a lag from a loss, and the write must not be the one to wait for it.
            heads = writer::quorum(session, QUORUM_WAIT).await?;
        }
        if heads.stale.is_none() {
            if heads.lack(&self.state) {
                return Err(SessionError::RolledBack { seen_ms: self.state.committed_ms });
            }
            (self.shown, self.turnover) = (Instant::now(), session.cluster().turnover());
        }
        Ok(heads)
    }

    /// Reads the heads again if a replica may have gone back since, which ends its connection.
    pub(super) async fn confirm(&mut self, session: &Session) -> Result<(), SessionError> {
        let (made, ended) = session.cluster().turnover();
        // In the first second, the slower replicas are still being reached.
        if ended != self.turnover.1 || (made != self.turnover.0 && self.shown.elapsed() >= FRESH) {
            self.read_heads(session).await?;
        }
        Ok(())
    }
}
