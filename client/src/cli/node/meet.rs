//! `potluck node meet`: gives a running node the current address of a member, after it has lost contact with the
//! cluster.

use std::path::Path;

use clap::Args;
use potluck_node::admin::setup;
use potluck_proto::human::{Address, NODE_PORT, ParseValueError};

use super::{DataDirArgs, EXIT_OK};

/// Options of `meet`.
#[derive(Debug, Args)]
pub(crate) struct MeetArgs {
    #[command(flatten)]
    pub(super) data_dir: DataDirArgs,
    /// The present name or address of a member whose port is open: HOST or HOST:PORT
    #[arg(required = true, value_parser = parse_address)]
    pub(super) address: Vec<Address>,
}

/// Parses `HOST` or `HOST:PORT`.
pub(super) fn parse_address(text: &str) -> Result<Address, ParseValueError> {
    Address::parse(text, NODE_PORT)
}

pub(super) async fn meet(data: &Path, addresses: &[Address]) -> anyhow::Result<u8> {
    say!(
        "This node has reached {}, and tells the other members where that is.",
        setup::contact_member(data, addresses).await?
    );
    Ok(EXIT_OK)
}
