//! The health rules about the member's computers: whether each one still backs up, and what remains to be done after
//! one has been lost or replaced.
//!
//! A *recovery* restores a lost computer's files to this one. In a *handover* the old computer still works, and the
//! recovery waits for its last backup. A recovery is *provisional* while a newer backup may still turn up on nodes that
//! are down. The texts for users say "thin out" for applying retention.

use potluck_proto::time_units::DAY_MS;

use super::backups::run_remedy;
use super::maintenance::add_losses;
use super::{ProblemList, days, overdue};
use crate::computers::RetentionConsent;
use crate::health::facts::{HealthStatus, MANUAL_BACKUP_VALIDITY_MS};
use crate::health::policy::{OVERDUE_MS, ProblemKind};
use crate::human;
use crate::message::Remedy;

const OVERDUE_KINDS: [ProblemKind; 2] = [ProblemKind::Overdue, ProblemKind::Failing];

/// How long after a recovery its automatic decisions are shown.
const RECOVERY_REPORT_PERIOD_MS: u64 = 14 * DAY_MS;

/// Reports the decisions that an unattended recovery has made without asking.
pub(super) fn recovered(facts: &HealthStatus, list: &mut ProblemList<'_>) {
    let Some(recovery) = &facts.local.recovery else { return };
    let Some(ended_ms) =
        recovery.ended_ms.filter(|ms| facts.corrected_now_ms().abs_diff(*ms) < RECOVERY_REPORT_PERIOD_MS)
    else {
        return;
    };
    let host = &recovery.plan.host;
    // The recovered backup lacked many files that an earlier one had, and nobody was there to choose between them.
    if let Some(loss) = &recovery.plan.unasked_loss {
        let files = human::count(loss.files, "file");
        list.add(ProblemKind::Recovered, format!("{host:?} had lost {files} before the backup that came back"))
            .ui_headline(format!("{} had lost {files} before the backup that came back.", human::name(host.as_bytes())))
            .ui_advice("If that was not on purpose, an earlier backup has them.")
            .about(host)
            .since(ended_ms)
            .advise("If that was not on purpose, an earlier backup has them.")
            .offer(Remedy::RecoverEarlier { backup: loss.before.clone() });
    }
    // A later backup of the old computer brought files whose paths were already taken here.
    if recovery.late_conflicts > 0 {
        let files = human::count(recovery.late_conflicts, "file");
        list.add(ProblemKind::Recovered, format!("the last backup of {host:?} has another version of {files}"))
            .since(ended_ms)
            .ui_headline(format!("The old computer's last backup has another version of {files}."))
            .ui_advice("Nothing was overwritten: those versions are put aside.")
            .event(recovery.late_conflicts)
            .advise("Nothing was overwritten: 'potluck recover --yes' names the folder with those versions.");
    }
}

/// Reports an unfinished recovery or revocation, backups that wait for a second node, and a duplicated device key.
pub(super) fn succession(facts: &HealthStatus, list: &mut ProblemList<'_>) {
    let local = &facts.local;
    if local.is_recovering() {
        list.add(ProblemKind::Unsaved, "your files are still coming back")
            .ui_headline("Your files are still coming back.")
            .ui_advice("Backups begin after that.")
            .advise("Backups begin after that.")
            .offer(Remedy::Recover);
    }
    if local.waits_for_first_friend {
        list.add(ProblemKind::Unsaved, "your backups wait for the first friend, as you have chosen")
            .ui_headline("Your backups wait for the first friend, as you have chosen.")
            .ui_advice("They begin by themselves once a friend has joined.")
            .advise("With 'potluck join --disk FOLDER' they begin at once, on another disk.")
            .offer(Remedy::Invite);
    }
    if local.recovery.as_ref().is_some_and(|recovery| recovery.handover.is_some()) {
        list.add(ProblemKind::Recovery, "the old computer has not made its last backup yet")
            .ui_headline("Your old computer has not made its last backup yet.")
            .ui_advice("Switch it on, and press “Back up now” there.")
            .advise("Switch it on, and run 'potluck agent now' there.")
            // The old computer may be off for days, so use the long delay that also applies to absent nodes.
            .delay_if_nodes_down(true)
            .offer(Remedy::Recover);
    } else if local.recovery.as_ref().is_some_and(|recovery| recovery.provisional_ms.is_some()) {
        list.add(ProblemKind::Recovery, "the lost computer may have a newer backup than the one that came back")
            .ui_headline("The lost computer may have a newer backup than the one that came back.")
            .ui_advice("Its files follow once enough machines are on.")
            .advise("Its files follow once enough machines are on.")
            .delay_if_nodes_down(true)
            .offer(Remedy::Recover);
    }
    if local.is_revoking_lost_computer {
        list.add(ProblemKind::Recovery, "shutting the lost computer out is not finished")
            .ui_headline("The lost computer is not shut out yet.")
            .ui_advice("Potluck keeps trying. If this stays, shut it out under Settings.")
            .advise("If 'potluck agent log' says that it needs your words, run 'potluck device revoke NAME'.")
            .offer(Remedy::RunAgent);
    }
    if let Some(twin) = local.lineage.twin(facts.now_ms) {
        list.add(ProblemKind::Twin, format!("another computer, {:?}, backs up with this one's key", twin.host))
            .ui_headline(format!("Another computer, {}, uses this one's key.", human::name(twin.host.as_bytes())))
            .about(&twin.host)
            .since(twin.since_ms)
            .advise("That happens when a home folder is copied, and it mixes the backups of both.")
            .offer(Remedy::NewKey);
    }
}

