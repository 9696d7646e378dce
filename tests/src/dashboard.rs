//! The queries of the Grafana dashboard and the alert rules in `deploy/`, and a static check that they use only
//! metrics, labels and values that a node exports.
//!
//! It reads the shipped files. Evaluating queries is left to [`crate::prometheus`].

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use potluck_node::metrics::{Description, Kind};
use potluck_proto::records::advertisement::Reachability;
use potluck_proto::verdict::MemberState;
use serde_json::Value;

/// One query of a panel, a template variable or an alert.
#[derive(Clone, Debug)]
pub struct Query {
    /// The panel's title, the variable's name or the alert's name.
    pub title: String,
    /// The PromQL expression, with Grafana's variables unexpanded.
    pub expr: String,
    /// Names of labels that the panel's legend shows.
    pub legend: Vec<String>,
}

/// The folder `deploy/` of this source tree.
pub fn deploy() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy")
}

/// Every query of the dashboard's panels about nodes.
pub fn dashboard() -> Result<Vec<Query>> {
    let path = deploy().join("grafana/potluck.json");
    let page: Value = serde_json::from_str(&std::fs::read_to_string(&path)?).context("the dashboard is JSON")?;
    let mut queries = Vec::new();
    for panel in page["panels"].as_array().context("it has panels")? {
        let title = panel["title"].as_str().context("a panel has a title")?;
        // The last two rows show metrics that nodes do not export. agent.sh and gateway.sh in tests/cases check those.
        if title.starts_with("Agents:") {
            break;
        }
        if panel["type"] == "row" {
            continue;
        }
        let targets = panel["targets"].as_array().filter(|targets| !targets.is_empty());
        for target in targets.with_context(|| format!("panel {title} asks something"))? {
            let expr = target["expr"].as_str().with_context(|| format!("panel {title} has a query"))?;
            let legend = between(target["legendFormat"].as_str().unwrap_or(""), "{{", "}}");
            queries.push(Query { title: title.into(), expr: expr.into(), legend });
        }
    }
    Ok(queries)
}

/// Every alert rule.
pub fn alerts() -> Result<Vec<Query>> {
    rules("alert")
}

/// Every recording rule.
pub fn records() -> Result<Vec<Query>> {
    rules("record")
}

/// The text of the rule file.
pub fn rule_file() -> Result<String> {
    Ok(std::fs::read_to_string(deploy().join("prometheus/potluck-alerts.yml"))?)
}

/// Parses the rules by their indentation. An expression is either on one line or in a folded block.
fn rules(kind: &str) -> Result<Vec<Query>> {
    let query = |rule: &str| {
        let title = rule.lines().next().unwrap_or_default();
        let mut lines = rule.split_once(" expr: ").with_context(|| format!("{title} has an expression"))?.1.lines();
        let first = lines.next().filter(|line| *line != ">-");
        let expr = Vec::from_iter(first.into_iter().chain(lines.map_while(|line| line.strip_prefix("          "))));
        Ok(Query { title: title.into(), expr: expr.join(" "), legend: Vec::new() })
    };
    rule_file()?.split(&format!("- {kind}: ")).skip(1).map(query).collect()
}

/// The gauges on a page of `/metrics/cluster`, and the recording rules, which may have any of their labels.
pub fn cluster_gauges(page: &str) -> Result<Vec<Description>> {
    let gauge = |name: &str, labels| Description { name: name.into(), help: String::new(), kind: Kind::Gauge, labels };
    let states = [
        MemberState::Up,
        MemberState::Away,
        MemberState::Lost,
        MemberState::Full,
        MemberState::Excluded,
        MemberState::Leaving,
    ];
    let ways = [
        Reachability::Direct,
        Reachability::Mapped,
        Reachability::Punched,
        Reachability::Relayed,
        Reachability::Nobody,
    ];
    let values = |label: &str| match label {
        "state" => states.map(|state| state.name().to_string()).to_vec(),
        "reached" => ways.map(|way| way.name().to_string()).to_vec(),
        _ => between(page, &format!(",{label}=\""), "\""),
    };
    let labels = |text: &str| {
        let pairs = text.split(',').filter_map(|pair| pair.split_once("=\""));
        pairs.map(|(label, _)| (label.to_string(), values(label))).collect()
    };
    let served = page.lines().filter_map(|line| line.split_once('{')).map(|(name, rest)| gauge(name, labels(rest)));
    Ok(served.chain(records()?.iter().map(|record| gauge(&record.title, labels(page)))).collect())
}

/// Expands the variables in `expr` as Grafana does when this cluster and all nodes are selected.
pub fn expand(expr: &str, cluster: &str) -> String {
    let timed = expr.replace("$__rate_interval", "10s").replace("$__interval", "5s");
    timed.replace("$max_age", "150").replace("$cluster", cluster).replace("$node", ".*")
}

/// Metrics that `potluck run` exports, and nodes do not.
const RUN: [&str; 2] = ["potluck_run_success_time_seconds", "potluck_run_end_time_seconds"];

/// Series that Prometheus makes itself.
const PROMETHEUS_OWN: [&str; 2] = ["up", "ALERTS"];

/// Labels that Prometheus and `/sd` give to a target.
const TARGET: [&str; 5] = ["instance", "job", "cluster", "name", "machine"];

