//! `potluck prune`, `undelete` and `stats`: free unused space, bring back forgotten snapshots, and show usage.

use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use owo_colors::Style;
use serde_json::json;
use tokio::time::Instant;

use super::context::Context;
use super::failure::{Missing, NotCertain, Usage};
use super::meter::{Meter, waiting};
use super::options::Options;
use super::screen::Screen;
use super::selection::{named, short};
use super::snapshots::{object, row};
use super::table::{Cell, Table};
use crate::exit::ExitCode;
use crate::human;
use crate::session::{ListedSnapshot, Loss, Losses, LostState, Plan, Progress, Session, SessionError, Writer};

/// The default limit for the unused part of a stripe, in percent.
const DEAD: u8 = 30;

/// What `--accept-loss` means without a name: commits that may come back.
pub(super) const COMMITS: &str = "commits";

/// What `--accept-loss` calls a newest state that cannot be read at all.
const STATE: &str = "state";

/// How long to wait for the nodes after a prune, and how often to poll them.
const PATIENCE: Duration = Duration::from_secs(30);
const PAUSE: Duration = Duration::from_millis(500);

#[derive(Debug, Args)]
#[command(after_help = "Data that no file or snapshot needs goes to the nodes' trash. It is deleted after seven days \
(operators can change that), or after one day if space is short. Until then 'potluck undelete' brings snapshots \
back.\n\
Other devices may write meanwhile, and a prune can be interrupted and run again at any time.\n\
If part of a snapshot's file list cannot be read, nothing is pruned. If that part is gone for good, use \
'--accept-loss ID': the snapshot keeps all other files.")]
pub(super) struct Prune {
    /// Repack a block of data if more than this percentage of it is unused
    #[arg(long, value_name = "PERCENT", default_value_t = DEAD, value_parser = potluck_proto::human::Percent::whole)]
    max_unused: u8,
    /// Prune even if too many nodes were lost at once and unknown commits may come back; this also ends the warnings
    /// about that loss. With a snapshot's ID, 'files' or 'snapshots': give up the unreadable parts of that. With
    /// 'state': give up ALL files and snapshots, if the newest state cannot be read at all
    #[arg(long, value_name = "ID", num_args = 0..=1, default_missing_value = COMMITS, value_delimiter = ',')]
    accept_loss: Vec<String>,
    /// Only show what would be done
    #[arg(long, short = 'n')]
    dry_run: bool,
    #[command(flatten)]
    pub(super) options: Options,
}

#[derive(Debug, Args)]
#[command(
    after_help = "A forgotten snapshot can be brought back for a week after 'potluck prune', or for a day if the \
nodes need the space. If some of its data is already gone, the command says so and changes nothing."
)]
pub(super) struct Undelete {
    /// Snapshots by the first digits of their ids, or 'latest'; omit them to list the forgotten snapshots
    #[arg(value_name = "ID")]
    ids: Vec<String>,
    #[command(flatten)]
    pub(super) options: Options,
}

#[derive(Debug, Args)]
pub(super) struct Stats {
    #[command(flatten)]
    pub(super) options: Options,
}

pub(super) async fn stats(context: &Context<'_>) -> anyhow::Result<ExitCode> {
    let (session, screen) = (context.open().await?, context.screen);
    let state = context.state(&session, false).await?;
    let kept = context.snapshots(&session, &state).await?;
    let plan = session.plan_prune(&state, f64::from(DEAD) / 100.0);
    let plan = waiting(screen, "nodes to report the vault's size", plan).await?;
    tell_losses(screen, &plan.losses);
    let in_snapshots: u64 = kept.iter().filter_map(|kept| Some(kept.snapshot.files.as_ref()?.size)).sum();
    if screen.json {
        screen.object(&json!({
            "files": state.files,
            "bytes": state.bytes,
            "snapshots": kept.len(),
            "snapshot_bytes": in_snapshots,
            "stored_bytes": plan.needed,
            "stripes": plan.stripes,
            "node_bytes": plan.on_nodes,
            "lost": plan.losses.all.iter().map(loss).collect::<Vec<_>>(),
        }))?;
    } else {
        let mut table = Table::new(0, &[]);
        table.fact("present files", format!("{}, {}", human::count(state.files, "file"), human::size(state.bytes)));
        table.fact("snapshots", format!("{}, {} if each were restored", kept.len(), human::size(in_snapshots)));
        table.fact("stored", format!("{}, compressed; what snapshots share counts once", human::size(plan.needed)));
        table.fact("on nodes", format!("{}, parity included", human::size(plan.on_nodes)));
        screen.line(table.render(screen))?;
    }
    session.close().await;
    Ok(ExitCode::Success)
}

