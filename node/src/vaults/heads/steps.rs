//! Detects that a node's data folder was rolled back to an older copy.
//!
//! A head replica that has lost acknowledged heads must say so, but cannot notice the loss alone. So a node keeps a
//! counter, whose values are *steps*. Once a minute, it takes a step if it has accepted heads since the last one. It
//! persists a step before announcing it, and peers persist the last step that they received. After a rollback, a peer
//! reports a step that the node has no record of taking: a *forgotten* step.
//!
//! The log's sequence number would not work, because the older copy soon reaches the same values again. So the counter
//! *leaps* by a random amount at each start, and any skipped step must come from a forgotten run.
//!
//! For example, a copy is made at step 100, and the node goes on to step 130. Started from the copy, it leaps to step
//! 5000, so it knows the steps up to 100 and from 5000. A peer then reports 130, which reveals the rollback.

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
    /// The last step before this run's leap: the one found on disk, or after a detected rollback the highest known one.
    /// All steps up to it count as this node's own.
    loaded: u64,
    /// The steps of this run are `run_first..=current`.
    run_first: u64,
    current: u64,
}

impl Steps {
    /// Starts a new run after the step `loaded`, at startup or after a rollback is detected.
    fn after(loaded: u64, leap: u32) -> Self {
        let run_first = loaded.saturating_add(1 + u64::from(leap));
        Self { loaded, run_first, current: run_first }
    }

    /// Returns whether the node has taken this step.
    pub(super) fn knows(&self, step: u64) -> bool {
        step <= self.loaded || (self.run_first..=self.current).contains(&step)
    }

    pub(super) fn to_wire(self) -> wire::Steps {
        wire::Steps { found: self.loaded, first: self.run_first, now: self.current }
    }

    fn from_wire(steps: &wire::Steps) -> Self {
        Self { loaded: steps.found, run_first: steps.first, current: steps.now }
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
    peer_steps: BTreeMap<NodeId, u64>,
    /// `peer_steps` has unsaved changes.
    has_unsaved_peers: bool,
    /// The random leap of this run.
    leap: u32,
    /// A step that this node has forgotten.
    forgotten_step: Option<u64>,
    /// Peers that have reported a forgotten step in this run. Each may do so once, so a liar cannot make this node
    /// refetch its heads forever.
    reporters: BTreeSet<NodeId>,
}

impl StepCounters {
    /// Starts a run from the stored bytes, if any. Persist the result before announcing it.
    pub(super) fn begin(saved_bytes: Option<&[u8]>, leap: u32) -> Result<Self, DecodeError> {
        let Some(bytes) = saved_bytes else { return Ok(Self { own: Steps::after(0, leap), leap, ..Self::default() }) };
        let mut decoder = Decoder::new(bytes);
        decoder.version("steps", VERSION)?;
        let loaded = decoder.u64("step")?;
        let mut peer_steps = BTreeMap::new();
        for _ in 0..decoder.count("nodes", NODES_LIMIT)? {
            peer_steps.insert(decoder.id("node")?, decoder.u64("step")?);
        }
        decoder.finish()?;
        Ok(Self { own: Steps::after(loaded, leap), peer_steps, leap, ..Self::default() })
    }

    pub(super) fn own(&self) -> Steps {
        self.own
    }

    /// Records that heads were accepted.
    pub(super) fn record_new_heads(&mut self) {
        self.has_new_heads = true;
    }

    /// Records a peer's current step, and returns the step that is now remembered for it.
    ///
    /// If the peer has no record of the step that was remembered so far, it was rolled back. The old step is then kept
    /// and returned, so that the peer learns of that.
    pub(super) fn exchange_peer_step(&mut self, node: NodeId, steps: &wire::Steps) -> u64 {
        let remembered = self.peer_steps.get(&node).copied().unwrap_or(0);
        let is_unchanged = steps.now == remembered;
        let is_peer_rolled_back = !Steps::from_wire(steps).knows(remembered);
        if is_unchanged || is_peer_rolled_back {
            return remembered;
        }
        let has_entry = remembered > 0;
        if has_entry || self.peer_steps.len() < NODES_LIMIT {
            self.peer_steps.insert(node, steps.now);
            self.has_unsaved_peers = true;
        }
        steps.now
    }

    /// Returns the next steps to announce, with the bytes to persist first, and clears the flags of unsaved changes.
    /// Returns `None` if nothing has changed.
    pub(super) fn take_pending_save(&mut self) -> Option<(Steps, Vec<u8>)> {
        let has_new_heads = std::mem::take(&mut self.has_new_heads);
        let has_unsaved_peers = std::mem::take(&mut self.has_unsaved_peers);
        let next = Steps { current: self.own.current.saturating_add(u64::from(has_new_heads)), ..self.own };
        (has_new_heads || has_unsaved_peers).then(|| (next, self.encode(next)))
    }

    /// Checks the last step of this node that `peer` remembers. If this node has never taken it, records a pending
    /// rollback.
    pub(super) fn check_own_step_report(&mut self, peer: NodeId, step: u64) {
        let is_forged = step >= self.own.current.saturating_add(MAX_STEPS_AHEAD);
        if !self.own.knows(step) && !is_forged && self.reporters.insert(peer) {
            self.forgotten_step = self.forgotten_step.max(Some(step));
        }
    }

