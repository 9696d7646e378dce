//! The health rules about the stored data: the nodes' verdict, faults in the vault's state, a lack of free space, and
//! signs of theft.
//!
//! The *verdict* is the nodes' answer to "is the data safe?". A member's *share* is how much they may store. Each
//! problem has a text and advice for the terminal, `ui_*` or `plain` versions for the web UI, and a remedy that is set
//! with `offer`.

use potluck_proto::capacity::planner::narrow_scheme;
use potluck_proto::verdict::SafetyAnswer;

use super::ProblemList;
use crate::health::facts::{HealthStatus, StateFault};
use crate::health::policy::ProblemKind;
use crate::human;
use crate::message::Remedy;

/// Free space is low if it is at most `1 / LOW_SPACE_DIVISOR` of the last backup's size.
const LOW_SPACE_DIVISOR: u64 = 20;

fn are_nodes_down(facts: &HealthStatus) -> bool {
    facts.reports.as_ref().is_some_and(|reports| reports.overview.stripes.silent > 0)
}

/// Reports that too few head replicas are up to commit a backup, and any verdict of the nodes other than Yes.
pub(super) fn verdict(facts: &HealthStatus, list: &mut ProblemList<'_>) {
    // Without reports, the cluster counts as unreachable only if this check has tried to reach it.
    if facts.reports.is_none() && !facts.local.has_asked {
        return;
    }
    if let Some(reports) = &facts.reports
        && let Some(quorum) = &reports.missing_quorum
    {
        let away = Vec::from_iter(quorum.away.iter().map(|node| reports.label(*node))).join(", ");
        let text = format!("no backup can be saved: that needs {} machines, and has {}", quorum.needed, quorum.up);
        let problem = list.add(ProblemKind::Quorum, text);
        let names = Vec::from_iter(quorum.away.iter().map(|node| reports.ui_label(*node))).join(", ");
        problem.ui_advice(format!("Ask their owners to switch these on: {names}."));
        match quorum.away[..] {
            [node] if quorum.up == 1 => problem
                .advise(format!(
                    "Have {away} switched on. If it is gone for good, say so on the machine that still runs."
                ))
                .ui_advice(format!("Have {names} switched on. Go on without it only if it is gone for good."))
                .offer(Remedy::RetireMachine { node }),
            _ => problem.advise(format!("Ask their owners to switch these on: {away}.")),
        };
    }

    let stored = facts.answer_on_stored();
    let kind = match stored.answer {
        SafetyAnswer::Yes => return,
        SafetyAnswer::No => ProblemKind::No,
        SafetyAnswer::Careful => ProblemKind::Careful,
        SafetyAnswer::Unknown => ProblemKind::Unknown,
    };
    let (reason, advice) = facts.ui_text_on_stored();
    list.add(kind, stored.text.trim_end_matches('.'))
        .ui_headline(reason)
        .ui_advice(advice.map(|advice| advice.text.clone()).unwrap_or_default())
        .advise(stored.advice.unwrap_or_default())
        .delay_if_nodes_down(are_nodes_down(facts));
}

/// Reports faults of the vault as a whole, and of the local catalog.
pub(super) fn state(facts: &HealthStatus, list: &mut ProblemList<'_>) {
    const EMPTIED: &str = "everything in this vault has been deleted";
    for fault in &facts.faults {
        match fault {
            StateFault::StateLost => {
                list.add(ProblemKind::Lost, "this vault's newest state is lost").offer(Remedy::Check)
            }
            StateFault::CommitsLost => list
                .add(ProblemKind::Lost, "some backups are lost")
                .advise("'potluck prune --accept-loss snapshots' gives them up.")
                .offer(Remedy::Check),
            StateFault::CommitsUnread => list
                .add(ProblemKind::Unread, "some changes of this vault cannot be read now")
                .delay_if_nodes_down(facts.may_miss_a_node())
                .offer(Remedy::Check),
            StateFault::Behind => list
                .add(
                    ProblemKind::Behind,
                    "too many nodes were lost at once: commits that were acknowledged may be missing",
                )
                .advise("Backups go on, but nothing is pruned. Wait if those machines may come back.")
                .offer(Remedy::AcceptLoss),
            // No snapshot was forgotten recently, so there is nothing to undelete.
            StateFault::Emptied if facts.forgotten == Some(0) => {
                list.add(ProblemKind::Emptied, EMPTIED).advise("'potluck backup FOLDER' fills it again.")
            }
            StateFault::Emptied => list
                .add(ProblemKind::Emptied, EMPTIED)
                .advise("If that was not meant, act now.")
                .offer(Remedy::ReviewDeleted),
            StateFault::Ended { kept_until_ms } => {
                let until = human::date(*kept_until_ms);
                let text =
                    format!("the cluster's operator has ended this vault, and nodes begin to delete it after {until}");
                let problem = list.add(ProblemKind::Ended, text);
                problem
                    .ui_advice(format!("They are deleted after {until}. Talk to the founder, or get your files back."));
                problem.advise(
                    "Get your files out with 'potluck restore --target FOLDER', or ask the operator to undo this.",
                )
            }
        };
    }
    if let Some(fault) = &facts.catalog_fault {
        list.add(ProblemKind::Catalog, fault.to_string()).advise(fault.advice()).notification_text(
            "This computer's catalog cannot be used, so backups are slow and may store files twice.",
        );
    }
}

