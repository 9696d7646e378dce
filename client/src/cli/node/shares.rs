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
    data_dir: DataDirArgs,
    /// "on" or "off". Default: only say which it is
    switch: Option<Switch>,
}

pub(super) async fn run(args: SharesArgs) -> anyhow::Result<u8> {
    let admin_client = super::connect(&args.data_dir.data)?;
    if let Some(switch) = args.switch {
        admin_client.admin(admin::Kind::Shares(admin::Shares { on: switch == Switch::On })).await?;
    }
    let table = admin_client.members().await?;
    admin_client.close().await;
    if !table.admin_records().are_shares_enforced() {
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
