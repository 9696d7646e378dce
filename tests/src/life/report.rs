//! The result of a simulation run (a *life*): the faults that the oracle found, and counters that can be summed over
//! runs.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use potluck_proto::id::Digest;

use super::script::MachineFailure;

/// A violated guarantee.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Violation {
    /// A fixed label that identifies the kind of violation.
    pub kind: &'static str,
    /// The number of the step in which the fault was detected.
    pub step: usize,
    /// What the product reported, and what was true.
    pub text: String,
}

/// Coverage counters. A run without faults proves little unless these show that the checks were exercised.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LifeCoverage {
    /// Snapshots and files that were acknowledged.
    pub acknowledged: u64,
    /// Snapshots and files that were read back and compared.
    pub compared: u64,
    /// Verdicts that were checked against the disks.
    pub answers: u64,
    /// Verdicts that were requested after a minute without changes.
    pub calm: u64,
    /// The exact verdicts among `calm`.
    pub exact: u64,
    /// Requests after such a minute that `calm` excludes, because the device could reach no machine.
    pub unreachable: u64,
    /// How often each kind of failure was injected.
    pub blows: BTreeMap<MachineFailure, u64>,
    /// For each cause, the longest time for which a verdict still overstated redundancy, within the permitted delay.
    pub overstated_for: BTreeMap<String, Duration>,
}

/// The result of a life.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LifeReport {
    /// The first fault of each kind.
    pub faults: Vec<Violation>,
    /// The coverage counters.
    pub tally: LifeCoverage,
    /// The hash of every packet's time, path and length.
    pub trace: Digest,
}

impl LifeCoverage {
    /// Adds the counters of another life.
    pub fn add(&mut self, other: &Self) {
        self.acknowledged += other.acknowledged;
        self.compared += other.compared;
        self.answers += other.answers;
        self.calm += other.calm;
        self.exact += other.exact;
        self.unreachable += other.unreachable;
        other.blows.iter().for_each(|(blow, count)| *self.blows.entry(*blow).or_default() += count);
        for (cause, time) in &other.overstated_for {
            let longest = self.overstated_for.entry(cause.clone()).or_default();
            *longest = *time.max(longest);
        }
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "[{}] in step {}: {}", self.kind, self.step, self.text)
    }
}

impl fmt::Display for LifeCoverage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { acknowledged, compared, answers, calm, exact, unreachable, blows, overstated_for } = self;
        writeln!(f, "{acknowledged} snapshots and files acknowledged, {compared} compared; {answers} answers heard")?;
        writeln!(
            f,
            "exact after a calm minute: {exact} of {calm} ({:.1} %); {unreachable} more askers could reach no machine",
            100.0 * *exact as f64 / *calm.max(&1) as f64
        )?;
        write!(f, "blows: {blows:?}\nlongest time for which an answer was too good: {overstated_for:.1?}")
    }
}
