//! A hundredth of a family's vault: what each job costs once the catalog is filled. `tests/bench family` has the rest.

use potluck_tests::family::{ChunkListPlacement, FILES, LargeVault};
use potluck_tests::homes::path_between_homes;
use potluck_tests::sim;

use super::{seconds, seed};

/// The vault has 4,100 stripes, 2,000 chunk lists, and 10 MB of metadata.
#[test]
#[ignore = "slow"]
fn the_work_follows_what_has_changed() {
    sim::run(seed(), path_between_homes(), seconds(86_400), async |network| {
        let family = LargeVault::new(network, seed(), FILES / 100, ChunkListPlacement::InMetadata).await.unwrap();
        let (fill, _) = family.night(0).await.unwrap();
        assert!(fill.requests <= 1000 && fill.bytes <= 25_000_000, "{fill:?}");
        let first = family.plan().await.unwrap();
        assert!(first.time <= seconds(18), "the disks do not share the work: {first:?}");
        let (night, _) = family.night(0).await.unwrap();
        assert!(night.requests <= 70 && night.reads <= 15 && night.bytes <= 200_000, "{night:?}");
        let plan = family.plan().await.unwrap();
        assert!(plan.requests <= 60 && plan.seeks <= 30, "{plan:?}");

        let look = family.status_after_deletion().await.unwrap();
        assert!(look.requests <= 200, "{look:?}");
        let (photos, bytes) = family.night(2).await.unwrap();
        // So few stripes end soonest without a helper, so the parity leaves the house too.
        assert!(photos.bytes <= bytes * 22 / 10 + 1_000_000, "{photos:?}");
        let (_, read_again) = family.resumed_restore().await.unwrap();
        assert!(read_again <= FILES / 100 / 10, "{read_again} files were read again");
        family.search_without_catalog().await.unwrap();
    });
}

#[test]
#[ignore = "slow"]
fn a_sample_proves_only_what_it_reads() {
    sim::run(seed(), path_between_homes(), seconds(86_400), async |network| {
        let family = LargeVault::new(network, seed(), FILES / 100, ChunkListPlacement::Scattered).await.unwrap();
        let (fill, _) = family.night(0).await.unwrap();
        assert!(fill.time <= seconds(72), "{fill:?}");
        family.plan().await.unwrap();
        let week = family.week().await.unwrap();
        assert!(week.requests <= 1500 && week.seeks <= 1500 && week.bytes <= 300_000_000, "{week:?}");
    });
}

#[test]
#[ignore = "slow"]
fn only_what_a_copy_lacks_crosses_the_line() {
    sim::run(seed(), path_between_homes(), seconds(86_400), async |network| {
        let family = LargeVault::new(network, seed(), FILES / 1000, ChunkListPlacement::InMetadata).await.unwrap();
        let copy = family.begin_copy().await.unwrap();
        family.night(2).await.unwrap();
        let (update, _) = family.update_copy(&copy).await.unwrap();
        assert!(update.bytes <= 1_000_000 && update.time <= seconds(10), "{update:?}");
        let (restore, new) = family.restore_with_old_copy(&copy, 1).await.unwrap();
        // Each of the 30 nights has its metadata too. Without the copy, it would be twice the new bytes.
        assert!(restore.bytes <= new + 30 * 200_000, "{restore:?} for {new} new bytes");
    });
}

#[test]
#[ignore = "slow"]
fn vanished_files_and_gaps_cost_the_line_little() {
    sim::run(seed(), path_between_homes(), seconds(86_400), async |network| {
        let mut family = LargeVault::new(network, seed(), FILES / 1000, ChunkListPlacement::InMetadata).await.unwrap();
        family.night(0).await.unwrap();
        let chores = family.lose_album().await.unwrap();
        let search = family.find_photo().await.unwrap();
        let night = family.night_with_full_quota().await.unwrap();
        let status = family.status_with_gap().await.unwrap();
        for cost in [chores, search, night, status] {
            assert!(cost.reads <= 30 && cost.bytes <= 1_000_000, "{cost:?}");
        }
        assert!(search.bytes <= 100_000, "the search has downloaded the names: {search:?}");
    });
}
