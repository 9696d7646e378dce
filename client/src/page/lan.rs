//! The page for the whole house, on a machine without a screen: with TLS only, and for whoever can read the log.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use aws_lc_rs::digest::{SHA256, digest};
use axum::extract::State;
use axum::http::HeaderMap;
use axum::response::Response;
use potluck_engine::archive::Secret;
use potluck_engine::session::home::DEFAULT_VAULT;
use potluck_proto::sync::Mutex;
use potluck_sys::durable;
use potluck_web::Bounded;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use tokio::net::TcpListener;

use super::{LIMITS, Page, guard};
use crate::system::agent_folder::{AgentFolder, is_same, secret};

/// The variable with the address to listen on.
const VARIABLE: &str = "POTLUCK_PAGE";

const CERTIFICATE: &str = "page.crt";
const KEY: &str = "page.key";

pub(super) struct Lan {
    listens: SocketAddr,
    /// The SHA-256 of the certificate, as browsers show it.
    fingerprint: String,
    /// It lets one visitor in, and is then replaced.
    code: Mutex<String>,
}

impl Lan {
    /// `None` unless it is asked for.
    pub(super) async fn listen(folder: &AgentFolder) -> io::Result<Option<(Self, Bounded)>> {
        let Some(wanted) = std::env::var_os(VARIABLE).filter(|text| !text.is_empty()) else { return Ok(None) };
        let fail = |why: &dyn std::fmt::Display| io::Error::other(format!("{VARIABLE}={wanted:?}: {why}"));
        let address = wanted.to_str().and_then(|text| potluck_proto::text::bare(text).parse::<SocketAddr>().ok());
        let address = address.ok_or_else(|| fail(&"give an address and a port, as in 0.0.0.0:4703"))?;
        let listener = TcpListener::bind(address).await.map_err(|why| fail(&why))?;
        let chain = folder.path(CERTIFICATE);
        let key = folder.path(KEY);
        if !chain.exists() {
            let own = rcgen::generate_simple_self_signed(["potluck".into()]).map_err(io::Error::other)?;
            durable::make_folder(&chain.with_file_name(""))?;
            let marked = format!("{}\n{}", Secret::GATEWAY_MARK, own.signing_key.serialize_pem());
            durable::replace(&key, marked.as_bytes())?;
            durable::replace(&chain, own.cert.pem().as_bytes())?;
        }
        let tls = potluck_web::tls_from(&chain, &key).map_err(io::Error::other)?.ok_or(io::ErrorKind::NotFound)?;
        let hash = digest(&SHA256, &CertificateDer::from_pem_file(&chain).map_err(io::Error::other)?);
        let listens = listener.local_addr()?;
        let fingerprint = potluck_engine::human::hex(hash.as_ref());
        let lan = Self { listens, fingerprint, code: Mutex::new(secret()) };
        Ok(Some((lan, Bounded::new(listener, Some(Arc::new(tls).into()), LIMITS))))
    }

    /// Writes the address with the present code into the log.
    pub(super) fn announce(&self) {
        let place = self.listens;
        let place = crate::operations::setup::in_the_house(place);
        let code = self.code.lock();
        let fingerprint = &self.fingerprint;
        // The log's filter must not hide the only way in.
        let text = format!(
            "Your browser will warn of the page's certificate. Its SHA-256 is {fingerprint}\n\
             This address opens the page once: https://{place}/#code={code}\n"
        );
        let _ = io::Write::write_all(&mut io::stderr(), text.as_bytes());
    }

    fn redeem(&self, shown: &str) -> bool {
        let mut code = self.code.lock();
        let is_right = is_same(&code, shown);
        if is_right {
            *code = secret();
            drop(code);
            self.announce();
        }
        is_right
    }
}

/// Trades the code from the log for the secret.
pub(super) async fn enter(State(page): State<Arc<Page>>, headers: HeaderMap) -> Response {
    match page.lan.as_ref().is_some_and(|lan| lan.redeem(guard::bearer(&headers))) {
        true => page.welcome(DEFAULT_VAULT),
        false => guard::locked(),
    }
}
