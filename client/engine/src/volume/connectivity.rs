//! Tracks whether the cluster is reachable, and decides how long a volume's operations wait for it.
//!
//! A router restart must not fail a running `cp`, but an offline laptop must not hang. Operations therefore wait until
//! two minutes after the last contact, and fail immediately from then on. *Contact* means an answer from a quorum of
//! head replicas, because a node on this computer also answers when the network is down. A *probe* reads the vault's
//! heads, only to test for contact.

use std::time::Duration;

use potluck_proto::sync::Mutex;
use tokio::time::{Instant, sleep, timeout_at};

use crate::ExitCode;
use crate::cluster::{ReadError, StaleReason};
use crate::session::{Session, SessionError};

/// How long after the last contact operations still wait for the cluster.
const OUTAGE_GRACE_PERIOD: Duration = Duration::from_secs(120);

/// How long after a reconnection failed operations are retried. Nodes become reachable one by one.
const RECONNECT_WINDOW: Duration = Duration::from_secs(30);

/// The pause between two probes, and before an operation is retried.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// The results of recent probes.
#[derive(Clone, Copy)]
struct ContactHistory {
    /// The time of the last contact; `None` if the mount started offline and has had none.
    last: Option<Instant>,
    is_up: bool,
    /// When the cluster last became reachable again.
    reconnected: Option<Instant>,
    /// When the last probe ended.
    last_probe: Instant,
}

impl ContactHistory {
    /// Returns the time until which operations wait for the cluster, or `None` if that time has passed.
    fn deadline(&self) -> Option<Instant> {
        self.last.map(|last| last + OUTAGE_GRACE_PERIOD).filter(|deadline| Instant::now() < *deadline)
    }
}

/// A volume's knowledge of whether the cluster is reachable.
pub(super) struct Connectivity {
    session: Session,
    contact: Mutex<ContactHistory>,
    /// Held during a probe, so that all waiting operations share one.
    probe_lock: tokio::sync::Mutex<()>,
}

impl Connectivity {
    /// Creates the tracker. `is_up` says whether the cluster was reachable when the mount started.
    pub(super) fn new(session: Session, is_up: bool) -> Self {
        let now = Instant::now();
        let contact = ContactHistory { last: is_up.then_some(now), is_up, reconnected: None, last_probe: now };
        Self { session, contact: Mutex::new(contact), probe_lock: tokio::sync::Mutex::default() }
    }

    fn contact(&self) -> ContactHistory {
        *self.contact.lock()
    }

    /// Whether the cluster is unreachable, and operations still wait for it.
    pub(super) fn is_in_grace_period(&self) -> bool {
        let contact = self.contact();
        !contact.is_up && contact.deadline().is_some()
    }

    /// Whether the cluster has been unreachable for so long that operations fail immediately.
    pub(super) fn is_offline(&self) -> bool {
        let contact = self.contact();
        !contact.is_up && contact.deadline().is_none()
    }

    /// Records whether a quorum has just answered.
    pub(super) fn record_contact(&self, is_up: bool) {
        let mut contact = self.contact.lock();
        let now = Instant::now();
        if is_up {
            contact.last = Some(now);
            if !contact.is_up {
                contact.reconnected = Some(now);
            }
        }
        contact.is_up = is_up;
        contact.last_probe = now;
        self.session.cluster().skip_down_nodes(!is_up);
    }

    /// Checks whether a quorum answers, unless a concurrent probe has just done so.
    pub(super) async fn probe(&self) {
        let asked = Instant::now();
        let _guard = self.probe_lock.lock().await;
        if self.contact().last_probe > asked {
            return;
        }
        let cluster = self.session.cluster();
        if !self.contact().is_up {
            cluster.try_refresh().await;
        }
        let stale = cluster.heads().read_heads(self.session.vault_id()).await.stale;
        self.record_contact(!matches!(stale, Some(StaleReason::TooFew { .. })));
    }

    /// Waits for the cluster after an operation has failed, and returns whether to retry the operation. If the cluster
    /// was reachable all along, the failure has another cause, and the result is `false`.
    pub(super) async fn wait_for_retry(&self) -> bool {
        loop {
            let is_revoked = self.session.cluster().members().disconnection().is_some_and(|reason| reason.is_revoked);
            if is_revoked {
                return false;
            }

            let contact = self.contact();
            match contact.deadline() {
                // Probe, but not beyond the end of the grace period.
                Some(deadline) => _ = timeout_at(deadline, self.probe()).await,
                // The last contact succeeded but is old, so its result says nothing about the present.
                None if contact.is_up => self.probe().await,
                // The outage has outlasted the grace period.
                None => return false,
            }

            // If the cluster answers, retry only after a reconnection. If it does not, pause and probe again.
            let contact = self.contact();
            if contact.is_up && contact.deadline().is_some() {
                let just_reconnected =
                    contact.reconnected.is_some_and(|reconnected| reconnected.elapsed() < RECONNECT_WINDOW);
                if just_reconnected {
                    sleep(PROBE_INTERVAL).await;
                }
                return just_reconnected;
            }
            if !contact.is_up && contact.deadline().is_some() {
                sleep(PROBE_INTERVAL).await;
            }
        }
    }
}

/// Whether unreachable nodes could be the cause of an error.
pub(super) fn may_be_outage(error: &SessionError) -> bool {
    matches!(error, SessionError::Read(ReadError::NotFound { .. } | ReadError::Unreadable { .. }))
        || error.exit() == ExitCode::Unavailable
}
