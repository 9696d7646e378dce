//! The health rules about the cluster: its scheme, failing or stolen nodes, nodes that are down, and members who have
//! left. These problems ask a member to act, but do not change the answer to "is the data safe?".
//!
//! A member's *share* is how much they may store. The *founder* (`is_operator`) is the member with the cluster key.
//! Each problem has a text and advice for the terminal, and `ui_*` or `plain` versions for the web UI, which say "club"
//! for the cluster and "machine" for a node.

use std::time::Duration;

use potluck_proto::time_units::DAY_MS;
use potluck_proto::verdict::shortfall::Reason;

use super::{ProblemList, days};
use crate::health::facts::HealthStatus;
use crate::health::facts::capacity_drop::CapacityDropCause;
use crate::health::facts::outlook::{DhtChoice, SchemeOffer, StolenNode};
use crate::health::policy::ProblemKind;
use crate::human;
use crate::message::Remedy;

/// After a node has been down for this long, the founder is asked whether it is permanently gone.
const ASK_AFTER_MS: u64 = 7 * DAY_MS;

/// The same, while too few nodes are up to make backups.
const ASK_BLOCKED_AFTER_MS: u64 = DAY_MS;

/// Describes a scheme's fault tolerance and capacity in a sentence.
pub(super) fn describe_scheme(SchemeOffer { scheme, price }: &SchemeOffer) -> String {
    let machines = human::count(scheme.m() as u64, "machine");
    format!("With the scheme {scheme}, data survives the loss of {machines}, and you have room for {price}.")
}

/// Reports that this computer's own node is down.
pub(super) fn own_node(facts: &HealthStatus, list: &mut ProblemList<'_>) {
    let Some(absence) = &facts.own_absence else { return };
    let problem = list.add(ProblemKind::NodeDown, absence);
    problem.notification_text("This computer has stopped serving the club, so your share will shrink.");
    if facts.local.can_start_node {
        problem.offer(Remedy::StartNode);
    }
}

/// Reports that the cluster could tolerate more failures, or needs another node for repairs.
pub(super) fn redundancy(facts: &HealthStatus, list: &mut ProblemList<'_>) {
    let outlook = &facts.outlook;
    if outlook.misses_goal || outlook.safer_scheme.is_some() {
        let advice =
            outlook.safer_scheme.iter().map(describe_scheme).chain(outlook.needed_disks.map(|disks| disks.to_string()));
        let odds = facts.reports.as_ref().map(|reports| human::chance(reports.odds.yearly_loss));
        let odds = odds.map(|odds| format!("The chance of a loss within a year is now {odds}."));
        let problem =
            list.add(ProblemKind::Scheme, "the club's data could survive more losses, but that would cost room");
        problem.advise(Vec::from_iter(odds.into_iter().chain(advice)).join(" ")).offer(
            outlook
                .safer_scheme
                .as_ref()
                .map_or(Remedy::ReviewSchemes, |offer| Remedy::ChooseScheme { scheme: offer.scheme }),
        );
        if outlook.is_operator {
            problem.ui_advice("That would cost room, so it is your choice.");
        }
    }

    let mut short = facts.reports.iter().flat_map(|reports| &reports.overview.stripes.shortfalls);
    if let Some(short) = short.find(|short| short.reason() == Reason::TooFewNodes) {
        // Shares fill only four fifths of a disk, so the new disk must be a quarter larger than the missing shards.
        let disk = human::size(short.bytes.saturating_add(short.bytes / 4));
        list.add(ProblemKind::Unrepaired, "repair needs another machine, as each one has a piece of that data already")
            .advise(format!("Unless a machine comes back, somebody must bring one with at least {disk}."))
            .offer(Remedy::Invite);
    }
}