impl Prune {
    /// A prune with default options.
    pub(super) fn usual(accept_loss: Vec<String>) -> Self {
        Self { max_unused: DEAD, accept_loss, dry_run: false, options: Options::default() }
    }

    /// The prune after deleting a vault, when commits that may come back are unwanted too.
    pub(super) fn of_all() -> Self {
        Self::usual(vec![COMMITS.into()])
    }
}

pub(super) async fn prune(context: &Context<'_>, prune: Prune) -> anyhow::Result<ExitCode> {
    let session = context.open().await?;
    let code = run(context, &session, &prune).await?;
    session.close().await;
    Ok(code)
}

/// Prunes the vault, also for `forget --prune`.
pub(super) async fn run(context: &Context<'_>, session: &Session, prune: &Prune) -> anyhow::Result<ExitCode> {
    let screen = context.screen;
    let (mut writer, is_anew) = match prune.dry_run {
        true => (None, false),
        false => begin(context, session, prune).await.map(|(writer, is_anew)| (Some(writer), is_anew))?,
    };
    let state = match &mut writer {
        Some(writer) if is_anew => writer.base().clone(),
        Some(writer) => writer.settle().await?.clone(),
        None => context.state(session, false).await?,
    };
    if state.behind
        && let Some(writer) = &mut writer
    {
        if !is_anew && !prune.accept_loss.iter().any(|name| name == COMMITS) {
            let what = "too many nodes were lost at once, and commits that this device does not know may come back: \
                        nothing was pruned. If the nodes are gone for good, add --accept-loss";
            return Err(Usage(what.into()).into());
        }
        writer.accept_loss();
    }
    let plan = session.plan_prune(&state, f64::from(prune.max_unused) / 100.0);
    let plan = waiting(screen, "nodes to report the vault's size", plan).await?;
    tell_losses(screen, &plan.losses);
    if let Some(writer) = &mut writer
        && !plan.losses.all.is_empty()
    {
        match may_go_on(&plan.losses, &prune.accept_loss, Absent::of(session, plan.losses.away)) {
            Err(why) if plan.losses.are_final() => {
                screen.warn(why.to_string());
                return Ok(ExitCode::Damaged);
            }
            verdict => verdict?,
        }
        writer.let_go(&plan.losses).await?;
    }
    if plan.put_off > 0 {
        screen.warn(format!(
            "{} are left for the next prune: there is not enough space to move the live data stored with them",
            human::size(plan.put_off)
        ));
    }
    let moves = match plan.moves {
        0 => String::new(),
        moves => format!("; {} of them move, which frees {}", human::size(moves), human::size(plan.freed)),
    };
    let needed = format!("files and snapshots need {}{moves}", human::size(plan.needed));
    let Some(mut writer) = writer else {
        let unneeded = session.on_nodes().await.map(|bytes| bytes.saturating_sub(plan.on_nodes));
        if screen.json {
            screen.object(&json!({
                "stripes": plan.stripes,
                "needed_bytes": plan.needed,
                "moved_bytes": plan.moves,
                "freed_by_moving_bytes": plan.freed,
                "unneeded_on_nodes_bytes": unneeded,
                "lost": plan.losses.all.iter().map(loss).collect::<Vec<_>>(),
            }))?;
        } else {
            let trash = match unneeded {
                Some(0) => "Nodes hold nothing else".into(),
                Some(bytes) => format!("About {} of unused data would go to the nodes' trash", human::size(bytes)),
                None => "Everything else would go to the nodes' trash".into(),
            };
            screen.remark(format!("{needed}. {trash}"))?;
        }
        return Ok(ExitCode::Success);
    };
    screen.remark(&needed)?;
    if is_anew {
        writer.hold_all().await?;
    }
    execute(screen, session, writer, &plan).await
}

