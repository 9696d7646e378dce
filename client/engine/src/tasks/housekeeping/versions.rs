//! Looks into the backups that the policy proposes to forget.
//!
//! One stays all the same while it has the last version of a file that is protected, or the last sound version of a
//! file that is in doubt. A file is in doubt if it never held still, or if its change may be damage.

use bytes::Bytes;

use super::policy::{Protected, ThinningProposal};
use crate::computers::VANISHED_MS;
use crate::computers::comparison::BackupPair;
use crate::computers::coverage::Coverage;
use crate::local::choices::Choices;
use crate::session::{ListedSnapshot, Reader, Session, SessionError, State};
use crate::vault::attributes::{Attributes, Provenance};
use crate::vault::entry::{Entry, Kind};
use crate::vault::gaps::GapKind;

pub(super) struct LastVersions<'a> {
    pub(super) session: &'a Session,
    pub(super) state: &'a State,
}

/// The result of [`LastVersions::spare`].
#[derive(Default)]
pub(super) struct Thinned {
    pub(super) gone: Vec<Bytes>,
    /// Some snapshot has nothing but vanished files to keep it.
    pub(super) has_vanished_files: bool,
}

impl LastVersions<'_> {
    /// The candidates that really go.
    pub(super) async fn spare(&self, proposal: &ThinningProposal<'_>) -> Result<Thinned, SessionError> {
        let choices = Choices::of(self.session.folder());
        let mut thinned = Thinned::default();
        for candidate in &proposal.candidates {
            let series = &proposal.series[candidate.series];
            let kept = series[candidate.place];
            let versions =
                series[candidate.place + 1..].chunk_by(|one, other| one.snapshot.time_ms == other.snapshot.time_ms);
            let later = &Vec::from_iter(versions.filter_map(|versions| versions.last().copied()));
            let next = later[0];
            if thinned.gone.len() >= proposal.most || self.has_last_sound_version(kept, next, later).await? {
                continue;
            }
            // The warning that deleted files go early is not about excluded ones.
            let keeps_excluded = candidate.is_doubted || candidate.protected == Protected::GivenUpForRoom;
            if keeps_excluded && self.has_excluded_files(kept, next).await? {
                continue;
            }
            let is_needed = match candidate.protected {
                Protected::Nothing => false,
                Protected::OwnFiles if self.has_own_files(kept, next).await? => continue,
                Protected::OwnFiles => false,
                Protected::VanishedFiles | Protected::GivenUpForRoom => {
                    let previous = series[..candidate.place].last();
                    let pair = BackupPair {
                        previous: previous.map(|previous| self.reader(previous)),
                        older: self.reader(kept),
                        newer: self.reader(next),
                        newer_ms: next.snapshot.made_ms(self.session.now_ms()),
                    };
                    self.has_last_version(kept, &pair, &choices).await?
                }
                Protected::EveryVersion => match series[..candidate.place].last() {
                    Some(earlier) => self.has_own_bytes(kept, next).await? || self.has_own_bytes(kept, earlier).await?,
                    None => true,
                },
            };
            thinned.has_vanished_files |= is_needed;
            if !is_needed || candidate.protected == Protected::GivenUpForRoom {
                thinned.gone.push(kept.key.clone());
            }
        }
        Ok(thinned)
    }

    /// Whether the other backup lacks a file's very bytes. Equal ids prove nothing: a thief can point them at rubbish.
    async fn has_own_bytes(&self, kept: &ListedSnapshot, other: &ListedSnapshot) -> Result<bool, SessionError> {
        let reader = self.reader(kept);
        let mut differences = reader.differences(&self.reader(other));
        while let Some(difference) = differences.next().await? {
            if let Some(old) = difference.left.filter(|old| old.kind != Kind::Dir)
                && difference.right.is_none_or(|new| new.kind != old.kind || new.content != old.content)
            {
                return Ok(true);
            }
        }
        Ok(differences.has_moved())
    }

    async fn has_own_files(&self, kept: &ListedSnapshot, fuller: &ListedSnapshot) -> Result<bool, SessionError> {
        let reader = self.reader(kept);
        let mut differences = reader.differences(&self.reader(fuller));
        while let Some(difference) = differences.next().await? {
            if difference.left.is_some_and(|own| {
                difference.right.is_none_or(|it| !self.session.snapshot_list().same_content(&own, &it))
            }) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn reader(&self, kept: &ListedSnapshot) -> Reader {
        self.session.reader(&self.state.at(&kept.snapshot))
    }

    /// Whether the files that this snapshot is the first to lack must still be kept.
    fn is_recent(&self, kept: &ListedSnapshot) -> bool {
        let now_ms = self.session.now_ms();
        now_ms.saturating_sub(kept.snapshot.made_ms(now_ms)) < VANISHED_MS
    }

    /// A file that the next backup has excluded counts too, although it is not deleted.
    async fn has_last_version(
        &self,
        kept: &ListedSnapshot,
        pair: &BackupPair,
        choices: &Choices,
    ) -> Result<bool, SessionError> {
        let mut differences = pair.older.differences(&pair.newer);
        while let Some(difference) = differences.next().await? {
            let rotates = kept.snapshot.is_of_present_files() && choices.rotates(&difference.key);
            if !rotates && pair.has_vanished(self.session, &difference).await? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Whether the next backup has excluded files of this one.
    async fn has_excluded_files(&self, kept: &ListedSnapshot, next: &ListedSnapshot) -> Result<bool, SessionError> {
        let older = self.reader(kept);
        let mut coverage = Coverage::of(&next.snapshot, self.reader(next));
        let mut differences = older.differences(&self.reader(next));
        while let Some(difference) = differences.next().await? {
            if difference.right.is_none() && !coverage.covers(&difference.key).await? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    async fn has_last_sound_version(
        &self,
        kept: &ListedSnapshot,
        next: &ListedSnapshot,
        later: &[&ListedSnapshot],
    ) -> Result<bool, SessionError> {
        let gaps = self.session.snapshot_list().recorded_gaps(self.state, &next.snapshot).await?.unwrap_or_default();
        // A version in doubt may also stand in for a file that was not read.
        if gaps.all().iter().all(|gap| !matches!(gap.kind, GapKind::Changed | GapKind::Altered) && gap.stand_ins == 0) {
            return Ok(false);
        }
        let older = self.reader(kept);
        let newer = self.reader(next);
        let mut differences = older.differences(&newer);
        while let Some(difference) = differences.next().await? {
            let Some(new) = &difference.right else { continue };
            // An altered file that has also moved has its sound version under another key.
            let old = difference.left.as_ref();
            let altered_ns = |entry: &Entry| Provenance::of(entry).altered_ns;
            let is_restless = old.map(Attributes::doubt) == Some(None) && Attributes::doubt(new) == Some(true);
            let is_altered = altered_ns(new).is_some() && altered_ns(new) != old.and_then(altered_ns);
            if (is_restless || is_altered)
                && let Some(last) = self.last_version(&difference.key, later).await?
                && ((is_restless && Attributes::doubt(&last).is_some()) || (is_altered && altered_ns(&last).is_some()))
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// A file's last version in a series, if it is still there or has vanished recently.
    async fn last_version(&self, key: &[u8], series: &[&ListedSnapshot]) -> Result<Option<Entry>, SessionError> {
        for kept in series.iter().rev() {
            match self.reader(kept).get(key).await? {
                None if self.is_recent(kept) => {}
                last => return Ok(last),
            }
        }
        Ok(None)
    }
}
