//! Installs, starts and stops the agent: as a service of the user's systemd, or in the background.

use std::fs;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use potluck_engine::agent::{AgentFile, Journal, Settings, Told};
use rustix::process::{Pid, Signal, kill_process};

use super::error::{MachineError, step};
use super::job::{self, for_systemd, user_folder};
use crate::agent::folder::{AgentFolder, LOG, Running};
use crate::agent::selection;
use crate::session::{Home, VaultFolder};

const PATIENCE: Duration = Duration::from_secs(30);
const PAUSE: Duration = Duration::from_millis(50);

/// The agent of one folder of vaults.
pub(crate) struct OwnAgent {
    home: PathBuf,
    folder: AgentFolder,
    /// The name of its service and of its desktop entries.
    name: String,
}

/// A vault's settings, or those with which the agent would begin to look after it.
pub(crate) fn settings(vault: &VaultFolder) -> Result<Settings, MachineError> {
    Ok(Settings::read(vault).map_err(step("the agent's settings cannot be read"))?.unwrap_or_default())
}

/// Lets the agent look after a vault with these settings. Its first run comes at its usual time.
pub(crate) fn entrust(vault: &VaultFolder, settings: &Settings, now_ms: u64) -> Result<(), MachineError> {
    const FAILED: &str = "the agent's settings are not saved";
    let mut journal = Journal::read(vault);
    if journal.since_ms == 0 {
        journal.since_ms = now_ms;
        journal.write(vault).map_err(step(FAILED))?;
    }
    settings.write(vault).map_err(step(FAILED))?;
    let mut told = Told::read(vault);
    told.aim(settings.notify.clone());
    told.write(vault).map_err(step(FAILED))
}

/// Lets the agent back up into the `new` vault in place of the `old` one.
pub(crate) fn hand_over(old: &VaultFolder, new: &VaultFolder, now_ms: u64) -> Result<(), MachineError> {
    const FAILED: &str = "the agent still backs up into the old vault";
    let Some(mut settings) = Settings::read(old).map_err(step(FAILED))?.filter(|it| it.enabled) else { return Ok(()) };
    if !new.nightly_profile().exists() {
        selection::copy(old, new).map_err(step(FAILED))?;
        entrust(new, &settings, now_ms)?;
    }
    settings.enabled = false;
    settings.write(old).map_err(step(FAILED))
}

/// Fails while a timer of an earlier version makes a vault's nightly backup.
pub(crate) fn refuse_timer(vault: &VaultFolder) -> Result<(), MachineError> {
    match job::installed_timer(&std::path::absolute(vault.nightly_profile())?) {
        Some(timer) if timer.starts_with("potluck-nightly") => Err(MachineError::HasTimer),
        _ => Ok(()),
    }
}

fn systemctl(words: &[&str]) -> Result<(), MachineError> {
    let done = job::systemctl().args(words).stdin(Stdio::null()).output().map_err(step("cannot call systemctl"))?;
    if done.status.success() {
        Ok(())
    } else {
        Err(MachineError::Process(String::from_utf8_lossy(&done.stderr).trim().into()))
    }
}

fn unit(name: &str) -> Result<PathBuf, MachineError> {
    Ok(user_folder("XDG_CONFIG_HOME", ".config")?.join(format!("systemd/user/{name}.service")))
}

fn menu_entry(name: &str) -> Result<PathBuf, MachineError> {
    Ok(user_folder("XDG_DATA_HOME", ".local/share")?.join(format!("applications/{name}.desktop")))
}

/// A comment that says whose a file is.
fn mark(home: &Path) -> String {
    format!("# Made by 'potluck join' for the vaults in {}\n", for_systemd(&crate::human::path(home)))
}

impl OwnAgent {
    pub(crate) fn of(home: &Home) -> Result<Self, MachineError> {
        let (folder, home) =
            (AgentFolder::of(home), std::path::absolute(home.path())?.components().collect::<PathBuf>());
        let other = format!("potluck-agent-{}", &blake3::hash(mark(&home).as_bytes()).to_hex()[..6]);
        let entry = |name| fs::read_to_string(menu_entry(name).ok()?).ok();
        let is_second =
            entry(&other).is_some() || entry("potluck-agent").is_some_and(|text| !text.contains(&mark(&home)));
        Ok(Self { home, folder, name: if is_second { other } else { "potluck-agent".into() } })
    }

    fn has_unit(&self) -> bool {
        unit(&self.name).is_ok_and(|path| fs::read_to_string(path).is_ok_and(|text| text.contains(&mark(&self.home))))
    }

