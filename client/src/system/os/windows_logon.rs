//! Starts the agent at a Windows logon, through the user's registry. `freedesktop.rs` documents the shared functions.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use winreg::HKCU;

use crate::os::windows::{folder, quoted};
use crate::system::error::{SystemError, step};

const AT_LOGON: &str = r"Software\Microsoft\Windows\CurrentVersion\Run";

/// Lets the Run dialog find the program by its name.
const BY_NAME: &str = r"Software\Microsoft\Windows\CurrentVersion\App Paths\potluck.exe";

/// The current and the previous log of the node's service, in its data directory.
pub(super) const LOGS: [&str; 2] = ["service.log", "service.old.log"];

pub(crate) fn service_data() -> PathBuf {
    folder("ProgramData", "ProgramData").join("Potluck")
}

pub(crate) fn service_log() -> String {
    service_data().join(LOGS[0]).display().to_string()
}

/// The registry value that starts the agent at logon. `home` is the folder that holds the agent's vaults.
pub(crate) struct AgentAutostart {
    home: PathBuf,
    name: String,
}

impl AgentAutostart {
    pub(crate) fn of(home: &Path) -> Self {
        let hash = blake3::hash(home.as_os_str().to_ascii_lowercase().as_encoded_bytes()).to_hex();
        Self { home: home.into(), name: format!("potluck-agent-{}", &hash[..6]) }
    }

    /// Returns `None`, because the agent is never a service on Windows.
    pub(crate) fn start(&self) -> Option<Result<(), SystemError>> {
        None
    }

    pub(crate) fn install(&self, program: &Path, at_login: bool, _: bool) -> Result<(), SystemError> {
        let line = format!("{} --home {} agent start", quoted(&[program]), quoted(&[&self.home]));
        let write = || {
            HKCU.create_subkey(AT_LOGON)?.0.set_value(&self.name, &line)?;
            HKCU.create_subkey(BY_NAME)?.0.set_value("", &program.as_os_str())
        };
        if at_login { write().map_err(step("the registry cannot be written")) } else { Ok(()) }
    }

    pub(crate) fn remove(&self) -> Result<(), SystemError> {
        match HKCU.create_subkey(AT_LOGON)?.0.delete_value(&self.name).and_then(|()| HKCU.delete_subkey(BY_NAME)) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            removed => removed.map_err(step("the agent still starts at logon")),
        }
    }
}
