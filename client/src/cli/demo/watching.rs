//! The dashboard of `demo --keep`, whose buttons kill nodes and bring them back.

use std::time::Duration;

use anyhow::Context;
use tokio::sync::mpsc;

use super::nodes::Nodes;
use crate::cli::terminal::screen::Screen;
use crate::dashboard::{Dashboard, DemoButton, Prometheus, Scrape};

const INTERVAL: Duration = Duration::from_secs(5);

/// Runs until it fails.
pub(super) async fn watch(nodes: &mut Nodes, screen: &Screen) -> anyhow::Result<()> {
    let founder = nodes.running().next().context("no node runs")?.core();
    let cluster = founder.identity.cert.cluster().short();
    let scrape = Scrape { page: founder.http.context("the founder has no page")?, token: None, interval: INTERVAL };
    let (prometheus, _child) = Prometheus::start(&scrape.write(&nodes.folder().join("dashboard"))?).await?;
    let (buttons, mut pressed) = mpsc::channel(1);
    let dashboard = Dashboard::serve(prometheus, cluster, Some(buttons)).await?;
    screen.line(format!("\nThe dashboard, where you can kill a node and watch the repair:\n  {}", dashboard.url))?;
    crate::os::browse(&dashboard.url);
    while let Some(button) = pressed.recv().await {
        // The founder stays, since it is the one that is scraped.
        let last = nodes.alive().into_iter().rfind(|node| *node != nodes.founder());
        match button {
            DemoButton::Kill => nodes.kill(last.as_slice()).await?,
            DemoButton::Revive => nodes.revive().await?,
        }
    }
    Ok(())
}
