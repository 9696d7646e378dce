//! Detects that a node's data folder was rolled back to an older copy.
//!
//! A head replica that has lost acknowledged heads must say so, but cannot notice the loss alone. So a node keeps a
//! counter, whose values are *steps*. Once a minute, it takes a step if it has accepted heads since the last one. It
//! persists a step before announcing it, and peers persist the last step that they received. After a rollback, a peer
//! reports a step that the node has no record of taking: a *forgotten* step.
//!
//! The log's sequence number would not work, because the older copy soon reaches the same values again. So the counter
//! *leaps* by a random amount at each start, and any skipped step must come from a forgotten run.

use std::collections::{BTreeMap, BTreeSet};

use potluck_proto::encoding::{DecodeError, Decoder, Encoder};
use potluck_proto::id::NodeId;
use potluck_proto::wire;

/// The newest version of the stored format.
const VERSION: u16 = 1;

/// The maximum number of peers whose last step is kept. In any supported cluster, fewer share a vault's heads with one
/// node.
const NODES_LIMIT: usize = 16_384;

/// How far ahead a forgotten step may be; thousands of restarts stay below this. A step beyond it is forged, and would
/// use up the counter.
const MAX_STEPS_AHEAD: u64 = 1 << 48;

/// The steps that a node knows to be its own.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Steps {
    /// The last step that was found on disk. All steps up to it count as this node's own.
    found: u64,
    /// The steps of this run: `first..=now`.
    first: u64,
    now: u64,
}

impl Steps {
    /// Starts a new run after `found`, at startup or after a rollback is detected.
    fn after(found: u64, leap: u32) -> Self {
        let first = found.saturating_add(1 + u64::from(leap));
        Self { found, first, now: first }
    }

    /// Returns whether the node has taken this step.
    pub(super) fn knows(&self, step: u64) -> bool {
        step <= self.found || (self.first..=self.now).contains(&step)
    }

    pub(super) fn to_wire(self) -> wire::Steps {
        wire::Steps { found: self.found, first: self.first, now: self.now }
    }

    fn from_wire(steps: &wire::Steps) -> Self {
        Self { found: steps.found, first: steps.first, now: steps.now }
    }
}

/// A node's own steps and those of its peers.
#[derive(Debug, Default)]
pub(super) struct StepCounters {
    /// Its persisted steps, which may be announced.
    own: Steps,
    /// Heads were accepted since the last step.
    has_new_heads: bool,
    /// The last step of each other node.
    others: BTreeMap<NodeId, u64>,
    /// `others` has unsaved changes.
    has_unsaved_peers: bool,
    /// The random leap of this run.
    leap: u32,
    /// A step that this node has forgotten.
    forgotten: Option<u64>,
    /// Peers that have reported a forgotten step in this run. Each may do so once, so a liar cannot block settling.
    reporters: BTreeSet<NodeId>,
}

impl StepCounters {
    /// Starts a run from the stored bytes, if any. Persist the result before announcing it.
    pub(super) fn begin(found: Option<&[u8]>, leap: u32) -> Result<Self, DecodeError> {
        let Some(bytes) = found else { return Ok(Self { own: Steps::after(0, leap), leap, ..Self::default() }) };
        let mut decoder = Decoder::new(bytes);
        decoder.version("steps", VERSION)?;
        let found = decoder.u64("step")?;
        let mut others = BTreeMap::new();
        for _ in 0..decoder.count("nodes", NODES_LIMIT)? {
            others.insert(decoder.id("node")?, decoder.u64("step")?);
        }
        decoder.finish()?;
        Ok(Self { own: Steps::after(found, leap), others, leap, ..Self::default() })
    }

    pub(super) fn own(&self) -> Steps {
        self.own
    }

    /// Records that heads were accepted.
    pub(super) fn note_new_heads(&mut self) {
        self.has_new_heads = true;
    }

    /// Records a peer's steps, and returns the step that is remembered for it. If the peer does not know the step that
    /// was remembered so far, that step stays, so that the peer learns of its rollback.
    pub(super) fn record_peer(&mut self, node: NodeId, steps: &wire::Steps) -> u64 {
        let last = self.others.get(&node).copied().unwrap_or(0);
        if steps.now == last || !Steps::from_wire(steps).knows(last) {
            return last;
        }
        if self.others.len() < NODES_LIMIT || last > 0 {
            self.others.insert(node, steps.now);
            self.has_unsaved_peers = true;
        }
        steps.now
    }

    /// The next steps to announce, and the bytes to persist first. `None` if nothing has changed.
    pub(super) fn next(&mut self) -> Option<(Steps, Vec<u8>)> {
        let has_new_heads = std::mem::take(&mut self.has_new_heads);
        let has_unsaved_peers = std::mem::take(&mut self.has_unsaved_peers);
        let next = Steps { now: self.own.now.saturating_add(u64::from(has_new_heads)), ..self.own };
        (has_new_heads || has_unsaved_peers).then(|| (next, self.encode(next)))
    }

    /// Records the last step of this node that the peer `by` remembers.
    pub(super) fn record_remembered(&mut self, by: NodeId, step: u64) {
        let is_made_up = step >= self.own.now.saturating_add(MAX_STEPS_AHEAD);
        if !self.own.knows(step) && !is_made_up && self.reporters.insert(by) {
            self.forgotten = self.forgotten.max(Some(step));
        }
    }

