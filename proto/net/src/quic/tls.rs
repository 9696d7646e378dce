//! TLS 1.3 with raw Ed25519 public keys on both sides (RFC 7250), and what QUIC needs besides.
//!
//! There are no X.509 certificates, names or authorities here: a peer is its key. The `Gate` checks its membership
//! certificate afterwards. A dialler passes the expected key to its own TLS stack as the `ServerName`, which is never
//! sent. If it knows only an address, it passes [`ANY_KEY_NAME`].

use std::sync::Arc;

use potluck_proto::id::ID_LEN;
use potluck_proto::key::{PublicKey, SecretKey};
use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use quinn::crypto::{CryptoError, HmacKey};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{AlwaysResolvesClientRawPublicKeys, Resumption};
use rustls::crypto::{CryptoProvider, WebPkiSupportedAlgorithms, aws_lc_rs, ring, verify_tls13_signature_with_raw_key};
use rustls::pki_types::{
    CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer, ServerName, SubjectPublicKeyInfoDer, UnixTime,
};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{AlwaysResolvesServerRawPublicKeys, NoServerSessionStorage};
use rustls::sign::CertifiedKey;
use rustls::version::TLS13;
use rustls::{
    CertificateError, CipherSuite, DigitallySignedStruct, DistinguishedName, PeerIncompatible, SignatureScheme,
};

/// The ALPN protocol name. QUIC connections from other programs fail in the handshake.
const ALPN: &[u8] = b"potluck";

/// The bytes before an Ed25519 key in a SubjectPublicKeyInfo (RFC 8410).
const SPKI_PREFIX: [u8; 12] = [0x30, 0x2a, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 0x03, 0x21, 0x00];

/// The TLS configurations for outgoing and incoming connections.
pub(crate) struct Tls {
    pub(crate) client: Arc<QuicClientConfig>,
    pub(crate) server: Arc<QuicServerConfig>,
}

impl Tls {
    pub(crate) fn new(identity: &SecretKey) -> Result<Self, rustls::Error> {
        let provider = Arc::new(crypto_provider());
        let verifier = Arc::new(Verifier(provider.signature_verification_algorithms));
        let pkcs8 = identity.to_pkcs8();
        let key = PrivateKeyDer::Pkcs8(PrivatePkcs8KeyDer::from(&pkcs8[..])).clone_key();
        let certified = Arc::new(CertifiedKey::new(
            vec![CertificateDer::from(spki(identity.public()))],
            provider.key_provider.load_private_key(key)?,
        ));

        let mut client = rustls::ClientConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(&[&TLS13])?
            .dangerous()
            .with_custom_certificate_verifier(verifier.clone())
            .with_client_cert_resolver(Arc::new(AlwaysResolvesClientRawPublicKeys::new(certified.clone())));
        client.enable_sni = false;
        client.alpn_protocols = vec![ALPN.to_vec()];
        // Connections live long: a full handshake each time is cheap, and proves the key each time.
        client.resumption = Resumption::disabled();

        let mut server = rustls::ServerConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&TLS13])?
            .with_client_cert_verifier(verifier)
            .with_cert_resolver(Arc::new(AlwaysResolvesServerRawPublicKeys::new(certified)));
        server.alpn_protocols = vec![ALPN.to_vec()];
        server.session_storage = Arc::new(NoServerSessionStorage {});
        server.send_tls13_tickets = 0;

        let unusable = |error: quinn::crypto::rustls::NoInitialCipherSuite| rustls::Error::General(error.to_string());
        Ok(Self {
            client: Arc::new(client.try_into().map_err(unusable)?),
            server: Arc::new(server.try_into().map_err(unusable)?),
        })
    }
}

/// Returns the crypto provider for QUIC. It prefers AES-128-GCM, the fastest cipher on hardware with AES instructions.
///
/// The ciphers come from aws-lc, which is fastest with AVX-512. Most home processors have vector AES instructions but
/// no AVX-512. On those, ring's ciphers are used, which are 1.8 times as fast with packets of 6,400 bytes.
#[must_use]
pub fn crypto_provider() -> CryptoProvider {
    let mut provider = aws_lc_rs::default_provider();
    if has_vaes_without_avx512() {
        provider.cipher_suites = ring::DEFAULT_CIPHER_SUITES.to_vec();
    }
    provider.cipher_suites.sort_by_key(|suite| suite.suite() != CipherSuite::TLS13_AES_128_GCM_SHA256);
    provider
}

#[cfg(target_arch = "x86_64")]
fn has_vaes_without_avx512() -> bool {
    is_x86_feature_detected!("vaes")
        && is_x86_feature_detected!("vpclmulqdq")
        && is_x86_feature_detected!("avx2")
        && !is_x86_feature_detected!("avx512bw")
}

#[cfg(not(target_arch = "x86_64"))]
fn has_vaes_without_avx512() -> bool {
    false
}

fn spki(key: PublicKey) -> Vec<u8> {
    [&SPKI_PREFIX[..], &key.0].concat()
}

