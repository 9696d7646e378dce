//! Sends a stripe's data out of the house once: a node there makes the parity and passes the shards on.
//!
//! A helper's word counts for nothing. A shard is placed when its holder has proved it, and the put then sends the
//! others itself: those for this house, for older nodes, and all that the helper has not delivered in time.

mod schedule;

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use potluck_net::frame_time;
use potluck_proto::id::NodeId;
use potluck_proto::stripe::SignedHeader;
use potluck_proto::sync::Mutex;
use potluck_proto::wire::{self, reply, request};
use tokio::time::{Instant, sleep, timeout};

use self::schedule::{Load, Offer, Ticket, WriteSchedule};
use super::Cluster;
use super::calls::LOOK;
use super::members::View;
use super::placing::Placing;

/// A stripe with fewer bytes goes directly and at once. A commit may wait for it.
const SMALL: u32 = 1 << 20;

/// Most helpers that are asked whether they are ready for one stripe, and the time for each answer.
const ASKED: (usize, Duration) = (4, Duration::from_secs(5));

#[derive(Default)]
pub(super) struct Helpers(Mutex<WriteSchedule>);

/// A stripe's place among those of its writer.
#[derive(Clone, Copy)]
pub(crate) struct Flow<'a> {
    /// The writer has more to send.
    pub(crate) is_followed: bool,
    /// May be called when the stripe has mostly left this machine, also more than once.
    pub(crate) left: &'a (dyn Fn(Departure) + Sync),
}

impl Flow<'_> {
    pub(crate) const ALONE: Self = Self { is_followed: false, left: &|_| () };
}

/// Where a stripe has gone.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Departure {
    ToHolders,
    ToHelper,
}

/// A stripe in the schedule, until this is dropped.
pub(super) struct Passage<'a> {
    schedule: &'a Mutex<WriteSchedule>,
    ticket: Ticket,
    /// The shards for other houses, with their nodes.
    far: Vec<(usize, NodeId)>,
}

impl Passage<'_> {
    /// Frees the uplink once most shards have arrived. The others may wait for their holders' own lines.
    pub(super) fn follow(&self, placing: &Placing) {
        if 2 * self.missing(placing) < self.far.len() {
            self.schedule.lock().left(self.ticket, Instant::now());
        }
    }

    fn missing(&self, placing: &Placing) -> usize {
        let taken = placing.taken();
        self.far.iter().filter(|(index, _)| taken.iter().all(|(other, _)| other != index)).count()
    }
}

impl Drop for Passage<'_> {
    fn drop(&mut self) {
        self.schedule.lock().forget(self.ticket, Instant::now());
    }
}

impl Cluster {
    /// Waits for a large stripe's turn on the uplink. Has a helper place the shards for other houses, if that saves
    /// time, and enters the proved ones in `placing`.
    pub(super) async fn seek_help(
        &self,
        view: &View,
        header: &SignedHeader,
        shards: &[Bytes],
        &wire::PutShard { live_set, enrolls, .. }: &wire::PutShard,
        placing: &mut Placing,
        flow: Flow<'_>,
    ) -> Option<Passage<'_>> {
        let schedule = &self.helpers.0;
        let k = header.scheme.k();
        let mut far = placing.first_choice(Instant::now());
        far.retain(|(_, node)| view.up.contains(node) && !self.calls.is_in_house(node));
        // Nothing proves which live set a helper has named, so it gets only stripes whose header says that.
        if header.data_len < SMALL || far.len() <= k || live_set > header.born {
            return None;
        }
        let data = header.data_len as usize;
        let shard = header.shard_len as usize;
        let load = Load { data, shard, far: far.len(), is_followed: flow.is_followed };
        let offers = self.offers(view, &far);
        let ticket = schedule.lock().arrive(load, Instant::now());
        let passage = Passage { schedule, ticket, far };
        // Each stripe before this one has a deadline.
        while !schedule.lock().may_leave(ticket, &offers, Instant::now()) {
            sleep(LOOK).await;
        }

        let patience = schedule.lock().patience(&load);
        let mut call = wire::Spread {
            header: header.bytes().clone(),
            enrolls,
            targets: vec![Bytes::new(); shards.len()],
            patience_ms: u32::try_from(patience.as_millis()).unwrap_or(u32::MAX),
        };
        passage.far.iter().for_each(|(index, node)| call.targets[*index] = Bytes::copy_from_slice(node.as_bytes()));
        let Some(helper) = self.first_ready(ticket, &offers, &call).await else { return Some(passage) };
        if self.spread(helper, &call, Bytes::from(shards[..k].concat()).slice(..data), frame_time(data)).await {
            schedule.lock().left(ticket, Instant::now());
            (flow.left)(Departure::ToHelper);
            let recalled = async {
                while !schedule.lock().recalls(ticket, Instant::now()) {
                    sleep(LOOK).await;
                }
            };
            // Whatever the helper answers, and if it does not, the proofs decide.
            tokio::select! {
                biased;
                _ = self.spread(helper, &call, Bytes::new(), patience) => {}
                () = recalled => {}
            }
            let proofs = passage.far.iter().map(|&(index, node)| async move {
                let proof = self.calls.unless_silent(node, async { Ok(self.challenge(header, node, index).await) });
                matches!(proof.await, Ok(Some(true))).then_some((index, node))
            });
            join_all(proofs).await.into_iter().flatten().for_each(|(index, node)| placing.proved(index, node));
        }
        let missing = passage.missing(placing);
        tracing::debug!(stripe = %header.id().short(), helper = %helper.short(), missing, "a helper has ended");
        schedule.lock().helped(ticket, missing, Instant::now());
        Some(passage)
    }

    /// The connected nodes in other houses that help. One that is among the `far` holders has a shard less to send.
    fn offers(&self, view: &View, far: &[(usize, NodeId)]) -> Vec<Offer> {
        let helps = |node: &&NodeId| view.table.advertisement(node).is_some_and(|signed| signed.capabilities.helps);
        let offer = |node: &NodeId| {
            let shards = far.iter().filter(|(_, holder)| holder != node).count();
            let round_trip = self.calls.round_trip(node)?;
            let is_apart = !self.calls.is_relayed(node) && !self.calls.is_in_house(node);
            is_apart.then_some(Offer { node: *node, shards, round_trip })
        };
        view.up.iter().filter(helps).filter_map(offer).collect()
    }

    /// Starts a stripe's departure. Returns its helper, unless it goes directly.
    async fn first_ready(&self, ticket: Ticket, offers: &[Offer], call: &wire::Spread) -> Option<NodeId> {
        for _ in 0..ASKED.0 {
            let helper = self.helpers.0.lock().route(ticket, offers, Instant::now())?;
            if self.spread(helper, call, Bytes::new(), ASKED.1).await {
                return Some(helper);
            }
            self.helpers.0.lock().declined(ticket, helper, Instant::now());
        }
        None
    }

    /// Whether a helper says in time that it is ready. A late one does not count as away.
    async fn spread(&self, helper: NodeId, call: &wire::Spread, data: Bytes, patience: Duration) -> bool {
        let call = self.calls.call(helper, request::Kind::Spread(call.clone()), data, 2 * patience);
        let answer = timeout(patience, self.calls.unless_silent(helper, call)).await;
        matches!(answer, Ok(Ok((reply::Kind::Spread(reply), _))) if reply.ready)
    }
}
