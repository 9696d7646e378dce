//! Concludes how this node is reached, and explains the result to its operator. This file does no I/O.
//!
//! The input comes from *witnesses*: members that have tried to reach this node with an unsolicited packet (a *knock*),
//! and report the address at which they see it. The result, the *way*, is a `Reachability`: direct, through a mapped
//! port, by hole punching, or relayed.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use potluck_net::ReachabilityTest;
use potluck_proto::human::pluralize;
use potluck_proto::records::advertisement::{Reachability, is_global};
use potluck_proto::wire;

use crate::membership::public_addresses::routers_address;
use crate::network::mapping::{Failure, State};

const KEPT_OUT: &str = "a router or firewall keeps others out";
const CHANGING: &str = "its router has another port for each destination";

/// Everything that is known about how this node can be reached.
#[derive(Debug)]
pub(super) struct ReachFacts {
    pub(super) listening: SocketAddr,
    /// The addresses in its record, and whether the operator configured them.
    pub(super) addresses: Vec<SocketAddr>,
    pub(super) is_advertised: bool,
    /// The operator has configured host names.
    pub(super) has_names: bool,
    /// The port mappings for IPv4 and IPv6.
    pub(super) mapping: [State; 2],
    pub(super) witnesses: Vec<ReachabilityTest>,
    /// The way that it last published.
    pub(super) before: Reachability,
    /// The connected rendezvous nodes, and how many of them relay.
    pub(super) rendezvous_nodes: u64,
    pub(super) relays: u64,
    /// The number of publicly reachable members.
    pub(super) open: usize,
}

impl ReachFacts {
    /// Returns the witnesses that count: those outside the LAN if the node was ever seen from there, preferring IPv4.
    fn farthest(&self) -> Vec<&ReachabilityTest> {
        // Smaller is farther: witnesses outside the LAN sort first, and then those that use IPv4.
        let nearness = |witness: &ReachabilityTest| {
            let is_same_lan = match (witness.tester_address.ip(), witness.external_address.ip()) {
                (IpAddr::V6(there), IpAddr::V6(here)) => there.segments()[..4] == here.segments()[..4],
                (there, here) => there == here,
            };
            (is_same_lan || !is_global(witness.external_address.ip()), witness.external_address.is_ipv6())
        };
        let least = self
            .witnesses
            .iter()
            .map(nearness)
            .min()
            .filter(|(is_near, _)| !is_near || routers_address(&self.addresses).is_none());
        self.witnesses.iter().filter(|witness| Some(nearness(witness)) == least).collect()
    }

    /// Returns whether the address that a witness has dialled is one that this node publishes.
    fn is_known(&self, witness: &ReachabilityTest) -> bool {
        self.has_names || self.addresses.iter().any(|address| address.ip() == witness.external_address.ip())
    }

    fn is_mapped(&self, witness: &ReachabilityTest) -> bool {
        matches!(self.mapping[usize::from(witness.external_address.is_ipv6())], State::Opened { .. })
    }

    /// Returns whether packets leave by another address than the advertised one, which witnesses then cannot test.
    fn is_untried(&self) -> bool {
        let is_outside = self.addresses.iter().any(|address| is_global(address.ip()));
        self.is_advertised && is_outside && !self.farthest().iter().any(|witness| self.is_known(witness))
    }

    fn seen_at(&self) -> BTreeSet<SocketAddr> {
        self.farthest().iter().map(|witness| witness.external_address).collect()
    }

    /// The way to publish.
    pub(super) fn way(&self) -> Reachability {
        let farthest = self.farthest();
        let came_in = farthest.iter().filter(|witness| witness.knock_arrived && self.is_known(witness)).count();
        // A tie counts as publicly reachable, so that one witness of two cannot cost a small cluster its only
        // rendezvous node.
        let is_open = 2 * came_in >= farthest.len();
        match () {
            () if self.listening.ip().is_loopback() => Reachability::Unknown,
            () if farthest.is_empty() => self.before,
            () if is_open && farthest.iter().any(|witness| self.is_mapped(witness)) => Reachability::Mapped,
            () if is_open || self.is_untried() => Reachability::Direct,
            // The router uses another port for each destination, which defeats hole punching.
            () if self.seen_at().len() > 1 => Reachability::Relayed,
            // A lone witness cannot compare ports. A router that changes this one probably changes them all.
            () if farthest.len() == 1 && farthest[0].external_address.port() != self.listening.port() => {
                Reachability::Relayed
            }
            () => Reachability::Punched,
        }
    }

