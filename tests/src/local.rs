//! An in-process cluster on loopback, with real sockets, time and files. It serves tests that need something the
//! simulation lacks, such as the web UI.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, ensure};
use potluck_node::config::Settings;
use potluck_node::identity;
use potluck_node::membership::invites::{Invite, InviteHash};
use potluck_node::membership::join::join;
use potluck_node::node::Node;
use potluck_node::parts::{Parts, bind_udp, system_clock};
use potluck_proto::human::{ByteSize, Span};
use potluck_proto::invite::{InviteKind, InviteToken, SECRET_LEN};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use tokio::time::Instant;

const POLL: Duration = Duration::from_millis(50);

/// How long a token may be redeemed, in seconds.
const VALID_S: u64 = 3600;

/// Nodes on loopback.
pub struct LocalCluster {
    folder: tempfile::TempDir,
    nodes: Vec<Option<Node>>,
    rng: StdRng,
}

/// Returns settings with short intervals, so that tests finish in seconds.
#[must_use]
pub fn quick() -> Settings {
    let any = SocketAddr::from(([127, 0, 0, 1], 0));
    Settings {
        listen: Some(any),
        http: Some(potluck_node::config::HttpAddress::On(any)),
        capacity: Some(ByteSize(8 << 30)),
        background_budget: Some(ByteSize(1 << 30)),
        repair_lazy_after: Some(Span(Duration::from_secs(1))),
        survey_interval: Some(Span(Duration::from_secs(1))),
        ..Settings::default()
    }
}

impl LocalCluster {
    /// Starts `count` nodes, each in its own zone, and waits until they all know each other.
    pub async fn start(count: usize, settings: &Settings, patience: Duration) -> anyhow::Result<Self> {
        let folder = tempfile::tempdir()?;
        let rng = StdRng::try_from_rng(&mut rand::rngs::SysRng).context("no randomness")?;
        let mut cluster = Self { folder, nodes: Vec::new(), rng };
        for number in 0..count {
            let data = cluster.path(&format!("node-{number}"));
            if number == 0 {
                identity::found(&data, None, system_clock()(), &mut cluster.rng)?;
            } else {
                let token = cluster.invite(InviteKind::Node)?;
                let bind = bind_udp(SocketAddr::from(([127, 0, 0, 1], 0)));
                join(&data, &token, "", &bind, &mut cluster.rng).await?;
            }
            let config = settings.clone().finish(data)?;
            let parts = Parts::real(&config);
            cluster.nodes.push(Some(Node::start(config, parts).await?));
        }
        let all = count as u64;
        cluster
            .until("all nodes know all", patience, |cluster| {
                cluster.running().all(|node| {
                    let status = node.status();
                    (status.members, status.members_up) == (all, all)
                })
            })
            .await?;
        Ok(cluster)
    }

    /// Makes an invite.
    pub fn invite(&mut self, kind: InviteKind) -> anyhow::Result<InviteToken> {
        let mut secret = [0; SECRET_LEN];
        self.rng.fill_bytes(&mut secret);
        let node = self.nodes[0].as_ref().context("the founder does not run")?;
        let now_s = system_clock()() / 1000;
        node.invites().add(&[Invite::new(InviteHash::of_secret(&secret), kind, "", 0, now_s + VALID_S)], now_s)?;
        Ok(InviteToken {
            kind,
            cluster: node.identity().cert.cluster(),
            inviter: node.identity().node(),
            secret,
            expires_s: now_s + VALID_S,
            addresses: vec![node.endpoint().local_address()],
        })
    }

    /// The running nodes.
    pub fn running(&self) -> impl Iterator<Item = &Node> {
        self.nodes.iter().flatten()
    }

    /// Kills a node.
    pub async fn kill(&mut self, number: usize) {
        if let Some(node) = self.nodes[number].take() {
            node.kill().await;
        }
    }

    /// A path in the cluster's temporary folder.
    #[must_use]
    pub fn path(&self, name: &str) -> PathBuf {
        Path::join(self.folder.path(), name)
    }

    /// Waits until `condition` holds.
    pub async fn until(&self, what: &str, patience: Duration, condition: impl Fn(&Self) -> bool) -> anyhow::Result<()> {
        let deadline = Instant::now() + patience;
        while !condition(self) {
            ensure!(Instant::now() < deadline, "not within {patience:?}: {what}");
            tokio::time::sleep(POLL).await;
        }
        Ok(())
    }
}
