//! `potluck dashboard`: shows graphs of the cluster in the browser, until Ctrl-C.
//!
//! It starts a Prometheus that scrapes this computer's node, unless `--prometheus` names one, and serves the graphs
//! from it.

use std::fs::{File, TryLockError};
use std::net::{Ipv4Addr, Ipv6Addr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, bail};
use clap::Args;
use potluck_engine::{ExitCode, human};
use potluck_proto::id::ClusterId;
use serde_json::json;

use crate::cli::context::CommandContext;
use crate::cli::failure::UsageError;
use crate::cli::local_system::host_context;
use crate::cli::options::CommonOptions;
use crate::cli::{os, signalled};
use crate::dashboard::{ClusterLabel, Dashboard, Prometheus, ScrapeConfig};
use crate::system::node::LocalNode;

/// How often Prometheus scrapes the node. The node may take eight seconds to collect the other nodes' metrics.
const SCRAPE_INTERVAL: Duration = Duration::from_secs(10);

const NO_METRICS: &str = "has no node, or its 'http' is off. Run this on a machine that gives space, or name \
                          a Prometheus that scrapes one with --prometheus URL";

#[derive(Debug, Args)]
pub(crate) struct DashboardArgs {
    /// Use the Prometheus at this address, instead of starting one
    #[arg(long, value_name = "URL")]
    prometheus: Option<String>,
    /// The data folder of the node to watch through. Default: this machine's node
    #[arg(long, value_name = "DIR", env = "POTLUCK_DATA")]
    data: Option<PathBuf>,
    #[command(flatten)]
    pub(in crate::cli) options: CommonOptions,
}

/// Returns the cluster's short id. If the local node serves metrics, also writes a Prometheus configuration and returns
/// its path.
fn configure(context: &CommandContext<'_>, data: Option<PathBuf>) -> anyhow::Result<(String, Option<PathBuf>)> {
    let node = LocalNode::find(host_context(context), data)?;
    let Some(about) = node.info()? else {
        let vault = context.vault_folder().ok().context(UsageError(
            "no node is set up here: 'potluck join' does that, and --data names the folder of another".into(),
        ))?;
        return Ok((vault.settings()?.cluster.short(), None));
    };
    let written = about.http.map(|mut address| {
        if address.ip().is_unspecified() {
            address.set_ip(if address.is_ipv4() { Ipv4Addr::LOCALHOST.into() } else { Ipv6Addr::LOCALHOST.into() });
        }
        // A node requires its token unless it is scraped over loopback.
        let token = (!address.ip().is_loopback()).then_some(std::path::absolute(node.data().join("http.token"))?);
        ScrapeConfig { page: address, token, interval: SCRAPE_INTERVAL }.write(&context.home.path().join(".dashboard"))
    });
    Ok((about.cluster.parse::<ClusterId>()?.short(), written.transpose()?))
}

/// Keeps a second dashboard from using the same data folder. Debian's Prometheus does not lock that itself.
fn lock(configuration: &Path) -> anyhow::Result<File> {
    let file = File::create(configuration.with_file_name("lock"))?;
    match file.try_lock() {
        Err(TryLockError::WouldBlock) => {
            bail!("a dashboard runs already: use the address that it has printed, or end it")
        }
        locked => Ok(locked.map(|()| file)?),
    }
}

/// Serves the dashboard. Returns only after an error.
async fn show(context: &CommandContext<'_>, args: DashboardArgs) -> anyhow::Result<ExitCode> {
    let screen = context.screen;
    let (cluster, configuration) = configure(context, args.data.clone())?;
    let _lock = match &configuration {
        Some(file) if args.prometheus.is_none() => Some(lock(file)?),
        _ => None,
    };
    let (prometheus, child) = match (args.prometheus, &configuration) {
        (Some(address), _) => (Prometheus::at(&address), None),
        (None, Some(file)) => Prometheus::start(file).await.map(|(prometheus, child)| (prometheus, Some(child)))?,
        (None, None) => {
            let place = args.data.map_or("this computer".into(), |data| human::path(&data));
            bail!(UsageError(format!("{place} {NO_METRICS}")))
        }
    };
    let label = prometheus.label(&cluster)?;
    if child.is_none() && label.is_none() {
        let example = configuration.as_ref().map(|file| format!(": copy the jobs from {}", file.display()));
        screen.warn(format!("that Prometheus does not scrape this cluster{}", example.unwrap_or_default()));
    }
    let source = prometheus.address();
    let alerts = prometheus.alerts();
    let dashboard = Dashboard::serve(prometheus, label.unwrap_or(ClusterLabel::of(cluster)), None).await?;
    if screen.json {
        screen.object(&json!({ "url": dashboard.url, "prometheus": source }))?;
    } else {
        screen.line(&dashboard.url)?;
        screen.note(format!("the graphs are there until Ctrl-C. The alerts are at {alerts}"));
        os::browse(&dashboard.url);
    }
    match child {
        Some(mut child) => bail!("Prometheus has ended with {}", child.leader.wait().await?),
        None => std::future::pending().await,
    }
}

pub(crate) async fn run(context: &CommandContext<'_>, args: DashboardArgs) -> anyhow::Result<ExitCode> {
    tokio::select! {
        biased;
        () = signalled() => Ok(ExitCode::Success),
        failed = show(context, args) => failed,
    }
}
