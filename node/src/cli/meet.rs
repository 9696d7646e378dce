//! `potluck node meet`: tells a running node where a member is now.

use std::net::SocketAddr;
use std::path::Path;

use clap::Args;
use futures_util::future::join_all;
use potluck_proto::human::{Address, HumanError, NODE_PORT};
use potluck_proto::transport::look_up;
use potluck_proto::wire::admin;

use super::{DONE, Operator, Own};

/// Options of `meet`.
#[derive(Debug, Args)]
pub struct MeetArgs {
    #[command(flatten)]
    pub(super) own: Own,
    /// The present name or address of a member whose port is open: HOST or HOST:PORT
    #[arg(required = true, value_parser = place)]
    pub(super) address: Vec<Address>,
}

pub(super) fn place(text: &str) -> Result<Address, HumanError> {
    Address::read(text, NODE_PORT)
}

/// The addresses of those places that have any. Fails if places are given and none has.
pub(super) async fn addresses(places: &[Address]) -> anyhow::Result<Vec<SocketAddr>> {
    let found = join_all(places.iter().map(look_up)).await;
    match found.first() {
        Some(Err(why)) if found.iter().all(Result::is_err) => anyhow::bail!("{why}"),
        _ => Ok(found.into_iter().flatten().flatten().collect()),
    }
}

pub(super) async fn meet(data: &Path, places: &[Address]) -> anyhow::Result<u8> {
    let addresses = addresses(places).await?.iter().map(ToString::to_string).collect();
    let operator = Operator::connect(data)?;
    let reply = operator.admin(admin::Kind::Meet(admin::Meet { addresses })).await?;
    operator.close().await;
    say!("This node has reached {}, and tells the other members where that is.", reply.text);
    Ok(DONE)
}
