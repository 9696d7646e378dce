//! What the club needs of its members after it has grown or shrunk. None of it changes the answer.

use std::time::Duration;

use potluck_proto::short::Reason;

use super::ProblemList;
use crate::health::facts::Status;
use crate::health::facts::outlook::{SchemeOffer, StolenMachine};
use crate::health::facts::room_loss::RoomLossCause;
use crate::health::policy::ProblemKind;
use crate::health::problem::Remedy;
use crate::human;
use crate::nightly::DAY_MS;

/// After so long an absence, a person is asked whether the machine is gone for good. The second time applies while too
/// few machines are on for backups.
const ASK_AFTER_MS: u64 = 7 * DAY_MS;
const ASK_BLOCKED_AFTER_MS: u64 = DAY_MS;

/// A scheme's price, in a sentence.
pub(super) fn terms(SchemeOffer { scheme, price }: &SchemeOffer) -> String {
    let machines = human::count(scheme.m() as u64, "machine");
    format!("With the scheme {scheme}, data survives the loss of {machines}, and you have room for {price}.")
}

pub(super) fn own_node(facts: &Status, list: &mut ProblemList<'_>) {
    let Some(absence) = &facts.own_absence else { return };
    let problem = list.add(ProblemKind::NodeDown, absence);
    problem.discreetly("This computer has stopped serving the club, so your share will shrink.");
    if facts.local.can_start_node {
        problem.offer(Remedy::StartNode);
    }
}

pub(super) fn machines(facts: &Status, list: &mut ProblemList<'_>) {
    let outlook = &facts.outlook;
    if outlook.misses_goal || outlook.safer.is_some() {
        let advice = outlook.safer.iter().map(terms).chain(outlook.needed_disks.map(|disks| disks.to_string()));
        let odds = facts.reports.as_ref().map(|reports| human::chance(reports.odds.yearly_loss));
        let odds = odds.map(|odds| format!("The chance of a loss within a year is now {odds}."));
        list.add(ProblemKind::Scheme, "the club's data could survive more losses, but that would cost room")
            .advise(Vec::from_iter(odds.into_iter().chain(advice)).join(" "))
            .offer(
                outlook.safer.as_ref().map_or(Remedy::ReviewSchemes, |it| Remedy::ChooseScheme { scheme: it.scheme }),
            );
    }
    let mut short = facts.reports.iter().flat_map(|reports| &reports.overview.stripes.short);
    if let Some(short) = short.find(|short| short.reason() == Reason::TooFewNodes) {
        // Shares fill four fifths of a disk.
        let disk = human::size(short.bytes.saturating_add(short.bytes / 4));
        list.add(ProblemKind::Unrepaired, "repair needs another machine, as each one has a piece of that data already")
            .advise(format!("Unless a machine comes back, somebody must bring one with at least {disk}."))
            .offer(Remedy::Invite);
    }
    for disk in outlook.failing_disks.iter().filter(|disk| disk.is_own) {
        list.add(ProblemKind::NodeDisk, format!("your machine {} cannot write to its disk", disk.label))
            .about(&disk.label)
            .advise(
                "The disk may be failing, or other files have filled it. Check its cable and its free space, and \
                 restart that machine. If this comes back, replace the disk.",
            );
    }
    for disk in &outlook.small_disks {
        let holds = human::size(disk.holds_bytes);
        list.add(ProblemKind::NodeSpace, format!("the disk of your machine {} has room for only {holds}", disk.label))
            .about(&disk.label)
            .advise("That is less than you offer, and only so much counts. Remove other files there, or offer less.");
    }
    if outlook.lacks_inviter {
        list.add(ProblemKind::Inviter, "no machine of the club can invite")
            .advise("Use the founder's paper with the club's key, on a machine that gives space.")
            .offer(Remedy::TakeOver);
    }
    if !outlook.outdated.is_empty() {
        let names = outlook.outdated.join(", ");
        list.add(ProblemKind::Outdated, format!("these machines run a Potluck before 0.5: {names}"))
            .advise("Ask their owners to upgrade. Until then, a machine that joins may lower everybody's room.");
    }
}

