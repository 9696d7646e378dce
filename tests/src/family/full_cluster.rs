//! Fills the stores of a cluster of real processes with many signed stripes, for tests at scale. It writes segment
//! files directly, and places each shard on its home node. The counts are realistic, but the shards are tiny.

use std::fs::File;
use std::io::{BufWriter, Write};
use std::path::PathBuf;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use anyhow::{Context, Result};
use potluck_engine::cluster::gate::ClientGate;
use potluck_engine::cluster::join;
use potluck_net::{Endpoint, EndpointLimits};
use potluck_node::parts::system_clock;
use potluck_node::store::VaultTag;
use potluck_node::store::segments::disk::STORE_FOLDER;
use potluck_node::store::segments::format::{RecordHeader, RecordKind};
use potluck_node::store::segments::log::segment_name;
use potluck_proto::cert::{DeviceCert, Rights};
use potluck_proto::coding::block_tree::chaining_values;
use potluck_proto::id::NodeId;
use potluck_proto::invite::InviteToken;
use potluck_proto::key::SecretKey;
use potluck_proto::member::MemberTable;
use potluck_proto::stripe::{SHARD_ALIGN, Scheme, SignedHeader, StripeHeader};

use super::generated::{SHARDS_IN_SEGMENT, Segment, next_in};
use crate::process::ProcessCluster;

/// The contents of every shard. The parity of zeros is zeros, so repair can rebuild them.
const SHARD: [u8; SHARD_ALIGN] = [0; SHARD_ALIGN];

/// The vaults of a cluster, and its members.
pub struct ClusterFiller {
    vaults: Vec<SecretKey>,
    table: MemberTable,
}

/// A stopped node that is being filled.
struct FillingNode {
    id: NodeId,
    store: PathBuf,
    segment: Segment,
    shards: u64,
    /// The node's inventory file, which lists the acknowledged stripes.
    list: BufWriter<File>,
}

impl ClusterFiller {
    /// Admits `vaults` new vaults to a running cluster.
    pub fn admit(cluster: &ProcessCluster, vaults: u8) -> Result<Self> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let vaults = Vec::from_iter((1..=vaults).map(|seed| SecretKey::from_seed(&[seed; 32])));
        let mut table = None;
        for key in &vaults {
            let token: InviteToken = cluster.invite(&["--vault"])?.parse()?;
            table = Some(runtime.block_on(async {
                let gate = Arc::new(ClientGate::anonymous(token.cluster));
                let endpoint = Endpoint::bind(([127, 0, 0, 1], 0).into(), key, gate, EndpointLimits::client())?;
                let (_, table) = join::redeem_vault(&endpoint, &(&token).into(), system_clock()()).await?;
                endpoint.close(Duration::from_secs(1)).await;
                let mut members = MemberTable::new(token.cluster);
                members.merge(&table);
                anyhow::Ok(members)
            })?);
        }
        Ok(Self { vaults, table: table.context("a club needs a vault")? })
    }

    /// Adds `stripes` stripes to the stopped `nodes`, which are given with their data folders. Returns the number of
    /// shards that each node received.
    pub fn fill(&self, nodes: &[(NodeId, PathBuf)], scheme: Scheme, stripes: u64) -> Result<Vec<u64>> {
        let mut nodes = nodes.iter().map(FillingNode::open).collect::<Result<Vec<_>>>()?;
        let ring = self.table.ring();
        let tree = chaining_values(&SHARD);
        let (signed, headers) = mpsc::sync_channel(1024);
        std::thread::scope(|scope| {
            scope.spawn(move || self.headers(scheme, stripes).try_for_each(|header| signed.send(header).ok()));
            for header in headers {
                let homes = ring.stripe_preference_list(&header.id(), scheme).take(scheme.n());
                let line = line(&header);
                let front = [header.bytes(), tree.as_bytes()].concat();
                for node in &mut nodes {
                    node.list.write_all(&line)?;
                    let Some(index) = homes.iter().position(|home| *home == node.id) else { continue };
                    let record = RecordHeader {
                        index: index as u8,
                        complete: true,
                        scheme: (scheme.k() as u8, scheme.m() as u8),
                        vault: VaultTag::from(&header.vault),
                        stripe_header_len: header.bytes().len() as u32,
                        tree_len: tree.as_bytes().len() as u32,
                        ..RecordHeader::bare(RecordKind::Shard, header.id().0, 0)
                    };
                    node.segment.add(record, &front, &SHARD);
                    node.shards += 1;
                    if node.shards.is_multiple_of(SHARDS_IN_SEGMENT) {
                        node.seal()?;
                    }
                }
            }
            anyhow::Ok(())
        })?;
        nodes.iter_mut().map(|node| Ok((node.seal()?, node.list.flush()?, node.shards).2)).collect()
    }

    fn headers(&self, scheme: Scheme, stripes: u64) -> impl Iterator<Item = SignedHeader> {
        let devices =
            Vec::from_iter(self.vaults.iter().map(|it| DeviceCert::issue(it, it.public().into(), Rights::ALL, 0, 0)));
        let shard_len = SHARD.len() as u32;
        let root = chaining_values(&SHARD).root();
        (0..stripes).map(move |created_ms| {
            let place = created_ms as usize % devices.len();
            let device = devices[place].clone();
            let data_len = shard_len * scheme.k() as u32;
            let shards = vec![root; scheme.n()];
            let header = StripeHeader {
                vault: device.vault(),
                device,
                born: 0,
                created_ms,
                scheme,
                shard_len,
                data_len,
                shards,
            };
            header.sign(&self.vaults[place])
        })
    }
}

/// Encodes a stripe's inventory entry. The layout is in node/FORMAT.md, "Inventory".
fn line(header: &SignedHeader) -> Vec<u8> {
    let fields = [&header.vault.0[..8], &header.id().0, &[0; 8], &header.data_len.to_le_bytes()].concat();
    [&fields[..], &blake3::hash(&fields).as_bytes()[..4]].concat()
}

impl FillingNode {
    fn open((id, data): &(NodeId, PathBuf)) -> Result<Self> {
        let store = data.join(STORE_FOLDER);
        let mut list = BufWriter::new(File::create(data.join("rolls"))?);
        let (store_id, next) = next_in(&store)?;
        list.write_all(&1_u16.to_le_bytes())?;
        Ok(Self { id: *id, store, segment: Segment::new(store_id, next), shards: 0, list })
    }

    fn seal(&mut self) -> Result<()> {
        let number = self.segment.number;
        let next = Segment::new(self.segment.store, self.segment.number + 1);
        Ok(std::fs::write(self.store.join(segment_name(number)), std::mem::replace(&mut self.segment, next).sealed())?)
    }
}
