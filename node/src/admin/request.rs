//! All that a member's program can ask of the node on its machine. Root's helper runs these and nothing else.

use std::path::PathBuf;
use std::time::Duration;

use potluck_proto::club::Change;
use potluck_proto::id::{NodeId, VaultId};
use potluck_proto::member::MemberTable;
use potluck_proto::stripe::Scheme;
use potluck_proto::wire::admin;
use prost::Message;
use serde::{Deserialize, Serialize};

/// One call. Each names its [`Reply`](super::Reply), unless that is `Done`. A key is the seed of the cluster's.
#[derive(Serialize, Deserialize)]
#[expect(missing_docs, reason = "the variants describe their fields")]
pub enum Request {
    /// `Facts`, perhaps after a `wait` for a node that has just started.
    About { wait: bool },
    /// Fails unless the node answers.
    Ping,
    /// Makes the first node of a new cluster.
    Found { settings: Vec<(Setting, String)> },
    /// Makes a node by a token, which also leads to the `doors`.
    Join { token: String, doors: Vec<String>, settings: Vec<(Setting, String)> },
    /// Makes a node for a member who has the cluster's key. No other node needs to invite it.
    Rejoin { readmission: Readmission, settings: Vec<(Setting, String)> },
    /// Keeps settings for the next start.
    Set { settings: Vec<(Setting, String)> },
    /// `Resized`.
    Resize { bytes: u64 },
    /// A `dry_run` only fails if the real one would.
    AddDisks { disks: Vec<PathBuf>, moves: bool, dry_run: bool },
    /// `Met`.
    Meet { doors: Vec<String> },
    /// `Examined`.
    Examine,
    /// `Foreseen`: if the node gave so many bytes, or left with 0.
    ForeseeGiving { bytes: u64 },
    /// `JoinForeseen`.
    ForeseeJoin { name: String, replaces: Option<Text<NodeId>> },
    /// `Foreseen`.
    Foresee { decisions: Vec<Decision> },
    /// `Choices`.
    Choices,
    /// Carries them out in their order. The node refuses if it needs the `key`, and gets none.
    Decide { decisions: Vec<Decision>, key: Option<[u8; 32]> },
    /// `Invited`.
    Invite(InviteTerms),
    /// `Invites`: the open ones, or those that it has cancelled.
    Invites { cancel: Option<String> },
    /// `Key`.
    ShowKey,
    /// Takes the key off the disk.
    LockKey { key: [u8; 32] },
    /// Gives the node the founder's role.
    TakeOver { key: [u8; 32] },
    /// `Obstacle`: why the node could not leave.
    WeighLeave,
    /// Ends when the node has left. It writes its progress on standard error.
    Leave,
    /// Calls that off.
    Stay,
}

impl Request {
    /// The folders that it names, beside the node's own.
    #[must_use]
    pub fn folders(&self) -> &[PathBuf] {
        match self {
            Self::AddDisks { disks, .. } => disks,
            _ => &[],
        }
    }
}

/// What a node needs to admit itself to a cluster.
#[derive(Clone, Serialize, Deserialize)]
pub struct Readmission {
    /// The seed of the cluster's key.
    pub key: [u8; 32],
    /// The vault of the member whose node it will be.
    pub(super) vault: Text<VaultId>,
    /// The member table, as the protobuf message `Table`.
    pub(super) table: Vec<u8>,
}

impl Readmission {
    /// `table` should be current, as the new node finds the others by it.
    #[must_use]
    pub fn new(key: &[u8; 32], vault: VaultId, table: &MemberTable) -> Self {
        Self { key: *key, vault: Text(vault), table: table.to_wire().encode_to_vec() }
    }
}

/// A setting that a set-up may change. None of them names a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "deploy/CONFIG.md describes them")]
pub enum Setting {
    Advertise,
    Capacity,
    Dht,
    Http,
    LimitUpload,
    Listen,
    Name,
    PortMapping,
    Zone,
}

impl Setting {
    pub(super) fn flag(self) -> &'static str {
        match self {
            Self::Advertise => "--advertise",
            Self::Capacity => "--capacity",
            Self::Dht => "--dht",
            Self::Http => "--http",
            Self::LimitUpload => "--limit-upload",
            Self::Listen => "--listen",
            Self::Name => "--name",
            Self::PortMapping => "--port-mapping",
            Self::Zone => "--zone",
        }
    }
}

