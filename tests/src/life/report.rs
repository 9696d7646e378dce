//! What the oracle has found in a life, and the figures of many lives.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use potluck_proto::id::Digest;

use super::script::Blow;

/// A broken promise.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fault {
    /// The same for all faults of one kind.
    pub kind: &'static str,
    /// The number of the step in which it showed.
    pub step: usize,
    /// What was said, and what is true.
    pub text: String,
}

/// What has happened. A check proves little unless these show that it had work to do.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Tally {
    /// Snapshots and files that were acknowledged.
    pub acknowledged: u64,
    /// Those that were read back and compared.
    pub compared: u64,
    /// Verdicts that were held against the truth.
    pub answers: u64,
    /// Those that came after a calm minute, and the exact ones among them.
    pub calm: u64,
    /// See `calm`.
    pub exact: u64,
    /// Further questions after a calm minute, from a device that could reach no machine.
    pub shut_out: u64,
    /// Machines that were hit.
    pub blows: BTreeMap<Blow, u64>,
    /// By cause, the longest time after which an answer was too good, within its allowance.
    pub too_good: BTreeMap<String, Duration>,
}

/// The result of a life.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Report {
    /// The first fault of each kind.
    pub faults: Vec<Fault>,
    /// What has happened.
    pub tally: Tally,
    /// The hash of every packet's time, path and length.
    pub trace: Digest,
}

impl Tally {
    /// Adds another life's figures.
    pub fn add(&mut self, other: &Self) {
        self.acknowledged += other.acknowledged;
        self.compared += other.compared;
        self.answers += other.answers;
        self.calm += other.calm;
        self.exact += other.exact;
        self.shut_out += other.shut_out;
        other.blows.iter().for_each(|(blow, count)| *self.blows.entry(*blow).or_default() += count);
        for (cause, time) in &other.too_good {
            let longest = self.too_good.entry(cause.clone()).or_default();
            *longest = *time.max(longest);
        }
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "[{}] in step {}: {}", self.kind, self.step, self.text)
    }
}

impl fmt::Display for Tally {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { acknowledged, compared, answers, calm, exact, shut_out, blows, too_good } = self;
        writeln!(f, "{acknowledged} snapshots and files acknowledged, {compared} compared; {answers} answers heard")?;
        writeln!(
            f,
            "exact after a calm minute: {exact} of {calm} ({:.1} %); {shut_out} more askers could reach no machine",
            100.0 * *exact as f64 / *calm.max(&1) as f64
        )?;
        write!(f, "blows: {blows:?}\nlongest time for which an answer was too good: {too_good:.1?}")
    }
}
