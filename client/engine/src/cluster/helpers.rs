//! Sends a stripe's data out of the house once: a node there makes the parity and passes the shards on.
//!
//! A helper's word counts for nothing. A shard is placed when its holder has proved it, and the put then sends the
//! others itself: those for this house, for older nodes, and all that the helper has not delivered in time.

mod turns;

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use potluck_proto::id::NodeId;
use potluck_proto::stripe::SignedHeader;
use potluck_proto::sync::Mutex;
use potluck_proto::transport::frame_time;
use potluck_proto::wire::{self, reply, request};
use tokio::sync::MutexGuard;
use tokio::time::{Instant, timeout};

use self::turns::Turns;
use super::Cluster;
use super::members::View;
use super::placing::Placing;

/// A stripe with fewer bytes is not worth the further round trips.
const SMALL: u32 = 256 << 10;

/// A stripe with fewer bytes goes directly if the line is taken. A commit may wait for it.
const URGENT: u32 = 1 << 20;

/// A stripe with so many bytes shows how fast the line is.
const LARGE: u32 = 4 << 20;

/// Most helpers that are asked whether they are ready for one stripe, and the time for each answer.
const ASKED: (usize, Duration) = (4, Duration::from_secs(5));

#[derive(Default)]
pub(super) struct Helpers {
    turns: Mutex<Turns>,
    /// Stripes leave one after the other. If they left together, the line would idle while all their helpers work.
    line: tokio::sync::Mutex<()>,
}

/// A direct put that has the line to itself, to measure it.
pub(super) struct Trial<'a> {
    helpers: &'a Helpers,
    _line: MutexGuard<'a, ()>,
    began: Instant,
    shards: Vec<(usize, NodeId)>,
    shard_len: usize,
}

impl Trial<'_> {
    pub(super) fn end(self, placing: &Placing) {
        let taken = placing.taken().iter().filter(|shard| self.shards.contains(shard)).count();
        self.helpers.turns.lock().direct_rate = Some(rate(taken * self.shard_len, self.began));
    }
}

fn rate(bytes: usize, began: Instant) -> f64 {
    bytes as f64 / began.elapsed().as_secs_f64().max(1e-3)
}

impl Cluster {
    /// Has a helper place the shards for other houses, if that saves bytes, and enters the proved ones in `placing`.
    pub(super) async fn seek_help(
        &self,
        view: &View,
        header: &SignedHeader,
        shards: &[Bytes],
        &wire::PutShard { sweep, enrolls, .. }: &wire::PutShard,
        placing: &mut Placing,
        left: &(dyn Fn() + Sync),
    ) -> Option<Trial<'_>> {
        let (Helpers { turns, line }, k, shard_len) = (&*self.helpers, header.scheme.k(), header.shard_len as usize);
        let habits = |node: &NodeId| view.table.whereabouts(node).map(|signed| signed.habits).unwrap_or_default();
        // Nothing proves which sweep a helper has named, so it gets only stripes whose header says that.
        if header.data_len < SMALL || sweep > header.born {
            return None;
        }
        let mut far = placing.first_choice(Instant::now());
        far.retain(|(_, node)| habits(node).takes_help && view.up.contains(node) && !self.calls.is_in_house(node));
        if far.len() <= k {
            return None;
        }
        let line = if header.data_len < URGENT { line.try_lock().ok()? } else { line.lock().await };
        let (saved, peak) = ((far.len() - k) as f64 / shards.len() as f64, self.calls.uplink.peak());
        let pays = |node: &NodeId| self.calls.round_trip(node).is_some_and(|time| turns.lock().pays(saved, time, peak));
        let can_help = |node: &NodeId| habits(node).helps && !self.calls.is_relayed(node) && pays(node);
        let helpers = far.iter().map(|(_, node)| *node).filter(can_help).collect();
        let helpers = turns.lock().order(helpers, Instant::now());
        if !helpers.is_empty() && header.data_len >= LARGE && turns.lock().is_trial() {
            return Some(Trial { helpers: &self.helpers, _line: line, began: Instant::now(), shards: far, shard_len });
        }
        let targets = vec![Bytes::new(); shards.len()];
        let mut call = wire::Spread { header: header.bytes().clone(), enrolls, targets, patience_ms: 0 };
        far.iter().for_each(|(index, node)| call.targets[*index] = Bytes::copy_from_slice(node.as_bytes()));
        let helper = self.first_ready(&helpers, &call).await?;

        let (data, began) = (Bytes::from(shards[..k].concat()).slice(..header.data_len as usize), Instant::now());
        if self.hand_over(helper, &call, data, line).await {
            left();
            let patience = turns.lock().patience(far.len() * shard_len, began.elapsed(), helpers.len());
            // Whatever the helper answers, and if it does not, the proofs decide.
            self.spread(helper, &call, Bytes::new(), patience).await;
            let proofs = far.iter().map(|&(index, node)| async move {
                let proof = self.calls.unless_silent(node, async { Ok(self.challenge(header, node, index).await) });
                matches!(proof.await, Ok(Some(true))).then_some((index, node))
            });
            join_all(proofs).await.into_iter().flatten().for_each(|(index, node)| placing.proved(index, node));
        }
        let placed = placing.taken().len();
        tracing::debug!(stripe = %header.id().short(), helper = %helper.short(), placed, "a helper has ended");
        turns.lock().ended(helper, placed > k, Instant::now());
        None
    }

    async fn first_ready(&self, helpers: &[NodeId], call: &wire::Spread) -> Option<NodeId> {
        for &helper in helpers.iter().take(ASKED.0) {
            self.helpers.turns.lock().asked(helper, Instant::now());
            if self.spread(helper, call, Bytes::new(), ASKED.1).await {
                return Some(helper);
            }
        }
        None
    }

    /// Uploads the data, and measures the line. Returns whether the helper has taken it.
    async fn hand_over(&self, helper: NodeId, call: &wire::Spread, data: Bytes, line: MutexGuard<'_, ()>) -> bool {
        let (began, len) = (Instant::now(), data.len());
        let is_taken = self.spread(helper, call, data, frame_time(len)).await;
        drop(line);
        if is_taken {
            self.helpers.turns.lock().rate = Some(rate(len, began));
        }
        is_taken
    }

    /// Whether a helper says in time that it is ready. A late one does not count as away.
    async fn spread(&self, helper: NodeId, call: &wire::Spread, data: Bytes, patience: Duration) -> bool {
        let call = self.calls.call(helper, request::Kind::Spread(call.clone()), data, 2 * patience);
        let answer = timeout(patience, self.calls.unless_silent(helper, call)).await;
        matches!(answer, Ok(Ok((reply::Kind::Spread(reply), _))) if reply.ready)
    }
}