    /// Returns whether a peer has reported a forgotten step that is not yet handled.
    pub(super) fn is_rollback_pending(&self) -> bool {
        self.forgotten_step.is_some()
    }

    /// If a forgotten step was reported, returns steps that leap past it, with the bytes to persist. Persist them only
    /// after marking all head replicas as possibly lacking heads, or a crash could hide the rollback.
    pub(super) fn steps_after_rollback(&self) -> Option<(Steps, Vec<u8>)> {
        let next = Steps::after(self.forgotten_step?.max(self.own.current), self.leap);
        Some((next, self.encode(next)))
    }

    /// Records that these steps are on disk.
    pub(super) fn mark_saved(&mut self, steps: Steps) {
        self.own = steps;
        self.forgotten_step = self.forgotten_step.filter(|step| !steps.knows(*step));
    }

    /// Records a failed write, so that it is retried. The retry also takes a step, in case the failed write had one.
    pub(super) fn mark_unsaved(&mut self) {
        self.has_new_heads = true;
        self.has_unsaved_peers = true;
    }

    pub(super) fn encode(&self, own: Steps) -> Vec<u8> {
        let mut encoder = Encoder::new();
        encoder.u16(VERSION).u64(own.current).varint(self.peer_steps.len() as u64);
        for (node, step) in &self.peer_steps {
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
        let counters = StepCounters::begin(Some(&disk[..]).filter(|disk| !disk.is_empty()), leap).unwrap();
        *disk = counters.encode(counters.own());
        counters
    }

    fn take(counters: &mut StepCounters, disk: &mut Vec<u8>) {
        counters.record_new_heads();
        let (steps, bytes) = counters.take_pending_save().unwrap();
        *disk = bytes;
        counters.mark_saved(steps);
        assert_eq!(counters.take_pending_save(), None);
    }

    /// Returns whether the other names a step that this one has forgotten.
    fn is_set_back(counters: &mut StepCounters, other: &mut StepCounters) -> bool {
        let step = other.exchange_peer_step(ME, &counters.own().to_wire());
        counters.check_own_step_report(NodeId([2; 32]), step);
        !counters.own().knows(step)
    }

    #[test]
    fn restarts_are_not_taken_for_rollbacks() {
        let mut disk = Vec::new();
        let mut peer_steps = [StepCounters::default(), StepCounters::default()];
        for life in 0..20 {
            let mut counters = start(&mut disk, life * 7 % 5);
            for step in 0..life {
                assert!(!is_set_back(&mut counters, &mut peer_steps[0]));
                take(&mut counters, &mut disk);
                // The other is away most of the time.
                assert!(step % 7 > 0 || !is_set_back(&mut counters, &mut peer_steps[1]));
            }
        }
    }

    #[test]
    fn peers_report_a_rollback_until_the_node_has_handled_it() {
        let mut disk = Vec::new();
        let mut other = StepCounters::default();
        let mut away = StepCounters::default();
        let mut counters = start(&mut disk, 5);
        let copies = [disk.clone(), {
            take(&mut counters, &mut disk);
            assert!(!is_set_back(&mut counters, &mut other) && !is_set_back(&mut counters, &mut away));
            disk.clone()
        }];
        take(&mut counters, &mut disk);
        assert!(!is_set_back(&mut counters, &mut other));
        let mut counters = start(&mut disk, 3);
        take(&mut counters, &mut disk);
        assert!(!is_set_back(&mut counters, &mut other));
        for (copy, leap) in copies.into_iter().zip([1000, 20_000]) {
            let mut disk = copy;
            let memory_of_others = other.encode(Steps::default());
            let mut other = StepCounters::begin(Some(&memory_of_others), 0).unwrap();
            let mut counters = start(&mut disk, leap);
            assert!(is_set_back(&mut counters, &mut other));
            take(&mut counters, &mut disk);
            assert!(is_set_back(&mut counters, &mut other), "the first answer may get lost");
            assert!(counters.is_rollback_pending());
            let (steps, bytes) = counters.steps_after_rollback().unwrap();
            (disk, _) = (bytes, counters.mark_saved(steps));
            assert!(!is_set_back(&mut counters, &mut other) && !counters.is_rollback_pending());
            let mut counters = start(&mut disk, 2);
            assert!(!is_set_back(&mut counters, &mut other) && !is_set_back(&mut counters, &mut away));
        }
    }

    #[test]
    fn a_lying_peer_is_believed_only_once() {
        let mut counters = start(&mut Vec::new(), 0);
        counters.check_own_step_report(ME, u64::MAX);
        assert!(!counters.is_rollback_pending());
        for step in [1000, 1 << 40, 1 << 41] {
            counters.check_own_step_report(ME, step);
            assert_eq!(counters.is_rollback_pending(), step == 1000);
            if let Some((steps, _)) = counters.steps_after_rollback() {
                counters.mark_saved(steps);
            }
        }
    }

    #[test]
    fn the_stored_format_is_as_documented() {
        let mut counters = StepCounters::begin(None, 0).unwrap();
        counters.exchange_peer_step(ME, &wire::Steps { found: 0, first: 3, now: 9 });
        let expected = [&[1, 0][..], &1u64.to_le_bytes(), &[1], &ME.0, &9u64.to_le_bytes()].concat();
        assert_eq!(counters.take_pending_save().unwrap().1, expected);
        assert!((0..expected.len()).all(|cut| StepCounters::begin(Some(&expected[..cut]), 0).is_err()));
    }
}
