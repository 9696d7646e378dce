//! Creates, renews and deletes an IPv4 port mapping by UPnP, working around the quirks of routers.
//!
//! Some routers write each mapping to flash. So a renewal reads the router's entry first, and rewrites it only if it is
//! missing or half of its lifetime has passed.
//!
//! A mapping forwards an *external* port of the router to the *internal* port on which this node listens.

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
/// The port is in use by a mechanism other than UPnP.
const TAKEN_OUTSIDE_UPNP: u16 = 729;

/// The lifetime, in seconds, with which UPnP denotes a mapping that never expires.
const PERMANENT: u32 = 0;

/// A mapping that the router has accepted.
#[derive(Clone, Copy)]
pub(super) struct CreatedMapping {
    created_at: Instant,
    /// Its lifetime in seconds, or `PERMANENT`.
    lifetime_s: u32,
    /// Whether this node has created it, whatever description the router shows.
    is_created_by_us: bool,
}

/// The router's entry for an external port.
#[derive(Clone, Copy)]
enum RouterEntry {
    /// This node's own mapping, which does not expire.
    OursPermanent,
    /// This node's own mapping, which expires.
    OursLeased { remaining_s: u32 },
    /// A mapping to this node that somebody else has created, perhaps by hand. It is used, but never deleted.
    Manual,
    /// The port is free, disabled, or mapped to another address.
    NotOurs,
    /// The router does not report its entries.
    Unknown,
}

/// What to do when the router says that an external port is taken.
enum ConflictResolution {
    /// The existing entry forwards to this node and needs no renewal, so use it.
    Adopt {
        is_created_by_us: bool,
    },
    /// The existing entry is this node's old one, which some routers refuse to renew.
    DeleteAndRetry,
    TryNextPort,
}

impl RouterEntry {
    /// Decides how to handle a conflict with this entry. `is_renewal` means that this node has mapped the port before.
    fn resolve_conflict(self, is_renewal: bool) -> ConflictResolution {
        match self {
            Self::OursPermanent => ConflictResolution::Adopt { is_created_by_us: true },
            Self::Manual => ConflictResolution::Adopt { is_created_by_us: false },
            Self::OursLeased { .. } => ConflictResolution::DeleteAndRetry,
            Self::Unknown if is_renewal => ConflictResolution::DeleteAndRetry,
            Self::Unknown | Self::NotOurs => ConflictResolution::TryNextPort,
        }
    }
}

impl UpnpService {
    /// Opens or renews the mapping to `internal_port`, at `external_port` or soon after it.
    pub(super) async fn forward(
        &mut self,
        internal_port: u16,
        external_port: u16,
    ) -> Result<SocketAddr, MappingFailure> {
        let answer = self.call("GetExternalIPAddress", &[]).await?;
        let ip: Ipv4Addr = xml_value(&answer, "NewExternalIPAddress").ok_or(MappingFailure::Offline)?;
        check_external_ip(ip.into())?;
        // This is a renewal if a mapping was created before. Leave the router's entry alone while it is still valid.
        if let Some(CreatedMapping { created_at, lifetime_s, .. }) = self.created {
            let is_young = created_at.elapsed().as_secs() < u64::from(LEASE_S / 2);
            let is_still_valid = match self.entry(internal_port, external_port).await? {
                RouterEntry::NotOurs => false,
                RouterEntry::OursLeased { remaining_s } if remaining_s < MIN_REMAINING_S => false,
                RouterEntry::OursLeased { .. } | RouterEntry::OursPermanent => is_young || lifetime_s == PERMANENT,
                RouterEntry::Manual => true,
                RouterEntry::Unknown => is_young,
            };
            if is_still_valid {
                return Ok((ip, external_port).into());
            }
        }
        Ok((ip, self.add_mapping(internal_port, external_port).await?).into())
    }

