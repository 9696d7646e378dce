//! What the club needs of its members after it has grown or shrunk. None of it changes the answer.

use potluck_proto::short::Reason;

use super::ProblemList;
use crate::health::facts::Status;
use crate::health::facts::outlook::SchemeOffer;
use crate::health::policy::ProblemKind;
use crate::health::problem::Remedy;
use crate::human;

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
        list.add(ProblemKind::Scheme, "the club's data could survive more losses, but that would cost room")
            .advise(Vec::from_iter(advice).join(" "))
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

pub(super) fn members(facts: &Status, list: &mut ProblemList<'_>) {
    if facts.outlook.gives_nothing && !facts.scheduled.is_empty() {
        list.add(ProblemKind::Spaceless, "no machine of yours gives space any more, so your share runs out")
            .advise("Ask for an invitation under your name.")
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
