//! `potluck snapshots`, `forget`, `tag` and `diff`: what backups have left, and letting go of it.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;

use bytes::Bytes;
use clap::{Args, ValueEnum};
use owo_colors::Style;
use potluck_proto::id::DeviceId;
use serde_json::{Value, json};

use super::backup::check_tags;
use super::context::Context;
use super::failure::{Missing, Usage};
use super::human;
use super::list::set_path;
use super::options::{Options, Which};
use super::prune;
use super::retention::{Dated, Policy};
use super::table::{Cell, Table};
use super::unlisted::Unlisted;
use crate::session::{Kept, Session, State};
use crate::vault::snapshot::Snapshot;

/// Digits of an id that are shown.
const SHOWN: usize = 8;

/// Fewest digits that name a snapshot.
const FEWEST: usize = 4;

/// Which snapshots are meant, by what they are of.
#[derive(Debug, Clone, Default, Args)]
pub(super) struct Chosen {
    /// Only those of this machine
    #[arg(long, value_name = "NAME")]
    host: Option<String>,
    /// Only those with this tag; may be repeated: with all of them
    #[arg(long, value_name = "TAG")]
    tag: Vec<String>,
    /// Only those of this path; may be repeated: of all of them
    #[arg(long, value_name = "PATH")]
    path: Vec<OsString>,
}

impl Chosen {
    /// Whether any is meant.
    pub(super) fn is_any(&self) -> bool {
        self.host.is_none() && self.tag.is_empty() && self.path.is_empty()
    }

    pub(super) fn has(&self, kept: &Kept) -> bool {
        let Snapshot { host, tags, paths, .. } = &kept.snapshot;
        self.host.as_ref().is_none_or(|wanted| wanted == host)
            && self.tag.iter().all(|tag| tags.contains(tag))
            && self.path.iter().all(|path| paths.iter().any(|other| other == path.as_bytes()))
    }
}

/// Options of `snapshots`.
#[derive(Debug, Args)]
pub(super) struct Snapshots {
    #[command(flatten)]
    chosen: Chosen,
    #[command(flatten)]
    pub(super) options: Options,
}

/// What snapshots have in common for which a rule is applied on its own.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Group {
    /// The machine
    Host,
    /// What was backed up
    Paths,
    /// The tags
    Tags,
}

/// Options of `forget`.
#[derive(Debug, Args)]
#[command(
    after_help = "The files of a forgotten snapshot are not shown any more. Their space is given back by --prune, or by 'potluck prune' at any time; \
until a week\nafter that 'potluck undelete' brings them back."
)]
pub(super) struct Forget {
    /// Snapshots by the first digits of their ids; none: those that the rules below do not keep
    #[arg(value_name = "ID", conflicts_with_all = ["host", "tag", "path"])]
    ids: Vec<String>,
    #[command(flatten)]
    policy: Policy,
    #[command(flatten)]
    chosen: Chosen,
    /// Apply the rules to each group of snapshots that have this in common
    #[arg(long, value_name = "WHAT", value_delimiter = ',', default_value = "host,paths")]
    group_by: Vec<Group>,
    /// Give back the space of what is not needed any more, as 'potluck prune' does
    #[arg(long, conflicts_with = "dry_run")]
    prune: bool,
    /// With --prune: go on in spite of a loss, as 'potluck prune --accept-loss' does
    #[arg(
        long, value_name = "ID", num_args = 0..=1, require_equals = true, default_missing_value = prune::COMMITS, value_delimiter = ',',
        requires = "prune"
    )]
    accept_loss: Vec<String>,
    /// Only say what would be forgotten
    #[arg(long, short = 'n')]
    dry_run: bool,
    #[command(flatten)]
    pub(super) options: Options,
}

/// Options of `tag`.
#[derive(Debug, Args)]
#[command(after_help = "A snapshot gets a new id with its new tags.")]
pub(super) struct Tag {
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
    pub(super) options: Options,
}

/// Options of `diff`.
#[derive(Debug, Args)]
#[command(after_help = "+ new, - gone, M changed in its contents, m in its permissions, times or other attributes.")]
pub(super) struct Diff {
    /// Snapshot, by the first digits of its id or as 'latest'
    #[arg(value_name = "OLD")]
    old: String,
    /// Another one
    #[arg(value_name = "NEW")]
    new: String,
    #[command(flatten)]
    pub(super) options: Options,
}

