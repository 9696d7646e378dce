//! The setup step that chooses how much disk space the member offers.
//!
//! It suggests several offers. For each one, an `OfferEstimate` holds the offered bytes (`given`), the bytes that the
//! member could then store (`files`), and the number of node failures that the cluster would tolerate (`losses`).

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use potluck_engine::archive::{Excludes, PathKind, Pattern, Source};
use potluck_engine::disks::MountedDisks;
use potluck_engine::message::Message;
use potluck_proto::capacity::cluster::OfferEstimate;
use potluck_proto::human::ByteSize;
use zeroize::Zeroizing;

use super::prompter::{Prompter, SharedDiskAnswer, SpaceOffers, TextQuestion, Wizard, YesNoQuestion, reject};
use super::{ClusterPreview, EarlyAnswers, folders};
use crate::operations::space::{self, MIN_OFFER, SpaceChange};
use crate::system::copies::real_path;
use crate::system::error::SystemError;
use crate::system::host::SetupEvent;
use crate::system::join::Join;

const GB: u64 = 1_000_000_000;

/// How long the folders are measured. After that, their size is reported as a lower bound.
const MEASURE_TIMEOUT: Duration = Duration::from_secs(10);

/// The throughput of a backup on uplinks of 10 and 40 Mbit/s, in bytes per second. A tenth is protocol overhead.
const TYPICAL_UPLINKS: [u64; 2] = [1_125_000, 4_500_000];

/// Returns `count` quarters of `free` bytes, rounded down to gigabytes, or to megabytes on a small disk.
fn quarters(count: u64, free: u64) -> u64 {
    let unit = if free >= 4 * GB { GB } else { GB / 1000 };
    (free / 4 * count / unit).max(1) * unit
}

/// Returns the size of `folders` without caches and `skipped` paths, and whether the measurement finished in time.
fn measure_folders(folders: &[PathBuf], skipped: &[PathBuf]) -> (u64, bool) {
    let caches =
        crate::os::caches().iter().chain(skipped).filter_map(|path| path.to_str()).map(Pattern::path).collect();
    let excludes = Excludes { caches: true, ..Excludes::default() };
    // The backup will report an unreadable folder.
    let source = Source::files(folders)
        .ok()
        .and_then(|source| source.without_kinds(&PathKind::LEFT_OUT_BY_DEFAULT).excluding(caches, excludes).ok());
    source.map_or((0, folders.is_empty()), |source| source.size_within(MEASURE_TIMEOUT))
}

/// Returns the round sizes (1, 2, 5, 10 GB and so on) up to `max_offer` bytes.
fn round_sizes(max_offer: u64) -> impl Iterator<Item = u64> {
    (9..16)
        .flat_map(|power| [1, 2, 5].map(|digit| digit * 10_u64.pow(power)))
        .take_while(move |given| *given <= max_offer)
}

/// Returns the smallest offer, from `usual` upwards, with which the cluster tolerates two failures. Returns `usual` if
/// no offer within three quarters of `free` achieves that. `of` estimates the result of an offer.
fn default_offer(of: impl Fn(u64) -> OfferEstimate, usual: u64, free: u64) -> u64 {
    let max_offer = quarters(3, free);
    let larger = round_sizes(max_offer).chain([max_offer]).filter(|given| *given > usual);
    [usual].into_iter().chain(larger).find(|given| of(*given).losses >= 2).unwrap_or(usual)
}

