//! `potluck node leave`: starts the node's departure and reports progress until it may be switched off.

use potluck_node::admin::leave;
use potluck_proto::club::Change;

use super::club::show_first;
use super::{DONE, LeaveArgs, connect};

pub(super) async fn leave(args: LeaveArgs) -> anyhow::Result<u8> {
    let operator = connect(&args.own.data)?;
    if args.cancel {
        leave::cancel(&operator).await?;
        say!("The node stays in the cluster, and gets back the shards that it has given away.");
        return Ok(DONE);
    }
    if !operator.status().await?.leaving {
        show_first(&operator, "Without this machine", Change::Leave(operator.peer.key.into())).await;
    }
    if args.dry_run {
        leave::obstacle(&operator).await?.map_or(Ok(()), |why| Err(anyhow::anyhow!(why)))?;
        say!("Enough other nodes remain for the shards of this one, and they have room.");
        return Ok(DONE);
    }
    let tell = |line: &str| eprintln!("{line}");
    leave::begin(&operator, tell).await?;
    if args.no_wait {
        say!(
            "The node is leaving. Watch it with 'potluck node status', and keep it running until that says that it has left."
        );
        return Ok(DONE);
    }
    leave::watch(&operator, tell).await?;
    say!("The node is empty and has left, and others know: it may be switched off.");
    Ok(DONE)
}
