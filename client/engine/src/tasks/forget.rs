//! Implements `potluck forget`: removes snapshots from the vault's list, by id or by a retention policy.
//!
//! A policy is applied to each group of snapshots separately, and never removes the last snapshot of a group.
//! Forgetting frees no space until the next prune.
//!
//! A snapshot has two times. `time_ms` is the date that its device stated. `made_ms` is corrected so that it follows
//! the snapshots that the vault already had, which defeats backdating and wrong clocks.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use jiff::tz::TimeZone;
use potluck_proto::id::DeviceId;
use serde::Serialize;

use super::observer::NEWEST_STATE;
use super::retention::{DatedSnapshot, RetentionPolicy};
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
    /// Snapshot names, as for [`pick`]. They cannot be combined with a policy or a filter.
    pub ids: Vec<String>,
    /// The retention rules. A policy that would keep no snapshot of some group is refused.
    pub policy: RetentionPolicy,
    /// The snapshots that the rules apply to.
    pub filter: SnapshotFilter,
    /// The properties that define a group. The default is the host and the paths.
    pub group_by: Vec<GroupBy>,
    /// Reports the decisions without changing the vault.
    pub dry_run: bool,
}

impl Default for ForgetOptions {
    fn default() -> Self {
        Self {
            ids: Vec::new(),
            policy: RetentionPolicy::default(),
            filter: SnapshotFilter::default(),
            group_by: vec![GroupBy::Host, GroupBy::Paths],
            dry_run: false,
        }
    }
}

/// Whether one snapshot was kept or forgotten, and why.
#[derive(Debug, Clone, Serialize)]
pub struct ForgetDecision {
    /// The snapshot.
    #[serde(flatten)]
    pub snapshot: ListedSnapshot,
    /// The rules that keep it. Without any, it is forgotten or would be.
    pub kept_as: Vec<&'static str>,
    /// Whether the snapshot was forgotten. Always false in a dry run.
    pub(crate) forgotten: bool,
}

/// The outcome of `forget`.
#[derive(Debug, Clone)]
pub struct ForgetOutcome {
    /// The snapshots that were named, or that the rules were applied to.
    pub decisions: Vec<ForgetDecision>,
    /// The number of snapshots that were forgotten, or would be in a dry run.
    pub forgotten_count: usize,
    /// The number of snapshots that remain in the vault.
    pub remaining_count: usize,
    /// How many groups the rules were applied to.
    pub groups: usize,
    /// A snapshot that was forgotten by its id, and was the last of its paths.
    pub last_of_paths: Option<ListedSnapshot>,
    /// [`ExitCode::Missing`] if the filter matches no snapshot.
    pub exit: ExitCode,
}

/// Forgets snapshots in one commit. Their space is freed by the next prune.
pub async fn forget(
    session: &Session,
    options: &ForgetOptions,
    observer: &dyn Observer,
) -> Result<ForgetOutcome, TaskError> {
    let ForgetOptions { ids, policy, filter, group_by, dry_run } = options;
    let has_rules = !policy.is_empty() || !filter.matches_all();
    if has_rules && !ids.is_empty() {
        return Err(TaskError::NamesAndRules);
    }
    if !dry_run {
        session.require_prune_right()?;
    }

    let mut writer = waiting(observer, NEWEST_STATE, session.writer()).await?;
    if !dry_run {
        // Commit the merge of other devices' heads first. An undelete finds only snapshots that one of the owner's
        // commits has listed.
        pruning::commit_pending_merge(&mut writer).await?;
    }
    observer.notice(Notice::BaseState(writer.base()));
    let snapshots = readable_snapshots(session, writer.base(), observer).await?;

    let mut exit = ExitCode::Success;
    let matching;
    let (keep_reasons, group_count) = if ids.is_empty() {
        matching = filter.apply(&snapshots).unwrap_or_else(|error| {
            exit = error.exit();
            observer.notice(Notice::NoMatch(error));
            Vec::new()
        });
        warn_of_unknown_tags(policy, &snapshots, observer);
        // Spare incomplete snapshots, so that their backups can resume.
        let complete: Vec<&ListedSnapshot> = matching.iter().filter(|listed| listed.snapshot.complete).collect();
        apply_policy(&complete, policy, group_by, session.now_ms())?
    } else {
        let group_count = 1;
        (select_by_ids(session, &snapshots, ids, observer)?, group_count)
    };

    let to_forget: Vec<&ListedSnapshot> =
        keep_reasons.iter().filter(|(_, reasons)| reasons.is_empty()).map(|(listed, _)| *listed).collect();
    if !dry_run {
        writer.forget_snapshots(Vec::from_iter(to_forget.iter().map(|listed| listed.key.clone()))).await?;
        observer.notice(Notice::Conflicts(&writer.commit().await?.conflicts));
    }

    let to_decision = |(snapshot, kept_as): (&ListedSnapshot, Vec<_>)| ForgetDecision {
        snapshot: snapshot.clone(),
        forgotten: kept_as.is_empty() && !dry_run,
        kept_as,
    };
    Ok(ForgetOutcome {
        forgotten_count: to_forget.len(),
        remaining_count: snapshots.len() - to_forget.len(),
        groups: group_count,
        last_of_paths: if ids.is_empty() || *dry_run {
            None
        } else {
            find_last_of_paths(&snapshots, &to_forget).cloned()
        },
        decisions: keep_reasons.into_iter().map(to_decision).collect(),
        exit,
    })
}

