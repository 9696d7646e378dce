//! `potluck find`: searches the present files and all snapshots.
//!
//! In a series of snapshots of the same paths, only the first is read whole. The others are read as differences.

use std::collections::BTreeMap;

use bytes::Bytes;
use clap::Args;
use owo_colors::Style;
use serde_json::json;

use super::console::{warn_of_patterns, warn_of_unlisted};
use super::context::Context;
use super::list;
use super::options::Options;
use super::selection::{SnapshotFilter, short};
use super::table::{Cell, Table};
use crate::archive::{Pattern, Patterns, Unlisted};
use crate::exit::ExitCode;
use crate::human;
use crate::session::{ListedSnapshot, Session, State};
use crate::vault::entry::{Entry, Kind};
use crate::vault::snapshot::Snapshot;

/// Most versions of files that are shown: memory stays bounded whatever the pattern.
const MOST: usize = 100_000;

#[derive(Debug, Args)]
#[command(
    after_help = "Patterns work as in .gitignore files: 'letter*' is a name anywhere, 'photos/*.jpg' the end of a \
path, '/srv/photos/*.jpg' a whole one, 'photos/' a folder.\n\
Each version of a file is shown once, with the newest snapshot that has it: 'potluck restore ID PATH' brings it back."
)]
pub(super) struct Find {
    /// Names or paths, e.g. '*.jpg'
    #[arg(required = true, value_name = "PATTERN")]
    patterns: Vec<String>,
    /// Ignore case
    #[arg(long, short)]
    ignore_case: bool,
    #[command(flatten)]
    filter: SnapshotFilter,
    #[command(flatten)]
    pub(super) options: Options,
}

/// One version of a matching path.
struct Found<'k> {
    key: Bytes,
    /// Without its content.
    entry: Entry,
    /// The snapshots that have it, oldest first. Empty for a present file.
    snapshots: &'k [&'k ListedSnapshot],
}

/// States of the same files, in order of time.
struct Row<'k> {
    states: Vec<State>,
    /// The snapshot of each state. Empty for the present files.
    snapshots: Vec<&'k ListedSnapshot>,
}

pub(super) async fn find(context: &Context<'_>, find: Find) -> anyhow::Result<ExitCode> {
    let mut patterns = Patterns::new(Pattern::arguments(&find.patterns), &[], find.ignore_case)?;
    let session = context.open().await?;
    let state = context.state(&session, false).await?;
    let kept = find.filter.among(&context.snapshots(&session, &state).await?)?;
    let mut rows: BTreeMap<_, Row<'_>> = BTreeMap::new();
    for kept in &kept {
        let row = rows.entry((&kept.snapshot.host, &kept.snapshot.paths));
        let row = row.or_insert_with(|| Row { states: Vec::new(), snapshots: Vec::new() });
        row.states.push(state.at(&kept.snapshot));
        row.snapshots.push(kept);
    }
    let mut rows: Vec<Row<'_>> = rows.into_values().collect();
    if find.filter.is_any() {
        rows.push(Row { states: vec![state.clone()], snapshots: Vec::new() });
    }
    let nothing = state.at(&Snapshot::default());
    if patterns.are_ambiguous() {
        search_all(&session, &nothing, &rows, &patterns).await?;
        patterns.resolve();
    }
    let (mut found, unlisted) = search_all(&session, &nothing, &rows, &patterns).await?;
    found.sort_by(|left, right| (&left.key, left.entry.mtime_ns).cmp(&(&right.key, right.entry.mtime_ns)));
    tell(context, &found)?;
    if !found.is_empty() {
        warn_of_patterns(context.screen, &patterns.warnings());
    }
    if found.len() == MOST {
        context.screen.warn(format!("only the first {MOST} are shown: a narrower pattern shows all"));
    }
    let code = warn_of_unlisted(context.screen, &unlisted).max(if found.is_empty() {
        ExitCode::Missing
    } else {
        ExitCode::Success
    });
    session.close().await;
    Ok(code)
}

