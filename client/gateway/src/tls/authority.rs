//! The gateway's own certificate authority (CA), which issues the server certificate. Name constraints limit the CA to
//! the gateway's names and to private addresses.
//!
//! A new CA must be installed on every client, so the existing one is reused for as long as it covers the requested
//! names. `CertificateAuthority::issue` is the entry point.
//!
//! The CA consists of a root and an intermediate, because Java ignores the name constraints of a trusted root. The
//! root's key is discarded once it has signed the intermediate, so only a constrained key is ever stored.
//!
//! | file | contents |
//! |---|---|
//! | `gateway.crt` | the root certificate, which clients trust |
//! | `gateway-authority.key` | the intermediate's key and certificate |
//! | `gateway-shown.crt` | the chain that the server presents: its own certificate and the intermediate |
//! | `gateway.key` | the server's key |
//!
//! Version 0.3 had no CA. Its `gateway.crt` is a self-signed server certificate, which stays in use while it covers the
//! names.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use potluck_engine::human::hex;
use potluck_sys::durable;
use rcgen::{
    BasicConstraints, CertificateParams, CidrSubnet, DnType, ExtendedKeyUsagePurpose, GeneralSubtree, IsCa, Issuer,
    KeyPair, KeyUsagePurpose, NameConstraints,
};

use crate::settings::{GatewaySetupError, file_error};

/// Begins the first line of a private key's file, which lists the host names. Backups skip files with this marker.
const NAMES_PREFIX: &str = potluck_engine::archive::SecretKind::GATEWAY_MARKER;

/// Begins the second line, which has the start of the certificate's validity in seconds since 1970.
const SINCE_PREFIX: &str = "since ";

const SECS_PER_DAY: u64 = 86_400;

/// Apple's systems refuse a certificate that is valid for more than 825 days.
const VALIDITY_SECS: u64 = 820 * SECS_PER_DAY;

/// A certificate is renewed a month before it expires.
const RENEWAL_AGE_SECS: u64 = VALIDITY_SECS - 30 * SECS_PER_DAY;

/// A new certificate is backdated by this much, since a client's clock may be behind.
const BACKDATING_SECS: u64 = 2 * SECS_PER_DAY;

/// The private address ranges. The CA covers all of them, since a gateway's LAN address may change.
const PRIVATE_RANGES: [&str; 8] = [
    "10.0.0.0/8",
    "100.64.0.0/10",
    "127.0.0.0/8",
    "169.254.0.0/16",
    "172.16.0.0/12",
    "192.168.0.0/16",
    "fc00::/7",
    "fe80::/10",
];

/// Host names and IP addresses.
type Names = BTreeSet<String>;

/// The CA in one vault's folder.
#[derive(Debug)]
pub(super) struct CertificateAuthority {
    folder: PathBuf,
    /// The names that the certificate must cover.
    required_names: Names,
    /// The machine's own names. A new CA includes them, but their absence does not force a new one.
    machine_names: Names,
}

/// The server certificate.
#[derive(Debug)]
pub(super) struct IssuedCertificate {
    pub(super) chain: PathBuf,
    pub(super) key: PathBuf,
    pub(super) names: Names,
    /// The start of its validity. `None` for a self-signed certificate, which never expires.
    valid_from_secs: Option<u64>,
    /// Whether the root certificate has just been replaced, so that clients must trust the new one.
    pub(super) root_was_replaced: bool,
}

impl IssuedCertificate {
    /// Returns whether the certificate must be renewed. That includes one whose validity starts in the future because
    /// the clock was wrong.
    pub(super) fn needs_renewal(&self) -> bool {
        let Some(valid_from_secs) = self.valid_from_secs else { return false };
        let renew_at_secs = valid_from_secs.saturating_add(RENEWAL_AGE_SECS);
        !(valid_from_secs..renew_at_secs).contains(&now_secs())
    }

    fn is_self_signed(&self) -> bool {
        self.valid_from_secs.is_none()
    }
}

/// The contents of a key file, of either the CA or the server.
struct KeyFile {
    names: Names,
    /// The start of the certificate's validity. Only the key of a server certificate that the CA has issued has one.
    valid_from_secs: Option<u64>,
    key: KeyPair,
    /// The CA's intermediate certificate, in PEM. It is empty for the server, and for a CA from version 0.4, which is a
    /// root itself.
    intermediate: String,
}

impl KeyFile {
    /// Returns `None` unless the key file is complete and the root certificate exists.
    fn read(key_path: &Path, root_path: &Path) -> Result<Option<Self>, GatewaySetupError> {
        match durable::read(key_path).map_err(file_error(key_path))? {
            Some(bytes) if root_path.exists() => Ok(Self::parse(&bytes)),
            _ => Ok(None),
        }
    }

