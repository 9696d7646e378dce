//! Concludes how this node is reached, and explains the result to its operator. This file does no I/O.
//!
//! The input comes from *witnesses*: members that have tried to dial this node, and report the address at which they
//! see it. The result is a `Way`: direct, through a mapped port, by hole punching, or relayed.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use potluck_net::Witness;
use potluck_proto::advertisement::{Way, is_global};
use potluck_proto::human::many;
use potluck_proto::wire;

use crate::membership::outside::routers_address;
use crate::network::mapping::{Failure, State};

const KEPT_OUT: &str = "a router or firewall keeps others out";
const CHANGING: &str = "its router has another port for each destination";

/// Everything that is known about how this node can be reached.
#[derive(Debug)]
pub(super) struct Facts {
    pub(super) listening: SocketAddr,
    /// The addresses in its record, and whether the operator configured them.
    pub(super) addresses: Vec<SocketAddr>,
    pub(super) is_advertised: bool,
    pub(super) has_names: bool,
    /// The port mappings for IPv4 and IPv6.
    pub(super) mapping: [State; 2],
    pub(super) witnesses: Vec<Witness>,
    /// The way that it last published.
    pub(super) before: Way,
    /// The connected rendezvous nodes, and how many of them relay.
    pub(super) rendezvous_nodes: u64,
    pub(super) relays: u64,
    /// The number of publicly reachable members.
    pub(super) open: usize,
}