    /// Adds a mapping at the external port `preferred_port`, or at a later one if that is taken. Returns the port that
    /// the router has accepted.
    ///
    /// After each refusal it adjusts the request and tries again. If the ports run out or are too low for the router,
    /// it continues at Potluck's default, `NODE_PORT`.
    async fn add_mapping(&mut self, internal_port: u16, preferred_port: u16) -> Result<u16, MappingFailure> {
        let mut external_port = preferred_port;
        let mut lifetime_s = LEASE_S;
        // The port whose old entry was already deleted once.
        let mut cleared_port = None;
        for _ in 0..MAX_ATTEMPTS {
            let next_port = external_port.checked_add(1).unwrap_or(NODE_PORT);
            match self.request_mapping(internal_port, external_port, lifetime_s).await {
                Ok(()) => {
                    self.created =
                        Some(CreatedMapping { created_at: Instant::now(), lifetime_s, is_created_by_us: true });
                    return Ok(external_port);
                }
                // The router may support only permanent mappings.
                Err(MappingFailure::Refused(_, ONLY_PERMANENT | INVALID_ARGUMENTS)) if lifetime_s != PERMANENT => {
                    lifetime_s = PERMANENT
                }
                Err(MappingFailure::Refused(_, NOT_AUTHORIZED)) if external_port < LOW_PORTS => {
                    external_port = NODE_PORT
                }
                // The entry that holds the port may forward to this node already.
                Err(MappingFailure::Refused(_, PORT_TAKEN)) if cleared_port != Some(external_port) => {
                    let is_renewal = self.created.is_some() && external_port == preferred_port;
                    match self.entry(internal_port, external_port).await?.resolve_conflict(is_renewal) {
                        ConflictResolution::Adopt { is_created_by_us } => {
                            // This node cannot or need not renew such an entry, so it is recorded as permanent.
                            self.created = Some(CreatedMapping {
                                created_at: Instant::now(),
                                lifetime_s: PERMANENT,
                                is_created_by_us,
                            });
                            return Ok(external_port);
                        }
                        ConflictResolution::DeleteAndRetry => {
                            self.delete(external_port).await?;
                            cleared_port = Some(external_port);
                        }
                        ConflictResolution::TryNextPort => external_port = next_port,
                    }
                }
                Err(MappingFailure::Refused(_, PORT_TAKEN | TAKEN_OUTSIDE_UPNP)) => external_port = next_port,
                Err(why) => return Err(why),
            }
        }
        Err(MappingFailure::Refused(Protocol::Upnp, PORT_TAKEN))
    }

    /// Asks the router once for a mapping with this lifetime.
    async fn request_mapping(
        &self,
        internal_port: u16,
        external_port: u16,
        lifetime_s: u32,
    ) -> Result<(), MappingFailure> {
        let local_ip = self.route.own;
        let arguments = [
            mapping_key(external_port),
            xml_element("NewInternalPort", internal_port),
            xml_element("NewInternalClient", local_ip),
            xml_element("NewEnabled", 1),
            xml_element("NewPortMappingDescription", DESCRIPTION),
            xml_element("NewLeaseDuration", lifetime_s),
        ];
        self.call("AddPortMapping", &arguments).await.map(drop)
    }

    /// Deletes the mapping, unless the port has gone to another machine.
    pub(super) async fn remove_forwarding(&self, internal_port: u16, external_port: u16) -> Result<(), MappingFailure> {
        match self.entry(internal_port, external_port).await? {
            RouterEntry::NotOurs | RouterEntry::Manual => Ok(()),
            RouterEntry::OursPermanent | RouterEntry::OursLeased { .. } | RouterEntry::Unknown => {
                self.delete(external_port).await
            }
        }
    }

    async fn delete(&self, external_port: u16) -> Result<(), MappingFailure> {
        self.call("DeletePortMapping", &[mapping_key(external_port)]).await.map(drop)
    }

    /// Reads the router's entry for `external_port`, and classifies it for a node that listens on `internal_port`.
    async fn entry(&self, internal_port: u16, external_port: u16) -> Result<RouterEntry, MappingFailure> {
        let entry = match self.call("GetSpecificPortMappingEntry", &[mapping_key(external_port)]).await {
            Err(MappingFailure::Refused(_, NO_SUCH_ENTRY)) => return Ok(RouterEntry::NotOurs),
            Err(MappingFailure::Refused(..) | MappingFailure::Garbled(_)) => return Ok(RouterEntry::Unknown),
            entry => entry?,
        };
        let target_ip = xml_value::<IpAddr>(&entry, "NewInternalClient");
        let target_port = xml_value::<u16>(&entry, "NewInternalPort");
        let (Some(target_ip), Some(target_port)) = (target_ip, target_port) else { return Ok(RouterEntry::Unknown) };
        let local_ip = self.route.own;
        if target_ip != local_ip || target_port != internal_port {
            return Ok(RouterEntry::NotOurs);
        }
        // An entry without a description counts as ours.
        let is_created_by_us = self.created.is_some_and(|created| created.is_created_by_us)
            || xml_text(&entry, "NewPortMappingDescription").is_none_or(|description| description == DESCRIPTION);
        if !is_created_by_us {
            let is_disabled = xml_value(&entry, "NewEnabled") == Some(0);
            return Ok(if is_disabled { RouterEntry::NotOurs } else { RouterEntry::Manual });
        }
        Ok(match xml_value(&entry, "NewLeaseDuration").unwrap_or(PERMANENT) {
            PERMANENT => RouterEntry::OursPermanent,
            remaining_s => RouterEntry::OursLeased { remaining_s },
        })
    }
}

/// The arguments that identify a port mapping.
fn mapping_key(external_port: u16) -> String {
    [xml_element("NewRemoteHost", ""), xml_element("NewExternalPort", external_port), xml_element("NewProtocol", "UDP")]
        .concat()
}