/// Reports that the free space is used up, or soon will be.
pub(super) fn low_space(facts: &HealthStatus, list: &mut ProblemList<'_>) {
    let Some(room) = facts.free_space() else { return };
    let days = facts.account().and_then(|account| account.days_left);
    let size = facts.last_backup().map_or(0, |last| last.snapshot.size());
    let text = match days {
        _ if facts.free_quota() == Some(0) => "the share or quota is used up".into(),
        _ if room == 0 => "too few machines have room".into(),
        Some(days) => format!("at the present growth, backups stop in about {}", human::count(days, "day")),
        None if room <= size / LOW_SPACE_DIVISOR => format!("only about {} are left", human::size(room)),
        None => return space_only_on_offline_nodes(facts, list),
    };
    let advice = facts.space_advice();
    let plain = match days {
        _ if room == 0 => "Your room is used up.".into(),
        Some(days) => format!("At the present growth, your room is used up in about {}.", human::count(days, "day")),
        None => format!("Only about {} of your room are left.", human::size(room)),
    };
    list.add(ProblemKind::Room, text)
        .ui_headline(plain)
        .ui_advice(facts.ui_space_advice())
        .advise(advice)
        .delay_if_nodes_down(are_nodes_down(facts) && days.is_none())
        .offer(facts.space_remedy());
}

/// Reports that backups cannot be stored because the nodes with free space are down.
fn space_only_on_offline_nodes(facts: &HealthStatus, list: &mut ProblemList<'_>) {
    let Some(reports) = &facts.reports else { return };
    let (full, with_space): (Vec<_>, Vec<_>) = reports.replies().partition(|(_, status)| status.full);
    // Compare with the fewest nodes that an upload needs, even with reduced parity.
    if !full.is_empty() && with_space.len() < narrow_scheme(reports.scheme, with_space.len()).degraded_minimum() {
        let names = Vec::from_iter(full.iter().map(|(node, _)| reports.label(*node))).join(", ");
        list.add(ProblemKind::Room, format!("too few of the machines that are on have room. Full: {names}"))
            .ui_headline("Too few of the machines that are on have room.")
            .ui_advice("Have the others switched on, or have the members with the smallest disks give more.")
            .advise("Have the others switched on, or have the members with the smallest disks give more.")
            .delay_if_nodes_down(true);
    }
}

/// Reports large deletions, and prunes that would delete data in use.
pub(super) fn theft(facts: &HealthStatus, list: &mut ProblemList<'_>) {
    let Some(guard) = &facts.guard else { return };
    if let Some(since_ms) = guard.misled_since_ms {
        list.add(ProblemKind::Theft, "a device has told the nodes to delete data that this vault still needs")
            .since(since_ms)
            .advise("It may be stolen or infected.")
            .offer(Remedy::ShutOutThief { since_ms });
    }
    for large in &guard.large_deletions {
        list.add(ProblemKind::Deleted, large.extent())
            .ui_headline(format!("Much was deleted from your backups since {}.", human::date(large.since_ms)))
            .since(large.since_ms)
            .event(large.since_ms)
            .advise("If that was not meant, it can still come back.")
            .offer(Remedy::Undelete { since_ms: large.since_ms });
    }
}

impl HealthStatus {
    /// Returns the remedy for low space. Contributing more only helps if the member's share is the limit, and the other
    /// members' disks can match it.
    pub(super) fn space_remedy(&self) -> Remedy {
        let has_share = self.account().is_some_and(|account| account.share_bytes.is_some());
        // `free_space` equals `free_quota` if the share or quota is the limit, and not the disks.
        match &self.outlook.higher_capacity_scheme {
            _ if has_share && self.free_space() == self.free_quota() && !self.outlook.is_limited_by_others => {
                Remedy::GiveSpace
            }
            Some(offer) => Remedy::ChooseScheme { scheme: offer.scheme },
            None => Remedy::ByHand,
        }
    }

    /// Describes `space_remedy` for the web UI.
    pub(super) fn ui_space_advice(&self) -> &'static str {
        match self.space_remedy() {
            Remedy::GiveSpace => "Give more space, or keep less.",
            Remedy::ChooseScheme { .. } if self.outlook.is_operator => {
                "Keep less, or let the club keep fewer spare copies."
            }
            _ => "Keep less, or ask the members with the smallest disks to give more.",
        }
    }

    /// Returns the terminal's advice on low space. It mentions space that will be freed without any action.
    pub(super) fn space_advice(&self) -> String {
        if let Some(disk) = self.outlook.failing_disks.first().filter(|_| self.free_space() != self.free_quota()) {
            return format!("The machine {} cannot write to its disk: have its owner look at that.", disk.label);
        }
        let until_ms = self.guard.as_ref().and_then(|guard| guard.waiting_until_ms);
        let returning = until_ms.map(|ms| format!(" The room of pruned data returns by {}.", human::date(ms)));
        let has_share = self.account().is_some_and(|account| account.share_bytes.is_some() && account.given_bytes > 0);
        let are_disks_full = self.free_space() != self.free_quota();
        let ways = if has_share && (are_disks_full || self.outlook.is_limited_by_others) {
            "You can keep less, or have the members with the smallest disks give more."
        } else {
            "You can keep less, ask for a larger quota, or give more."
        };
        let roomier = self
            .outlook
            .higher_capacity_scheme
            .as_ref()
            .map(|offer| format!(" {}", super::cluster::describe_scheme(offer)));
        format!("{ways}{}{}", returning.unwrap_or_default(), roomier.unwrap_or_default())
    }
}
