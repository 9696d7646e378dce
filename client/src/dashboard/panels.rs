//! Runs the queries of the Grafana dashboard's first row, over a period that fits the data.

use anyhow::Context;
use serde::Serialize;
use serde_json::Value;

use super::prometheus::{ClusterLabel, Period, Prometheus};

const GRAFANA: &str = include_str!("grafana.json");

/// Every scrape has this series.
const ALWAYS: &str = r#"potluck_cluster_majority{cluster="$cluster"}"#;

/// No period is shortened below this, in seconds.
const SHORTEST: u64 = 60;

/// The node serves the same figures for some seconds, so a rate over less than this would jump. In seconds.
const SHORTEST_RATE: u64 = 15;

/// Prometheus' default time between two scrapes, in seconds.
const USUAL_SCRAPE: u64 = 60;

pub(super) struct PanelSource {
    pub(super) prometheus: Prometheus,
    pub(super) cluster: ClusterLabel,
    pub(super) is_demo: bool,
}

/// What the page draws. Times are seconds since 1970.
#[derive(Serialize)]
pub(super) struct Board {
    /// Grafana's panels. Each of their targets has its `result`.
    panels: Vec<Value>,
    /// For each machine: 1 while it is away or lost, else 0.
    absences: Value,
    start: u64,
    end: u64,
    step: u64,
    is_demo: bool,
}

impl PanelSource {
    /// The last `seconds`, or less if the figures begin later. This blocks.
    pub(super) fn board(&self, seconds: u64) -> anyhow::Result<Board> {
        let period = self.fitted(Period::until(crate::system::now_ms() / 1000, seconds))?;
        let scrape = self.scrape_interval()?;
        // A rate needs two samples, and must leave out none between two steps.
        let rate_interval = format!("{}s", (period.step + scrape).max(scrape * 5 / 2).max(SHORTEST_RATE));
        let ask = |query: &Value, period_of_query: Option<Period>| {
            let query = query.as_str().context("a panel has no query")?.replace("$__rate_interval", &rate_interval);
            self.ask(&query.replace("$__interval", &format!("{}s", period.step)), period_of_query)
        };
        let mut grafana: Value = serde_json::from_str(GRAFANA)?;
        let absences = ask(&grafana["annotations"]["list"][0]["expr"], Some(period))?;
        let all = grafana["panels"].as_array_mut().context("the dashboard has no panels")?;
        let mut panels = Vec::from_iter(all.drain(1..).take_while(|panel| panel["type"] != "row"));
        for target in panels.iter_mut().filter_map(|panel| panel["targets"].as_array_mut()).flatten() {
            target["result"] = ask(&target["expr"].take(), (target["instant"] != true).then_some(period))?;
        }
        let Period { start, end, step } = period;
        Ok(Board { panels, absences, start, end, step, is_demo: self.is_demo })
    }

    fn ask(&self, query: &str, period: Option<Period>) -> anyhow::Result<Value> {
        self.prometheus.query(&query.replace(r#"cluster="$cluster""#, &self.cluster.to_string()), period)
    }

    /// Cuts off the time before the first sample. Each round finds that to within one step.
    fn fitted(&self, mut period: Period) -> anyhow::Result<Period> {
        loop {
            let found = self.ask(&format!("count(max_over_time({ALWAYS}[{}s]))", period.step), Some(period))?;
            let first = found[0]["values"][0][0].as_f64().map_or(period.end, |time| time as u64);
            let length = (period.end.saturating_sub(first) + period.step).max(SHORTEST);
            let shorter = Period::until(period.end, length);
            if shorter.start <= period.start {
                return Ok(period);
            }
            period = shorter;
        }
    }

    /// The seconds between the last two scrapes.
    fn scrape_interval(&self) -> anyhow::Result<u64> {
        let found = self.ask(&format!("{ALWAYS}[5m]"), None)?;
        let times = found[0]["values"].as_array().into_iter().flatten().filter_map(|sample| sample[0].as_f64());
        Ok(match Vec::from_iter(times)[..] {
            [.., before, last] => (last - before).round().clamp(1.0, 300.0) as u64,
            _ => USUAL_SCRAPE,
        })
    }
}
