//! The gateway's own certificate authority (CA). Name constraints limit it to the gateway's names and to private
//! addresses. Its files are described in FORMAT.md, "Gateways".
//!
//! A new CA must be installed on every client, so the existing one is reused for as long as it covers the requested
//! names. Java ignores the name constraints of a trusted root. So only the key of a constrained intermediate is stored,
//! and the root's key is discarded.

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

/// Times in seconds. Apple's systems refuse a certificate that is valid for more than 825 days. It is renewed a month
/// before it expires.
const DAY: u64 = 86_400;
const VALIDITY: u64 = 820 * DAY;
const RENEWED_AFTER: u64 = VALIDITY - 30 * DAY;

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
    wanted: Names,
    /// The machine's own names. A new CA includes them, but their absence does not force a new one.
    machine_names: Names,
}

/// The server certificate.
#[derive(Debug)]
pub(super) struct IssuedCertificate {
    pub(super) chain: PathBuf,
    pub(super) key: PathBuf,
    pub(super) names: Names,
    /// The start of its validity. `None` for a self-signed certificate from version 0.3, which never expires.
    since: Option<u64>,
    /// Whether the file that clients trust has just been replaced.
    pub(super) is_trust_new: bool,
}

impl IssuedCertificate {
    /// Returns whether the certificate must be renewed. That includes one whose validity starts in the future because
    /// the clock was wrong.
    pub(super) fn is_due(&self) -> bool {
        self.since.is_some_and(|since| !(since..since.saturating_add(RENEWED_AFTER)).contains(&now()))
    }
}

/// The contents of a key file, of either the CA or the server.
struct KeyFile {
    names: Names,
    since: Option<u64>,
    key: KeyPair,
    /// The CA's intermediate certificate, in PEM. It is empty for the server, and for a CA from version 0.4, which is a
    /// root itself.
    intermediate: String,
}

impl KeyFile {
    /// Returns `None` unless the file is complete and its `certificate` exists.
    fn read(file: &Path, certificate: &Path) -> Result<Option<Self>, GatewaySetupError> {
        let text = durable::read(file).map_err(file_error(file))?.filter(|_| certificate.exists());
        Ok(text.and_then(|text| {
            let text = String::from_utf8(text).ok()?;
            let names = text.lines().next()?.strip_prefix(NAMES_PREFIX)?.split_whitespace().map(String::from).collect();
            let since = text.lines().nth(1)?.strip_prefix(SINCE_PREFIX).and_then(|time| time.parse().ok());
            let (key, intermediate) = text.split_at(text.find("-----BEGIN CERTIFICATE").unwrap_or(text.len()));
            Some(Self { names, since, key: KeyPair::from_pem(key).ok()?, intermediate: intermediate.into() })
        }))
    }

    /// Writes the certificate and the key file. The key is written last, so that an interrupted write is redone at the
    /// next start.
    fn write(&self, file: &Path, certificate: &Path, pem: &str) -> Result<(), GatewaySetupError> {
        // Empty the old key file first, so that it is never paired with the new certificate.
        durable::replace(file, b"").map_err(file_error(file))?;
        durable::replace_public(certificate, pem.as_bytes()).map_err(file_error(certificate))?;
        let names = Vec::from_iter(self.names.iter().cloned()).join(" ");
        let since = self.since.map(|since| format!("{SINCE_PREFIX}{since}\n")).unwrap_or_default();
        let text = format!("{NAMES_PREFIX} {names}\n{since}{}{}", self.key.serialize_pem(), self.intermediate);
        durable::replace(file, text.as_bytes()).map_err(file_error(file))
    }
}

impl CertificateAuthority {
    pub(super) fn new(folder: &Path, wanted: Names, machine_names: Names) -> Self {
        Self { folder: folder.into(), wanted, machine_names }
    }

    /// The file that clients trust.
    pub(super) fn trusted(&self) -> PathBuf {
        self.folder.join("gateway.crt")
    }

