//! Forgets snapshots by id or by rule. A rule never removes the last snapshot of a group.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use jiff::tz::TimeZone;
use potluck_proto::id::DeviceId;
use serde::Serialize;

use super::observer::NEWEST_STATE;
use super::retention::{Dated, Policy};
use super::selection::{SnapshotFilter, pick};
use super::tags::has_tag;
use super::{Notice, Observer, TaskError, waiting};
use crate::archive::readable_snapshots;
use crate::exit::ExitCode;
use crate::session::maintenance::pruning;
use crate::session::{ListedSnapshot, Session};
use crate::vault::snapshot::Snapshot;

/// A property that snapshots are grouped by. The rules apply to each group separately.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GroupBy {
    /// The machine.
    Host,
    /// What was backed up.
    Paths,
    /// The tags.
    Tags,
}

/// Which snapshots to forget.
#[derive(Debug, Clone)]
pub struct ForgetOptions {
    /// Snapshots by their names, as for [`pick`]. They are refused together with a rule or a filter.
    pub ids: Vec<String>,
    /// The rules. Those that keep nothing of a group are refused.
    pub policy: Policy,
    /// The snapshots that the rules apply to.
    pub filter: SnapshotFilter,
    /// By default the host and the paths.
    pub group_by: Vec<GroupBy>,
    /// Changes nothing.
    pub dry_run: bool,
}

impl Default for ForgetOptions {
    fn default() -> Self {
        let (ids, policy, filter) = Default::default();
        Self { ids, policy, filter, group_by: vec![GroupBy::Host, GroupBy::Paths], dry_run: false }
    }
}

/// What became of one snapshot.
#[derive(Debug, Clone, Serialize)]
pub struct Decision {
    /// The snapshot.
    #[serde(flatten)]
    pub snapshot: ListedSnapshot,
    /// The rules that keep it. Without any, it is forgotten or would be.
    pub kept_as: Vec<&'static str>,
    /// Always false in a dry run.
    pub forgotten: bool,
}

/// The outcome of [`forget`].
#[derive(Debug, Clone)]
pub struct Forgotten {
    /// The snapshots that were named, or that the rules were applied to.
    pub decisions: Vec<Decision>,
    /// How many of all snapshots are forgotten or would be.
    pub gone: usize,
    /// How many stay.
    pub left: usize,
    /// How many groups the rules were applied to.
    pub groups: usize,
    /// A snapshot that was forgotten by its id, and was the last of its paths.
    pub last_of_paths: Option<ListedSnapshot>,
    /// [`ExitCode::Missing`] if the filter fits no snapshot.
    pub exit: ExitCode,
}

