//! An IPv4 port mapping, around the quirks of routers.
//!
//! Some write each mapping to flash. So a renewal reads the entry, and writes it only if it is gone or half over.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use potluck_proto::human::NODE_PORT;
use tokio::time::Instant;

use super::{Service, tag, text, value};
use crate::network::mapping::request::{LEASE_S, check_outside};
use crate::network::mapping::{Failure, Protocol};

/// Most attempts at a mapping. Other nodes behind the router may hold the first ports.
const ATTEMPTS: usize = 18;

/// Many routers map no port below this.
const LOW_PORTS: u16 = 1024;

/// An entry with fewer seconds left would not last for two more renewals.
const SOON_S: u32 = 300;

const DESCRIPTION: &str = "Potluck";

/// Error codes that have a remedy.
const INVALID_ARGUMENTS: u16 = 402;
const NOT_AUTHORIZED: u16 = 606;
const NO_SUCH_ENTRY: u16 = 714;
const PORT_TAKEN: u16 = 718;
const ONLY_PERMANENT: u16 = 725;
const TAKEN_OTHERWISE: u16 = 729;

/// A mapping that the router has accepted.
#[derive(Clone, Copy)]
pub(super) struct Written {
    at: Instant,
    /// Its lifetime; 0 if it is permanent.
    seconds: u32,
    /// This node has made it, whatever description the router shows.
    is_own: bool,
}

/// What the router says of an outside port.
#[derive(Clone, Copy)]
enum Entry {
    /// It leads to this node, for so many more seconds; 0 if no end is given.
    Ours(u32),
    /// Somebody else has made it lead to this node, so it is used and never deleted.
    Given,
    /// It is free, switched off, or leads elsewhere.
    NotOurs,
    /// The router shows no entries.
    Hidden,
}

impl Service {
    /// Opens or renews the mapping to `port`, at `outside_port` or soon after it.
    pub(super) async fn forward(&mut self, port: u16, outside_port: u16) -> Result<SocketAddr, Failure> {
        let answer = self.call("GetExternalIPAddress", &[]).await?;
        let ip: Ipv4Addr = value(&answer, "NewExternalIPAddress").ok_or(Failure::Offline)?;
        check_outside(ip.into())?;
        if let Some(Written { at, seconds, .. }) = self.written {
            let is_young = at.elapsed().as_secs() < u64::from(LEASE_S / 2);
            let stands = match self.entry(port, outside_port).await? {
                Entry::NotOurs | Entry::Ours(1..SOON_S) => false,
                Entry::Ours(_) => is_young || seconds == 0,
                Entry::Given => true,
                Entry::Hidden => is_young,
            };
            if stands {
                return Ok((ip, outside_port).into());
            }
        }
        Ok((ip, self.write(port, outside_port).await?).into())
    }

    /// Returns the outside port that the router has accepted.
    async fn write(&mut self, port: u16, wished: u16) -> Result<u16, Failure> {
        let mut outside_port = wished;
        let mut seconds = LEASE_S;
        let mut cleared = None;
        for _ in 0..ATTEMPTS {
            let arguments = [
                outer_end(outside_port),
                tag("NewInternalPort", port),
                tag("NewInternalClient", self.route.own),
                tag("NewEnabled", 1),
                tag("NewPortMappingDescription", DESCRIPTION),
                tag("NewLeaseDuration", seconds),
            ];
            let next = outside_port.checked_add(1).unwrap_or(NODE_PORT);
            match self.call("AddPortMapping", &arguments).await {
                Ok(_) => {
                    self.written = Some(Written { at: Instant::now(), seconds, is_own: true });
                    return Ok(outside_port);
                }
                Err(Failure::Refused(_, ONLY_PERMANENT | INVALID_ARGUMENTS)) if seconds > 0 => seconds = 0,
                Err(Failure::Refused(_, NOT_AUTHORIZED)) if outside_port < LOW_PORTS => outside_port = NODE_PORT,
                // Some routers find a conflict with the very entry that is being renewed.
                Err(Failure::Refused(_, PORT_TAKEN)) if cleared != Some(outside_port) => {
                    let was_ours = self.written.is_some() && outside_port == wished;
                    match (self.entry(port, outside_port).await?, was_ours) {
                        (entry @ (Entry::Ours(0) | Entry::Given), _) => {
                            let is_own = matches!(entry, Entry::Ours(_));
                            self.written = Some(Written { at: Instant::now(), seconds: 0, is_own });
                            return Ok(outside_port);
                        }
                        (Entry::Ours(_), _) | (Entry::Hidden, true) => {
                            self.delete(outside_port).await?;
                            cleared = Some(outside_port);
                        }
                        _ => outside_port = next,
                    }
                }
                Err(Failure::Refused(_, PORT_TAKEN | TAKEN_OTHERWISE)) => outside_port = next,
                Err(why) => return Err(why),
            }
        }
        Err(Failure::Refused(Protocol::Upnp, PORT_TAKEN))
    }

    /// Deletes the mapping, unless the port has gone to another machine.
    pub(super) async fn withdraw(&self, port: u16, outside_port: u16) -> Result<(), Failure> {
        match self.entry(port, outside_port).await? {
            Entry::NotOurs | Entry::Given => Ok(()),
            Entry::Ours(_) | Entry::Hidden => self.delete(outside_port).await,
        }
    }

    async fn delete(&self, outside_port: u16) -> Result<(), Failure> {
        self.call("DeletePortMapping", &[outer_end(outside_port)]).await.map(drop)
    }

    async fn entry(&self, port: u16, outside_port: u16) -> Result<Entry, Failure> {
        let entry = match self.call("GetSpecificPortMappingEntry", &[outer_end(outside_port)]).await {
            Err(Failure::Refused(_, NO_SUCH_ENTRY)) => return Ok(Entry::NotOurs),
            Err(Failure::Refused(..) | Failure::Garbled(_)) => return Ok(Entry::Hidden),
            entry => entry?,
        };
        let is_own = self.written.is_some_and(|written| written.is_own)
            || text(&entry, "NewPortMappingDescription").is_none_or(|by| by == DESCRIPTION);
        Ok(match value::<IpAddr>(&entry, "NewInternalClient").zip(value(&entry, "NewInternalPort")) {
            Some(inner) if inner != (self.route.own, port) => Entry::NotOurs,
            Some(_) if !is_own && value(&entry, "NewEnabled") == Some(0) => Entry::NotOurs,
            Some(_) if !is_own => Entry::Given,
            Some(_) => Entry::Ours(value(&entry, "NewLeaseDuration").unwrap_or(0)),
            None => Entry::Hidden,
        })
    }
}

/// The arguments that identify a port mapping.
fn outer_end(port: u16) -> String {
    [tag("NewRemoteHost", ""), tag("NewExternalPort", port), tag("NewProtocol", "UDP")].concat()
}
