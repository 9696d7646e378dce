//! What of a vault's trees cannot be read, by the snapshot that it belongs to, and going on without it.
//!
//! A lost tree node takes all below it along, though its data may be there. Whoever reads goes on with the rest. A
//! prune must not: the sweep would not list what is below, and nodes would delete it. So it lets go of what is lost
//! first, and only if the vault's owner says so. That all nodes answer proves no loss: a node's disk may be unplugged,
//! or a newer program may have written what this one cannot read.

use std::collections::{BTreeSet, HashMap, HashSet};

use potluck_proto::id::{NodeId, StripeId};
use potluck_proto::member::Standing;

use super::error::is_loss;
use super::traversal::{Broken, Traversal, Visit, Whose};
use super::writer::Writer;
use super::{Kept, Progress, Session, SessionError, State};
use crate::vault::pointer::PendingPointer;
use crate::vault::snapshot::Snapshot;
use crate::vault::tree::{Missing, without};

/// Why something cannot be read, without advice.
fn reason(why: &SessionError) -> String {
    match why {
        SessionError::Read(why) => why.to_string(),
        other => other.to_string(),
    }
}

/// What one snapshot lacks, or the present files.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Loss {
    /// Whose it is.
    pub whose: Whose,
    /// Files, folders and links that cannot be read.
    pub entries: u64,
    /// Bytes in them.
    pub bytes: u64,
    /// Why, of one of them.
    pub why: String,
    missing: Missing,
    kept: Option<Kept>,
}

/// What a state lacks.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Losses {
    /// By whose it is, each once.
    pub all: Vec<Loss>,
    /// Nodes that may have it, and do not answer now.
    pub away: usize,
    /// Some of it can be read by now: whoever looks again finds less.
    pub passing: bool,
}

impl Losses {
    /// Whether something is lost for good, as far as can be told: it cannot be read, and nobody is away who may have
    /// it.
    #[must_use]
    pub fn are_final(&self) -> bool {
        !self.all.is_empty() && self.away == 0 && !self.passing
    }
}

impl Session {
    /// What these broken parts make a state lack. What is wrong in another way is passed over.
    pub(super) async fn losses(&self, state: &State, broken: &[Broken]) -> Result<Losses, SessionError> {
        // In the list of snapshots a single entry leads to more, too.
        let leads_on = |part: &&Broken| part.object.is_some() || part.whose == Whose::Snapshots;
        let lost: Vec<&Broken> = broken.iter().filter(leads_on).filter(|part| is_loss(&part.why)).collect();
        let Some(why) = lost.first().map(|part| reason(&part.why)) else { return Ok(Losses::default()) };
        let lost: HashMap<PendingPointer, &SessionError> =
            lost.iter().filter_map(|part| Some((part.object?, &part.why))).collect();
        let (reader, keys) = (self.reader(state), &self.inner.keys);
        let (objects, mut sound) = (lost.keys().copied().collect::<HashSet<_>>(), HashSet::new());
        let (away, passing) = self.who_may_have(&lost).await;
        let mut losses = Losses { all: Vec::new(), away, passing };
        let trees = [(Whose::Files, state.root.clone(), None), (Whose::Snapshots, state.snapshots.clone(), None)];
        let kept = self.snapshots_that_are_listed(state).await?.0.into_iter().map(|kept| {
            let (id, root) = (Whose::Snapshot(kept.id.clone().into()), kept.snapshot.files.clone());
            (id, root, Some(kept))
        });
        for (whose, root, kept) in trees.into_iter().chain(kept) {
            let missing = Missing::of(&reader, keys, &root, &objects, &mut sound).await?;
            if !missing.is_empty() {
                let (entries, bytes, why) = (missing.entries, missing.bytes, why.clone());
                losses.all.push(Loss { whose, entries, bytes, why, missing, kept });
            }
        }
        Ok(losses)
    }

    /// How many nodes do not answer and may have what is lost, and whether some of it is there after all.
    async fn who_may_have(&self, lost: &HashMap<PendingPointer, &SessionError>) -> (usize, bool) {
        let stripe = |object: &PendingPointer| object.sealed().ok().map(|object| object.stripe);
        let stripes: BTreeSet<StripeId> = lost.keys().filter_map(stripe).collect();
        let (stripes, mut silent) = (stripes.into_iter().collect::<Vec<_>>(), BTreeSet::new());
        let proved = self.inner.cluster.prove(&stripes, &mut silent).await;
        let is_there = |object: &PendingPointer| {
            let proved = stripe(object).and_then(|stripe| proved.get(&stripe));
            proved.is_some_and(|proved| proved.scheme.is_some_and(|scheme| proved.shards.len() >= scheme.k()))
        };
        // What is damaged is there, and stays damaged.
        let passing = lost.iter().any(|(object, why)| matches!(why, SessionError::Read(_)) && is_there(object));
        (self.with_those_called_lost(silent).len(), passing)
    }

    /// Nodes that do not answer, and those that were declared lost: they may come back.
    pub(super) fn with_those_called_lost(&self, mut silent: BTreeSet<NodeId>) -> BTreeSet<NodeId> {
        let table = self.inner.cluster.members().view().table;
        let records = table.records().map(|record| record.node());
        silent.extend(records.filter(|node| table.standing(node) == Some(Standing::Lost)));
        silent
    }
}

impl Writer {
    /// A snapshot without the parts of its tree that cannot be read, to build the next one upon, and how many files it
    /// lacks. Nobody else sees it.
    pub async fn readable(&mut self, snapshot: &Snapshot) -> Result<(Snapshot, u64), SessionError> {
        let (keys, mut lost) = (self.session.inner.keys.clone(), HashSet::new());
        let mut traversal = Traversal::of(&keys, None, None);
        traversal.add(snapshot);
        while let Some(met) = traversal.next(&self.upload).await {
            let Visit::Wrong(part) = met else { continue };
            match part.object.filter(|_| is_loss(&part.why)) {
                Some(object) => _ = lost.insert(object),
                None => return Err(part.why),
            }
        }
        let missing = Missing::of(&self.upload, &keys, &snapshot.files, &lost, &mut HashSet::new()).await?;
        let files = without(&mut self.upload, &keys, &snapshot.files, &missing).await?;
        self.upload.flush(&Progress::default()).await?;
        Ok((Snapshot { files: self.settled(&files)?, ..snapshot.clone() }, missing.entries))
    }

    /// Lets go of what is lost, from the next commit on: the rest of each tree stays, and each snapshot counts what it
    /// lacks among the files that could not be read.
    pub async fn let_go(&mut self, losses: &Losses) -> Result<(), SessionError> {
        self.session.may_remove()?;
        self.fold().await?;
        let keys = self.session.inner.keys.clone();
        for Loss { whose, entries, missing, kept, .. } in &losses.all {
            match (whose, kept) {
                (Whose::Files, _) => {
                    self.joined.files = without(&mut self.upload, &keys, &self.joined.files, missing).await?;
                }
                (_, None) => {
                    self.joined.snapshots = without(&mut self.upload, &keys, &self.joined.snapshots, missing).await?;
                }
                (_, Some(kept)) => {
                    let files = without(&mut self.upload, &keys, &kept.snapshot.files, missing).await?;
                    let left_out = kept.snapshot.left_out + entries;
                    self.replace(kept, Snapshot { files, left_out, ..kept.snapshot.clone() }).await?;
                }
            }
        }
        (self.dirty, self.moved) = (true, true);
        Ok(())
    }
}
