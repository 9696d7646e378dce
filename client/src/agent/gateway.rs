//! Keeps a vault's gateway running, as `potluck serve --agent` has set it up.

use std::fs::{File, TryLockError};
use std::io;
use std::path::Path;
use std::time::{Duration, Instant};

use potluck_gateway::Settings;
use potluck_proto::durable;

use super::worker::Worker;
use crate::session::VaultFolder;

/// How long a gateway may take to end, and the least time between two starts with the same settings.
const GRACE: Duration = Duration::from_secs(3);
const REST: Duration = Duration::from_secs(15);

/// A lock that the agent's gateway holds while it listens.
pub(crate) struct Presence(File);

impl Presence {
    pub(crate) fn of(vault: &VaultFolder) -> io::Result<Self> {
        durable::open_empty(&vault.path().join("gateway.lock")).map(Self)
    }

    /// Only a [`Self::glance`] can make this wait.
    pub(crate) fn show(&self) -> io::Result<()> {
        self.0.lock_shared()
    }

    /// Whether a gateway shows itself.
    pub(crate) fn glance(self) -> bool {
        matches!(self.0.try_lock(), Err(TryLockError::WouldBlock))
    }
}

/// What `status` says of the agent's gateway.
#[derive(serde::Serialize)]
pub(crate) struct Serving {
    runs: bool,
    /// Each protocol with its address.
    urls: Vec<(&'static str, String)>,
    /// Why its settings cannot be read.
    error: Option<String>,
}

impl Serving {
    pub(crate) fn of(vault: &VaultFolder) -> Option<Self> {
        let (settings, error) = match Settings::read(vault) {
            Ok(settings) => (settings?, None),
            Err(error) => (Settings::default(), Some(error.to_string())),
        };
        let urls = settings.listen.iter().map(|(protocol, address)| (protocol.name(), settings.url(*address)));
        Some(Self { runs: Presence::of(vault).is_ok_and(Presence::glance), urls: urls.collect(), error })
    }

    pub(crate) fn is_down(&self) -> bool {
        !self.runs
    }

    pub(crate) fn text(&self) -> String {
        let all = Vec::from_iter(self.urls.iter().map(|(name, url)| format!("{name} at {url}"))).join(", ");
        if let Some(error) = &self.error {
            format!("cannot start again: {error}")
        } else if self.runs {
            all
        } else {
            format!("DOWN: {all}. Repeat its 'potluck serve' with all its flags: that starts it, or says why not")
        }
    }
}

#[derive(Default)]
pub(super) struct Gateway {
    pub(super) wanted: Option<Settings>,
    pub(super) process: Option<Worker>,
    started: Option<Instant>,
    /// Its last words. A gateway that fails for days is logged once.
    said: Vec<String>,
}

impl Gateway {
    pub(super) async fn tick(&mut self, vault: &VaultFolder, program: &Path, must_end: bool) {
        // A damaged file changes nothing.
        let wanted = Settings::read(vault).unwrap_or_else(|_| self.wanted.clone());
        if must_end || wanted != self.wanted {
            self.process.iter_mut().for_each(|process| process.stop(GRACE));
            (self.wanted, self.started) = (wanted, None);
        }
        if let Some(process) = &mut self.process {
            let Some((status, said)) = process.ended().await else { return };
            if !process.is_stopping() && said != self.said {
                tracing::warn!(%status, ?said, "the gateway has ended, and is started again");
            }
            (self.process, self.said) = (None, said);
        }
        if !must_end && self.wanted.is_some() && self.started.is_none_or(|at| at.elapsed() >= REST) {
            let started = Worker::start(program, "serve", vault);
            self.process = started.inspect_err(|error| tracing::error!(%error, "cannot start the gateway")).ok();
            self.started = Some(Instant::now());
        }
    }
}