impl Facts {
    /// Returns the witnesses that count: those outside the LAN if the node was ever seen from there, preferring IPv4.
    fn farthest(&self) -> Vec<&Witness> {
        let nearness = |witness: &Witness| {
            let is_same_lan = match (witness.at.ip(), witness.sees.ip()) {
                (IpAddr::V6(there), IpAddr::V6(here)) => there.segments()[..4] == here.segments()[..4],
                (there, here) => there == here,
            };
            (is_same_lan || !is_global(witness.sees.ip()), witness.sees.is_ipv6())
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
    fn is_known(&self, witness: &Witness) -> bool {
        self.has_names || self.addresses.iter().any(|address| address.ip() == witness.sees.ip())
    }

    fn is_mapped(&self, witness: &Witness) -> bool {
        matches!(self.mapping[usize::from(witness.sees.is_ipv6())], State::Opened { .. })
    }

    /// Returns whether packets leave by another address than the advertised one, which witnesses then cannot test.
    fn is_untried(&self) -> bool {
        let is_outside = self.addresses.iter().any(|address| is_global(address.ip()));
        self.is_advertised && is_outside && !self.farthest().iter().any(|witness| self.is_known(witness))
    }

    fn seen_at(&self) -> BTreeSet<SocketAddr> {
        self.farthest().iter().map(|witness| witness.sees).collect()
    }

    /// The way to publish.
    pub(super) fn way(&self) -> Way {
        let farthest = self.farthest();
        let came_in = farthest.iter().filter(|witness| witness.came_in && self.is_known(witness)).count();
        // A tie counts as open, so that one witness of two cannot cost a small cluster its only rendezvous node.
        let is_open = 2 * came_in >= farthest.len();
        match () {
            () if self.listening.ip().is_loopback() => Way::Unknown,
            () if farthest.is_empty() => self.before,
            () if is_open && farthest.iter().any(|witness| self.is_mapped(witness)) => Way::Mapped,
            () if is_open || self.is_untried() => Way::Direct,
            () if self.seen_at().len() > 1 => Way::Relayed,
            // A lone witness cannot compare ports. A router that changes this one probably changes them all.
            () if farthest.len() == 1 && farthest[0].sees.port() != self.listening.port() => Way::Relayed,
            () => Way::Punched,
        }
    }

    pub(super) fn status(&self) -> wire::Reach {
        let seen_at: Vec<String> = self.seen_at().iter().map(ToString::to_string).collect();
        let open = self.how_to_open();
        let (way, why) = match self.way() {
            _ if self.listening.ip().is_loopback() => {
                (Way::Direct, "it listens on loopback, so from this machine only".into())
            }
            Way::Unknown => (Way::Unknown, "that takes another node that is up, and newer than 0.1.0".into()),
            way if way.is_open() && seen_at.is_empty() => (way, "so it was when it was last tried".into()),
            way if way.is_open() && self.is_untried() => {
                (way, format!("as advertised, which cannot be tried: it is seen at {}", seen_at.join(", ")))
            }
            way if way.is_open() => (way, "other members have dialled it unasked".into()),
            _ if self.rendezvous_nodes == 0 => {
                (Way::Nobody, format!("{KEPT_OUT}, and no member is up that could introduce them. {open}"))
            }
            Way::Punched if self.open < 2 => {
                (Way::Punched, format!("{KEPT_OUT} until a member introduces them, and only one can. {open}"))
            }
            Way::Punched => (Way::Punched, format!("{KEPT_OUT} until a member introduces them. Nothing needs doing")),
            _ if self.relays == 0 => {
                (Way::Nobody, format!("{CHANGING}, and no member relays for those behind routers. {open}"))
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
        let came_in = farthest.iter().filter(|witness| witness.came_in).count();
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
    many(count, "member", "members")
}

/// The way and its reason, for people.
pub fn told(reach: &wire::Reach) -> String {
    let way = match reach.way() {
        Way::Unknown => "not known yet".into(),
        Way::Direct => "directly".into(),
        Way::Mapped => "through a port that the router opened".into(),
        Way::Punched => "punched".into(),
        Way::Relayed => format!("relayed by {}", members(reach.relays)),
        Way::Nobody => "by nobody".into(),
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
    fn home(witnesses: &[(&str, bool)]) -> Facts {
        let at = |text: &str| text.parse().unwrap();
        Facts {
            listening: at("[::]:4701"),
            addresses: vec![at("192.168.1.2:4701"), at("192.0.2.7:4701")],
            is_advertised: false,
            has_names: false,
            mapping: [State::Off; 2],
            witnesses: witnesses
                .iter()
                .map(|&(sees, came_in)| Witness { at: at("198.51.100.1:4701"), sees: at(sees), came_in })
                .collect(),
            before: Way::Unknown,
            rendezvous_nodes: 2,
            relays: 2,
            open: 2,
        }
    }

    #[test]
    fn the_own_house_counts_only_where_there_is_no_other() {
        let inside = ("192.168.1.2:4701", true);
        assert_eq!(Facts { addresses: vec![inside.0.parse().unwrap()], ..home(&[inside]) }.way(), Way::Direct);
        assert_eq!(Facts { before: Way::Punched, ..home(&[inside]) }.way(), Way::Punched, "the others are off");
        assert_eq!(home(&[inside, inside, ("192.0.2.7:4701", false)]).way(), Way::Punched);
        assert_eq!(home(&[inside, ("192.0.2.7:9", true)]).way(), Way::Direct);
        assert_eq!(home(&[("192.0.2.8:4701", true)]).way(), Way::Punched, "nobody knows that address yet");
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
            let told = told(&Facts { mapping: [state, State::Off], ..home(&[("192.0.2.7:1", came_in)]) }.status());
            assert!(told.contains(words), "{told}");
        }
    }

    #[test]
    fn a_node_that_nobody_reaches_says_why_and_what_helps() {
        let changing = || home(&[("192.0.2.7:1", false), ("192.0.2.7:2", false)]);
        assert!(told(&changing().status()).starts_with("relayed by 2 members: its router has another port"));
        for (facts, why) in [
            (Facts { relays: 0, ..changing() }, "no member relays"),
            (Facts { rendezvous_nodes: 0, ..changing() }, "no member is up"),
        ] {
            let told = told(&facts.status());
            assert!(told.starts_with("by nobody") && told.contains(why) && told.contains("UDP port 4701"), "{told}");
        }
    }
}
