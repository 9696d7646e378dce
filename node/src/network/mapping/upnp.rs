//! Requests a port mapping by UPnP-IGD. An SSDP search finds the router's XML description, which lists the services to
//! call by SOAP. IPv4 gets a port forwarding, and IPv6 a *pinhole* in the router's firewall.
//!
//! Any machine on the LAN may answer the search. So a URL in an answer supplies only the port and path, and the
//! connection always goes to the default router.
//!
//! The crate `igd-next` is not used because its HTTP requests cannot be sent from the address being mapped, which
//! pinholes need. It also lacks `GetSpecificPortMappingEntry` and the `dslforum-org` services.

mod forward;
mod http;

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use tokio::net::UdpSocket;
use tokio::time::{Instant, timeout_at};

use self::forward::CreatedMapping;
use self::http::Url;
use super::request::{Grant, LEASE_S};
use super::{MappingFailure, Protocol};
use crate::os::route::DefaultRoute;

/// UDP's IP protocol number.
const UDP: u8 = 17;

const SEARCH_PORT: u16 = 1900;
const GROUP_V4: Ipv4Addr = Ipv4Addr::new(239, 255, 255, 250);
const GROUP_V6: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 0xc);
const GATEWAY: &str = ":device:InternetGatewayDevice:";

/// The device domains of the first and the second search. The first omits `dslforum-org`, because routers that support
/// both require a password for it.
const SEARCHES: [&[&str]; 2] = [&["schemas-upnp-org"], &["schemas-upnp-org", "dslforum-org"]];

/// The timeout of a search. The router is asked to answer within a second.
const SEARCH_TIMEOUT: Duration = Duration::from_millis(1250);

/// Most descriptions read, and most services tried per description.
const FOUND_LIMIT: usize = 4;

/// The services that forward an IPv4 port, and the one that opens a pinhole for IPv6.
const IPV4_SERVICES: [&str; 5] = [
    "urn:schemas-upnp-org:service:WANIPConnection:2",
    "urn:schemas-upnp-org:service:WANIPConnection:1",
    "urn:schemas-upnp-org:service:WANPPPConnection:1",
    "urn:dslforum-org:service:WANIPConnection:1",
    "urn:dslforum-org:service:WANPPPConnection:1",
];
const IPV6_SERVICES: [&str; 1] = ["urn:schemas-upnp-org:service:WANIPv6FirewallControl:1"];

const GARBLED: MappingFailure = MappingFailure::Garbled(Protocol::Upnp);

/// A service on the router that opens ports, with the mapping that this node has made through it.
#[derive(Clone)]
pub(super) struct UpnpService {
    route: DefaultRoute,
    service_type: &'static str,
    control: Url,
    /// The router's id for this node's IPv6 pinhole.
    pinhole: Option<u16>,
    /// This node's IPv4 mapping.
    created: Option<CreatedMapping>,
}

impl UpnpService {
    /// Opens or renews the mapping to the node's `port`.
    pub(super) async fn open(&mut self, port: u16, external_port: u16) -> Result<Grant, MappingFailure> {
        let outside = match self.route.own {
            IpAddr::V4(_) => self.forward(port, external_port).await?,
            IpAddr::V6(_) => self.open_pinhole(port).await?,
        };
        Ok(Grant { outside, seconds: LEASE_S })
    }

    pub(super) async fn close(&self, port: u16, external_port: u16) -> Result<(), MappingFailure> {
        match self.pinhole {
            Some(id) => self.call("DeletePinhole", &[xml_element("UniqueID", id)]).await.map(drop),
            None => self.remove_forwarding(port, external_port).await,
        }
    }

    /// Opens or renews the IPv6 pinhole.
    async fn open_pinhole(&mut self, port: u16) -> Result<SocketAddr, MappingFailure> {
        if let Some(id) = self.pinhole {
            self.call("UpdatePinhole", &[xml_element("UniqueID", id), xml_element("NewLeaseTime", LEASE_S)]).await?;
        } else {
            let arguments = [
                xml_element("RemoteHost", ""),
                xml_element("RemotePort", 0),
                xml_element("InternalClient", self.route.own),
                xml_element("InternalPort", port),
                xml_element("Protocol", UDP),
                xml_element("LeaseTime", LEASE_S),
            ];
            self.pinhole = Some(xml_value(&self.call("AddPinhole", &arguments).await?, "UniqueID").ok_or(GARBLED)?);
        }
        Ok((self.route.own, port).into())
    }

