//! How a task tells its front end what it meets on the way.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use super::TaskError;
use crate::archive::{Event, Reporter, RestoreError};
use crate::session::{ListedSnapshot, Progress, Session, State};
use crate::vault::merge::Conflict;

/// After waiting this long, say what for.
pub const PATIENCE: Duration = Duration::from_secs(3);

/// Hears the notices of a task, and the events of the jobs that it runs.
pub trait Observer: Reporter {
    /// Handles one notice. The task waits until this returns.
    fn notice(&self, notice: Notice<'_>);

    /// The task has waited some seconds for `what`. The result, such as a spinner, is dropped when the wait ends.
    fn waiting_for(&self, _what: &str) -> Box<dyn Send> {
        Box::new(())
    }

    /// The task begins a long step, such as "pruning". The result, such as a bar, is dropped when the step ends.
    fn working_on(&self, _what: &str, _progress: &Arc<Progress>, _session: &Session) -> Box<dyn Send> {
        Box::new(())
    }
}

/// An observer that hears nothing.
#[derive(Debug, Clone, Copy)]
pub struct Unobserved;

impl Reporter for Unobserved {
    fn report(&self, _: Event<'_>) {}
}

impl Observer for Unobserved {
    fn notice(&self, _: Notice<'_>) {}
}

/// Something that may surprise the user. The task goes on after each of these.
#[derive(Debug)]
#[expect(missing_docs, reason = "each variant describes its fields")]
pub enum Notice<'a> {
    /// The task changes this state. See its freshness, and whether it is behind.
    BuildsOn(&'a State),
    /// The commit has kept both versions of these files.
    Conflicts(&'a [Conflict]),
    /// The backup of the snapshot that was picked did not finish.
    Incomplete(&'a ListedSnapshot),
    /// "latest" is `picked`, because the snapshot that is `ahead` is dated in the future.
    PassedOver { ahead: &'a ListedSnapshot, picked: &'a ListedSnapshot },
    /// This snapshot is newer than "latest", and does not count because its device is revoked.
    ByRevoked(&'a ListedSnapshot),
    /// "latest" was made by a device that is not the owner's.
    ByGuest(&'a ListedSnapshot),
    /// The filter fits no snapshot.
    NoMatch(TaskError),
    /// A rule keeps this tag, and no snapshot has it.
    UnknownTag(&'a str),
    /// This tag was to be removed, and the snapshot does not have it.
    NotTagged(&'a ListedSnapshot, &'a str),
    /// A recode has stored its data, and commits now.
    Committing,
    /// A prune has met lost data. These sentences say what it has mended, and what stays damaged.
    Mended(&'a str),
    /// This gift has ended before its time.
    GiftEnded(&'a str),
    /// A prune has kept the data of this gift, which ends at `until_ms`.
    GiftHolds { gift: &'a str, until_ms: u64 },
    /// A prune has published its live set, and waits for the nodes to follow it.
    Swept,
    /// The archive's format cannot hold this path.
    NotPackable(&'a [u8]),
    /// A file proved partly lost while it was being packed, so the archive has zeros in place of those bytes. A member
    /// whose name is the `key` followed by the `note_suffix` lists them.
    PackedWithZeros { key: &'a [u8], note_suffix: &'a str },
    /// A drill could not restore `key`.
    NotRestored { key: &'a [u8], why: Option<RestoreError> },
    /// A drill has restored this path, and it differs from its unchanged original.
    Differs(&'a [u8]),
}

/// Waits for `work`. If that takes long, the observer hears that the wait is for `what`.
pub async fn waiting<T>(observer: &dyn Observer, what: &str, work: impl Future<Output = T>) -> T {
    with_patience(PATIENCE, work, || observer.waiting_for(what)).await
}

/// What a task waits for before it writes.
pub(crate) const NEWEST_STATE: &str = "the vault's newest state from enough nodes";

/// Waits for `work`. After `patience`, calls `notice` and holds its result until the work is done.
async fn with_patience<T, N>(patience: Duration, work: impl Future<Output = T>, notice: impl FnOnce() -> N) -> T {
    let mut work = pin!(work);
    if let Ok(done) = tokio::time::timeout(patience, &mut work).await {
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
    async fn who_waits_for_long_is_told_for_what_and_nobody_else() {
        let untold = || panic!("told of what was done at once");
        assert_eq!(with_patience(Duration::MAX, async { 1 }, untold).await, 1);
        // This work finishes only after the notice.
        let (tell, told) = oneshot::channel();
        assert_eq!(with_patience(Duration::ZERO, told, || tell.send(2).unwrap()).await, Ok(2));
    }
}
