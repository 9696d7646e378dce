//! Sets up TLS for the gateway, with either the user's certificate or one from the gateway's own certificate authority,
//! which is renewed automatically.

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

use self::authority::{CertificateAuthority, IssuedCertificate};
use crate::settings::{GatewaySettings, GatewaySetupError, file_error};

/// Describes the gateway's self-issued certificate, so that the user can make clients trust it.
pub struct SelfIssuedCertificate {
    /// The file that clients are to trust.
    pub file: PathBuf,
    /// The SHA-256 fingerprint of the server certificate, in OpenSSL's format.
    pub fingerprint: String,
    /// The fingerprint of `file`, if that is a certificate authority. Phones can install only those. It is `None` for
    /// the self-signed server certificate of version 0.3.
    pub authority: Option<String>,
    /// The host names and addresses that the certificate is valid for.
    pub names: BTreeSet<String>,
    /// Whether `file` has just replaced one that lacked a name, so that clients must trust it anew.
    pub is_replaced: bool,
}

/// Builds the TLS acceptor. Also returns the self-issued certificate, unless the settings name another.
pub(crate) fn acceptor(
    vault: &VaultFolder,
    settings: &GatewaySettings,
    host: &str,
) -> Result<(TlsAcceptor, Option<SelfIssuedCertificate>), GatewaySetupError> {
    if let Some((chain, key)) = &settings.certificate {
        return Ok((Arc::new(config(chain, key)?).into(), None));
    }
    let is_name = |name: &String| ServerName::try_from(name.as_str()).is_ok();
    if let Some(name) = settings.names.iter().find(|name| !is_name(name)) {
        return Err(GatewaySetupError::Usage(format!(
            "{name:?} is no host name or address: give one without scheme and port"
        )));
    }
    let addresses = settings.listen.iter().map(|(_, address)| address.ip()).filter(|ip| !ip.is_unspecified());
    let required_names = addresses.map(|ip| ip.to_string()).chain(settings.names.iter().cloned()).collect();
    let machine_names = ["localhost", "127.0.0.1", "::1", host, &format!("{host}.local")].map(String::from);
    let authority =
        CertificateAuthority::new(vault.path(), required_names, machine_names.into_iter().filter(is_name).collect());
    let issued = authority.issue()?;
    let file = authority.root_certificate_path();
    let certificate = SelfIssuedCertificate {
        fingerprint: fingerprint(&issued.chain)?,
        authority: (issued.chain != file).then(|| fingerprint(&file)).transpose()?,
        file,
        names: issued.names.clone(),
        is_replaced: issued.root_was_replaced,
    };
    let mut config = config(&issued.chain, &issued.key)?;
    let current = CurrentCertificate { issued, resolver: config.cert_resolver };
    config.cert_resolver = Arc::new(RenewingResolver { authority, current: Mutex::new(current) });
    Ok((Arc::new(config).into(), Some(certificate)))
}

fn config(chain: &Path, key: &Path) -> Result<ServerConfig, GatewaySetupError> {
    potluck_web::load_tls_config(chain, key)?.ok_or_else(|| file_error(chain)("it is missing"))
}

fn fingerprint(file: &Path) -> Result<String, GatewaySetupError> {
    let hash = digest(&SHA256, &CertificateDer::from_pem_file(file).map_err(file_error(file))?);
    Ok(Vec::from_iter(hash.as_ref().iter().map(|byte| format!("{byte:02X}"))).join(":"))
}

/// Renews the certificate during a handshake when it is due, since a gateway may run for years.
#[derive(Debug)]
struct RenewingResolver {
    authority: CertificateAuthority,
    current: Mutex<CurrentCertificate>,
}

#[derive(Debug)]
struct CurrentCertificate {
    issued: IssuedCertificate,
    resolver: Arc<dyn ResolvesServerCert>,
}

impl RenewingResolver {
    fn renew(&self) -> Result<CurrentCertificate, GatewaySetupError> {
        let issued = self.authority.issue()?;
        let resolver = config(&issued.chain, &issued.key)?.cert_resolver;
        Ok(CurrentCertificate { issued, resolver })
    }
}

impl ResolvesServerCert for RenewingResolver {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let mut current = self.current.lock();
        if current.issued.needs_renewal() {
            match self.renew() {
                Ok(renewed) => *current = renewed,
                Err(error) => tracing::warn!("the gateway's certificate cannot be renewed: {error}"),
            }
        }
        current.resolver.resolve(hello)
    }
}