    /// Returns whether a peer has reported a forgotten step that is not yet handled.
    pub(super) fn has_forgotten(&self) -> bool {
        self.forgotten.is_some()
    }

    /// Like `next`, but leaps past the forgotten step. Persist the result only after marking all replicas as forgotten.
    pub(super) fn next_after_forgotten(&self) -> Option<(Steps, Vec<u8>)> {
        let next = Steps::after(self.forgotten?.max(self.own.now), self.leap);
        Some((next, self.encode(next)))
    }

    /// Records that these steps are on disk.
    pub(super) fn mark_saved(&mut self, steps: Steps) {
        self.own = steps;
        self.forgotten = self.forgotten.filter(|step| !steps.knows(*step));
    }

    /// Records a failed write, so that it is retried.
    pub(super) fn mark_unsaved(&mut self) {
        self.has_new_heads = true;
        self.has_unsaved_peers = true;
    }

    pub(super) fn encode(&self, own: Steps) -> Vec<u8> {
        let mut encoder = Encoder::new();
        encoder.u16(VERSION).u64(own.now).varint(self.others.len() as u64);
        for (node, step) in &self.others {
            encoder.raw(node.as_bytes()).u64(*step);
        }
        encoder.into_bytes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ME: NodeId = NodeId([1; 32]);

    /// Simulates a startup from `disk`.
    fn start(disk: &mut Vec<u8>, leap: u32) -> StepCounters {
        let memory = StepCounters::begin(Some(&disk[..]).filter(|disk| !disk.is_empty()), leap).unwrap();
        *disk = memory.encode(memory.own());
        memory
    }

    fn take(memory: &mut StepCounters, disk: &mut Vec<u8>) {
        memory.note_new_heads();
        let (steps, bytes) = memory.next().unwrap();
        *disk = bytes;
        memory.mark_saved(steps);
        assert_eq!(memory.next(), None);
    }

    /// Returns whether the other names a step that this one has forgotten.
    fn is_set_back(memory: &mut StepCounters, other: &mut StepCounters) -> bool {
        let step = other.record_peer(ME, &memory.own().to_wire());
        memory.record_remembered(NodeId([2; 32]), step);
        !memory.own().knows(step)
    }

    #[test]
    fn restarts_are_not_taken_for_rollbacks() {
        let mut disk = Vec::new();
        let mut others = [StepCounters::default(), StepCounters::default()];
        for life in 0..20 {
            let mut memory = start(&mut disk, life * 7 % 5);
            for step in 0..life {
                assert!(!is_set_back(&mut memory, &mut others[0]));
                take(&mut memory, &mut disk);
                // The other is away most of the time.
                assert!(step % 7 > 0 || !is_set_back(&mut memory, &mut others[1]));
            }
        }
    }

    #[test]
    fn peers_report_a_rollback_until_the_node_has_handled_it() {
        let mut disk = Vec::new();
        let mut other = StepCounters::default();
        let mut away = StepCounters::default();
        let mut memory = start(&mut disk, 5);
        let copies = [disk.clone(), {
            take(&mut memory, &mut disk);
            assert!(!is_set_back(&mut memory, &mut other) && !is_set_back(&mut memory, &mut away));
            disk.clone()
        }];
        take(&mut memory, &mut disk);
        assert!(!is_set_back(&mut memory, &mut other));
        let mut memory = start(&mut disk, 3);
        take(&mut memory, &mut disk);
        assert!(!is_set_back(&mut memory, &mut other));
        for (copy, leap) in copies.into_iter().zip([1000, 20_000]) {
            let mut disk = copy;
            let memory_of_others = other.encode(Steps::default());
            let mut other = StepCounters::begin(Some(&memory_of_others), 0).unwrap();
            let mut memory = start(&mut disk, leap);
            assert!(is_set_back(&mut memory, &mut other));
            take(&mut memory, &mut disk);
            assert!(is_set_back(&mut memory, &mut other), "the first answer may get lost");
            assert!(memory.has_forgotten());
            let (steps, bytes) = memory.next_after_forgotten().unwrap();
            (disk, _) = (bytes, memory.mark_saved(steps));
            assert!(!is_set_back(&mut memory, &mut other) && !memory.has_forgotten());
            let mut memory = start(&mut disk, 2);
            assert!(!is_set_back(&mut memory, &mut other) && !is_set_back(&mut memory, &mut away));
        }
    }

    #[test]
    fn a_lying_peer_is_believed_only_once() {
        let mut memory = start(&mut Vec::new(), 0);
        memory.record_remembered(ME, u64::MAX);
        assert!(!memory.has_forgotten());
        for step in [1000, 1 << 40, 1 << 41] {
            memory.record_remembered(ME, step);
            assert_eq!(memory.has_forgotten(), step == 1000);
            if let Some((steps, _)) = memory.next_after_forgotten() {
                memory.mark_saved(steps);
            }
        }
    }

    #[test]
    fn the_stored_format_is_as_documented() {
        let mut memory = StepCounters::begin(None, 0).unwrap();
        memory.record_peer(ME, &wire::Steps { found: 0, first: 3, now: 9 });
        let expected = [&[1, 0][..], &1u64.to_le_bytes(), &[1], &ME.0, &9u64.to_le_bytes()].concat();
        assert_eq!(memory.next().unwrap().1, expected);
        assert!((0..expected.len()).all(|cut| StepCounters::begin(Some(&expected[..cut]), 0).is_err()));
    }
}
