//! How friends in other houses reach a new cluster: the questions of `found`, and the advice of `join`.

use std::net::SocketAddr;

use potluck_node::cli::About;
use potluck_node::network::route::{Family, own_address};
use potluck_proto::human::Address;
use potluck_proto::invite::HOST_LIMIT;
use potluck_proto::whereabouts::is_global;

use crate::cli::terminal::prompt;
use crate::cli::terminal::screen::Screen;
use crate::machine::join::Join;

/// Asks a founder behind a router whether that may be asked for a port.
pub(super) fn may_ask_router() -> anyhow::Result<bool> {
    if own_address(Family::V4).is_none_or(is_global) {
        return Ok(false);
    }
    prompt::yes(
        "Friends must reach this machine from outside. May Potluck ask your router for its address and a port?",
        true,
    )
}

/// Gives a founder that is still alone an outside address, by asking if it `may_ask`.
pub(super) fn settle(screen: &Screen, join: &Join<'_>, about: About, may_ask: bool) -> anyhow::Result<About> {
    let Some(table) = about.known_members().filter(|table| table.members().count() == 1) else { return Ok(about) };
    let mut doors = table.doors(about.node.parse().ok(), |_| false).into_iter().map(|(_, door)| door);
    if let Some(door) = doors.find(|door| !door.is_inner() && !matches!(door, Address::Numeric(SocketAddr::V6(_)))) {
        screen.remark(format!("Friends will look for this machine at {door}."))?;
        return Ok(about);
    }
    if !may_ask || about.listen.ip().is_loopback() {
        return Ok(about);
    }
    let port = about.listen.port();
    eprintln!(
        "{}For friends in other houses, forward UDP port {port} to this machine in your router's settings.\nA name from a \
         dynamic DNS service is better than an address: it still works after your provider has changed that.",
        if about.maps_port { "The router has opened no port. " } else { "" }
    );
    let read = |answer: &str| match Address::read(answer, port).map_err(|error| error.to_string())? {
        place if place.is_inner() => {
            Err("That works only inside this network. Your router's page shows the outside address.".into())
        }
        Address::Named(host, _) if host.len() > HOST_LIMIT => {
            Err(format!("An invite holds a name of at most {HOST_LIMIT} letters."))
        }
        place => Ok(Some(place)),
    };
    match prompt::until("Your home's outside name or address [none: only this house]: ", None, read)? {
        Some(place) => Ok(join.advertise(&place)?),
        None => Ok(about),
    }
}

/// Advice for a machine behind a router, while the whole cluster depends on one open port.
pub(super) fn second(about: &About) -> Option<String> {
    let (table, own) = (about.known_members()?, about.node.parse().ok()?);
    let is_home = own_address(Family::V4).is_some_and(|ip| !is_global(ip)) && about.listen.ip().is_unspecified();
    let could_open = is_home && !about.is_founders() && !about.maps_port && !table.way(&own).is_open();
    (could_open && table.open_doors().len() < 2).then(|| {
        "only one machine can be reached from outside, so all depend on it. 'potluck join --port-mapping' asks your router \
         to open a second way in"
            .into()
    })
}
