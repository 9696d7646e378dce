//! The client's side of the connection handshake.
//!
//! The RPC endpoint asks its *gate*, a policy object, what to send in the first message (`Hello`), and whether to admit
//! a peer. A client presents its certificates, and admits only nodes of its own cluster.

use std::sync::OnceLock;

use potluck_net::{Gate, PeerRole};
use potluck_proto::cert::{DeviceCert, MemberCert, VaultCert};
use potluck_proto::id::{ClusterId, NodeId};
use potluck_proto::key::PublicKey;
use potluck_proto::wire::{self, Code};

/// The handshake policy of a client.
#[derive(Debug, Clone)]
pub struct ClientGate {
    /// The cluster whose nodes are admitted. If it starts out empty, the first node that answers sets it.
    cluster: OnceLock<ClusterId>,
    certs: Option<(DeviceCert, VaultCert)>,
}

impl ClientGate {
    /// Creates the gate of a vault's device, which presents both certificates.
    #[must_use]
    pub fn device(cluster: ClusterId, device: DeviceCert, vault: VaultCert) -> Self {
        Self { cluster: cluster.into(), certs: Some((device, vault)) }
    }

    /// Creates the gate of a client with no certificate yet, for redeeming an invite or recovering.
    #[must_use]
    pub fn anonymous(cluster: ClusterId) -> Self {
        Self { cluster: cluster.into(), certs: None }
    }

    /// Creates the gate of a client that does not know its cluster. Nothing received through it may be trusted.
    #[must_use]
    pub(crate) fn for_any_cluster() -> Self {
        Self { cluster: OnceLock::new(), certs: None }
    }

    /// Returns the cluster whose members are admitted, if that is known yet.
    #[must_use]
    pub(crate) fn cluster(&self) -> Option<ClusterId> {
        self.cluster.get().copied()
    }
}

impl Gate for ClientGate {
    fn hello(&self) -> wire::Hello {
        let cluster =
            self.cluster().map(|cluster| bytes::Bytes::copy_from_slice(cluster.as_bytes())).unwrap_or_default();
        let mut hello = wire::Hello { cluster, ..wire::Hello::default() };
        if let Some((device, vault)) = &self.certs {
            hello.device_cert = device.as_bytes().clone();
            hello.vault_cert = vault.as_bytes().clone();
        }
        hello
    }

    fn admit(&self, key: PublicKey, hello: &wire::Hello) -> Result<PeerRole, wire::Error> {
        if hello.member_cert.is_empty() {
            return Err(wire::Error::new(Code::NotAdmitted, "not a node: it shows no member certificate"));
        }
        let cert = MemberCert::decode(&hello.member_cert)?;
        let own = *self.cluster.get_or_init(|| cert.cluster());
        if cert.cluster() != own {
            return Err(wire::Error::new(
                Code::ForeignCluster,
                format!("a node of cluster {}, not of {}", cert.cluster().short(), own.short()),
            ));
        }
        if cert.node() != NodeId::from(key) {
            return Err(wire::Error::new(Code::NotAdmitted, "the member certificate is for another key"));
        }
        Ok(PeerRole::Node(cert))
    }
}

#[cfg(test)]
mod tests {
    use potluck_proto::key::SecretKey;

    use super::*;

    #[test]
    fn only_nodes_of_the_cluster_under_their_own_key_are_admitted() {
        let cluster = SecretKey::from_seed(&[1; 32]);
        let other = SecretKey::from_seed(&[2; 32]);
        let node = SecretKey::from_seed(&[3; 32]);
        let gate = ClientGate::anonymous(cluster.public().into());
        let showing = |cert: MemberCert| wire::Hello { member_cert: cert.as_bytes().clone(), ..wire::Hello::default() };
        let genuine = showing(MemberCert::issue(&cluster, node.public().into(), "a", 0, 0));
        assert!(matches!(gate.admit(node.public(), &genuine), Ok(PeerRole::Node(_))));
        let code = |key: &SecretKey, hello: &wire::Hello| gate.admit(key.public(), hello).map_err(|error| error.code());
        assert_eq!(code(&other, &genuine), Err(Code::NotAdmitted));
        assert_eq!(code(&node, &wire::Hello::default()), Err(Code::NotAdmitted));
        let foreign = showing(MemberCert::issue(&other, node.public().into(), "a", 0, 0));
        assert_eq!(code(&node, &foreign), Err(Code::ForeignCluster));
        let mut damaged = genuine.clone();
        damaged.member_cert = damaged.member_cert.slice(1..);
        assert_eq!(code(&node, &damaged), Err(Code::BadRequest));
    }
}
