//! The task that detects a *rival*: another process with this node's key, as after copying a data folder.
//!
//! The sign is a member record with this node's id that this process did not sign. Two such processes would undo each
//! other's gossip and records forever. So a process that has just started exits if the other is older. If it cannot
//! reach the other, both log the conflict and *supersede* the other's record with a newer one, at a limited rate. When
//! one stops, peers then reach the other.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use potluck_proto::member::SignedRecord;
use potluck_proto::member::peer::Peer;
use potluck_proto::wire::{self, reply, request};
use rand::RngExt;
use tokio::sync::watch;
use tokio::time::Instant;

use super::Network;
use crate::context::StopReason;
use crate::membership::backoff::Backoff;
use crate::membership::own_record::Renewal;
use crate::vaults::heads::HeadReplicas;

/// This soon after a start, an unknown newer record may only mean that the folder was restored from an older copy. Once
/// that record is superseded, only a running process can make another.
const RESTORE_WINDOW: Duration = Duration::from_secs(15);

/// After this long without a rival's record, the next one is superseded at once.
const QUIET_PERIOD: Duration = Duration::from_secs(120);

/// A node yields to an older process only this soon after its start, since a rival can claim any age.
const MAX_AGE_TO_YIELD: Duration = Duration::from_secs(600);

/// The timeout for asking the rival for its uptime.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// The time between two errors about the same rival.
const LOG_INTERVAL: Duration = Duration::from_secs(600);

/// Reports and supersedes records of this node that this process did not sign, until `stop` is set.
pub(crate) async fn run(network: Arc<Network>, heads: Arc<HeadReplicas>, mut stop: watch::Receiver<bool>) {
    let mut changes = network.membership.watch();
    let mut pace = Backoff::new(QUIET_PERIOD);
    let mut rng = network.ctx.rng();
    let mut last_logged: Option<(Vec<SocketAddr>, Instant)> = None;
    loop {
        tokio::select! {
            biased;
            _ = stop.wait_for(|stop| *stop) => return,
            _ = changes.changed() => {}
            () = network.membership.outlived() => {}
        }
        let rival = network.membership.rival();
        // Gossip may also report that peers know a later start of this node. A new record fixes that too.
        let outlived = network.membership.take_outlived();
        if rival.is_none() && !outlived {
            continue;
        }
        let wait = pace.wait(Instant::now(), rng.random());
        if rival.is_some() {
            // The other process may have acknowledged heads that this one lacks.
            heads.mark_forgotten().await;
        }
        if let Some(rival) = rival
            && report(&network, &rival, pace.attempts(), &mut last_logged)
            && network.ctx.uptime() < MAX_AGE_TO_YIELD
            && is_older(&network, &rival).await
        {
            tracing::error!(there = ?rival.addresses, "this node runs already, and has for longer there: this process ends");
            network.ctx.end(StopReason::KeyInUse);
            return;
        }
        tokio::select! {
            biased;
            _ = stop.wait_for(|stop| *stop) => return,
            () = tokio::time::sleep(wait) => {}
        }
        let shared = network.clone();
        match network.ctx.executor.run(move || shared.record.renew(Renewal::NewLife)).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => tracing::error!(%error, "this node's record cannot be written to disk"),
            Err(error) => tracing::error!(%error, "this node's record cannot be written to disk"),
        }
    }
}

/// Returns whether the other process answers, and has run for longer than this one.
async fn is_older(network: &Network, rival: &SignedRecord) -> bool {
    let peer = Peer { key: network.ctx.identity.key.public(), addresses: rival.addresses.clone() };
    let call = request::Kind::Status(wire::Status::default());
    match network.ctx.endpoint.call(&peer, call, Vec::new(), CALL_TIMEOUT).await {
        Ok((reply::Kind::Status(status), _)) => u128::from(status.uptime_ms) > network.ctx.uptime().as_millis(),
        Ok(_) => false,
        Err(error) => {
            tracing::debug!(%error, "the other process with this node's key does not answer");
            false
        }
    }
}

/// Logs the conflict. Returns false if the record is only from this node's own past. `row` is the number of conflicts
/// in a row, including this one.
fn report(
    network: &Network,
    rival: &SignedRecord,
    row: u32,
    last_logged: &mut Option<(Vec<SocketAddr>, Instant)>,
) -> bool {
    let here = network.membership.last_signed_record().map(|made| made.addresses.clone()).unwrap_or_default();
    // A first conflict is put down to a restored folder if it comes soon after the start or has this node's addresses.
    // A real rival will sign again, and is reported then.
    if row == 1 && (network.ctx.uptime() < RESTORE_WINDOW || rival.addresses == here) {
        tracing::warn!(
            here = ?here, there = ?rival.addresses,
            "others know a newer record of this node than its folder: the folder is an older copy"
        );
        return false;
    }
    network.ctx.metrics.identity_conflicts.inc();
    network.membership.set_rival_addresses(rival.addresses.clone());
    let now = Instant::now();
    let known = last_logged.as_ref().is_some_and(|(there, at)| *there == rival.addresses && now - *at < LOG_INTERVAL);
    if !known {
        tracing::error!(
            here = ?here, there = ?rival.addresses,
            "this node's key is in use elsewhere: two machines must not run copies of one data folder; stop one of them"
        );
        *last_logged = Some((rival.addresses.clone(), now));
    }
    true
}
