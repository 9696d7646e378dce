//! The task that keeps this node's vote on the cluster's erasure scheme current. The rules are in `potluck-proto`.
//!
//! A scheme with more parity takes more space. So before it votes for a better scheme, the node reads the other nodes'
//! usage reports ("books"), and checks that the members' data would still fit.
//!
//! A node is *vetted* once it has been a member for long enough to be trusted. While there are enough vetted nodes,
//! only their votes count.

use std::sync::Arc;
use std::time::Duration;

use potluck_proto::capacity::cluster::{CapacityModel, VOTERS_LIMIT};
use potluck_proto::id::NodeId;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::Vaults;
use super::shares::task::collect_reports;
use crate::membership::View;

/// The shortest time between two checks.
const MIN_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The longest time between two checks. Usage and peer scores change without any change of the member table.
const MAX_CHECK_INTERVAL: Duration = Duration::from_secs(3600);

/// A change of scheme that the usage reports have ruled out is checked again after this time, or when the ring changes.
const RETRY_INTERVAL: Duration = Duration::from_secs(600);

/// If too few nodes have sent their usage reports, they are asked again after this time.
const UNANSWERED_RETRY_INTERVAL: Duration = Duration::from_secs(60);

/// Runs until `stop` is set.
pub(crate) async fn run(vaults: Arc<Vaults>, mut stop: watch::Receiver<bool>) {
    tokio::select! {
        biased;
        _ = stop.wait_for(|stop| *stop) => {}
        () = keep_voting(&vaults) => {}
    }
}

/// Recomputes this node's vote whenever the member table or the set of nodes that are up changes.
async fn keep_voting(vaults: &Vaults) {
    let mut views = vaults.membership.watch();
    // The membership state in which the usage reports last ruled out a better scheme, and when that was.
    let mut refused: Option<(Arc<View>, Instant)> = None;
    // Since when the cluster has been waiting for a lost node's successor.
    let mut replacing: Option<Instant> = None;
    // A vote must not count nodes as vetted before their ages have been read.
    vaults.membership.ages_are_known().await;
    loop {
        // Unless this is the only node, first catch up with the changes of the member table.
        if vaults.membership.view().table.records().nth(1).is_some() {
            vaults.membership.caught_up().await;
        }
        let view = views.borrow_and_update().clone();
        // With too many voters, withdraw the vote: planning takes long, and the member table changes all the time.
        if view.ring.nodes().iter().filter(|node| is_voter(&view, node)).count() > VOTERS_LIMIT {
            if vaults.membership.rival().is_none() {
                vaults.membership.vote_on_scheme(None);
            }
            sleep(RETRY_INTERVAL).await;
            continue;
        }
        let mut club = view.layout().clone();
        refused.take_if(|(then, at)| {
            at.elapsed() >= RETRY_INTERVAL || !Arc::ptr_eq(&then.ring, &view.ring) || then.aged != view.aged
        });
        let mut wait = MAX_CHECK_INTERVAL;
        let may_move = refused.is_none() && view.has_majority() && club.has_seen_all_voters(|node| view.is_up(node));
        if may_move && club.has_better_scheme() {
            match with_books(vaults, &view).await {
                // The new scheme has won meanwhile, and the reports already count by it. Compared with the old scheme,
                // they could make this node withdraw its vote.
                Some(_) if vaults.membership.view().layout().scheme() != club.scheme() => continue,
                Some(informed) => {
                    club = informed;
                    tracing::trace!(?club, "a better scheme is weighed");
                    refused = (!club.improve_if_harmless()).then(|| (view.clone(), Instant::now()));
                }
                None => {
                    tracing::debug!("too few nodes have shown their books for a new scheme");
                    wait = UNANSWERED_RETRY_INTERVAL;
                }
            }
        }
        replacing = awaits_replacement(&view, vaults.ctx.now_ms()).then(|| replacing.unwrap_or_else(Instant::now));
        // Do not vote while another process (a rival) uses this node's key: the two would supersede each other's votes
        // forever.
        let may_vote =
            vaults.membership.rival().is_none() && replacing.is_none_or(|since| since.elapsed() >= MAX_CHECK_INTERVAL);
        if may_vote && vaults.membership.vote_on_scheme(club.vote(&view.table, view.me)) {
            tracing::debug!(scheme = %club.scheme(), "voted on the club's scheme");
        }
        // The vote is published in this node's advertisement. Once that exists, limit the rate of checks.
        if view.table.advertisement(&view.me).is_some() {
            sleep(MIN_CHECK_INTERVAL).await;
        }
        let _ = timeout(wait, views.changed()).await;
    }
}

/// Returns whether a node's vote counts. While there are enough vetted nodes, only theirs do.
fn is_voter(view: &View, node: &NodeId) -> bool {
    !view.has_vetted_nodes() || view.is_vetted(node)
}

/// Returns whether a node was replaced or just reported lost, and its successor does not run yet.
///
/// A vote for the narrower scheme of that moment would outlast it, so votes wait for up to `MAX_CHECK_INTERVAL`.
fn awaits_replacement(view: &View, now_ms: u64) -> bool {
    let table = &view.table;
    let recent = table
        .losses()
        .reported_lost()
        .filter(|report| u128::from(now_ms.abs_diff(report.issued_ms)) < MAX_CHECK_INTERVAL.as_millis());
    let gone = Vec::from_iter(
        table.admin_records().replaced_nodes().map(|(node, _)| node).chain(recent.map(|report| report.record.node())),
    );
    let mut zones = gone.iter().filter_map(|node| Some(table.record(node)?.cert.zone()));
    !zones.all(|zone| table.records().any(|record| record.cert.zone() == zone && !gone.contains(&record.node())))
}

/// Returns the cluster's capacity model with the nodes' usage added, or `None` unless most voters report their usage.
/// If members are not limited to a share of the space, the model needs no usage.
async fn with_books(vaults: &Vaults, view: &View) -> Option<CapacityModel> {
    if !view.table.admin_records().has_shares() {
        return Some(view.layout().clone());
    }
    let mut books = collect_reports(vaults, view).await;
    books.retain(|(node, _)| is_voter(view, node));
    let are_enough = 2 * books.len() > view.ring.nodes().iter().filter(|node| is_voter(view, node)).count();
    are_enough.then(|| {
        view.layout().clone().with_usage_reports(&view.table, books.iter().map(|(node, books)| (*node, books)))
    })
}
