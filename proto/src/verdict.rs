//! Is the data safe? One pure function answers, from the member table and what each member reports.
//!
//! Commands, the page and the metrics all show [`Overview::of`]. `spare` reads one node's count of one vault,
//! `cluster` combines the counts, and `words` says the result.

mod cluster;
mod entrances;
mod findings;
mod members;
mod quorums;
mod spare;
mod stripes;
mod wording;
mod words;

use std::collections::BTreeMap;

use serde::Serialize;

use self::cluster::Cluster;
use self::findings::Findings;
pub use self::members::{Member, State, VaultUse};
pub use self::quorums::MissingQuorum;
pub use self::stripes::{SPARES, Stripes};
pub use self::wording::{Advice, Cure, Wording};
use self::words::{Reader, ReadingPlace};
use crate::id::{NodeId, VaultId};
use crate::member::{MemberTable, Standing};
use crate::ring::Ring;
use crate::wire::StatusReply;

/// What to try when machines that are switched on do not reach each other.
pub const CUT_OFF: &str = "If they are switched on, a firewall may block UDP, or the open machine has a new address: \
                           then run 'potluck node meet NEW-ADDRESS' on any one of the other machines";

/// Most vaults in one list of a report.
pub const VAULTS_LIMIT: usize = 1024;

/// Whether the data is safe.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Answer {
    /// Everything can be read, also after one more machine has failed.
    Yes,
    /// No data is known to be unreadable, but somebody should act.
    Careful,
    /// Some data cannot be read now.
    No,
    /// The reports prove none of these.
    Unknown,
}

impl Answer {
    /// All answers.
    pub const ALL: [Self; 4] = [Self::Yes, Self::Careful, Self::No, Self::Unknown];

    /// Its name in metrics and JSON.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Yes => "yes",
            Self::Careful => "careful",
            Self::No => "no",
            Self::Unknown => "unknown",
        }
    }
}

/// The answer with its reason. It serializes to the `verdict` object of the API.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Verdict {
    /// The answer.
    pub answer: Answer,
    /// The answer and its reason, in whole sentences.
    pub text: String,
    /// What to do, if anything.
    pub advice: Option<String>,
    /// At least so many more machines may fail, whichever they are. `None` if that is unknown, or nothing is stored.
    pub may_fail: Option<u64>,
    /// The answer is unknown only because the nodes are still counting.
    #[serde(skip)]
    pub counting: bool,
}

impl Verdict {
    /// No answer yet, for a `reason` that passes by itself.
    #[must_use]
    pub fn pending(reason: &str) -> Self {
        let text = format!("Not known yet: {reason}.");
        let advice = Some("Ask again in a moment.".into());
        Self { answer: Answer::Unknown, text, advice, may_fail: None, counting: true }
    }
}

/// A cluster at one glance.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Overview {
    /// Whether the data is safe.
    pub verdict: Verdict,
    /// More than half of the ring has answered.
    pub majority: bool,
    /// Bytes that the members offer, also those that are away.
    pub capacity_bytes: u64,
    /// Bytes that they hold.
    pub used_bytes: u64,
    /// Bytes of data that bear no further failure, or only one while repair is stuck.
    pub at_risk_bytes: u64,
    /// Bytes of data that cannot be read.
    pub unreadable_bytes: u64,
    /// The stripes by condition, and the work of repair.
    pub stripes: Stripes,
    /// Every vault. Only nodes are told the use.
    pub vaults: Vec<VaultUse>,
    /// Members, and lost nodes without a successor, by zone and label.
    pub members: Vec<Member>,
}

/// All that a node shows of its cluster, worked out in one pass.
pub struct ClusterJudgement {
    /// As [`Overview::of`].
    pub overview: Overview,
    /// The verdict on each vault.
    pub by_vault: BTreeMap<VaultId, Verdict>,
    /// How many vaults can save no backup, because too few of their head replicas answer.
    pub vaults_without_quorum: usize,
}

impl ClusterJudgement {
    /// Takes the arguments of [`Overview::of`], and the table's ring. Also returns the verdict for the dashboard.
    #[must_use]
    pub fn with_wording<'a>(
        table: &MemberTable,
        ring: &Ring,
        replies: impl IntoIterator<Item = (NodeId, &'a StatusReply)>,
        narrowest: Option<usize>,
    ) -> (Self, Wording) {
        let cluster = Cluster::of(table, members_among(table, replies), narrowest);
        let findings = cluster.by_vault(Some(ring));
        let by_vault = findings.iter().map(|(vault, found)| (*vault, words::verdict(&cluster, found))).collect();
        let found = Findings::worst(findings.into_values());
        let vaults_without_quorum = found.without_quorum.len();
        let wording = words::wording(&cluster, &found, Reader { owns: false, place: ReadingPlace::Dashboard });
        (Self { overview: Overview::with(cluster, found), by_vault, vaults_without_quorum }, wording)
    }
}

