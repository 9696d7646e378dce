//! A small authority that vouches only for the gateway's names and for private addresses. Files: FORMAT.md, "Gateways".
//!
//! Every client must be told of a new authority, so one stays for as long as it covers the names that are asked for.
//! Java ignores the limits in a certificate that it trusts. So the key that is kept is an intermediate's, and the
//! root's key is never stored.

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

use crate::settings::{SetupError, at};

/// Begins the line of a key's file that lists its names, and keeps that file out of backups.
const NAMES: &str = potluck_engine::archive::Secret::GATEWAY_MARK;

/// Begins the next line, with the seconds since 1970 from which a certificate holds.
const SINCE: &str = "since ";

/// Apple's systems refuse a certificate that holds for more than 825 days. It is renewed a month before its end.
const DAY: u64 = 86_400;
const LIFE: u64 = 820 * DAY;
const RENEWED_AFTER: u64 = LIFE - 30 * DAY;

/// The addresses of homes and of private networks, among which a gateway may move.
const PRIVATE: [&str; 8] = [
    "10.0.0.0/8",
    "100.64.0.0/10",
    "127.0.0.0/8",
    "169.254.0.0/16",
    "172.16.0.0/12",
    "192.168.0.0/16",
    "fc00::/7",
    "fe80::/10",
];

type Names = BTreeSet<String>;

#[derive(Debug)]
pub(super) struct Authority {
    folder: PathBuf,
    wanted: Names,
    /// The machine's own names. They are no reason for a new authority.
    usual: Names,
}

/// The certificate that the gateway shows.
#[derive(Debug)]
pub(super) struct Issued {
    pub(super) chain: PathBuf,
    pub(super) key: PathBuf,
    pub(super) names: Names,
    /// `None` for one of 0.3, which has signed itself and never ends.
    since: Option<u64>,
    /// Clients trust a file that has just been replaced.
    pub(super) is_trust_new: bool,
}

impl Issued {
    /// One that was made under a wrong clock is due too.
    pub(super) fn is_due(&self) -> bool {
        self.since.is_some_and(|since| !(since..since.saturating_add(RENEWED_AFTER)).contains(&now()))
    }
}

/// A key's file.
struct Kept {
    names: Names,
    since: Option<u64>,
    key: KeyPair,
    /// An authority's certificate from the root, in PEM. It is empty for one of 0.4, which is a root itself.
    intermediate: String,
}

impl Kept {
    /// `None` unless it is whole, and its `certificate` is there.
    fn read(file: &Path, certificate: &Path) -> Result<Option<Self>, SetupError> {
        let text = durable::read(file).map_err(at(file))?.filter(|_| certificate.exists());
        Ok(text.and_then(|text| {
            let text = String::from_utf8(text).ok()?;
            let names = text.lines().next()?.strip_prefix(NAMES)?.split_whitespace().map(String::from).collect();
            let since = text.lines().nth(1)?.strip_prefix(SINCE).and_then(|time| time.parse().ok());
            let (key, intermediate) = text.split_at(text.find("-----BEGIN CERTIFICATE").unwrap_or(text.len()));
            Some(Self { names, since, key: KeyPair::from_pem(key).ok()?, intermediate: intermediate.into() })
        }))
    }

    /// The key comes last: until then, the next start begins again.
    fn write(&self, file: &Path, certificate: &Path, pem: &str) -> Result<(), SetupError> {
        durable::replace(file, b"").map_err(at(file))?;
        durable::publish(certificate, pem.as_bytes()).map_err(at(certificate))?;
        let names = Vec::from_iter(self.names.iter().cloned()).join(" ");
        let since = self.since.map(|since| format!("{SINCE}{since}\n")).unwrap_or_default();
        let text = format!("{NAMES} {names}\n{since}{}{}", self.key.serialize_pem(), self.intermediate);
        durable::replace(file, text.as_bytes()).map_err(at(file))
    }
}

impl Authority {
    pub(super) fn new(folder: &Path, wanted: Names, usual: Names) -> Self {
        Self { folder: folder.into(), wanted, usual }
    }

    /// The file that clients trust.
    pub(super) fn trusted(&self) -> PathBuf {
        self.folder.join("gateway.crt")
    }

