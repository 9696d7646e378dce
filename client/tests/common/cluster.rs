//! A cluster of real nodes for tests, in this process, on loopback and in temporary folders.

#![allow(dead_code, reason = "each test file uses its part")]

use std::io::Cursor;
use std::net::SocketAddr;
use std::time::Duration;

use potluck_engine::local::home::{Home, VaultFolder};
use potluck_engine::session::{Environment, Meta, Progress, Session, Writer};
use potluck_engine::vault::keyfile::Protection;
use potluck_engine::vault::path;
use potluck_engine::vault::sheet::RecoverySheet;
use potluck_node::config::{HttpAddress, Settings};
use potluck_node::identity;
use potluck_node::membership::View;
use potluck_node::membership::invites::{Invite, InviteHash};
use potluck_node::membership::join::join;
use potluck_node::node::Node;
use potluck_node::parts::{Parts, bind_udp, system_clock};
use potluck_proto::human::ByteSize;
use potluck_proto::invite::{InviteKind, InviteToken};
use potluck_proto::stripe::Scheme;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use tempfile::TempDir;

/// The timeout for everything that a test waits for.
const PATIENCE: Duration = Duration::from_secs(60);

pub(crate) fn rng(seed: u64) -> StdRng {
    StdRng::seed_from_u64(seed)
}

pub(crate) fn noise(seed: u64, len: usize) -> Vec<u8> {
    let mut bytes = vec![0; len];
    rng(seed).fill_bytes(&mut bytes);
    bytes
}

/// A cluster on loopback.
pub(crate) struct Cluster {
    pub(crate) folder: TempDir,
    pub(crate) nodes: Vec<Option<Node>>,
}

impl Cluster {
    pub(crate) async fn of(count: usize) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let mut cluster = Self { folder, nodes: Vec::new() };
        for index in 0..count {
            let data = cluster.folder.path().join(format!("node-{index}"));
            let local = SocketAddr::from(([127, 0, 0, 1], 0));
            if index == 0 {
                // Use a fresh key, so that another test's node on a reused port is not mistaken for a member.
                let mut fresh = StdRng::try_from_rng(&mut rand::rngs::SysRng).unwrap();
                identity::found(&data, None, system_clock()(), &mut fresh).unwrap();
            } else {
                let token = cluster.invite(InviteKind::Node, index as u64);
                let mut rng = rng(100 + index as u64);
                join(&data, &token, "", &bind_udp(local), &mut rng).await.unwrap();
            }
            let settings = Settings {
                listen: Some(local),
                http: Some(HttpAddress::Off),
                capacity: Some(ByteSize(8 << 30)),
                ..Settings::default()
            };
            let config = settings.finish(data).unwrap();
            let parts = Parts::real(&config);
            cluster.nodes.push(Some(Node::start(config, parts).await.unwrap()));
        }
        cluster.meet().await;
        cluster
    }

    /// Waits until every node knows and reaches all others.
    async fn meet(&self) {
        let all = self.nodes.len();
        self.all_see("the nodes do not find each other", |members, up| members == all && up == all).await;
    }

    /// Waits until the live nodes have noticed that only `up` nodes are up.
    pub(crate) async fn know_the_dead(&self, up: u64) {
        self.all_see("the dead are not noticed", |_, seen| seen as u64 == up).await;
    }

    /// Waits until `right` accepts every live node's counts of members and of members that are up.
    async fn all_see(&self, failed: &str, right: impl Fn(usize, usize) -> bool) {
        let sees = |view: &View| {
            let up = view.table.members().filter(|record| view.is_up(&record.node())).count();
            right(view.table.members().count(), up)
        };
        let all = async {
            // Check each node in turn, and then again in case one has changed its view meanwhile.
            while !self.nodes.iter().flatten().all(|node| sees(&node.membership().view())) {
                for node in self.nodes.iter().flatten() {
                    node.membership().watch().wait_for(|view| sees(view)).await.unwrap();
                }
            }
        };
        assert!(tokio::time::timeout(PATIENCE, all).await.is_ok(), "{failed}");
    }

    pub(crate) fn invite(&self, kind: InviteKind, seed: u64) -> InviteToken {
        let node = self.nodes[0].as_ref().unwrap();
        let mut secret = [0; 16];
        rng(1000 + seed).fill_bytes(&mut secret);
        let now_s = system_clock()() / 1000;
        node.invites().add(&[Invite::new(InviteHash::of_secret(&secret), kind, "", 0, now_s + 3600)], now_s).unwrap();
        InviteToken {
            kind,
            cluster: node.identity().cert.cluster(),
            inviter: node.identity().node(),
            secret,
            expires_s: now_s + 3600,
            addresses: vec![node.endpoint().local_address()],
        }
    }

    /// Another vault's folder, as on another machine.
    pub(crate) fn machine(&self, name: &str) -> VaultFolder {
        Home::at(self.folder.path().join(name)).vault("test").unwrap()
    }

    pub(crate) async fn vault(&self, machine: &str, scheme: Option<&str>) -> (Session, RecoverySheet) {
        let scheme: Option<Scheme> = scheme.map(|scheme| scheme.parse().unwrap());
        let env = Environment::real().unwrap();
        let token = self.invite(InviteKind::Vault, 77);
        let folder = self.machine(machine);
        Session::create(&env, folder, &token, Protection::Bare, scheme).await.unwrap()
    }

    pub(crate) async fn kill(&mut self, index: usize) {
        self.nodes[index].take().unwrap().kill().await;
    }

    pub(crate) async fn end(self) {
        for node in self.nodes.into_iter().flatten() {
            node.kill().await;
        }
    }
}

pub(crate) async fn put(writer: &mut Writer, path: &str, bytes: &[u8]) {
    let meta = Meta { mode: 0o644, mtime_ns: 7 };
    writer.put_file(path::file(path).unwrap(), meta, Cursor::new(bytes.to_vec()), &Progress::default()).await.unwrap();
}
