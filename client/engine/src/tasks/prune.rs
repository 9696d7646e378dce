//! Implements `potluck prune`: frees the space that no file or snapshot refers to.
//!
//! An unreadable part of the vault may refer to data that looks unused, so a prune refuses to run until the user has
//! accepted each such *loss* by name. The types enforce the order [`Prune::plan`], [`Prune::drop_accepted_losses`],
//! [`AcceptedPrune::run`], so that this check cannot be skipped.
//!
//! A *state* is the vault's files and snapshots as of one commit. A writer's *base* is the state that it started from.
//! If other devices have committed concurrently, the base is a merge of their heads, which a prune commits first.

pub mod reclaimable;
pub(super) mod repair_step;

use std::time::Duration;

use potluck_proto::wire::FollowLiveSetReply;
use serde::Serialize;
use tokio::time::Instant;

use super::observer::NEWEST_STATE;
use super::{Notice, Observer, TaskError, waiting};
use crate::exit::ExitCode;
use crate::session::maintenance::{losses, pruning};
use crate::session::write::writer;
use crate::session::{
    Progress, PrunePlan, Session, SessionError, State, TreeLoss, UnavailableNodes, VaultLosses, Writer, is_loss,
};

/// The default of [`PruneOptions::max_unused`], in percent.
pub const DEFAULT_MAX_UNUSED_PERCENT: u8 = 30;

/// The name that accepts the loss of commits that are stored only on lost nodes, and might reappear.
pub const LOSS_OF_COMMITS: &str = "commits";

/// The name that accepts the loss of an entirely unreadable newest state, with all its files and snapshots.
pub const LOSS_OF_STATE: &str = "state";

/// How long to wait for the nodes after a prune, and how often to poll them.
const APPLY_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// How to prune.
#[derive(Debug, Clone)]
pub struct PruneOptions {
    /// A stripe is repacked if more than this percentage of it is unused.
    pub max_unused: u8,
    /// The losses that the user accepts: [`LOSS_OF_COMMITS`], [`LOSS_OF_STATE`], "files", "snapshots", or a snapshot's
    /// id.
    pub accepted_losses: Vec<String>,
    /// Ends the grace period of all deleted data at once. If the vault has one, this needs the recovery phrase.
    pub ends_grace_period: bool,
}

impl Default for PruneOptions {
    fn default() -> Self {
        Self { max_unused: DEFAULT_MAX_UNUSED_PERCENT, accepted_losses: Vec::new(), ends_grace_period: false }
    }
}

impl PruneOptions {
    fn accepts(&self, loss: &str) -> bool {
        self.accepted_losses.iter().any(|name| name == loss)
    }

    /// Computes what a prune of `state` would do, without changing the vault.
    pub async fn plan(
        &self,
        session: &Session,
        state: &State,
        observer: &dyn Observer,
    ) -> Result<PrunePlan, SessionError> {
        let plan = session.maintenance().plan_prune(state, f64::from(self.max_unused) / 100.0);
        waiting(observer, "nodes to report the vault's size", plan).await
    }
}

/// A planned prune, whose losses have not been accepted yet.
pub struct Prune {
    plan: PrunePlan,
    /// The plan was made for this writer's base.
    writer: Writer,
    /// The nodes must be asked to keep the stripes of the writer's base. This is needed if that base is not a committed
    /// state: the last prune did not know of it, and may have sent some of its stripes to the nodes' trash.
    must_hold_stripes: bool,
    ends_grace_period: bool,
    accept_loss: Vec<String>,
}

/// The state from which a prune starts.
enum PruneStart {
    /// The normal case: the heads of all devices are merged and committed.
    Committed,
    /// The newest state is lost, and the user has agreed to go on without it.
    AbandonedState,
    /// The merge of other devices' heads has met lost data. It can be committed only after those losses are accepted.
    FailedMerge(SessionError),
}

/// A prune that may run, because the user has accepted all of its losses, if any.
pub struct AcceptedPrune(Prune);