    fn parse(bytes: &[u8]) -> Option<Self> {
        let text = str::from_utf8(bytes).ok()?;
        let mut lines = text.lines();
        let names = lines.next()?.strip_prefix(NAMES_PREFIX)?.split_whitespace().map(String::from).collect();
        let valid_from_secs = lines.next()?.strip_prefix(SINCE_PREFIX).and_then(|secs| secs.parse().ok());
        let (key_pem, intermediate) = text.split_at(text.find("-----BEGIN CERTIFICATE").unwrap_or(text.len()));
        Some(Self { names, valid_from_secs, key: KeyPair::from_pem(key_pem).ok()?, intermediate: intermediate.into() })
    }

    /// Writes the certificate and the key file. The key is written last, so that an interrupted write is redone at the
    /// next start.
    fn write(&self, key_path: &Path, certificate_path: &Path, certificate_pem: &str) -> Result<(), GatewaySetupError> {
        // Empty the old key file first, so that it is never paired with the new certificate.
        durable::replace(key_path, b"").map_err(file_error(key_path))?;
        durable::replace_public(certificate_path, certificate_pem.as_bytes()).map_err(file_error(certificate_path))?;
        let names = Vec::from_iter(self.names.iter().cloned()).join(" ");
        let since_line = self.valid_from_secs.map(|secs| format!("{SINCE_PREFIX}{secs}\n")).unwrap_or_default();
        let text = format!("{NAMES_PREFIX} {names}\n{since_line}{}{}", self.key.serialize_pem(), self.intermediate);
        durable::replace(key_path, text.as_bytes()).map_err(file_error(key_path))
    }
}

impl CertificateAuthority {
    pub(super) fn new(folder: &Path, required_names: Names, machine_names: Names) -> Self {
        Self { folder: folder.into(), required_names, machine_names }
    }

    /// Returns the file that clients trust.
    pub(super) fn root_certificate_path(&self) -> PathBuf {
        self.folder.join("gateway.crt")
    }

    fn ca_key_path(&self) -> PathBuf {
        self.folder.join("gateway-authority.key")
    }

    fn chain_path(&self) -> PathBuf {
        self.folder.join("gateway-shown.crt")
    }

    fn server_key_path(&self) -> PathBuf {
        self.folder.join("gateway.key")
    }

    /// Returns the existing server certificate, or issues one if that lacks a name or needs renewal. Creates a new CA
    /// if necessary.
    pub(super) fn issue(&self) -> Result<IssuedCertificate, GatewaySetupError> {
        let root_path = self.root_certificate_path();
        let existing_ca = KeyFile::read(&self.ca_key_path(), &root_path)?;
        let mut names = self.required_names.clone();
        if let Some(existing) = self.read_server_certificate(existing_ca.as_ref())? {
            if self.is_reusable(&existing, existing_ca.as_ref()) {
                return Ok(existing);
            }
            // Clients may still use the old certificate's names.
            names.extend(existing.names);
        }

        // Keep the CA only if its name constraints allow all names.
        let usable_ca = existing_ca.filter(|ca| names.iter().all(|name| ca.names.contains(name) || is_private(name)));
        let root_was_replaced = usable_ca.is_none() && root_path.exists();
        let ca = match usable_ca {
            Some(ca) => ca,
            None => self.create_ca(&names)?,
        };

        // The certificate also covers all of the CA's names, which include the machine's own.
        names.extend(ca.names.iter().cloned());
        let certificate = self.sign_server_certificate(&ca, names)?;
        Ok(IssuedCertificate { root_was_replaced, ..certificate })
    }

    /// Reads the stored server certificate. Without a CA, that is the self-signed file which clients trust directly.
    fn read_server_certificate(&self, ca: Option<&KeyFile>) -> Result<Option<IssuedCertificate>, GatewaySetupError> {
        let key_path = self.server_key_path();
        let root_path = self.root_certificate_path();
        let Some(key_file) = KeyFile::read(&key_path, &root_path)? else { return Ok(None) };
        Ok(Some(IssuedCertificate {
            chain: if ca.is_some() { self.chain_path() } else { root_path },
            key: key_path,
            names: key_file.names,
            valid_from_secs: key_file.valid_from_secs,
            root_was_replaced: false,
        }))
    }

    /// Returns whether a stored server certificate can stay in use.
    fn is_reusable(&self, certificate: &IssuedCertificate, ca: Option<&KeyFile>) -> bool {
        // A self-signed certificate is obsolete once a CA exists. Any other is useless without its CA and its chain.
        let matches_ca =
            if certificate.is_self_signed() { ca.is_none() } else { ca.is_some() && certificate.chain.exists() };
        matches_ca && self.required_names.is_subset(&certificate.names) && !certificate.needs_renewal()
    }

    /// Creates and stores a CA for `names` and the machine's own names, in place of any old one.
    fn create_ca(&self, names: &Names) -> Result<KeyFile, GatewaySetupError> {
        let root_path = self.root_certificate_path();
        let ca_names = names.union(&self.machine_names).cloned().collect();
        let (ca, root) = generate_ca(&ca_names).map_err(file_error(&root_path))?;
        // Empty the server's key, because the old certificate must not outlive its CA.
        let server_key_path = self.server_key_path();
        durable::replace(&server_key_path, b"").map_err(file_error(&server_key_path))?;
        ca.write(&self.ca_key_path(), &root_path, &root.pem())?;
        Ok(ca)
    }