/// Returns the offers to suggest, up to `max_offer` bytes. They include the default, and the smallest that lets the
/// member store `need` bytes. `of` estimates the result of an offer.
fn suggested_offers(
    of: impl Fn(u64) -> OfferEstimate,
    (default, max_offer): (u64, u64),
    need: u64,
) -> Vec<OfferEstimate> {
    let enough = round_sizes(max_offer).find(|given| of(*given).files >= need);
    let offers =
        BTreeSet::from_iter([0, default, quarters(2, max_offer), quarters(3, max_offer)].into_iter().chain(enough));
    let is_allowed = |given: &u64| *given == default || !(1..MIN_OFFER).contains(given);
    let mut all = Vec::from_iter(offers.into_iter().filter(is_allowed).map(of));
    // Drop a larger offer that does not let the member store more.
    all.dedup_by(|larger, smaller| larger.files <= smaller.files && larger.given != default && smaller.given > 0);
    // Also drop a larger offer with which the cluster would tolerate fewer failures than with the default.
    let losses = all.iter().find(|it| it.given == default).map_or(0, |it| it.losses);
    all.retain(|it| it.given <= default || it.losses >= losses);
    all
}

/// Asks how much space to offer. The default is the capacity of the current or the former node, or else a quarter of
/// the free space. A newcomer gets a larger default if that lets the cluster tolerate two failures.
pub(super) fn choose<P: Prompter>(
    wizard: &Wizard<'_, P>,
    join: &Join<'_>,
    (disks, folders, skipped): (&[PathBuf], &[PathBuf], &[PathBuf]),
    EarlyAnswers { cluster, name, found, .. }: &EarlyAnswers,
) -> Result<ByteSize, P::Error> {
    let free = join.free_space(disks)?;
    let present = join.current_capacity();
    let former = join.former_capacity.and_then(|bytes| successor_offer(bytes, free)).map(|size| size.0);
    let mut default = present.or(former).unwrap_or(quarters(1, free).max(MIN_OFFER.min(free)));
    let max_offer = space::limit(join, disks)?;
    if !wizard.is_interactive {
        return Ok(ByteSize(default));
    }

    // Measure only in a first setup. A later run just changes the amount, and recovered files are already stored.
    let is_first = join.about().is_none() && found.is_none();
    let (need, is_measured) = if is_first { measure_folders(folders, skipped) } else { (0, true) };
    let cluster = cluster.as_ref().filter(|_| join.about().is_none());
    let prospects = match cluster {
        Some(ClusterPreview { table, zone, quota }) => {
            let of = |given| OfferEstimate::of(table, name.as_ref().unwrap_or(zone), *quota, given);
            default = default_offer(of, default, free);
            suggested_offers(of, (default, max_offer), need)
        }
        // A founder must offer space, so the first suggestion, which is zero, is dropped.
        None if join.founds() => suggested_offers(OfferEstimate::of_founder, (default, max_offer), need).split_off(1),
        None => Vec::new(),
    };
    let premise = match cluster {
        Some(cluster) if cluster.table.members().count() == 1 => "These figures change as more friends join.",
        None if join.founds() => {
            "These figures assume two friends who give as much as you. They change as friends join."
        }
        _ => "",
    };
    let offers = SpaceOffers {
        need,
        is_measured,
        seconds: TYPICAL_UPLINKS.map(|speed| need / speed),
        free: max_offer,
        default,
        may_give_nothing: join.about().is_none() && !join.founds(),
        prospects,
        premise,
    };

    let validate = |typed: Zeroizing<String>| {
        let text = typed.trim().to_lowercase();
        let size = match &text[..] {
            "" => ByteSize(default),
            "none" | "nothing" | "no" | "0" => ByteSize(0),
            _ => ByteSize::space(&typed).or_else(reject)?,
        };
        space::check(join, size, max_offer)
    };
    wizard.ask_text(TextQuestion::Space(&offers), validate)
}

/// Accepts an amount from the command line. It may exceed the free space, which can grow later.
pub(super) fn accept_given(join: &Join<'_>, disks: &[PathBuf], space: ByteSize) -> Result<ByteSize, SystemError> {
    space::check_minimum(join, space)?;
    // An unreadable disk is reported when the node starts.
    if let Some(max_offer) = space::limit(join, disks).ok().filter(|max_offer| space.0 > *max_offer) {
        join.host().listener.report(SetupEvent::OfferBeyondDisks(max_offer));
    }
    Ok(space)
}