/// The outcome of a prune.
#[derive(Debug, Serialize)]
pub struct PruneOutcome {
    /// The stripes that files and snapshots need.
    #[serde(rename = "stripes")]
    pub(crate) needed_stripe_count: u64,
    /// Their live bytes.
    pub(crate) needed_bytes: u64,
    /// Chunks that have moved to new stripes.
    pub(crate) moved_chunks: u64,
    /// What the prune has uploaded.
    #[serde(rename = "stored_bytes")]
    pub(crate) uploaded_bytes: u64,
    /// The vault's shards in the nodes' trash.
    pub(crate) trash_shards: u64,
    /// Their size.
    pub trash_bytes: u64,
    /// Bytes of shards that stay until the deletion grace period ends.
    pub waiting_bytes: u64,
    /// Whether all reachable nodes have applied the live set. If not, more will go to the trash.
    #[serde(rename = "done")]
    pub have_nodes_finished: bool,
    /// Why the new data survives fewer losses than its scheme promises, if it does.
    #[serde(skip)]
    pub degraded: Option<String>,
    /// How many chunks could not be read and stay where they were, and why.
    #[serde(skip)]
    pub unreadable_chunks: Option<(u64, SessionError)>,
}

impl PruneOutcome {
    /// Returns the exit code for this outcome.
    #[must_use]
    pub fn exit(&self) -> ExitCode {
        self.unreadable_chunks.as_ref().map_or(ExitCode::Success, |(_, why)| why.exit())
    }
}

impl Prune {
    /// Opens a writer and plans on the newest state. Unlike [`PruneOptions::plan`], this can change the vault: it
    /// commits the merge of other devices' heads, and repairs what it can of lost data.
    pub async fn plan(session: &Session, options: &PruneOptions, observer: &dyn Observer) -> Result<Self, TaskError> {
        let (mut writer, start) = open_writer(session, options, observer).await?;
        let mut plan = options.plan(session, writer.base(), observer).await?;

        // A repair commits, so it is skipped while a loss still needs the user's acceptance.
        let is_committed = matches!(start, PruneStart::Committed);
        if plan.lacks_data && is_committed && repair_lost_data(&mut writer, observer).await? {
            plan = options.plan(session, writer.base(), observer).await?;
        }
        give_up_commits_on_lost_nodes(&mut writer, &start, options)?;
        if let PruneStart::FailedMerge(error) = start
            && !can_dropping_losses_fix_merge(&plan, &writer)
        {
            return Err(error.into());
        }
        Ok(Self {
            plan,
            writer,
            must_hold_stripes: !is_committed,
            ends_grace_period: options.ends_grace_period,
            accept_loss: options.accepted_losses.clone(),
        })
    }

    /// Returns the plan, including the losses that were found.
    #[must_use]
    pub fn planned(&self) -> &PrunePlan {
        &self.plan
    }

    /// Removes the references to lost data. Fails unless the options accept every loss.
    pub async fn drop_accepted_losses(mut self) -> Result<AcceptedPrune, TaskError> {
        let losses = &self.plan.losses;
        if !losses.all.is_empty() {
            check_losses_accepted(
                losses,
                &self.accept_loss,
                UnavailableNodes::classify(self.writer.session(), losses.unavailable_nodes),
            )?;
            losses::drop_lost_parts(&mut self.writer, losses).await?;
        }
        Ok(AcceptedPrune(self))
    }
}

/// Points the vault's trees to other copies of lost data, and commits. Returns whether there is a repair to report.
async fn repair_lost_data(writer: &mut Writer, observer: &dyn Observer) -> Result<bool, TaskError> {
    let report = repair_step::repair_trees(writer, observer).await?;
    let Some(text) = repair_step::describe_repair(&report) else { return Ok(false) };
    observer.notice(Notice::TreesRepaired(&text));
    Ok(true)
}

/// If lost nodes may have had newer commits, lets the writer go on without them. Fails unless the user has accepted
/// that.
fn give_up_commits_on_lost_nodes(
    writer: &mut Writer,
    start: &PruneStart,
    options: &PruneOptions,
) -> Result<(), TaskError> {
    if !writer.base().may_have_lost_commits {
        return Ok(());
    }
    let is_accepted = matches!(start, PruneStart::AbandonedState) || options.accepts(LOSS_OF_COMMITS);
    if !is_accepted {
        return Err(TaskError::CommitsMayBeMissing);
    }
    writer.accept_loss();
    Ok(())
}

