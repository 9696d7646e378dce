//! How much space a member gives, and what the member should know first.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use potluck_proto::human::ByteSize;
use potluck_proto::shares::Prospect;

use super::guide::{Answer, Asker, Guide, Outlook, Question, refuse};
use super::{Answers, Club};
use crate::archive::{Excludes, Pattern, Source};
use crate::machine::join::Join;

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
    let source = Source::files(folders).ok().and_then(|source| source.excluding(caches, excludes).ok());
    source.map_or((0, folders.is_empty()), |source| source.size_within(MEASURING))
}

/// What some offers up to `most` bytes would bring. Among them are the `default`, and the least that fits the `need`.
fn prospects(club: &Club, zone: &str, (default, most): (u64, u64), need: u64) -> Vec<Prospect> {
    let of = |given| Prospect::of(&club.table, zone, club.quota, given);
    let round = (0..16).flat_map(|power| [1, 2, 5].map(|digit| digit * 10_u64.pow(power)));
    let enough = round.filter(|given| (GB..=most).contains(given)).find(|given| of(*given).files >= need);
    let offers = BTreeSet::from_iter([0, default, quarters(2, most), quarters(3, most)].into_iter().chain(enough));
    let mut all = Vec::from_iter(offers.into_iter().map(of));
    // A larger offer is of interest only if it brings more.
    all.dedup_by(|larger, smaller| larger.files <= smaller.files && larger.given != default && smaller.given > 0);
    all
}

/// The default is the present amount, or a quarter of what is free.
pub(super) fn choose<G: Guide>(
    asker: &Asker<'_, G>,
    join: &Join<'_>,
    (disks, folders, skipped): (&[PathBuf], &[PathBuf], &[PathBuf]),
    Answers { club, name, found }: &Answers,
) -> Result<ByteSize, G::Error> {
    let (free, present) = (join.free(disks)?, join.present_space());
    let (default, most) = (present.unwrap_or(quarters(1, free)), free.saturating_add(present.unwrap_or(0)));
    if !asker.asks {
        return Ok(ByteSize(default));
    }
    // A later run only changes an amount, and a recovery's files are in the club already.
    let is_first = join.about().is_none() && found.is_none();
    let (need, is_measured) = if is_first { need(folders, skipped) } else { (0, true) };
    let club = club.as_ref().filter(|_| join.about().is_none());
    let prospects = club.map(|club| prospects(club, name.as_ref().unwrap_or(&club.zone), (default, most), need));
    let outlook = Outlook {
        need,
        is_measured,
        seconds: SPEEDS.map(|speed| need / speed),
        free,
        default,
        may_give_nothing: join.about().is_none() && !join.founds(),
        prospects: prospects.unwrap_or_default(),
    };
    let read = |answer: &Answer| {
        let text = answer.text.trim().to_lowercase();
        let size = match &text[..] {
            "" => ByteSize(default),
            "none" | "nothing" | "no" | "0" => ByteSize(0),
            _ => ByteSize::space(&answer.text).or_else(refuse)?,
        };
        match size.0 {
            0 if join.founds() => refuse("the first machine has to give some space"),
            0 if !outlook.may_give_nothing => {
                refuse("this machine has the others' data: 'potluck leave' hands it over")
            }
            bytes if bytes > most => refuse("the disk has not that much"),
            _ => Ok(size),
        }
    };
    asker.until(Question::Space(&outlook), read)
}
