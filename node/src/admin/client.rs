//! The client through which administrative commands call the running node on this machine.
//!
//! Some calls need the *cluster key*, which governs membership. If the node does not have it, the user types its
//! recovery phrase, and the key's 32-byte *seed* is sent with the call.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use potluck_net::{CallError, Endpoint, EndpointLimits};
use potluck_proto::id::ClusterId;
use potluck_proto::key::SecretKey;
use potluck_proto::member::peer::Peer;
use potluck_proto::member::{MemberTable, TableRequester};
use potluck_proto::wire;
use potluck_proto::wire::{admin, reply, request};
use potluck_sys::durable;

use super::error::AdminError;
use crate::identity;
use crate::identity::LISTENING_FILE;
use crate::membership::gate::OperatorGate;
use crate::membership::join::explain_call_error;

/// Timeout of a call to the running node.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);

/// Asks a person for the recovery phrase of this cluster's key, and returns the key's seed.
pub type KeyPrompt = fn(ClusterId) -> Result<[u8; 32], Box<dyn std::error::Error + Send + Sync>>;

/// A connection to the local running node, authenticated with that node's own key.
pub struct AdminClient {
    endpoint: Endpoint,
    /// The node's key and local address.
    pub peer: Peer,
    /// The node's cluster.
    pub(crate) cluster: ClusterId,
    /// Called before the first call that needs the cluster key. Set it if the node does not have that key.
    pub key_prompt: Option<KeyPrompt>,
    /// The node's folder.
    pub(crate) data: PathBuf,
    /// The seed of the cluster key, once the user has supplied it.
    key_seed: std::cell::OnceCell<[u8; 32]>,
}

impl AdminClient {
    /// Creates a client for the node whose data folder is `data`. Nothing is sent until the first call.
    pub fn connect(data: &Path) -> Result<Self, AdminError> {
        let (key, cert) = identity::read_credentials(data)?;
        let path = data.join(LISTENING_FILE);
        let listening = durable::read(&path).map_err(|source| AdminError::Read { path: path.clone(), source })?;
        let listening = listening.ok_or_else(|| AdminError::NeverRan(data.into()))?;
        let address: SocketAddr = String::from_utf8_lossy(&listening)
            .trim()
            .parse()
            .map_err(|source| AdminError::BadListeningFile { path, source })?;
        // For a wildcard address use 127.0.0.1: `[::]` serves IPv4 too, and `::1` disappears if IPv6 is switched off
        // while the node runs.
        let ip = if address.ip().is_unspecified() { Ipv4Addr::LOCALHOST.into() } else { address.ip() };
        // The client's own socket must be of the same address family.
        let bind_ip: IpAddr = if ip.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };

        let node = cert.node();
        let cluster = cert.cluster();
        let gate = Arc::new(OperatorGate { cert });
        let endpoint = Endpoint::bind(SocketAddr::new(bind_ip, 0), &key, gate, EndpointLimits::client())?;
        let peer = Peer { key: node.into(), addresses: vec![SocketAddr::new(ip, address.port())] };
        Ok(Self { endpoint, peer, cluster, key_prompt: None, data: data.into(), key_seed: Default::default() })
    }

    /// Checks the seed of the cluster key, and sends it with all further administrative calls.
    pub(crate) fn set_cluster_key(&self, seed: [u8; 32]) -> Result<(), AdminError> {
        check_key(self.cluster, seed)?;
        self.key_seed.get_or_init(|| seed);
        Ok(())
    }

    /// Closes the connection cleanly. Otherwise a stopping node waits for its last reply to be acknowledged.
    pub async fn close(self) {
        self.endpoint.close(Duration::ZERO).await;
    }

    /// Sends one request to the node and returns its reply.
    pub async fn call(&self, request: request::Kind) -> Result<reply::Kind, AdminError> {
        match self.endpoint.call(&self.peer, request, Vec::new(), CALL_TIMEOUT).await {
            Ok((reply, _)) => Ok(reply),
            Err(CallError::Refused(refusal)) => Err(AdminError::Refused(refusal)),
            Err(error) => Err(AdminError::NoAnswer(explain_call_error(&error).to_string())),
        }
    }

    /// Sends an administrative call. Prompts for the cluster key first if the call needs it.
    pub async fn admin(&self, kind: admin::Kind) -> Result<wire::AdminReply, AdminError> {
        if let Some(prompt) = self.key_prompt
            && needs_key(&kind)
            && self.key_seed.get().is_none()
        {
            self.set_cluster_key(prompt(self.cluster).map_err(AdminError::KeyPrompt)?)?;
        }
        let cluster_key = self.key_seed.get().map(|seed| seed.to_vec().into()).unwrap_or_default();
        match self.call(request::Kind::Admin(wire::Admin { kind: Some(kind), cluster_key })).await? {
            reply::Kind::Admin(reply) => Ok(reply),
            _ => Err(AdminError::UnexpectedReply),
        }
    }

    /// Fetches the node's member table. A long table comes in pages, one for each call. Fails if a page adds nothing
    /// although more are announced, because the calls would then never end.
    pub async fn members(&self) -> Result<MemberTable, AdminError> {
        let mut table = MemberTable::new(self.cluster);
        let mut sync = TableRequester::new(None);
        loop {
            // Each request says which entries `table` already has, and the node sends a page of the others.
            let digest = table.digest();
            let call = request::Kind::Members(sync.next_request(digest, table.exchange().entry_hashes(&digest)));
            let reply::Kind::Members(reply) = self.call(call).await? else {
                return Err(AdminError::UnexpectedReply);
            };
            let merged = table.merge(&reply.table.unwrap_or_default());
            if !reply.more {
                return Ok(table);
            }
            if merged.added == 0 {
                return Err(AdminError::UnreadableTable);
            }
        }
    }

    /// Fetches the node's status.
    pub async fn status(&self) -> Result<wire::StatusReply, AdminError> {
        match self.call(request::Kind::Status(wire::Status::default())).await? {
            reply::Kind::Status(status) => Ok(status),
            _ => Err(AdminError::UnexpectedReply),
        }
    }
}

/// Returns `seed` if it is the seed of this cluster's key.
pub fn check_key(cluster: ClusterId, seed: [u8; 32]) -> Result<[u8; 32], AdminError> {
    let is_right = cluster == SecretKey::from_seed(&seed).public().into();
    if is_right { Ok(seed) } else { Err(AdminError::WrongKey) }
}

/// Returns whether a call needs the cluster key itself. For the other calls it is enough that the key has made the node
/// a delegate, which may invite.
fn needs_key(call: &admin::Kind) -> bool {
    use admin::Kind::{Assign, Confirm, Delegate, Dismiss, End, Evict, Keep, Lost, Quota, Scheme, Shares};
    matches!(
        call,
        Assign(_)
            | Confirm(_)
            | Delegate(_)
            | Dismiss(_)
            | End(_)
            | Evict(_)
            | Keep(_)
            | Lost(_)
            | Quota(_)
            | Scheme(_)
            | Shares(_)
    )
}
