//! The gateway's certificate: a given one, or one from its own authority.

mod authority;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use aws_lc_rs::digest::{SHA256, digest};
use potluck_engine::local::home::VaultFolder;
use potluck_proto::sync::Mutex;
use rustls::ServerConfig;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use tokio_rustls::TlsAcceptor;

use self::authority::{Authority, Issued};
use crate::settings::{Settings, SetupError, at};

/// The certificate that the gateway has made for itself.
pub struct Certificate {
    /// The file that clients are to trust.
    pub file: PathBuf,
    /// The SHA-256 of the certificate that the gateway shows, as OpenSSL writes it.
    pub fingerprint: String,
    /// The same for the file, if that is an authority. Phones install no other.
    pub authority: Option<String>,
    /// The names and addresses that it holds for.
    pub names: BTreeSet<String>,
    /// The file has just replaced one that lacked a name.
    pub is_replaced: bool,
}

pub(crate) fn acceptor(
    vault: &VaultFolder,
    settings: &Settings,
    host: &str,
) -> Result<(TlsAcceptor, Option<Certificate>), SetupError> {
    if let Some((chain, key)) = &settings.certificate {
        return Ok((Arc::new(config(chain, key)?).into(), None));
    }
    let is_name = |name: &String| ServerName::try_from(name.as_str()).is_ok();
    if let Some(name) = settings.names.iter().find(|name| !is_name(name)) {
        return Err(SetupError::Usage(format!(
            "{name:?} is no host name or address: give one without scheme and port"
        )));
    }
    let addresses = settings.listen.iter().map(|(_, address)| address.ip()).filter(|ip| !ip.is_unspecified());
    let wanted = addresses.map(|ip| ip.to_string()).chain(settings.names.iter().cloned()).collect();
    let usual = ["localhost", "127.0.0.1", "::1", host, &format!("{host}.local")].map(String::from);
    let authority = Authority::new(vault.path(), wanted, usual.into_iter().filter(is_name).collect());
    let issued = authority.issue()?;
    let file = authority.trusted();
    let certificate = Certificate {
        fingerprint: fingerprint(&issued.chain)?,
        authority: (issued.chain != file).then(|| fingerprint(&file)).transpose()?,
        file,
        names: issued.names.clone(),
        is_replaced: issued.is_trust_new,
    };
    let mut config = config(&issued.chain, &issued.key)?;
    config.cert_resolver = Arc::new(Renewing { authority, shown: Mutex::new((issued, config.cert_resolver)) });
    Ok((Arc::new(config).into(), Some(certificate)))
}

fn config(chain: &Path, key: &Path) -> Result<ServerConfig, SetupError> {
    potluck_web::tls_from(chain, key)?.ok_or_else(|| at(chain)("it is missing"))
}

fn fingerprint(file: &Path) -> Result<String, SetupError> {
    let hash = digest(&SHA256, &CertificateDer::from_pem_file(file).map_err(at(file))?);
    Ok(Vec::from_iter(hash.as_ref().iter().map(|byte| format!("{byte:02X}"))).join(":"))
}

/// Renews the certificate of a gateway that runs for years.
#[derive(Debug)]
struct Renewing {
    authority: Authority,
    shown: Mutex<(Issued, Arc<dyn ResolvesServerCert>)>,
}

impl ResolvesServerCert for Renewing {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let mut shown = self.shown.lock();
        if shown.0.is_due() {
            match self.authority.issue().and_then(|new| Ok((config(&new.chain, &new.key)?.cert_resolver, new))) {
                Ok((resolver, new)) => *shown = (new, resolver),
                Err(error) => tracing::warn!("the gateway's certificate cannot be renewed: {error}"),
            }
        }
        shown.1.resolve(hello)
    }
}
