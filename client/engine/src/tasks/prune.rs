//! Implements `potluck prune`: frees the space that no file or snapshot refers to.
//!
//! An unreadable part of the vault may refer to data that looks unused, so a prune refuses to run until the user has
//! accepted each such *loss* by name. The types enforce the order [`Prune::plan`], [`Prune::accept`],
//! [`AcceptedPrune::run`], so that this check cannot be skipped.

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

/// The default of [`PruneOptions::max_unused`].
pub const MAX_UNUSED: u8 = 30;

/// The name that accepts the loss of commits that are stored only on lost nodes, and might reappear.
pub const COMMITS: &str = "commits";

/// The name that accepts the loss of an entirely unreadable newest state, with all its files and snapshots.
pub const STATE: &str = "state";

/// How long to wait for the nodes after a prune, and how often to poll them.
const APPLY_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// How to prune.
#[derive(Debug, Clone)]
pub struct PruneOptions {
    /// A stripe is repacked if more than this percentage of it is unused.
    pub max_unused: u8,
    /// The losses that the user accepts: [`COMMITS`], [`STATE`], "files", "snapshots", or a snapshot's id.
    pub accept_loss: Vec<String>,
    /// Ends the grace period of all deleted data at once. If the vault has one, this needs the recovery phrase.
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
    writer: Writer,
    /// The writer's state is uncommitted, and may refer to stripes that the last live set has moved to the trash. The
    /// nodes must then be asked to keep those.
    must_hold_stripes: bool,
    now: bool,
    accept_loss: Vec<String>,
}

/// A prune that may run, because the user has accepted all of its losses, if any.
pub struct AcceptedPrune(Prune);

/// The outcome of a prune.
#[derive(Debug, Serialize)]
pub struct PruneOutcome {
    /// The stripes that files and snapshots need.
    pub(crate) stripes: u64,
    /// Their live bytes.
    pub(crate) needed_bytes: u64,
    /// Chunks that have moved to new stripes.
    pub(crate) moved_chunks: u64,
    /// What the prune has uploaded.
    pub(crate) stored_bytes: u64,
    /// The vault's shards in the nodes' trash.
    pub(crate) trash_shards: u64,
    /// Their size.
    pub trash_bytes: u64,
    /// Bytes of shards that stay until the deletion grace period ends.
    pub waiting_bytes: u64,
    /// Whether all reachable nodes have applied the live set. If not, more will go to the trash.
    pub done: bool,
    /// Why the new data survives fewer losses than its scheme promises, if it does.
    #[serde(skip)]
    pub degraded: Option<String>,
    /// How many chunks could not be read and stay where they were, and why.
    #[serde(skip)]
    pub unmoved: Option<(u64, SessionError)>,
}

impl PruneOutcome {
    /// Returns the exit code for this outcome.
    #[must_use]
    pub fn exit(&self) -> ExitCode {
        self.unmoved.as_ref().map_or(ExitCode::Success, |(_, why)| why.exit())
    }
}

impl Prune {
    /// Opens a writer and plans on the newest state. If data is lost, first repairs and commits what it can.
    pub async fn plan(session: &Session, options: &PruneOptions, observer: &dyn Observer) -> Result<Self, TaskError> {
        let (mut writer, abandons_state) = open_writer(session, options, observer).await?;

        // Commit the merge of other devices' heads. After another device's prune, that merge reads all trees, and so
        // fails on lost data. It can then be committed only after those losses are accepted.
        let merge_error = if abandons_state { None } else { pruning::commit_pending_merge(&mut writer).await.err() };
        let blocking_loss = match merge_error {
            Some(error) if !is_loss(&error) => return Err(error.into()),
            loss => loss,
        };
        let is_merging = blocking_loss.is_some();
        if is_merging {
            // Start with a fresh writer. The failed one may have merged heads that its base state lacks, and the plan
            // names the lost files by their paths in that base.
            drop(writer);
            writer = waiting(observer, NEWEST_STATE, session.writer()).await?;
        }

        let mut plan = options.plan(session, writer.base(), observer).await?;
        // Try to repair lost data. That commits, so it is skipped while a lost state or a failed merge still needs the
        // user's acceptance.
        if plan.lacks_data && !abandons_state && !is_merging {
            let repaired = repair_step::repair_trees(&mut writer, observer).await?;
            if let Some(text) = repair_step::describe_repair(&repaired) {
                observer.notice(Notice::TreesRepaired(&text));
                plan = options.plan(session, writer.base(), observer).await?;
            }
        }

        // `behind` means that lost nodes may have had newer commits.
        if writer.base().behind {
            if !abandons_state && !options.accepts(COMMITS) {
                return Err(TaskError::Behind);
            }
            writer.accept_loss();
        }
        // Give up unless dropping lost data can make the merge succeed: the plan must have found some, and the writer's
        // files must be those that the plan examined.
        if let Some(error) = blocking_loss
            && (plan.losses.all.is_empty() || !pruning::has_files_of_base(&writer))
        {
            return Err(error.into());
        }
        Ok(Self {
            plan,
            writer,
            must_hold_stripes: abandons_state || is_merging,
            now: options.now,
            accept_loss: options.accept_loss.clone(),
        })
    }