    /// Returns the existing server certificate, or issues one if that lacks a name or is due. Creates a new CA if
    /// necessary.
    pub(super) fn issue(&self) -> Result<IssuedCertificate, GatewaySetupError> {
        let [key, chain, ca_key] =
            ["gateway.key", "gateway-shown.crt", "gateway-authority.key"].map(|name| self.folder.join(name));
        let trusted = self.trusted();
        let mut names = self.wanted.clone();
        let ca = KeyFile::read(&ca_key, &trusted)?;

        if let Some(old) = KeyFile::read(&key, &trusted)? {
            // A certificate with a start date (`since`) was issued by a CA, and is useless without it. One without a
            // date is self-signed, and is obsolete once a CA exists.
            let is_consistent = old.since.is_some() == ca.is_some() && (ca.is_none() || chain.exists());
            let chain = if ca.is_some() { chain.clone() } else { trusted.clone() };
            let old =
                IssuedCertificate { chain, key: key.clone(), names: old.names, since: old.since, is_trust_new: false };
            if is_consistent && names.is_subset(&old.names) && !old.is_due() {
                return Ok(old);
            }
            names.extend(old.names);
        }

        // Keep the CA only if its name constraints allow all names.
        let ca = ca.filter(|ca| names.iter().all(|name| ca.names.contains(name) || is_private(name)));
        let is_trust_new = ca.is_none() && trusted.exists();
        let ca = match ca {
            Some(ca) => ca,
            None => {
                names.extend(self.machine_names.iter().cloned());
                let (ca, root) = new_authority(&names).map_err(file_error(&trusted))?;
                // The old certificate must not outlive its authority.
                durable::replace(&key, b"").map_err(file_error(&key))?;
                ca.write(&ca_key, &trusted, &root.pem())?;
                ca
            }
        };

        names.extend(ca.names.iter().cloned());
        // Backdate the certificate, since a client's clock may be behind.
        let since = now().saturating_sub(2 * DAY);
        let new = KeyFile {
            names,
            since: Some(since),
            key: KeyPair::generate().map_err(file_error(&key))?,
            intermediate: String::new(),
        };
        let mut params =
            CertificateParams::new(Vec::from_iter(new.names.iter().cloned())).map_err(file_error(&chain))?;
        params.distinguished_name.push(DnType::CommonName, "Potluck gateway");
        params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
        params.use_authority_key_identifier_extension = true;
        params.not_before = rcgen::date_time_ymd(1970, 1, 1) + Duration::from_secs(since);
        params.not_after = params.not_before + Duration::from_secs(VALIDITY);
        let signed = params
            .signed_by(&new.key, &Issuer::new(ca_params(&ca.names, &ca.key), &ca.key))
            .map_err(file_error(&chain))?;
        new.write(&key, &chain, &(signed.pem() + &ca.intermediate))?;
        Ok(IssuedCertificate { chain, key, names: new.names, since: new.since, is_trust_new })
    }
}

fn now() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs()
}

fn is_private(name: &str) -> bool {
    let is_in = |ca: &[u8], net: &[u8], mask: &[u8]| (0..ca.len()).all(|at| ca[at] & mask[at] == net[at]);
    PRIVATE_RANGES.iter().any(|range| match (name.parse(), range.parse()) {
        (Ok(IpAddr::V4(ip)), Ok(CidrSubnet::V4(net, mask))) => is_in(&ip.octets(), &net, &mask),
        (Ok(IpAddr::V6(ip)), Ok(CidrSubnet::V6(net, mask))) => is_in(&ip.octets(), &net, &mask),
        _ => false,
    })
}

/// Creates a CA. Returns the intermediate's key file and the root certificate.
fn new_authority(names: &Names) -> Result<(KeyFile, rcgen::Certificate), rcgen::Error> {
    let root_key = KeyPair::generate()?;
    let mut root = ca_params(names, &root_key);
    root.is_ca = IsCa::Ca(BasicConstraints::Constrained(1));
    let key = KeyPair::generate()?;
    let mut ca = ca_params(names, &key);
    ca.use_authority_key_identifier_extension = true;
    let intermediate = ca.signed_by(&key, &Issuer::from_params(&root, &root_key))?.pem();
    Ok((KeyFile { names: names.clone(), since: None, key, intermediate }, root.self_signed(&root_key)?))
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
        // A permitted name includes its subdomains. Exclude those of a bare host name, which may equal a top-level
        // domain such as "dev".
        let below = format!(".{}", name.to_lowercase());
        if !name.contains(['.', ':']) && !names.iter().any(|other| other.to_lowercase().ends_with(&below)) {
            constraints.excluded_subtrees.push(GeneralSubtree::DnsName(below));
        }
    }
    ca_params.name_constraints = Some(constraints);
    ca_params
}
