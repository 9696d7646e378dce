//! Creates, renews and deletes an IPv4 port mapping by UPnP, working around the quirks of routers.
//!
//! Some routers write each mapping to flash. So a renewal reads the router's entry first, and rewrites it only if it is
//! missing or half of its lifetime has passed.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use potluck_proto::human::NODE_PORT;
use tokio::time::Instant;

use super::{UpnpService, xml_element, xml_text, xml_value};
use crate::network::mapping::request::{LEASE_S, check_external_ip};
use crate::network::mapping::{MappingFailure, Protocol};

/// Most attempts at a mapping. Other nodes behind the router may hold the first ports.
const MAX_ATTEMPTS: usize = 18;

/// Many routers map no port below this.
const LOW_PORTS: u16 = 1024;

/// An entry with fewer seconds left would not last for two more renewals.
const MIN_REMAINING_S: u32 = 300;

const DESCRIPTION: &str = "Potluck";

/// The UPnP error codes that are handled specially.
const INVALID_ARGUMENTS: u16 = 402;
const NOT_AUTHORIZED: u16 = 606;
const NO_SUCH_ENTRY: u16 = 714;
const PORT_TAKEN: u16 = 718;
const ONLY_PERMANENT: u16 = 725;
const TAKEN_OTHERWISE: u16 = 729;

/// A mapping that the router has accepted.
#[derive(Clone, Copy)]
pub(super) struct CreatedMapping {
    created_at: Instant,
    /// Its lifetime; 0 if it is permanent.
    seconds: u32,
    /// Whether this node has created it, whatever description the router shows.
    is_own: bool,
}

/// The router's entry for an external port.
#[derive(Clone, Copy)]
enum RouterEntry {
    /// This node's own mapping, with its remaining seconds; 0 if it does not expire.
    Ours(u32),
    /// A mapping to this node that somebody else has created, perhaps by hand. It is used, but never deleted.
    Manual,
    /// The port is free, disabled, or mapped to another address.
    NotOurs,
    /// The router does not report its entries.
    Unknown,
}

impl UpnpService {
    /// Opens or renews the mapping to `port`, at `external_port` or soon after it.
    pub(super) async fn forward(&mut self, port: u16, external_port: u16) -> Result<SocketAddr, MappingFailure> {
        let answer = self.call("GetExternalIPAddress", &[]).await?;
        let ip: Ipv4Addr = xml_value(&answer, "NewExternalIPAddress").ok_or(MappingFailure::Offline)?;
        check_external_ip(ip.into())?;
        if let Some(CreatedMapping { created_at, seconds, .. }) = self.created {
            let is_young = created_at.elapsed().as_secs() < u64::from(LEASE_S / 2);
            let is_still_valid = match self.entry(port, external_port).await? {
                RouterEntry::NotOurs | RouterEntry::Ours(1..MIN_REMAINING_S) => false,
                RouterEntry::Ours(_) => is_young || seconds == 0,
                RouterEntry::Manual => true,
                RouterEntry::Unknown => is_young,
            };
            if is_still_valid {
                return Ok((ip, external_port).into());
            }
        }
        Ok((ip, self.add_mapping(port, external_port).await?).into())
    }