/// Warns about each tag that the policy keeps but no snapshot has, since it is probably misspelt.
fn warn_of_unknown_tags(policy: &RetentionPolicy, snapshots: &[ListedSnapshot], observer: &dyn Observer) {
    for tag in policy.tags() {
        if !snapshots.iter().any(|listed| has_tag(&listed.snapshot.tags, tag)) {
            observer.notice(Notice::UnknownTag(tag));
        }
    }
}

/// Returns each named snapshot once, with no reason to keep it.
fn select_by_ids<'k>(
    session: &Session,
    snapshots: &'k [ListedSnapshot],
    ids: &[String],
    observer: &dyn Observer,
) -> Result<KeepReasons<'k>, TaskError> {
    let mut selected_keys = BTreeSet::new();
    let mut selected = Vec::new();
    for id in ids {
        let listed = pick(observer, session, snapshots, id)?;
        if selected_keys.insert(&listed.key) {
            selected.push((listed, Vec::new()));
        }
    }
    Ok(selected)
}

/// Returns a `forgotten` snapshot whose paths no remaining snapshot has.
fn find_last_of_paths<'k>(
    snapshots: &[ListedSnapshot],
    forgotten: &[&'k ListedSnapshot],
) -> Option<&'k ListedSnapshot> {
    let remains = |listed: &ListedSnapshot| forgotten.iter().all(|removed| removed.key != listed.key);
    let has_remaining_snapshot =
        |paths: &[Bytes]| snapshots.iter().any(|listed| listed.snapshot.paths == paths && remains(listed));
    forgotten.iter().copied().rfind(|listed| !has_remaining_snapshot(&listed.snapshot.paths))
}

/// The properties that the snapshots of one group share. A property that is not grouped by is `None`.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct GroupKey<'k> {
    /// Snapshots of different guests are never in one group.
    guest: Option<DeviceId>,
    host: Option<(&'k str, Option<DeviceId>)>,
    paths: Option<&'k [Bytes]>,
    tags: Option<&'k [String]>,
}

/// Snapshots with the reasons to keep them. One without a reason is forgotten.
type KeepReasons<'k> = Vec<(&'k ListedSnapshot, Vec<&'static str>)>;

