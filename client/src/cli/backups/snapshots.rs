//! `potluck snapshots`, `tag` and `diff`: list, tag and compare snapshots. `forget` and its mode `--erase` are in
//! submodules.

pub(in crate::cli) mod erase;
mod forget;

use clap::Args;
use owo_colors::Style;
use potluck_engine::archive::UnreadableParts;
use potluck_engine::human::short_id;
use potluck_engine::session::ListedSnapshot;
use potluck_engine::tasks::json::set_path;
use potluck_engine::tasks::retag::{RetagOptions, RetaggedSnapshot, retag};
use potluck_engine::tasks::selection::pick;
use potluck_engine::vault::snapshot::Snapshot;
use potluck_engine::{ExitCode, human};
use potluck_process::output;
use serde_json::json;

pub(crate) use self::forget::{ForgetArgs, forget};
use super::selection::FilterFlags;
use crate::cli::context::CommandContext;
use crate::cli::failure;
use crate::cli::options::CommonOptions;
use crate::cli::terminal::console::warn_of_unlisted;
use crate::cli::terminal::table::{Cell, Table};

#[derive(Debug, Args)]
pub(crate) struct SnapshotsArgs {
    #[command(flatten)]
    filter: FilterFlags,
    #[command(flatten)]
    pub(crate) options: CommonOptions,
}

#[derive(Debug, Args)]
#[command(after_help = "A snapshot gets a new id with its new tags.")]
pub(crate) struct TagArgs {
    /// Snapshots by the first digits of their ids, or 'latest'
    #[arg(required = true, value_name = "ID")]
    ids: Vec<String>,
    /// Add a tag; may be repeated
    #[arg(long, value_name = "TAG", required_unless_present = "remove")]
    add: Vec<String>,
    /// Remove a tag; may be repeated
    #[arg(long, value_name = "TAG")]
    remove: Vec<String>,
    #[command(flatten)]
    pub(crate) options: CommonOptions,
}

#[derive(Debug, Args)]
#[command(after_help = "+ new, - gone, M changed in its contents, m in its permissions, times or other attributes.")]
pub(crate) struct DiffArgs {
    /// Snapshot, by the first digits of its id or as 'latest'
    #[arg(value_name = "OLD")]
    old: String,
    /// Snapshot to compare it with
    #[arg(value_name = "NEW")]
    new: String,
    #[command(flatten)]
    pub(crate) options: CommonOptions,
}

fn tags(snapshot: &Snapshot) -> String {
    human::name(snapshot.tags.join(",").as_bytes())
}

/// Returns a table for rows from `row`, with `last_heading` above its final column.
pub(super) fn snapshot_table(last_heading: &str) -> Table {
    const SIZE_COLUMN: usize = 3;
    let mut table = Table::new(0, &[SIZE_COLUMN]);
    table.header(&["ID", "TIME", "HOST", "SIZE", "TAGS", "PATHS", last_heading]);
    table
}

/// Returns a snapshot's row in a table. `last` fills the final column, whose meaning depends on the command.
pub(crate) fn row(listed: &ListedSnapshot, last: impl Into<Cell>) -> [Cell; 7] {
    let snapshot = &listed.snapshot;
    [
        Cell::styled(short_id(&listed.id), Style::new().bold()),
        human::date(snapshot.time_ms).into(),
        Cell::shrinkable(human::name(snapshot.host.as_bytes())),
        human::size(snapshot.size()).into(),
        Cell::shrinkable(tags(snapshot)),
        Cell::shrinkable(human::names(&snapshot.paths)),
        last.into(),
    ]
}

