//! Uploads a stripe through a *helper*: a node outside the LAN that computes the parity and forwards the shards. The
//! data then crosses this device's uplink only once.
//!
//! A helper is not trusted. A shard counts as stored only when its holder has proved it. The put sends the rest itself:
//! the shards for nodes on the LAN, and all that the helper has not delivered in time.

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

use self::schedule::{Offer, StripeLoad, Ticket, WriteSchedule};
use super::StripeWriter;
use super::calls::POLL_INTERVAL;
use super::members::View;
use super::placement::Placement;

/// A smaller stripe, in bytes, is sent directly and at once, because a commit may be waiting for it.
const MIN_HELPED_BYTES: u32 = 1 << 20;

/// Most helpers that are asked whether they are ready for one stripe.
const MAX_HELPERS_ASKED: usize = 4;

/// Timeout for a helper's reply that it is ready.
const READY_TIMEOUT: Duration = Duration::from_secs(5);

/// The write schedule that all puts of one client share.
#[derive(Default)]
pub(super) struct Helpers(Mutex<WriteSchedule>);

/// Links a put to the writer's sequence of stripes.
#[derive(Clone, Copy)]
pub(crate) struct Flow<'a> {
    /// The writer has more to send.
    pub(crate) is_followed: bool,
    /// Called when most of the stripe has left this device. It may be called more than once, or never.
    pub(crate) left: &'a (dyn Fn(Departure) + Sync),
}

impl Flow<'_> {
    /// For a stripe that is put on its own.
    pub(crate) const ALONE: Self = Self { is_followed: false, left: &|_| () };
}

/// Where a stripe was sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Departure {
    ToHolders,
    ToHelper,
}

/// A stripe's entry in the write schedule, which is removed on drop.
pub(super) struct ScheduledUpload<'a> {
    schedule: &'a Mutex<WriteSchedule>,
    ticket: Ticket,
    /// The shards for nodes outside the LAN, with those nodes.
    far: Vec<(usize, NodeId)>,
}

impl ScheduledUpload<'_> {
    /// Frees the uplink once most shards have arrived. The rest may be limited by their holders' own links.
    pub(super) fn follow(&self, placement: &Placement) {
        if 2 * self.missing(placement) < self.far.len() {
            self.schedule.lock().left(self.ticket, Instant::now());
        }
    }

    /// Counts the remote shards that are not stored yet.
    fn missing(&self, placement: &Placement) -> usize {
        let taken = placement.taken();
        self.far.iter().filter(|(index, _)| taken.iter().all(|(other, _)| other != index)).count()
    }
}

impl Drop for ScheduledUpload<'_> {
    fn drop(&mut self) {
        self.schedule.lock().forget(self.ticket, Instant::now());
    }
}

impl<'c> StripeWriter<'c> {
    /// Waits for a large stripe's turn on the uplink. If that saves time, has a helper place the remote shards, and
    /// records the proved ones in `placement`. Returns `None` for a stripe that bypasses the schedule.
    pub(super) async fn upload_via_helper(
        self,
        view: &View,
        header: &SignedHeader,
        shards: &[Bytes],
        &wire::PutShard { live_set, enrolls, .. }: &wire::PutShard,
        placement: &mut Placement,
        flow: Flow<'_>,
    ) -> Option<ScheduledUpload<'c>> {
        let schedule = &self.cluster.helpers.0;
        let k = header.scheme.k();
        let mut far = placement.first_choice(Instant::now());
        far.retain(|(_, node)| view.up.contains(node) && !self.cluster.calls.is_in_house(node));
        // Nothing proves which live set a helper has named, so it gets only stripes whose header says that.
        if header.data_len < MIN_HELPED_BYTES || far.len() <= k || live_set > header.born {
            return None;
        }
        let data = header.data_len as usize;
        let shard = header.shard_len as usize;
        let load = StripeLoad { data, shard, far: far.len(), is_followed: flow.is_followed };
        let offers = self.offers(view, &far);
        let ticket = schedule.lock().arrive(load, Instant::now());
        let passage = ScheduledUpload { schedule, ticket, far };
        // This ends, because each stripe ahead of this one has a deadline.
        while !schedule.lock().may_leave(ticket, &offers, Instant::now()) {
            sleep(POLL_INTERVAL).await;
        }