    /// Starts it unless it runs, and waits for it. Also returns why its service could not be used.
    pub(crate) fn start(&self, program: &Path) -> Result<(Running, Option<MachineError>), MachineError> {
        if let Some(running) = self.folder.running() {
            return Ok((running, None));
        }
        // A manager that has started before the home was unlocked does not know the unit.
        let served =
            self.has_unit().then(|| systemctl(&["daemon-reload"]).and_then(|()| systemctl(&["start", &self.name])));
        if !matches!(served, Some(Ok(()))) {
            let (log, mut agent) = (self.folder.open(LOG)?, Command::new(program));
            log.set_len(0)?;
            // A service would have none of these. Above all, the agent must not keep a passphrase.
            std::env::vars_os()
                .filter(|(name, _)| name.to_string_lossy().starts_with("POTLUCK_"))
                .for_each(|(name, _)| _ = agent.env_remove(name));
            agent.args(["agent", "--home"]).arg(&self.home).current_dir("/").process_group(0);
            agent
                .stdin(Stdio::null())
                .stdout(Stdio::null())
                .stderr(log)
                .spawn()
                .map_err(step("cannot start the agent"))?;
        }
        let running = patiently(|| self.folder.running()).ok_or_else(|| {
            let log =
                fs::read_to_string(self.folder.path(LOG)).ok().and_then(|log| log.lines().last().map(String::from));
            MachineError::Process(format!(
                "the agent does not start: {}",
                log.as_deref().unwrap_or("'potluck agent' says why")
            ))
        })?;
        Ok((running, served.and_then(Result::err)))
    }

    pub(crate) fn stop(&self) -> Result<(), MachineError> {
        if let Some(pid) = self.folder.running().and_then(|running| Pid::from_raw(running.pid as i32)) {
            kill_process(pid, Signal::TERM).map_err(step("cannot stop the agent"))?;
        }
        patiently(|| self.folder.running().is_none().then_some(()))
            .ok_or(MachineError::Process("the agent does not stop".into()))
    }
}

#[cfg(feature = "embedded")]
impl OwnAgent {
    fn login_entry(&self) -> Result<PathBuf, MachineError> {
        Ok(user_folder("XDG_CONFIG_HOME", ".config")?.join(format!("autostart/{}.desktop", self.name)))
    }

    /// Adds the page to the desktop's menu, and the agent to each login and to systemd if those are wanted.
    pub(super) fn install(&self, program: &Path, at_login: bool, as_service: bool) -> Result<(), MachineError> {
        let write = |path: PathBuf, text: String| {
            let written =
                fs::create_dir_all(path.with_file_name("")).and_then(|()| fs::write(&path, mark(&self.home) + &text));
            written.map_err(super::error::unwritten(&path))
        };
        let line = |quote: fn(&str) -> String, verb: &str| {
            format!("{} --home {} {verb}", quote(&program.to_string_lossy()), quote(&self.home.to_string_lossy()))
        };
        let entry = |verb, rest| {
            format!(
                "[Desktop Entry]\nType=Application\nName=Potluck\nIcon=drive-harddisk\nExec={}\n{rest}\n",
                line(for_desktop, verb)
            )
        };
        write(
            menu_entry(&self.name)?,
            entry("open", "Comment=See your backups, and get files back\nCategories=Utility;Archiving;"),
        )?;
        if at_login {
            write(self.login_entry()?, entry("agent start", "NoDisplay=true"))?;
        }
        if as_service {
            let text = format!(
                "[Unit]\nDescription=Potluck: backups and notices\n\n[Service]\nExecStart={}\nRestart=on-failure\n\
                 RestartSec=30s\nKillMode=mixed\nOOMPolicy=continue\n\n[Install]\nWantedBy=default.target\n",
                line(for_systemd, "agent")
            );
            write(unit(&self.name)?, text)?;
            systemctl(&["daemon-reload"])?;
            systemctl(&["enable", &self.name])?;
        }
        Ok(())
    }

    /// Ends its care for these vaults, and removes it if it has no other.
    pub(super) fn release(&self, vaults: &[VaultFolder]) -> Result<(), MachineError> {
        let serves = |vault: &VaultFolder| matches!(potluck_gateway::Settings::read(vault), Ok(Some(_)));
        for vault in vaults {
            if serves(vault) {
                potluck_gateway::Settings::default().write(vault).map_err(step("the agent still runs a gateway"))?;
            }
            if let Some(mut settings) = Settings::read(vault).map_err(step("the agent's settings cannot be read"))? {
                settings.enabled = false;
                settings.write(vault).map_err(step("the agent still looks after the vault"))?;
            }
        }
        let home = Home::at(self.home.clone());
        let is_entrusted = |vault| {
            Settings::read(&vault).map_or(true, |settings| settings.is_some_and(|it| it.enabled)) || serves(&vault)
        };
        if home.vaults()?.iter().flat_map(|name| home.vault(name)).any(is_entrusted) {
            return Ok(());
        }
        if self.has_unit() {
            // Without its file the service cannot start again.
            let _ = systemctl(&["disable", &self.name]);
        }
        let files = [unit(&self.name), self.login_entry(), menu_entry(&self.name)].into_iter().flatten();
        files.filter(|path| path.exists()).try_for_each(fs::remove_file)?;
        self.stop()
    }
}

/// Quotes an argument for a desktop entry, which reads backslashes twice.
#[cfg(feature = "embedded")]
fn for_desktop(word: &str) -> String {
    let quoted =
        ['\\', '"', '`', '$'].iter().fold(word.to_owned(), |word, mark| word.replace(*mark, &format!("\\{mark}")));
    format!("\"{}\"", quoted.replace('\\', "\\\\").replace('%', "%%").replace('\n', "\\n"))
}

fn patiently<T>(look: impl Fn() -> Option<T>) -> Option<T> {
    let over = Instant::now() + PATIENCE;
    loop {
        match look() {
            None if Instant::now() < over => std::thread::sleep(PAUSE),
            found => return found,
        }
    }
}
