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
use potluck_engine::{Entry, ExitCode, Session, human};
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

/// Returns a table for rows from `snapshot_row`, with `last_heading` above its final column.
pub(super) fn snapshot_table(last_heading: &str) -> Table {
    const SIZE_COLUMN: usize = 3;
    let mut table = Table::new(0, &[SIZE_COLUMN]);
    table.header(&["ID", "TIME", "HOST", "SIZE", "TAGS", "PATHS", last_heading]);
    table
}

/// Returns a snapshot's row in a table. `last` fills the final column, whose meaning depends on the command.
pub(crate) fn snapshot_row(listed: &ListedSnapshot, last: impl Into<Cell>) -> [Cell; 7] {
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

/// Runs `potluck snapshots`.
pub(crate) async fn snapshots(context: &CommandContext<'_>, args: SnapshotsArgs) -> anyhow::Result<ExitCode> {
    let session = context.open().await?;
    let state = context.read_state(&session).await?;
    let filter = args.filter.filter();
    let (matching_snapshots, empty_message) = match filter.apply(&context.list_snapshots(&session, &state).await?) {
        Ok(snapshots) => (snapshots, "no snapshots: 'potluck backup PATH' makes one".into()),
        // The filter fails if nothing matches. For a listing that is no error, so only its text is shown.
        Err(no_match) => (Vec::new(), failure::text(&no_match.into())),
    };
    let screen = context.screen;
    if screen.json {
        for listed in &matching_snapshots {
            screen.object(&json!(listed))?;
        }
    } else if matching_snapshots.is_empty() {
        screen.remark(empty_message)?;
    } else {
        let mut table = snapshot_table("");
        // The list of devices is needed only to name a guest that has made a snapshot. A guest is a device that may
        // only read or add snapshots.
        let has_guest_snapshot = matching_snapshots.iter().any(|listed| listed.guest.is_some());
        let devices = if has_guest_snapshot { session.devices().list(&state).await? } else { Vec::new() };
        for listed in &matching_snapshots {
            let guest_note =
                listed.guest.map(|guest_id| match devices.iter().find(|device| device.cert.device() == guest_id) {
                    Some(guest) => format!("by {}", human::name(guest.name.as_bytes())),
                    None => format!("by device {}", guest_id.short()),
                });
            table.row(snapshot_row(listed, snapshot_notes(&listed.snapshot, guest_note, session.now_ms())));
        }
        screen.line(table.render(screen))?;
    }
    session.close().await;
    Ok(ExitCode::Success)
}

/// Returns the last column of a snapshot's row: who made it, if a guest did, and what is unusual about it.
fn snapshot_notes(snapshot: &Snapshot, guest_note: Option<String>, now_ms: u64) -> String {
    let mut notes = Vec::from_iter(guest_note);
    if !snapshot.complete {
        notes.push("incomplete".into());
    }
    if snapshot.is_dated_in_future(now_ms) {
        notes.push("dated in the future".into());
    }
    notes.join(", ")
}

/// Runs `potluck tag`.
pub(crate) async fn tag(context: &CommandContext<'_>, args: TagArgs) -> anyhow::Result<ExitCode> {
    let session = context.open().await?;
    let options = RetagOptions { ids: args.ids, add: args.add, remove: args.remove };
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

/// Returns whether `candidate` is a complete, later backup by the computer that made `old`. A snapshot of the live
/// files, which `put` and mounts store, is not a backup.
fn is_later_backup(candidate: &ListedSnapshot, old: &ListedSnapshot) -> bool {
    let candidate = &candidate.snapshot;
    let old = &old.snapshot;
    let is_same_computer = candidate.host == old.host || (old.device.is_some() && candidate.device == old.device);
    is_same_computer && candidate.time_ms > old.time_ms && candidate.complete && !candidate.is_of_live_files()
}

/// Runs `potluck diff`.
pub(crate) async fn diff(context: &CommandContext<'_>, args: DiffArgs) -> anyhow::Result<ExitCode> {
    let session = context.open().await?;
    let state = context.read_state(&session).await?;
    let snapshots = context.list_snapshots(&session, &state).await?;
    let old = pick(context.screen, &session, &snapshots, &args.old)?;
    // Here 'latest' prefers the same computer: another computer's backup would show all of its files as changes.
    let mut candidates = snapshots.clone();
    if args.new == "latest" {
        candidates.retain(|candidate| is_later_backup(candidate, old));
    }
    let new = pick(context.screen, &session, if candidates.is_empty() { &snapshots } else { &candidates }, &args.new)?;
    let old_reader = session.reader(&state.at(&old.snapshot));
    let new_reader = session.reader(&state.at(&new.snapshot));
    let mut differences = old_reader.differences(&new_reader);
    let screen = context.screen;
    // `next_difference` skips the folders that cannot be read, and records them for the warning at the end.
    let mut unreadable = UnreadableParts::default();
    while !output::is_closed()
        && let Some(difference) = unreadable.next_difference(&mut differences).await?
    {
        let symbol = change_symbol(&session, difference.left.as_ref(), difference.right.as_ref());
        if screen.json {
            let mut value = json!({ "change": symbol });
            set_path(&mut value, "path", &difference.key);
            screen.object(&value)?;
        } else {
            screen.line(format!("{symbol} {}", human::name(&difference.key)))?;
        }
    }
    session.close().await;
    Ok(warn_of_unlisted(screen, &unreadable))
}

/// Returns the symbol for a path that differs between two snapshots: new, gone, changed attributes or changed contents.
fn change_symbol(session: &Session, old_entry: Option<&Entry>, new_entry: Option<&Entry>) -> &'static str {
    match (old_entry, new_entry) {
        (None, _) => "+",
        (_, None) => "-",
        (Some(old), Some(new)) if session.snapshot_list().same_content(old, new) => "m",
        _ => "M",
    }
}