/// Returns whether a merge that has failed on lost data can succeed once the plan's losses are dropped. The plan names
/// them by their paths in the writer's base, so the writer must not have merged in other files since.
fn can_dropping_losses_fix_merge(plan: &PrunePlan, writer: &Writer) -> bool {
    !plan.losses.all.is_empty() && pruning::has_files_of_base(writer)
}

impl AcceptedPrune {
    /// Returns the plan.
    #[must_use]
    pub fn planned(&self) -> &PrunePlan {
        &self.0.plan
    }

    /// Carries out the plan, and waits up to half a minute for the nodes to apply the new live set.
    pub async fn run(self, progress: &Progress, observer: &dyn Observer) -> Result<PruneOutcome, TaskError> {
        let Prune { plan, mut writer, must_hold_stripes, ends_grace_period, .. } = self.0;
        let session = writer.session().clone();
        if must_hold_stripes {
            pruning::hold_all(&mut writer).await?;
        }
        let (pruned, gifts) = match pruning::prune_and_list_gifts(writer, &plan, progress).await {
            Err(SessionError::Put(error)) if error.is_out_of_space() => return Err(TaskError::TooFullToPrune),
            pruned => pruned?,
        };
        // Report the gifts, the files that are shared with other members. The prune has ended those that it could not
        // read.
        for (gift, _) in &gifts.readable {
            observer.notice(Notice::GiftKeepsData { gift: &gift.label(), until_ms: gift.code.until_ms() });
        }
        for (gift, _) in &gifts.unreadable {
            observer.notice(Notice::GiftEnded(&gift.label()));
        }
        if ends_grace_period {
            session.access().end_grace_period(pruned.live_set).await?;
        }

        observer.notice(Notice::LiveSetPublished);
        let is_node_done = |reply: &FollowLiveSetReply| {
            // A node reports how much of a grace period has elapsed only while that period is still running.
            let is_grace_period_running = reply.delay_elapsed.is_some();
            reply.live_set >= pruned.live_set && reply.done && !(ends_grace_period && is_grace_period_running)
        };
        let (replies, have_nodes_finished) = wait_for_nodes(&session, pruned.live_set, is_node_done).await;
        let sum = |field: fn(&FollowLiveSetReply) -> u64| replies.iter().map(field).fold(0, u64::saturating_add);
        Ok(PruneOutcome {
            needed_stripe_count: plan.stripe_count,
            needed_bytes: plan.needed_bytes,
            moved_chunks: pruned.moved.chunks,
            uploaded_bytes: pruned.committed.bytes_stored,
            trash_shards: sum(|reply| reply.shards),
            trash_bytes: sum(|reply| reply.bytes),
            waiting_bytes: sum(|reply| reply.waiting),
            have_nodes_finished,
            degraded: pruned.committed.degraded,
            unreadable_chunks: pruned.moved.error.map(|why| (pruned.moved.unreadable, why)),
        })
    }
}

