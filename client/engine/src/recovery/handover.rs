//! The wait for a replaced computer's last backup, so that what has changed there comes over too.
//!
//! The old computer finds its successor in the vault, backs up once more, and stops. Only then are its keys retired.
//! The retirements are signed beforehand, so the words need not stay on the new computer meanwhile.

use potluck_proto::cert::Revocation;
use serde::{Deserialize, Serialize};

use super::computers::LostComputer;
use crate::computers::note_successor;
use crate::session::{Session, SessionError};

/// The old computer is retired after so many milliseconds, even without its last backup.
const PATIENCE_MS: u64 = 30 * 86_400_000;

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Handover {
    /// Milliseconds since 1970.
    until_ms: u64,
    retirements: Vec<Vec<u8>>,
}

impl Handover {
    /// Tells the `old` computer, through the vault. It needs the words and a quorum.
    pub(super) async fn begin(session: &Session, old: &LostComputer) -> Result<Self, SessionError> {
        let mut retirements = Vec::new();
        for listed in session.devices().list(&session.history().state_onwards().await?).await? {
            if !listed.revoked && old.devices.contains(&listed.cert.device()) {
                retirements.push(session.devices().sign_retirement(listed.cert.device())?.as_bytes().to_vec());
            }
        }
        note_successor(session, &old.devices).await?;
        Ok(Self { until_ms: session.now_ms().saturating_add(PATIENCE_MS), retirements })
    }

    pub(super) async fn is_overdue(&self, session: &Session) -> bool {
        if session.now_ms() >= self.until_ms {
            // This corrects a wrong clock, which must not cut the wait short.
            session.connection().check_clock().await;
        }
        session.now_ms() >= self.until_ms
    }

    /// Retires the old computer's keys. Returns whether that has worked for all of them.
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