/// Reports computers whose backups have stopped, and old backups to which no computer applies retention.
pub(super) fn all(facts: &HealthStatus, list: &mut ProblemList<'_>) {
    for computer in facts.computers.iter().filter(|computer| computer.is_active()) {
        let name = &computer.name;
        if !computer.is_this {
            add_losses(&computer.losses, Some(name), list);
        }
        let Some(last_ms) = computer.expected_since_ms() else { continue };
        let Some(age) = overdue(last_ms, 0, facts.corrected_now_ms()) else { continue };
        let text = match computer.backed_up_ms {
            Some(_) => format!("the last nightly backup of {name:?} was {age} ago"),
            None => format!("the vault has no backup by {name:?}, set up {age} ago"),
        };
        let time = days(facts.corrected_now_ms().saturating_sub(last_ms));
        if !computer.is_this {
            list.add(ProblemKind::Stopped, text)
                .ui_headline(format!("Your computer {} has made no backup for {time}.", human::name(name.as_bytes())))
                .about(name)
                .since(last_ms + OVERDUE_MS)
                .advise("Switch it on, and run 'potluck status' on that machine. Retire it only if it is to back up no more.")
                .offer(computer.device_name.clone().map_or(Remedy::ByHand, |device| Remedy::Retire { device }));
        } else if let Some(job) = facts.scheduled.iter().find(|job| job.is_nightly && !job.awaits_recovery)
            && !list.has(&OVERDUE_KINDS)
            && !facts.local.waits_for_first_friend
        {
            // The local runs seem to succeed, but the vault has no backup, which is stronger evidence.
            list.add(ProblemKind::Stopped, text)
                .ui_headline(format!("The club has got no backup from this computer for {time}."))
                .ui_advice("Back up now, and look whether that ends well.")
                .since(last_ms + OVERDUE_MS)
                .offer(run_remedy(job));
        }
    }

    // Old backups accumulate if no computer may prune, or if one wants retention and no computer that may prune applies
    // it.
    let active = || facts.computers.iter().filter(|computer| computer.is_active());
    if active().any(|computer| computer.is_scheduled && computer.retention.consent != RetentionConsent::Refused)
        && !active().any(|computer| computer.may_prune)
    {
        list.add(ProblemKind::Unpruned, "none of your computers may delete by itself, so all old backups stay").advise(
            "Where your key may delete, run 'potluck forget --keep-daily 7 --keep-weekly 4 --keep-monthly 12 --prune' \
             now and then. 'potluck agent set --thin off' ends this note.",
        );
    } else if let Some(requester) =
        active().find(|computer| computer.retention.consent == RetentionConsent::Given && !computer.may_prune)
        && !active().any(|computer| {
            if computer.is_this { computer.may_prune && facts.applies_retention } else { computer.applies_retention() }
        })
    {
        list.add(ProblemKind::Unpruned, format!("no computer thins out the backups of {:?}", requester.name))
            .about(&requester.name)
            .advise("Run 'potluck agent set --thin on' on a computer that may delete, such as your first one.");
    }
}

/// Reports that this computer has no recent backup, unless another problem already explains why.
pub(super) fn unsaved(facts: &HealthStatus, list: &mut ProblemList<'_>) {
    let Some(computer) = &facts.computer else { return };
    let job = facts.scheduled.first();
    if (computer.restores_only && job.is_none()) || list.has(&[ProblemKind::Unsaved]) || list.has(&OVERDUE_KINDS) {
        return;
    }
    // Without a schedule, a backup is overdue only after `MANUAL_BACKUP_VALIDITY_MS`. `overdue` adds `OVERDUE_MS`
    // itself.
    let text = match computer.backed_up_ms.map(|ms| overdue(ms, MANUAL_BACKUP_VALIDITY_MS - OVERDUE_MS, facts.now_ms)) {
        None => "this computer has no backup yet".into(),
        Some(Some(age)) if job.is_none() => format!("this computer's last backup was {age} ago"),
        Some(_) => return,
    };
    let problem = list.add(ProblemKind::Unsaved, text);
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
            .offer(run_remedy(job)),
        None => problem
            .advise("If it only restores or mounts, say so with 'potluck gaps --restores-only on'.")
            .offer(Remedy::SetUp),
    };
}