/// The digits of an id that are shown.
pub(super) fn short(id: &str) -> &str {
    id.get(..SHOWN).unwrap_or(id)
}

/// The snapshot that a user means; they are in order of time. What speaks against it is told.
pub(super) fn pick<'k>(
    context: &Context<'_>,
    session: &Session,
    kept: &'k [Kept],
    name: &str,
) -> anyhow::Result<&'k Kept> {
    let picked = match name {
        "latest" => {
            let none = || Missing("there is no such snapshot yet: 'potluck backup FOLDER' makes one".into());
            latest(kept, |kept| session.trusts(kept), session.now_ms()).ok_or_else(none)?
        }
        name => named(kept, name)?,
    };
    let id = short(&picked.id);
    if !picked.snapshot.complete {
        let what = "was interrupted: files that it did not come to are missing, or as they were in the one before";
        context.screen.warn(format!("the backup of snapshot {id} {what}"));
    }
    if let Some(ahead) = kept.iter().filter(|_| name == "latest").find(|kept| is_passed_over(session, kept, picked)) {
        let (id, time) = (short(&ahead.id), human::date(ahead.snapshot.time_ms));
        context.screen.warn(format!(
            "snapshot {id} of {time} is of a time yet to come by this machine's clock, so 'latest' is {}: if the clock is wrong, name it",
            short(&picked.id)
        ));
    }
    if name == "latest" && picked.by.is_some() && !session.trusts(picked) {
        context.screen.warn(format!("snapshot {id} was made by a device that was let in, not by one of the owner's"));
    }
    Ok(picked)
}

/// Says where the files are, if a command reads the present files and the vault has only snapshots.
pub(super) async fn point_to_snapshots(
    context: &Context<'_>,
    session: &Session,
    state: &State,
    which: &Which,
) -> anyhow::Result<()> {
    if which.snapshot.is_some() || state.files > 0 {
        return Ok(());
    }
    let kept = context.snapshots(session, state).await?;
    if let Some(newest) = latest(&kept, |kept| session.trusts(kept), session.now_ms()) {
        context.screen.note(format!(
            "the vault's files are in {}; the newest is {} of {}. 'potluck ls --snapshot latest' looks into it, \
             'potluck restore latest --target FOLDER' brings it back",
            human::count(kept.len() as u64, "snapshot"),
            short(&newest.id),
            human::date(newest.snapshot.time_ms)
        ));
    }
    Ok(())
}

/// Whether only its time keeps a snapshot from being the latest.
fn is_passed_over(session: &Session, kept: &Kept, latest: &Kept) -> bool {
    let now_ms = session.now_ms();
    session.trusts(kept) && kept.snapshot.is_ahead(now_ms) && !latest.snapshot.is_ahead(now_ms)
}

/// The snapshot that 'latest' means: the newest by a trusted device whose clock was right and that came to its end. Where none is all that,
/// the one that is most of it.
fn latest(kept: &[Kept], is_trusted: impl Fn(&Kept) -> bool, now_ms: u64) -> Option<&Kept> {
    kept.iter().max_by_key(|kept| (is_trusted(kept), !kept.snapshot.is_ahead(now_ms), kept.snapshot.complete))
}

/// The one snapshot whose id begins so.
pub(super) fn named<'k>(kept: &'k [Kept], name: &str) -> anyhow::Result<&'k Kept> {
    if name.len() < FEWEST || !name.bytes().all(|digit| digit.is_ascii_hexdigit()) {
        let what = format!("{name:?} is no snapshot: give at least {FEWEST} digits of its id, or 'latest'");
        return Err(Usage(what).into());
    }
    let found = || kept.iter().filter(|kept| kept.id.starts_with(&name.to_lowercase()));
    // A device that was let in may have copied one of the owner's.
    let Some(first) = found().min_by_key(|kept| kept.by.is_some()) else {
        return Err(Missing(format!(
            "no snapshot's id begins with {name}: 'potluck snapshots' lists them, 'potluck undelete' those let go of"
        ))
        .into());
    };
    if found().any(|kept| kept.id != first.id) {
        return Err(Usage(format!("several snapshots begin with {name}: give more digits")).into());
    }
    Ok(first)
}

