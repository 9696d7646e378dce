//! Runs the queries of the Grafana dashboard's first row against Prometheus, over a period that is trimmed to the data.

use anyhow::Context;
use serde::Serialize;
use serde_json::Value;

use super::prometheus::{ClusterLabel, Period, Prometheus};

const GRAFANA: &str = include_str!("grafana.json");

/// A series that every scrape contains.
const BASE_SERIES: &str = r#"potluck_cluster_majority{cluster="$cluster"}"#;

/// The shortest period, in seconds.
const MIN_PERIOD_SECS: u64 = 60;

/// The shortest window for a rate, in seconds. A node caches its metrics briefly, so a shorter window would jitter.
const MIN_RATE_WINDOW_SECS: u64 = 15;

/// Prometheus' default time between two scrapes, in seconds.
const DEFAULT_SCRAPE_SECS: u64 = 60;

/// Queries one cluster's metrics.
pub(super) struct PanelSource {
    pub(super) prometheus: Prometheus,
    pub(super) cluster: ClusterLabel,
    pub(super) is_demo: bool,
}

/// The data that the browser draws. Times are in seconds since 1970.
#[derive(Serialize)]
pub(super) struct DashboardData {
    /// Grafana's panel definitions, with a `result` added to each target.
    panels: Vec<Value>,
    /// For each node, a series that is 1 while it is offline or lost, and otherwise 0.
    absences: Value,
    start: u64,
    end: u64,
    step: u64,
    is_demo: bool,
}

impl PanelSource {
    /// Returns the panels for the last `seconds`, or for less if the data begins later. This blocks.
    pub(super) fn query_panels(&self, seconds: u64) -> anyhow::Result<DashboardData> {
        let period = self.trim_to_data(Period::until(crate::system::now_ms() / 1000, seconds))?;
        let scrape = self.scrape_interval()?;
        // A rate needs two samples, and must not skip any between two steps.
        let rate_interval = format!("{}s", (period.step + scrape).max(scrape * 5 / 2).max(MIN_RATE_WINDOW_SECS));
        let ask = |query: &Value, period_of_query: Option<Period>| {
            let query = query.as_str().context("a panel has no query")?.replace("$__rate_interval", &rate_interval);
            self.ask(&query.replace("$__interval", &format!("{}s", period.step)), period_of_query)
        };
        let mut grafana: Value = serde_json::from_str(GRAFANA)?;
        let absences = ask(&grafana["annotations"]["list"][0]["expr"], Some(period))?;
        let all = grafana["panels"].as_array_mut().context("the dashboard has no panels")?;
        // The first element is the first row's heading, and that row's panels run up to the next heading.
        let mut panels = Vec::from_iter(all.drain(1..).take_while(|panel| panel["type"] != "row"));
        for target in panels.iter_mut().filter_map(|panel| panel["targets"].as_array_mut()).flatten() {
            target["result"] = ask(&target["expr"].take(), (target["instant"] != true).then_some(period))?;
        }
        let Period { start, end, step } = period;
        Ok(DashboardData { panels, absences, start, end, step, is_demo: self.is_demo })
    }

    /// Runs `query` for this cluster, over `period` or else as an instant query.
    fn ask(&self, query: &str, period: Option<Period>) -> anyhow::Result<Value> {
        self.prometheus.query(&query.replace(r#"cluster="$cluster""#, &self.cluster.to_string()), period)
    }

    /// Trims the time before the first sample from `period`. Each iteration finds that sample to within one step.
    fn trim_to_data(&self, mut period: Period) -> anyhow::Result<Period> {
        loop {
            let found = self.ask(&format!("count(max_over_time({BASE_SERIES}[{}s]))", period.step), Some(period))?;
            let first = found[0]["values"][0][0].as_f64().map_or(period.end, |time| time as u64);
            let length = (period.end.saturating_sub(first) + period.step).max(MIN_PERIOD_SECS);
            let shorter = Period::until(period.end, length);
            if shorter.start <= period.start {
                return Ok(period);
            }
            period = shorter;
        }
    }

    /// Returns the seconds between the last two scrapes.
    fn scrape_interval(&self) -> anyhow::Result<u64> {
        let found = self.ask(&format!("{BASE_SERIES}[5m]"), None)?;
        let times = found[0]["values"].as_array().into_iter().flatten().filter_map(|sample| sample[0].as_f64());
        Ok(match Vec::from_iter(times)[..] {
            [.., before, last] => (last - before).round().clamp(1.0, 300.0) as u64,
            _ => DEFAULT_SCRAPE_SECS,
        })
    }
}
