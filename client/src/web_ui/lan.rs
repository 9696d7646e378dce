//! Serves the web UI to the LAN, for a computer without a screen.
//!
//! This listener uses TLS with a self-signed certificate. Its login code is written to the agent's log, so only someone
//! who can read the log gets in.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use aws_lc_rs::digest::{SHA256, digest};
use axum::extract::State;
use axum::http::HeaderMap;
use axum::response::Response;
use potluck_engine::archive::SecretKind;
use potluck_engine::local::home::DEFAULT_VAULT;
use potluck_proto::sync::Mutex;
use potluck_sys::durable;
use potluck_web::BoundedListener;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use tokio::net::TcpListener;

use super::{LIMITS, WebUiServer, guard};
use crate::system::agent_folder::{AgentFolder, random_token, tokens_match};

/// The environment variable with the address to listen on.
const VARIABLE: &str = "POTLUCK_PAGE";

const CERTIFICATE: &str = "page.crt";
const KEY: &str = "page.key";

pub(super) struct LanAccess {
    local_address: SocketAddr,
    /// The SHA-256 of the certificate, which the user compares with the browser's.
    fingerprint: String,
    /// The current login code. It is replaced after each use.
    code: Mutex<String>,
}

impl LanAccess {
    /// Binds the listener, and creates the certificate if necessary. Returns `None` if LAN access is not configured.
    pub(super) async fn listen(folder: &AgentFolder) -> io::Result<Option<(Self, BoundedListener)>> {
        let Some(wanted) = std::env::var_os(VARIABLE).filter(|text| !text.is_empty()) else { return Ok(None) };
        let fail = |why: &dyn std::fmt::Display| io::Error::other(format!("{VARIABLE}={wanted:?}: {why}"));
        let address = wanted
            .to_str()
            .and_then(|text| potluck_proto::text::strip_blanks_and_quotes(text).parse::<SocketAddr>().ok());
        let address = address.ok_or_else(|| fail(&"give an address and a port, as in 0.0.0.0:4703"))?;
        let listener = TcpListener::bind(address).await.map_err(|why| fail(&why))?;
        let chain = folder.path(CERTIFICATE);
        let key = folder.path(KEY);
        if !chain.exists() {
            let own = rcgen::generate_simple_self_signed(["potluck".into()]).map_err(io::Error::other)?;
            durable::make_folder(&chain.with_file_name(""))?;
            // The marker lets a backup recognize this file as a secret key.
            let marked = format!("{}\n{}", SecretKind::GATEWAY_MARKER, own.signing_key.serialize_pem());
            durable::replace(&key, marked.as_bytes())?;
            durable::replace(&chain, own.cert.pem().as_bytes())?;
        }
        let tls =
            potluck_web::load_tls_config(&chain, &key).map_err(io::Error::other)?.ok_or(io::ErrorKind::NotFound)?;
        let hash = digest(&SHA256, &CertificateDer::from_pem_file(&chain).map_err(io::Error::other)?);
        let local_address = listener.local_addr()?;
        let fingerprint = potluck_engine::human::hex(hash.as_ref());
        let lan = Self { local_address, fingerprint, code: Mutex::new(random_token()) };
        Ok(Some((lan, BoundedListener::new(listener, Some(Arc::new(tls).into()), LIMITS))))
    }

    /// Writes the URL with the current login code to the log.
    pub(super) fn announce(&self) {
        let place = crate::operations::setup::lan_address(self.local_address);
        let code = self.code.lock();
        let fingerprint = &self.fingerprint;
        // Write to standard error directly, so that no log filter can hide the only way to log in.
        let text = format!(
            "Your browser will warn of the page's certificate. Its SHA-256 is {fingerprint}\n\
             This address opens the page once: https://{place}/#code={code}\n"
        );
        let _ = io::Write::write_all(&mut io::stderr(), text.as_bytes());
    }

    fn redeem(&self, presented: &str) -> bool {
        let mut code = self.code.lock();
        let is_right = tokens_match(&code, presented);
        if is_right {
            *code = random_token();
            drop(code);
            self.announce();
        }
        is_right
    }
}

/// Trades the login code from the log for the session's secret.
pub(super) async fn login(State(server): State<Arc<WebUiServer>>, headers: HeaderMap) -> Response {
    let is_valid = server.lan.as_ref().is_some_and(|lan| lan.redeem(guard::bearer(&headers)));
    if is_valid { server.start_session(DEFAULT_VAULT) } else { guard::unauthorized() }
}
