//! `potluck forget`: removes snapshots by id or by rule. A rule never removes the last snapshot of a group.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use clap::{Args, ValueEnum};
use jiff::tz::TimeZone;
use owo_colors::Style;
use potluck_proto::id::DeviceId;
use potluck_proto::text;
use serde_json::json;

use super::{object, paths, row};
use crate::cli::context::{Context, doubts};
use crate::cli::failure::{Missing, Usage};
use crate::cli::options::Options;
use crate::cli::prune;
use crate::cli::retention::{Dated, Policy, has_tag};
use crate::cli::selection::{SnapshotFilter, pick, short};
use crate::cli::table::{Cell, Table};
use crate::exit::ExitCode;
use crate::human;
use crate::session::ListedSnapshot;
use crate::vault::snapshot::Snapshot;

/// A property that snapshots are grouped by. The rules apply to each group separately.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Group {
    /// The machine
    Host,
    /// What was backed up
    Paths,
    /// The tags
    Tags,
    /// Nothing: all are one group
    Nothing,
}

#[derive(Debug, Args)]
#[command(
    after_help = "The files of a forgotten snapshot are not shown any more. Their space is given back by --prune, or \
by 'potluck prune' at any time; for a week after that, 'potluck undelete' brings them back."
)]
pub(in crate::cli) struct Forget {
    /// Snapshots by the first digits of their ids; omit them to apply the rules below
    #[arg(value_name = "ID", conflicts_with_all = ["host", "tag", "path"])]
    ids: Vec<String>,
    #[command(flatten)]
    policy: Policy,
    #[command(flatten)]
    filter: SnapshotFilter,
    /// Apply the rules to each group of snapshots that have this in common
    #[arg(long, value_name = "WHAT", value_delimiter = ',', default_value = "host,paths")]
    group_by: Vec<Group>,
    /// Also free the unused space, as 'potluck prune' does
    #[arg(long, conflicts_with = "dry_run")]
    prune: bool,
    /// With --prune: continue despite a loss, as 'potluck prune --accept-loss' does
    #[arg(
        long, value_name = "ID", num_args = 0..=1, require_equals = true, default_missing_value = prune::COMMITS, value_delimiter = ',',
        requires = "prune"
    )]
    accept_loss: Vec<String>,
    /// Only show what would be forgotten
    #[arg(long, short = 'n')]
    dry_run: bool,
    #[command(flatten)]
    pub(in crate::cli) options: Options,
}

/// A group's key: always the guest that made the snapshots, and optionally machine, paths and tags.
type Common<'k> = (Option<DeviceId>, Option<(&'k str, Option<DeviceId>)>, Option<&'k [Bytes]>, Option<&'k [String]>);

/// Snapshots with the reasons to keep them. One without a reason is forgotten.
type Sorted<'k> = Vec<(&'k ListedSnapshot, Vec<&'static str>)>;

/// Applies the policy to each group, and also returns the number of groups. A snapshot dated in the future would
/// displace all others, so the rules ignore it and it can be forgotten only by id.
fn sorted_out<'k>(
    kept: &[&'k ListedSnapshot],
    policy: &Policy,
    group_by: &[Group],
    now_ms: u64,
) -> Result<(Sorted<'k>, usize), Usage> {
    let mut groups: BTreeMap<Common<'_>, Vec<&'k ListedSnapshot>> = BTreeMap::new();
    let (ahead, kept): (Vec<&ListedSnapshot>, Vec<&ListedSnapshot>) =
        kept.iter().partition(|kept| kept.snapshot.is_ahead(now_ms));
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
    let (count, zone) = (groups.len(), TimeZone::system());
    for mut group in groups.into_values() {
        let made_ms = |kept: &ListedSnapshot| kept.snapshot.made_ms(now_ms);
        group.sort_by_key(|kept| made_ms(kept));
        // Trust the dates of the owner's devices. After a fast clock, `made_ms` lumps later snapshots together.
        let time_ms = |kept: &ListedSnapshot| if kept.by.is_some() { made_ms(kept) } else { kept.snapshot.time_ms };
        let dated: Vec<Dated<'_>> =
            group.iter().map(|kept| Dated { time_ms: time_ms(kept), tags: &kept.snapshot.tags }).collect();
        let reasons = policy.reasons(&dated, &zone);
        if let Some(ListedSnapshot { snapshot, .. }) = group.last().filter(|_| reasons.iter().all(Vec::is_empty)) {
            return Err(Usage(format!(
                "this rule would keep no snapshot of {} on \"{}\", so nothing was forgotten. Add --keep-last 1, or \
                 name the snapshots by their ids",
                human::key(paths(snapshot).as_bytes()),
                text::excerpt(&snapshot.host)
            )));
        }
        sorted.extend(group.iter().copied().zip(reasons));
    }
    Ok((sorted, count))
}