pub(crate) async fn snapshots(context: &CommandContext<'_>, snapshots: SnapshotsArgs) -> anyhow::Result<ExitCode> {
    let session = context.open().await?;
    let state = context.read_state(&session).await?;
    let (listed, empty_message) =
        match snapshots.filter.filter().apply(&context.list_snapshots(&session, &state).await?) {
            Ok(listed) => (listed, "no snapshots: 'potluck backup PATH' makes one".into()),
            Err(why) => (Vec::new(), failure::text(&why.into())),
        };
    let screen = context.screen;
    if screen.json {
        for listed in &listed {
            screen.object(&json!(listed))?;
        }
    } else if listed.is_empty() {
        screen.remark(empty_message)?;
    } else {
        let mut table = snapshot_table("");
        // `by` is set for a snapshot of a guest device, whose name is then shown.
        let guests = if listed.iter().any(|listed| listed.guest.is_some()) {
            session.devices().list(&state).await?
        } else {
            Vec::new()
        };
        for listed in &listed {
            let by = listed.guest.map(|device| match guests.iter().find(|guest| guest.cert.device() == device) {
                Some(guest) => format!("by {}", human::name(guest.name.as_bytes())),
                None => format!("by device {}", device.short()),
            });
            let notes = [
                by,
                (!listed.snapshot.complete).then(|| "incomplete".into()),
                listed.snapshot.is_dated_in_future(session.now_ms()).then(|| "dated in the future".into()),
            ];
            table.row(row(listed, notes.into_iter().flatten().collect::<Vec<_>>().join(", ")));
        }
        screen.line(table.render(screen))?;
    }
    session.close().await;
    Ok(ExitCode::Success)
}

pub(crate) async fn tag(context: &CommandContext<'_>, tag: TagArgs) -> anyhow::Result<ExitCode> {
    let session = context.open().await?;
    let options = RetagOptions { ids: tag.ids, add: tag.add, remove: tag.remove };
    for RetaggedSnapshot { old, new, .. } in retag(&session, &options, context.screen).await? {
        if context.screen.json {
            context.screen.object(&json!(new))?;
        } else {
            let tags = if new.snapshot.tags.is_empty() { "no tags".into() } else { tags(&new.snapshot) };
            context.screen.remark(format!("snapshot {} is {} now: {tags}", short_id(&old.id), short_id(&new.id)))?;
        }
    }
    session.close().await;
    Ok(ExitCode::Success)
}

/// Returns whether `candidate` is a complete, later backup by the computer that made `old`.
fn is_later_backup(candidate: &ListedSnapshot, old: &ListedSnapshot) -> bool {
    let candidate = &candidate.snapshot;
    let old = &old.snapshot;
    let is_same_computer = candidate.host == old.host || (old.device.is_some() && candidate.device == old.device);
    is_same_computer && candidate.time_ms > old.time_ms && candidate.complete && !candidate.is_of_live_files()
}

pub(crate) async fn diff(context: &CommandContext<'_>, diff: DiffArgs) -> anyhow::Result<ExitCode> {
    let session = context.open().await?;
    let state = context.read_state(&session).await?;
    let all = context.list_snapshots(&session, &state).await?;
    let old = pick(context.screen, &session, &all, &diff.old)?;
    // Here 'latest' prefers the same computer: another computer's backup would show all of its files as changes.
    let mut candidates = all.clone();
    if diff.new == "latest" {
        candidates.retain(|candidate| is_later_backup(candidate, old));
    }
    let new = pick(context.screen, &session, if candidates.is_empty() { &all } else { &candidates }, &diff.new)?;
    let [old, new] = [old, new].map(|listed| session.reader(&state.at(&listed.snapshot)));
    let mut differences = old.differences(&new);
    let screen = context.screen;
    let mut unlisted = UnreadableParts::default();
    while !output::is_closed()
        && let Some(difference) = unlisted.next_difference(&mut differences).await?
    {
        let symbol = match (&difference.left, &difference.right) {
            (None, _) => "+",
            (_, None) => "-",
            (Some(left), Some(right)) if session.snapshot_list().same_content(left, right) => "m",
            _ => "M",
        };
        if screen.json {
            let mut value = json!({ "change": symbol });
            set_path(&mut value, "path", &difference.key);
            screen.object(&value)?;
        } else {
            screen.line(format!("{symbol} {}", human::name(&difference.key)))?;
        }
    }
    session.close().await;
    Ok(warn_of_unlisted(screen, &unlisted))
}
