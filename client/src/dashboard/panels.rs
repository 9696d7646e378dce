//! Runs the queries of the Grafana dashboard's first row against Prometheus, over a period that is trimmed to the data.
//!
//! `PanelSource::query_panels` is the entry point. As in Grafana, a *target* is one query of a panel, and the *step* is
//! the time between two points of a graph. A query that fails affects only its own panel.

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use serde::Serialize;
use serde_json::{Value, json};

use super::prometheus::{BASE_SERIES, ClusterLabel, Period, Prometheus, QueryRefused};

const GRAFANA: &str = include_str!("grafana.json");

/// The shortest period, in seconds.
const MIN_PERIOD_SECS: u64 = 60;

/// The shortest window for a rate, in seconds. A node caches its metrics briefly, so a shorter window would jitter.
const MIN_RATE_WINDOW_SECS: u64 = 15;

/// Prometheus' default time between two scrapes, in seconds.
const DEFAULT_SCRAPE_SECS: u64 = 60;

/// Figures are stale after two scrape intervals and this many seconds. They may be 12 seconds old when the node serves
/// them, and a scrape may take 10.
const STALENESS_MARGIN_SECS: u64 = 25;

/// So many queries run at once, so that a slow one does not hold up the others.
const CONCURRENT_QUERIES: usize = 4;

/// No query of a panel starts later than this after the first.
const QUERIES_DEADLINE: Duration = Duration::from_secs(10);

/// Queries one cluster's metrics.
pub(super) struct PanelSource {
    pub(super) prometheus: Prometheus,
    pub(super) cluster: ClusterLabel,
    pub(super) is_demo: bool,
}

/// The data that the browser draws. Times are in seconds since 1970.
#[derive(Serialize)]
pub(super) struct DashboardData {
    /// Grafana's panel definitions. Each target has a `result`, which is empty if it also has an `error`.
    panels: Vec<Value>,
    /// A target with a series for each node, which is 1 while the node is offline or lost, and otherwise 0.
    absences: Value,
    start: u64,
    end: u64,
    step: u64,
    is_demo: bool,
}

impl PanelSource {
    /// Returns the panels for the last `seconds`, or for less if the data begins later. This blocks.
    ///
    /// # Errors
    /// Prometheus does not answer at all.
    pub(super) fn query_panels(&self, seconds: u64) -> anyhow::Result<DashboardData> {
        let scrape_secs = self.scrape_interval()?;
        let whole_period = Period::until(crate::system::now_ms() / 1000, seconds);
        let period = self.trim_to_data(whole_period).unwrap_or(whole_period);

        // Fill in Grafana's variables. A rate's window spans a step and a scrape interval, so that no sample between
        // two points is skipped, and at least 2.5 scrape intervals, so that it has two samples.
        let rate_interval = (period.step + scrape_secs).max(scrape_secs * 5 / 2).max(MIN_RATE_WINDOW_SECS);
        let expanded = GRAFANA
            .replace("$__rate_interval", &format!("{rate_interval}s"))
            .replace("$__interval", &format!("{}s", period.step))
            .replace("$max_age", &(2 * scrape_secs + STALENESS_MARGIN_SECS).to_string());
        let mut grafana: Value = serde_json::from_str(&expanded)?;

        // The dashboard's first annotation marks the times at which nodes were offline.
        let mut absences = json!({ "expr": grafana["annotations"]["list"][0]["expr"] });
        let all_panels = grafana["panels"].as_array_mut().context("the dashboard has no panels")?;
        // The first element is the first row's heading, and that row's panels run up to the next heading.
        let mut panels = Vec::from_iter(all_panels.drain(1..).take_while(|panel| panel["type"] != "row"));
        let targets = panels.iter_mut().filter_map(|panel| panel["targets"].as_array_mut()).flatten();
        self.run_targets(targets.chain([&mut absences]).collect(), period);
        let Period { start, end, step } = period;
        Ok(DashboardData { panels, absences, start, end, step, is_demo: self.is_demo })
    }

