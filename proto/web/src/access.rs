//! Authorizes HTTP requests: those from this machine are always admitted, and all others need the bearer token.
//!
//! A loopback address alone does not prove that a request is local. A web site can point its own name at 127.0.0.1 (DNS
//! rebinding), and a proxy forwards remote requests. The `Host`, `Origin` and proxy headers reveal both.

use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;

use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use tokio_rustls::TlsAcceptor;

use crate::files::{self, CredentialFileError};

/// Headers that proxies add.
const PROXY_HEADERS: [&str; 6] =
    ["forwarded", "via", "x-forwarded-for", "x-forwarded-host", "x-forwarded-proto", "x-real-ip"];

/// A server's token and certificate. The default has neither, and admits only this machine.
#[derive(Clone, Default)]
pub struct HttpAccess {
    /// The token's hash. This type compares in constant time, and hides the token's length.
    token: Option<blake3::Hash>,
    /// The acceptor for clients that begin with a TLS handshake, if there is a certificate.
    pub tls: Option<TlsAcceptor>,
}

/// The client at the other end of a connection.
pub struct HttpClient {
    /// The client's IP address.
    pub address: IpAddr,
    /// Whether the connection uses TLS.
    pub encrypted: bool,
}

/// Why a request is refused. The server supplies the message, since only it knows where its files are.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AccessRefusal {
    /// A page of another site has sent the request.
    Origin,
    /// There is a certificate, and the caller does not use TLS.
    Unencrypted,
    /// There is no token, so only this machine is admitted.
    NoToken,
    /// The request lacks the right token.
    Token,
}

impl AccessRefusal {
    /// Returns the HTTP response for this refusal, with `text` as its body.
    #[must_use]
    pub fn response(self, text: String) -> Response {
        match self {
            Self::Token => (StatusCode::UNAUTHORIZED, [(header::WWW_AUTHENTICATE, "Bearer")], text).into_response(),
            _ => (StatusCode::FORBIDDEN, text).into_response(),
        }
    }
}

impl HttpAccess {
    /// Reads the token and the certificate from a data folder. Creates a missing token unless `listening` is a loopback
    /// address.
    ///
    /// # Errors
    /// A file exists but cannot be used.
    pub fn open(folder: &Path, listening: IpAddr) -> Result<Self, CredentialFileError> {
        let tls = files::tls(folder)?.map(|config| Arc::new(config).into());
        let token = match files::load_token_hash(folder)? {
            None if !is_loopback(listening) => files::make_token(folder),
            token => token,
        };
        Ok(Self { token, tls })
    }

    /// Checks whether this client's request, with these headers, may be served.
    pub fn admit(&self, caller: &HttpClient, headers: &HeaderMap) -> Result<(), AccessRefusal> {
        let text = |name| headers.get(name).map(|value| value.to_str().unwrap_or_default());
        let host = text(header::HOST).unwrap_or_default();
        let is_ours = |origin: &str| origin.split_once("://").is_some_and(|(_, site)| site.eq_ignore_ascii_case(host));
        let is_cross_origin = text(header::ORIGIN).is_some_and(|origin| !is_ours(origin));
        if is_cross_origin {
            return Err(AccessRefusal::Origin);
        }

        let is_proxied = PROXY_HEADERS.iter().any(|name| headers.contains_key(*name));
        if is_loopback(caller.address) && names_loopback(host) && !is_proxied {
            return Ok(());
        }

        // TLS is checked before the token, so that the web UI never asks for a token to be sent unencrypted.
        if self.tls.is_some() && !caller.encrypted {
            return Err(AccessRefusal::Unencrypted);
        }
        let token = self.token.ok_or(AccessRefusal::NoToken)?;
        let (scheme, presented) =
            text(header::AUTHORIZATION).and_then(|value| value.split_once(' ')).unwrap_or_default();
        let is_right = scheme.eq_ignore_ascii_case("bearer") && blake3::hash(presented.trim().as_bytes()) == token;
        if is_right { Ok(()) } else { Err(AccessRefusal::Token) }
    }
}

fn is_loopback(address: IpAddr) -> bool {
    address.to_canonical().is_loopback()
}

/// Returns whether a `Host` header means this machine, whatever DNS says. Any port is accepted, as tunnels change it.
fn names_loopback(host: &str) -> bool {
    let name = host.rsplit_once(':').filter(|(_, port)| port.parse::<u16>().is_ok()).map_or(host, |(name, _)| name);
    name.eq_ignore_ascii_case("localhost") || name.trim_matches(['[', ']']).parse().is_ok_and(is_loopback)
}
