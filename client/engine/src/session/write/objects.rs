//! The present files as an object store, for servers with many callers.
//!
//! A read shows every commit that was acknowledged before it began, or fails. Changes that wait together share a
//! commit, which also carries the small files. Large files go beside it, one after the other, and hold no commit up.

mod bulk;
mod change;
mod desk;
mod error;
mod incoming;
mod notes;
mod queue;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::sync::{Mutex, Semaphore};
use tokio::time::Instant;

pub use self::change::Change;
use self::desk::{Desk, settled_heads};
pub use self::error::ObjectError;
pub use self::incoming::{Incoming, Uploaded};
pub use self::notes::Notes;
use crate::session::{Reader, Session};

/// Most uploads that hold more than a small file's bytes, about 3 MiB each. Further ones wait.
const LARGE_UPLOADS: usize = 32;

/// Files from this size on are held against the quota before their upload.
const ANNOUNCED: u64 = 1 << 20;

/// A server lives for weeks, while members and quotas change.
const REFRESH_INTERVAL: Duration = Duration::from_secs(30);

/// The last state that was asked for.
struct Look {
    /// It serves the callers with a lower ticket, as they came before it began.
    ticket: u64,
    files: Result<Reader, ObjectError>,
}

/// A vault's present files, shared by many callers.
pub struct Objects {
    session: Session,
    desk: Arc<Desk>,
    large: Arc<Semaphore>,
    tickets: AtomicU64,
    look: Mutex<Option<Look>>,
    /// The room in the quota that no upload has asked for, and when the nodes said so.
    unannounced: Mutex<Option<(Instant, u64)>>,
    refreshed: potluck_proto::sync::Mutex<Instant>,
}

impl Objects {
    /// It takes a writer's seat only while somebody writes.
    #[must_use]
    pub fn new(session: Session) -> Self {
        Self {
            desk: Desk::new(session.clone()),
            session,
            large: Arc::new(Semaphore::new(LARGE_UPLOADS)),
            tickets: AtomicU64::new(0),
            look: Mutex::default(),
            unannounced: Mutex::default(),
            refreshed: potluck_proto::sync::Mutex::new(Instant::now()),
        }
    }

    /// The session that it works in.
    #[must_use]
    pub fn session(&self) -> &Session {
        &self.session
    }

    /// The newest files, confirmed by a quorum. Callers that wait together share one question.
    pub fn view(&self) -> BoxFuture<'_, Result<Reader, ObjectError>> {
        self.follow_members();
        let own = self.tickets.fetch_add(1, Ordering::SeqCst);
        Box::pin(async move {
            let mut look = self.look.lock().await;
            if let Some(look) = look.as_ref().filter(|look| look.ticket > own) {
                return look.files.clone();
            }
            let ticket = self.tickets.load(Ordering::SeqCst);
            let files = self.newest().await;
            look.insert(Look { ticket, files }).files.clone()
        })
    }

    async fn newest(&self) -> Result<Reader, ObjectError> {
        let state = self.session.history().readable(&settled_heads(&self.session, None).await?).await?;
        if state.unread { Err(ObjectError::Incomplete) } else { Ok(self.session.reader(&state)) }
    }

    /// Begins to upload a file. It has no name until a [`Change`] puts it.
    #[must_use]
    pub fn upload(&self) -> Incoming {
        self.follow_members();
        Incoming::new(self.desk.clone(), self.large.clone())
    }

    /// The same for a file that its program needs in order to make room. It may exceed the quota by a little.
    #[must_use]
    pub fn upload_with_grace(&self) -> Incoming {
        self.upload().with_grace()
    }

    /// Fails if a large file would not fit into the quota uncompressed. Its first bytes would fill that until a prune.
    pub fn make_sure_of(&self, size: u64) -> BoxFuture<'_, Result<(), ObjectError>> {
        Box::pin(async move {
            if size < ANNOUNCED || !self.session.capacity().has_quota() {
                return Ok(());
            }
            let mut room = self.unannounced.lock().await;
            let (at, left) = match room.take().filter(|(at, left)| at.elapsed() < REFRESH_INTERVAL && *left >= size) {
                Some(known) => known,
                None => match self.session.capacity().quota().await.map(|quota| quota.room(self.session.scheme())) {
                    Some(left) if left < size => return Err(ObjectError::NoRoom { size, left }),
                    asked => (Instant::now(), asked.unwrap_or(u64::MAX)),
                },
            };
            *room = Some((at, left - size));
            Ok(())
        })
    }

    /// Begins a change of the newest files. All other writing waits for [`Change::end`], so upload first.
    pub fn change(&self) -> BoxFuture<'_, Result<Change, ObjectError>> {
        self.follow_members();
        Box::pin(async { Ok(Change::new(self.desk.turn(true).await?)) })
    }

    /// About how many bytes of files the vault stores, and how many more fit; `None` if no node says.
    pub fn room(&self) -> BoxFuture<'_, Option<(u64, u64)>> {
        Box::pin(async {
            let session = &self.session;
            let scheme = self.session.scheme();
            let (quota, used) = tokio::join!(session.capacity().quota(), session.capacity().on_nodes());
            let left = quota.map_or(u64::MAX, |quota| quota.room(scheme)).min(session.capacity().room_by_records());
            Some((used? / scheme.n() as u64 * scheme.k() as u64, left))
        })
    }

    fn follow_members(&self) {
        let mut refreshed = self.refreshed.lock();
        if refreshed.elapsed() >= REFRESH_INTERVAL {
            *refreshed = Instant::now();
            let cluster = self.session.cluster().clone();
            tokio::spawn(async move { cluster.try_refresh().await });
        }
    }
}