/// What the cluster's key can decide.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Decision {
    /// The others rely on this new machine at once.
    Confirm(#[serde(with = "as_text")] NodeId),
    /// This machine may invite too.
    Delegate(#[serde(with = "as_text")] NodeId),
    /// The cluster goes on without this machine, unless it comes back.
    Lost(#[serde(with = "as_text")] NodeId),
    /// The same for good.
    Evict(#[serde(with = "as_text")] NodeId),
    /// This vault can only be read, and is deleted later.
    End(#[serde(with = "as_text")] VaultId),
    /// This vault belongs to the member of that machine.
    Assign(#[serde(with = "as_text")] VaultId, #[serde(with = "as_text")] NodeId),
    /// All new data gets this scheme.
    Choose(#[serde(with = "as_text")] Scheme),
}

impl Decision {
    pub fn call(self) -> admin::Kind {
        let state = |node: NodeId| admin::State { node: node.0.to_vec().into() };
        match self {
            Self::Confirm(node) => admin::Kind::Confirm(state(node)),
            Self::Delegate(node) => admin::Kind::Delegate(state(node)),
            Self::Lost(node) => admin::Kind::Lost(state(node)),
            Self::Evict(node) => admin::Kind::Evict(state(node)),
            Self::End(vault) => admin::Kind::End(admin::Vault { vault: vault.0.to_vec().into() }),
            Self::Assign(vault, node) => {
                admin::Kind::Assign(admin::Assign { vault: vault.0.to_vec().into(), node: node.0.to_vec().into() })
            }
            Self::Choose(scheme) => admin::Kind::Scheme(admin::Scheme { k: scheme.k() as u32, m: scheme.m() as u32 }),
        }
    }

    /// What it does to the cluster's room and safety, if anything.
    pub(super) fn change(self) -> Option<Change> {
        match self {
            Self::Lost(node) | Self::Evict(node) => Some(Change::Retire(node)),
            Self::End(vault) => Some(Change::End(vault)),
            Self::Choose(scheme) => Some(Change::Choose(scheme)),
            Self::Confirm(_) | Self::Delegate(_) | Self::Assign(..) => None,
        }
    }
}

/// What a token lets in.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Admits {
    /// A machine.
    Node,
    /// A vault.
    Vault,
    /// One of each, with a short token.
    Both,
}

/// The terms of an invite. Sizes are bytes.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct InviteTerms {
    /// What it lets in.
    pub admits: Admits,
    /// The guest's name. If it is empty, the guest chooses.
    pub name: String,
    /// The most that the machine may offer. Default: by what is usual.
    pub capacity: Option<u64>,
    /// The most that the vault may take. Default: its member's share.
    pub quota: Option<u64>,
    /// How long it can be redeemed.
    pub valid_for: Duration,
    /// The machine in whose place the new one joins.
    pub replaces: Option<Text<NodeId>>,
}

impl InviteTerms {
    /// For anybody, within a week, and without a limit of its own.
    #[must_use]
    pub fn usual(admits: Admits) -> Self {
        let valid_for = Duration::from_secs(7 * 86_400);
        Self { admits, name: String::new(), capacity: None, quota: None, valid_for, replaces: None }
    }
}

/// A value that travels as its usual text.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(bound(serialize = "T: std::fmt::Display", deserialize = "T: std::str::FromStr<Err: std::fmt::Display>"))]
pub struct Text<T>(#[serde(with = "as_text")] pub T);

pub(super) mod as_text {
    use std::fmt::Display;
    use std::str::FromStr;

    use serde::{Deserialize, Deserializer, Serializer, de};

    pub(crate) fn serialize<S: Serializer>(value: &impl Display, to: S) -> Result<S::Ok, S::Error> {
        to.collect_str(value)
    }

    pub(crate) fn deserialize<'de, T: FromStr<Err: Display>, D: Deserializer<'de>>(from: D) -> Result<T, D::Error> {
        String::deserialize(from)?.parse().map_err(de::Error::custom)
    }
}
