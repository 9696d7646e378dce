//! Frees the space that no file or snapshot needs. It refuses while unreadable data might still lead to that space.
//!
//! [`Prune::plan`], [`Prune::accept`] and [`AcceptedPrune::run`] follow each other, so no guard can be left out.

pub(super) mod mending;
pub mod reclaimable;

use std::time::Duration;

use potluck_proto::wire::FollowLiveSetReply;
use serde::Serialize;
use tokio::time::Instant;

use super::observer::NEWEST_STATE;
use super::{Notice, Observer, TaskError, waiting};
use crate::exit::ExitCode;
use crate::session::maintenance::{losses, pruning};
use crate::session::write::writer;
use crate::session::{Absent, Loss, Losses, Plan, Progress, Session, SessionError, State, Writer, is_loss};

/// The default of [`PruneOptions::max_unused`].
pub const MAX_UNUSED: u8 = 30;

/// The name of a loss: commits that only lost nodes know, and that may come back.
pub const COMMITS: &str = "commits";

/// The name of a loss: a newest state that cannot be read at all, with all files and snapshots.
pub const STATE: &str = "state";

/// How long to wait for the nodes after a prune, and how often to poll them.
const PATIENCE: Duration = Duration::from_secs(30);
const PAUSE: Duration = Duration::from_millis(500);

/// How to prune.
#[derive(Debug, Clone)]
pub struct PruneOptions {
    /// A stripe is repacked if more than this percentage of it is unused.
    pub max_unused: u8,
    /// The losses that the user gives up: [`COMMITS`], [`STATE`], "files", "snapshots", or a snapshot's id.
    pub accept_loss: Vec<String>,
    /// Ends the delay of all that has been deleted. If the vault has one, the session needs its words.
    pub now: bool,
}

impl Default for PruneOptions {
    fn default() -> Self {
        Self { max_unused: MAX_UNUSED, accept_loss: Vec::new(), now: false }
    }
}

impl PruneOptions {
    fn accepts(&self, loss: &str) -> bool {
        self.accept_loss.iter().any(|name| name == loss)
    }

    /// What a prune of this state would do. It changes nothing.
    pub async fn plan(&self, session: &Session, state: &State, observer: &dyn Observer) -> Result<Plan, SessionError> {
        let plan = session.maintenance().plan_prune(state, f64::from(self.max_unused) / 100.0);
        waiting(observer, "nodes to report the vault's size", plan).await
    }
}

/// A prune that is planned.
pub struct Prune {
    plan: Plan,
    writer: Writer,
    /// Its state is not committed yet, and may need stripes that the last live set has put into the trash.
    must_hold: bool,
    now: bool,
    accept_loss: Vec<String>,
}

/// A prune whose losses, if it has any, the user has given up.
pub struct AcceptedPrune(Prune);

/// The outcome of a prune.
#[derive(Debug, Serialize)]
pub struct PruneOutcome {
    /// The stripes that files and snapshots need.
    pub stripes: u64,
    /// Their live bytes.
    pub needed_bytes: u64,
    /// Chunks that have moved to new stripes.
    pub moved_chunks: u64,
    /// What the prune has uploaded.
    pub stored_bytes: u64,
    /// The vault's shards in the nodes' trash.
    pub trash_shards: u64,
    /// Their size.
    pub trash_bytes: u64,
    /// Bytes of shards that stay until the vault's delay is over.
    pub waiting_bytes: u64,
    /// Whether all nodes that answer have finished. If not, more will go to the trash.
    pub done: bool,
    /// Why the new data survives fewer losses than its scheme promises, if it does.
    #[serde(skip)]
    pub degraded: Option<String>,
    /// How many chunks could not be read and stay where they were, and why.
    #[serde(skip)]
    pub unmoved: Option<(u64, SessionError)>,
}

