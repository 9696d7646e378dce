//! Waits for the last backup of a computer that is being replaced, so that its latest changes are recovered too.
//!
//! The old computer finds a record in the vault that names its successor, backs up once more, and stops. Only then are
//! its devices *retired*: they lose access, but their backups stay trusted. The retirements are signed in advance, so
//! the recovery phrase need not stay on the new computer meanwhile.

use potluck_proto::cert::Revocation;
use potluck_proto::time_units::DAY_MS;
use serde::{Deserialize, Serialize};

use super::computers::BackedUpComputer;
use crate::computers::note_successor;
use crate::session::{Session, SessionError};

/// The old computer is retired after this many milliseconds, even without its last backup.
const HANDOVER_TIMEOUT_MS: u64 = 30 * DAY_MS;

/// The saved state of that wait.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Handover {
    /// The deadline, in milliseconds since 1970.
    until_ms: u64,
    /// The signed retirements of the old computer's devices, not published yet.
    retirements: Vec<Vec<u8>>,
}

impl Handover {
    /// Signs the retirements, and notifies the `old` computer through the vault. It needs the recovery phrase and a
    /// quorum.
    pub(super) async fn begin(session: &Session, old: &BackedUpComputer) -> Result<Self, SessionError> {
        let mut retirements = Vec::new();
        for listed in session.devices().list(&session.history().confirmed_state().await?).await? {
            if !listed.revoked && old.devices.contains(&listed.cert.device()) {
                retirements.push(session.devices().sign_retirement(listed.cert.device())?.as_bytes().to_vec());
            }
        }
        note_successor(session, &old.devices).await?;
        Ok(Self { until_ms: session.now_ms().saturating_add(HANDOVER_TIMEOUT_MS), retirements })
    }

    /// Returns whether the deadline for the last backup has passed.
    pub(super) async fn is_overdue(&self, session: &Session) -> bool {
        if session.now_ms() >= self.until_ms {
            // This corrects a wrong clock, which must not cut the wait short.
            session.connection().check_clock().await;
        }
        session.now_ms() >= self.until_ms
    }

    /// Publishes the retirements. Returns whether that has succeeded for all of the old computer's keys.
    pub(super) async fn retire(&self, session: &Session) -> Result<bool, SessionError> {
        let mut are_all_retired = true;
        for signed in &self.retirements {
            are_all_retired &= match Revocation::decode(signed) {
                Ok(retirement) => session.devices().publish_retirement(retirement).await?,
                Err(_) => false,
            };
        }
        Ok(are_all_retired)
    }
}