/// The key in a SubjectPublicKeyInfo, if it is an Ed25519 key.
fn parse_spki(spki: &[u8]) -> Option<PublicKey> {
    let key: [u8; ID_LEN] = spki.strip_prefix(&SPKI_PREFIX)?.try_into().ok()?;
    Some(PublicKey(key))
}

/// The `ServerName` that matches any key. Only the gate then checks the peer, by its membership certificate.
pub(crate) const ANY_KEY_NAME: &str = "anyone.potluck";

/// The `ServerName` that stands for `key`: a label has at most 63 characters, so the key takes two.
pub(crate) fn server_name(key: PublicKey) -> String {
    let digits = potluck_proto::id::NodeId::from(key).to_string();
    let (first, second) = digits.split_at(digits.len() / 2);
    format!("{first}.{second}.potluck")
}

/// The key that the other side of `connection` has proved.
pub(crate) fn peer_key(connection: &quinn::Connection) -> Option<PublicKey> {
    let identity = connection.peer_identity()?.downcast::<Vec<CertificateDer<'static>>>().ok()?;
    parse_spki(identity.first()?)
}

/// Whether a connection failed because the peer has an unexpected key.
pub(crate) fn is_wrong_key(error: &quinn::ConnectionError) -> bool {
    /// The TLS alert `bad_certificate`, which the verifier's `NotValidForName` becomes; nothing else here sends it.
    const BAD_CERTIFICATE: u8 = 42;
    let wrong = quinn::TransportErrorCode::crypto(BAD_CERTIFICATE);
    matches!(error, quinn::ConnectionError::TransportError(error) if error.code == wrong)
}

/// Checks that a peer holds the private half of its Ed25519 key and, when dialling, that it is the expected key.
#[derive(Debug)]
struct Verifier(WebPkiSupportedAlgorithms);

impl Verifier {
    fn verify(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature_with_raw_key(message, &SubjectPublicKeyInfoDer::from(&cert[..]), dss, &self.0)
    }
}

fn no_tls12() -> rustls::Error {
    PeerIncompatible::Tls12NotOffered.into()
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let key = parse_spki(end_entity).ok_or(CertificateError::BadEncoding)?;
        if name.to_str() != ANY_KEY_NAME && name.to_str() != server_name(key) {
            return Err(CertificateError::NotValidForName.into());
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Err(no_tls12())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.verify(message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        vec![SignatureScheme::ED25519]
    }

    fn requires_raw_public_keys(&self) -> bool {
        true
    }
}

impl ClientCertVerifier for Verifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        // Any key may connect. The gate decides what it may do.
        parse_spki(end_entity).ok_or(CertificateError::BadEncoding)?;
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Err(no_tls12())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.verify(message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        vec![SignatureScheme::ED25519]
    }

    fn requires_raw_public_keys(&self) -> bool {
        true
    }
}

/// Signs stateless resets. It derives from the identity, so that a restarted process ends its old connections with the
/// first packet that arrives on them, and the other side need not wait for its idle timeout.
pub(crate) struct ResetKey([u8; 32]);

impl ResetKey {
    pub(crate) fn new(identity: &SecretKey) -> Self {
        Self(blake3::derive_key("potluck 1 stateless reset", &*identity.seed()))
    }

    /// The key that distinguishes this endpoint's connection ids from random bytes.
    pub(crate) fn connection_ids(&self) -> u64 {
        let hash = blake3::keyed_hash(&self.0, b"connection ids");
        hash.as_bytes()[..8].iter().fold(0, |number, byte| number << 8 | u64::from(*byte))
    }
}

impl HmacKey for ResetKey {
    fn sign(&self, data: &[u8], signature_out: &mut [u8]) {
        signature_out.copy_from_slice(blake3::keyed_hash(&self.0, data).as_bytes());
    }

    fn signature_len(&self) -> usize {
        blake3::OUT_LEN
    }

    fn verify(&self, data: &[u8], signature: &[u8]) -> Result<(), CryptoError> {
        let signature: [u8; blake3::OUT_LEN] = signature.try_into().map_err(|_| CryptoError)?;
        // blake3::Hash compares in constant time.
        if blake3::keyed_hash(&self.0, data) == signature { Ok(()) } else { Err(CryptoError) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_name_is_a_valid_name_for_any_key() {
        for byte in [0x00, 0x11, 0x99, 0xaa, 0xff] {
            let name = server_name(PublicKey([byte; 32]));
            assert_eq!(ServerName::try_from(name.as_str()).unwrap().to_str(), name);
        }
    }

    #[test]
    fn only_ed25519_keys_of_the_right_length_are_read() {
        let key = PublicKey([3; 32]);
        assert_eq!(parse_spki(&spki(key)), Some(key));
        assert_eq!(parse_spki(&spki(key)[1..]), None);
        assert_eq!(parse_spki(&spki(key)[..43]), None);
        assert_eq!(parse_spki(&[&spki(key)[..], b"x"].concat()), None);
    }

    #[test]
    fn aes_128_comes_first() {
        assert_eq!(crypto_provider().cipher_suites[0].suite(), CipherSuite::TLS13_AES_128_GCM_SHA256);
    }
}