fn paths(snapshot: &Snapshot) -> String {
    snapshot.paths.iter().map(|path| human::name(path)).collect::<Vec<_>>().join(" ")
}

fn tags(snapshot: &Snapshot) -> String {
    human::name(snapshot.tags.join(",").as_bytes())
}

pub(super) fn object(kept: &Kept) -> Value {
    let Kept { id, snapshot, .. } = kept;
    let (entries, bytes) = snapshot.files.as_ref().map_or((0, 0), |root| (root.count, root.size));
    let mut value = json!({
        "id": id,
        "time_ms": snapshot.time_ms,
        "host": snapshot.host,
        "paths": snapshot.paths.iter().map(|path| String::from_utf8_lossy(path)).collect::<Vec<_>>(),
        "tags": snapshot.tags,
        "complete": snapshot.complete,
        "entries": entries,
        "bytes": bytes,
        "new_bytes": snapshot.new_bytes,
        "not_read": snapshot.left_out,
        "seconds": snapshot.took_ms as f64 / 1e3,
        "device": kept.by.map(|device| device.to_string()),
    });
    if snapshot.paths.iter().any(|path| str::from_utf8(path).is_err()) {
        value["paths_hex"] = snapshot.paths.iter().map(|path| human::hex(path)).collect();
    }
    value
}

pub(super) fn row(kept: &Kept, last: impl Into<Cell>) -> [Cell; 7] {
    let snapshot = &kept.snapshot;
    let bytes = snapshot.files.as_ref().map_or(0, |root| root.size);
    [
        Cell::styled(short(&kept.id), Style::new().bold()),
        human::date(snapshot.time_ms).into(),
        Cell::yielding(human::name(snapshot.host.as_bytes())),
        human::size(bytes).into(),
        Cell::yielding(tags(snapshot)),
        Cell::yielding(paths(snapshot)),
        last.into(),
    ]
}

pub(super) async fn snapshots(context: &Context<'_>, snapshots: Snapshots) -> anyhow::Result<u8> {
    let session = context.open().await?;
    let state = context.state(&session, false).await?;
    let mut kept = context.snapshots(&session, &state).await?;
    kept.retain(|kept| snapshots.chosen.has(kept));
    let screen = context.screen;
    if screen.json {
        kept.iter().try_for_each(|kept| screen.object(&object(kept)))?;
    } else if kept.is_empty() {
        screen.remark("no snapshots: 'potluck backup PATH' makes one")?;
    } else {
        let mut table = Table::new(0, &[3]);
        table.head(&["ID", "TIME", "HOST", "SIZE", "TAGS", "PATHS", ""]);
        let guests =
            if kept.iter().any(|kept| kept.by.is_some()) { session.devices(&state).await? } else { Vec::new() };
        for kept in &kept {
            let by = kept.by.map(|device| match guests.iter().find(|guest| guest.cert.device() == device) {
                Some(guest) => format!("by {}", human::name(guest.name.as_bytes())),
                None => format!("by device {}", device.short()),
            });
            let notes = [
                by,
                (!kept.snapshot.complete).then(|| "incomplete".into()),
                kept.snapshot.is_ahead(session.now_ms()).then(|| "by a wrong clock".into()),
            ];
            table.row(row(kept, notes.into_iter().flatten().collect::<Vec<_>>().join(", ")));
        }
        screen.line(table.render(screen))?;
    }
    session.close().await;
    Ok(0)
}

/// What a group of snapshots has in common: the guest that made them, in any case, machine, paths, tags.
type Common<'k> = (Option<DeviceId>, Option<(&'k str, Option<DeviceId>)>, Option<&'k [Bytes]>, Option<&'k [String]>);

