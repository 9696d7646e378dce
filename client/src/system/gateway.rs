//! Detects whether the agent's gateway (see `potluck serve --agent`) is running, for `potluck status`.

use std::fs::{File, TryLockError};
use std::io;

use potluck_engine::local::home::VaultFolder;
use potluck_gateway::GatewaySettings;
use potluck_sys::durable;

/// A lock file that the agent's gateway holds while it is listening.
pub(crate) struct GatewayLock(File);

impl GatewayLock {
    pub(crate) fn of(vault: &VaultFolder) -> io::Result<Self> {
        durable::open_empty(&vault.path().join("gateway.lock")).map(Self)
    }

    /// Takes the lock. This can block only for the moment in which `is_held` probes it.
    pub(crate) fn hold(&self) -> io::Result<()> {
        self.0.lock_shared()
    }

    /// Returns whether a gateway holds the lock.
    pub(crate) fn is_held(&self) -> bool {
        matches!(self.0.try_lock(), Err(TryLockError::WouldBlock))
    }
}

/// The status of the agent's gateway.
#[derive(serde::Serialize)]
pub(crate) struct GatewayStatus {
    runs: bool,
    /// Each protocol with its address.
    urls: Vec<(&'static str, String)>,
    /// The error, if its settings cannot be read.
    error: Option<String>,
}

impl GatewayStatus {
    /// Returns `None` if no gateway is configured for `vault`.
    pub(crate) fn of(vault: &VaultFolder) -> Option<Self> {
        let (settings, error) = match GatewaySettings::read(vault) {
            Ok(settings) => (settings?, None),
            Err(error) => (GatewaySettings::default(), Some(error.to_string())),
        };
        let urls = settings.listen.iter().map(|(protocol, address)| (protocol.name(), settings.url(*address)));
        Some(Self { runs: GatewayLock::of(vault).is_ok_and(|lock| lock.is_held()), urls: urls.collect(), error })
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