impl PruneOutcome {
    /// How the prune has ended.
    #[must_use]
    pub fn exit(&self) -> ExitCode {
        self.unmoved.as_ref().map_or(ExitCode::Success, |(_, why)| why.exit())
    }
}

impl Prune {
    /// Takes a writer's seat, and plans on the newest state. After a loss, it first commits what can be mended.
    pub async fn plan(session: &Session, options: &PruneOptions, observer: &dyn Observer) -> Result<Self, TaskError> {
        let (mut writer, is_anew) = begin(session, options, observer).await?;
        // A merge across live sets reads all trees, so it can be committed only after their lost parts are given up.
        let unsettled = match if is_anew { None } else { pruning::settle(&mut writer).await.err() } {
            Some(error) if !is_loss(&error) => return Err(error.into()),
            loss => loss,
        };
        let is_merging = unsettled.is_some();
        if is_merging {
            // That writer may have merged heads that its base lacks, and lost files are dropped by name.
            drop(writer);
            writer = waiting(observer, NEWEST_STATE, session.writer()).await?;
        }
        let mut plan = options.plan(session, writer.base(), observer).await?;
        // A writer that gives up a state, or whose merge is blocked, may not commit before the losses are accepted.
        if plan.lacks_data && !is_anew && !is_merging {
            let mended = mending::mend(&mut writer, observer).await?;
            if let Some(text) = mending::told(&mended) {
                observer.notice(Notice::Mended(&text));
                plan = options.plan(session, writer.base(), observer).await?;
            }
        }
        if writer.base().behind {
            if !is_anew && !options.accepts(COMMITS) {
                return Err(TaskError::Behind);
            }
            writer.accept_loss();
        }
        if let Some(error) = unsettled.filter(|_| plan.losses.all.is_empty() || !pruning::has_files_of_base(&writer)) {
            return Err(error.into());
        }
        Ok(Self {
            plan,
            writer,
            must_hold: is_anew || is_merging,
            now: options.now,
            accept_loss: options.accept_loss.clone(),
        })
    }

    /// What it will do, and the losses that it has found.
    #[must_use]
    pub fn planned(&self) -> &Plan {
        &self.plan
    }

    /// Gives up the losses that were found. Fails unless the options accept every one.
    pub async fn accept(mut self) -> Result<AcceptedPrune, TaskError> {
        let losses = &self.plan.losses;
        if !losses.all.is_empty() {
            may_go_on(losses, &self.accept_loss, Absent::of(self.writer.session(), losses.away))?;
            losses::let_go(&mut self.writer, losses).await?;
        }
        Ok(AcceptedPrune(self))
    }
}

impl AcceptedPrune {
    /// What it will do.
    #[must_use]
    pub fn planned(&self) -> &Plan {
        &self.0.plan
    }

    /// Carries out the plan, and waits up to half a minute for the nodes to follow the live set.
    pub async fn run(self, progress: &Progress, observer: &dyn Observer) -> Result<PruneOutcome, TaskError> {
        let Prune { plan, mut writer, must_hold, now, .. } = self.0;
        let session = writer.session().clone();
        if must_hold {
            pruning::hold_all(&mut writer).await?;
        }
        let (pruned, gifts) = match pruning::prune_naming_gifts(writer, &plan, progress).await {
            Err(SessionError::Put(error)) if error.is_for_space() => return Err(TaskError::TooFullToPrune),
            pruned => pruned?,
        };
        for (gift, _) in &gifts.readable {
            observer.notice(Notice::GiftHolds { gift: &gift.label(), until_ms: gift.code.until_ms() });
        }
        gifts.unreadable.iter().for_each(|(gift, _)| observer.notice(Notice::GiftEnded(&gift.label())));
        if now {
            session.access().free(pruned.live_set).await?;
        }
        observer.notice(Notice::Swept);
        let begun = Instant::now();
        let (replies, done) = loop {
            let replies = session.liveness().follow_live_set(pruned.live_set).await;
            let done = replies.iter().all(|reply| {
                reply.live_set >= pruned.live_set && reply.done && !(now && reply.delay_elapsed.is_some())
            });
            if done || begun.elapsed() >= PATIENCE {
                break (replies, done);
            }
            tokio::time::sleep(PAUSE).await;
        };
        let sum = |of: fn(&FollowLiveSetReply) -> u64| replies.iter().map(of).fold(0, u64::saturating_add);
        Ok(PruneOutcome {
            stripes: plan.stripes,
            needed_bytes: plan.needed,
            moved_chunks: pruned.moved.chunks,
            stored_bytes: pruned.committed.bytes_stored,
            trash_shards: sum(|reply| reply.shards),
            trash_bytes: sum(|reply| reply.bytes),
            waiting_bytes: sum(|reply| reply.waiting),
            done,
            degraded: pruned.committed.degraded,
            unmoved: pruned.moved.why.map(|why| (pruned.moved.left, why)),
        })
    }
}

