//! What the nodes cannot know: whether a person's files still reach the vault, and whether it still has any.
//!
//! These are pure functions of what `status` has found and of the time. Any concern turns a Yes into Careful.

use std::path::{Path, PathBuf};
use std::time::Duration;

use potluck_proto::id::DeviceId;
use potluck_proto::verdict::{Answer, Verdict};
use serde::Serialize;

use crate::human;
use crate::session::{Device, Ended, ListedSnapshot};
use crate::tasks::routine::Record;

/// A daily backup is overdue after this many milliseconds: a machine may sleep through one night. The alert
/// `PotluckBackupOverdue` waits as long.
pub(crate) const OVERDUE_MS: u64 = 2 * 86_400_000;

/// The worst comes first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Kind {
    Lost,
    Unread,
    Ended,
    Deleted,
    Overdue,
    Failed,
    Gap,
    Recovery,
    Staged,
    Gateway,
    Timer,
    Unsaved,
}

/// A reason to be careful.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Concern {
    pub(super) kind: Kind,
    /// What is the matter, as a part of a sentence.
    pub text: String,
    /// What to do, in whole sentences.
    pub advice: String,
}

/// A profile that is to run every day.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct ScheduledBackup {
    /// Its file.
    pub profile: PathBuf,
    /// The device that it backs up with.
    pub device: Option<DeviceId>,
    /// That device is the nightly one, and the vault has revoked it.
    pub is_revoked: bool,
    /// `None` until it has run.
    pub record: Option<Record>,
    /// Why the profile cannot be run.
    pub flaw: Option<String>,
    /// The name of its timer, if that is installed and does not run.
    pub dead_timer: Option<String>,
    /// The agent is to run it, and does not run.
    pub lacks_agent: bool,
    /// It waits until a lost computer's files are back.
    pub awaits_recovery: bool,
}

/// A device that backs up every night, as the vault knows it. It may be another machine's.
#[derive(Debug)]
pub(super) struct Nightly {
    name: String,
    id: DeviceId,
    admitted_ms: u64,
    /// The time and the host of its newest complete snapshot.
    last: Option<(u64, String)>,
}

impl Nightly {
    /// Those that are not revoked.
    pub(super) fn among(devices: Vec<Device>, kept: &[ListedSnapshot], now_ms: u64) -> Vec<Self> {
        let nightlies = devices.into_iter().filter(|device| device.is_nightly() && !device.revoked);
        let nightly = |Device { name, cert, .. }| {
            let own = kept.iter().filter(|kept| kept.by == Some(cert.device())).map(|kept| &kept.snapshot);
            let whole = own.filter(|snapshot| snapshot.complete && !snapshot.is_ahead(now_ms));
            let last = whole.map(|snapshot| (snapshot.time_ms.saturating_add(snapshot.took_ms), snapshot.host.clone()));
            Self { name, id: cert.device(), admitted_ms: cert.issued_ms(), last: last.max() }
        };
        nightlies.map(nightly).collect()
    }

    fn overdue(&self, jobs: &[ScheduledBackup], now_ms: u64) -> Option<Concern> {
        let text = match &self.last {
            Some((ms, host)) => format!("the last nightly backup of {host:?} was {} ago", overdue(*ms, now_ms)?),
            None => {
                format!("the vault has no backup by {}, set up {} ago", self.name, overdue(self.admitted_ms, now_ms)?)
            }
        };
        let advice = match jobs.iter().find(|job| job.device == Some(self.id)) {
            Some(job) => format!("Back up now with {}, and see that it runs every night.", run(&job.profile)),
            None => format!(
                "Run 'potluck status' on that machine. If it is to back up no more: 'potluck device revoke {}'.",
                self.name
            ),
        };
        Some(Concern { kind: Kind::Overdue, text, advice })
    }
}

/// The time since `ms`, if that is too long.
fn overdue(ms: u64, now_ms: u64) -> Option<String> {
    let age = now_ms.saturating_sub(ms);
    (age > OVERDUE_MS).then(|| human::span(Duration::from_millis(age)))
}

pub(super) fn run(profile: &Path) -> String {
    format!("'potluck run {}'", human::path(profile))
}

