//! Decides which callers may read a guarded answer: this machine freely, all others with the token.
//!
//! A loopback address alone does not prove that a request is this machine's. A web site can point its own name at
//! 127.0.0.1, and a proxy passes on the requests of strangers. The headers give both away.

use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;

use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use tokio_rustls::TlsAcceptor;

use crate::files::{self, FileError};

/// Headers that proxies add.
const PROXIED: [&str; 6] =
    ["forwarded", "via", "x-forwarded-for", "x-forwarded-host", "x-forwarded-proto", "x-real-ip"];

/// The page's token and certificate. The default has neither, and admits only this machine.
#[derive(Clone, Default)]
pub struct Access {
    /// The token's hash. This type compares in constant time, and hides the token's length.
    token: Option<blake3::Hash>,
    /// Serves the callers that begin with a TLS handshake.
    pub tls: Option<TlsAcceptor>,
}

/// The other end of a connection.
pub struct Caller {
    /// Where it calls from.
    pub address: IpAddr,
    /// Whether it speaks TLS.
    pub encrypted: bool,
}

/// Why a caller is not admitted. The server words it, since only the server knows where its files are.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Refusal {
    /// A page of another site has sent the request.
    Origin,
    /// There is a certificate, and the caller does not use TLS.
    Unencrypted,
    /// There is no token, so only this machine is admitted.
    NoToken,
    /// The request lacks the right token.
    Token,
}

impl Refusal {
    /// The response, with `text` as its body.
    #[must_use]
    pub fn response(self, text: String) -> Response {
        match self {
            Self::Token => (StatusCode::UNAUTHORIZED, [(header::WWW_AUTHENTICATE, "Bearer")], text).into_response(),
            _ => (StatusCode::FORBIDDEN, text).into_response(),
        }
    }
}

impl Access {
    /// Reads the token and the certificate in a data folder. Makes a missing token unless `listening` is loopback.
    ///
    /// # Errors
    /// A file exists but cannot be used.
    pub fn open(folder: &Path, listening: IpAddr) -> Result<Self, FileError> {
        let tls = files::tls(folder)?.map(|config| Arc::new(config).into());
        let token = match files::token(folder)? {
            None if !is_loopback(listening) => files::make_token(folder),
            token => token,
        };
        Ok(Self { token, tls })
    }

    /// Whether this caller may have an answer to a request with these headers.
    pub fn admit(&self, caller: &Caller, headers: &HeaderMap) -> Result<(), Refusal> {
        let text = |name| headers.get(name).map(|value| value.to_str().unwrap_or_default());
        let host = text(header::HOST).unwrap_or_default();
        let is_ours = |origin: &str| origin.split_once("://").is_some_and(|(_, site)| site.eq_ignore_ascii_case(host));
        if !text(header::ORIGIN).is_none_or(is_ours) {
            return Err(Refusal::Origin);
        }
        let is_proxied = PROXIED.iter().any(|name| headers.contains_key(*name));
        if is_loopback(caller.address) && names_loopback(host) && !is_proxied {
            return Ok(());
        }
        // This comes first, so that the page does not ask for a token that would travel in the clear.
        if self.tls.is_some() && !caller.encrypted {
            return Err(Refusal::Unencrypted);
        }
        let token = self.token.ok_or(Refusal::NoToken)?;
        let (scheme, shown) = text(header::AUTHORIZATION).and_then(|value| value.split_once(' ')).unwrap_or_default();
        let is_right = scheme.eq_ignore_ascii_case("bearer") && blake3::hash(shown.trim().as_bytes()) == token;
        is_right.then_some(()).ok_or(Refusal::Token)
    }
}

fn is_loopback(address: IpAddr) -> bool {
    address.to_canonical().is_loopback()
}

/// Whether a `Host` header means this machine, whatever a name server says. Any port will do, as tunnels change it.
fn names_loopback(host: &str) -> bool {
    let name = host.rsplit_once(':').filter(|(_, port)| port.parse::<u16>().is_ok()).map_or(host, |(name, _)| name);
    name.eq_ignore_ascii_case("localhost") || name.trim_matches(['[', ']']).parse().is_ok_and(is_loopback)
}