/// Announces a live set to the nodes until each reply `is_done`, or until the timeout. Returns the last replies, and
/// whether all nodes are done.
async fn wait_for_nodes(
    session: &Session,
    live_set: u64,
    is_done: impl Fn(&FollowLiveSetReply) -> bool,
) -> (Vec<FollowLiveSetReply>, bool) {
    let started = Instant::now();
    loop {
        let replies = session.liveness().announce_live_set(live_set).await;
        let are_all_done = replies.iter().all(&is_done);
        if are_all_done || started.elapsed() >= APPLY_TIMEOUT {
            return (replies, are_all_done);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Opens the writer for a prune, and commits the merge of other devices' heads if that is possible.
async fn open_writer(
    session: &Session,
    options: &PruneOptions,
    observer: &dyn Observer,
) -> Result<(Writer, PruneStart), TaskError> {
    // Fail early if this device lacks the right to delete.
    session.require_prune_right()?;
    let mut writer = match waiting(observer, NEWEST_STATE, session.writer()).await {
        Ok(writer) => writer,
        Err(error @ (SessionError::Read(_) | SessionError::RolledBack { .. })) => {
            let writer = abandon_lost_state(session, options, observer, error).await?;
            return Ok((writer, PruneStart::AbandonedState));
        }
        Err(error) => return Err(error.into()),
    };

    // If another device has pruned, this commit reads all trees, and so fails on lost data.
    let Some(error) = pruning::commit_pending_merge(&mut writer).await.err() else {
        return Ok((writer, PruneStart::Committed));
    };
    if !is_loss(&error) {
        return Err(error.into());
    }
    // Start with a fresh writer. The failed one may have merged heads that its base state lacks, and the plan names the
    // lost files by their paths in that base.
    drop(writer);
    let writer = waiting(observer, NEWEST_STATE, session.writer()).await?;
    Ok((writer, PruneStart::FailedMerge(error)))
}

/// Opens a writer without the vault's newest state, if that state is lost and the options accept its loss. `open_error`
/// is why the normal writer could not be opened.
async fn abandon_lost_state(
    session: &Session,
    options: &PruneOptions,
    observer: &dyn Observer,
    open_error: SessionError,
) -> Result<Writer, TaskError> {
    let Some(lost) = session.history().lost_state().await? else { return Err(open_error.into()) };
    let absent = UnavailableNodes::classify(session, lost.absent_nodes);
    let nodes_may_return = matches!(absent, UnavailableNodes::Unreachable(_));
    if nodes_may_return || !options.accepts(LOSS_OF_STATE) {
        return Err(TaskError::LostState {
            committed_ms: lost.committed_ms,
            absent,
            is_partial: lost.only_blocks_merge(),
        });
    }
    let mut writer = waiting(observer, "the vault's other states", writer::writer_abandoning(session, &lost)).await?;
    writer.record_abandoned_data();
    Ok(writer)
}

/// Fails unless every loss was `accepted`.
fn check_losses_accepted(losses: &VaultLosses, accepted: &[String], absent: UnavailableNodes) -> Result<(), TaskError> {
    if losses.is_transient {
        return Err(TaskError::LossWasTemporary);
    }
    // `LOSS_OF_COMMITS` also covers an unreadable commit, but only if no offline node may hold that commit. It is the
    // default value of `--accept-loss`, so a script may pass it on every run.
    let covers = |name: &str, loss: &TreeLoss| {
        loss.tree.is_named(name) || (name == LOSS_OF_COMMITS && loss.is_commit() && losses.unavailable_nodes == 0)
    };
    if losses.all.iter().all(|loss| accepted.iter().any(|name| covers(name, loss))) {
        return Ok(());
    }
    // Repeat the names that were already given, because the next run needs them as well.
    let given = accepted.iter().map(String::as_str).filter(|name| [LOSS_OF_STATE, LOSS_OF_COMMITS].contains(name));
    let mut names: Vec<&str> = given.chain(losses.all.iter().map(|loss| loss.tree.name())).collect();
    names.dedup();
    Err(TaskError::LossesNotAccepted { accept: names.into_iter().map(String::from).collect(), absent })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A node whose disk is unplugged still answers, and says that it holds nothing.
    #[tokio::test]
    async fn losses_need_acceptance_even_if_all_nodes_are_online() {
        let (session, _nodes) = crate::session::tests::losses::with_lost_leaves("").await;
        let losses = session.maintenance().plan_prune(&session.state().await.unwrap(), 1.0).await.unwrap().losses;
        assert!(losses.appear_permanent());
        let names: Vec<String> = losses.all.iter().map(|loss| loss.tree.name().into()).collect();
        let wanted = |given: &[String]| match check_losses_accepted(&losses, given, UnavailableNodes::NoneUnavailable) {
            Err(TaskError::LossesNotAccepted { accept, .. }) => accept,
            other => panic!("{other:?}"),
        };
        assert_eq!(wanted(&names[1..]), names);
        check_losses_accepted(&losses, &names, UnavailableNodes::NoneUnavailable).unwrap();
        assert_eq!(wanted(&[LOSS_OF_STATE.into()]), [&[LOSS_OF_STATE.into()], &names[..]].concat());
    }
}