    /// Returns the certificate that is there, or makes one if that lacks a name or is due.
    pub(super) fn issue(&self) -> Result<Issued, SetupError> {
        let [key, chain, own_key] =
            ["gateway.key", "gateway-shown.crt", "gateway-authority.key"].map(|name| self.folder.join(name));
        let trusted = self.trusted();
        let mut names = self.wanted.clone();
        let own = Kept::read(&own_key, &trusted)?;
        if let Some(old) = Kept::read(&key, &trusted)? {
            // One with a date is worth nothing without its authority, and one without is older than any authority.
            let is_sound = old.since.is_some() == own.is_some() && (own.is_none() || chain.exists());
            let chain = if own.is_some() { chain.clone() } else { trusted.clone() };
            let old = Issued { chain, key: key.clone(), names: old.names, since: old.since, is_trust_new: false };
            if is_sound && names.is_subset(&old.names) && !old.is_due() {
                return Ok(old);
            }
            names.extend(old.names);
        }
        let own = own.filter(|own| names.iter().all(|name| own.names.contains(name) || is_private(name)));
        let is_trust_new = own.is_none() && trusted.exists();
        let own = match own {
            Some(own) => own,
            None => {
                names.extend(self.usual.iter().cloned());
                let (own, root) = new_authority(&names).map_err(at(&trusted))?;
                // The old certificate must not outlive its authority.
                durable::replace(&key, b"").map_err(at(&key))?;
                own.write(&own_key, &trusted, &root.pem())?;
                own
            }
        };
        names.extend(own.names.iter().cloned());
        // A client's clock may be behind.
        let since = now().saturating_sub(2 * DAY);
        let new = Kept {
            names,
            since: Some(since),
            key: KeyPair::generate().map_err(at(&key))?,
            intermediate: String::new(),
        };
        let mut about = CertificateParams::new(Vec::from_iter(new.names.iter().cloned())).map_err(at(&chain))?;
        about.distinguished_name.push(DnType::CommonName, "Potluck gateway");
        about.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
        about.use_authority_key_identifier_extension = true;
        about.not_before = rcgen::date_time_ymd(1970, 1, 1) + Duration::from_secs(since);
        about.not_after = about.not_before + Duration::from_secs(LIFE);
        let signed =
            about.signed_by(&new.key, &Issuer::new(terms(&own.names, &own.key), &own.key)).map_err(at(&chain))?;
        new.write(&key, &chain, &(signed.pem() + &own.intermediate))?;
        Ok(Issued { chain, key, names: new.names, since: new.since, is_trust_new })
    }
}

fn now() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs()
}

fn is_private(name: &str) -> bool {
    let is_in = |own: &[u8], net: &[u8], mask: &[u8]| (0..own.len()).all(|at| own[at] & mask[at] == net[at]);
    PRIVATE.iter().any(|range| match (name.parse(), range.parse()) {
        (Ok(IpAddr::V4(ip)), Ok(CidrSubnet::V4(net, mask))) => is_in(&ip.octets(), &net, &mask),
        (Ok(IpAddr::V6(ip)), Ok(CidrSubnet::V6(net, mask))) => is_in(&ip.octets(), &net, &mask),
        _ => false,
    })
}

/// An intermediate, and the root that has signed it.
fn new_authority(names: &Names) -> Result<(Kept, rcgen::Certificate), rcgen::Error> {
    let root_key = KeyPair::generate()?;
    let mut root = terms(names, &root_key);
    root.is_ca = IsCa::Ca(BasicConstraints::Constrained(1));
    let key = KeyPair::generate()?;
    let mut own = terms(names, &key);
    own.use_authority_key_identifier_extension = true;
    let intermediate = own.signed_by(&key, &Issuer::from_params(&root, &root_key))?.pem();
    Ok((Kept { names: names.clone(), since: None, key, intermediate }, root.self_signed(&root_key)?))
}

/// What the authority's certificate says.
fn terms(names: &Names, key: &KeyPair) -> CertificateParams {
    let mut terms = CertificateParams::default();
    let tag = hex(&blake3::hash(key.public_key_raw()).as_bytes()[..4]);
    terms.distinguished_name.push(DnType::CommonName, format!("Potluck gateway authority {tag}"));
    (terms.is_ca, terms.key_usages) = (IsCa::Ca(BasicConstraints::Constrained(0)), vec![KeyUsagePurpose::KeyCertSign]);
    terms.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
    let mut limits = NameConstraints { permitted_subtrees: Vec::new(), excluded_subtrees: Vec::new() };
    limits.permitted_subtrees.extend(PRIVATE.iter().flat_map(|range| range.parse().map(GeneralSubtree::IpAddress)));
    for name in names.iter().filter(|name| !is_private(name)) {
        limits.permitted_subtrees.push(match name.parse::<IpAddr>() {
            Ok(ip) => GeneralSubtree::IpAddress(CidrSubnet::from_addr_prefix(ip, if ip.is_ipv4() { 32 } else { 128 })),
            Err(_) => GeneralSubtree::DnsName(name.clone()),
        });
        // A name covers all below it, and a machine may be called "dev", as the ending of public names is.
        let below = format!(".{}", name.to_lowercase());
        if !name.contains(['.', ':']) && !names.iter().any(|other| other.to_lowercase().ends_with(&below)) {
            limits.excluded_subtrees.push(GeneralSubtree::DnsName(below));
        }
    }
    terms.name_constraints = Some(limits);
    terms
}
