//! The health rules about the member's computers: whether each one still backs up, and whether any applies retention to
//! the old backups.
//!
//! `facts.computers` describes all of the member's computers as the vault knows them, and `facts.computer` the backups
//! of this one. The texts for users say "thin out" for applying retention.

use super::maintenance::report_losses;
use super::runs::run_remedy;
use super::{ProblemList, age_if_overdue, days};
use crate::computers::RetentionConsent;
use crate::health::facts::{HealthStatus, RECENT_BACKUP_MS};
use crate::health::policy::{OVERDUE_MS, ProblemKind};
use crate::human;
use crate::message::Remedy;

const OVERDUE_KINDS: [ProblemKind; 2] = [ProblemKind::Overdue, ProblemKind::OverdueAndFailing];

/// Reports computers whose scheduled backups have stopped, and large losses of files on the other computers.
pub(super) fn report_stopped_backups(facts: &HealthStatus, list: &mut ProblemList<'_>) {
    // The times in the vault come from other computers too, so use the nodes' time if this computer's clock is wrong.
    let now_ms = facts.corrected_now_ms();
    for computer in facts.computers.iter().filter(|computer| computer.is_active()) {
        let name = &computer.name;
        if !computer.is_this_computer {
            report_losses(&computer.losses, Some(name), list);
        }
        let Some(last_ms) = computer.expected_since_ms() else { continue };
        let Some(age) = age_if_overdue(last_ms, OVERDUE_MS, now_ms) else { continue };
        let text = match computer.backed_up_ms {
            Some(_) => format!("the last nightly backup of {name:?} was {age} ago"),
            None => format!("the vault has no backup by {name:?}, set up {age} ago"),
        };
        let time = days(now_ms.saturating_sub(last_ms));
        if !computer.is_this_computer {
            list.add(ProblemKind::BackupsStopped, text)
                .ui_headline(format!("Your computer {} has made no backup for {time}.", human::name(name.as_bytes())))
                .about(name)
                .since(last_ms + OVERDUE_MS)
                .advise("Switch it on, and run 'potluck status' on that machine. Retire it only if it is to back up no more.")
                .offer_remedy(computer.device_name.clone().map_or(Remedy::ByHand, |device| Remedy::Retire { device }));
        } else if let Some(job) = facts.scheduled.iter().find(|job| job.is_nightly && !job.awaits_recovery)
            && !list.has(&OVERDUE_KINDS)
            && !facts.local.waits_for_first_friend
        {
            // The local runs seem to succeed, but the vault has no backup, which is stronger evidence.
            list.add(ProblemKind::BackupsStopped, text)
                .ui_headline(format!("The club has got no backup from this computer for {time}."))
                .ui_advice("Back up now, and look whether that ends well.")
                .since(last_ms + OVERDUE_MS)
                .offer_remedy(run_remedy(job));
        }
    }
}

/// Reports that old backups accumulate: no computer may prune, or one wants retention and no other applies it.
pub(super) fn report_missing_retention(facts: &HealthStatus, list: &mut ProblemList<'_>) {
    let active_computers = || facts.computers.iter().filter(|computer| computer.is_active());
    let expects_retention = active_computers()
        .any(|computer| computer.is_scheduled && computer.retention.consent != RetentionConsent::Refused);
    let may_any_prune = active_computers().any(|computer| computer.may_prune);
    let is_retention_applied = active_computers().any(|computer| {
        if computer.is_this_computer {
            computer.may_prune && facts.applies_retention
        } else {
            computer.applies_retention()
        }
    });
    // This computer wants retention, but needs another one to apply it.
    let requester = active_computers()
        .find(|computer| computer.retention.consent == RetentionConsent::Given && !computer.may_prune);
    if expects_retention && !may_any_prune {
        list.add(ProblemKind::NoRetention, "none of your computers may delete by itself, so all old backups stay").advise(
            "Where your key may delete, run 'potluck forget --keep-daily 7 --keep-weekly 4 --keep-monthly 12 --prune' \
             now and then. 'potluck agent set --thin off' ends this note.",
        );
    } else if !is_retention_applied && let Some(requester) = requester {
        list.add(ProblemKind::NoRetention, format!("no computer thins out the backups of {:?}", requester.name))
            .about(&requester.name)
            .advise("Run 'potluck agent set --thin on' on a computer that may delete, such as your first one.");
    }
}

/// Reports that this computer has no recent backup, unless another problem already explains why.
pub(super) fn report_no_recent_backup(facts: &HealthStatus, list: &mut ProblemList<'_>) {
    let Some(computer) = &facts.own_backups else { return };
    let job = facts.scheduled.first();
    if (computer.restores_only && job.is_none()) || list.has(&[ProblemKind::NoRecentBackup]) || list.has(&OVERDUE_KINDS)
    {
        return;
    }
    let text = match computer.backed_up_ms {
        None => "this computer has no backup yet".into(),
        // Other rules report a scheduled backup that is overdue.
        Some(_) if job.is_some() => return,
        Some(last_ms) => {
            let Some(age) = age_if_overdue(last_ms, RECENT_BACKUP_MS, facts.now_ms) else { return };
            format!("this computer's last backup was {age} ago")
        }
    };
    let problem = list.add(ProblemKind::NoRecentBackup, text);
    if computer.backed_up_ms.is_none() {
        problem.ui_headline("This computer has no backup yet.");
    }
    match job {
        Some(job) if job.is_nightly && facts.local.is_working => problem
            .ui_advice("Its first backup is under way.")
            .advise("Its first backup has not finished. It runs now: let it work.")
            .notification_text("This computer's first backup has not finished."),
        Some(job) => problem
            .ui_advice("Its first backup has not finished.")
            .advise("Its first backup has not finished. If that runs now, let it work.")
            .notification_text("This computer's first backup has not finished.")
            .offer_remedy(run_remedy(job)),
        None => problem
            .advise("If it only restores or mounts, say so with 'potluck gaps --restores-only on'.")
            .offer_remedy(Remedy::SetUp),
    };
}
