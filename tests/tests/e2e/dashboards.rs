//! A real Prometheus accepts the files in `deploy/`, and every alert has its tests and its section of the runbook.
//!
//! Whatever needs the metrics of a whole cluster is in `monitoring.rs`.

use std::collections::BTreeSet;
use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use potluck_node::metrics::Metrics;
use potluck_node::metrics::label::{AuditResult, Call, Loop, StripeState};
use potluck_node::monitoring::http::{self, PageSource};
use potluck_proto::wire::Code;
use potluck_tests::dashboard::{alerts, dashboard, deploy, expand, rule_file};
use potluck_tests::prometheus::{Prometheus, promtool};

/// Longest wait for Prometheus to have scraped often enough, on a busy machine.
const PATIENCE: Duration = Duration::from_secs(90);

#[test]
#[ignore = "needs Prometheus"]
fn promtool_accepts_configurations_and_rules() {
    let folder = tempfile::tempdir().unwrap();
    let path = |name| folder.path().join(name);
    fs::create_dir(path("tokens")).unwrap();
    fs::write(path("tokens/1"), "one").unwrap();
    fs::write(path("tokens/2"), "two").unwrap();
    fs::write(path("potluck-alerts.yml"), rule_file().unwrap()).unwrap();
    for example in ["prometheus", "docker", "kubernetes"] {
        fs::copy(deploy().join(example).join("prometheus.yml"), path(example)).unwrap();
        promtool(["check", "config"], &path(example)).unwrap();
    }
}

fn cases(folder: &str) -> std::io::Result<Vec<PathBuf>> {
    fs::read_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join(folder))?.map(|entry| Ok(entry?.path())).collect()
}

#[test]
#[ignore = "needs Prometheus"]
fn alerts_fire_when_they_should_and_only_then() {
    cases("alerts").unwrap().iter().for_each(|file| promtool(["test", "rules"], file).unwrap());
}

#[test]
#[ignore = "needs Prometheus"]
fn panels_show_only_what_is_current_and_known() {
    let queries = dashboard().unwrap();
    let insert_query = |line: &str| {
        let Some(panel) = line.strip_prefix("      - panel: ") else { return format!("{line}\n") };
        let (title, number) = panel.split_once('/').unwrap_or((panel, "1"));
        let mut of_panel = queries.iter().filter(|query| query.title == title);
        let query = of_panel.nth(number.parse::<usize>().unwrap() - 1).unwrap();
        format!("      - expr: {}\n", serde_json::json!(expand(&query.expr, "home")))
    };
    let folder = tempfile::tempdir().unwrap();
    fs::write(folder.path().join("rules.yml"), rule_file().unwrap()).unwrap();
    for file in cases("panels").unwrap() {
        let copy = folder.path().join(file.file_name().unwrap());
        fs::write(&copy, String::from_iter(fs::read_to_string(file).unwrap().lines().map(insert_query))).unwrap();
        promtool(["test", "rules"], &copy).unwrap();
    }
}

#[test]
fn every_alert_has_both_kinds_of_test_and_a_section_of_the_runbook() {
    // The names that follow `mark`, where the text up to the next mark has `wanted(name)`.
    let named = |text: &str, mark: &str, wanted: fn(&str) -> String| {
        let parts = text.split(mark).skip(1).filter_map(|part| part.split_once([',', '\n']));
        BTreeSet::from_iter(parts.filter(|(name, rest)| rest.contains(&wanted(name))).map(|(name, _)| name.to_string()))
    };
    let all = BTreeSet::from_iter(alerts().unwrap().into_iter().map(|alert| alert.title));
    assert!(all.len() > 20, "{all:?}");
    let cases: String = cases("alerts").unwrap().iter().map(|file| fs::read_to_string(file).unwrap()).collect();
    let runbook = fs::read_to_string(deploy().join("RUNBOOK.md")).unwrap();
    let link = |name: &str| format!("RUNBOOK.md#{}\"", name.to_lowercase());
    for (what, found) in [
        ("tests that fire", named(&cases, "alertname: ", |_| "exp_labels:".into())),
        ("tests that do not fire", named(&cases, "alertname: ", |_| "exp_alerts: []".into())),
        ("sections", named(&runbook, "\n### ", |_| ".".into())),
        ("links", named(&rule_file().unwrap(), "- alert: ", link)),
    ] {
        assert!(found == all, "the alerts and their {what} differ in {:?}", &found ^ &all);
    }
}

#[test]
fn the_dashboard_begins_with_the_verdict_and_shows_one_cluster_whatever_its_jobs() {
    let queries = dashboard().unwrap();
    assert_eq!([&queries[0].title, &queries[1].title], ["Is the stored data safe?", "Can everybody back up?"]);
    for query in queries {
        let count = |word| query.expr.matches(word).count();
        assert!(
            count("job") == 0 && count("potluck_") + count("potluck:") + count("ALERTS") == count("$cluster"),
            "{query:?}"
        );
    }
}

/// A page whose counters grow whenever it is read, so that every rate is a number.
struct Busy(Metrics);

impl PageSource for Busy {
    fn metrics(&self) -> String {
        let metrics = &self.0;
        let now = Duration::from_secs(100);
        metrics.request_done(Call::GetShard, None, Duration::from_millis(4));
        metrics.request_done(Call::PutShard, Some(Code::Full), Duration::from_millis(4));
        metrics.repair_seconds.observe(7.0);
        metrics.audits.with(AuditResult::Passed).inc();
        metrics.loop_ran(Loop::Repair, Duration::from_secs(1), now);
        metrics.stripes.with(StripeState::AtRisk).set(1);
        metrics.stripes.with(StripeState::Whole).set(9);
        metrics.capacity_bytes.set(1000);
        metrics.text(now, now)
    }

    fn health(&self) -> Result<(), String> {
        Ok(())
    }

    fn status(&self) -> serde_json::Value {
        serde_json::Value::Null
    }
}

#[test]
#[ignore = "needs Prometheus"]
fn a_real_prometheus_answers_every_query_about_a_node() {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let listen = async || tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let listener = runtime.block_on(listen());
    let address: SocketAddr = listener.local_addr().unwrap();
    runtime.spawn(http::serve(
        listener,
        Arc::new(Busy(Metrics::new().unwrap())),
        http::HttpAccess::default(),
        std::future::pending(),
    ));

    let jobs = serde_json::json!([{"job_name": "any", "static_configs": [{"targets": [address]}]}]);
    let prometheus = Prometheus::start(&jobs.to_string(), &rule_file().unwrap()).unwrap();
    prometheus.wait_for("up == 1", PATIENCE, |result| result.len() == 1).unwrap();
    for query in dashboard().unwrap().iter().filter(|query| !query.expr.contains("potluck_cluster_")) {
        let expr = expand(&query.expr, "any");
        let found = prometheus.wait_for(&expr, PATIENCE, |result| !result.is_empty());
        found.unwrap_or_else(|error| panic!("panel {}: {error:#}", query.title));
    }
    for query in alerts().unwrap() {
        prometheus.query(&query.expr).unwrap_or_else(|error| panic!("alert {}: {error:#}", query.title));
    }
    // The rules are loaded and evaluated: the clock of the page is decades behind.
    let pending = "ALERTS{alertname=\"PotluckClockWrong\"}";
    prometheus.wait_for(pending, PATIENCE, |result| result.len() == 1).unwrap();
    assert!(prometheus.query("sum(").is_err(), "a wrong query is an error");
}
