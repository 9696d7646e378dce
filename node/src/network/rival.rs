//! Detects another process with this node's key, by a record of this node that this process did not sign.
//!
//! Two such processes would undo each other's gossip and records forever. A process that has just started exits if the
//! other is older. If it cannot reach the other, both log the conflict and renew their records at a limited rate. So
//! when one stops, peers reach the one that is left.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use potluck_proto::member::SignedRecord;
use potluck_proto::peer::Peer;
use potluck_proto::wire::{self, reply, request};
use rand::RngExt;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::core::{Core, Ended, Renewal};
use crate::membership::pace::Pace;

/// This soon after a start, an unknown newer record may only mean that the folder was restored from an older copy. Once
/// that record is superseded, only a running process can make another.
const RESTORED_TIME: Duration = Duration::from_secs(15);

/// After this long without a rival's record, the next one is superseded at once.
const QUIET: Duration = Duration::from_secs(120);

/// A node yields to an older process only this soon after its start, since a rival can claim any age.
const YOUNG: Duration = Duration::from_secs(600);

/// Timeout for asking the rival for its uptime.
const ASK_DEADLINE: Duration = Duration::from_secs(5);

/// Time between two errors about the same rival.
const SAY_AGAIN: Duration = Duration::from_secs(600);

/// Reports and supersedes records of this node that this process did not sign, until `stop` is set.
pub async fn run(core: Arc<Core>, mut stop: watch::Receiver<bool>) {
    let mut changes = core.membership.watch();
    let mut pace = Pace::new(QUIET);
    let mut rng = core.rng();
    let mut said: Option<(Vec<SocketAddr>, Instant)> = None;
    loop {
        tokio::select! {
            biased;
            _ = stop.wait_for(|stop| *stop) => return,
            _ = changes.changed() => {}
            () = core.membership.outlived() => {}
        }
        let rival = core.membership.rival();
        let outlived = core.membership.take_outlived();
        if rival.is_none() && !outlived {
            continue;
        }
        let wait = pace.wait(Instant::now(), rng.random());
        if rival.is_some() {
            core.heads.have_forgotten().await;
        }
        if let Some(rival) = rival
            && report(&core, &rival, pace.row(), &mut said)
            && core.uptime() < YOUNG
            && is_older(&core, &rival).await
        {
            tracing::error!(there = ?rival.addresses, "this node runs already, and has for longer there: this process ends");
            core.end(Ended::Elsewhere);
            return;
        }
        tokio::select! {
            biased;
            _ = stop.wait_for(|stop| *stop) => return,
            () = tokio::time::sleep(wait) => {}
        }
        let shared = core.clone();
        match core.executor.run(move || shared.renew_record(Renewal::Outdo)).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => tracing::error!(%error, "this node's record cannot be written to disk"),
            Err(error) => tracing::error!(%error, "this node's record cannot be written to disk"),
        }
    }
}

/// Whether the other process answers, and has run for longer than this one.
async fn is_older(core: &Core, rival: &SignedRecord) -> bool {
    let peer = Peer { key: core.identity.key.public(), addresses: rival.addresses.clone() };
    let call = request::Kind::Status(wire::Status::default());
    match core.endpoint.call(&peer, call, Vec::new(), ASK_DEADLINE).await {
        Ok((reply::Kind::Status(status), _)) => u128::from(status.uptime_ms) > core.uptime().as_millis(),
        Ok(_) => false,
        Err(error) => {
            tracing::debug!(%error, "the other process with this node's key does not answer");
            false
        }
    }
}

/// Logs the conflict. Returns false if the record is only from this node's own past.
fn report(core: &Core, rival: &SignedRecord, row: u32, said: &mut Option<(Vec<SocketAddr>, Instant)>) -> bool {
    let here = core.membership.made().map(|made| made.addresses.clone()).unwrap_or_default();
    // A restored node may meet its peers much later. A real rival with the same addresses will sign again.
    if row == 1 && (core.uptime() < RESTORED_TIME || rival.addresses == here) {
        tracing::warn!(
            here = ?here, there = ?rival.addresses,
            "others know a newer record of this node than its folder: the folder is an older copy"
        );
        return false;
    }
    core.metrics.identity_conflicts.inc();
    core.membership.set_key_also_at(rival.addresses.clone());
    let now = Instant::now();
    let known = said.as_ref().is_some_and(|(there, at)| *there == rival.addresses && now - *at < SAY_AGAIN);
    if !known {
        tracing::error!(
            here = ?here, there = ?rival.addresses,
            "this node's key is in use elsewhere: two machines must not run copies of one data folder; stop one of them"
        );
        *said = Some((rival.addresses.clone(), now));
    }
    true
}