    /// Replaces each target's query by its result, or by its error.
    fn run_targets(&self, targets: Vec<&mut Value>, period: Period) {
        let deadline = Instant::now() + QUERIES_DEADLINE;
        let run = |target: &mut Value| {
            let query = target["expr"].take();
            ensure!(Instant::now() < deadline, "Prometheus has been too slow with the other queries");
            let query_period = if target["instant"] == true { None } else { Some(period) };
            self.ask(query.as_str().context("a panel has no query")?, query_period)
        };
        let queue = Mutex::new(targets.into_iter());
        let next_target = || queue.lock().unwrap_or_else(PoisonError::into_inner).next();
        let work = || {
            while let Some(target) = next_target() {
                target["result"] = run(target).unwrap_or_else(|error| {
                    target["error"] = format!("{error:#}").into();
                    json!([])
                });
            }
        };
        std::thread::scope(|scope| {
            for _ in 0..CONCURRENT_QUERIES {
                scope.spawn(work);
            }
        });
    }

    /// Runs `query` for this cluster, over `period` or else as an instant query.
    fn ask(&self, query: &str, period: Option<Period>) -> anyhow::Result<Value> {
        self.prometheus.query(&self.cluster.insert_into(query), period)
    }

    /// Trims the time before the first sample from `period`. Each iteration finds that sample to within one step.
    /// A shorter period has a finer step, so this repeats until the period no longer shrinks.
    fn trim_to_data(&self, mut period: Period) -> anyhow::Result<Period> {
        loop {
            let found = self.ask(&format!("count(max_over_time({BASE_SERIES}[{}s]))", period.step), Some(period))?;
            // A result is a list of series, whose `values` are pairs of a time and a value.
            let first_sample_time = found[0]["values"][0][0].as_f64().map_or(period.end, |time| time as u64);
            let length = (period.end.saturating_sub(first_sample_time) + period.step).max(MIN_PERIOD_SECS);
            let shorter = Period::until(period.end, length);
            if shorter.start <= period.start {
                return Ok(period);
            }
            period = shorter;
        }
    }

    /// Returns the seconds between two scrapes. That is the shortest recent gap, as a longer one may span a restart.
    fn scrape_interval(&self) -> anyhow::Result<u64> {
        let found = match self.ask(&format!("{BASE_SERIES}[5m]"), None) {
            Err(error) if error.is::<QueryRefused>() => Value::Null,
            found => found?,
        };
        let samples = found[0]["values"].as_array().into_iter().flatten();
        let times = Vec::from_iter(samples.filter_map(|sample| sample[0].as_f64()));
        let gaps = times.windows(2).map(|pair| (pair[1] - pair[0]).round().clamp(1.0, 300.0) as u64);
        Ok(gaps.min().unwrap_or(DEFAULT_SCRAPE_SECS))
    }
}

#[cfg(test)]
mod tests {
    use axum::http::StatusCode;
    use axum::{Json, Router};

    use super::*;

    /// Queries the panels from a server that refuses each query with `word` in it.
    fn query_with_refusals(word: &'static str) -> anyhow::Result<DashboardData> {
        let answer = move |form: String| async move {
            if form.contains(word) || form.contains("%24cluster") {
                return (StatusCode::UNPROCESSABLE_ENTITY, Json(json!({ "error": "found duplicate series" })));
            }
            (StatusCode::OK, Json(json!({ "data": { "result": [{ "metric": {} }] } })))
        };
        let runtime = tokio::runtime::Runtime::new()?;
        let listener = runtime.block_on(tokio::net::TcpListener::bind("127.0.0.1:0"))?;
        let prometheus = Prometheus::at(&listener.local_addr()?.to_string());
        runtime.spawn(axum::serve(listener, Router::new().fallback(answer)).into_future());
        PanelSource { prometheus, cluster: ClusterLabel::of("home".into()), is_demo: false }.query_panels(900)
    }

    #[test]
    fn a_refused_query_affects_only_its_own_panel() {
        let data = query_with_refusals("verdict_info").unwrap();
        let (verdict, others) = data.panels.split_first().unwrap();
        assert_eq!(verdict["targets"][0]["error"], "Prometheus has refused the query: found duplicate series");
        assert_eq!(verdict["targets"][0]["result"], json!([]));
        for target in others.iter().flat_map(|panel| panel["targets"].as_array().unwrap()) {
            assert!(target["error"].is_null() && target["result"][0].is_object(), "{target}");
        }
    }

    #[test]
    fn the_panels_do_without_the_queries_for_their_period() {
        let data = query_with_refusals("query=").unwrap();
        assert_eq!(data.end - data.start, 900);
        assert!(data.absences["error"].is_string());
    }
}