pub(in crate::cli) async fn forget(context: &Context<'_>, forget: Forget) -> anyhow::Result<ExitCode> {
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
    if !forget.dry_run {
        // 'undelete' finds only snapshots that one of the owner's commits has listed.
        writer.settle().await?;
    }
    // A prune names these doubts itself.
    doubts(writer.base()).into_iter().filter(|_| !forget.prune).for_each(|doubt| context.screen.warn(doubt));
    let all = context.snapshots(&session, writer.base()).await?;
    let (chosen, code) = match forget.filter.among(&all) {
        Ok(chosen) => (chosen, ExitCode::Success),
        Err(Missing(why)) => {
            context.screen.warn(why);
            (Vec::new(), ExitCode::Missing)
        }
    };
    let (sorted, groups) = if forget.ids.is_empty() {
        for tag in forget.policy.tags().filter(|tag| !all.iter().any(|kept| has_tag(&kept.snapshot.tags, tag))) {
            context.screen.warn(format!("no snapshot has the tag \"{}\": it keeps nothing", text::excerpt(tag)));
        }
        // Spare incomplete snapshots, so that their backups can resume.
        let complete: Vec<&ListedSnapshot> = chosen.iter().filter(|kept| kept.snapshot.complete).collect();
        sorted_out(&complete, &forget.policy, &forget.group_by, session.now_ms())?
    } else {
        let mut named = BTreeSet::new();
        let picked = forget.ids.iter().map(|id| pick(context.screen, &session, &all, id));
        let picked = picked.collect::<anyhow::Result<Vec<_>>>()?;
        (picked.into_iter().filter(|kept| named.insert(&kept.key)).map(|kept| (kept, Vec::new())).collect(), 1)
    };
    let gone: Vec<&ListedSnapshot> = sorted.iter().filter(|(_, why)| why.is_empty()).map(|(kept, _)| *kept).collect();
    // Commit before reporting anything as forgotten.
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
    let is_last = |one: &&&ListedSnapshot| {
        !all.iter()
            .any(|other| other.snapshot.paths == one.snapshot.paths && !gone.iter().any(|gone| gone.key == other.key))
    };
    if let Some(last) = gone.iter().rev().filter(|_| !forget.ids.is_empty() && !forget.dry_run).find(is_last) {
        let (paths, id) = (human::key(paths(&last.snapshot).as_bytes()), short(&last.id));
        screen.warn(format!(
            "that was the last snapshot of {paths}: for some days 'potluck undelete {id}' brings it back"
        ));
    }
    if groups > 1 {
        screen.note(format!(
            "the rule was applied to each of {groups} groups separately. '--group-by paths' joins those of all \
             machines (one that was set up again counts as another), '--group-by host' those of all paths, \
             '--group-by nothing' both"
        ));
    }
    let prune = prune::Prune::usual(forget.accept_loss);
    let code = code.max(if forget.prune { prune::run(context, &session, &prune).await? } else { ExitCode::Success });
    session.close().await;
    Ok(code)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::vault::snapshot::Snapshot;

    fn kept(id: &str, time_ms: u64, host: &str) -> ListedSnapshot {
        let snapshot = Snapshot { time_ms, host: host.into(), complete: true, ..Snapshot::default() };
        ListedSnapshot { id: id.into(), key: Bytes::new(), snapshot, by: None }
    }

    #[test]
    fn a_rule_counts_for_each_group() {
        let all = [kept("1", 1, "a"), kept("2", 2, "b"), kept("3", 3, "a")];
        let line = <Line as clap::Parser>::try_parse_from(["x", "--keep-last", "1"]).unwrap();
        let all: Vec<&ListedSnapshot> = all.iter().collect();
        let gone = |all: &[&ListedSnapshot], group_by: &[Group]| -> Vec<String> {
            let sorted = sorted_out(all, &line.policy, group_by, 3).unwrap().0;
            sorted.into_iter().filter(|(_, why)| why.is_empty()).map(|(kept, _)| kept.id.clone()).collect()
        };
        assert_eq!(gone(&all, &[Group::Host]), ["1"]);
        assert_eq!(gone(&all, &[]), ["1", "2"]);
        let future = kept("4", u64::MAX, "a");
        let all: Vec<&ListedSnapshot> = all.into_iter().chain([&future]).collect();
        assert_eq!(gone(&all, &[Group::Host]), ["1"], "the newest is not given up for one of a wrong clock");
        // Two machines that happen to share a name do not displace each other's snapshots.
        let [mut left, mut right] = [kept("left", 1, "pc"), kept("right", 2, "pc")];
        (left.snapshot.device, right.snapshot.device) = (Some(DeviceId([1; 32])), Some(DeviceId([2; 32])));
        assert_eq!(gone(&[&left, &right], &[Group::Host]), [""; 0]);
        assert_eq!(gone(&[&left, &right], &[]), ["left"]);
    }

    /// The rule keeps one snapshot a day. A thief with a device adds a backdated one late on each earlier day.
    #[test]
    fn backdated_snapshots_do_not_take_the_place_of_true_ones() {
        const DAY: u64 = 86_400_000;
        let line = <Line as clap::Parser>::try_parse_from(["x", "--keep-daily", "30"]).unwrap();
        let mut all: Vec<ListedSnapshot> =
            (1..=5).map(|day| kept(&format!("true {day}"), day * DAY + DAY / 2, "a")).collect();
        all.extend((1..=5).map(|day| kept(&format!("junk {day}"), day * DAY + DAY / 2 + 1, "a")));
        all.iter_mut().for_each(|kept| kept.by = Some(DeviceId([1; 32])));
        let gone = |all: &[ListedSnapshot]| -> Vec<String> {
            let sorted = sorted_out(&all.iter().collect::<Vec<_>>(), &line.policy, &[], 10 * DAY).unwrap().0;
            sorted.into_iter().filter(|(_, why)| why.is_empty()).map(|(kept, _)| kept.id.clone()).collect()
        };
        assert!(gone(&all).contains(&"true 1".into()));
        // An owner's device heard of these on the seventh day.
        all[5..].iter_mut().for_each(|junk| junk.snapshot.after_ms = 7 * DAY);
        assert_eq!(gone(&all), ["junk 1", "junk 2", "junk 3", "junk 4"]);
    }

    /// One snapshot was made while the clock was days ahead. Later ones must sort after it, yet keep their own days.
    #[test]
    fn a_clock_that_was_wrong_once_costs_no_snapshots() {
        const DAY: u64 = 86_400_000;
        let line = |words: &[&str]| <Line as clap::Parser>::try_parse_from([&["x"], words].concat()).unwrap();
        let mut all: Vec<ListedSnapshot> = Vec::new();
        for (id, day) in [("ahead", 9), ("1", 1), ("2", 2), ("3", 3), ("4", 4)] {
            let mut next = kept(id, day * DAY, "a");
            next.snapshot.after(all.iter().map(|kept| &kept.snapshot));
            all.push(next);
        }
        let gone = |words: &[&str], now: u64| -> Vec<String> {
            let sorted = sorted_out(&all.iter().collect::<Vec<_>>(), &line(words).policy, &[], now * DAY).unwrap().0;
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
