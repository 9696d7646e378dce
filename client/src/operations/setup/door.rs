//! How friends in other houses reach a new cluster.

use std::net::SocketAddr;

use potluck_net::dht::Dht;
use potluck_node::admin::{About, Setting};
use potluck_node::network::route::{Family, how_to_forward, is_in_private_network, own_address};
use potluck_proto::advertisement::is_global;
use potluck_proto::human::Address;
use potluck_proto::invite::HOST_LIMIT;

use super::Wishes;
use super::guide::{Answer, Asker, Guide, Question, refuse};
use crate::system::error::MachineError;
use crate::system::host::{Host, Notice};
use crate::system::join::Join;

fn has_said(wishes: &Wishes, flags: &[Setting]) -> bool {
    wishes.settings.iter().any(|(flag, _)| flags.contains(flag))
}

fn is_behind_router() -> bool {
    own_address(Family::V4).is_some_and(|ip| !is_global(ip))
}

/// Where other computers of the house reach a program that `listens` here.
pub(crate) fn in_the_house(listens: SocketAddr) -> SocketAddr {
    let own = own_address(Family::V4).filter(|_| listens.ip().is_unspecified());
    SocketAddr::new(own.unwrap_or(listens.ip()), listens.port())
}

/// Whether friends in other houses can use this address, at least those in the same private network.
fn leads_in(place: &Address) -> bool {
    !place.is_inner() || matches!(place, Address::Numeric(at) if is_in_private_network(at.ip()))
}

/// The node's setting, if a founder behind a router lets it ask that for a port.
pub(super) fn port_mapping<G: Guide>(
    asker: &Asker<'_, G>,
    join: &Join<'_>,
    wishes: &Wishes,
) -> Result<Option<(Setting, String)>, G::Error> {
    let is_open = join.founds()
        && !has_said(wishes, &[Setting::Advertise, Setting::PortMapping, Setting::Listen])
        && is_behind_router();
    let agrees = is_open && asker.asks && asker.until(Question::Router, |answer| Ok(answer.yes))?;
    Ok(agrees.then(|| (Setting::PortMapping, "on".into())))
}

pub(crate) const DHT_TERMS: &str = "Many homes get a new address now and then. This machine can publish your home's address in \
    BitTorrent's public directory, the DHT, while other houses can reach it. Your friends then find it again, and your \
    24 words alone find the club. Strangers see that address and roughly how many members there are, but no names or \
    files. Anybody who has once found the club, or was invited, can follow the address. Machines with a Potluck before \
    0.6 are not asked: they publish their addresses if the founder does.";

fn could_publish(wishes: &Wishes) -> bool {
    let is_local = |(flag, at): &(Setting, String)| {
        *flag == Setting::Listen && at.parse().is_ok_and(|at: SocketAddr| at.ip().is_loopback())
    };
    Dht::is_allowed() && own_address(Family::V4).is_some() && !wishes.settings.iter().any(is_local)
}

fn agrees_to_dht<G: Guide>(asker: &Asker<'_, G>, wishes: &Wishes) -> Result<bool, G::Error> {
    let is_open = asker.asks && could_publish(wishes) && !has_said(wishes, &[Setting::Dht]);
    Ok(is_open && asker.until(Question::Dht { terms: DHT_TERMS }, |answer| Ok(answer.yes))?)
}

/// Asks the owner of a machine that has just joined a cluster whose founder uses the DHT.
pub(super) fn follow_dht<G: Guide>(
    asker: &Asker<'_, G>,
    join: &Join<'_>,
    about: About,
    wishes: &Wishes,
) -> Result<About, G::Error> {
    let is_used = !about.is_founders() && about.known_members().is_some_and(|table| table.has_founder_chosen_dht());
    match is_used && join.about().is_none() && agrees_to_dht(asker, wishes)? {
        true => Ok(join.change_setting(Setting::Dht, "on")?),
        false => Ok(about),
    }
}

/// The node's setting, if a founder with a network wants the cluster to be found through the DHT.
pub(super) fn dht<G: Guide>(
    asker: &Asker<'_, G>,
    join: &Join<'_>,
    wishes: &Wishes,
) -> Result<Option<(Setting, String)>, G::Error> {
    let agrees = join.founds() && agrees_to_dht(asker, wishes)?;
    Ok(agrees.then(|| (Setting::Dht, "on".into())))
}

/// Gives a founder that is still alone an outside address.
pub(super) fn settle<G: Guide>(
    host: Host<'_>,
    asker: &Asker<'_, G>,
    join: &Join<'_>,
    about: About,
    wishes: &Wishes,
) -> Result<About, G::Error> {
    let Some(table) = about.known_members().filter(|table| table.members().count() == 1) else { return Ok(about) };
    let mut doors = table.doors(about.node.parse().ok(), |_| false).into_iter().map(|(_, door)| door);
    if let Some(door) = doors.find(|door| leads_in(door) && !matches!(door, Address::Numeric(SocketAddr::V6(_)))) {
        host.listener.tell(Notice::Door(&door));
        return Ok(about);
    }
    if !asker.asks || has_said(wishes, &[Setting::Advertise]) || about.listen.ip().is_loopback() {
        return Ok(about);
    }
    let port = about.listen.port();
    let read = |answer: &Answer| outside_address(&answer.address, port);
    match asker.until(Question::Door { forward: &how_to_forward(port), has_refused: about.maps_port }, read)? {
        Some(place) => Ok(join.advertise(&place)?),
        None => Ok(about),
    }
}

/// Reads a home's outside address. `None` for an empty text.
pub(crate) fn outside_address(typed: &str, port: u16) -> Result<Option<Address>, MachineError> {
    match Address::read(typed, port) {
        _ if typed.trim().is_empty() => Ok(None),
        Ok(place) if !leads_in(&place) => {
            refuse("that works only inside this house. Your router's page shows the outside address")
        }
        Ok(Address::Named(host, _)) if host.len() > HOST_LIMIT => {
            refuse(format!("an invite holds a name of at most {HOST_LIMIT} letters"))
        }
        place => place.map(Some).or_else(refuse),
    }
}

/// Whether an invitation from this node names an address that a friend in another house could use.
pub(crate) fn has_way_in(about: &About) -> bool {
    let doors = about.known_members().map(|table| table.doors(about.node.parse().ok(), |_| true)).unwrap_or_default();
    doors.iter().any(|(_, door)| leads_in(door) && !matches!(door, Address::Numeric(SocketAddr::V6(_))))
}

/// Whether this machine behind a router could open a second way in, while the whole cluster depends on one.
pub(crate) fn second_door(about: &About) -> bool {
    let Some((table, own)) = about.known_members().zip(about.node.parse().ok()) else { return false };
    let is_home = is_behind_router() && about.listen.ip().is_unspecified();
    // A cluster in one house, or in a private network, needs no port.
    let is_home = is_home && table.doors(None, |node| *node != own).iter().any(|(_, door)| !door.is_inner());
    is_home && !about.is_founders() && !about.maps_port && !table.way(&own).is_open() && table.open_doors().len() < 2
}
