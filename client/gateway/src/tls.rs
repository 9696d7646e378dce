//! The gateway's certificate: a given one, or its own.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use aws_lc_rs::digest::{SHA256, digest};
use potluck_engine::session::VaultFolder;
use potluck_proto::durable;
use rcgen::{CertificateParams, DnType, ExtendedKeyUsagePurpose, KeyPair};
use rustls::pki_types::{CertificateDer, ServerName, pem::PemObject};
use tokio_rustls::TlsAcceptor;

use crate::settings::{Settings, SetupError, at};

/// Begins the line of the key's file that lists the certificate's names, and keeps that file out of backups.
const NAMES: &str = potluck_engine::archive::Secret::GATEWAY_MARK;

/// The certificate that the gateway has made for itself.
#[non_exhaustive]
pub struct Certificate {
    /// The file that clients are to trust.
    pub file: PathBuf,
    /// Its SHA-256, as OpenSSL writes it.
    pub fingerprint: String,
    /// The names and addresses that it holds for.
    pub names: BTreeSet<String>,
    /// It has just replaced one that lacked a name.
    pub is_replaced: bool,
}

pub(crate) fn acceptor(
    vault: &VaultFolder,
    settings: &Settings,
    host: &str,
) -> Result<(TlsAcceptor, Option<Certificate>), SetupError> {
    let own_files = || (vault.path().join("gateway.crt"), vault.path().join("gateway.key"));
    let (chain, key) = settings.certificate.clone().unwrap_or_else(own_files);
    let own = settings.certificate.is_none().then(|| own(&chain, &key, settings, host)).transpose()?;
    let config = potluck_web::tls_from(&chain, &key)?.ok_or_else(|| at(&chain)("it is missing"))?;
    Ok((Arc::new(config).into(), own))
}

/// Keeps the certificate while it has the names that are asked for, since every client must be told of a new one.
fn own(file: &Path, key_file: &Path, settings: &Settings, host: &str) -> Result<Certificate, SetupError> {
    let is_name = |name: &String| ServerName::try_from(name.as_str()).is_ok();
    if let Some(name) = settings.names.iter().find(|name| !is_name(name)) {
        return Err(SetupError::Usage(format!(
            "{name:?} is no host name or address: give one without scheme and port"
        )));
    }
    let addresses = settings.listen.iter().map(|(_, address)| address.ip()).filter(|ip| !ip.is_unspecified());
    let mut wanted = BTreeSet::from_iter(addresses.map(|ip| ip.to_string()).chain(settings.names.iter().cloned()));
    let kept = durable::read(key_file).map_err(at(key_file))?.filter(|_| file.exists());
    let line = kept.as_ref().and_then(|text| str::from_utf8(text).ok()?.lines().next()?.strip_prefix(NAMES));
    let mut names = BTreeSet::from_iter(line.unwrap_or_default().split_whitespace().map(String::from));
    let is_new = line.is_none() || !wanted.is_subset(&names);
    if is_new {
        names.append(&mut wanted);
        let usual = ["localhost", "127.0.0.1", "::1", host, &format!("{host}.local")].map(String::from);
        names.extend(usual.into_iter().filter(is_name));
        let list = Vec::from_iter(names.iter().cloned());
        let (key, mut about) =
            (KeyPair::generate().map_err(at(file))?, CertificateParams::new(&list[..]).map_err(at(file))?);
        about.distinguished_name.push(DnType::CommonName, "Potluck gateway");
        about.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
        // The key comes last: until then, the next start begins again.
        durable::replace(key_file, b"").map_err(at(key_file))?;
        durable::publish(file, about.self_signed(&key).map_err(at(file))?.pem().as_bytes()).map_err(at(file))?;
        let text = format!("{NAMES} {}\n{}", list.join(" "), key.serialize_pem());
        durable::replace(key_file, text.as_bytes()).map_err(at(key_file))?;
    }
    let hash = digest(&SHA256, &CertificateDer::from_pem_file(file).map_err(at(file))?);
    let fingerprint = Vec::from_iter(hash.as_ref().iter().map(|byte| format!("{byte:02X}"))).join(":");
    Ok(Certificate { file: file.into(), fingerprint, names, is_replaced: is_new && kept.is_some() })
}