    /// Returns the way and its explanation, for the node's status.
    pub(super) fn status(&self) -> wire::Reach {
        let seen_at: Vec<String> = self.seen_at().iter().map(ToString::to_string).collect();
        let open = self.how_to_open();
        let (way, why) = match self.way() {
            _ if self.listening.ip().is_loopback() => {
                (Reachability::Direct, "it listens on loopback, so from this machine only".into())
            }
            Reachability::Unknown => {
                (Reachability::Unknown, "that takes another node that is up, and newer than 0.1.0".into())
            }
            way if way.is_public() && seen_at.is_empty() => (way, "so it was when it was last tried".into()),
            way if way.is_public() && self.is_untried() => {
                (way, format!("as advertised, which cannot be tried: it is seen at {}", seen_at.join(", ")))
            }
            way if way.is_public() => (way, "other members have dialled it unasked".into()),
            _ if self.rendezvous_nodes == 0 => {
                (Reachability::Nobody, format!("{KEPT_OUT}, and no member is up that could introduce them. {open}"))
            }
            Reachability::Punched if self.open < 2 => {
                (Reachability::Punched, format!("{KEPT_OUT} until a member introduces them, and only one can. {open}"))
            }
            Reachability::Punched => {
                (Reachability::Punched, format!("{KEPT_OUT} until a member introduces them. Nothing needs doing"))
            }
            _ if self.relays == 0 => {
                (Reachability::Nobody, format!("{CHANGING}, and no member relays for those behind routers. {open}"))
            }
            way => (way, format!("{CHANGING}, so machines behind routers take a slow detour. {open}")),
        };
        wire::Reach {
            way: way.into(),
            rendezvous_nodes: self.rendezvous_nodes,
            relays: self.relays,
            findings: self.findings(&seen_at),
            seen_at,
            why,
            age_ms: None,
            asks_router: match self.mapping[0] {
                State::Opened { outside, .. } => !self.is_advertised && !self.addresses.contains(&outside),
                state => state == State::Asking,
            },
            ..wire::Reach::default()
        }
    }

    /// Returns advice on how to make this node publicly reachable.
    fn how_to_open(&self) -> String {
        let port = self.listening.port();
        match self.mapping[0] {
            State::Off => format!("Set port_mapping = \"on\", or forward UDP port {port} to this machine"),
            State::Opened { .. } => {
                format!("The router has opened a port: allow UDP port {port} in this machine's firewall")
            }
            State::Failed { why } if why != Failure::NoRouter => format!("No port is open, as {why}"),
            _ => format!("Forward UDP port {port} to this machine, or switch IPv6 on"),
        }
    }

    fn findings(&self, seen_at: &[String]) -> Vec<String> {
        let ipv6 = match self.addresses.iter().find(|address| address.is_ipv6() && is_global(address.ip())) {
            Some(address) => format!("it has {address}"),
            None if self.listening.is_ipv4() => format!("it listens on {} alone", self.listening),
            None => "this machine has no global address".into(),
        };
        let farthest = self.farthest();
        let came_in = farthest.iter().filter(|witness| witness.knock_arrived).count();
        let seen = match seen_at {
            [] => "nobody has said where it is seen".into(),
            [one] => format!("it is seen at {one}"),
            several => format!("it is seen at other ports by each: {}", several.join(", ")),
        };
        vec![
            format!("IPv6: {ipv6}"),
            format!("port mapping: {}", State::best(self.mapping)),
            format!("dialling: {} knocked unasked, {came_in} came in", members(farthest.len() as u64)),
            format!("punching: {seen}; {} would introduce others", members(self.rendezvous_nodes)),
            format!("relaying: {} would", members(self.relays)),
        ]
    }
}

