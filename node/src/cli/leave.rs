//! `potluck node leave`: starts the node's departure and reports progress until it may be switched off.

use std::time::Duration;

use anyhow::Context;
use potluck_proto::club::Change;
use potluck_proto::wire::{self, admin};
use tokio::time::Instant;

use super::club::show_first;
use super::{DONE, LeaveArgs, Operator};
use crate::identity;
use potluck_proto::human::rough;

const WATCH_INTERVAL: Duration = Duration::from_secs(1);

/// Time without progress between two warnings.
const STALL: Duration = Duration::from_secs(60);

pub(super) const CANCEL: &str = "'potluck node leave --cancel' calls the leave off";

pub(super) async fn leave(args: LeaveArgs) -> anyhow::Result<u8> {
    let operator = Operator::connect(&args.own.data)?;
    if args.cancel {
        operator.admin(admin::Kind::Stay(admin::Leave {})).await.context("the leave is not called off")?;
        say!("The node stays in the cluster, and gets back the shards that it has given away.");
        return Ok(DONE);
    }
    if !args.foreseen && !operator.status().await?.leaving {
        show_first(&operator, "Without this machine", Change::Leave(operator.peer.key.into())).await;
    }
    if args.dry_run {
        let why = operator.admin(admin::Kind::Weigh(admin::Leave {})).await?.text;
        anyhow::ensure!(why.is_empty(), why);
        say!("Enough other nodes remain for the shards of this one, and they have room.");
        return Ok(DONE);
    }
    let reply = operator.admin(admin::Kind::Leave(admin::Leave {})).await?;
    if !reply.text.is_empty() {
        eprintln!("{}. {CANCEL}.", reply.text);
    }
    if identity::governs(&args.own.data) {
        eprintln!(
            "This node has the cluster's key. Unless another has it too, nobody can invite, evict, or change a quota from now on: give it to one \
             that stays, with its 24 words and 'potluck node restore-key'."
        );
    }
    if args.no_wait {
        say!(
            "The node is leaving. Watch it with 'potluck node status', and keep it running until that says that it has left."
        );
        return Ok(DONE);
    }
    eprintln!("The node is leaving. Ctrl-C stops only this display; keep the node running until it has left.");
    let mut shown = None;
    let mut moved = Instant::now();
    loop {
        let status =
            operator.status().await.context("cannot show the progress, but the node keeps leaving while it runs")?;
        if status.left {
            say!("The node is empty and has left, and others know: it may be switched off.");
            return Ok(DONE);
        }
        anyhow::ensure!(status.leaving, "the leave was called off: the node stays in the cluster");
        if shown != Some(status.shards) {
            (shown, moved) = (Some(status.shards), Instant::now());
            eprintln!("{}", progress(&status));
        } else if moved.elapsed() >= STALL {
            moved = Instant::now();
            eprintln!("{}", stalled(&status));
        }
        tokio::time::sleep(WATCH_INTERVAL).await;
    }
}

fn progress(status: &wire::StatusReply) -> String {
    match status.shards {
        0 => "No shards are left; telling the others".into(),
        1 => format!("1 shard, {} still here", rough(status.used)),
        shards => format!("{shards} shards, {} still here", rough(status.used)),
    }
}

/// Suggests why nothing has changed for [`STALL`].
fn stalled(status: &wire::StatusReply) -> String {
    let reached = status.up.len().saturating_sub(1);
    let minutes = STALL.as_secs() / 60;
    match (status.shards, reached) {
        (_, 0) => "This node reaches no other node: is its network up? Leaving resumes when it is.".into(),
        (0, _) => "Too few other nodes have confirmed the departure yet. Keep the node running.".into(),
        (shards, _) => format!(
            "Nothing has moved for {minutes} min: {shards} shards still need a place. {reached} other nodes are reachable; \
             they may be full, away, or too few to hold each shard of a stripe on a node of its own. {CANCEL}"
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_standstill_is_explained() {
        let of = |shards: u64, up: usize| wire::StatusReply {
            shards,
            up: vec![Default::default(); up],
            ..Default::default()
        };
        assert!(stalled(&of(5, 1)).contains("no other node"));
        assert!(stalled(&of(5, 3)).contains("5 shards") && stalled(&of(5, 3)).contains("2 other nodes"));
        assert!(stalled(&of(0, 3)).contains("Keep the node running"));
        let two = wire::StatusReply { shards: 2, used: 3 << 19, ..Default::default() };
        assert_eq!(progress(&two), "2 shards, 1.6 MB still here");
    }
}
