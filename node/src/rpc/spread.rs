//! Helps a device: makes a stripe's parity and passes the shards on, so that the data leaves its house only once.
//!
//! Nobody has to trust this. Each holder checks its shard against the device's header, and the device asks for proofs.

pub(crate) mod budget;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use potluck_net::{Caller, frame_time};
use potluck_proto::cert::Rights;
use potluck_proto::codec::Codec;
use potluck_proto::id::{Digest, NodeId};
use potluck_proto::stripe::SignedHeader;
use potluck_proto::wire::{self, Code, request};
use tokio::time::{Instant, sleep};

use super::shards::{self, read_header, work};
use super::{Rpc, device_of};

/// Most bytes of all shards of a stripe. Devices make none above 32 MiB.
const CODED_LIMIT: usize = 40 << 20;

/// How often a helper checks its pace.
const LOOK: Duration = Duration::from_secs(4);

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
        index: 0,
        live_set: header.born,
        enrolls: call.enrolls,
        helped: true,
        is_precaution: false,
    };
    let shards = work(rpc, move |_| code(&header, &data)).await?;
    let rpc = rpc.clone();
    let caller = caller.clone();
    let patience = Duration::from_millis(call.patience_ms.into());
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
                () = pass_on(&rpc, &put, &shards, &targets) => {}
                () = falls_behind(&rpc, bytes, patience), if !patience.is_zero() => {
                    tracing::debug!("this line is too slow to help now");
                }
            }
        };
        tokio::join!(own, others);
        drop(job);
    });
    Ok(wire::SpreadReply { ready: true })
}

/// The shards to put, each with its node.
fn read_targets(header: &SignedHeader, named: &[Bytes]) -> Result<Vec<(usize, NodeId)>, wire::Error> {
    let n = header.scheme.n();
    if named.len() != n || header.shard_len as usize > CODED_LIMIT / n {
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

/// All shards of a stripe's data, checked against its header.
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

/// Returns once `bytes` will not have left within the device's `patience`. It then sends them itself, and sooner.
async fn falls_behind(rpc: &Rpc, bytes: u64, patience: Duration) {
    let began = Instant::now();
    let mut before = rpc.ctx.endpoint.delivered();
    let mut sent = 0;
    loop {
        sleep(LOOK).await;
        let delivered = rpc.ctx.endpoint.delivered();
        // The total drops when a connection closes, and then says nothing.
        sent += delivered.checked_sub(before).unwrap_or(bytes);
        before = delivered;
        if (sent.min(bytes) as f64) < bytes as f64 * began.elapsed().div_duration_f64(patience) {
            return;
        }
    }
}

/// Tries each of the other targets once. The device sends whatever is missing then.
async fn pass_on(rpc: &Rpc, put: &wire::PutShard, shards: &[Bytes], targets: &[(usize, NodeId)]) {
    let view = rpc.membership.view();
    let others = targets.iter().filter(|(_, node)| *node != view.me);
    let sends = others.filter_map(|(index, node)| Some((*index, view.peer(node)?))).map(|(index, peer)| async move {
        let call = request::Kind::PutShard(wire::PutShard { index: index as u32, ..put.clone() });
        let shard = &shards[index];
        match rpc.ctx.endpoint.call(&peer, call, vec![shard.clone()], frame_time(shard.len())).await {
            Ok(_) => rpc.ctx.metrics.helped_bytes.inc_by(shard.len() as u64),
            Err(error) => tracing::debug!(index, %error, "a shard was not passed on"),
        }
    });
    join_all(sends).await;
}
