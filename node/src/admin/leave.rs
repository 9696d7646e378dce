//! Begins, follows and calls off the running node's departure.

use std::time::Duration;

use anyhow::{Context, ensure};
use potluck_proto::human::rough;
use potluck_proto::wire::{self, admin};
use tokio::time::Instant;

use super::operator::Operator;
use crate::identity;

const WATCH_INTERVAL: Duration = Duration::from_secs(1);

/// Time without progress between two warnings.
const STALL: Duration = Duration::from_secs(60);

pub const CANCEL: &str = "'potluck node leave --cancel' calls the leave off";

pub async fn cancel(operator: &Operator) -> anyhow::Result<()> {
    operator.admin(admin::Kind::Stay(admin::Leave {})).await.context("the leave is not called off").map(drop)
}

/// Why the node could not become empty, in its own words.
pub async fn obstacle(operator: &Operator) -> anyhow::Result<Option<String>> {
    Ok(Some(operator.admin(admin::Kind::Weigh(admin::Leave {})).await?.text).filter(|why| !why.is_empty()))
}

pub async fn begin(operator: &Operator, tell: impl Fn(&str)) -> anyhow::Result<()> {
    let reply = operator.admin(admin::Kind::Leave(admin::Leave {})).await?;
    if !reply.text.is_empty() {
        tell(&format!("{}. {CANCEL}.", reply.text));
    }
    if identity::governs(&operator.data) {
        tell(
            "This node has the cluster's key. Unless another has it too, nobody can invite, evict, or change a quota \
             from now on: give it to one that stays, with its 24 words and 'potluck node restore-key'.",
        );
    }
    Ok(())
}

/// Tells the progress until the node has left. That may take days, and the node goes on if this ends.
pub async fn watch(operator: &Operator, tell: impl Fn(&str)) -> anyhow::Result<()> {
    tell("The node is leaving. Ctrl-C stops only this display; keep the node running until it has left.");
    let mut shown = None;
    let mut moved = Instant::now();
    loop {
        let status =
            operator.status().await.context("cannot show the progress, but the node keeps leaving while it runs")?;
        if status.left {
            return Ok(());
        }
        ensure!(status.leaving, "the leave was called off: the node stays in the cluster");
        if shown != Some(status.shards) {
            (shown, moved) = (Some(status.shards), Instant::now());
            tell(&progress(&status));
        } else if moved.elapsed() >= STALL {
            moved = Instant::now();
            tell(&stalled(&status));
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
        (0, _) => "Too few other nodes have confirmed the departure yet, or damaged shards here hold what is left of \
                   some files: then the node's log says so. Keep the node running."
            .into(),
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