/// Reports this member's nodes whose disks are failing or too small.
pub(super) fn own_disks(facts: &HealthStatus, list: &mut ProblemList<'_>) {
    let outlook = &facts.outlook;
    for disk in outlook.failing_disks.iter().filter(|disk| disk.is_own) {
        list.add(ProblemKind::NodeDisk, format!("your machine {} cannot write to its disk", disk.label))
            .ui_headline(format!("Your machine {} cannot write to its disk.", disk.name))
            .about(&disk.label)
            .advise(
                "The disk may be failing, or other files have filled it. Check its cable and its free space, and \
                 restart that machine. If this comes back, replace the disk.",
            );
    }
    for disk in &outlook.small_disks {
        let holds = human::size(disk.holds_bytes);
        list.add(ProblemKind::NodeSpace, format!("the disk of your machine {} has room for only {holds}", disk.label))
            .ui_headline(format!(
                "The disk of your machine {} has room for only {holds}, less than you offer.",
                disk.name
            ))
            .about(&disk.label)
            .advise("That is less than you offer, and only so much counts. Remove other files there, or offer less.");
    }
}

/// Reports open decisions about the DHT, a cluster without an inviter, and nodes that must be upgraded.
pub(super) fn nodes(facts: &HealthStatus, list: &mut ProblemList<'_>) {
    let outlook = &facts.outlook;
    for DhtChoice { label, name, publishes } in &outlook.dht_choices {
        let (text, plain) = if *publishes {
            (
                format!("your machine {label} publishes its address on BitTorrent's DHT, by the founder's choice"),
                format!(
                    "Your machine {name} publishes your home's address in a public directory, by the founder's choice."
                ),
            )
        } else {
            (
                format!("the club looks for its machines on BitTorrent's DHT, and your machine {label} is not there"),
                format!(
                    "Your club looks for its machines in a public directory, and your machine {name} is not in it."
                ),
            )
        };
        list.add(ProblemKind::Dht, text)
            .ui_headline(plain)
            .about(label)
            .advise("On that machine, --dht publishes its address, and --dht=off keeps it private.")
            .offer(Remedy::ChooseDht);
    }
    if outlook.lacks_inviter {
        list.add(ProblemKind::Inviter, "no machine of the club can invite")
            .advise("Use the founder's paper with the club's key, on a machine that gives space.")
            .offer(Remedy::TakeOver);
    }
    if !outlook.outdated.is_empty() {
        let names = outlook.outdated.join(", ");
        list.add(ProblemKind::Outdated, format!("these machines run a Potluck before 0.6: {names}"))
            .advise("Ask their owners to upgrade. Until then they cannot connect, and will be counted as lost.");
    }
}

/// Reports stolen nodes that have not been evicted yet.
pub(super) fn thefts(facts: &HealthStatus, list: &mut ProblemList<'_>) {
    let next = if facts.outlook.is_operator {
        "Ask its owner whether that is true. Then shut it out, with the paper that has the club's key."
    } else {
        "The founder's page shows this too. If it stays, remind the founder to shut it out."
    };
    for StolenNode { node, label, name } in &facts.outlook.stolen {
        list.add(ProblemKind::Stolen, format!("the machine {label} is reported stolen, and is not shut out yet"))
            .ui_headline(format!("The machine {name} is reported stolen. Until it is shut out, the thief can use it in the club."))
            .ui_advice(next)
            .about(label)
            .advise(
                "Ask its owner whether that is true. The club relies on it whenever it runs. Evicting it needs the club's \
                 key. The owner stays a member, and keeps all backups.",
            )
            .offer(Remedy::EvictMachine { node: *node });
    }
}

