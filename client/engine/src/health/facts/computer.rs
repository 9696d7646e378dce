//! The backups of the computer that asks, and what they lack.

use std::collections::BTreeSet;
use std::path::PathBuf;

use crate::archive::hosts;
use crate::archive::paths::as_stored;
use crate::computers::facts::BackupFacts;
use crate::health::policy::OVERDUE_MS;
use crate::local::choices::Choices;
use crate::local::recovery;
use crate::nightly::{Profile, SelectionLog};
use crate::session::{ListedSnapshot, Session, State};
use crate::vault::gaps::{GapKind, Gaps, is_within};

/// A backup that a person starts by hand counts as recent for so many milliseconds.
pub(crate) const BY_HAND_MS: u64 = 8 * 86_400_000;

/// How this computer's own files stand.
#[derive(Debug, Clone, Default)]
pub struct Computer {
    /// When its last complete backup ended, in milliseconds since 1970.
    pub backed_up_ms: Option<u64>,
    /// What its recent backups lack. Of several backups of a path, the newest counts.
    pub gaps: Gaps,
    /// The member has said that it needs no backup.
    pub restores_only: bool,
    /// The newly selected folders that no backup has yet.
    pub(crate) unsaved_folders: Vec<PathBuf>,
}

/// The folders that were selected after the last nightly backup, unless a recent backup by hand has them.
fn unsaved_folders(session: &Session, own: &[&ListedSnapshot]) -> Vec<PathBuf> {
    let vault = session.folder().owners_or_own();
    let log = SelectionLog::of(&vault);
    let since_ms = log.saved_ms.max(session.now_ms().saturating_sub(BY_HAND_MS));
    let by_hand = own.iter().filter(|kept| kept.snapshot.time_ms > since_ms);
    let covered = Vec::from_iter(by_hand.flat_map(|kept| &kept.snapshot.paths).map(|it| String::from_utf8_lossy(it)));
    let mut folders = log.unsaved(&vault);
    folders.retain(|folder| !covered.iter().any(|path| is_within(&as_stored(folder).to_string_lossy(), path)));
    folders
}

/// Whether the nightly backup has gone on with other folders, as when one was unticked, or its disk has another path.
async fn is_former_list(session: &Session, state: &State, kept: &ListedSnapshot, own: &[&ListedSnapshot]) -> bool {
    let has_one_list = Profile::nightly(&session.folder().owners_or_own()).is_ok_and(|it| it.backup().is_ok());
    if !has_one_list || !is_nightly(session, state, kept).await {
        return false;
    }
    // Backups by hand may have followed the last nightly one.
    let mut seen = BTreeSet::new();
    for later in own.iter().rev().take_while(|later| later.snapshot.paths != kept.snapshot.paths) {
        if seen.insert(&later.snapshot.paths) && is_nightly(session, state, later).await {
            return true;
        }
    }
    false
}

async fn is_nightly(session: &Session, state: &State, listed: &ListedSnapshot) -> bool {
    matches!(Box::pin(BackupFacts::read(session, state, listed)).await, Ok(Some(_)))
}

impl Computer {
    /// Picks from the vault's snapshots, which are sorted by time.
    pub async fn among(session: &Session, state: &State, kept: &[ListedSnapshot]) -> Self {
        let folder = session.folder();
        let now_ms = session.now_ms();
        let choices = Choices::of(session.folder());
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
        let mut covered = Vec::<String>::new();
        let mut gaps = Vec::new();
        for kept in own.iter().rev().filter(|kept| Some(ended_ms(kept).saturating_add(BY_HAND_MS)) > backed_up_ms) {
            let paths =
                Vec::from_iter(kept.snapshot.paths.iter().map(|path| String::from_utf8_lossy(path).into_owned()));
            let is_covered = |path: &str| covered.iter().any(|newer| is_within(path, newer));
            // A list that shares a path with a newer one, and is no longer backed up, has been changed into that.
            let is_replaced = paths.iter().any(|path| covered.contains(path))
                && Some(ended_ms(kept).saturating_add(OVERDUE_MS)) < backed_up_ms;
            let is_replaced =
                is_replaced || (kept.snapshot.left_out > 0 && is_former_list(session, state, kept, &own).await);
            if is_replaced || paths.iter().all(|path| is_covered(path)) {
                continue;
            }
            // That count leaves the accepted gaps out, and a nightly backup accepts mounts by itself.
            if kept.snapshot.left_out > 0
                || !choices.accepted.is_empty()
                || folder.owners_or_own().nightly_profile().exists()
            {
                let recorded = session.snapshot_list().gaps(state, &kept.snapshot).await;
                gaps.extend(recorded.all().iter().filter(|gap| !is_covered(&gap.path)).cloned());
            }
            covered.extend(paths);
        }
        // The recovery knows of its gaps before a backup has recorded them.
        let unrecovered = recovery::unrecovered(&folder);
        gaps.retain(|gap| gap.kind != GapKind::Unrecovered || unrecovered.all().is_empty());
        gaps.extend_from_slice(unrecovered.all());
        Self {
            backed_up_ms,
            gaps: choices.apply(&gaps.into_iter().collect()),
            restores_only: choices.restores_only,
            unsaved_folders: unsaved_folders(session, &own),
        }
    }
}
