//! The backups of the computer that asks, and what they lack.

use std::time::Duration;

use super::concerns::{Concern, Kind, OVERDUE_MS, ScheduledBackup, run};
use crate::archive::hosts;
use crate::human;
use crate::session::{Choices, ListedSnapshot, Session, State, VaultFolder};
use crate::vault::gaps::{GapKind, Gaps, is_within};

/// A backup that a person starts by hand counts as recent for so many milliseconds.
const BY_HAND_MS: u64 = 8 * 86_400_000;

/// How this computer's own files stand.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct Computer {
    /// When its last complete backup ended, in milliseconds since 1970.
    pub backed_up_ms: Option<u64>,
    /// What its recent backups lack. Of several backups of a path, the newest counts.
    pub gaps: Gaps,
    /// The member has said that it needs no backup.
    pub restores_only: bool,
}

/// The concerns about what this computer's recovery has not done yet, apart from its gaps.
pub(super) fn recovery_concerns(vault: &VaultFolder) -> Vec<Concern> {
    let standing = vault.recovery_standing();
    let mut all = Vec::new();
    let mut add = |kind, text: &str, advice: &str| all.push(Concern { kind, text: text.into(), advice: advice.into() });
    if standing.as_ref().is_some_and(|it| it.ended_ms.is_none()) {
        let advice = "Backups begin after that: 'potluck recover' shows how far it is.";
        add(Kind::Unsaved, "your files are still coming back", advice);
    }
    if standing.is_some_and(|it| it.provisional_ms.is_some()) {
        let advice = "Its files follow once enough machines are on. 'potluck recover' looks now.";
        add(Kind::Recovery, "the lost computer may have a newer backup than the one that came back", advice);
    }
    if vault.shut_out_file().exists() {
        let advice = "The next backup tries again. If 'potluck agent log' says that it needs your words, run \
                      'potluck device revoke NAME'.";
        add(Kind::Recovery, "shutting the lost computer out is not finished", advice);
    }
    all
}

impl Computer {
    /// Picks from the vault's snapshots, which are sorted by time.
    pub async fn among(session: &Session, state: &State, kept: &[ListedSnapshot]) -> Self {
        let (folder, now_ms, choices) = (session.folder(), session.now_ms(), Choices::of(session.folder()));
        let devices = [Some(session.device()), folder.nightly_device().and_then(|nightly| nightly.device().ok())];
        // A backup with `--host` names no device. Names do not count: a new computer may have a lost one's.
        let is_own = |kept: &&ListedSnapshot| match kept.by.or(kept.snapshot.device) {
            None => hosts::is_noted(session, &kept.snapshot.host),
            device => devices.contains(&device),
        };
        let mut own = Vec::from_iter(kept.iter().filter(is_own));
        own.retain(|kept| {
            kept.snapshot.complete && !kept.snapshot.is_of_present_files() && !kept.snapshot.is_ahead(now_ms)
        });
        let ended_ms = |kept: &ListedSnapshot| kept.snapshot.made_ms(now_ms).saturating_add(kept.snapshot.took_ms);
        let backed_up_ms = own.iter().map(|kept| ended_ms(kept)).max();
        let (mut covered, mut gaps) = (Vec::<String>::new(), Vec::new());
        for kept in own.iter().rev().filter(|kept| Some(ended_ms(kept).saturating_add(BY_HAND_MS)) > backed_up_ms) {
            let paths =
                Vec::from_iter(kept.snapshot.paths.iter().map(|path| String::from_utf8_lossy(path).into_owned()));
            let is_covered = |path: &str| covered.iter().any(|newer| is_within(path, newer));
            // A list that shares a path with a newer one, and is no longer backed up, has been changed into that.
            let is_replaced = paths.iter().any(|path| covered.contains(path))
                && Some(ended_ms(kept).saturating_add(OVERDUE_MS)) < backed_up_ms;
            if is_replaced || paths.iter().all(|path| is_covered(path)) {
                continue;
            }
            // That count leaves the accepted gaps out.
            if kept.snapshot.left_out > 0 || !choices.accepted.is_empty() {
                let recorded = session.gaps(state, &kept.snapshot).await;
                gaps.extend(recorded.all().iter().filter(|gap| !is_covered(&gap.path)).cloned());
            }
            covered.extend(paths);
        }
        // The recovery knows of its gaps before a backup has recorded them.
        let unrecovered = folder.unrecovered();
        gaps.retain(|gap| gap.kind != GapKind::Unrecovered || unrecovered.all().is_empty());
        gaps.extend_from_slice(unrecovered.all());
        Self { backed_up_ms, gaps: choices.apply(&gaps.into_iter().collect()), restores_only: choices.restores_only }
    }

    /// The concern about this computer's open gaps, and the one that it has no recent backup.
    pub(super) fn concerns(&self, jobs: &[ScheduledBackup], now_ms: u64) -> impl Iterator<Item = Concern> + use<> {
        let gaps = self.gaps.text(|_| true).map(|gaps| Concern {
            kind: Kind::Gap,
            text: format!("this computer's last backup has a gap: {gaps}"),
            advice: "'potluck gaps' names the files, and says how to mend or accept that.".into(),
        });
        // A schedule that has stopped is a concern of its own.
        let text = match self.backed_up_ms.map(|ms| now_ms.saturating_sub(ms)) {
            _ if self.restores_only && jobs.is_empty() => None,
            _ if jobs.iter().any(|job| job.awaits_recovery) => None,
            None => Some("this computer has no backup yet".into()),
            Some(age) => (age > BY_HAND_MS && jobs.is_empty())
                .then(|| format!("this computer's last backup was {} ago", human::span(Duration::from_millis(age)))),
        };
        let advice = match jobs.first() {
            Some(job) => {
                format!("Its first backup has not finished. If none runs now, start it with {}.", run(&job.profile))
            }
            None => "'potluck join' sets up a nightly backup. If this computer only restores or mounts, say so with \
                 'potluck gaps --restores-only on'."
                .into(),
        };
        gaps.into_iter().chain(text.map(|text| Concern { kind: Kind::Unsaved, text, advice }))
    }
}