fn members(count: u64) -> String {
    pluralize(count, "member", "members")
}

/// The way and its reason, for people.
pub fn describe(reach: &wire::Reach) -> String {
    let way = match reach.way() {
        Reachability::Unknown => "not known yet".into(),
        Reachability::Direct => "directly".into(),
        Reachability::Mapped => "through a port that the router opened".into(),
        Reachability::Punched => "punched".into(),
        Reachability::Relayed => format!("relayed by {}", members(reach.relays)),
        Reachability::Nobody => "by nobody".into(),
    };
    format!("{way}: {}", reach.why)
}

/// The way and its reason, as JSON.
pub fn json(reach: &wire::Reach) -> serde_json::Value {
    let wire::Reach { rendezvous_nodes, relays, seen_at, why, findings, .. } = reach;
    serde_json::json!({
        "way": reach.way().name(),
        "why": why,
        "go_betweens": rendezvous_nodes,
        "relays": relays,
        "seen_at": seen_at,
        "findings": findings,
        "age_ms": reach.age_ms,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A node behind a home router, with the address that each witness sees and whether it got in.
    fn home(witnesses: &[(&str, bool)]) -> ReachFacts {
        let at = |text: &str| text.parse().unwrap();
        ReachFacts {
            listening: at("[::]:4701"),
            addresses: vec![at("192.168.1.2:4701"), at("192.0.2.7:4701")],
            is_advertised: false,
            has_names: false,
            mapping: [State::Off; 2],
            witnesses: witnesses
                .iter()
                .map(|&(sees, knock_arrived)| ReachabilityTest {
                    tester_address: at("198.51.100.1:4701"),
                    external_address: at(sees),
                    knock_arrived,
                })
                .collect(),
            before: Reachability::Unknown,
            rendezvous_nodes: 2,
            relays: 2,
            open: 2,
        }
    }

    #[test]
    fn the_own_house_counts_only_where_there_is_no_other() {
        let inside = ("192.168.1.2:4701", true);
        assert_eq!(
            ReachFacts { addresses: vec![inside.0.parse().unwrap()], ..home(&[inside]) }.way(),
            Reachability::Direct
        );
        assert_eq!(
            ReachFacts { before: Reachability::Punched, ..home(&[inside]) }.way(),
            Reachability::Punched,
            "the others are off"
        );
        assert_eq!(home(&[inside, inside, ("192.0.2.7:4701", false)]).way(), Reachability::Punched);
        assert_eq!(home(&[inside, ("192.0.2.7:9", true)]).way(), Reachability::Direct);
        assert_eq!(home(&[("192.0.2.8:4701", true)]).way(), Reachability::Punched, "nobody knows that address yet");
    }

    #[test]
    fn a_port_counts_as_opened_once_somebody_has_come_in() {
        let opened = State::Opened {
            outside: "192.0.2.7:4701".parse().unwrap(),
            protocol: crate::network::mapping::Protocol::Pcp,
        };
        let shared = State::Failed { why: Failure::Shared([100, 64, 0, 1].into()) };
        for (state, came_in, words) in [
            (opened, true, "through a port that the router opened"),
            (opened, false, "this machine's firewall"),
            (State::Off, false, "port_mapping"),
            (shared, false, "Switch IPv6 on"),
        ] {
            let told =
                describe(&ReachFacts { mapping: [state, State::Off], ..home(&[("192.0.2.7:1", came_in)]) }.status());
            assert!(told.contains(words), "{told}");
        }
    }

    #[test]
    fn a_node_that_nobody_reaches_says_why_and_what_helps() {
        let changing = || home(&[("192.0.2.7:1", false), ("192.0.2.7:2", false)]);
        assert!(describe(&changing().status()).starts_with("relayed by 2 members: its router has another port"));
        for (facts, why) in [
            (ReachFacts { relays: 0, ..changing() }, "no member relays"),
            (ReachFacts { rendezvous_nodes: 0, ..changing() }, "no member is up"),
        ] {
            let told = describe(&facts.status());
            assert!(told.starts_with("by nobody") && told.contains(why) && told.contains("UDP port 4701"), "{told}");
        }
    }
}
