//! The `Spread` call, with which this node acts as a device's *helper*.
//!
//! The device sends a stripe's data once. The helper computes the parity and sends the shards to their holders, which
//! saves the device's uplink. The helper need not be trusted: each holder checks its shard against the device's header,
//! and the device asks for proofs.

pub(crate) mod budget;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use potluck_net::{Caller, frame_timeout};
use potluck_proto::cert::Rights;
use potluck_proto::coding::codec::Codec;
use potluck_proto::id::{Digest, NodeId};
use potluck_proto::stripe::SignedHeader;
use potluck_proto::wire;
use potluck_proto::wire::{Code, request};
use tokio::time::{Instant, sleep};

use super::shards::{read_header, work};
use super::{Rpc, device_of, shards};

/// The maximum number of bytes of all shards of a stripe. Devices make none above 32 MiB.
const MAX_STRIPE_BYTES: usize = 40 << 20;

/// How often a helper checks whether it is sending fast enough.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(4);

/// Starts spreading a stripe in the background. A call without `data` only asks whether this node is ready to.
pub(super) async fn answer(
    rpc: &Arc<Rpc>,
    caller: &Caller,
    call: wire::Spread,
    data: Bytes,
) -> Result<wire::SpreadReply, wire::Error> {
    let device = device_of(caller, Rights::WRITE)?;
    let vault = device.ok_or_else(|| wire::Error::new(Code::Forbidden, "this call is for devices"))?.vault();
    let header = work(rpc, move |rpc| read_header(rpc, call.header, Some(vault))).await?;
    let targets = read_targets(&header, &call.targets)?;
    let others = targets.iter().filter(|(_, node)| *node != rpc.ctx.identity.node()).count();
    let bytes = u64::from(header.shard_len) * others.max(1) as u64;
    if data.is_empty() {
        return Ok(wire::SpreadReply {
            ready: rpc.helping.is_ready_after(header.id(), bytes).await && !rpc.throttle.is_paused(),
        });
    }
    let Some(job) = rpc.helping.begin(header.id(), bytes) else { return Ok(wire::SpreadReply { ready: false }) };
    let put = wire::PutShard {
        header: header.bytes().clone(),
        // The index is set for each shard below.
        index: 0,
        live_set: header.born,
        enrolls: call.enrolls,
        helped: true,
        is_precaution: false,
    };
    let shards = work(rpc, move |_| code(&header, &data)).await?;
    let rpc = rpc.clone();
    let caller = caller.clone();
    let time_limit = Duration::from_millis(call.timeout_ms.into());
    tokio::spawn(async move {
        let own = async {
            if let Some(&(index, _)) = targets.iter().find(|(_, node)| *node == rpc.ctx.identity.node()) {
                let put = wire::PutShard { index: index as u32, ..put.clone() };
                if let Err(error) = shards::put(&rpc, &caller, put, shards[index].clone()).await {
                    tracing::debug!(index, error = error.message, "a helper cannot keep its own shard");
                }
            }
        };
        let others = async {
            tokio::select! {
                biased;
                () = send_to_holders(&rpc, &put, &shards, &targets) => {}
                () = falls_behind(&rpc, bytes, time_limit), if !time_limit.is_zero() => {
                    tracing::debug!("this line is too slow to help now");
                }
            }
        };
        tokio::join!(own, others);
        drop(job);
    });
    Ok(wire::SpreadReply { ready: true })
}

/// Returns the index and the holder of each shard to send. No node gets two.
fn read_targets(header: &SignedHeader, named: &[Bytes]) -> Result<Vec<(usize, NodeId)>, wire::Error> {
    let n = header.scheme.n();
    if named.len() != n || header.shard_len as usize > MAX_STRIPE_BYTES / n {
        return Err(wire::Error::new(Code::BadRequest, "the stripe is too large, or has another number of shards"));
    }
    let mut seen = BTreeSet::new();
    let mut targets = Vec::new();
    for (index, node) in named.iter().enumerate().filter(|(_, node)| !node.is_empty()) {
        let node: NodeId = wire::id("target", node)?;
        if seen.insert(node) {
            targets.push((index, node));
        }
    }
    Ok(targets)
}

/// Encodes a stripe's data into all its shards, and checks them against the header.
fn code(header: &SignedHeader, data: &[u8]) -> Result<Vec<Bytes>, wire::Error> {
    let wrong = || wire::Error::new(Code::BadRequest, "the data does not match its header");
    let scheme = header.scheme;
    let len = header.shard_len as usize;
    let mut all = vec![0; scheme.n() * len];
    let (front, parity) = all.split_at_mut(scheme.k() * len);
    front.get_mut(..data.len()).ok_or_else(wrong)?.copy_from_slice(data);
    Codec::new(scheme).encode(front, parity).map_err(|_| wrong())?;
    let mut all = Bytes::from(all);
    let shards = header.shards.iter().map(|hash| Some(all.split_to(len)).filter(|shard| Digest::of(shard) == *hash));
    shards.collect::<Option<_>>().ok_or_else(wrong)
}

/// Returns once it is clear that `bytes` will not be sent within `time_limit`. The helper then gives up, because the
/// device is faster by itself.
async fn falls_behind(rpc: &Rpc, bytes: u64, time_limit: Duration) {
    let began = Instant::now();
    let mut before = rpc.ctx.endpoint.delivered();
    let mut sent = 0;
    loop {
        sleep(PROGRESS_INTERVAL).await;
        let delivered = rpc.ctx.endpoint.delivered();
        // The total drops when a connection closes. The progress is then unknown, so assume that all was sent.
        sent += delivered.checked_sub(before).unwrap_or(bytes);
        before = delivered;
        if (sent.min(bytes) as f64) < bytes as f64 * began.elapsed().div_duration_f64(time_limit) {
            return;
        }
    }
}

/// Tries each of the other targets once. The device sends whatever is missing then.
async fn send_to_holders(rpc: &Rpc, put: &wire::PutShard, shards: &[Bytes], targets: &[(usize, NodeId)]) {
    let view = rpc.membership.view();
    let others = targets.iter().filter(|(_, node)| *node != view.me);
    let sends = others.filter_map(|(index, node)| Some((*index, view.peer(node)?))).map(|(index, peer)| async move {
        let call = request::Kind::PutShard(wire::PutShard { index: index as u32, ..put.clone() });
        let shard = &shards[index];
        match rpc.ctx.endpoint.call(&peer, call, vec![shard.clone()], frame_timeout(shard.len())).await {
            Ok(_) => rpc.ctx.metrics.helped_bytes.inc_by(shard.len() as u64),
            Err(error) => tracing::debug!(index, %error, "a shard was not passed on"),
        }
    });
    join_all(sends).await;
}
