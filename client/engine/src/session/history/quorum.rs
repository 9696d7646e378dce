//! Waits until a quorum of the head replicas returns the vault's heads. A writer needs that before it changes anything.

use std::time::Duration;

use tokio::time::Instant;

use super::state::Heads;
use crate::cluster::StaleReason;
use crate::session::{Session, SessionError};

/// How long a writer waits for a read quorum.
pub(in crate::session) const QUORUM_TIMEOUT: Duration = Duration::from_secs(30);

/// Time between two reads of the heads.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Reads heads from a quorum, and retries for up to `quorum_timeout`.
///
/// A quorum's answer may still be uncertain. It is accepted unless it lacks a state that this device has seen, and any
/// heads that it misses are merged later. There are two such answers:
///
/// - `Unsettled`: the replicas are still catching up after a change of the ring.
/// - `NotWrittenBack`: less than a quorum has one of the heads, and copying it to the other replicas has failed.
pub(in crate::session) async fn read_quorum_heads(
    session: &Session,
    quorum_timeout: Duration,
) -> Result<Heads, SessionError> {
    let deadline = Instant::now() + quorum_timeout;
    loop {
        let heads = session.history().read_heads().await?;
        match &heads.stale {
            None => return Ok(heads),
            Some(stale @ StaleReason::TooFew { .. }) if stale.is_hopeless() || Instant::now() >= deadline => {
                return Err(SessionError::NoQuorum(stale.clone()));
            }
            Some(StaleReason::Unsettled { .. } | StaleReason::NotWrittenBack) if heads.rollback.is_none() => {
                return Ok(heads);
            }
            // The heads lack a state that this device has seen, and the replicas have not learned it by the deadline.
            // Since their answer is uncertain, this is reported as a missing quorum, and not as a rollback.
            Some(stale @ (StaleReason::Unsettled { .. } | StaleReason::NotWrittenBack))
                if Instant::now() >= deadline =>
            {
                return Err(SessionError::NoQuorum(stale.clone()));
            }
            Some(_) => tokio::time::sleep(POLL_INTERVAL).await,
        }
    }
}
