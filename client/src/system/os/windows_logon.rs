//! Starts the agent at a Windows logon, through the user's registry, and says where the node's service keeps its files.
//!
//! `freedesktop.rs` and `launchd.rs` have the same items for other systems.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use winreg::HKCU;

use crate::os::windows::{folder, quoted};
use crate::system::error::{SystemError, step};

/// The registry key with the commands that run at logon.
const LOGON_COMMANDS_KEY: &str = r"Software\Microsoft\Windows\CurrentVersion\Run";

/// Lets the Run dialog find the program by its name.
const APP_PATH_KEY: &str = r"Software\Microsoft\Windows\CurrentVersion\App Paths\potluck.exe";

/// The current and the previous log of the node's service, in its data directory.
pub(super) const LOGS: [&str; 2] = ["service.log", "service.old.log"];

/// Returns the data directory of the node that runs as a service.
pub(crate) fn service_data() -> PathBuf {
    // This is `%ProgramData%`, or `C:\ProgramData` if that variable is not set.
    folder("ProgramData", "ProgramData").join("Potluck")
}

/// Returns the path of that node's current log, for display to the user.
pub(crate) fn service_log() -> String {
    service_data().join(LOGS[0]).display().to_string()
}

/// The registry value that starts the agent at logon. `home` is the folder that holds the agent's vaults.
pub(crate) struct AgentAutostart {
    home: PathBuf,
    name: String,
}

impl AgentAutostart {
    /// Names the value after a hash of `home`, because each home has its own agent.
    pub(crate) fn of(home: &Path) -> Self {
        let hash = blake3::hash(home.as_os_str().to_ascii_lowercase().as_encoded_bytes()).to_hex();
        Self { home: home.into(), name: format!("potluck-agent-{}", &hash[..6]) }
    }

    /// Would start the agent as a service. Returns `None`, because it is never a service on Windows.
    pub(crate) fn start(&self) -> Option<Result<(), SystemError>> {
        None
    }

    /// Registers `program` to start the agent at logon, and in the Run dialog. Does nothing unless `at_login` is set.
    pub(crate) fn install(&self, program: &Path, at_login: bool, _as_service: bool) -> Result<(), SystemError> {
        let command_line = format!("{} --home {} agent start", quoted(&[program]), quoted(&[&self.home]));
        let write = || {
            HKCU.create_subkey(LOGON_COMMANDS_KEY)?.0.set_value(&self.name, &command_line)?;
            HKCU.create_subkey(APP_PATH_KEY)?.0.set_value("", &program.as_os_str())
        };
        if at_login { write().map_err(step("the registry cannot be written")) } else { Ok(()) }
    }

    /// Deletes what `install` has written to the registry. It is no error if that is missing.
    pub(crate) fn remove(&self) -> Result<(), SystemError> {
        let (logon_commands, _) = HKCU.create_subkey(LOGON_COMMANDS_KEY)?;
        match logon_commands.delete_value(&self.name).and_then(|()| HKCU.delete_subkey(APP_PATH_KEY)) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            removed => removed.map_err(step("the agent still starts at logon")),
        }
    }
}