/// The writer of a prune, and whether it gives up a lost state.
async fn begin(context: &Context<'_>, session: &Session, prune: &Prune) -> anyhow::Result<(Writer, bool)> {
    session.may_remove()?;
    let error = match context.writer(session).await {
        Err(error @ (SessionError::Read(_) | SessionError::RolledBack { .. })) => error,
        writer => return Ok((writer?, false)),
    };
    let Some(lost) = session.lost_state().await? else { return Err(error.into()) };
    let may_return = matches!(Absent::of(session, lost.away), Absent::Silent(_));
    if may_return || !prune.accept_loss.iter().any(|name| name == STATE) {
        return Err(NotCertain(format!("nothing was pruned: {}", lost_state(session, &lost))).into());
    }
    Ok((waiting(context.screen, "the vault's other states", session.writer_without(&lost)).await?, true))
}

/// Says what a lost state means, and how to go on.
pub(super) fn lost_state(session: &Session, lost: &LostState) -> String {
    let absent = Absent::of(session, lost.away);
    let way = match absent {
        Absent::Silent(_) => "If that cannot be, run 'potluck node lost' first".into(),
        _ => format!(
            "If it is gone for good, give up ALL files and snapshots, also the older ones, and use the vault anew with \
             'potluck prune --accept-loss {STATE}'"
        ),
    };
    let when = human::date(lost.committed_ms);
    format!("the vault's newest state, of {when}, cannot be read. {}. {way}", absent.advice())
}

/// Who may have unreadable data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Absent {
    Nobody,
    /// So many nodes do not answer.
    Silent(usize),
    /// All members answer, and so many other nodes were declared lost.
    Lost(usize),
}

impl Absent {
    /// Tells apart the nodes that a check has counted as `away`.
    pub(super) fn of(session: &Session, away: usize) -> Self {
        match away.saturating_sub(session.called_lost()) {
            _ if away == 0 => Self::Nobody,
            0 => Self::Lost(away),
            silent => Self::Silent(silent),
        }
    }

    fn advice(self) -> String {
        match self {
            Self::Nobody => {
                "Check that the disks of all nodes work, and that this program is not older than on other devices"
                    .into()
            }
            Self::Silent(1) => "A node is away and may have that: bring it back".into(),
            Self::Silent(away) => format!("{away} nodes are away and may have that: bring them back"),
            Self::Lost(1) => "All members answer. Only the node that was declared lost may still have that".into(),
            Self::Lost(lost) => {
                format!("All members answer. Only the {lost} nodes that were declared lost may have that")
            }
        }
    }
}