    /// Returns the plan, including the losses that were found.
    #[must_use]
    pub fn planned(&self) -> &PrunePlan {
        &self.plan
    }

    /// Removes the references to lost data. Fails unless the options accept every loss.
    pub async fn accept(mut self) -> Result<AcceptedPrune, TaskError> {
        let losses = &self.plan.losses;
        if !losses.all.is_empty() {
            check_losses_accepted(
                losses,
                &self.accept_loss,
                UnavailableNodes::of(self.writer.session(), losses.unavailable_nodes),
            )?;
            losses::drop_lost_parts(&mut self.writer, losses).await?;
        }
        Ok(AcceptedPrune(self))
    }
}

impl AcceptedPrune {
    /// Returns the plan.
    #[must_use]
    pub fn planned(&self) -> &PrunePlan {
        &self.0.plan
    }

    /// Carries out the plan, and waits up to half a minute for the nodes to apply the new live set.
    pub async fn run(self, progress: &Progress, observer: &dyn Observer) -> Result<PruneOutcome, TaskError> {
        let Prune { plan, mut writer, must_hold_stripes, now, .. } = self.0;
        let session = writer.session().clone();
        if must_hold_stripes {
            pruning::hold_all(&mut writer).await?;
        }
        let (pruned, gifts) = match pruning::prune_and_list_gifts(writer, &plan, progress).await {
            Err(SessionError::Put(error)) if error.is_for_space() => return Err(TaskError::TooFullToPrune),
            pruned => pruned?,
        };
        // Report the gifts, the files that are shared with other members. An unreadable one was ended.
        for (gift, _) in &gifts.readable {
            observer.notice(Notice::GiftHolds { gift: &gift.label(), until_ms: gift.code.until_ms() });
        }
        for (gift, _) in &gifts.unreadable {
            observer.notice(Notice::GiftEnded(&gift.label()));
        }
        if now {
            session.access().end_grace_period(pruned.live_set).await?;
        }

        observer.notice(Notice::LiveSetPublished);
        let started = Instant::now();
        let (replies, done) = loop {
            let replies = session.liveness().follow_live_set(pruned.live_set).await;
            // With `now`, a node is not done while it still reports a running grace period.
            let done = replies.iter().all(|reply| {
                reply.live_set >= pruned.live_set && reply.done && !(now && reply.delay_elapsed.is_some())
            });
            if done || started.elapsed() >= APPLY_TIMEOUT {
                break (replies, done);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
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
            unmoved: pruned.moved.error.map(|why| (pruned.moved.unreadable, why)),
        })
    }
}

/// Opens the writer for a prune. The flag is true if the writer abandons a lost newest state, as the options allow.
async fn open_writer(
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
    let absent = UnavailableNodes::of(session, lost.absent_nodes);
    if matches!(absent, UnavailableNodes::Unreachable(_)) || !options.accepts(STATE) {
        return Err(TaskError::LostState { committed_ms: lost.committed_ms, absent, is_partial: lost.is_partial() });
    }
    let mut writer = waiting(observer, "the vault's other states", writer::writer_abandoning(session, &lost)).await?;
    writer.record_abandoned_data();
    Ok((writer, true))
}

/// Fails unless every loss was `accepted`.
fn check_losses_accepted(losses: &VaultLosses, accepted: &[String], absent: UnavailableNodes) -> Result<(), TaskError> {
    if losses.is_transient {
        return Err(TaskError::LossWasTemporary);
    }
    // `--accept-loss` without a value means `COMMITS`, and a script may always pass it. So it covers an unreadable
    // commit only if no offline node may hold it.
    let covers = |name: &str, loss: &TreeLoss| {
        loss.whose.is_named(name) || (name == COMMITS && loss.is_commit() && losses.unavailable_nodes == 0)
    };
    if losses.all.iter().all(|loss| accepted.iter().any(|name| covers(name, loss))) {
        return Ok(());
    }
    // Repeat the names that were already given, because the next run needs them as well.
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
    async fn losses_need_acceptance_even_if_all_nodes_are_online() {
        let (session, _nodes) = crate::session::tests::losses::with_lost_leaves("").await;
        let losses = session.maintenance().plan_prune(&session.state().await.unwrap(), 1.0).await.unwrap().losses;
        assert!(losses.appear_permanent());
        let names: Vec<String> = losses.all.iter().map(|loss| loss.whose.name().into()).collect();
        let wanted = |given: &[String]| match check_losses_accepted(&losses, given, UnavailableNodes::AllAvailable) {
            Err(TaskError::Losses { accept, .. }) => accept,
            other => panic!("{other:?}"),
        };
        assert_eq!(wanted(&names[1..]), names);
        check_losses_accepted(&losses, &names, UnavailableNodes::AllAvailable).unwrap();
        assert_eq!(wanted(&[STATE.into()]), [&[STATE.into()], &names[..]].concat());
    }
}