/// The matches in all rows, and the parts that could not be read.
async fn search_all<'k>(
    session: &Session,
    nothing: &State,
    rows: &'k [Row<'k>],
    patterns: &Patterns,
) -> anyhow::Result<(Vec<Found<'k>>, Unlisted)> {
    let (mut found, mut unlisted) = (Vec::new(), Unlisted::default());
    for row in rows {
        let (before, mut gaps) = (found.len(), Unlisted::default());
        search(session, nothing, (&row.states, &row.snapshots), patterns, &mut found, &mut gaps).await?;
        if gaps.why.is_some() {
            // A gap in one state hides its neighbours' entries there, so read each state separately.
            found.truncate(before);
            for number in 0..row.states.len() {
                let alone = (&row.states[number..=number], row.snapshots.get(number..=number).unwrap_or_default());
                search(session, nothing, alone, patterns, &mut found, &mut unlisted).await?;
            }
        }
    }
    Ok((found, unlisted))
}

/// Adds the matches in one row of states.
async fn search<'k>(
    session: &Session,
    nothing: &State,
    (states, snapshots): (&[State], &'k [&'k ListedSnapshot]),
    patterns: &Patterns,
    found: &mut Vec<Found<'k>>,
    unlisted: &mut Unlisted,
) -> anyhow::Result<()> {
    // The matches in the previous state, each with the first state that had it.
    let mut there: BTreeMap<Bytes, (Entry, usize)> = BTreeMap::new();
    let mut add = |key: Bytes, entry: Entry, states: std::ops::Range<usize>| {
        if found.len() < MOST {
            found.push(Found { key, entry, snapshots: snapshots.get(states).unwrap_or_default() });
        }
    };
    let mut before = session.reader(nothing);
    for (number, state) in states.iter().enumerate() {
        let reader = session.reader(state);
        let mut differences = before.differences(&reader);
        while let Some(difference) = unlisted.difference(&mut differences).await? {
            if !patterns.matches(&difference.key) {
                continue;
            }
            if let (Some(left), Some(right)) = (&difference.left, &difference.right)
                && left.mtime_ns == right.mtime_ns
                && session.same_content(left, right)
            {
                continue;
            }
            if let Some((entry, since)) = there.remove(&difference.key) {
                add(difference.key.clone(), entry, since..number);
            }
            if let Some(entry) = difference.right.filter(|_| there.len() < MOST) {
                // There may be thousands, so keep only the fields that are shown.
                let shown = Entry {
                    size: entry.size,
                    mode: entry.mode,
                    mtime_ns: entry.mtime_ns,
                    ..Entry::inline(entry.kind, "")
                };
                there.insert(difference.key, (shown, number));
            }
        }
        drop(differences);
        before = reader;
    }
    for (key, (entry, since)) in there {
        add(key, entry, since..states.len());
    }
    Ok(())
}

fn tell(context: &Context<'_>, found: &[Found<'_>]) -> anyhow::Result<()> {
    let screen = context.screen;
    if screen.json {
        for Found { key, entry, snapshots } in found {
            let mut value = list::object(key, entry, None);
            value["snapshots"] = json!(snapshots.iter().map(|kept| &kept.id).collect::<Vec<_>>());
            screen.object(&value)?;
        }
        return Ok(());
    }
    if found.is_empty() {
        return Ok(screen.remark("no matches: a pattern must fit a whole name, so write '*word*' for a part of one")?);
    }
    let mut table = Table::new(0, &[1, 3]);
    table.head(&["SNAPSHOT", "", "CHANGED", "SIZE", "PATH"]);
    for Found { key, entry, snapshots } in found {
        let newest = snapshots.last().map_or("now", |kept| short(&kept.id));
        let others = snapshots.len().saturating_sub(1);
        table.row([
            Cell::styled(newest, Style::new().bold()),
            if others > 0 { format!("+{others}").into() } else { "".into() },
            list::date_of(entry).into(),
            if entry.kind == Kind::Dir { "".into() } else { human::size(entry.size).into() },
            Cell::yielding(human::name(key)),
        ]);
    }
    Ok(screen.line(table.render(screen))?)
}
