//! `potluck node meet`: tells a running node where a member is now.

use std::path::Path;

use clap::Args;
use potluck_node::admin::setup;
use potluck_proto::human::{Address, HumanError, NODE_PORT};

use super::{DONE, Own};

/// Options of `meet`.
#[derive(Debug, Args)]
pub(crate) struct MeetArgs {
    #[command(flatten)]
    pub(super) own: Own,
    /// The present name or address of a member whose port is open: HOST or HOST:PORT
    #[arg(required = true, value_parser = place)]
    pub(super) address: Vec<Address>,
}

pub(super) fn place(text: &str) -> Result<Address, HumanError> {
    Address::read(text, NODE_PORT)
}

pub(super) async fn meet(data: &Path, places: &[Address]) -> anyhow::Result<u8> {
    say!("This node has reached {}, and tells the other members where that is.", setup::meet(data, places).await?);
    Ok(DONE)
}
