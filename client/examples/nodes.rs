//! Starts three nodes in this process, stores a file on them, kills one, and reads the file back.
//!
//! `cargo run --example nodes`. All is on loopback and in a temporary folder, as a test of your own would have it.

use std::error::Error;

use potluck_engine::session::{Meta, Progress};
use potluck_engine::{Environment, Home, Protection, Session};
use potluck_node::loopback::LoopbackCluster;

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let folder = tempfile::tempdir()?;
    let mut cluster = LoopbackCluster::start(folder.path(), 3).await?;

    let vault = Home::at(folder.path().join("device")).vault("default")?;
    let token = cluster.invite_vault()?;
    let (session, _sheet) = Session::create(&Environment::real()?, vault, &token, Protection::Bare, None).await?;
    let mut writer = session.writer().await?;
    let contents = std::io::Cursor::new(vec![7; 100_000]);
    writer.put_file("sevens".into(), Meta { mode: 0o644, mtime_ns: 0 }, contents, &Progress::default()).await?;
    println!("stored; {} of the nodes may fail", writer.commit().await?.losses_survived);

    cluster.kill(0).await;
    let reader = session.reader(&session.state().await?);
    let (_, entry) = reader.lookup("sevens").await?.ok_or("the file is missing")?;
    println!("read {} bytes without the founder", reader.open(entry).read_at(0, 100_000).await?.len());
    session.close().await;
    cluster.stop().await;
    Ok(())
}