/// The verdict that a member gets: on the own vault, or on the whole cluster if the vault has none.
#[derive(Debug, Clone)]
pub struct MemberVerdict {
    /// It may name commands and ids.
    pub at_terminal: Wording,
    /// It names neither.
    pub on_page: Wording,
}

impl MemberVerdict {
    /// Takes the arguments of [`Overview::for_owner`].
    #[must_use]
    pub fn of<'a>(
        table: &MemberTable,
        replies: impl IntoIterator<Item = (NodeId, &'a StatusReply)>,
        narrowest: Option<usize>,
        vault: VaultId,
    ) -> Self {
        let cluster = Cluster::of(table, members_among(table, replies), narrowest);
        let mut findings = cluster.by_vault(None);
        let own = findings.remove(&vault);
        let owns = own.is_some();
        let found = own.unwrap_or_else(|| Findings::worst(findings.into_values()));
        Self {
            at_terminal: words::wording(&cluster, &found, Reader { owns, place: ReadingPlace::Terminal }),
            on_page: words::wording(&cluster, &found, Reader { owns, place: ReadingPlace::MemberPage }),
        }
    }
}

/// The reports of the members that answered.
type Heard<'a> = BTreeMap<NodeId, &'a StatusReply>;

impl Overview {
    /// Judges a cluster. A member without a reply is silent. `narrowest` is the smallest n that the caller knows a
    /// stripe to have: such a stripe may lie on silent members alone.
    #[must_use]
    pub fn of<'a>(
        table: &MemberTable,
        replies: impl IntoIterator<Item = (NodeId, &'a StatusReply)>,
        narrowest: Option<usize>,
    ) -> Self {
        let cluster = Cluster::of(table, members_among(table, replies), narrowest);
        let found = Findings::worst(cluster.by_vault(None).into_values());
        Self::with(cluster, found)
    }

    fn with(cluster: Cluster<'_>, found: Findings) -> Self {
        let present = || cluster.members.iter().filter(|member| member.state != State::Lost);
        Self {
            verdict: words::verdict(&cluster, &found),
            majority: cluster.majority,
            capacity_bytes: total(present().map(|member| member.capacity_bytes)),
            used_bytes: total(present().map(|member| member.used_bytes)),
            at_risk_bytes: if cluster.is_thin(&found) { found.weakest.bytes } else { 0 },
            unreadable_bytes: found.unreadable.map_or(0, |amount| amount.bytes),
            vaults: members::vaults(cluster.table, &cluster.heard, &cluster.members),
            stripes: cluster.stripes,
            members: cluster.members,
        }
    }

    /// The verdict on one of them, in words for its owner.
    #[must_use]
    pub fn for_owner<'a>(
        table: &MemberTable,
        replies: impl IntoIterator<Item = (NodeId, &'a StatusReply)>,
        narrowest: Option<usize>,
        vault: VaultId,
    ) -> Option<Verdict> {
        let cluster = Cluster::of(table, members_among(table, replies), narrowest);
        let own = cluster.by_vault(None).into_iter().find(|(other, _)| *other == vault);
        own.map(|(_, found)| {
            words::wording(&cluster, &found, Reader { owns: true, place: ReadingPlace::Terminal }).into()
        })
    }
}

fn members_among<'a>(table: &MemberTable, replies: impl IntoIterator<Item = (NodeId, &'a StatusReply)>) -> Heard<'a> {
    replies.into_iter().filter(|(node, _)| table.standing(node) == Some(Standing::Member)).collect()
}

/// What stands for an id in a report's margin: its first four bytes.
#[must_use]
pub fn mark(id: &[u8]) -> u32 {
    id.first_chunk().copied().map_or(0, u32::from_le_bytes)
}

/// What stands for a vault in a report of its use. It is too long for another vault to imitate.
#[must_use]
pub fn long_mark(vault: &VaultId) -> u64 {
    first_eight(&vault.0)
}

/// What stands for a node or a vault in a count.
fn first_eight(id: &[u8]) -> u64 {
    id.first_chunk().copied().map_or(0, u64::from_le_bytes)
}

/// A sum that no lie can overflow.
fn total(figures: impl IntoIterator<Item = u64>) -> u64 {
    figures.into_iter().fold(0, u64::saturating_add)
}

#[cfg(test)]
mod tests;
