//! `potluck node shares`: shows or sets whether each member's storage is limited to a *share*, which follows from the
//! space that the member contributes. A *quota* is a fixed limit for one vault.

use clap::Args;
use potluck_node::config::Switch;
use potluck_proto::wire::admin;

use super::{DataDirArgs, EXIT_OK};

/// Options of `shares`.
#[derive(Debug, Args)]
pub(crate) struct SharesArgs {
    #[command(flatten)]
    own: DataDirArgs,
    /// "on" or "off". Default: only say which it is
    switch: Option<Switch>,
}

pub(super) async fn run(args: SharesArgs) -> anyhow::Result<u8> {
    let operator = super::connect(&args.own.data)?;
    if let Some(switch) = args.switch {
        operator.admin(admin::Kind::Shares(admin::Shares { on: switch == Switch::On })).await?;
    }
    let table = operator.members().await?;
    operator.close().await;
    if !table.admin_records().has_shares() {
        say!("Shares are off: only quotas limit the vaults.");
        return Ok(EXIT_OK);
    }
    say!("Shares are on: 'potluck status' shows them. What is stored already stays.");
    for cert in table.vaults().filter(|cert| table.admin_records().owner(&cert.vault()).is_none() && cert.quota() == 0)
    {
        say!(
            "Vault {0} has no member, so nothing limits it: 'potluck node vaults assign {0} MACHINE'.",
            cert.vault().short()
        );
    }
    Ok(EXIT_OK)
}