pub(super) fn thefts(facts: &Status, list: &mut ProblemList<'_>) {
    for StolenMachine { node, label } in &facts.outlook.stolen {
        list.add(ProblemKind::Stolen, format!("the machine {label} is reported stolen, and is still in the club"))
            .about(label)
            .advise(
                "Ask its owner whether that is true. The club relies on it until it is evicted, which needs the club's \
                 key. The owner stays a member, and keeps all backups.",
            )
            .offer(Remedy::EvictMachine { node: *node });
    }
}

pub(super) fn absences(facts: &Status, list: &mut ProblemList<'_>) {
    let quorum = facts.reports.as_ref().and_then(|reports| reports.missing_quorum.as_ref());
    // The survivor of two gets the same question with the missing quorum.
    if quorum.is_some_and(|quorum| quorum.up == 1 && quorum.away.len() == 1) {
        return;
    }
    // Nodes without a majority do not count an absence.
    let blocked_since_ms = quorum.and(facts.local.first_seen_ms.get(&ProblemKind::Quorum));
    let blocked_ms = blocked_since_ms.map_or(0, |ms| facts.now_ms.saturating_sub(*ms));
    let least_ms = if quorum.is_some() { ASK_BLOCKED_AFTER_MS } else { ASK_AFTER_MS };
    for machine in facts.outlook.absent.iter().filter(|machine| machine.away_ms.max(blocked_ms) >= least_ms) {
        let time = human::span(Duration::from_millis(machine.away_ms));
        let text = match machine.away_ms >= least_ms {
            true => format!("the machine {} has been off for {time}", machine.label),
            false => format!("the machine {} is off, and too few are on for backups", machine.label),
        };
        list.add(ProblemKind::Absent, text)
            .about(&machine.label)
            .advise("Ask its owner whether it is gone for good. If it will come back, do nothing.")
            .offer(Remedy::RetireMachine { node: machine.node });
    }
}

pub(super) fn room_loss(facts: &Status, list: &mut ProblemList<'_>) {
    let Some((loss, reports)) = facts.room_loss.as_ref().zip(facts.reports.as_ref()) else { return };
    if facts.outlook.gives_nothing {
        return;
    }
    let why = match &loss.cause {
        RoomLossCause::Scheme(before) => {
            let scheme = reports.club_scheme();
            let machines = human::count(scheme.m() as u64, "machine");
            format!("The club's scheme has changed from {before} to {scheme}, which survives the loss of {machines}.")
        }
        RoomLossCause::Disks => "A machine has gone, or gives less space.".into(),
        RoomLossCause::Service => {
            "Your machine has been off more than the others, is full, or has failed checks.".into()
        }
    };
    let text = format!("your share holds {} of files instead of {}", human::size(loss.now), human::size(loss.before));
    list.add(ProblemKind::LessRoom, text)
        .since(loss.since_ms)
        .event(loss.since_ms)
        .advise(format!("{why} All that is stored stays."));
}

pub(super) fn members(facts: &Status, list: &mut ProblemList<'_>) {
    if facts.outlook.gives_nothing && !facts.scheduled.is_empty() {
        list.add(ProblemKind::Spaceless, "no machine of yours gives space any more, so your share runs out")
            .advise("If your machine is only off, switch it on. Otherwise ask for an invitation under your name.")
            .offer(Remedy::JoinAgain);
    }
    for member in &facts.outlook.departed {
        let taken = human::size(member.taken_bytes);
        list.add(ProblemKind::Departed, format!("{:?} gives no space any more, and takes {taken}", member.name))
            .about(&member.name)
            .advise(
                "Ask that member first: if only its machine has died, it needs an invitation. If it has left for good, \
                 its backups can be deleted after 90 more days.",
            )
            .offer(Remedy::EndVault { vault: member.vault });
    }
}
