//! The connection to the running node on this machine.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use potluck_net::{CallError, Endpoint, Limits};
use potluck_proto::id::ClusterId;
use potluck_proto::key::SecretKey;
use potluck_proto::member::{MemberTable, TableSync};
use potluck_proto::peer::Peer;
use potluck_proto::wire::{self, admin, reply, request};
use potluck_sys::durable;

use super::error::{ControlError, Failure};
use crate::identity;
use crate::identity::LISTENING;
use crate::membership::gate::OperatorGate;
use crate::membership::join::why;

/// Timeout of a call to the running node.
const DEADLINE: Duration = Duration::from_secs(10);

type AskKey = fn(ClusterId) -> anyhow::Result<[u8; 32]>;

/// A connection to the local running node, authenticated with that node's own key.
pub struct Operator {
    endpoint: Endpoint,
    pub peer: Peer,
    pub cluster: ClusterId,
    /// Gets the cluster's key from a person, for a node that does not have it.
    pub ask_key: Option<AskKey>,
    /// The node's folder.
    pub data: PathBuf,
    /// The cluster's key, once its words were read.
    lent: std::cell::OnceCell<[u8; 32]>,
}

impl Operator {
    pub fn connect(data: &Path) -> anyhow::Result<Self> {
        let (key, cert) = identity::operator(data)?;
        let path = data.join(LISTENING);
        let listening = durable::read(&path).with_context(|| format!("cannot read {}", path.display()))?;
        let listening = listening.with_context(|| {
            format!("the node in {} has never run: start it with 'potluck node run'", data.display())
        })?;
        let address: SocketAddr = String::from_utf8_lossy(&listening)
            .trim()
            .parse()
            .with_context(|| format!("{} holds no address: restart the node to rewrite it", path.display()))?;
        // `[::]` serves IPv4 too, and `::1` disappears if IPv6 is switched off while the node runs.
        let ip = if address.ip().is_unspecified() { Ipv4Addr::LOCALHOST.into() } else { address.ip() };
        let local: IpAddr = if ip.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
        let node = cert.node();
        let cluster = cert.cluster();
        let gate = Arc::new(OperatorGate { cert });
        let endpoint = Endpoint::bind(SocketAddr::new(local, 0), &key, gate, Limits::client())?;
        let peer = Peer { key: node.into(), addresses: vec![SocketAddr::new(ip, address.port())] };
        Ok(Self { endpoint, peer, cluster, ask_key: None, data: data.into(), lent: Default::default() })
    }

    /// Sends the cluster's key with each further call.
    pub fn lend(&self, seed: [u8; 32]) -> anyhow::Result<()> {
        check_key(self.cluster, seed).map(|seed| _ = self.lent.get_or_init(|| seed))
    }

    /// Closes the connection cleanly. Otherwise a stopping node waits for its last reply to be acknowledged.
    pub async fn close(self) {
        self.endpoint.close(Duration::ZERO).await;
    }

    pub async fn call(&self, request: request::Kind) -> anyhow::Result<reply::Kind> {
        match self.endpoint.call(&self.peer, request, Vec::new(), DEADLINE).await {
            Ok((reply, _)) => Ok(reply),
            Err(CallError::Refused(error)) => bail!(ControlError::refused(error)),
            Err(error) => {
                bail!(ControlError::new(
                    Failure::Silent,
                    format!(
                        "the node does not answer ({}): is it running? Start it with 'potluck node run', or with \
                     'potluck join' if that set it up. A node that has just started reads its store first, and shows \
                     the progress in its log and on its HTTP page",
                        why(&error)
                    )
                ))
            }
        }
    }

    pub async fn admin(&self, kind: admin::Kind) -> anyhow::Result<wire::AdminReply> {
        if let Some(ask) = self.ask_key.filter(|_| needs_key(&kind) && self.lent.get().is_none()) {
            self.lend(ask(self.cluster)?)?;
        }
        let cluster_key = self.lent.get().map(|seed| seed.to_vec().into()).unwrap_or_default();
        match self.call(request::Kind::Admin(wire::Admin { kind: Some(kind), cluster_key })).await? {
            reply::Kind::Admin(reply) => Ok(reply),
            _ => bail!("the node sent an unexpected reply"),
        }
    }

    /// Fetches the node's member table.
    pub async fn members(&self) -> anyhow::Result<MemberTable> {
        let mut table = MemberTable::new(self.cluster);
        let mut sync = TableSync::new(None);
        loop {
            let digest = table.digest();
            let call = request::Kind::Members(sync.call(digest, table.marks(&digest)));
            let reply::Kind::Members(reply) = self.call(call).await? else {
                bail!("the node sent an unexpected reply")
            };
            let merged = table.merge(&reply.table.unwrap_or_default());
            if !reply.more {
                return Ok(table);
            }
            ensure!(merged.news > 0, "the node's member table cannot be read: is this program older than the node?");
        }
    }

    pub async fn status(&self) -> anyhow::Result<wire::StatusReply> {
        match self.call(request::Kind::Status(wire::Status::default())).await? {
            reply::Kind::Status(status) => Ok(status),
            _ => bail!("the node sent an unexpected reply"),
        }
    }
}

/// Fails unless this is the seed of that cluster's key.
pub fn check_key(cluster: ClusterId, seed: [u8; 32]) -> anyhow::Result<[u8; 32]> {
    let is_right = cluster == SecretKey::from_seed(&seed).public().into();
    let why = "these are the words of a vault, or of another cluster. Nothing was changed";
    ensure!(is_right, ControlError::new(Failure::WrongKey, why));
    Ok(seed)
}

/// Whether a delegation is too little for this call.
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
