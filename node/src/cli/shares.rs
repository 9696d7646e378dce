//! `potluck node shares`: whether each member may take only what it brings.

use std::io;
use std::path::Path;

use clap::Args;
use potluck_proto::decree::Ruling;
use potluck_proto::durable;
use potluck_proto::key::SecretKey;
use potluck_proto::member::MemberTable;
use potluck_proto::wire::admin;
use prost::Message;

use super::{DONE, Operator, Own};
use crate::config::Switch;
use crate::identity::TABLE;

/// Options of `shares`.
#[derive(Debug, Args)]
pub struct SharesArgs {
    #[command(flatten)]
    own: Own,
    /// "on" or "off". Default: only say which it is
    switch: Option<Switch>,
}

/// Switches shares on in a cluster that has not run yet.
pub(super) fn begin(data: &Path, cluster: &SecretKey) -> io::Result<()> {
    let table = MemberTable::new(cluster.public().into()).decree(cluster.into(), [Ruling::Shares(true)]);
    durable::replace(&data.join(TABLE), &table.encode_to_vec())
}

pub(super) async fn run(args: SharesArgs) -> anyhow::Result<u8> {
    let operator = Operator::connect(&args.own.data)?;
    if let Some(switch) = args.switch {
        operator.admin(admin::Kind::Shares(admin::Shares { on: switch == Switch::On })).await?;
    }
    let table = operator.members().await?;
    operator.close().await;
    if !table.has_shares() {
        say!("Shares are off: only quotas limit the vaults.");
        return Ok(DONE);
    }
    say!("Shares are on: 'potluck status' shows them. What is stored already stays.");
    for cert in table.vaults().filter(|cert| table.owner(&cert.vault()).is_none() && cert.quota() == 0) {
        say!(
            "Vault {0} has no member, so nothing limits it: 'potluck node vaults assign {0} MACHINE'.",
            cert.vault().short()
        );
    }
    Ok(DONE)
}
