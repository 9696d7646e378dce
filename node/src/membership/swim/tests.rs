//! Tests the failure detector's timing, its timers, and its checks of gossip datagrams.

use bytes::BufMut;
use foca::{Runtime, Timer};

use super::probe::CONFIRMING_PROBE_TIMEOUT;
use super::*;
use crate::repair::policy::grace::UNRESPONSIVE_GRACE;

#[test]
fn a_failure_is_detected_before_repair_stops_waiting_for_a_silent_node() {
    for size in [3, 60, 500] {
        let config = config(size);
        // The first probe and its failure, the time to refute it, and the confirming probe.
        let longest =
            2 * config.probe_period + config.suspect_to_down_after + PROBE_SPREAD * size + CONFIRMING_PROBE_TIMEOUT;
        assert!(longest < UNRESPONSIVE_GRACE, "{longest:?} with {size} nodes");
    }
}

#[test]
fn however_many_lives_a_node_is_said_to_end_one_timer_forgets_it() {
    let mut effects = Effects::default();
    let identity = |incarnation| GossipIdentity { node: [7; 32], incarnation };
    for incarnation in 0..100 {
        (&mut effects).submit_after(Timer::RemoveDown(identity(incarnation)), Duration::from_secs(1000 + incarnation));
    }
    assert_eq!(effects.timers.len(), 1);
    let later = |seconds| Instant::now() + Duration::from_secs(seconds);
    assert!(effects.pop_due(later(1050)).is_none());
    assert!(matches!(effects.pop_due(later(1200)), Some(Timer::RemoveDown(last)) if last == identity(99)));
    assert!(effects.pop_due(later(1200)).is_none() && effects.removals.is_empty());
}

#[test]
fn nobody_is_given_a_life_that_it_cannot_outlive() {
    let node = NodeId([7; 32]);
    let renewed =
        GossipIdentity { incarnation: GossipIdentity::new(node, 3).incarnation + 5, ..GossipIdentity::new(node, 3) };
    assert!(
        is_plausible_incarnation(&renewed, 3) && is_plausible_incarnation(&GossipIdentity::new(node, 4), 3),
        "a record may be on its way"
    );
    assert!(is_plausible_incarnation(&renewed, 0), "so may the first");
    assert!(!is_plausible_incarnation(&GossipIdentity { node: node.0, incarnation: u64::MAX }, 3));
    let sender = NodeId([8; 32]);
    let header = foca::Header {
        src: GossipIdentity::new(sender, 1),
        src_incarnation: 0,
        dst: GossipIdentity::new(node, 3),
        message: foca::Message::Gossip,
    };
    let mut data = Vec::new();
    let updates = [Member::alive(renewed), Member::down(GossipIdentity::new(sender, 1))];
    PostcardCodec.encode_header(&header, &mut data).unwrap();
    data.put_u16(2);
    updates.iter().for_each(|member| PostcardCodec.encode_member(member, &mut data).unwrap());
    assert_eq!(read_members(&data), updates);
    assert_eq!(filter_members(&data, |_| true), data);
    let one = filter_members(&data, |member| member.id().node == sender.0);
    assert_eq!(read_members(&one), updates[1..]);
    assert_eq!(read_members(&filter_members(&one, |_| false)), []);
    assert!(says_goodbye(&updates, &GossipIdentity::new(sender, 1)));
    assert!(!says_goodbye(&updates, &GossipIdentity::new(sender, 2)), "it is in another life now");
    assert!(!says_goodbye(&updates, &renewed));
    data.truncate(data.len() - 1);
    assert_eq!(read_members(&data), updates[..1], "a datagram that was cut off");
}