/// Forgets snapshots in one commit. Their space is freed by the next prune.
pub async fn forget(
    session: &Session,
    options: &ForgetOptions,
    observer: &dyn Observer,
) -> Result<Forgotten, TaskError> {
    let ForgetOptions { ids, policy, filter, group_by, dry_run } = options;
    let has_rules = !policy.is_empty() || !filter.is_any();
    if has_rules && !ids.is_empty() {
        return Err(TaskError::NamesAndRules);
    }
    if !dry_run {
        session.may_remove()?;
    }
    let mut writer = waiting(observer, NEWEST_STATE, session.writer()).await?;
    if !dry_run {
        // An undelete finds only snapshots that one of the owner's commits has listed.
        pruning::settle(&mut writer).await?;
    }
    observer.notice(Notice::BuildsOn(writer.base()));
    let all = readable_snapshots(session, writer.base(), observer).await?;
    let chosen;
    let mut exit = ExitCode::Success;
    let (sorted, groups) = if ids.is_empty() {
        chosen = filter.among(&all).unwrap_or_else(|why| {
            exit = why.exit();
            observer.notice(Notice::NoMatch(why));
            Vec::new()
        });
        let unknown = policy.tags().filter(|tag| !all.iter().any(|kept| has_tag(&kept.snapshot.tags, tag)));
        unknown.for_each(|tag| observer.notice(Notice::UnknownTag(tag)));
        // Spare incomplete snapshots, so that their backups can resume.
        let complete: Vec<&ListedSnapshot> = chosen.iter().filter(|kept| kept.snapshot.complete).collect();
        sorted_out(&complete, policy, group_by, session.now_ms())?
    } else {
        let mut named = BTreeSet::new();
        let picked = ids.iter().map(|id| pick(observer, session, &all, id)).collect::<Result<Vec<_>, _>>()?;
        (picked.into_iter().filter(|kept| named.insert(&kept.key)).map(|kept| (kept, Vec::new())).collect(), 1)
    };
    let gone: Vec<&ListedSnapshot> = sorted.iter().filter(|(_, why)| why.is_empty()).map(|(kept, _)| *kept).collect();
    if !dry_run {
        writer.forget(Vec::from_iter(gone.iter().map(|kept| kept.key.clone()))).await?;
        observer.notice(Notice::Conflicts(&writer.commit().await?.conflicts));
    }
    let stays = |other: &&ListedSnapshot| !gone.iter().any(|gone| gone.key == other.key);
    let is_last = |one: &&ListedSnapshot| {
        !all.iter().filter(|other| other.snapshot.paths == one.snapshot.paths).any(|other| stays(&other))
    };
    let last_of_paths = gone.iter().copied().rev().filter(|_| !ids.is_empty() && !dry_run).find(is_last).cloned();
    let decided = |(snapshot, kept_as): (&ListedSnapshot, Vec<_>)| Decision {
        snapshot: snapshot.clone(),
        forgotten: kept_as.is_empty() && !dry_run,
        kept_as,
    };
    let gone = gone.len();
    let decisions = sorted.into_iter().map(decided).collect();
    Ok(Forgotten { decisions, gone, left: all.len() - gone, groups, last_of_paths, exit })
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
    group_by: &[GroupBy],
    now_ms: u64,
) -> Result<(Sorted<'k>, usize), TaskError> {
    let mut groups: BTreeMap<Common<'_>, Vec<&'k ListedSnapshot>> = BTreeMap::new();
    let (ahead, kept): (Vec<&ListedSnapshot>, Vec<&ListedSnapshot>) =
        kept.iter().partition(|kept| kept.snapshot.is_ahead(now_ms));
    for kept in kept {
        let Snapshot { host, device, paths, tags, .. } = &kept.snapshot;
        let by = |group| group_by.contains(&group);
        let key = (
            kept.by,
            by(GroupBy::Host).then_some((&host[..], *device)),
            by(GroupBy::Paths).then_some(&paths[..]),
            by(GroupBy::Tags).then_some(&tags[..]),
        );
        groups.entry(key).or_default().push(kept);
    }
    let mut sorted: Vec<_> = ahead.into_iter().map(|kept| (kept, vec!["dated in the future"])).collect();
    let count = groups.len();
    let zone = TimeZone::system();
    for mut group in groups.into_values() {
        let made_ms = |kept: &ListedSnapshot| kept.snapshot.made_ms(now_ms);
        group.sort_by_key(|kept| made_ms(kept));
        // Trust the dates of the owner's devices. After a fast clock, `made_ms` lumps later snapshots together.
        let time_ms = |kept: &ListedSnapshot| if kept.by.is_some() { made_ms(kept) } else { kept.snapshot.time_ms };
        let dated: Vec<Dated<'_>> =
            group.iter().map(|kept| Dated { time_ms: time_ms(kept), tags: &kept.snapshot.tags }).collect();
        let reasons = policy.reasons(&dated, &zone);
        if let Some(ListedSnapshot { snapshot, .. }) = group.last().filter(|_| reasons.iter().all(Vec::is_empty)) {
            return Err(TaskError::KeepsNothing { paths: snapshot.paths.clone(), host: snapshot.host.clone() });
        }
        sorted.extend(group.iter().copied().zip(reasons));
    }
    Ok((sorted, count))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn kept(id: &str, time_ms: u64, host: &str) -> ListedSnapshot {
        let snapshot = Snapshot { time_ms, host: host.into(), complete: true, ..Snapshot::default() };
        ListedSnapshot { id: id.into(), key: Bytes::new(), snapshot, by: None }
    }

    #[test]
    fn a_rule_counts_for_each_group() {
        let all = [kept("1", 1, "a"), kept("2", 2, "b"), kept("3", 3, "a")];
        let policy = Policy { keep_last: Some(1), ..Policy::default() };
        let all: Vec<&ListedSnapshot> = all.iter().collect();
        let gone = |all: &[&ListedSnapshot], group_by: &[GroupBy]| -> Vec<String> {
            let sorted = sorted_out(all, &policy, group_by, 3).unwrap().0;
            sorted.into_iter().filter(|(_, why)| why.is_empty()).map(|(kept, _)| kept.id.clone()).collect()
        };
        assert_eq!(gone(&all, &[GroupBy::Host]), ["1"]);
        assert_eq!(gone(&all, &[]), ["1", "2"]);
        let future = kept("4", u64::MAX, "a");
        let all: Vec<&ListedSnapshot> = all.into_iter().chain([&future]).collect();
        assert_eq!(gone(&all, &[GroupBy::Host]), ["1"], "the newest is not given up for one of a wrong clock");
        // Two machines that happen to share a name do not displace each other's snapshots.
        let [mut left, mut right] = [kept("left", 1, "pc"), kept("right", 2, "pc")];
        (left.snapshot.device, right.snapshot.device) = (Some(DeviceId([1; 32])), Some(DeviceId([2; 32])));
        assert_eq!(gone(&[&left, &right], &[GroupBy::Host]), [""; 0]);
        assert_eq!(gone(&[&left, &right], &[]), ["left"]);
    }

    /// "latest" would ignore the filter, and name another machine's snapshot.
    #[tokio::test]
    async fn a_name_is_refused_beside_a_filter_or_a_rule() {
        let (session, _nodes) = crate::session::tests::losses::with_lost_leaves("").await;
        let named = ForgetOptions { ids: vec!["latest".into()], dry_run: true, ..ForgetOptions::default() };
        let filter = SnapshotFilter { host: Some("another".into()), ..SnapshotFilter::default() };
        let policy = Policy { keep_last: Some(1), ..Policy::default() };
        for options in [ForgetOptions { filter, ..named.clone() }, ForgetOptions { policy, ..named }] {
            let forgotten = forget(&session, &options, &crate::tasks::Unobserved).await;
            assert!(matches!(forgotten, Err(TaskError::NamesAndRules)), "{options:?}");
        }
    }

    /// The rule keeps one snapshot a day. A thief with a device adds a backdated one late on each earlier day.
    #[test]
    fn backdated_snapshots_do_not_take_the_place_of_true_ones() {
        const DAY: u64 = 86_400_000;
        let policy = Policy { keep_daily: Some(30), ..Policy::default() };
        let mut all: Vec<ListedSnapshot> =
            (1..=5).map(|day| kept(&format!("true {day}"), day * DAY + DAY / 2, "a")).collect();
        all.extend((1..=5).map(|day| kept(&format!("junk {day}"), day * DAY + DAY / 2 + 1, "a")));
        all.iter_mut().for_each(|kept| kept.by = Some(DeviceId([1; 32])));
        let gone = |all: &[ListedSnapshot]| -> Vec<String> {
            let sorted = sorted_out(&all.iter().collect::<Vec<_>>(), &policy, &[], 10 * DAY).unwrap().0;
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
        let mut all: Vec<ListedSnapshot> = Vec::new();
        for (id, day) in [("ahead", 9), ("1", 1), ("2", 2), ("3", 3), ("4", 4)] {
            let mut next = kept(id, day * DAY, "a");
            next.snapshot.after(all.iter().map(|kept| &kept.snapshot));
            all.push(next);
        }
        let gone = |policy: Policy, now: u64| -> Vec<String> {
            let sorted = sorted_out(&all.iter().collect::<Vec<_>>(), &policy, &[], now * DAY).unwrap().0;
            sorted.into_iter().filter(|(_, why)| why.is_empty()).map(|(kept, _)| kept.id.clone()).collect()
        };
        for now in [4, 9, 20] {
            assert_eq!(gone(Policy { keep_daily: Some(9), ..Policy::default() }, now), [""; 0]);
            assert!(!gone(Policy { keep_last: Some(1), ..Policy::default() }, now).contains(&"4".into()));
        }
    }
}