/// The writer of a prune, and whether it gives up a lost state.
async fn begin(
    session: &Session,
    options: &PruneOptions,
    observer: &dyn Observer,
) -> Result<(Writer, bool), TaskError> {
    session.may_remove()?;
    let error = match waiting(observer, NEWEST_STATE, session.writer()).await {
        Err(error @ (SessionError::Read(_) | SessionError::RolledBack { .. })) => error,
        writer => return Ok((writer?, false)),
    };
    let Some(lost) = session.history().lost_state().await? else { return Err(error.into()) };
    let absent = Absent::of(session, lost.away);
    if matches!(absent, Absent::Silent(_)) || !options.accepts(STATE) {
        return Err(TaskError::LostState { committed_ms: lost.committed_ms, absent, is_partial: lost.is_partial() });
    }
    let mut writer = waiting(observer, "the vault's other states", writer::writer_without(session, &lost)).await?;
    writer.count_given_up();
    Ok((writer, true))
}

/// Fails unless every loss was `accepted`.
fn may_go_on(losses: &Losses, accepted: &[String], absent: Absent) -> Result<(), TaskError> {
    if losses.passing {
        return Err(TaskError::LossPassed);
    }
    // A script may always pass the bare flag, so it gives up no backup that an absent node may have.
    let means = |name: &str, loss: &Loss| {
        loss.whose.is_named(name) || (name == COMMITS && loss.is_commit() && losses.away == 0)
    };
    if losses.all.iter().all(|loss| accepted.iter().any(|name| means(name, loss))) {
        return Ok(());
    }
    // The next run needs these again, or it would end with the advice to give them.
    let given = accepted.iter().map(String::as_str).filter(|name| [STATE, COMMITS].contains(name));
    let mut names: Vec<&str> = given.chain(losses.all.iter().map(|loss| loss.whose.name())).collect();
    names.dedup();
    Err(TaskError::Losses { accept: names.into_iter().map(String::from).collect(), absent })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A node whose disk is unplugged still answers, and says that it holds nothing.
    #[tokio::test]
    async fn nothing_is_let_go_of_unasked_though_all_nodes_answer() {
        let (session, _nodes) = crate::session::tests::losses::with_lost_leaves("").await;
        let losses = session.maintenance().plan_prune(&session.state().await.unwrap(), 1.0).await.unwrap().losses;
        assert!(losses.are_final());
        let names: Vec<String> = losses.all.iter().map(|loss| loss.whose.name().into()).collect();
        let wanted = |given: &[String]| match may_go_on(&losses, given, Absent::Nobody) {
            Err(TaskError::Losses { accept, .. }) => accept,
            other => panic!("{other:?}"),
        };
        assert_eq!(wanted(&names[1..]), names);
        may_go_on(&losses, &names, Absent::Nobody).unwrap();
        assert_eq!(wanted(&[STATE.into()]), [&[STATE.into()], &names[..]].concat());
    }
}
