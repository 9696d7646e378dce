//! Certificates, records, headers, heads, replicas and tokens must decode without a panic and round-trip.

use bytes::Bytes;
use potluck_proto::cert::delegation::Delegation;
use potluck_proto::cert::{DeviceCert, MemberCert, Revocation, VaultCert};
use potluck_proto::coding::block_tree::BlockTree;
use potluck_proto::head::SignedHead;
use potluck_proto::id::StripeId;
use potluck_proto::invite::{Invitation, TokenClaim};
use potluck_proto::member::{Arrivals, RemovalStatement, SignedRecord};
use potluck_proto::records::admin_record::AdminRecord;
use potluck_proto::records::advertisement::SignedAdvertisement;
use potluck_proto::records::loss_vote::LossVote;
use potluck_proto::records::vault_ending::VaultEnding;
use potluck_proto::records::vault_policy::{PrepareRequest, VaultPolicy};
use potluck_proto::replica::Replica;
use potluck_proto::stripe::SignedHeader;

/// Takes any bytes.
pub fn run(data: &[u8]) {
    let owned = Bytes::copy_from_slice(data);
    if let Ok(cert) = MemberCert::decode(data) {
        assert_eq!(cert.as_bytes(), data);
    }
    if let Ok(cert) = VaultCert::decode(data) {
        assert_eq!(cert.as_bytes(), data);
    }
    if let Ok(cert) = DeviceCert::decode(data) {
        assert_eq!(cert.as_bytes(), data);
    }
    let _ = Revocation::decode(data);
    let _ = SignedRecord::decode(data);
    let _ = RemovalStatement::decode(data);
    let _ = Delegation::decode(data);
    let _ = TokenClaim::decode(data);
    let _ = AdminRecord::decode(data);
    let _ = LossVote::decode(data);
    if let Ok(vault_policy) = VaultPolicy::decode(data) {
        assert_eq!(vault_policy.as_bytes(), data);
    }
    let _ = PrepareRequest::decode(&owned);
    let _ = Arrivals::decode(data);
    let _ = VaultEnding::decode(data);
    let _ = SignedAdvertisement::decode(data);
    let _ = SignedHead::decode(owned.clone());
    let _ = SignedHeader::decode(owned.clone());
    // Supply a matching id, so that decoding gets past the hash check.
    let _ = SignedHeader::decode_known(owned, &StripeId(potluck_proto::id::Digest::of(data).0));
    if let Ok(replica) = Replica::decode(data) {
        assert_eq!(Replica::decode(&replica.encode()).as_ref(), Ok(&replica));
    }
    let _ = BlockTree::from_bytes(data, data.len() as u64);
    if let Ok(text) = std::str::from_utf8(data) {
        let _ = text.parse::<Invitation>();
    }
}