/// Which snapshots a rule lets go of, and why the others stay, group by group. One of a time that is yet to come would take the place of all
/// others: it counts for no rule, and goes only by its name.
fn sorted_out<'k>(
    kept: &[&'k Kept],
    policy: &Policy,
    group_by: &[Group],
    now_ms: u64,
) -> Vec<(&'k Kept, Vec<&'static str>)> {
    let mut groups: BTreeMap<Common<'_>, Vec<&'k Kept>> = BTreeMap::new();
    let (ahead, kept): (Vec<&Kept>, Vec<&Kept>) = kept.iter().partition(|kept| kept.snapshot.is_ahead(now_ms));
    for kept in kept {
        let Snapshot { host, device, paths, tags, .. } = &kept.snapshot;
        let by = |group| group_by.contains(&group);
        let key = (
            kept.by,
            by(Group::Host).then_some((&host[..], *device)),
            by(Group::Paths).then_some(&paths[..]),
            by(Group::Tags).then_some(&tags[..]),
        );
        groups.entry(key).or_default().push(kept);
    }
    let mut sorted: Vec<_> = ahead.into_iter().map(|kept| (kept, vec!["of a time to come"])).collect();
    for mut group in groups.into_values() {
        let made_ms = |kept: &Kept| kept.snapshot.made_ms(now_ms);
        group.sort_by_key(|kept| made_ms(kept));
        // The owner's devices are believed their days. After one whose clock was ahead, others seem to be made in the same moment.
        let time_ms = |kept: &Kept| if kept.by.is_some() { made_ms(kept) } else { kept.snapshot.time_ms };
        let dated: Vec<Dated<'_>> =
            group.iter().map(|kept| Dated { time_ms: time_ms(kept), tags: &kept.snapshot.tags }).collect();
        sorted.extend(group.iter().copied().zip(policy.reasons(&dated)));
    }
    sorted
}

pub(super) async fn forget(context: &Context<'_>, forget: Forget) -> anyhow::Result<u8> {
    if forget.ids.is_empty() == forget.policy.is_empty() {
        let what = if forget.ids.is_empty() {
            "name snapshots, or say which to keep, e.g. --keep-daily 7 --keep-weekly 4"
        } else {
            "either name snapshots, or say which to keep with --keep-…, not both"
        };
        return Err(Usage(format!("{what}: nothing was forgotten")).into());
    }
    let session = context.open().await?;
    if !forget.dry_run {
        session.may_remove()?;
    }
    let mut writer = context.writer(&session).await?;
    let all = session.snapshots(writer.base()).await?;
    let sorted: Vec<(&Kept, Vec<&str>)> = if forget.ids.is_empty() {
        // An unfinished backup would be begun anew.
        let chosen: Vec<&Kept> = all.iter().filter(|kept| kept.snapshot.complete && forget.chosen.has(kept)).collect();
        sorted_out(&chosen, &forget.policy, &forget.group_by, session.now_ms())
    } else {
        let mut named = BTreeSet::new();
        let picked = forget.ids.iter().map(|id| pick(context, &session, &all, id));
        let picked = picked.collect::<anyhow::Result<Vec<_>>>()?;
        picked.into_iter().filter(|kept| named.insert(&kept.key)).map(|kept| (kept, Vec::new())).collect()
    };
    let gone: Vec<&Kept> = sorted.iter().filter(|(_, why)| why.is_empty()).map(|(kept, _)| *kept).collect();
    // Nothing is said to be forgotten before it is.
    if forget.dry_run {
        drop(writer);
    } else {
        writer.forget(gone.iter().map(|kept| kept.key.clone())).await?;
        context.commit(writer).await?;
    }
    let screen = context.screen;
    if screen.json {
        for (kept, why) in &sorted {
            let mut value = object(kept);
            (value["forgotten"], value["kept_as"]) = ((why.is_empty() && !forget.dry_run).into(), json!(why));
            screen.object(&value)?;
        }
    } else if !screen.quiet && !sorted.is_empty() {
        let mut table = Table::new(0, &[3]);
        table.head(&["ID", "TIME", "HOST", "SIZE", "TAGS", "PATHS", "KEPT AS"]);
        for (kept, why) in &sorted {
            let last =
                if why.is_empty() { Cell::styled("forgotten", Style::new().red()) } else { why.join(", ").into() };
            table.row(row(kept, last));
        }
        screen.line(table.render(screen))?;
    }
    let count = human::count(gone.len() as u64, "snapshot");
    match forget.dry_run {
        true => screen.remark(format!("{count} would be forgotten"))?,
        false => screen.remark(format!("forgot {count}, kept {}", all.len() - gone.len()))?,
    }
    let prune = prune::Prune::usual(forget.accept_loss);
    let code = if forget.prune { prune::run(context, &session, &prune).await? } else { 0 };
    session.close().await;
    Ok(code)
}

