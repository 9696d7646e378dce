//! Uploads a stripe through a *helper*: a node outside the LAN that computes the parity and forwards the shards. The
//! data then crosses this device's uplink only once.
//!
//! A helper is not trusted. A shard counts as stored only when its holder has *proved* it, by sending a random piece
//! with its hashes. The *put* (this device's upload of the stripe) sends the rest itself: the shards for nodes on the
//! LAN, and all that the helper has not delivered in time. The *write schedule* decides when each stripe may use the
//! uplink.

mod schedule;

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use potluck_net::frame_timeout;
use potluck_proto::id::NodeId;
use potluck_proto::stripe::SignedHeader;
use potluck_proto::sync::Mutex;
use potluck_proto::wire::{self, reply, request};
use tokio::time::{Instant, sleep, timeout};

use self::schedule::{HelperOffer, StripeLoad, UploadTicket, WriteSchedule};
use super::StripeWriter;
use super::calls::POLL_INTERVAL;
use super::members::ClusterView;
use super::placement::Placement;

/// A smaller stripe, in bytes, is sent directly and at once, because a commit may be waiting for it.
const MIN_HELPED_BYTES: u32 = 1 << 20;

/// Most helpers that are asked whether they are ready for one stripe.
const MAX_HELPERS_ASKED: usize = 4;

/// Timeout for a helper's reply that it is ready.
const READY_TIMEOUT: Duration = Duration::from_secs(5);

/// The write schedule that all puts of one client share.
#[derive(Default)]
pub(super) struct SharedWriteSchedule(Mutex<WriteSchedule>);

/// Links a put to the writer's sequence of stripes.
#[derive(Clone, Copy)]
pub(crate) struct UploadContext<'a> {
    /// The writer has more to send.
    pub(crate) has_more_stripes: bool,
    /// Called when most of the stripe has left this device. It may be called more than once, or never.
    pub(crate) on_sent: &'a (dyn Fn(SentTo) + Sync),
}

impl UploadContext<'_> {
    /// For a stripe that is put on its own.
    pub(crate) const SINGLE: Self = Self { has_more_stripes: false, on_sent: &|_| () };
}

/// Where a stripe was sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SentTo {
    Holders,
    Helper,
}

/// A stripe's entry in the write schedule, which is removed on drop.
pub(super) struct ScheduledUpload<'a> {
    schedule: &'a Mutex<WriteSchedule>,
    ticket: UploadTicket,
    /// The shards for nodes outside the LAN, with those nodes.
    remote_shards: Vec<(usize, NodeId)>,
}

impl ScheduledUpload<'_> {
    /// Lets the next stripe use the uplink once most remote shards have arrived. The rest may be limited by their
    /// holders' own links.
    pub(super) fn update_progress(&self, placement: &Placement) {
        if 2 * self.missing(placement) < self.remote_shards.len() {
            self.schedule.lock().on_uploaded(self.ticket, Instant::now());
        }
    }

    /// Counts the remote shards that are not stored yet.
    fn missing(&self, placement: &Placement) -> usize {
        let taken = placement.stored_shards();
        self.remote_shards.iter().filter(|(index, _)| taken.iter().all(|(other, _)| other != index)).count()
    }
}

impl Drop for ScheduledUpload<'_> {
    fn drop(&mut self) {
        self.schedule.lock().remove(self.ticket, Instant::now());
    }
}

impl<'c> StripeWriter<'c> {
    /// Waits for a large stripe's turn on the uplink. If that saves time, has a helper place the remote shards, and
    /// records the proved ones in `placement`. Returns `None` for a stripe that bypasses the schedule.
    pub(super) async fn upload_via_helper(
        self,
        view: &ClusterView,
        header: &SignedHeader,
        shards: &[Bytes],
        &wire::PutShard { live_set, enrolls, .. }: &wire::PutShard,
        placement: &mut Placement,
        flow: UploadContext<'_>,
    ) -> Option<ScheduledUpload<'c>> {
        let schedule = &self.cluster.helpers.0;
        let k = header.scheme.k();
        let mut remote_shards = placement.first_choice(Instant::now());
        remote_shards.retain(|(_, node)| view.up.contains(node) && !self.cluster.calls.is_on_lan(node));
        // A holder's proof does not show which live set the helper has sent with the shard. So use no helper if
        // `live_set` is newer than the one in the signed header (`born`).
        if header.data_len < MIN_HELPED_BYTES || remote_shards.len() <= k || live_set > header.born {
            return None;
        }
        let data = header.data_len as usize;
        let shard = header.shard_len as usize;
        let load =
            StripeLoad { data, shard, remote_shards: remote_shards.len(), has_more_stripes: flow.has_more_stripes };
        let offers = self.offers(view, &remote_shards);
        let ticket = schedule.lock().add(load, Instant::now());
        let passage = ScheduledUpload { schedule, ticket, remote_shards };
        // This ends, because each stripe ahead of this one has a deadline.
        while !schedule.lock().may_start(ticket, &offers, Instant::now()) {
            sleep(POLL_INTERVAL).await;
        }

