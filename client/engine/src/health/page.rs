//! What the member's page needs beside the JSON of a status, so that it judges nothing and takes no sentence apart.

use potluck_proto::stripe::Scheme;
use potluck_proto::verdict::{Answer, Cure, long_mark};
use serde::Serialize;

use super::facts::Status;
use super::policy::ProblemKind;
use crate::message::{Remedy, RemedyStep};

/// A status for the page.
#[derive(Debug, Serialize)]
pub struct PageStatus {
    headline: Headline,
    under_way: Option<LongWork>,
    room: Option<FileRoom>,
    /// The first digits of the ids of the member's machines that are shut out. That ends a step after a theft.
    evicted: Vec<String>,
}

/// The answer to "are my files safe?".
#[derive(Debug, Serialize)]
struct Headline {
    answer: Answer,
    reason: String,
    advice: String,
    remedy: Option<RemedyStep>,
    /// The number of the problem that it names.
    problem: Option<usize>,
}

/// Work of hours or days that must end before the files are safe. It takes the headline's place while it runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
enum LongWork {
    FirstBackup,
    Recovery,
}

/// A member's room, in bytes of files.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct FileRoom {
    /// What the backups take, if shares or a quota count that.
    pub used: Option<u64>,
    /// What is left, whatever the other members do.
    pub sure: u64,
    /// What is left beyond that, while the others do not need it.
    pub borrowed: u64,
}

/// The bytes of files that so many bytes of shards hold.
fn files_in(shards: u64, scheme: Scheme) -> u64 {
    shards / scheme.n() as u64 * scheme.k() as u64
}

impl Status {
    /// `None` if the cluster cannot be asked.
    #[must_use]
    pub fn file_room(&self) -> Option<FileRoom> {
        let left = self.room()?;
        let reports = self.reports.as_ref()?;
        let files = |shards: u64| files_in(shards, reports.scheme);
        let taken = self.quota.map(|quota| quota.used).or(self.account().map(|account| account.taken_bytes));
        // Data that waits for more spare copies takes less of the disks so far than it will.
        let used = taken.map(|taken| files(taken).max(self.stored_bytes()));
        let share = self.account().and_then(|account| account.share_bytes);
        let sure = share.map_or(left, |share| files(share).saturating_sub(used.unwrap_or(0)).min(left));
        Some(FileRoom { used, sure, borrowed: left - sure })
    }

    /// The data in the vault's stripes, without parity: the median of what the nodes that count them say.
    fn stored_bytes(&self) -> u64 {
        let (Some(reports), Some(vault)) = (&self.reports, &self.id) else { return 0 };
        let counts = reports.replies().filter_map(|(_, reply)| reply.count.as_ref());
        let own = counts.filter_map(|count| count.vaults.iter().find(|it| it.vault == long_mark(vault)));
        let mut sums = Vec::from_iter(own.map(|own| own.sets.iter().map(|set| set.bytes).fold(0, u64::saturating_add)));
        sums.sort_unstable();
        sums.get(sums.len() / 2).copied().unwrap_or(0)
    }

    /// Its numbers of problems count in [`Status::problems`].
    #[must_use]
    pub fn for_page(&self) -> PageStatus {
        let headline = self.headline();
        PageStatus {
            // Nothing may hide a loss.
            under_way: self.long_work().filter(|_| headline.answer != Answer::No),
            headline,
            room: self.file_room(),
            evicted: self.outlook.evicted.iter().map(|node| node.short()).collect(),
        }
    }

    fn headline(&self) -> Headline {
        let problems = self.problems();
        let leading = self.leading(&problems);
        let answer = self.answer().answer;
        let concern = leading.map(|at| &problems[at]).filter(|problem| problem.kind.policy().concern.is_some());
        if let Some(concern) = concern {
            let [reason, advice] = concern.summary.clone();
            return Headline { answer, reason, advice, remedy: concern.step.clone(), problem: leading };
        }
        let (reason, advice) = self.plain_on_stored();
        let remedy = match advice.and_then(|advice| advice.cure) {
            Some(Cure::Invite) => Remedy::Invite,
            Some(Cure::OpenPort) => Remedy::SetAddress,
            Some(Cure::GiveSpace) => Remedy::GiveSpace,
            _ => Remedy::ByHand,
        };
        let advice = advice.map(|advice| advice.text.clone()).unwrap_or_default();
        Headline { answer, reason, advice, remedy: remedy.step(None), problem: leading }
    }

    fn long_work(&self) -> Option<LongWork> {
        if self.local.is_recovering() {
            return Some(LongWork::Recovery);
        }
        let is_unsaved = self.computer.as_ref().is_some_and(|computer| computer.backed_up_ms.is_none());
        let is_due = self.problems().iter().any(|it| matches!(it.kind, ProblemKind::Unsaved | ProblemKind::Overdue));
        (is_unsaved && is_due && !self.scheduled.is_empty()).then_some(LongWork::FirstBackup)
    }
}
