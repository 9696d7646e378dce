//! Writes gauges in Prometheus' text format, for values that are computed at once and live in no registry.

use std::collections::BTreeSet;
use std::fmt::Display;

/// A page of gauges, whose series all have one label in common.
#[derive(Debug)]
pub struct Gauges {
    prefix: &'static str,
    common: Labels,
    text: String,
}

/// The labels of one series, in the order in which they were added.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Labels(Vec<String>);

/// One label. The value may be any text.
#[must_use]
pub fn label(name: &str, value: &str) -> Labels {
    Labels::default().and(name, value)
}

impl Labels {
    /// Adds a label. The value may be any text.
    #[must_use]
    pub fn and(mut self, name: &str, value: &str) -> Self {
        self.0.push(format!("{name}=\"{}\"", value.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n")));
        self
    }
}

impl Gauges {
    /// An empty page. Every name will begin with `prefix`.
    #[must_use]
    pub fn new(prefix: &'static str, common: Labels) -> Self {
        Self { prefix, common, text: String::new() }
    }

    /// Adds a gauge with a series for each row. If two rows have the same labels, the first counts.
    pub fn add<V: Display>(&mut self, name: &str, help: &str, rows: impl IntoIterator<Item = (Labels, V)>) {
        self.add_kind("gauge", name, help, rows);
    }

    /// Adds a counter in the same way.
    pub fn counter(&mut self, name: &str, help: &str, rows: impl IntoIterator<Item = (Labels, u64)>) {
        self.add_kind("counter", name, help, rows);
    }

    fn add_kind<V: Display>(
        &mut self,
        kind: &str,
        name: &str,
        help: &str,
        rows: impl IntoIterator<Item = (Labels, V)>,
    ) {
        let prefix = self.prefix;
        let mut seen = BTreeSet::new();
        self.text += &format!("# HELP {prefix}{name} {help}\n# TYPE {prefix}{name} {kind}\n");
        for (labels, value) in rows.into_iter().filter(|(labels, _)| seen.insert(labels.clone())) {
            self.text += &format!("{} {value}\n", self.series(name, &labels));
        }
    }

    /// Adds a gauge with one series, or with none.
    pub fn one(&mut self, name: &str, help: &str, value: impl Into<Option<u64>>) {
        self.add(name, help, value.into().map(|value| (Labels::default(), value)));
    }

    /// Returns the name of a series with its labels, as it precedes the value.
    #[must_use]
    pub fn series(&self, name: &str, labels: &Labels) -> String {
        format!("{}{name}{{{}}}", self.prefix, [&self.common.0[..], &labels.0].concat().join(","))
    }

    /// Returns the finished page.
    #[must_use]
    pub fn into_text(self) -> String {
        self.text
    }
}
