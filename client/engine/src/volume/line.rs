//! One clock for all calls of a volume that need the cluster.
//!
//! A router's restart must not fail a copy, and a laptop on a train must not hang. So calls wait until two minutes
//! after the last contact, and fail at once from then on. Contact is an answer from a quorum: a node on this very
//! computer also answers without the line.

use std::time::Duration;

use potluck_proto::sync::Mutex;
use tokio::time::{Instant, sleep, timeout_at};

use super::Volume;
use crate::ExitCode;
use crate::cluster::{ReadError, Stale};
use crate::session::SessionError;

/// For so long after the last contact, calls wait for the cluster.
const PATIENCE: Duration = Duration::from_secs(120);

/// For so long after the cluster's return, a call that fails is repeated. Nodes come back one by one.
const RETURN: Duration = Duration::from_secs(30);

/// The pause between two looks, and before a call is repeated.
const PAUSE: Duration = Duration::from_secs(1);

/// What is known of the way to the cluster.
#[derive(Clone, Copy)]
struct Contact {
    /// `None` in a mount that has started offline, until the cluster answers.
    last: Option<Instant>,
    is_up: bool,
    /// When the cluster last came back.
    returned: Option<Instant>,
    /// When the last look ended.
    looked: Instant,
}

impl Contact {
    /// Until when calls wait for a cluster that is away. `None` if they no longer do.
    fn deadline(&self) -> Option<Instant> {
        self.last.map(|last| last + PATIENCE).filter(|deadline| Instant::now() < *deadline)
    }
}

pub(super) struct Line {
    contact: Mutex<Contact>,
    /// All calls that wait share one look.
    looking: tokio::sync::Mutex<()>,
}

impl Line {
    pub(super) fn new(is_up: bool) -> Self {
        let now = Instant::now();
        let contact = Contact { last: is_up.then_some(now), is_up, returned: None, looked: now };
        Self { contact: Mutex::new(contact), looking: tokio::sync::Mutex::default() }
    }

    fn contact(&self) -> Contact {
        *self.contact.lock()
    }

    /// Whether the cluster is away, and calls still wait for it.
    pub(super) fn is_awaited(&self) -> bool {
        let contact = self.contact();
        !contact.is_up && contact.deadline().is_some()
    }

    pub(super) fn is_given_up(&self) -> bool {
        let contact = self.contact();
        !contact.is_up && contact.deadline().is_none()
    }
}

/// Whether absent nodes can explain an error.
pub(super) fn may_be_absence(error: &SessionError) -> bool {
    matches!(error, SessionError::Read(ReadError::NotFound { .. } | ReadError::Unreadable { .. }))
        || error.exit() == ExitCode::Unavailable
}

impl Volume {
    /// Notes whether a quorum has just answered.
    pub(super) fn note_contact(&self, is_up: bool) {
        let mut contact = self.line.contact.lock();
        let now = Instant::now();
        if is_up {
            contact.last = Some(now);
            contact.returned = if contact.is_up { contact.returned } else { Some(now) };
        }
        contact.is_up = is_up;
        contact.looked = now;
        self.session.cluster().spare_absent_nodes(!is_up);
    }

    /// Asks for a quorum, unless a look that ends meanwhile has done that.
    pub(super) async fn look_at_line(&self) {
        let asked = Instant::now();
        let _turn = self.line.looking.lock().await;
        if self.line.contact().looked > asked {
            return;
        }
        let cluster = self.session.cluster();
        if !self.line.contact().is_up {
            cluster.try_refresh().await;
        }
        let stale = cluster.heads().read_heads(self.session.vault_id()).await.stale;
        self.note_contact(!matches!(stale, Some(Stale::TooFew { .. })));
    }

    /// Waits for the cluster after a call has failed. Returns whether to repeat that call. With the cluster there all
    /// along, the failure has another cause.
    pub(super) async fn awaits_cluster(&self) -> bool {
        loop {
            let is_refused = self.session.cluster().members().cut_off().is_some_and(|why| why.revoked);
            let contact = self.line.contact();
            match contact.deadline() {
                _ if is_refused => return false,
                Some(deadline) => _ = timeout_at(deadline, self.look_at_line()).await,
                None if contact.is_up => self.look_at_line().await,
                None => return false,
            }
            let contact = self.line.contact();
            if contact.is_up && contact.deadline().is_some() {
                let has_returned = contact.returned.is_some_and(|returned| returned.elapsed() < RETURN);
                if has_returned {
                    sleep(PAUSE).await;
                }
                return has_returned;
            }
            if !contact.is_up && contact.deadline().is_some() {
                sleep(PAUSE).await;
            }
        }
    }
}