/// Asks the founder about nodes that have been down for a long time.
pub(super) fn absences(facts: &HealthStatus, list: &mut ProblemList<'_>) {
    let quorum = facts.reports.as_ref().and_then(|reports| reports.missing_quorum.as_ref());
    // If one of only two nodes is left, the problem `Quorum` already asks this question.
    if quorum.is_some_and(|quorum| quorum.up == 1 && quorum.away.len() == 1) {
        return;
    }
    // Nodes do not measure absences while they lack a majority, so the duration of the missing quorum counts too.
    let blocked_since_ms = quorum.and(facts.local.first_seen_ms.get(&ProblemKind::Quorum));
    let blocked_ms = blocked_since_ms.map_or(0, |ms| facts.now_ms.saturating_sub(*ms));
    let threshold_ms = if quorum.is_some() { ASK_BLOCKED_AFTER_MS } else { ASK_AFTER_MS };
    for machine in facts.outlook.offline.iter().filter(|machine| machine.away_ms.max(blocked_ms) >= threshold_ms) {
        let time = human::span(Duration::from_millis(machine.away_ms));
        let (text, plain) = if machine.away_ms >= threshold_ms {
            (
                format!("the machine {} has been off for {time}", machine.label),
                format!("The machine {} has been off for {}.", machine.name, days(machine.away_ms)),
            )
        } else {
            (
                format!("the machine {} is off, and too few are on for backups", machine.label),
                format!("The machine {} is off, and too few are on for backups.", machine.name),
            )
        };
        list.add(ProblemKind::Absent, text)
            .ui_headline(plain)
            .about(&machine.label)
            .advise("Ask its owner whether it is gone for good. If it will come back, do nothing.")
            .offer(Remedy::RetireMachine { node: machine.node });
    }
}

/// Reports that the capacity of this member's share has dropped.
pub(super) fn capacity_drop(facts: &HealthStatus, list: &mut ProblemList<'_>) {
    let Some((loss, reports)) = facts.capacity_drop.as_ref().zip(facts.reports.as_ref()) else { return };
    if facts.outlook.has_no_node {
        return;
    }
    let why = match &loss.cause {
        CapacityDropCause::Scheme(before) => {
            let scheme = reports.cluster_scheme();
            let machines = human::count(scheme.m() as u64, "machine");
            format!("The club's scheme has changed from {before} to {scheme}, which survives the loss of {machines}.")
        }
        CapacityDropCause::OwnOffer => "One of your machines has gone, or gives less space.".into(),
        CapacityDropCause::Disks => "Another member's machine has gone, or gives less space.".into(),
        CapacityDropCause::Service => {
            "Your machine has been off more than the others, is full, or has failed checks.".into()
        }
    };
    let [now, before] = [loss.now, loss.before].map(human::size);
    let plain_why = match loss.cause {
        CapacityDropCause::Scheme(_) => "The club keeps more spare copies now.",
        _ => &why,
    };
    list.add(ProblemKind::LessRoom, format!("your share holds {now} of files instead of {before}"))
        .ui_headline(format!("The room that you can count on has fallen from {before} to {now}."))
        .ui_advice(format!("{plain_why} All that is stored stays."))
        .since(loss.since_ms)
        .event(loss.since_ms)
        .advise(format!("{why} All that is stored stays."));
}

/// Reports members, including this one, who no longer contribute a node.
pub(super) fn members(facts: &HealthStatus, list: &mut ProblemList<'_>) {
    if facts.outlook.has_no_node && !facts.scheduled.is_empty() {
        list.add(ProblemKind::Spaceless, "no machine of yours gives space any more, so your share runs out")
            .advise("If your machine is only off, switch it on. Otherwise ask for an invitation under your name.")
            .offer(Remedy::JoinAgain);
    }
    for member in &facts.outlook.departed {
        let taken = human::size(member.taken_bytes);
        let name = human::name(member.name.as_bytes());
        let problem =
            list.add(ProblemKind::Departed, format!("{:?} gives no space any more, and takes {taken}", member.name));
        problem
            .ui_headline(format!(
                "{name} gives no space any more, and {name}'s backups still take {taken} on the disks."
            ))
            .about(&member.name)
            .advise(
                "Ask that member first: if only its machine has died, it needs an invitation. If it has left for good, \
                 its backups can be deleted after 90 more days.",
            )
            .offer(Remedy::EndVault { vault: member.vault });
        if facts.outlook.is_operator {
            problem
                .ui_advice("Ask first: a member whose machine has died only needs a new invitation.")
                .remedy_label(format!("Delete {name}'s backups"));
        }
    }
}
