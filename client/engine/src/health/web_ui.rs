//! The part of the health status that only the web UI needs: the headline and the space gauge. It is computed here so
//! that the UI's scripts contain no rules and parse no sentences.
//!
//! A member's *share* is the space that is guaranteed to them. Beyond it, they may *borrow* space that nobody needs.

use potluck_proto::stripe::Scheme;
use potluck_proto::verdict::{SafetyAnswer, VerdictRemedy, vault_prefix};
use serde::Serialize;

use super::facts::HealthStatus;
use super::policy::ProblemKind;
use crate::message::{Remedy, RenderedRemedy};

/// The web UI's additions to the JSON of a status.
#[derive(Debug, Serialize)]
pub struct WebUiStatus {
    headline: Headline,
    /// The work that the UI shows instead of the headline, if there is any.
    under_way: Option<LongRunningWork>,
    #[serde(rename = "room")]
    space: Option<SpaceUsage>,
    /// The short IDs of the member's nodes that were expelled from the cluster for good. The UI uses them to complete a
    /// step of its guide after a theft.
    evicted: Vec<String>,
}

/// The answer to "are my files safe?".
#[derive(Debug, Serialize)]
struct Headline {
    answer: SafetyAnswer,
    reason: String,
    advice: String,
    remedy: Option<RenderedRemedy>,
    /// The index of the problem that the headline is about.
    problem: Option<usize>,
}

/// Work that takes hours or days, and must end before the files are safe. The UI shows it instead of the headline.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
enum LongRunningWork {
    FirstBackup,
    Recovery,
}

/// A member's used and free space, in bytes of files (without parity).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct SpaceUsage {
    /// The space that the backups use, if shares or a quota account for it.
    pub used: Option<u64>,
    /// The free space that is guaranteed, whatever the other members do.
    #[serde(rename = "sure")]
    pub guaranteed_free: u64,
    /// Further free space, which is only available while the other members do not need it.
    #[serde(rename = "borrowed")]
    pub borrowable: u64,
}

/// Converts bytes of shards to the bytes of files that they hold.
fn file_bytes_of(shard_bytes: u64, scheme: Scheme) -> u64 {
    shard_bytes / scheme.n() as u64 * scheme.k() as u64
}

impl HealthStatus {
    /// Returns the member's used and free space, or `None` if the cluster is unreachable.
    #[must_use]
    pub fn space_usage(&self) -> Option<SpaceUsage> {
        let free_bytes = self.free_space()?;
        let reports = self.reports.as_ref()?;
        let to_file_bytes = |shard_bytes: u64| file_bytes_of(shard_bytes, reports.scheme);
        let used_shard_bytes =
            self.quota.map(|quota| quota.used).or(self.account().map(|account| account.stored_bytes));
        // Data that still lacks some parity uses less disk space now than it eventually will.
        let used = used_shard_bytes.map(|used_shard_bytes| to_file_bytes(used_shard_bytes).max(self.stored_bytes()));
        let share_bytes = self.account().and_then(|account| account.share_bytes);
        let guaranteed_free = share_bytes.map_or(free_bytes, |share_bytes| {
            to_file_bytes(share_bytes).saturating_sub(used.unwrap_or(0)).min(free_bytes)
        });
        Some(SpaceUsage { used, guaranteed_free, borrowable: free_bytes - guaranteed_free })
    }

    /// Returns the size of the vault's stripes without parity, as the median of the nodes' counts.
    fn stored_bytes(&self) -> u64 {
        let (Some(reports), Some(vault)) = (&self.reports, &self.vault_id) else { return 0 };
        // Each node's inventory counts the bytes of each vault, grouped by the set of nodes that hold the stripes.
        let inventories = reports.replies().filter_map(|(_, reply)| reply.count.as_ref());
        let vault_counts = inventories
            .filter_map(|inventory| inventory.vaults.iter().find(|count| count.vault == vault_prefix(vault)));
        let mut totals = Vec::from_iter(
            vault_counts.map(|count| count.sets.iter().map(|set| set.bytes).fold(0, u64::saturating_add)),
        );
        totals.sort_unstable();
        totals.get(totals.len() / 2).copied().unwrap_or(0)
    }

    /// Returns the web UI's additions. The indexes of problems refer to [`HealthStatus::problems`].
    #[must_use]
    pub fn for_web_ui(&self) -> WebUiStatus {
        let headline = self.headline();
        // Progress must never hide a loss.
        let under_way = if headline.answer == SafetyAnswer::No { None } else { self.long_running_work() };
        WebUiStatus {
            under_way,
            headline,
            space: self.space_usage(),
            evicted: self.cluster_facts.evicted.iter().map(|node| node.short()).collect(),
        }
    }

    /// Builds the headline from the nodes' *verdict*, their answer to whether the stored data is safe. If a *concern*
    /// (a problem that the nodes cannot see) makes that answer worse, the headline is about the concern instead.
    fn headline(&self) -> Headline {
        let problems = self.problems();
        let leading_index = self.leading_problem(&problems);
        let answer = self.vault_answer().answer;
        let concern = leading_index.map(|index| &problems[index]).filter(|problem| problem.kind.is_concern());
        if let Some(concern) = concern {
            let reason = concern.summary.headline.clone();
            let advice = concern.summary.advice.clone();
            return Headline { answer, reason, advice, remedy: concern.remedy_command.clone(), problem: leading_index };
        }
        let (reason, advice) = self.verdict_reason_and_advice();
        let remedy = match advice.and_then(|advice| advice.remedy) {
            Some(VerdictRemedy::Invite) => Remedy::Invite,
            Some(VerdictRemedy::OpenPort) => Remedy::SetAddress,
            Some(VerdictRemedy::GiveSpace) => Remedy::GiveSpace,
            _ => Remedy::ByHand,
        };
        let advice = advice.map(|advice| advice.text.clone()).unwrap_or_default();
        Headline { answer, reason, advice, remedy: remedy.render(None), problem: leading_index }
    }

    fn long_running_work(&self) -> Option<LongRunningWork> {
        if self.local.is_recovering() {
            return Some(LongRunningWork::Recovery);
        }
        // A first backup is under way if one is scheduled, none has finished, and a problem reports that it is missing.
        let has_no_backup = self.own_backups.as_ref().is_some_and(|computer| computer.backed_up_ms.is_none());
        let is_reported_missing = self
            .problems()
            .iter()
            .any(|problem| matches!(problem.kind, ProblemKind::NoRecentBackup | ProblemKind::Overdue));
        (has_no_backup && is_reported_missing && !self.scheduled.is_empty()).then_some(LongRunningWork::FirstBackup)
    }
}
