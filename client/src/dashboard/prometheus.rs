//! Configures and starts a local Prometheus server for the dashboard, and queries that or an existing one.

use std::fs::{self, File};
use std::io::ErrorKind;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use serde_json::{Value, json};
use tokio::process::Command;
use ureq::Agent;
use ureq::http::StatusCode;
use ureq::tls::{RootCerts, TlsConfig};

use crate::os::Group;

const RULES: &str = include_str!("alerts.yml");
const _: () = assert!(RULES.len() > 1000, "this checkout lacks symbolic links: set git's core.symlinks");

/// A series that every scrape contains.
pub(super) const BASE_SERIES: &str = r#"potluck_cluster_majority{cluster="$cluster"}"#;

/// The maximum number of points in a graph.
const MAX_POINTS: u64 = 180;

const QUERY_TIMEOUT: Duration = Duration::from_secs(10);

/// Prometheus replays its log before it answers.
const START_TIMEOUT: Duration = Duration::from_secs(120);
const START_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The scrape configuration for the one node that is monitored.
pub(crate) struct ScrapeConfig {
    /// The address of the node's HTTP server.
    pub(crate) page: SocketAddr,
    /// The file with the node's token, which is required except on loopback.
    pub(crate) token: Option<PathBuf>,
    pub(crate) interval: Duration,
}

impl ScrapeConfig {
    /// Writes the configuration and the alert rules into `folder`, and returns the configuration's path.
    pub(crate) fn write(&self, folder: &Path) -> anyhow::Result<PathBuf> {
        let job = |name: &str, path: &str| {
            let mut job =
                json!({ "job_name": name, "metrics_path": path, "static_configs": [{ "targets": [self.page] }] });
            if let Some(token) = &self.token {
                job["authorization"] = json!({ "credentials_file": token.to_string_lossy() });
            }
            job
        };
        // JSON is valid YAML, and can quote any path.
        let settings = json!({
            "global": { "scrape_interval": format!("{}s", self.interval.as_secs()), "evaluation_interval": "15s" },
            "rule_files": ["potluck-alerts.yml"],
            "scrape_configs": [job("potluck-cluster", "/metrics/cluster"), job("potluck", "/metrics")],
        });
        let file = folder.join("prometheus.yml");
        let write = || {
            potluck_sys::os::make_private_folder(folder)?;
            fs::write(folder.join("potluck-alerts.yml"), RULES)?;
            fs::write(&file, format!("{settings:#}\n"))
        };
        write().with_context(|| format!("cannot write {}", file.display()))?;
        Ok(file)
    }
}

/// The times of a graph's points, in seconds since 1970. The last point is at `end`.
#[derive(Clone, Copy)]
pub(super) struct Period {
    pub(super) start: u64,
    pub(super) end: u64,
    pub(super) step: u64,
}

impl Period {
    /// Returns a period that is at least `seconds` long, and less than one step longer.
    pub(super) fn until(end: u64, seconds: u64) -> Self {
        let step = seconds.div_ceil(MAX_POINTS).max(1);
        Self { start: end.saturating_sub(seconds.next_multiple_of(step)), end, step }
    }
}

/// The label matcher that selects one cluster's series in a query.
pub(crate) struct ClusterLabel {
    name: &'static str,
    id: String,
}

impl ClusterLabel {
    /// Returns the label under the name that the nodes export.
    pub(crate) fn of(id: String) -> Self {
        Self { name: "cluster", id }
    }