        let time_limit = schedule.lock().time_limit(&load);
        let mut call = wire::Spread {
            header: header.bytes().clone(),
            enrolls,
            targets: vec![Bytes::new(); shards.len()],
            patience_ms: u32::try_from(time_limit.as_millis()).unwrap_or(u32::MAX),
        };
        for (index, node) in &passage.far {
            call.targets[*index] = Bytes::copy_from_slice(node.as_bytes());
        }
        let Some(helper) = self.first_ready(ticket, &offers, &call).await else { return Some(passage) };
        if self.spread(helper, &call, Bytes::from(shards[..k].concat()).slice(..data), frame_time(data)).await {
            schedule.lock().left(ticket, Instant::now());
            (flow.left)(Departure::ToHelper);
            let recalled = async {
                while !schedule.lock().recalls(ticket, Instant::now()) {
                    sleep(POLL_INTERVAL).await;
                }
            };
            // The helper's reply is ignored: only the holders' proofs count.
            tokio::select! {
                biased;
                _ = self.spread(helper, &call, Bytes::new(), time_limit) => {}
                () = recalled => {}
            }
            let proofs = passage.far.iter().map(|&(index, node)| async move {
                let proof = self
                    .cluster
                    .calls
                    .unless_silent(node, async { Ok(self.cluster.auditor().challenge(header, node, index).await) });
                matches!(proof.await, Ok(Some(true))).then_some((index, node))
            });
            for (index, node) in join_all(proofs).await.into_iter().flatten() {
                placement.proved(index, node);
            }
        }
        let missing = passage.missing(placement);
        tracing::debug!(stripe = %header.id().short(), helper = %helper.short(), missing, "a helper has ended");
        schedule.lock().helped(ticket, missing, Instant::now());
        Some(passage)
    }

    /// Lists the connected nodes outside the LAN that offer help. One that is itself a holder has one shard less to
    /// send.
    fn offers(self, view: &View, far: &[(usize, NodeId)]) -> Vec<Offer> {
        let helps = |node: &&NodeId| view.table.advertisement(node).is_some_and(|signed| signed.capabilities.helps);
        let offer = |node: &NodeId| {
            let shards = far.iter().filter(|(_, holder)| holder != node).count();
            let round_trip = self.cluster.calls.round_trip(node)?;
            let is_direct_wan = !self.cluster.calls.is_relayed(node) && !self.cluster.calls.is_in_house(node);
            is_direct_wan.then_some(Offer { node: *node, shards, round_trip })
        };
        view.up.iter().filter(helps).filter_map(offer).collect()
    }

    /// Starts a stripe's upload. Returns the first helper that is ready, or `None` to send the shards directly.
    async fn first_ready(self, ticket: Ticket, offers: &[Offer], call: &wire::Spread) -> Option<NodeId> {
        for _ in 0..MAX_HELPERS_ASKED {
            let helper = self.cluster.helpers.0.lock().route(ticket, offers, Instant::now())?;
            if self.spread(helper, call, Bytes::new(), READY_TIMEOUT).await {
                return Some(helper);
            }
            self.cluster.helpers.0.lock().declined(ticket, helper, Instant::now());
        }
        None
    }

    /// Calls a helper, and returns whether it replied in time that it is ready. A late helper is not marked as away.
    async fn spread(self, helper: NodeId, call: &wire::Spread, data: Bytes, time_limit: Duration) -> bool {
        let call = self.cluster.calls.call(helper, request::Kind::Spread(call.clone()), data, 2 * time_limit);
        let answer = timeout(time_limit, self.cluster.calls.unless_silent(helper, call)).await;
        matches!(answer, Ok(Ok((reply::Kind::Spread(reply), _))) if reply.ready)
    }
}
