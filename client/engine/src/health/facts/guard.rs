//! How a vault is guarded against a thief, and whether one may be at work.

use std::time::Duration;

use potluck_proto::human::Span;
use serde::Serialize;
use tokio::sync::OnceCell;
use tokio::time::{Instant, timeout_at};

use crate::human;
use crate::session::{Session, SessionError, State};
use crate::tasks::deletions::LargeDeletion;

/// How long the search may take while a person waits.
pub(super) const DEADLINE: Duration = Duration::from_secs(10);

/// What a status says about theft.
#[derive(Debug, Clone, Default, Serialize)]
pub struct Guarded {
    /// This machine does not have the vault's secret.
    pub locked: bool,
    /// How often the keys have changed.
    pub epoch: u16,
    /// How long the nodes are to keep what a device deletes.
    pub delay_seconds: u64,
    /// The members whose version does not keep to that.
    pub outdated: Vec<String>,
    /// Bytes of shards that only the delay keeps, on the nodes that answer.
    pub waiting_bytes: u64,
    /// When the last of them is freed, in milliseconds since 1970.
    pub waiting_until_ms: Option<u64>,
    /// Large deletions and rewrites that can be undone.
    pub large_deletions: Vec<LargeDeletion>,
    /// A prune after this time, in milliseconds since 1970, has left out data that is in use.
    pub misled_since_ms: Option<u64>,
    /// Whether the last two are known.
    pub searched: bool,
    /// Which of them could not be searched for, each as a part of a sentence.
    pub unchecked: Vec<&'static str>,
}

impl Guarded {
    /// The part that needs no call.
    #[must_use]
    pub fn of(session: &Session) -> Self {
        let guard = session.access().guard();
        let locked = !guard.has_secret;
        let delay_seconds = guard.delay.as_secs();
        Self { locked, epoch: guard.epoch, delay_seconds, ..Self::default() }
    }

    /// Looks for signs of a thief, for so long. It keeps all that it has found by then.
    pub async fn search(&mut self, session: &Session, state: &State, patience: Duration) {
        let over = Instant::now() + patience;
        let past = OnceCell::new();
        let past = || past.get_or_init(async || session.history().past().await.with_catalog());
        let deletions = async { LargeDeletion::find(session, past().await, state).await };
        let misled = async {
            if self.delay_seconds > 0 {
                let replies = session.liveness().follow_live_set(0).await;
                self.waiting_bytes = replies.iter().map(|it| it.waiting).fold(0, u64::saturating_add);
                // After a prune or a restart, a node knows the date long before it has counted the bytes.
                let keeping = replies.iter().filter(|it| (it.waiting > 0 || !it.done) && it.waits_s > 0);
                let left_s = keeping.map(|it| it.waits_s).max();
                self.waiting_until_ms = left_s.map(|left_s| session.now_ms() + 1000 * left_s.min(self.delay_seconds));
            }
            if session.maintenance().endangered(state).await? > 0 {
                // Without the history, the advice undoes all that the nodes keep.
                self.misled_since_ms = Some(0);
                self.misled_since_ms = past().await.before_prunes_ms().or(Some(0));
            }
            Ok::<_, SessionError>(())
        };
        let (deletions, misled) =
            tokio::join!(timeout_at(over, Box::pin(deletions)), timeout_at(over, Box::pin(misled)));
        self.unchecked.clear();
        match deletions {
            Ok(Ok(found)) => self.large_deletions = found,
            _ => self.unchecked.push("large deletions"),
        }
        if !matches!(misled, Ok(Ok(()))) && self.misled_since_ms.is_none() {
            self.unchecked.push("prunes that leave out data in use");
        }
        self.searched = self.unchecked.is_empty();
    }

    /// The lock and the delay, in a line.
    #[must_use]
    pub fn text(&self) -> String {
        let delay = Span(Duration::from_secs(self.delay_seconds));
        let mut text = match self.delay_seconds {
            0 => "deleting has no delay".into(),
            _ if self.outdated.is_empty() => format!("what a device deletes is kept for {delay}"),
            _ => format!("the delay of {delay} does NOT hold until these are upgraded: {}", self.outdated.join(", ")),
        };
        if self.waiting_bytes > 0 {
            let until = self.waiting_until_ms.map(|ms| format!(", free again on {}", human::date(ms)));
            text += &format!(" ({} on the nodes now{})", human::size(self.waiting_bytes), until.unwrap_or_default());
        }
        match self.locked {
            true => format!("this machine does not have the words; {text}"),
            false => format!("whoever takes this machine has the words, until 'potluck vault lock'; {text}"),
        }
    }
}
