//! A minimal HTTP client for UPnP: one request per connection, always to the default router, and sent from the address
//! being mapped. It resolves no names, uses no proxy and follows no redirects.

use std::io;
use std::time::Duration;

use httparse::Status::Complete;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpSocket;

use super::GARBLED;
use crate::network::mapping::MappingFailure;
use crate::os::route::DefaultRoute;

/// Timeout of a request. Some routers write each change to flash before they answer.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(8);

/// Longest answer, in bytes. Descriptions have 2 to 20 kB.
const RESPONSE_LIMIT: usize = 128 << 10;

/// Most headers of an answer.
const HEADER_LIMIT: usize = 48;

/// A URL on the router.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Url {
    /// The host and port as the router gave them. Used only for the `Host` header.
    host: String,
    port: u16,
    /// Without the first `/`.
    path: String,
}

pub(super) struct HttpResponse {
    pub(super) status: u16,
    pub(super) body: String,
}

impl Url {
    pub(super) fn parse(text: &str) -> Option<Self> {
        let rest = text.strip_prefix("http://").filter(|rest| rest.bytes().all(|byte| byte.is_ascii_graphic()))?;
        let (host, path) = rest.split_once('/').unwrap_or((rest, ""));
        // In `[::1]`, the last colon belongs to the IPv6 address.
        let port = match host.rsplit_once(':') {
            Some((_, port)) if !host.ends_with(']') => port,
            _ => "80",
        };
        Some(Self { host: host.into(), port: port.parse().ok()?, path: path.into() })
    }

    /// Resolves a link. Routers expect a relative one to start at the root.
    pub(super) fn join(&self, link: &str) -> Option<Self> {
        if link.contains("://") {
            Self::parse(link)
        } else {
            Self::parse(&format!("http://{}/{}", self.host, link.trim_start_matches('/')))
        }
    }

    pub(super) async fn get(&self, route: DefaultRoute) -> Result<HttpResponse, MappingFailure> {
        self.request(route, "GET", "\r\n").await
    }

    pub(super) async fn post(
        &self,
        route: DefaultRoute,
        action: &str,
        body: &str,
    ) -> Result<HttpResponse, MappingFailure> {
        let rest = format!(
            "Content-Type: text/xml; charset=\"utf-8\"\r\nContent-Length: {}\r\nSOAPAction: \"{action}\"\r\n\r\n{body}",
            body.len()
        );
        self.request(route, "POST", &rest).await
    }

    /// The request line and the headers that every request has.
    pub(super) fn head(&self, method: &str) -> String {
        format!("{method} /{} HTTP/1.1\r\nHost: {}\r\nConnection: close\r\n", self.path, self.host)
    }

    /// Sends one request. `rest` has any further headers, the blank line and the body.
    async fn request(&self, route: DefaultRoute, method: &str, rest: &str) -> Result<HttpResponse, MappingFailure> {
        let port = self.port;
        let request = self.head(method) + rest;
        let response = tokio::time::timeout(REQUEST_TIMEOUT, exchange(route, port, &request)).await;
        let response = response.map_err(io::Error::from).flatten().map_err(|error| {
            tracing::debug!(%error, router = %route.router, port, "no answer by UPnP");
            MappingFailure::NoAnswer
        })?;
        response.ok_or(GARBLED)
    }
}

/// Sends `request` to the router, and reads the response. Returns `None` if that is malformed or too long.
async fn exchange(route: DefaultRoute, port: u16, request: &str) -> io::Result<Option<HttpResponse>> {
    let socket = if route.own.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    socket.bind((route.own, 0).into())?;
    let mut stream = socket.connect(route.on_link(route.router, port)).await?;
    stream.write_all(request.as_bytes()).await?;
    let mut bytes = Vec::new();
    while bytes.len() < RESPONSE_LIMIT {
        let has_ended = stream.read_buf(&mut bytes).await? == 0;
        let response = parse_response(&bytes, has_ended);
        if response.is_some() || has_ended {
            return Ok(response);
        }
    }
    Ok(None)
}

/// Parses a response; `None` if it is incomplete or malformed. This cannot wait for the end of the connection, which
/// some routers leave open.
pub(super) fn parse_response(bytes: &[u8], has_ended: bool) -> Option<HttpResponse> {
    let mut headers = [httparse::EMPTY_HEADER; HEADER_LIMIT];
    let mut head = httparse::Response::new(&mut headers);
    let Ok(Complete(length)) = head.parse(bytes) else { return None };
    let header = |name| head.headers.iter().find(|header| header.name.eq_ignore_ascii_case(name));
    let rest = &bytes[length..];
    let body = match (header("transfer-encoding"), header("content-length")) {
        (Some(_), _) => decode_chunked(rest)?,
        (None, Some(length)) => rest.get(..str::from_utf8(length.value).ok()?.trim().parse().ok()?)?.to_vec(),
        (None, None) => has_ended.then(|| rest.to_vec())?,
    };
    Some(HttpResponse { status: head.code?, body: String::from_utf8_lossy(&body).into_owned() })
}

fn decode_chunked(mut rest: &[u8]) -> Option<Vec<u8>> {
    let mut body = Vec::new();
    while let Ok(Complete((start, length))) = httparse::parse_chunk_size(rest) {
        if length == 0 {
            return Some(body);
        }
        let (chunk, after_chunk) = rest[start..].split_at_checked(length.try_into().ok()?)?;
        body.extend_from_slice(chunk);
        rest = after_chunk.strip_prefix(b"\r\n")?;
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_response_is_parsed_only_when_complete() {
        for (rest, has_ended) in [
            ("CONTENT-LENGTH: 5\r\n\r\nhello", false),
            ("Transfer-Encoding: chunked\r\n\r\n2\r\nhe\r\n3\r\nllo\r\n0\r\n", false),
            ("\r\nhello", true),
        ] {
            let bytes = format!("HTTP/1.1 200 OK\r\n{rest}").into_bytes();
            assert_eq!(parse_response(&bytes, has_ended).unwrap().body, "hello");
            assert!((0..bytes.len()).all(|length| parse_response(&bytes[..length], false).is_none()), "{rest}");
        }
        assert_eq!(decode_chunked(b"ffffffffffffffff\r\nhello"), None);
    }

    #[test]
    fn a_link_gives_a_port_and_cannot_add_to_the_request() {
        let base = Url::parse("http://[fe80::1]:5000/root.xml").unwrap();
        for (link, port) in
            [("/a", Some(5000)), ("http://[fe80::1]/a", Some(80)), ("https://box/a", None), ("/a\r\nB:c", None)]
        {
            assert_eq!(base.join(link).map(|url| url.port), port, "{link}");
        }
    }
}