    /// Puts this label in place of the variable `$cluster` in a query of the Grafana dashboard.
    pub(super) fn insert_into(&self, query: &str) -> String {
        let Self { name, id } = self;
        // The second form also selects the series that lack the label.
        query
            .replace(r#"cluster="$cluster""#, &format!(r#"{name}="{id}""#))
            .replace(r#"cluster=~"$cluster|""#, &format!(r#"{name}=~"{id}|""#))
    }
}

/// Prometheus runs, but could not evaluate one query.
#[derive(Debug, thiserror::Error)]
#[error("Prometheus has refused the query: {0}")]
pub(super) struct QueryRefused(String);

/// A client for one Prometheus server.
pub(crate) struct Prometheus {
    /// The server's URL, which may contain a password.
    url: String,
    agent: Agent,
}

impl Prometheus {
    /// Creates a client for `address`, which may omit `http://`.
    pub(crate) fn at(address: &str) -> Self {
        let scheme = if address.contains("://") { "" } else { "http://" };
        let ciphers = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let tls =
            TlsConfig::builder().root_certs(RootCerts::PlatformVerifier).unversioned_rustls_crypto_provider(ciphers);
        let config = Agent::config_builder().tls_config(tls.build()).timeout_global(Some(QUERY_TIMEOUT)).proxy(None);
        Self {
            url: format!("{scheme}{}", address.trim_end_matches('/')),
            agent: config.max_redirects(0).build().into(),
        }
    }

    /// Returns the URL without a user name and a password.
    pub(crate) fn address(&self) -> String {
        match (self.url.split_once("://"), self.url.rsplit_once('@')) {
            (Some((scheme, _)), Some((_, place))) => format!("{scheme}://{place}"),
            _ => self.url.clone(),
        }
    }

    /// Returns the URL of the alerts page. Debian's build has only the classic UI. This blocks.
    pub(crate) fn alerts(&self) -> String {
        let paths = ["alerts", "classic/alerts"];
        let served = paths.into_iter().find(|path| self.agent.get(format!("{}/{path}", self.url)).call().is_ok());
        format!("{}/{}", self.address(), served.unwrap_or(paths[0]))
    }

    /// Returns the label under which the server has this cluster's series, if it has any. This blocks.
    pub(crate) fn label(&self, id: &str) -> anyhow::Result<Option<ClusterLabel>> {
        // Prometheus renames a node's label if the operator has given the target a label of the same name.
        for name in ["cluster", "exported_cluster"] {
            let label = ClusterLabel { name, id: id.into() };
            let has_series = !self.query(&label.insert_into(BASE_SERIES), None)?[0].is_null();
            if has_series {
                return Ok(Some(label));
            }
        }
        Ok(None)
    }

    /// Starts `prometheus` from the PATH on loopback, with its data beside `configuration`. Dropping the group stops
    /// it.
    pub(crate) async fn start(configuration: &Path) -> anyhow::Result<(Self, Group)> {
        let folder = configuration.with_file_name("");
        let log = folder.join("log");
        let address = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?.local_addr()?;
        let version_output =
            tokio::time::timeout(START_TIMEOUT, Command::new("prometheus").arg("--version").output()).await?;
        if version_output.is_err_and(|error| error.kind() == ErrorKind::NotFound) {
            bail!("the graphs need Prometheus. {}", crate::os::how_to_install_prometheus());
        }
        let log_file = File::create(&log)?;
        let started = Group::start("prometheus".as_ref(), |command| {
            command.current_dir(&folder).args(["--config.file=prometheus.yml", "--storage.tsdb.path=data"]);
            // By default, Prometheus would let every web site read its responses.
            command.args(["--storage.tsdb.retention.time=31d", "--web.cors.origin=none"]);
            command.arg(format!("--web.listen-address={address}")).stdin(Stdio::null()).stdout(Stdio::null());
            command.stderr(log_file.try_clone().map_or(Stdio::inherit(), Stdio::from)).kill_on_drop(true);
        });
        let mut group = started.context("cannot start Prometheus")?;
        let prometheus = Self::at(&address.to_string());
        let began = Instant::now();
        while prometheus.query("up", None).is_err() {
            let is_starting = group.leader.try_wait()?.is_none() && began.elapsed() < START_TIMEOUT;
            ensure!(is_starting, "Prometheus has not started. {} says why", log.display());
            tokio::time::sleep(START_POLL_INTERVAL).await;
        }
        Ok((prometheus, group))
    }

    /// Returns the series of an instant query, or of a range query over `period`. This blocks.
    pub(super) fn query(&self, query: &str, period: Option<Period>) -> anyhow::Result<Value> {
        let path = if period.is_some() { "query_range" } else { "query" };
        let times = period.map(|Period { start, end, step }| [("start", start), ("end", end), ("step", step)]);
        let times = times.into_iter().flatten().map(|(name, seconds)| (name, seconds.to_string()));
        let request = self.agent.post(format!("{}/api/v1/{path}", self.url));
        let no_answer = || format!("no Prometheus answers at {}", self.address());
        let request = request.config().http_status_as_error(false).build();
        let mut response = request.send_form(times.chain([("query", query.into())])).with_context(no_answer)?;
        let status = response.status();
        ensure!(
            status != StatusCode::UNAUTHORIZED && status != StatusCode::FORBIDDEN,
            "{} wants a name and a password, or refuses these. Give them as http://NAME:PASSWORD@HOST:PORT",
            self.address()
        );
        // ureq reads at most 10 MB.
        let body = response.body_mut().read_to_vec().with_context(no_answer)?;
        let mut answer: Value = serde_json::from_slice(&body).unwrap_or_default();
        if let Some(reason) = answer["error"].as_str() {
            bail!(QueryRefused(reason.into()));
        }
        let series = answer.pointer_mut("/data/result").map(Value::take).filter(Value::is_array);
        series.with_context(|| format!("{}: it has sent no series (HTTP status {status})", no_answer()))
    }
}
