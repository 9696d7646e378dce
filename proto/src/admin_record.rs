//! Admin records: signed administrative decisions, such as which member owns a vault or which scheme was chosen.
//!
//! The cluster key or a delegate (a node that may invite) signs them, and they travel in the member table. They hold
//! the facts for which the fixed layout of certificates has no field. No admin record changes the ring by itself.
//! Layout: FORMAT.md, "Admin records".

use std::sync::Arc;

use bytes::Bytes;

use crate::cert::{Issuer, ZONE_LIMIT, chain};
use crate::delegation::Delegation;
use crate::encoding::{DecodeError, Encoder};
use crate::id::{ClusterId, NodeId, VaultId};
use crate::key::Context;
use crate::signed::{check, signed_part};
use crate::stripe::Scheme;
use crate::text::clip;

const VERSION: u16 = 1;

/// The content of an admin record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Ruling {
    /// Turns the enforcement of shares on or off. Only the cluster key may sign this.
    Shares(bool),
    /// Assigns a vault to a member.
    Belongs(VaultId, Owner),
    /// Another node has joined to replace this one. This holds while the node's record has the given generation.
    Replaced(NodeId, u64),
    /// A person chose this scheme while the ring had this many nodes. Only the cluster key may sign this.
    Scheme(Scheme, u16),
}

/// The member (a person) that a vault belongs to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Owner {
    /// The zone of the member's nodes, which also identifies the member.
    pub zone: String,
    /// The node that joined together with the vault, if there was one.
    pub node: Option<NodeId>,
}

/// What an admin record is about. The member table keeps one record per subject.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Subject {
    Shares,
    Scheme,
    Vault(VaultId),
    Node(NodeId),
}

impl Ruling {
    pub(crate) fn subject(&self) -> Subject {
        match self {
            Self::Shares(_) => Subject::Shares,
            Self::Scheme(..) => Subject::Scheme,
            Self::Belongs(vault, _) => Subject::Vault(*vault),
            Self::Replaced(node, _) => Subject::Node(*node),
        }
    }
}

/// A decision with its signed bytes. The signer is the cluster key or a delegate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AdminRecord {
    pub(crate) cluster: ClusterId,
    /// Among the records on one subject, the highest number wins.
    pub(crate) number: u64,
    pub(crate) ruling: Ruling,
    /// The signer's delegation; `None` if the cluster key has signed.
    pub(crate) delegation: Option<Arc<Delegation>>,
    pub(crate) bytes: Bytes,
}

impl AdminRecord {
    /// Encodes and signs a decision.
    pub(crate) fn sign(issuer: Issuer<'_>, number: u64, ruling: &Ruling) -> Bytes {
        let mut encoder = Encoder::new();
        encoder.u16(VERSION).raw(issuer.cluster().as_bytes()).u64(number);
        match ruling {
            Ruling::Shares(on) => encoder.u8(1).u8((*on).into()),
            Ruling::Belongs(vault, Owner { zone, node }) => {
                let node = node.map_or([0; 32], |node| node.0);
                encoder.u8(2).raw(vault.as_bytes()).raw(&node).bytes(clip(zone, ZONE_LIMIT).as_bytes())
            }
            Ruling::Replaced(node, generation) => encoder.u8(3).raw(node.as_bytes()).u64(*generation),
            Ruling::Scheme(scheme, machines) => encoder.u8(4).u8(scheme.k() as u8).u8(scheme.m() as u8).u16(*machines),
        };
        issuer.seal(encoder, Context::AdminRecord)
    }

    /// Reads an admin record and checks its signature, and its delegation if it has one.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let mut decoder = signed_part(bytes, "decree")?;
        decoder.version("decree", VERSION)?;
        let cluster = decoder.id("cluster")?;
        let number = decoder.u64("number")?;
        let ruling = match decoder.u8("kind")? {
            1 => Ruling::Shares(decoder.u8("switch")? != 0),
            2 => {
                let vault = decoder.id("vault")?;
                let node: NodeId = decoder.id("node")?;
                let zone = decoder.text("zone", ZONE_LIMIT)?.into();
                Ruling::Belongs(vault, Owner { zone, node: (node.0 != [0; 32]).then_some(node) })
            }
            3 => Ruling::Replaced(decoder.id("node")?, decoder.u64("generation")?),
            4 => {
                let scheme = Scheme::new(decoder.u8("k")?.into(), decoder.u8("m")?.into());
                let scheme = scheme.map_err(|_| DecodeError::Invalid { field: "scheme", why: "out of range" })?;
                Ruling::Scheme(scheme, decoder.u16("machines")?)
            }
            _ => return Err(DecodeError::Invalid { field: "kind", why: "not that of a decree" }),
        };
        let (delegation, signer) = chain(decoder, cluster)?;
        if delegation.is_some() && matches!(ruling.subject(), Subject::Shares | Subject::Scheme) {
            return Err(DecodeError::Invalid { field: "mandate", why: "no delegate decides for the whole club" });
        }
        check(bytes, Context::AdminRecord, signer, "decree")?;
        Ok(Self { cluster, number, ruling, delegation, bytes: Bytes::copy_from_slice(bytes) })
    }
}
