//! The labels of the metrics: closed sets of values, so that no input from outside can make a new time series.
//!
//! A *survey* is repair's periodic check of the stripes that have a shard on this node.

use potluck_proto::verdict::node_problems::NodeProblemKind;
use potluck_proto::verdict::shortfall::Reason;
use potluck_proto::wire::{Code, request};

/// A label whose values are all known beforehand.
pub trait Label: Copy + 'static {
    /// The label's name.
    const NAME: &'static str;
    /// Every value, in index order.
    const ALL: &'static [Self];

    /// The label's text.
    fn text(self) -> &'static str;

    /// Its index in [`Label::ALL`].
    fn position(self) -> usize;
}

/// For each `Enum = "label" { Variant = "value", … }`, defines that enum and implements `Label` for it.
macro_rules! labels {
    ($($(#[$doc:meta])* $name:ident = $label:literal { $($(#[$value_doc:meta])* $value:ident = $text:literal,)+ })+) => {$(
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum $name { $($(#[$value_doc])* $value,)+ }

        impl Label for $name {
            const NAME: &'static str = $label;
            const ALL: &'static [Self] = &[$(Self::$value,)+];

            fn text(self) -> &'static str {
                match self { $(Self::$value => $text,)+ }
            }

            fn position(self) -> usize {
                self as usize
            }
        }
    )+};
}

labels! {
    /// The health of a stripe.
    StripeState = "state" {
        /// Every shard is on a live node.
        Whole = "whole",
        /// Some shards are on nodes that are temporarily away.
        Waiting = "waiting",
        /// Some shards are missing, but the stripe still tolerates several more losses.
        Degraded = "degraded",
        /// It survives few more losses, and is repaired at once.
        AtRisk = "at_risk",
        /// It was once complete, but fewer than k shards are reachable.
        Unreadable = "unreadable",
        /// Fewer than k were ever seen: an aborted upload.
        Unconfirmed = "unconfirmed",
        /// Its shards are inconsistent with its header.
        Malformed = "malformed",
        /// Not yet surveyed.
        Unknown = "unknown",
    }
    /// How a corrupt shard was found.
    FoundBy = "found_by" {
        /// A read.
        Read = "read",
        /// This node's scrub.
        Scrub = "scrub",
        /// An audit by a co-holder.
        Audit = "audit",
    }
    /// Which way bytes go, seen from this node.
    Direction = "direction" {
        /// Received.
        In = "in",
        /// Sent.
        Out = "out",
    }
    /// How an audit of a peer ended.
    AuditResult = "result" {
        /// The proof was right.
        Passed = "passed",
        /// The proof was wrong.
        Failed = "failed",
        /// No answer in time.
        Unanswered = "unanswered",
    }
    /// The state of a head replica.
    HeadState = "state" {
        /// The replica counts in quorums.
        Settled = "settled",
        /// It must still exchange heads with other replicas.
        Unsettled = "unsettled",
        /// Too many earlier replicas were lost at once, so newer heads may be missing.
        Behind = "behind",
    }
    /// The state of bytes in the store's segments.
    StoreBytes = "state" {
        /// Current records.
        Live = "live",
        /// Space that compaction can reclaim.
        Dead = "dead",
    }
    /// How far a peer is trusted.
    PeerTrust = "trust" {
        /// Fully trusted.
        Full = "full",
        /// It gets shards only as a last resort.
        Suspect = "suspect",
        /// It gets none.
        Excluded = "excluded",
    }
    /// The loops that run in the background.
    Loop = "loop" {
        /// Surveys the stripes whose repair this node leads.
        Survey = "survey",
        /// Rebuilds missing shards.
        Repair = "repair",
        /// Sends shards home.
        Rebalance = "rebalance",
        /// Rereads this node's shards.
        Scrub = "scrub",
        /// Challenges peers.
        Audit = "audit",
        /// Collects garbage by the vaults' live sets.
        LiveSet = "sweep",
        /// Deletes expired shards from the trash.
        Trash = "trash",
        /// Empties mostly dead segments.
        Compact = "compact",
        /// Exchanges the member table.
        Members = "members",
        /// Exchanges heads.
        Heads = "heads",
    }
    /// The calls of the wire.
    Call = "call" {
        /// The first call on a connection, in which both sides show their certificates.
        Hello = "hello",
        /// An invite's redemption.
        Redeem = "redeem",
        /// Exchange of the member table.
        Members = "members",
        /// A shard is stored.
        PutShard = "put_shard",
        /// A shard, or a part of it, is read.
        GetShard = "get_shard",
        /// Which shards are here.
        HaveShards = "have_shards",
        /// A shard is re-read.
        CheckShard = "check_shard",
        /// A shard is proved.
        ProveShard = "prove_shard",
        /// A peer asks for a stripe to be surveyed now.
        Alert = "alert",
        /// Heads are read.
        ReadHeads = "read_heads",
        /// A head is written.
        WriteHead = "write_head",
        /// Replicas exchange heads.
        ExchangeHeads = "exchange_heads",
        /// Stripes are added to the inventory.
        Enroll = "enroll",
        /// A head replica asks which shards this node holds.
        Holdings = "holdings",
        /// A device asks this node to encode and distribute a stripe.
        Spread = "spread",
        /// A newer live set is announced.
        FollowLiveSet = "follow_sweep",
        /// How much of a vault is here.
        VaultUse = "vault_use",
        /// A device reports and reads when vaults were last backed up.
        LastBackups = "last_backups",
        /// The node's state.
        Status = "status",
        /// The operator's calls.
        Admin = "admin",
        /// Recovery of a vault.
        FetchVault = "fetch_vault",
        /// A call that this version does not know.
        Unknown = "unknown",
    }
}

impl Label for Reason {
    const NAME: &'static str = "reason";
    const ALL: &'static [Self] = &Self::ALL;

    fn text(self) -> &'static str {
        self.name()
    }

    fn position(self) -> usize {
        // A reason that this version never reports has no series of its own.
        Self::ALL.iter().position(|reason| *reason == self).unwrap_or_default()
    }
}

impl Label for NodeProblemKind {
    const NAME: &'static str = "kind";
    const ALL: &'static [Self] = &Self::ALL;

    fn text(self) -> &'static str {
        self.name()
    }

    fn position(self) -> usize {
        self as usize
    }
}

impl Call {
    /// The call that a request makes.
    pub(crate) fn of(request: Option<&request::Kind>) -> Self {
        use request::Kind;
        match request {
            Some(Kind::Hello(_)) => Self::Hello,
            Some(Kind::Redeem(_) | Kind::Claim(_) | Kind::KeyBundle(_) | Kind::Succeed(_)) => Self::Redeem,
            Some(Kind::Alert(_) | Kind::Rebuilding(_)) => Self::Alert,
            Some(Kind::ProveShard(_)) => Self::ProveShard,
            Some(Kind::Members(_)) => Self::Members,
            Some(Kind::PutShard(_)) => Self::PutShard,
            Some(Kind::GetShard(_) | Kind::GetGivenShard(_)) => Self::GetShard,
            Some(Kind::HaveShards(_) | Kind::HaveGivenShards(_)) => Self::HaveShards,
            Some(Kind::CheckShard(_)) => Self::CheckShard,
            Some(Kind::ReadHeads(_)) => Self::ReadHeads,
            Some(Kind::WriteHead(_)) => Self::WriteHead,
            Some(Kind::Enroll(_)) => Self::Enroll,
            Some(Kind::Holdings(_) | Kind::HoldingsChanged(_)) => Self::Holdings,
            Some(Kind::Spread(_)) => Self::Spread,
            Some(Kind::ExchangeHeads(_)) => Self::ExchangeHeads,
            Some(Kind::FollowLiveSet(_)) => Self::FollowLiveSet,
            Some(Kind::VaultUse(_)) => Self::VaultUse,
            Some(Kind::LastBackups(_)) => Self::LastBackups,
            Some(Kind::Status(_)) => Self::Status,
            Some(Kind::Admin(_)) => Self::Admin,
            Some(Kind::FetchVault(_)) => Self::FetchVault,
            // The transport answers those itself.
            Some(Kind::Introduce(_) | Kind::Summon(_) | Kind::Knock(_)) | None => Self::Unknown,
        }
    }
}

/// The `code` label of a request: the wire's error name in lower case, or `ok`.
pub(crate) fn code_text(refused: Option<Code>) -> String {
    refused.map_or_else(|| "ok".into(), |code| code.as_str_name().to_ascii_lowercase())
}
