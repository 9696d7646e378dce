//! How much space a member gives, and what the member should know first.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use potluck_engine::archive::{Excludes, PathKind, Pattern, Source};
use potluck_engine::disks::MountedDisks;
use potluck_engine::message::Message;
use potluck_proto::club::Prospect;
use potluck_proto::human::ByteSize;

use super::guide::{Answer, Asker, Guide, Outlook, Question, refuse};
use super::{Answers, Club, folders};
use crate::operations::space::{self, LEAST_OFFER, SpaceChange};
use crate::system::copies::real_path;
use crate::system::error::MachineError;
use crate::system::host::Notice;
use crate::system::join::Join;

const GB: u64 = 1_000_000_000;

/// After this time the folders' size is "at least".
const MEASURING: Duration = Duration::from_secs(10);

/// What a backup moves each second on lines of 10 and 40 Mbit/s, in bytes. Packets and headers take a tenth.
const SPEEDS: [u64; 2] = [1_125_000, 4_500_000];

/// So many parts in four of the free space, in whole gigabytes or, of a small disk, megabytes.
fn quarters(count: u64, free: u64) -> u64 {
    let unit = if free >= 4 * GB { GB } else { GB / 1000 };
    (free / 4 * count / unit).max(1) * unit
}

/// The bytes in these folders without the caches and the `skipped` paths, and whether all were measured.
fn need(folders: &[PathBuf], skipped: &[PathBuf]) -> (u64, bool) {
    let caches =
        crate::os::caches().iter().chain(skipped).filter_map(|path| path.to_str()).map(Pattern::path).collect();
    let excludes = Excludes { caches: true, ..Excludes::default() };
    // The backup itself says why a folder cannot be read.
    let source = Source::files(folders)
        .ok()
        .and_then(|source| source.without_kinds(&PathKind::LEFT_OUT_BY_DEFAULT).excluding(caches, excludes).ok());
    source.map_or((0, folders.is_empty()), |source| source.size_within(MEASURING))
}

/// The round sizes from a gigabyte up to `most`.
fn round_sizes(most: u64) -> impl Iterator<Item = u64> {
    (9..16).flat_map(|power| [1, 2, 5].map(|digit| digit * 10_u64.pow(power))).take_while(move |given| *given <= most)
}

/// The `usual` offer, or else the least one with which the cluster survives a second loss. A quarter of the `free`
/// space stays the member's own.
fn preselected(of: impl Fn(u64) -> Prospect, usual: u64, free: u64) -> u64 {
    let most = quarters(3, free);
    let larger = round_sizes(most).chain([most]).filter(|given| *given > usual);
    [usual].into_iter().chain(larger).find(|given| of(*given).losses >= 2).unwrap_or(usual)
}

/// What some offers up to `most` bytes would bring. Among them are the `default`, and the least that fits the `need`.
fn prospects(of: impl Fn(u64) -> Prospect, (default, most): (u64, u64), need: u64) -> Vec<Prospect> {
    let enough = round_sizes(most).find(|given| of(*given).files >= need);
    let offers = BTreeSet::from_iter([0, default, quarters(2, most), quarters(3, most)].into_iter().chain(enough));
    let is_allowed = |given: &u64| *given == default || !(1..LEAST_OFFER).contains(given);
    let mut all = Vec::from_iter(offers.into_iter().filter(is_allowed).map(of));
    // A larger offer is of interest only if it brings more.
    all.dedup_by(|larger, smaller| larger.files <= smaller.files && larger.given != default && smaller.given > 0);
    // Nor is one with which the cluster would keep fewer spare pieces than with the default.
    let losses = all.iter().find(|it| it.given == default).map_or(0, |it| it.losses);
    all.retain(|it| it.given <= default || it.losses >= losses);
    all
}

/// The default is the present or the former node's amount, or a quarter of what is free. A newcomer is offered more if
/// that buys the cluster its second loss.
pub(super) fn choose<G: Guide>(
    asker: &Asker<'_, G>,
    join: &Join<'_>,
    (disks, folders, skipped): (&[PathBuf], &[PathBuf], &[PathBuf]),
    Answers { club, name, found, .. }: &Answers,
) -> Result<ByteSize, G::Error> {
    let free = join.free(disks)?;
    let present = join.present_space();
    let former = join.former_space.and_then(|bytes| of_successor(bytes, free)).map(|size| size.0);
    let mut default = present.or(former).unwrap_or(quarters(1, free).max(LEAST_OFFER.min(free)));
    let most = space::limit(join, disks)?;
    if !asker.asks {
        return Ok(ByteSize(default));
    }
    // A later run only changes an amount, and a recovery's files are in the cluster already.
    let is_first = join.about().is_none() && found.is_none();
    let (need, is_measured) = if is_first { need(folders, skipped) } else { (0, true) };
    let club = club.as_ref().filter(|_| join.about().is_none());
    let prospects = match club {
        Some(Club { table, zone, quota }) => {
            let of = |given| Prospect::of(table, name.as_ref().unwrap_or(zone), *quota, given);
            default = preselected(of, default, free);
            prospects(of, (default, most), need)
        }
        None if join.founds() => prospects(Prospect::of_founder, (default, most), need).split_off(1),
        None => Vec::new(),
    };
    let premise = match club {
        Some(club) if club.table.members().count() == 1 => "These figures change as more friends join.",
        None if join.founds() => {
            "These figures assume two friends who give as much as you. They change as friends join."
        }
        _ => "",
    };
    let outlook = Outlook {
        need,
        is_measured,
        seconds: SPEEDS.map(|speed| need / speed),
        free: most,
        default,
        may_give_nothing: join.about().is_none() && !join.founds(),
        prospects,
        premise,
    };
    let read = |answer: &Answer| {
        let text = answer.text.trim().to_lowercase();
        let size = match &text[..] {
            "" => ByteSize(default),
            "none" | "nothing" | "no" | "0" => ByteSize(0),
            _ => ByteSize::space(&answer.text).or_else(refuse)?,
        };
        space::check(join, size, most)
    };
    asker.until(Question::Space(&outlook), read)
}

