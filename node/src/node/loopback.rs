//! A cluster of real nodes inside this process, on loopback. Use it to test a program that is built on Potluck.
//!
//! ```no_run
//! # async fn example(folder: &std::path::Path) -> Result<(), potluck_node::node::loopback::LoopbackError> {
//! let mut cluster = potluck_node::node::loopback::LoopbackCluster::start(folder, 3).await?;
//! let token = cluster.invite_vault()?;
//! // Create a vault with the token, and store some files. Then see whether they survive a failure.
//! cluster.kill(0).await;
//! cluster.stop().await;
//! # Ok(())
//! # }
//! ```

use std::io;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::path::Path;
use std::time::Duration;

use potluck_proto::invite::{InviteKind, InviteToken, SECRET_LEN};
use rand::rngs::{StdRng, SysError, SysRng};
use rand::{Rng, SeedableRng};

use super::{Node, StartError};
use crate::config::{ConfigError, HttpAddress, Settings};
use crate::identity::{self, IdentityError};
use crate::membership::View;
use crate::membership::invites::{Invite, InviteHash};
use crate::membership::join::{JoinError, join};
use crate::parts::{Parts, bind_udp, system_clock};

/// Port 0 lets the system choose a free port.
const ANY_PORT: SocketAddr = SocketAddr::V4(SocketAddrV4::new(Ipv4Addr::LOCALHOST, 0));

/// How long each node may take to see all others.
const GOSSIP_TIMEOUT: Duration = Duration::from_secs(60);

/// How long an invite token is valid, in seconds.
const INVITE_LIFETIME_S: u64 = 3600;

/// The reason why a loopback cluster could not be started, or could not issue an invite.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the messages describe the variants")]
pub enum LoopbackError {
    #[error("no node is running")]
    NoNode,
    #[error("the nodes did not all find each other within {GOSSIP_TIMEOUT:?}")]
    TimedOut,
    #[error("cannot get random bytes from the system")]
    Random(#[from] SysError),
    #[error("cannot save the invite")]
    Invite(#[source] io::Error),
    #[error(transparent)]
    Identity(#[from] IdentityError),
    #[error(transparent)]
    Join(#[from] JoinError),
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error(transparent)]
    Start(#[from] StartError),
}

/// Nodes with the default settings, except that they listen on free loopback ports and serve no HTTP.
pub struct LoopbackCluster {
    /// The nodes in the order in which they joined. A node that has been killed is `None`.
    nodes: Vec<Option<Node>>,
    rng: StdRng,
}

impl LoopbackCluster {
    /// Founds a cluster of `node_count` nodes, and waits until each sees all others as up. Node 0 is the founder. The
    /// nodes' data directories are created in `folder`.
    pub async fn start(folder: &Path, node_count: usize) -> Result<Self, LoopbackError> {
        let mut cluster = Self { nodes: Vec::new(), rng: StdRng::try_from_rng(&mut SysRng)? };
        for _ in 0..node_count {
            cluster.add_node(folder).await?;
        }

        let sees_all =
            |view: &View| view.table.members().filter(|member| view.is_up(&member.node())).count() == node_count;
        for node in cluster.nodes.iter().flatten() {
            let mut views = node.membership().watch();
            let Ok(Ok(_)) = tokio::time::timeout(GOSSIP_TIMEOUT, views.wait_for(|view| sees_all(view))).await else {
                return Err(LoopbackError::TimedOut);
            };
        }
        Ok(cluster)
    }

    /// Returns a token with which a client can create one vault. The first running node issues it.
    pub fn invite_vault(&mut self) -> Result<InviteToken, LoopbackError> {
        self.invite(InviteKind::Vault)
    }

    /// Stops the node with this number as a crash would. Does nothing if no such node is running.
    pub async fn kill(&mut self, number: usize) {
        if let Some(node) = self.nodes.get_mut(number).and_then(Option::take) {
            node.kill().await;
        }
    }

    /// Shuts all nodes down cleanly. Their data directories remain.
    pub async fn stop(self) {
        for node in self.nodes.into_iter().flatten() {
            node.stop().await;
        }
    }

    async fn add_node(&mut self, folder: &Path) -> Result<(), LoopbackError> {
        let data_directory = folder.join(format!("node-{}", self.nodes.len()));
        if self.nodes.is_empty() {
            identity::found(&data_directory, None, system_clock()(), &mut self.rng)?;
        } else {
            let token = self.invite(InviteKind::Node)?;
            let default_zone = "";
            join(&data_directory, &token, default_zone, &bind_udp(ANY_PORT), &mut self.rng).await?;
        }
        let settings = Settings { listen: Some(ANY_PORT), http: Some(HttpAddress::Off), ..Settings::default() };
        let config = settings.finish(data_directory)?;
        let parts = Parts::real(&config);
        self.nodes.push(Some(Node::start(config, parts).await?));
        Ok(())
    }

    fn invite(&mut self, kind: InviteKind) -> Result<InviteToken, LoopbackError> {
        let inviter = self.nodes.iter().flatten().next().ok_or(LoopbackError::NoNode)?;
        let mut secret = [0; SECRET_LEN];
        self.rng.fill_bytes(&mut secret);
        let now_s = system_clock()() / 1000;
        let expires_s = now_s + INVITE_LIFETIME_S;
        let invite = Invite::new(InviteHash::of_secret(&secret), kind, "", 0, expires_s);
        inviter.invites().add(&[invite], now_s).map_err(LoopbackError::Invite)?;
        Ok(InviteToken {
            kind,
            cluster: inviter.identity().cert.cluster(),
            inviter: inviter.identity().node(),
            secret,
            expires_s,
            addresses: vec![inviter.endpoint().local_address()],
        })
    }
}