pub(super) async fn tag(context: &Context<'_>, tag: Tag) -> anyhow::Result<u8> {
    let session = context.open().await?;
    let mut writer = context.writer(&session).await?;
    let all = session.snapshots(writer.base()).await?;
    let mut renamed = Vec::new();
    for id in &tag.ids {
        let kept = pick(context, &session, &all, id)?;
        let mut tags: Vec<String> = kept.snapshot.tags.iter().chain(&tag.add).cloned().collect();
        tags.retain(|one| !tag.remove.contains(one));
        tags.sort();
        tags.dedup();
        check_tags(&tags)?;
        let changed = Snapshot { tags, ..kept.snapshot.clone() };
        renamed.push((kept, writer.replace(kept, changed).await?));
    }
    context.commit(writer).await?;
    for (old, new) in &renamed {
        if context.screen.json {
            context.screen.object(&object(new))?;
        } else {
            let tags = if new.snapshot.tags.is_empty() { "no tags".into() } else { tags(&new.snapshot) };
            context.screen.remark(format!("snapshot {} is {} now: {tags}", short(&old.id), short(&new.id)))?;
        }
    }
    session.close().await;
    Ok(0)
}

pub(super) async fn diff(context: &Context<'_>, diff: Diff) -> anyhow::Result<u8> {
    let session = context.open().await?;
    let state = context.state(&session, false).await?;
    let all = context.snapshots(&session, &state).await?;
    let reader = |name: &str| {
        let picked = pick(context, &session, &all, name)?;
        Ok::<_, anyhow::Error>(session.reader(&state.at(&picked.snapshot)))
    };
    let (old, new) = (reader(&diff.old)?, reader(&diff.new)?);
    let (mut differences, screen) = (old.differences(&new), context.screen);
    let mut unlisted = Unlisted::default();
    while let Some(difference) = unlisted.difference(&mut differences).await? {
        let mark = match (&difference.left, &difference.right) {
            (None, _) => "+",
            (_, None) => "-",
            (Some(left), Some(right)) if session.same_content(left, right) => "m",
            _ => "M",
        };
        if screen.json {
            let mut value = json!({ "change": mark });
            set_path(&mut value, "path", &difference.key);
            screen.object(&value)?;
        } else {
            screen.line(format!("{mark} {}", human::name(&difference.key)))?;
        }
    }
    session.close().await;
    Ok(unlisted.tell(screen))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn kept(id: &str, time_ms: u64, host: &str) -> Kept {
        let snapshot = Snapshot { time_ms, host: host.into(), complete: true, ..Snapshot::default() };
        Kept { id: id.into(), key: Bytes::new(), snapshot, by: None }
    }

    #[test]
    fn a_snapshot_is_named_by_digits_that_only_it_has() {
        let all = [kept("abcd11", 1, "a"), kept("abcd22", 2, "a")];
        assert_eq!(named(&all, "ABCD1").unwrap().id, "abcd11");
        for wrong in ["abcd", "abc", "latest2", "abcdef", ""] {
            assert!(named(&all, wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn the_latest_is_whole_of_a_trusted_device_and_of_no_time_to_come() {
        const YEAR: u64 = 365 * 86_400_000;
        let mut all = vec![kept("whole", YEAR, "a"), kept("cut", YEAR + 1, "a"), kept("guest", YEAR + 2, "a")];
        all.push(kept("future", 50 * YEAR, "a"));
        (all[1].snapshot.complete, all[2].by) = (false, Some(DeviceId([1; 32])));
        let latest = |all: &[Kept]| latest(all, |kept| kept.by.is_none(), YEAR).map(|kept| kept.id.clone());
        assert_eq!(latest(&all).as_deref(), Some("whole"));
        assert_eq!(latest(&all[1..]).as_deref(), Some("cut"));
        assert_eq!(latest(&all[2..]).as_deref(), Some("future"));
        assert_eq!(latest(&all[2..3]).as_deref(), Some("guest"));
        assert_eq!(latest(&[]), None);
        // A clock that is behind by years makes all snapshots those of a time to come.
        let behind = super::latest(&all[..1], |_| true, 0).map(|kept| kept.id.clone());
        assert_eq!(behind.as_deref(), Some("whole"));
    }

    #[test]
    fn a_rule_counts_for_each_group() {
        let all = [kept("1", 1, "a"), kept("2", 2, "b"), kept("3", 3, "a")];
        let line = <Line as clap::Parser>::try_parse_from(["x", "--keep-last", "1"]).unwrap();
        let all: Vec<&Kept> = all.iter().collect();
        let gone = |all: &[&Kept], group_by: &[Group]| -> Vec<String> {
            let sorted = sorted_out(all, &line.policy, group_by, 3);
            sorted.into_iter().filter(|(_, why)| why.is_empty()).map(|(kept, _)| kept.id.clone()).collect()
        };
        assert_eq!(gone(&all, &[Group::Host]), ["1"]);
        assert_eq!(gone(&all, &[]), ["1", "2"]);
        let future = kept("4", u64::MAX, "a");
        let all: Vec<&Kept> = all.into_iter().chain([&future]).collect();
        assert_eq!(gone(&all, &[Group::Host]), ["1"], "the newest is not given up for one of a wrong clock");
        // Two machines that happen to have one name do not let go of each other's.
        let [mut left, mut right] = [kept("left", 1, "pc"), kept("right", 2, "pc")];
        (left.snapshot.device, right.snapshot.device) = (Some(DeviceId([1; 32])), Some(DeviceId([2; 32])));
        assert_eq!(gone(&[&left, &right], &[Group::Host]), [""; 0]);
        assert_eq!(gone(&[&left, &right], &[]), ["left"]);
    }

    /// One of each day is kept. Whoever has stolen a device adds snapshots of all the days before, later in the evening.
    #[test]
    fn backdated_snapshots_do_not_take_the_place_of_true_ones() {
        const DAY: u64 = 86_400_000;
        let line = <Line as clap::Parser>::try_parse_from(["x", "--keep-daily", "30"]).unwrap();
        let mut all: Vec<Kept> = (1..=5).map(|day| kept(&format!("true {day}"), day * DAY + DAY / 2, "a")).collect();
        all.extend((1..=5).map(|day| kept(&format!("junk {day}"), day * DAY + DAY / 2 + 1, "a")));
        all.iter_mut().for_each(|kept| kept.by = Some(DeviceId([1; 32])));
        let gone = |all: &[Kept]| -> Vec<String> {
            let sorted = sorted_out(&all.iter().collect::<Vec<_>>(), &line.policy, &[], 10 * DAY);
            sorted.into_iter().filter(|(_, why)| why.is_empty()).map(|(kept, _)| kept.id.clone()).collect()
        };
        assert!(gone(&all).contains(&"true 1".into()));
        // An owner's device heard of these on the seventh day.
        all[5..].iter_mut().for_each(|junk| junk.snapshot.after_ms = 7 * DAY);
        assert_eq!(gone(&all), ["junk 1", "junk 2", "junk 3", "junk 4"]);
    }

    /// One was made while the clock was ahead by days; those after it have to be newer, and are each of a day.
    #[test]
    fn a_clock_that_was_wrong_once_costs_no_snapshots() {
        const DAY: u64 = 86_400_000;
        let line = |words: &[&str]| <Line as clap::Parser>::try_parse_from([&["x"], words].concat()).unwrap();
        let mut all: Vec<Kept> = Vec::new();
        for (id, day) in [("ahead", 9), ("1", 1), ("2", 2), ("3", 3), ("4", 4)] {
            let mut next = kept(id, day * DAY, "a");
            next.snapshot.after(all.iter().map(|kept| &kept.snapshot));
            all.push(next);
        }
        let gone = |words: &[&str], now: u64| -> Vec<String> {
            let sorted = sorted_out(&all.iter().collect::<Vec<_>>(), &line(words).policy, &[], now * DAY);
            sorted.into_iter().filter(|(_, why)| why.is_empty()).map(|(kept, _)| kept.id.clone()).collect()
        };
        for now in [4, 9, 20] {
            assert_eq!(gone(&["--keep-daily", "9"], now), [""; 0]);
            assert!(!gone(&["--keep-last", "1"], now).contains(&"4".into()));
        }
    }

    #[derive(clap::Parser)]
    struct Line {
        #[command(flatten)]
        policy: Policy,
    }
}
