//! Stores data again that has a weaker scheme than new data gets. A prune then frees the old copies.

use potluck_proto::planner::is_worth_recoding;
use serde::Serialize;

use super::{Notice, Observer, TaskError, waiting};
use crate::exit::ExitCode;
use crate::session::maintenance::recoding;
use crate::session::{Moved, Progress, Session, SessionError, State, Weak, Writer};

/// A nightly recode leaves the rest for the next night after so many milliseconds, so that no backup waits.
/// They are counted by the time of day, so a laptop that sleeps meanwhile stops soon after it wakes.
const NIGHT_MS: u64 = 16 * 3_600_000;

/// The weak data of a vault, as it was last found.
pub struct Recode<'a> {
    session: &'a Session,
    weak: Weak,
    is_nightly: bool,
}

/// The outcome of a recode.
#[derive(Debug, Serialize)]
pub struct Recoded {
    /// Chunks that have moved to new stripes.
    pub chunks: u64,
    /// Chunks and parts of trees that could not be read, and stay as they were.
    pub left: u64,
    /// The stripes that are still weak.
    pub weak: u64,
    /// What the recode has uploaded.
    pub stored_bytes: u64,
    /// The scheme of the new stripes, as "k+m".
    pub scheme: String,
    /// How many machines the new stripes may lose.
    pub losses_survived: usize,
    /// Why that is less than the scheme promises, if it is.
    #[serde(skip)]
    pub degraded: Option<String>,
    /// Why some parts were left.
    #[serde(skip)]
    pub why_left: Option<SessionError>,
}

impl Recoded {
    /// How the recode has ended.
    #[must_use]
    pub fn exit(&self) -> ExitCode {
        self.why_left.as_ref().map_or(ExitCode::Success, SessionError::exit)
    }
}

impl<'a> Recode<'a> {
    /// Finds the weak data of a state and its snapshots. It changes nothing.
    pub async fn plan(session: &'a Session, state: &State, observer: &dyn Observer) -> Result<Self, TaskError> {
        Self::within(session, state, None, observer).await
    }

    /// Finds what one night should store again unasked: the weakest data, as far as the room goes.
    /// The next backups keep theirs. Returns `None` if that has to wait for machines or for room.
    pub async fn plan_night(
        session: &'a Session,
        state: &State,
        observer: &dyn Observer,
    ) -> Result<Option<Self>, TaskError> {
        let budget = session.capacity().room_to_recode(session.maintenance().steady_growth(state).await).await;
        if budget == 0 || session.scheme_choice().for_now() != session.scheme() {
            return Ok(None);
        }
        let planned = Self::within(session, state, Some(budget), observer).await?;
        let weak = &planned.weak;
        let nodes = session.cluster().members().ring().len();
        let lags = weak.unread > 0 || weak.rest.is_some_and(|old| is_worth_recoding(old, session.scheme(), nodes));
        Ok((!weak.is_empty() || !lags).then_some(planned))
    }

    async fn within(
        session: &'a Session,
        state: &State,
        budget: Option<u64>,
        observer: &dyn Observer,
    ) -> Result<Self, TaskError> {
        let weak = waiting(
            observer,
            "nodes to tell how everything is coded",
            session.maintenance().weak_within(state, budget),
        )
        .await?;
        Ok(Self { session, weak, is_nightly: budget.is_some() })
    }

    /// What is left to do.
    #[must_use]
    pub fn weak(&self) -> &Weak {
        &self.weak
    }

    /// Stores the weak data again, with checkpoints.
    pub async fn run(
        &mut self,
        mut writer: Writer,
        progress: &Progress,
        observer: &dyn Observer,
    ) -> Result<Recoded, TaskError> {
        let until_ms = if self.is_nightly { self.session.now_ms().saturating_add(NIGHT_MS) } else { u64::MAX };
        let Moved { chunks, left, why } = recoding::recode_until(&mut writer, &self.weak, until_ms, progress).await?;
        observer.notice(Notice::Committing);
        let committed = writer.commit().await?;
        observer.notice(Notice::Conflicts(&committed.conflicts));
        // Another device may have written with the old scheme meanwhile.
        *self =
            Self::within(self.session, &self.session.state().await?, self.is_nightly.then_some(0), observer).await?;
        Ok(Recoded {
            chunks,
            left,
            weak: self.weak.stripes(),
            stored_bytes: committed.bytes_stored,
            scheme: self.session.scheme().to_string(),
            losses_survived: committed.losses_survived,
            degraded: committed.degraded,
            why_left: why,
        })
    }

    /// Records the weakest scheme, if that is known. Call it after the prune: until then, each night tries again.
    pub fn finish(self) -> Result<(), TaskError> {
        if self.weak.is_empty() && self.weak.unread == 0 {
            self.session.scheme_choice().set_recoded(&self.weak)?;
        }
        Ok(())
    }
}