    /// Makes a SOAP call, and returns the body of its response.
    async fn call(&self, action: &str, arguments: &[String]) -> Result<String, MappingFailure> {
        let service_type = self.service_type;
        let arguments = arguments.concat();
        let body = format!(
            "<?xml version=\"1.0\"?>\r\n<s:Envelope xmlns:s=\"http://schemas.xmlsoap.org/soap/envelope/\" \
             s:encodingStyle=\"http://schemas.xmlsoap.org/soap/encoding/\"><s:Body>\
             <u:{action} xmlns:u=\"{service_type}\">{arguments}</u:{action}></s:Body></s:Envelope>\r\n"
        );
        let answer = self.control.post(self.route, &format!("{service_type}#{action}"), &body).await?;
        match (answer.status, xml_value(&answer.body, "errorCode")) {
            (200, None) => Ok(answer.body),
            (status, code) => Err(MappingFailure::Refused(Protocol::Upnp, code.unwrap_or(status))),
        }
    }
}

/// Discovers the router's services for this route's IP version.
pub(super) async fn services(route: DefaultRoute) -> Vec<UpnpService> {
    search(route).await.inspect_err(|error| tracing::debug!(%error, "the UPnP search failed")).unwrap_or_default()
}

/// Sends SSDP searches, and fetches the description of each gateway that answers. Returns the services of the first
/// description that has usable ones.
async fn search(route: DefaultRoute) -> std::io::Result<Vec<UpnpService>> {
    let socket = UdpSocket::bind((route.own, 0)).await?;
    let group: IpAddr = if route.own.is_ipv4() { GROUP_V4.into() } else { GROUP_V6.into() };
    let mut tried_urls = Vec::new();
    let mut answer = vec![0; 2048];
    for domains in SEARCHES {
        // Each query has a destination, a device domain, and the version of the gateway device that it asks for.
        // Besides the multicast group, ask the router directly, so that this machine's firewall lets its answer in.
        let queries = |domain: &&'static str| [(route.router, *domain, 1), (group, *domain, 2), (group, *domain, 1)];
        for (destination, domain, version) in Vec::from_iter(domains.iter().flat_map(queries)) {
            let host = SocketAddr::new(destination, SEARCH_PORT);
            let query = format!(
                "M-SEARCH * HTTP/1.1\r\nHOST: {host}\r\nST: urn:{domain}{GATEWAY}{version}\r\n\
                 MAN: \"ssdp:discover\"\r\nMX: 1\r\n\r\n"
            );
            socket.send_to(query.as_bytes(), route.on_link(destination, SEARCH_PORT)).await?;
        }

        let deadline = Instant::now() + SEARCH_TIMEOUT;
        while Instant::now() < deadline
            && tried_urls.len() < FOUND_LIMIT
            && let Ok(received) = timeout_at(deadline, socket.recv_from(&mut answer)).await
        {
            let (length, _) = received?;
            // The sender is not checked: a router may answer from any of its addresses, and the default gateway's may
            // be a virtual one that two routers share.
            if let Some(url) = location(&String::from_utf8_lossy(&answer[..length]))
                && !tried_urls.contains(&url)
            {
                let found =
                    url.get(route).await.map(|page| parse_services(route, &url, &page.body)).unwrap_or_default();
                if !found.is_empty() {
                    return Ok(found);
                }
                tried_urls.push(url);
            }
        }
    }
    Ok(Vec::new())
}

/// Returns the URL of the description in an SSDP answer, if that comes from an Internet gateway device.
fn location(answer: &str) -> Option<Url> {
    let mut headers = answer.lines().filter_map(|line| line.split_once(':'));
    let (_, url) = headers.find(|(name, _)| name.eq_ignore_ascii_case("location"))?;
    Url::parse(url.trim()).filter(|_| answer.contains(GATEWAY))
}

