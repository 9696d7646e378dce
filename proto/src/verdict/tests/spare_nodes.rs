//! What the verdict says about spare nodes, and the remedies that it names.

use super::*;
use crate::stripe::Scheme;
use crate::wire::SchemeBytes;

const GB: u64 = 1_000_000_000;

fn scheme(text: &str) -> Scheme {
    text.parse().unwrap()
}

/// Equal nodes that store `bytes` with each of these schemes, on their first nodes.
fn storing(nodes: usize, schemes: &[&str], bytes: u64, away: &[usize]) -> World {
    let schemes = Vec::from_iter(schemes.iter().map(|text| scheme(text)));
    let stripes = Vec::from_iter(schemes.iter().map(|scheme| Vec::from_iter(0..scheme.n())));
    let part = |scheme: &Scheme| SchemeBytes { needed: scheme.k() as u32, width: scheme.n() as u32, bytes };
    World::new(nodes).with(&stripes, away, away).change_all(|status| {
        count(status).vaults[0].schemes = schemes.iter().map(part).collect();
    })
}

fn shortage(world: &World) -> SpareShortage {
    world.overview().spare_nodes.shortage.unwrap()
}

#[test]
fn an_absence_without_a_spare_node_is_reported_before_any_node_has_noticed_it() {
    let world = storing(6, &["3+3"], 30 * GB, &[5]);
    expect([(
        world.clone(),
        "Yes. The machine F is away; two more may fail. No node is spare, so repair would need a new node. Bring it \
         back, or else make room for repair. Add a new node with at least 12 GB ('potluck invite NAME'): the annual",
    )]);
    let said = world.said();
    assert!(said.contains("recode to 2+2") && said.contains("'potluck vault recode --narrow --prune'"), "{said}");
    let SpareRemedies { yearly_loss, new_nodes, recode, larger_disk } = shortage(&world).remedies;
    assert!(new_nodes.yearly_loss < yearly_loss && recode.unwrap().yearly_loss < yearly_loss);
    assert_eq!(larger_disk, None);
    assert_eq!(shortage(&storing(7, &["3+3"], GB, &[3, 4, 5])).remedies.new_nodes.count, 2);
}

#[test]
fn a_node_of_version_0_6_cannot_make_the_status_promise_a_repair() {
    let waits = |status: &mut StatusReply| {
        status.shortfalls = vec![Shortfall { reason: Reason::Away.into(), stripes: 3, ..Shortfall::default() }];
    };
    let is_blocked =
        |nodes| storing(nodes, &["3+3"], GB, &[5]).change([0], waits).overview().stripes.shortfalls[0].is_blocked();
    assert_eq!([is_blocked(6), is_blocked(7)], [true, false]);
}

#[test]
fn while_all_nodes_are_up_the_lack_is_only_a_note() {
    let world = storing(6, &["3+3"], GB, &[]);
    assert_eq!(world.said(), "Yes. Any three machines may fail. ");
    let spare_nodes = world.overview().spare_nodes;
    let remedies = &spare_nodes.note().unwrap().remedies;
    assert!(spare_nodes.blocked_repair().is_none() && remedies.new_nodes.yearly_loss < remedies.yearly_loss / 10.0);
    assert!(remedies.recode.unwrap().scheme.n() < 6);
}

#[test]
fn the_widest_stored_stripes_decide() {
    let count = |world: World| world.overview().spare_nodes.count(scheme("2+2"));
    assert_eq!(count(storing(6, &[], 0, &[])), 2);
    assert_eq!(count(storing(6, &["2+2"], GB, &[])), 2);
    assert_eq!(count(storing(6, &["2+2"], GB, &[0])), 1);
    assert_eq!(count(storing(6, &["2+2", "3+3"], GB, &[])), 0);
    assert_eq!(storing(7, &["3+3"], GB, &[0]).overview().spare_nodes.shortage, None);
}

#[test]
fn a_node_without_enough_room_is_no_spare() {
    let with_small_disk = |away| storing(5, &["2+2"], 200 * GB, away).change([4], |it| it.disk_holds = Some(GB));
    assert!(with_small_disk(&[]).overview().spare_nodes.note().unwrap().lacks_space);
    let world = with_small_disk(&[0]);
    let said = world.said();
    assert!(
        said.contains("No node with enough room is spare") && said.contains("have E offer at least 120 GB"),
        "{said}"
    );
    let enlarged = world.change([4], |status| status.disk_holds = Some(120 * GB));
    assert_eq!(enlarged.overview().spare_nodes.shortage, None);

    // Deleted data takes space until its grace period ends.
    let with_deleted_data = enlarged.change_all(|status| count(status).vaults[0].pruned_bytes = 100 * GB);
    assert!(shortage(&with_deleted_data).is_repair_blocked);
}

#[test]
fn a_small_cluster_only_learns_that_repair_would_need_a_node() {
    assert_eq!(storing(4, &["2+2"], GB, &[]).overview().spare_nodes.shortage, None);
    assert_eq!(
        storing(4, &["2+2"], GB, &[3]).said(),
        "Yes. The machine D is away; one more may fail. No node is spare, so repair would need a new node. "
    );
}