/// Carries out the plan and waits for the nodes to follow the sweep.
async fn execute(screen: &Screen, session: &Session, writer: Writer, plan: &Plan) -> anyhow::Result<ExitCode> {
    let progress = Arc::new(Progress::default());
    let mut meter = Meter::bytes(screen, "pruning", 0);
    meter.follow(&progress, session);
    let pruned = match writer.prune(plan, &progress).await {
        Err(SessionError::Put(error)) if error.is_for_space() => {
            let what = "your friends' disks are too full to prune. Nothing is lost. 'potluck prune --max-unused 100' \
                        needs the least space; if that fails too, ask for a little more";
            return Err(NotCertain(what.into()).into());
        }
        pruned => pruned?,
    };
    meter.say("waiting for nodes");
    let begun = Instant::now();
    let (shards, bytes, done) = loop {
        let replies = session.follow_sweep(pruned.sweep).await;
        let done = replies.iter().all(|reply| reply.sweep >= pruned.sweep && reply.done);
        if done || begun.elapsed() >= PATIENCE {
            let sum = |of: fn(&potluck_proto::wire::FollowSweepReply) -> u64| replies.iter().map(of).sum::<u64>();
            break (sum(|reply| reply.shards), sum(|reply| reply.bytes), done);
        }
        tokio::time::sleep(PAUSE).await;
    };
    drop(meter);
    if screen.json {
        screen.object(&json!({
            "stripes": plan.stripes,
            "needed_bytes": plan.needed,
            "moved_chunks": pruned.moved.chunks,
            "stored_bytes": pruned.committed.bytes_stored,
            "trash_shards": shards,
            "trash_bytes": bytes,
            "done": done,
        }))?;
    } else {
        let so_far = if done { "" } else { " so far (more will follow)" };
        screen.remark(format!(
            "pruned: the nodes have {} of this vault in their trash{so_far}, and delete it when the trash time is \
             over, or after a day if they need the space",
            human::size(bytes)
        ))?;
    }
    if let Some(why) = &pruned.committed.degraded {
        screen.warn(why);
    }
    match pruned.moved.why {
        Some(why) => {
            let left = human::count(pruned.moved.left, "chunk");
            screen.warn(format!("{left} cannot be read now and did not move: nothing is lost by that ({why})"));
            Ok(why.exit())
        }
        None => Ok(ExitCode::Success),
    }
}

/// Warns about the unreadable parts of files and snapshots.
pub(super) fn tell_losses(screen: &Screen, losses: &Losses) {
    let (commits, parts): (Vec<&Loss>, Vec<&Loss>) = losses.all.iter().partition(|loss| loss.is_commit());
    commits.iter().for_each(|loss| screen.warn(&loss.why));
    for Loss { whose, entries, bytes, why, .. } in parts {
        let what = if *entries == 1 { "1 entry".into() } else { format!("{entries} entries") };
        screen.warn(format!("{whose}: {what} ({}) cannot be read: {why}", human::size(*bytes)));
    }
    if losses.are_final() {
        screen.warn("all nodes answer: that is lost, unless a disk comes back. Everything else can be restored");
    }
    if !commits.is_empty() && !losses.passing {
        let unless = if losses.away > 0 { "unless an absent or lost node brings those backups back, " } else { "" };
        screen.warn(format!("{unless}'potluck prune --accept-loss snapshots' ends the warnings about that device"));
    }
}

/// One loss as JSON.
pub(super) fn loss(loss: &Loss) -> serde_json::Value {
    json!({ "of": loss.whose.name(), "entries": loss.entries, "bytes": loss.bytes, "why": loss.why })
}

/// Fails unless every loss was `accepted`.
fn may_go_on(losses: &Losses, accepted: &[String], absent: Absent) -> Result<(), NotCertain> {
    if losses.passing {
        return Err(NotCertain(
            "some of that can be read by now: nothing was pruned, run the same command again".into(),
        ));
    }
    // A script may always pass the bare flag, so it gives up no backup that an absent node may have.
    let means = |name: &str, loss: &Loss| {
        loss.whose.is_named(name) || (name == COMMITS && loss.is_commit() && losses.away == 0)
    };
    if losses.all.iter().all(|loss| accepted.iter().any(|name| means(name, loss))) {
        return Ok(());
    }
    let advice = absent.advice();
    // The next run needs these again, or it would end with the advice to give them.
    let given = accepted.iter().map(String::as_str).filter(|name| [STATE, COMMITS].contains(name));
    let mut names: Vec<&str> = given.chain(losses.all.iter().map(|loss| loss.whose.name())).collect();
    names.dedup();
    Err(NotCertain(format!(
        "nothing was pruned. {advice}. If it is gone for good, continue without these files with 'potluck prune \
         --accept-loss {}'",
        names.join(",")
    )))
}

