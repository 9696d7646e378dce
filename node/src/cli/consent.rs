//! The question whether a new node may ask the router for a port. Scripts are never asked, and silence means no.

use std::io::{self, IsTerminal};
use std::time::Duration;

use crate::config::{Config, ConfigArgs, FILE_NAME, Switch};
use crate::identity;

/// How long the question waits: a container may have a terminal at which nobody sits.
const PATIENCE: Duration = Duration::from_secs(60);

/// Loads the configuration of `init` or `join`. A yes goes into `args`, and is kept as a flag would be.
pub(super) async fn load(args: &mut ConfigArgs) -> anyhow::Result<Config> {
    let config = args.load()?;
    let is_settled = args.settings.port_mapping.is_some()
        || args.settings.advertise.is_some()
        || args.config.is_some()
        || config.data.join(FILE_NAME).exists()
        || !matches!(identity::exists(&config.data), Ok(None));
    if is_settled || !config.listen.ip().is_unspecified() || !is_attended() || !agrees().await {
        return Ok(config);
    }
    args.settings.port_mapping = Some(Switch::On);
    Ok(args.load()?)
}

/// Whether this runs in the foreground of a terminal. A job in the background would be stopped for reading.
fn is_attended() -> bool {
    let is_foreground = rustix::termios::tcgetpgrp(io::stdin()) == Ok(rustix::process::getpgrp());
    is_foreground && io::stdout().is_terminal() && io::stderr().is_terminal()
}

async fn agrees() -> bool {
    eprint!(
        "Behind a home router, others reach this node best through a port that the router opens for it.\n\
         May the node ask the router for one while it runs (UPnP, NAT-PMP, PCP)? [y/N] "
    );
    let (sender, line) = tokio::sync::oneshot::channel();
    // The runtime would wait at its end for a thread of its own that still reads.
    std::thread::spawn(move || sender.send(io::stdin().lines().next()));
    let Ok(Ok(Some(Ok(line)))) = tokio::time::timeout(PATIENCE, line).await else {
        eprintln!("no");
        return false;
    };
    line.parse() == Ok(Switch::On)
}
