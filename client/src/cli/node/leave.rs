//! `potluck node leave`: starts the node's departure and reports progress until it may be switched off.

use clap::Args;
use potluck_node::admin::leave;
use potluck_proto::capacity::cluster::ClusterChange;

use super::scheme::print_preview;
use super::{DataDirArgs, EXIT_OK, connect};

/// Options of `leave`.
#[derive(Debug, Args)]
pub(crate) struct LeaveArgs {
    #[command(flatten)]
    data_dir: DataDirArgs,
    /// Do not wait until the node is empty
    #[arg(long)]
    no_wait: bool,
    /// Only test whether the other nodes are enough for the shards, and have room for them
    #[arg(long, conflicts_with = "no_wait")]
    dry_run: bool,
    /// Call off a leave that has not ended yet: the node stays, and gets its shards back
    #[arg(long, conflicts_with_all = ["no_wait", "dry_run"])]
    cancel: bool,
}

pub(super) async fn leave(args: LeaveArgs) -> anyhow::Result<u8> {
    let admin_client = connect(&args.data_dir.data)?;
    if args.cancel {
        leave::cancel(&admin_client).await?;
        say!("The node stays in the cluster, and gets back the shards that it has given away.");
        return Ok(EXIT_OK);
    }
    if !admin_client.status().await?.leaving {
        print_preview(&admin_client, "Without this machine", ClusterChange::Leave(admin_client.peer.key.into())).await;
    }
    if args.dry_run {
        if let Some(obstacle) = leave::find_blocker(&admin_client).await? {
            anyhow::bail!(obstacle);
        }
        say!("Enough other nodes remain for the shards of this one, and they have room.");
        return Ok(EXIT_OK);
    }

    let report = |line: &str| eprintln!("{line}");
    leave::begin(&admin_client, report).await?;
    if args.no_wait {
        say!(
            "The node is leaving. Watch it with 'potluck node status', and keep it running until that says that it has left."
        );
        return Ok(EXIT_OK);
    }
    leave::watch(&admin_client, report).await?;
    say!("The node is empty and has left, and others know: it may be switched off.");
    Ok(EXIT_OK)
}