/// Finds a forgotten snapshot by name. 'latest' prefers complete snapshots to checkpoints.
fn meant<'k>(forgotten: &'k [ListedSnapshot], name: &str, now_ms: u64) -> anyhow::Result<&'k ListedSnapshot> {
    if name != "latest" {
        return named(forgotten, name);
    }
    let rank = |ListedSnapshot { snapshot, .. }: &&ListedSnapshot| {
        (snapshot.complete, !snapshot.is_ahead(now_ms), snapshot.made_ms(now_ms))
    };
    Ok(forgotten.iter().max_by_key(rank).ok_or_else(|| Missing("no snapshot was forgotten recently".into()))?)
}

pub(super) async fn undelete(context: &Context<'_>, undelete: Undelete) -> anyhow::Result<ExitCode> {
    let (session, screen) = (context.open().await?, context.screen);
    let state = context.state(&session, false).await?;
    let look = session.forgotten(&state);
    let forgotten = waiting(screen, "nodes to tell what the vault was like", look).await?;
    if undelete.ids.is_empty() {
        if screen.json {
            forgotten.iter().try_for_each(|kept| screen.object(&object(kept)))?;
        } else if forgotten.is_empty() {
            screen.remark("no snapshot was forgotten recently")?;
        } else {
            let mut table = Table::new(0, &[3]);
            table.head(&["ID", "TIME", "HOST", "SIZE", "TAGS", "PATHS", ""]);
            forgotten.iter().for_each(|kept| table.row(row(kept, Cell::styled("forgotten", Style::new().red()))));
            screen.line(table.render(screen))?;
        }
        session.close().await;
        return Ok(ExitCode::Success);
    }
    let mut writer = context.writer(&session).await?;
    let mut back = Vec::new();
    for id in &undelete.ids {
        let one = meant(&forgotten, id, session.now_ms())?;
        waiting(screen, "nodes to tell what is left of it", writer.check_left(one)).await?;
        back.push(writer.bring_back(one).await?);
    }
    context.commit(writer).await?;
    for kept in &back {
        screen.remark(format!("snapshot {} is back", short(&kept.id)))?;
    }
    session.close().await;
    Ok(ExitCode::Success)
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Words {
        #[command(flatten)]
        prune: Prune,
    }

    #[test]
    fn a_loss_is_accepted_with_and_without_a_name() {
        for (words, accepted) in [
            (&["--accept-loss"][..], &[COMMITS][..]),
            (&["--accept-loss", "--dry-run"], &[COMMITS]),
            (&["--accept-loss", "3f2a91bc,files", "--accept-loss"], &["3f2a91bc", "files", COMMITS]),
            (&[], &[]),
        ] {
            let read = Words::try_parse_from([&["prune"], words].concat()).map(|words| words.prune.accept_loss);
            assert_eq!(read.unwrap(), accepted);
        }
    }

    /// A node whose disk is unplugged still answers, and says that it holds nothing.
    #[tokio::test]
    async fn nothing_is_let_go_of_unasked_though_all_nodes_answer() {
        let (session, _nodes) = crate::session::tests::losses::with_lost_leaves("").await;
        let losses = session.plan_prune(&session.state().await.unwrap(), 1.0).await.unwrap().losses;
        assert!(losses.are_final());
        let names: Vec<String> = losses.all.iter().map(|loss| loss.whose.name().into()).collect();
        let refused = may_go_on(&losses, &names[1..], Absent::Nobody).unwrap_err().to_string();
        assert!(refused.contains(&format!("--accept-loss {}'", names.join(","))), "{refused}");
        may_go_on(&losses, &names, Absent::Nobody).unwrap();
        let refused = may_go_on(&losses, &[STATE.into()], Absent::Nobody).unwrap_err().to_string();
        assert!(refused.contains(&format!("--accept-loss state,{}'", names.join(","))), "{refused}");
    }
}
