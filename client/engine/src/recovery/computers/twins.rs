//! Tells computers apart that have the same key, by the trails in their backups.

use super::LostComputer;
use crate::computers::facts::{Stranger, strangers};
use crate::session::{ListedSnapshot, Session, SessionError, State};

/// Most computers with one key.
const TWINS: usize = 4;

/// The computer itself, or those that share its key.
async fn split(session: &Session, state: &State, shared: LostComputer) -> Result<Vec<LostComputer>, SessionError> {
    // The last backup of each.
    let mut lasts = vec![Stranger { listed: shared.main(), trail: shared.trail.clone() }];
    for stranger in strangers(session, state, &shared.backups, &shared.devices, &shared.trail).await {
        if lasts.len() < TWINS && lasts.iter().all(|last| last.trail.has_parted_from(&stranger.trail)) {
            lasts.push(stranger);
        }
    }
    if lasts.len() == 1 {
        return Ok(vec![shared]);
    }
    let mut twins = Vec::new();
    for Stranger { listed: last, trail } in &lasts {
        let is_its = |kept: &&ListedSnapshot| {
            // A backup by hand is in no trail, so only its host's name can tell.
            let is_by_hand = lasts.iter().all(|last| last.trail.lacks(kept.snapshot.time_ms));
            let is_named_so = kept.snapshot.host == last.snapshot.host;
            kept == last || !trail.lacks(kept.snapshot.time_ms) || (is_by_hand && is_named_so)
        };
        let backups = shared.backups.iter().filter(is_its).collect();
        let twin = shared.with(session, state, backups).await?;
        twins.push(LostComputer { trail: trail.clone(), ..twin });
    }
    Ok(twins)
}

/// Lists twins one by one. A twin that has taken a key of its own since is listed only with that.
pub(super) async fn told_apart(
    session: &Session,
    state: &State,
    computers: Vec<LostComputer>,
) -> Result<Vec<LostComputer>, SessionError> {
    let mut all = Vec::new();
    for computer in computers {
        let twins = split(session, state, computer).await?;
        let has_twin = twins.len() > 1;
        all.extend(twins.into_iter().map(|twin| LostComputer { has_twin, ..twin }));
    }
    for at in (0..all.len()).rev() {
        let goes_on =
            |other: &LostComputer| other.is_owners && !other.has_twin && other.trail.continues(&all[at].trail);
        if let Some(renewed) = all.iter().position(goes_on).filter(|_| all[at].has_twin) {
            let earlier = std::mem::take(&mut all[at].backups);
            all[renewed].backups.splice(..0, earlier);
            all.remove(at);
        }
    }
    let keys = Vec::from_iter(all.iter().map(|computer| computer.devices.clone()));
    for computer in &mut all {
        computer.has_twin &= keys.iter().filter(|devices| **devices == computer.devices).count() > 1;
    }
    Ok(all)
}
