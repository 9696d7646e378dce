//! Starts three nodes in this process, stores a file on them, kills one, and reads the file back.
//!
//! `cargo run --example nodes`. All is on loopback and in a temporary folder, as a test of your own would have it.

use std::error::Error;
use std::net::SocketAddr;
use std::time::Duration;

use potluck_engine::session::{Meta, Progress};
use potluck_engine::{Environment, Home, Protection, Session};
use potluck_node::config::{HttpAddress, Settings};
use potluck_node::identity;
use potluck_node::membership::View;
use potluck_node::membership::invites::{Invite, InviteHash};
use potluck_node::membership::join::join;
use potluck_node::node::Node;
use potluck_node::parts::{Parts, bind_udp, system_clock};
use potluck_proto::invite::{InviteKind, InviteToken};
use rand::rngs::StdRng;

const NODES: usize = 3;

/// A token of the `founder` that holds for a minute.
fn invite(founder: &Node, kind: InviteKind) -> Result<InviteToken, Box<dyn Error>> {
    let secret = rand::random::<[u8; 16]>();
    let now_s = system_clock()() / 1000;
    let cluster = founder.identity().cert.cluster();
    let inviter = founder.identity().node();
    let expires_s = now_s + 60;
    founder.invites().add(&[Invite::new(InviteHash::of_secret(&secret), kind, "", 0, expires_s)], now_s)?;
    Ok(InviteToken { kind, cluster, inviter, secret, expires_s, addresses: vec![founder.endpoint().local_address()] })
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let folder = tempfile::tempdir()?;
    let loopback = SocketAddr::from(([127, 0, 0, 1], 0));
    let mut nodes = Vec::new();
    let mut rng = rand::make_rng::<StdRng>();
    for number in 0..NODES {
        let data = folder.path().join(format!("node-{number}"));
        match nodes.first() {
            None => drop(identity::found(&data, None, system_clock()(), &mut rng)?),
            Some(founder) => {
                drop(join(&data, &invite(founder, InviteKind::Node)?, "", &bind_udp(loopback), &mut rng).await?)
            }
        }
        let config =
            Settings { listen: Some(loopback), http: Some(HttpAddress::Off), ..Settings::default() }.finish(data)?;
        let parts = Parts::real(&config);
        nodes.push(Node::start(config, parts).await?);
    }
    let sees_all = |view: &View| view.table.members().filter(|member| view.is_up(&member.node())).count() == NODES;
    for node in &nodes {
        tokio::time::timeout(Duration::from_secs(60), node.membership().watch().wait_for(|view| sees_all(view)))
            .await??;
    }

    let vault = Home::at(folder.path().join("device")).vault("default")?;
    let token = invite(&nodes[0], InviteKind::Vault)?;
    let (session, _sheet) = Session::create(&Environment::real()?, vault, &token, Protection::Bare, None).await?;
    let mut writer = session.writer().await?;
    let contents = std::io::Cursor::new(vec![7; 100_000]);
    writer.put_file("sevens".into(), Meta { mode: 0o644, mtime_ns: 0 }, contents, &Progress::default()).await?;
    println!("stored; {} of the nodes may fail", writer.commit().await?.losses_survived);

    nodes.remove(0).kill().await;
    let reader = session.reader(&session.state().await?);
    let (_, entry) = reader.lookup("sevens").await?.ok_or("the file is missing")?;
    println!("read {} bytes without the founder", reader.open(entry).read_at(0, 100_000).await?.len());
    session.close().await;
    for node in nodes {
        node.stop().await;
    }
    Ok(())
}