/// Applies the policy to each group, and also returns the number of groups. A snapshot dated in the future would be
/// kept instead of the newest real one, so the rules ignore it and it can be forgotten only by id.
fn apply_policy<'k>(
    snapshots: &[&'k ListedSnapshot],
    policy: &RetentionPolicy,
    group_by: &[GroupBy],
    now_ms: u64,
) -> Result<(KeepReasons<'k>, usize), TaskError> {
    let mut groups: BTreeMap<GroupKey<'_>, Vec<&'k ListedSnapshot>> = BTreeMap::new();
    let (future_dated, current): (Vec<&ListedSnapshot>, Vec<&ListedSnapshot>) =
        snapshots.iter().partition(|listed| listed.snapshot.is_dated_in_future(now_ms));
    for listed in current {
        let Snapshot { host, device, paths, tags, .. } = &listed.snapshot;
        let groups_by = |property| group_by.contains(&property);
        let key = GroupKey {
            guest: listed.guest,
            host: groups_by(GroupBy::Host).then_some((&host[..], *device)),
            paths: groups_by(GroupBy::Paths).then_some(&paths[..]),
            tags: groups_by(GroupBy::Tags).then_some(&tags[..]),
        };
        groups.entry(key).or_default().push(listed);
    }

    let mut keep_reasons: Vec<_> =
        future_dated.into_iter().map(|listed| (listed, vec!["dated in the future"])).collect();
    let group_count = groups.len();
    let zone = TimeZone::system();
    for mut group in groups.into_values() {
        let made_ms = |listed: &ListedSnapshot| listed.snapshot.made_ms(now_ms);
        group.sort_by_key(|listed| made_ms(listed));
        // A guest may be a thief, so it gets the corrected date. The owner's devices keep their stated dates: after one
        // snapshot from a fast clock, the corrected dates of all later ones would fall on the same day.
        let time_ms = |listed: &ListedSnapshot| {
            let is_by_guest = listed.guest.is_some();
            if is_by_guest { made_ms(listed) } else { listed.snapshot.time_ms }
        };
        let dated: Vec<DatedSnapshot<'_>> = group
            .iter()
            .map(|listed| DatedSnapshot { time_ms: time_ms(listed), tags: &listed.snapshot.tags })
            .collect();
        let reasons = policy.reasons(&dated, &zone);
        let keeps_nothing = reasons.iter().all(Vec::is_empty);
        if keeps_nothing && let Some(ListedSnapshot { snapshot, .. }) = group.last() {
            return Err(TaskError::KeepsNothing { paths: snapshot.paths.clone(), host: snapshot.host.clone() });
        }
        keep_reasons.extend(group.iter().copied().zip(reasons));
    }
    Ok((keep_reasons, group_count))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn listed(id: &str, time_ms: u64, host: &str) -> ListedSnapshot {
        let snapshot = Snapshot { time_ms, host: host.into(), complete: true, ..Snapshot::default() };
        ListedSnapshot { id: id.into(), key: Bytes::new(), snapshot, guest: None }
    }

    #[test]
    fn a_rule_counts_for_each_group() {
        let all = [listed("1", 1, "a"), listed("2", 2, "b"), listed("3", 3, "a")];
        let policy = RetentionPolicy { keep_last: Some(1), ..RetentionPolicy::default() };
        let all: Vec<&ListedSnapshot> = all.iter().collect();
        let gone = |all: &[&ListedSnapshot], group_by: &[GroupBy]| -> Vec<String> {
            let keep_reasons = apply_policy(all, &policy, group_by, 3).unwrap().0;
            keep_reasons.into_iter().filter(|(_, why)| why.is_empty()).map(|(listed, _)| listed.id.clone()).collect()
        };
        assert_eq!(gone(&all, &[GroupBy::Host]), ["1"]);
        assert_eq!(gone(&all, &[]), ["1", "2"]);
        let future = listed("4", u64::MAX, "a");
        let all: Vec<&ListedSnapshot> = all.into_iter().chain([&future]).collect();
        assert_eq!(gone(&all, &[GroupBy::Host]), ["1"], "the newest is not given up for one of a wrong clock");
        // Two machines that happen to share a name do not displace each other's snapshots.
        let [mut left, mut right] = [listed("left", 1, "pc"), listed("right", 2, "pc")];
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
        let policy = RetentionPolicy { keep_last: Some(1), ..RetentionPolicy::default() };
        for options in [ForgetOptions { filter, ..named.clone() }, ForgetOptions { policy, ..named }] {
            let forgotten = forget(&session, &options, &crate::tasks::Unobserved).await;
            assert!(matches!(forgotten, Err(TaskError::NamesAndRules)), "{options:?}");
        }
    }

    /// The rule keeps one snapshot a day. A thief with a device adds a backdated one late on each earlier day.
    #[test]
    fn backdated_snapshots_do_not_take_the_place_of_true_ones() {
        const DAY: u64 = 86_400_000;
        let policy = RetentionPolicy { keep_daily: Some(30), ..RetentionPolicy::default() };
        let mut all: Vec<ListedSnapshot> =
            (1..=5).map(|day| listed(&format!("true {day}"), day * DAY + DAY / 2, "a")).collect();
        all.extend((1..=5).map(|day| listed(&format!("junk {day}"), day * DAY + DAY / 2 + 1, "a")));
        all.iter_mut().for_each(|listed| listed.guest = Some(DeviceId([1; 32])));
        let gone = |all: &[ListedSnapshot]| -> Vec<String> {
            let keep_reasons = apply_policy(&all.iter().collect::<Vec<_>>(), &policy, &[], 10 * DAY).unwrap().0;
            keep_reasons.into_iter().filter(|(_, why)| why.is_empty()).map(|(listed, _)| listed.id.clone()).collect()
        };
        assert!(gone(&all).contains(&"true 1".into()));
        // An owner's device first saw these on the seventh day.
        all[5..].iter_mut().for_each(|junk| junk.snapshot.not_before_ms = 7 * DAY);
        assert_eq!(gone(&all), ["junk 1", "junk 2", "junk 3", "junk 4"]);
    }

    /// One snapshot was made while the clock was days ahead. Later ones must sort after it, yet keep their own days.
    #[test]
    fn a_clock_that_was_wrong_once_costs_no_snapshots() {
        const DAY: u64 = 86_400_000;
        let mut all: Vec<ListedSnapshot> = Vec::new();
        for (id, day) in [("ahead", 9), ("1", 1), ("2", 2), ("3", 3), ("4", 4)] {
            let mut next = listed(id, day * DAY, "a");
            next.snapshot.order_after(all.iter().map(|listed| &listed.snapshot));
            all.push(next);
        }
        let gone = |policy: RetentionPolicy, now: u64| -> Vec<String> {
            let keep_reasons = apply_policy(&all.iter().collect::<Vec<_>>(), &policy, &[], now * DAY).unwrap().0;
            keep_reasons.into_iter().filter(|(_, why)| why.is_empty()).map(|(listed, _)| listed.id.clone()).collect()
        };
        for now in [4, 9, 20] {
            assert_eq!(gone(RetentionPolicy { keep_daily: Some(9), ..RetentionPolicy::default() }, now), [""; 0]);
            assert!(
                !gone(RetentionPolicy { keep_last: Some(1), ..RetentionPolicy::default() }, now).contains(&"4".into())
            );
        }
    }
}