    /// Generates a server key, has `ca` sign a certificate for that key and `names`, and stores both.
    fn sign_server_certificate(&self, ca: &KeyFile, names: Names) -> Result<IssuedCertificate, GatewaySetupError> {
        let key_path = self.server_key_path();
        let chain_path = self.chain_path();
        let valid_from_secs = now_secs().saturating_sub(BACKDATING_SECS);
        let key = KeyPair::generate().map_err(file_error(&key_path))?;

        let mut params =
            CertificateParams::new(Vec::from_iter(names.iter().cloned())).map_err(file_error(&chain_path))?;
        params.distinguished_name.push(DnType::CommonName, "Potluck gateway");
        params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
        params.use_authority_key_identifier_extension = true;
        params.not_before = rcgen::date_time_ymd(1970, 1, 1) + Duration::from_secs(valid_from_secs);
        params.not_after = params.not_before + Duration::from_secs(VALIDITY_SECS);
        let issuer = Issuer::new(ca_params(&ca.names, &ca.key), &ca.key);
        let certificate = params.signed_by(&key, &issuer).map_err(file_error(&chain_path))?;

        let key_file = KeyFile { names, valid_from_secs: Some(valid_from_secs), key, intermediate: String::new() };
        key_file.write(&key_path, &chain_path, &(certificate.pem() + &ca.intermediate))?;
        Ok(IssuedCertificate {
            chain: chain_path,
            key: key_path,
            names: key_file.names,
            valid_from_secs: key_file.valid_from_secs,
            root_was_replaced: false,
        })
    }
}

fn now_secs() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs()
}

/// Returns whether a name is an IP address in one of the `PRIVATE_RANGES`.
fn is_private(name: &str) -> bool {
    let is_in_subnet = |address: &[u8], network: &[u8], mask: &[u8]| {
        (0..address.len()).all(|index| address[index] & mask[index] == network[index])
    };
    PRIVATE_RANGES.iter().any(|range| match (name.parse(), range.parse()) {
        (Ok(IpAddr::V4(ip)), Ok(CidrSubnet::V4(network, mask))) => is_in_subnet(&ip.octets(), &network, &mask),
        (Ok(IpAddr::V6(ip)), Ok(CidrSubnet::V6(network, mask))) => is_in_subnet(&ip.octets(), &network, &mask),
        _ => false,
    })
}

/// Generates a root and an intermediate. Returns the intermediate's key file and the root certificate.
fn generate_ca(names: &Names) -> Result<(KeyFile, rcgen::Certificate), rcgen::Error> {
    let root_key = KeyPair::generate()?;
    let mut root = ca_params(names, &root_key);
    root.is_ca = IsCa::Ca(BasicConstraints::Constrained(1));
    let key = KeyPair::generate()?;
    let mut ca = ca_params(names, &key);
    ca.use_authority_key_identifier_extension = true;
    let intermediate = ca.signed_by(&key, &Issuer::from_params(&root, &root_key))?.pem();
    Ok((KeyFile { names: names.clone(), valid_from_secs: None, key, intermediate }, root.self_signed(&root_key)?))
}

/// Returns the parameters of a CA certificate that is constrained to `names` and the private addresses.
fn ca_params(names: &Names, key: &KeyPair) -> CertificateParams {
    let mut ca_params = CertificateParams::default();
    let tag = hex(&blake3::hash(key.public_key_raw()).as_bytes()[..4]);
    ca_params.distinguished_name.push(DnType::CommonName, format!("Potluck gateway authority {tag}"));
    ca_params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    ca_params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    ca_params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
    let mut constraints = NameConstraints { permitted_subtrees: Vec::new(), excluded_subtrees: Vec::new() };
    constraints
        .permitted_subtrees
        .extend(PRIVATE_RANGES.iter().flat_map(|range| range.parse().map(GeneralSubtree::IpAddress)));
    for name in names.iter().filter(|name| !is_private(name)) {
        constraints.permitted_subtrees.push(match name.parse::<IpAddr>() {
            Ok(ip) => GeneralSubtree::IpAddress(CidrSubnet::from_addr_prefix(ip, if ip.is_ipv4() { 32 } else { 128 })),
            Err(_) => GeneralSubtree::DnsName(name.clone()),
        });
        // A permitted name includes its subdomains, so a machine called "dev" could sign for all of `*.dev`. Exclude
        // the subdomains of a bare host name, unless another of the names is one.
        let subdomain_suffix = format!(".{}", name.to_lowercase());
        let is_bare_host_name = !name.contains(['.', ':']);
        let needs_subdomain = names.iter().any(|needed| needed.to_lowercase().ends_with(&subdomain_suffix));
        if is_bare_host_name && !needs_subdomain {
            constraints.excluded_subtrees.push(GeneralSubtree::DnsName(subdomain_suffix));
        }
    }
    ca_params.name_constraints = Some(constraints);
    ca_params
}
