//! Checks what a caller may do. A member node may use any vault. A device may use only its own, within the rights in
//! its certificate. A stranger, who has no certificate, passes none of these checks.

use bytes::Bytes;
use potluck_net::{Caller, PeerRole};
use potluck_proto::cert::{DeviceCert, Rights};
use potluck_proto::id::{NodeId, VaultId};
use potluck_proto::wire;
use potluck_proto::wire::Code;

pub(super) fn not_admitted() -> wire::Error {
    wire::Error::new(Code::NotAdmitted, "this call needs a certificate of this cluster")
}

/// Returns the calling node, or fails if the caller is none.
pub(super) fn require_node(caller: &Caller) -> Result<NodeId, wire::Error> {
    match &caller.role {
        PeerRole::Node(cert) => Ok(cert.node()),
        PeerRole::Device(_) => Err(wire::Error::new(Code::Forbidden, "this call is for nodes")),
        PeerRole::Stranger => Err(not_admitted()),
    }
}

/// A caller that has passed `require_rights`.
#[derive(Clone, Copy)]
pub(super) enum Authorized<'a> {
    Node,
    Device(&'a DeviceCert),
}

impl Authorized<'_> {
    /// Returns the caller's vault, or `None` if the caller is a node.
    pub(super) fn device_vault(self) -> Option<VaultId> {
        match self {
            Self::Node => None,
            Self::Device(cert) => Some(cert.vault()),
        }
    }
}

/// Fails unless the caller is a node, or a device with these `rights`.
pub(super) fn require_rights(caller: &Caller, rights: Rights) -> Result<Authorized<'_>, wire::Error> {
    match &caller.role {
        PeerRole::Node(_) => Ok(Authorized::Node),
        PeerRole::Device(cert) if cert.rights().contains(rights) => Ok(Authorized::Device(cert)),
        PeerRole::Device(_) => Err(wire::Error::new(Code::Forbidden, "this device does not have the right to do that")),
        PeerRole::Stranger => Err(not_admitted()),
    }
}

/// Returns the vault of a calling device, which must have all rights.
pub(super) fn require_owner_device(caller: &Caller) -> Result<VaultId, wire::Error> {
    let owner = require_rights(caller, Rights::ALL)?.device_vault();
    owner.ok_or_else(|| wire::Error::new(Code::Forbidden, "this call is for devices"))
}

/// Fails unless the caller is a node, or a device of this vault with these `rights`.
pub(super) fn require_vault_access(caller: &Caller, vault: &Bytes, rights: Rights) -> Result<(), wire::Error> {
    match require_rights(caller, rights)? {
        Authorized::Device(cert) if cert.vault().as_bytes()[..] != vault[..] => {
            Err(wire::Error::new(Code::Forbidden, "the device belongs to another vault"))
        }
        _ => Ok(()),
    }
}