        let time_limit = schedule.lock().time_limit(&load);
        let mut call = wire::Spread {
            header: header.bytes().clone(),
            enrolls,
            targets: vec![Bytes::new(); shards.len()],
            timeout_ms: u32::try_from(time_limit.as_millis()).unwrap_or(u32::MAX),
        };
        for (index, node) in &passage.remote_shards {
            call.targets[*index] = Bytes::copy_from_slice(node.as_bytes());
        }
        let Some(helper) = self.first_ready(ticket, &offers, &call).await else { return Some(passage) };
        if self.spread(helper, &call, Bytes::from(shards[..k].concat()).slice(..data), frame_timeout(data)).await {
            schedule.lock().on_uploaded(ticket, Instant::now());
            (flow.on_sent)(SentTo::Helper);
            // Wait until the helper has finished, or until sending the shards directly would be faster.
            let recalled = async {
                while !schedule.lock().should_recall(ticket, Instant::now()) {
                    sleep(POLL_INTERVAL).await;
                }
            };
            // The helper's reply is ignored: only the holders' proofs count.
            tokio::select! {
                biased;
                _ = self.spread(helper, &call, Bytes::new(), time_limit) => {}
                () = recalled => {}
            }
            let proofs = passage.remote_shards.iter().map(|&(index, node)| async move {
                let proof = self
                    .cluster
                    .calls
                    .unless_silent(node, async { Ok(self.cluster.auditor().challenge(header, node, index).await) });
                matches!(proof.await, Ok(Some(true))).then_some((index, node))
            });
            for (index, node) in join_all(proofs).await.into_iter().flatten() {
                placement.on_proved(index, node);
            }
        }
        let missing = passage.missing(placement);
        tracing::debug!(stripe = %header.id().short(), helper = %helper.short(), missing, "a helper has ended");
        schedule.lock().on_helper_finished(ticket, missing, Instant::now());
        Some(passage)
    }

    /// Lists the directly connected nodes outside the LAN that offer to be helpers. `far` has the shards for nodes
    /// outside the LAN. A helper that is itself a holder has one shard less to send.
    fn offers(self, view: &ClusterView, far: &[(usize, NodeId)]) -> Vec<HelperOffer> {
        let helps = |node: &&NodeId| view.table.advertisement(node).is_some_and(|signed| signed.capabilities.helps);
        let offer = |node: &NodeId| {
            let shards = far.iter().filter(|(_, holder)| holder != node).count();
            let round_trip = self.cluster.calls.round_trip(node)?;
            let is_direct_wan = !self.cluster.calls.is_relayed(node) && !self.cluster.calls.is_on_lan(node);
            is_direct_wan.then_some(HelperOffer { node: *node, shards, round_trip })
        };
        view.up.iter().filter(helps).filter_map(offer).collect()
    }

    /// Starts a stripe's upload. Returns the first helper that is ready, or `None` to send the shards directly.
    async fn first_ready(self, ticket: UploadTicket, offers: &[HelperOffer], call: &wire::Spread) -> Option<NodeId> {
        for _ in 0..MAX_HELPERS_ASKED {
            let helper = self.cluster.helpers.0.lock().start(ticket, offers, Instant::now())?;
            if self.spread(helper, call, Bytes::new(), READY_TIMEOUT).await {
                return Some(helper);
            }
            self.cluster.helpers.0.lock().on_declined(ticket, helper, Instant::now());
        }
        None
    }

    /// Sends a `Spread` request to a helper, and returns whether it replied in time that it is ready. Each stripe takes
    /// three such calls: without `data` to ask, with `data` to hand it over, and without again to wait for the end. The
    /// RPC gets twice the time limit, so that a late helper is not recorded as unreachable.
    async fn spread(self, helper: NodeId, call: &wire::Spread, data: Bytes, time_limit: Duration) -> bool {
        let call = self.cluster.calls.call(helper, request::Kind::Spread(call.clone()), data, 2 * time_limit);
        let answer = timeout(time_limit, self.cluster.calls.unless_silent(helper, call)).await;
        matches!(answer, Ok(Ok((reply::Kind::Spread(reply), _))) if reply.ready)
    }
}