/// Returns the offer of a node that replaces a lost one: the `former` capacity, so that the cluster's scheme and shares
/// stay the same, but at most three quarters of `free`. Returns `None` if that is less than a tenth of `former`.
pub(super) fn successor_offer(former: u64, free: u64) -> Option<ByteSize> {
    Some(former.min(quarters(3, free))).filter(|bytes| *bytes >= former / 10).map(ByteSize)
}

/// Asks a founder what to do if the only node would share a disk with the backed-up folders (`kept`). May add a disk to
/// `disks`. Returns whether backups should wait until a second node has joined.
pub(super) fn resolve_shared_disk<P: Prompter>(
    wizard: &Wizard<'_, P>,
    join: &Join<'_>,
    kept: &[PathBuf],
    disks: &mut Vec<PathBuf>,
) -> Result<bool, P::Error> {
    let real = |path: &Path| real_path(path).unwrap_or_else(|_| path.into());
    let is_beside_files =
        |place: &Path| MountedDisks::now().shares_drive(&real(place), &Vec::from_iter(kept.iter().map(|it| real(it))));
    let has_disks = !disks.is_empty() || join.about().is_some_and(|about| !about.disks.is_empty());
    // The answer is saved with the vault, so a run that failed before creating the vault asks again.
    if !wizard.is_interactive || !join.is_founding_unfinished() || has_disks || !is_beside_files(join.node.data()) {
        return Ok(false);
    }
    let (disk, waits) = wizard.ask(P::ask_shared_disk, |answer| match answer {
        SharedDiskAnswer::BackUpNow => Ok((None, false)),
        SharedDiskAnswer::WaitForFriend => Ok((None, true)),
        SharedDiskAnswer::UseDisk(typed) => match folders::resolve_disk(typed.as_ref())? {
            disk if is_beside_files(&disk) => reject("that folder is on the same disk as your files"),
            disk => Ok((Some(disk), false)),
        },
    })?;
    disks.extend(disk);
    Ok(waits)
}

/// Shows how a new capacity would affect the cluster, and asks for confirmation if it would harm a member.
pub(super) fn confirm_change<P: Prompter>(
    wizard: &Wizard<'_, P>,
    join: &Join<'_>,
    space: ByteSize,
) -> Result<(), P::Error> {
    if space.0 == 0 || join.current_capacity() == Some(space.0) {
        return Ok(());
    }
    let Some(consequences) = (SpaceChange { join, space }).preview() else { return Ok(()) };
    let text = format!("If this machine gives {space}:\n{consequences}");
    if !wizard.is_interactive || !consequences.is_harmful() {
        join.host().listener.report(SetupEvent::Preview(text));
    } else if !wizard.confirm(YesNoQuestion::AcceptHarm { consequences: &text })? {
        return Err(SystemError::Refused(Message::plain("this machine gives as much as before")).into());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_successor_offers_the_former_capacity_if_its_disk_allows() {
        let given = [1000, 400, 40].map(|free| successor_offer(500 * GB, free * GB).map(|size| size.0 / GB));
        assert_eq!(given, [Some(500), Some(300), None]);
    }

    #[test]
    fn no_larger_offer_is_suggested_that_lowers_fault_tolerance() {
        let of = |given| {
            let mut prospect = OfferEstimate::of_founder(given);
            prospect.losses = if given > 500 * GB { 1 } else { 2 };
            prospect
        };
        let suggested = suggested_offers(of, (250 * GB, 1000 * GB), 0).into_iter().map(|it| it.given / GB);
        assert_eq!(suggested.max(), Some(500));
    }

    #[test]
    fn the_default_offer_tolerates_two_failures_if_the_disk_allows() {
        let with_two_losses_from = |least: u64| {
            let of = |given| {
                let mut prospect = OfferEstimate::of_founder(given);
                prospect.losses = if given >= least * GB { 2 } else { 1 };
                prospect
            };
            default_offer(of, 250 * GB, 1000 * GB) / GB
        };
        assert_eq!([100, 300, 600, 800].map(with_two_losses_from), [250, 500, 750, 250]);
    }
}