    /// Adds a mapping at the external port `preferred_port`, or at a later one if that is taken. Returns the port that
    /// the router has accepted.
    async fn add_mapping(&mut self, port: u16, preferred_port: u16) -> Result<u16, MappingFailure> {
        let mut external_port = preferred_port;
        let mut seconds = LEASE_S;
        // The port whose old entry was already deleted once.
        let mut cleared_port = None;
        for _ in 0..MAX_ATTEMPTS {
            let arguments = [
                mapping_key(external_port),
                xml_element("NewInternalPort", port),
                xml_element("NewInternalClient", self.route.own),
                xml_element("NewEnabled", 1),
                xml_element("NewPortMappingDescription", DESCRIPTION),
                xml_element("NewLeaseDuration", seconds),
            ];
            let next_port = external_port.checked_add(1).unwrap_or(NODE_PORT);
            match self.call("AddPortMapping", &arguments).await {
                Ok(_) => {
                    self.created = Some(CreatedMapping { created_at: Instant::now(), seconds, is_own: true });
                    return Ok(external_port);
                }
                // The router may support only permanent mappings, which have a lifetime of 0.
                Err(MappingFailure::Refused(_, ONLY_PERMANENT | INVALID_ARGUMENTS)) if seconds > 0 => seconds = 0,
                Err(MappingFailure::Refused(_, NOT_AUTHORIZED)) if external_port < LOW_PORTS => {
                    external_port = NODE_PORT
                }
                // Some routers report a conflict with the very entry that is being renewed.
                Err(MappingFailure::Refused(_, PORT_TAKEN)) if cleared_port != Some(external_port) => {
                    let was_ours = self.created.is_some() && external_port == preferred_port;
                    match (self.entry(port, external_port).await?, was_ours) {
                        (entry @ (RouterEntry::Ours(0) | RouterEntry::Manual), _) => {
                            let is_own = matches!(entry, RouterEntry::Ours(_));
                            self.created = Some(CreatedMapping { created_at: Instant::now(), seconds: 0, is_own });
                            return Ok(external_port);
                        }
                        (RouterEntry::Ours(_), _) | (RouterEntry::Unknown, true) => {
                            self.delete(external_port).await?;
                            cleared_port = Some(external_port);
                        }
                        _ => external_port = next_port,
                    }
                }
                Err(MappingFailure::Refused(_, PORT_TAKEN | TAKEN_OTHERWISE)) => external_port = next_port,
                Err(why) => return Err(why),
            }
        }
        Err(MappingFailure::Refused(Protocol::Upnp, PORT_TAKEN))
    }

    /// Deletes the mapping, unless the port has gone to another machine.
    pub(super) async fn remove_forwarding(&self, port: u16, external_port: u16) -> Result<(), MappingFailure> {
        match self.entry(port, external_port).await? {
            RouterEntry::NotOurs | RouterEntry::Manual => Ok(()),
            RouterEntry::Ours(_) | RouterEntry::Unknown => self.delete(external_port).await,
        }
    }

    async fn delete(&self, external_port: u16) -> Result<(), MappingFailure> {
        self.call("DeletePortMapping", &[mapping_key(external_port)]).await.map(drop)
    }

    /// Reads the router's entry for `external_port`, and classifies it for a node that listens on `port`.
    async fn entry(&self, port: u16, external_port: u16) -> Result<RouterEntry, MappingFailure> {
        let entry = match self.call("GetSpecificPortMappingEntry", &[mapping_key(external_port)]).await {
            Err(MappingFailure::Refused(_, NO_SUCH_ENTRY)) => return Ok(RouterEntry::NotOurs),
            Err(MappingFailure::Refused(..) | MappingFailure::Garbled(_)) => return Ok(RouterEntry::Unknown),
            entry => entry?,
        };
        let is_own = self.created.is_some_and(|created| created.is_own)
            || xml_text(&entry, "NewPortMappingDescription").is_none_or(|description| description == DESCRIPTION);
        Ok(match xml_value::<IpAddr>(&entry, "NewInternalClient").zip(xml_value(&entry, "NewInternalPort")) {
            Some(inner) if inner != (self.route.own, port) => RouterEntry::NotOurs,
            Some(_) if !is_own && xml_value(&entry, "NewEnabled") == Some(0) => RouterEntry::NotOurs,
            Some(_) if !is_own => RouterEntry::Manual,
            Some(_) => RouterEntry::Ours(xml_value(&entry, "NewLeaseDuration").unwrap_or(0)),
            None => RouterEntry::Unknown,
        })
    }
}

/// The arguments that identify a port mapping.
fn mapping_key(port: u16) -> String {
    [xml_element("NewRemoteHost", ""), xml_element("NewExternalPort", port), xml_element("NewProtocol", "UDP")].concat()
}