/// Takes an amount from the command line, also if the disks lack the room: they may get it later.
pub(super) fn given(join: &Join<'_>, disks: &[PathBuf], space: ByteSize) -> Result<ByteSize, MachineError> {
    space::check_least(join, space)?;
    // Starting the node reports a disk that cannot be read.
    if let Some(most) = space::limit(join, disks).ok().filter(|most| space.0 > *most) {
        join.host().listener.tell(Notice::OfferBeyondDisks(most));
    }
    Ok(space)
}

/// What a successor gives: as much as the `former` machine, so that the cluster's scheme and shares stay. A quarter of
/// the `free` space stays the member's own. `None` if that leaves next to nothing.
pub(super) fn of_successor(former: u64, free: u64) -> Option<ByteSize> {
    Some(former.min(quarters(3, free))).filter(|bytes| *bytes >= former / 10).map(ByteSize)
}

/// Asks a founder whose only node would share a disk with these `kept` folders. It may add to the `disks`. Returns
/// whether the backups are to wait for the first friend.
pub(super) fn when_alone<G: Guide>(
    asker: &Asker<'_, G>,
    join: &Join<'_>,
    kept: &[PathBuf],
    disks: &mut Vec<PathBuf>,
) -> Result<bool, G::Error> {
    let real = |path: &Path| real_path(path).unwrap_or_else(|_| path.into());
    let is_beside_files =
        |place: &Path| MountedDisks::now().shares_drive(&real(place), &Vec::from_iter(kept.iter().map(|it| real(it))));
    let has_disks = !disks.is_empty() || join.about().is_some_and(|about| !about.disks.is_empty());
    // The answer is saved with the vault. So a run that has failed before that asks again.
    if !asker.asks || !join.is_founding_unfinished() || has_disks || !is_beside_files(join.node.data()) {
        return Ok(false);
    }
    let (disk, waits) = asker.until(Question::Alone, |answer| match answer.text.trim() {
        "" => Ok((None, answer.yes)),
        typed => match folders::disk(typed.as_ref())? {
            disk if is_beside_files(&disk) => refuse("that folder is on the same disk as your files"),
            disk => Ok((Some(disk), false)),
        },
    })?;
    disks.extend(disk);
    Ok(waits)
}

/// Shows what another amount would do to the cluster. A person must agree to one that harms a member.
pub(super) fn show_change<G: Guide>(asker: &Asker<'_, G>, join: &Join<'_>, space: ByteSize) -> Result<(), G::Error> {
    let changes = space.0 > 0 && join.present_space() != Some(space.0);
    let Some(foreseen) = changes.then(|| SpaceChange { join, space }.preview()).flatten() else { return Ok(()) };
    let text = format!("If this machine gives {space}:\n{foreseen}");
    if !asker.asks || !foreseen.is_harmful() {
        join.host().listener.tell(Notice::Foreseen(text));
    } else if !asker.until(Question::Harm { consequences: &text }, |answer| Ok(answer.yes))? {
        return Err(MachineError::Refused(Message::plain("this machine gives as much as before")).into());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_successor_gives_as_much_as_the_lost_machine_where_its_disk_has_the_room() {
        let given = [1000, 400, 40].map(|free| of_successor(500 * GB, free * GB).map(|size| size.0 / GB));
        assert_eq!(given, [Some(500), Some(300), None]);
    }

    #[test]
    fn no_larger_offer_is_suggested_that_costs_a_loss() {
        let of = |given| {
            let mut prospect = Prospect::of_founder(given);
            prospect.losses = if given > 500 * GB { 1 } else { 2 };
            prospect
        };
        let suggested = prospects(of, (250 * GB, 1000 * GB), 0).into_iter().map(|it| it.given / GB);
        assert_eq!(suggested.max(), Some(500));
    }

    #[test]
    fn the_size_that_buys_the_second_loss_is_preselected_where_the_disk_has_it() {
        let with_two_losses_from = |least: u64| {
            let of = |given| {
                let mut prospect = Prospect::of_founder(given);
                prospect.losses = if given >= least * GB { 2 } else { 1 };
                prospect
            };
            preselected(of, 250 * GB, 1000 * GB) / GB
        };
        assert_eq!([100, 300, 600, 800].map(with_two_losses_from), [250, 500, 750, 250]);
    }
}