/// The backups that are overdue, have failed or cannot start.
pub(super) fn of_backups(nightlies: &[Nightly], jobs: &[ScheduledBackup], now_ms: u64) -> Vec<Concern> {
    let mut concerns: Vec<Concern> = nightlies.iter().filter_map(|nightly| nightly.overdue(jobs, now_ms)).collect();
    for ScheduledBackup { profile, device, is_revoked, record, flaw, dead_timer, lacks_agent, awaits_recovery } in jobs
    {
        let (name, run) = (human::path(profile), run(profile));
        let mut add = |kind, text, advice| concerns.push(Concern { kind, text, advice });
        if *is_revoked {
            let advice = "'potluck join' sets up a new device, and 'potluck join --no-folders' ends that backup.";
            add(Kind::Failed, "the nightly backup cannot run, as its device is revoked".into(), advice.into());
            continue;
        }
        // For a nightly device the vault is the better witness.
        if let Some(record) = record.as_ref().filter(|_| !nightlies.iter().any(|nightly| Some(nightly.id) == *device))
            && !awaits_recovery
            && let Some(age) = overdue(record.succeeded_ms.unwrap_or(record.since_ms), now_ms)
        {
            let advice = format!("Back up now with {run}. If it is to run no more, remove or rename that file.");
            add(Kind::Overdue, format!("no backup by {name} has succeeded for {age}"), advice);
        }
        if let Some(flaw) = flaw {
            add(
                Kind::Failed,
                format!("a scheduled backup cannot start: {flaw}"),
                format!("Correct it, and try {run}."),
            );
        } else if let Some(failure) = record.as_ref().and_then(|record| record.failure.as_ref()) {
            let text = format!("the backup of {} failed: {}", human::date(failure.ended_ms), failure.why);
            add(Kind::Failed, text, format!("{run} tries again, and says more."));
        }
        if *lacks_agent {
            add(
                Kind::Timer,
                "the agent does not run, so no backup will start".into(),
                "'potluck agent start' starts it.".into(),
            );
        }
        if let Some(timer) = dead_timer {
            let advice = format!("Start it with 'systemctl --user enable --now {timer}'.");
            add(Kind::Timer, format!("{timer} does not run, so no backup will start"), advice);
        }
    }
    concerns
}

/// The concern about a gateway that the agent should run.
pub(super) fn of_gateway() -> Concern {
    let text = "this computer's gateway is down, so the programs that use it store nothing";
    let advice = "Repeat its 'potluck serve' with all its flags: that starts it, or says why not.";
    Concern { kind: Kind::Gateway, text: text.into(), advice: advice.into() }
}

/// The concern about acknowledged commits that cannot be read. They `are_lost` if no absent node may have them.
pub(super) fn of_commits(are_lost: bool) -> Concern {
    let (kind, text, advice) = match are_lost {
        true => (
            Kind::Lost,
            "some backups are lost",
            "'potluck check' names them, and 'potluck prune --accept-loss snapshots' gives them up.",
        ),
        false => (Kind::Unread, "some changes of this vault cannot be read now", "'potluck check' says why."),
    };
    Concern { kind, text: text.into(), advice: advice.into() }
}

/// The concern about a newest state that no member has.
pub(super) fn of_state() -> Concern {
    let (text, advice) = ("this vault's newest state is lost", "'potluck check' says how to go on.");
    Concern { kind: Kind::Lost, text: text.into(), advice: advice.into() }
}

/// The concern about a mount's changes that are not on their way to the cluster.
pub(super) fn of_staging() -> Concern {
    let (text, advice) = ("changes made in a mount do not reach the cluster", "'potluck mount --status' says why.");
    Concern { kind: Kind::Staged, text: text.into(), advice: advice.into() }
}

/// The concern about housekeeping that has made no progress for so many milliseconds.
pub(super) fn of_chores(ms: u64) -> Concern {
    let text =
        format!("checking or pruning the backups has made no progress for {}", human::span(Duration::from_millis(ms)));
    Concern {
        kind: Kind::Failed,
        text,
        advice: "'potluck agent log' says why, and 'potluck agent now' tries again.".into(),
    }
}

/// The concern about a vault that had something and has nothing. It `has_trash` if snapshots were forgotten recently.
pub(super) fn of_deletion(has_trash: bool) -> Concern {
    let advice = match has_trash {
        true => "If that was not meant, act now: 'potluck undelete' lists the snapshots that may still come back.",
        false => "'potluck backup FOLDER' fills it again.",
    };
    Concern { kind: Kind::Deleted, text: "everything in this vault has been deleted".into(), advice: advice.into() }
}

pub(super) fn of_end(ended: &Ended) -> Concern {
    let until = human::date(ended.kept_until_ms());
    let text = format!("the cluster's operator has ended this vault, and nodes begin to delete it after {until}");
    let advice = "Get your files out with 'potluck restore --target FOLDER', or ask the operator to undo this.";
    Concern { kind: Kind::Ended, text, advice: advice.into() }
}