/// Extracts the usable services from a device description that was fetched from `location`.
fn parse_services(route: DefaultRoute, location: &Url, description: &str) -> Vec<UpnpService> {
    let service_types: &[&str] = if route.own.is_ipv4() { &IPV4_SERVICES } else { &IPV6_SERVICES };
    let base = xml_text(description, "URLBase").and_then(Url::parse).unwrap_or_else(|| location.clone());
    // Splitting at the tags `<service>` and `</service>` leaves each service's elements in one part.
    let services = description.split("service>").filter_map(|part| {
        let named = xml_text(part, "serviceType")?;
        let service_type = service_types.iter().find(|service_type| **service_type == named)?;
        let control = base.join(&xml_text(part, "controlURL")?.replace("&amp;", "&"))?;
        Some(UpnpService { route, service_type, control, pinhole: None, created: None })
    });
    services.take(FOUND_LIMIT).collect()
}

fn xml_element(name: &str, content: impl std::fmt::Display) -> String {
    format!("<{name}>{content}</{name}>")
}

/// Returns the text of the first element called `name`, in any namespace. The XML is not validated.
fn xml_text<'a>(xml: &'a str, name: &str) -> Option<&'a str> {
    xml.split('<').find_map(|part| {
        let (start_tag, content) = part.split_once('>')?;
        let qualified_name = start_tag.split_whitespace().next()?;
        let local_name = qualified_name.rsplit(':').next()?;
        (local_name == name).then(|| content.trim())
    })
}

/// Parses the text of the first element called `name`.
fn xml_value<T: std::str::FromStr>(xml: &str, name: &str) -> Option<T> {
    xml_text(xml, name)?.parse().ok()
}

/// For fuzzing: parses `answer` as an SSDP answer, a description and a SOAP answer. Returns the heads of the requests
/// that would follow, and whether it holds a SOAP value.
#[cfg(feature = "testing")]
#[must_use]
pub fn parse_upnp(own: IpAddr, answer: &[u8]) -> (Vec<String>, bool) {
    let route = DefaultRoute { own, router: own, interface: 0 };
    let body = http::parse_response(answer, true).map(|answer| answer.body).unwrap_or_default();
    let services = Url::parse("http://router/").map(|base| parse_services(route, &base, &body)).unwrap_or_default();
    let urls = services.into_iter().map(|service| service.control).chain(location(&String::from_utf8_lossy(answer)));
    let has_value = xml_value::<Ipv4Addr>(&body, "NewExternalIPAddress").is_some()
        | ["UniqueID", "errorCode"].iter().any(|name| xml_value::<u16>(&body, name).is_some());
    (urls.map(|url| url.head("GET")).collect(), has_value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_found_whatever_their_prefix_and_attributes() {
        for (xml, id) in [("<a><m:Id dt='ui2'>\n 7 </m:Id></a>", Some(7)), ("<Id/>", None), ("<NoId>7<Id", None)] {
            assert_eq!(xml_value::<u16>(xml, "Id"), id, "{xml}");
        }
    }

    #[test]
    fn a_description_gives_the_services_of_one_family() {
        let service = |service_type, url| {
            xml_element("service", xml_element("controlURL", url) + &xml_element("serviceType", service_type))
        };
        let description = [
            xml_element("URLBase", "http://10.0.0.1:81"),
            service(IPV6_SERVICES[0], "/six"),
            service(IPV4_SERVICES[2], "ppp?a&amp;b"),
        ];
        let route = DefaultRoute { own: [10, 0, 0, 2].into(), router: [10, 0, 0, 1].into(), interface: 0 };
        let url = location(&format!("HTTP/1.1 200 OK\r\nST: {GATEWAY}1\r\nLocation:http://10.0.0.1/a\r\n")).unwrap();
        let found: Vec<Url> =
            parse_services(route, &url, &description.concat()).into_iter().map(|s| s.control).collect();
        assert_eq!(found, [Url::parse("http://10.0.0.1:81/ppp?a&b").unwrap()]);
    }
}
