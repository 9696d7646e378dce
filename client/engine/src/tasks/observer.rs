//! The interface through which a running task reports progress and warnings to its front end.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use super::TaskError;
use crate::archive::{Event, Reporter, RestoreError};
use crate::session::{ListedSnapshot, Progress, Session, State};
use crate::vault::merge::Conflict;

/// After a wait of this length, the user is told what the task is waiting for.
pub const SLOW_WAIT_THRESHOLD: Duration = Duration::from_secs(3);

/// Receives a task's notices, and the events of the backups and restores that it runs.
pub trait Observer: Reporter {
    /// Handles one notice. The task waits until this returns.
    fn notice(&self, notice: Notice<'_>);

    /// Called when a wait has lasted some seconds, with what the task is waiting for. The result, such as a spinner, is
    /// dropped when the wait ends.
    fn waiting_for(&self, _what: &str) -> Box<dyn Send> {
        Box::new(())
    }

    /// Called when a long step such as "pruning" begins. The result, such as a progress bar, is dropped when it ends.
    fn working_on(&self, _what: &str, _progress: &Arc<Progress>, _session: &Session) -> Box<dyn Send> {
        Box::new(())
    }
}

/// An observer that ignores everything.
#[derive(Debug, Clone, Copy)]
pub struct Unobserved;

impl Reporter for Unobserved {
    fn report(&self, _: Event<'_>) {}
}

impl Observer for Unobserved {
    fn notice(&self, _: Notice<'_>) {}
}

/// An event that the user should know about. The task continues after each of these.
#[derive(Debug)]
#[expect(missing_docs, reason = "each variant describes its fields")]
pub enum Notice<'a> {
    /// The task will build its change on this state. The front end warns if the state may be stale or lack commits.
    BaseState(&'a State),
    /// The commit has kept both versions of these files.
    Conflicts(&'a [Conflict]),
    /// The backup of the snapshot that was picked did not finish.
    Incomplete(&'a ListedSnapshot),
    /// The user has asked for the snapshot "latest". It is `picked`, because the newer one that is `ahead` is dated in
    /// the future.
    FutureSnapshotSkipped { ahead: &'a ListedSnapshot, picked: &'a ListedSnapshot },
    /// This snapshot is newer than "latest", and does not count because its device is revoked.
    ByRevoked(&'a ListedSnapshot),
    /// "latest" was made by a device that is not the owner's.
    ByGuest(&'a ListedSnapshot),
    /// The filter matches no snapshot.
    NoMatch(TaskError),
    /// A rule keeps this tag, and no snapshot has it.
    UnknownTag(&'a str),
    /// This tag was to be removed, and the snapshot does not have it.
    NotTagged(&'a ListedSnapshot, &'a str),
    /// A recode, which re-encodes stripes with a stronger scheme, has stored its data and commits now.
    RecodeCommitting,
    /// A prune found lost data. The text says what it has repaired, and what remains damaged.
    TreesRepaired(&'a str),
    /// This gift, a file or folder that is shared with another member, was ended before its expiry.
    GiftEnded(&'a str),
    /// A prune has kept the data of this gift, which ends at `until_ms`.
    GiftKeepsData { gift: &'a str, until_ms: u64 },
    /// A prune has published its live set, and waits for the nodes to apply it.
    LiveSetPublished,
    /// The format of the archive that `dump` writes (tar or zip) cannot represent this path.
    UnsupportedInArchive(&'a [u8]),
    /// The file `key` proved partly lost while `dump` was writing it, so the archive has zeros in place of those bytes.
    /// An extra file in the archive lists them. Its name is `key` followed by `note_suffix`.
    PackedWithZeros { key: &'a [u8], note_suffix: &'a str },
    /// A drill, which is a test restore of random files, could not restore `key`.
    NotRestored { key: &'a [u8], why: Option<RestoreError> },
    /// A drill has restored this path, and it differs from its unchanged original.
    DrillMismatch(&'a [u8]),
}

/// Awaits `work`. If that takes long, reports to the observer that the task is waiting for `what`.
pub async fn waiting<T>(observer: &dyn Observer, what: &str, work: impl Future<Output = T>) -> T {
    notify_if_slow(SLOW_WAIT_THRESHOLD, work, || observer.waiting_for(what)).await
}

/// What a task is waiting for while it opens a `Writer`, as an argument for [`waiting`].
pub(crate) const NEWEST_STATE: &str = "the vault's newest state from enough nodes";

/// Awaits `work`. After `delay`, calls `notice` and holds its result until the work is done.
async fn notify_if_slow<T, N>(delay: Duration, work: impl Future<Output = T>, notice: impl FnOnce() -> N) -> T {
    let mut work = pin!(work);
    if let Ok(done) = tokio::time::timeout(delay, &mut work).await {
        return done;
    }
    let _notice = notice();
    work.await
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test]
    async fn only_a_slow_wait_is_reported() {
        let must_not_notify = || panic!("told of what was done at once");
        assert_eq!(notify_if_slow(Duration::MAX, async { 1 }, must_not_notify).await, 1);
        // This work finishes only after the notice.
        let (sender, receiver) = oneshot::channel();
        assert_eq!(notify_if_slow(Duration::ZERO, receiver, || sender.send(2).unwrap()).await, Ok(2));
    }
}