/// The verdict about a person's files, from the one about what is `stored`. A loss makes it No. Otherwise only a Yes
/// changes: any other answer is worse, or may hide a worse one. The worst concern must come first.
pub(super) fn verdict(stored: Verdict, concerns: &[Concern]) -> Verdict {
    match concerns.first() {
        Some(Concern { kind: Kind::Lost, text, advice }) if stored.answer != Answer::No => {
            let (text, advice) = (format!("No: {text}."), Some(advice.clone()));
            Verdict { answer: Answer::No, text, advice, may_fail: None, counting: false }
        }
        Some(Concern { text, advice, .. }) if stored.answer == Answer::Yes => Verdict {
            answer: Answer::Careful,
            text: format!("Careful: {text}."),
            advice: Some(advice.clone()),
            ..stored
        },
        _ => stored,
    }
}

#[cfg(test)]
mod tests {
    use potluck_proto::cert::{DeviceCert, Rights};
    use potluck_proto::key::SecretKey;

    use super::*;
    use crate::vault::snapshot::Snapshot;

    const DAY: u64 = 86_400_000;

    fn device(name: &str, number: u8, revoked: bool) -> Device {
        let cert = DeviceCert::issue(&SecretKey::from_seed(&[1; 32]), DeviceId([number; 32]), Rights::READ, DAY, 0);
        Device { name: name.into(), cert, revoked }
    }

    fn kept(by: Option<u8>, day: u64, complete: bool) -> ListedSnapshot {
        let snapshot = Snapshot { time_ms: day * DAY, host: "pc".into(), complete, ..Snapshot::default() };
        ListedSnapshot {
            id: String::new(),
            key: bytes::Bytes::new(),
            snapshot,
            by: by.map(|number| DeviceId([number; 32])),
        }
    }

    fn on_day(day: u64, devices: &[Device], kept: &[ListedSnapshot], jobs: &[ScheduledBackup]) -> Vec<Concern> {
        of_backups(&Nightly::among(devices.to_vec(), kept, day * DAY), jobs, day * DAY)
    }

    #[test]
    fn a_nightly_backup_is_overdue_after_two_days_whatever_else_is_newer() {
        let devices = [device("nightly:1", 1, false), device("nightly:2", 2, true), device("friend", 3, false)];
        let kept = [kept(Some(1), 6, true), kept(Some(1), 79, false), kept(None, 80, true), kept(Some(1), 999, true)];
        assert_eq!(on_day(8, &devices, &kept, &[]), []);
        let [late] = &on_day(80, &devices, &kept, &[])[..] else { panic!("one device is late") };
        assert!(late.text.contains("\"pc\" was 74 d") && late.advice.contains("revoke nightly:1"), "{late:?}");
        let here = ScheduledBackup {
            profile: "/n.toml".into(),
            device: Some(DeviceId([1; 32])),
            ..ScheduledBackup::default()
        };
        assert!(on_day(9, &devices, &kept, &[here])[0].advice.contains("'potluck run /n.toml'"));
        assert_eq!((on_day(3, &devices, &[], &[]).len(), on_day(4, &devices, &[], &[]).len()), (0, 1), "never ran");
    }

    #[test]
    fn a_profile_is_overdue_two_days_after_its_last_success_and_is_named_once() {
        let job = |succeeded_ms| {
            let record = Record { profile: "/p.toml".into(), since_ms: DAY, succeeded_ms, failure: None };
            [ScheduledBackup { device: Some(DeviceId([1; 32])), record: Some(record), ..ScheduledBackup::default() }]
        };
        let late = |day, succeeded_ms| on_day(day, &[], &[], &job(succeeded_ms)).len();
        assert_eq!([late(3, None), late(4, None), late(7, Some(5 * DAY)), late(8, Some(5 * DAY))], [0, 1, 0, 1]);
        assert_eq!(on_day(9, &[device("nightly:1", 1, false)], &[], &job(None)).len(), 1);
    }

    #[test]
    fn a_concern_spoils_a_yes_and_improves_no_answer() {
        for answer in Answer::ALL {
            let stored = Verdict { answer, ..Verdict::pending("a reason") };
            assert_eq!(verdict(stored.clone(), &[]), stored);
            let wanted = if answer == Answer::Yes { Answer::Careful } else { answer };
            assert_eq!(verdict(stored.clone(), &[of_deletion(false)]).answer, wanted);
            assert_eq!(verdict(stored, &[of_commits(true)]).answer, Answer::No);
        }
    }
}