/// Checks `query` against a node's metrics and returns the faults.
pub fn faults(query: &Query, known: &[Description]) -> Vec<String> {
    let mut faults = Vec::new();
    let mut labels: Vec<&str> = TARGET.to_vec();
    // The time of the evaluation is the only value that may come from no metric.
    let mut any = query.expr == "vector(time())";
    for (name, rest) in names(&query.expr) {
        any = true;
        let Some(metric) = find(name, known) else {
            if !PROMETHEUS_OWN.contains(&name) && !RUN.contains(&name) {
                faults.push(format!("there is no metric {name}"));
            }
            continue;
        };
        labels.extend(metric.labels.keys().map(String::as_str));
        if metric.kind == Kind::Histogram {
            labels.push("le");
        }
        let Some(matchers) = rest.strip_prefix('{').and_then(|rest| rest.split_once('}')) else { continue };
        for (label, value) in matchers.0.split("\",").filter_map(|matcher| matcher.split_once(['=', '!'])) {
            // `label!=""` asks only whether the label is there.
            let label = label.trim();
            let is_any = value.trim_end_matches('"') == "=";
            let value = value.trim_start_matches(['=', '~', '"']).trim_end_matches('"');
            match metric.labels.get(label) {
                None if TARGET.contains(&label) => {}
                None => faults.push(format!("{name} has no label {label}")),
                Some(closed) if closed.is_empty() || is_any => {}
                Some(closed) => faults.extend(
                    value
                        .split('|')
                        .filter(|value| !closed.iter().any(|known| known == value))
                        .map(|value| format!("label {label} of {name} is never {value:?}")),
                ),
            }
        }
    }
    if !any {
        faults.push("it asks for no metric".into());
    }
    let grouped = between(&query.expr, "by (", ")")
        .into_iter()
        .flat_map(|list| list.split(',').map(|label| label.trim().to_string()).collect::<Vec<_>>());
    for label in grouped.chain(query.legend.iter().cloned()) {
        if !labels.contains(&label.as_str()) {
            faults.push(format!("none of its metrics has a label {label}"));
        }
    }
    faults
}

/// The metric that a series' name belongs to: its own, or its histogram's.
fn find<'a>(name: &str, known: &'a [Description]) -> Option<&'a Description> {
    known.iter().find(|metric| match metric.kind {
        Kind::Histogram => {
            name.strip_prefix(&metric.name).is_some_and(|end| ["_bucket", "_sum", "_count"].contains(&end))
        }
        Kind::Counter | Kind::Gauge => metric.name == name,
    })
}

/// The names of series in `expr`, each with the text after it.
fn names(expr: &str) -> Vec<(&str, &str)> {
    let in_name = |c: char| c.is_ascii_alphanumeric() || c == '_' || c == ':';
    let mut found = Vec::new();
    let mut rest = expr;
    while let Some(start) = rest.find(in_name) {
        let word = &rest[start..];
        let end = word.find(|c| !in_name(c)).unwrap_or(word.len());
        let (name, behind) = word.split_at(end);
        if ["potluck_", "potluck:", "process_"].iter().any(|prefix| name.starts_with(prefix))
            || PROMETHEUS_OWN.contains(&name)
        {
            found.push((name, behind));
        }
        rest = behind;
    }
    found
}

/// Every piece of `text` between `open` and `close`.
fn between(text: &str, open: &str, close: &str) -> Vec<String> {
    let pieces = text.split(open).skip(1).filter_map(|piece| piece.split_once(close));
    pieces.map(|(inner, _)| inner.trim().to_string()).collect()
}

#[cfg(test)]
mod tests {
    use potluck_node::metrics::Metrics;

    use super::*;

    #[test]
    fn faults_are_found() {
        let metrics = Metrics::new().unwrap();
        let check = |expr: &str, legend: &[&str]| {
            let legend = legend.iter().map(ToString::to_string).collect();
            faults(&Query { title: "sample".into(), expr: expr.into(), legend }, metrics.descriptions())
        };
        let sound = "sum by (le, call) (rate(potluck_request_duration_seconds_bucket{call=\"get_shard\"}[1m]))";
        assert_eq!(check(sound, &["call"]), [] as [&str; 0]);
        assert_eq!(
            check("potluck_stripes{state=~\"whole|degraded\",instance=~\"$node\"}", &["state"]),
            [] as [&str; 0]
        );
        assert_eq!(check("up{job=\"potluck\"} == 0", &[]), [] as [&str; 0]);
        assert_eq!(check("potluck_stripes{state!=\"\"}", &[]), [] as [&str; 0]);
        assert_eq!(check("potluck_stripes{state=\"\"}", &[]).len(), 1);
        assert_eq!(check("potluck_dishes", &[]), ["there is no metric potluck_dishes"]);
        assert_eq!(check("potluck_request_duration_seconds", &[]).len(), 1);
        assert_eq!(check("potluck_stripes{state=\"lost\"}", &[]).len(), 1);
        assert_eq!(check("potluck_stripes{state!=\"lost\"}", &[]).len(), 1);
        assert_eq!(check("potluck_stripes{instance=~\"$node\",state=\"lost\"}", &[]).len(), 1);
        assert_eq!(check("potluck_stripes{zone=\"a\"}", &[]).len(), 1);
        assert_eq!(check("sum by (zone) (potluck_stripes)", &[]).len(), 1);
        assert_eq!(check("potluck_shards", &["state"]).len(), 1);
        assert_eq!(check("vector(1)", &[]), ["it asks for no metric"]);
    }
}
