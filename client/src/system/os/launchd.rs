//! Starts the agent at a macOS login, as a launchd job, and says where the node's service keeps its files.
//!
//! `freedesktop.rs` and `windows_logon.rs` have the same items for other systems.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use crate::system::error::{SystemError, step};
use crate::system::job::{launchd_job, write_unit};

/// The keys of a job that starts at login, and restarts after a failure.
const KEEP_ALIVE_KEYS: &str = "<key>RunAtLoad</key>\n  <true/>\n  <key>ThrottleInterval</key>\n  <integer>30</integer>\n  \
                        <key>KeepAlive</key>\n  <dict><key>SuccessfulExit</key><false/></dict>";

pub(super) fn user_home() -> PathBuf {
    std::env::home_dir().unwrap_or_default()
}

/// Returns the data directory of the node that runs as a service.
pub(crate) fn service_data() -> PathBuf {
    user_home().join("Library/Application Support/Potluck/node")
}

/// Returns where that node's log is, for display to the user.
pub(crate) fn service_log() -> String {
    "~/Library/Logs/potluck-node*.log".into()
}

/// Runs `launchctl`, and returns its standard output.
pub(super) fn launchctl(args: &[&str]) -> Result<String, SystemError> {
    let output = Command::new("/bin/launchctl")
        .args(args)
        .stdin(Stdio::null())
        .output()
        .map_err(step("cannot call launchctl"))?;
    if output.status.success() {
        Ok(String::from_utf8_lossy(&output.stdout).into())
    } else {
        Err(SystemError::Process(format!("launchctl: {}", String::from_utf8_lossy(&output.stderr).trim())))
    }
}

/// A launchd job that runs while the user is logged in, identified by its label.
pub(super) struct LoginJob(pub(super) String);

impl LoginJob {
    fn file(&self) -> PathBuf {
        user_home().join(format!("Library/LaunchAgents/{}.plist", self.0))
    }

    /// Returns the name by which `launchctl` addresses the job.
    fn target(&self) -> String {
        format!("gui/{}/{}", crate::os::user_id(), self.0)
    }

    /// Writes the job's plist, with `args` as its command line. This does not start the job.
    pub(super) fn install(&self, args: &[&Path]) -> Result<(), SystemError> {
        let args = args.iter().map(|word| word.display().to_string());
        let file = self.file();
        let text = launchd_job(&self.0, args, KEEP_ALIVE_KEYS, &user_home().to_string_lossy());
        write_unit(&file, &text)
    }

    /// Returns whether the job is loaded and has not exited.
    pub(super) fn is_active(&self) -> bool {
        launchctl(&["print", &self.target()])
            .is_ok_and(|output| output.contains("pid = ") || output.contains("never exited"))
    }

    /// Loads the job if necessary, and starts it. With `restart`, a running job is killed first.
    pub(super) fn start(&self, restart: bool) -> Result<(), SystemError> {
        let target = self.target();
        let is_loaded = launchctl(&["print", &target]).is_ok();
        let started = if !is_loaded {
            launchctl(&["bootstrap", &format!("gui/{}", crate::os::user_id()), &self.file().to_string_lossy()])
        } else if restart {
            launchctl(&["kickstart", "-k", &target])
        } else {
            launchctl(&["kickstart", &target])
        };
        started.map(drop)
    }

    pub(super) fn remove(&self) -> Result<(), SystemError> {
        // A failure is harmless: the job may not be loaded, and it cannot start again without its file.
        let _ = launchctl(&["bootout", &self.target()]);
        if self.file().exists() { Ok(fs::remove_file(self.file())?) } else { Ok(()) }
    }
}

/// The job that starts the agent at login. `home` is the folder that holds the agent's vaults.
pub(crate) struct AgentAutostart {
    home: PathBuf,
    job: LoginJob,
}

impl AgentAutostart {
    /// Names the job after a hash of `home`, because each home has its own agent.
    pub(crate) fn of(home: &Path) -> Self {
        let hash = blake3::hash(home.as_os_str().as_encoded_bytes()).to_hex();
        Self { home: home.into(), job: LoginJob(format!("potluck-agent-{}", &hash[..6])) }
    }

    /// Starts the agent through launchd, unless it is running. Returns `None` if its job is not installed.
    pub(crate) fn start(&self) -> Option<Result<(), SystemError>> {
        let restart = false;
        self.job.file().exists().then(|| self.job.start(restart))
    }

    /// Installs the job if `at_login` is set. On macOS the job is also the agent's service, so `_as_service` is
    /// ignored.
    pub(crate) fn install(&self, program: &Path, at_login: bool, _as_service: bool) -> Result<(), SystemError> {
        if at_login { self.job.install(&[program, "agent".as_ref(), "--home".as_ref(), &self.home]) } else { Ok(()) }
    }

    pub(crate) fn remove(&self) -> Result<(), SystemError> {
        self.job.remove()
    }
}
