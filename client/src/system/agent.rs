//! Installs, starts and stops the agent: through the user's session, or in the background.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use potluck_engine::health::Told;
use potluck_engine::message::Message;
use potluck_engine::nightly::{AgentFile, Journal, Profile, Settings, unattended};
use potluck_engine::session::{Choices, Home, VaultFolder};
use potluck_net::dht::BOOTSTRAP_VARIABLE;
use potluck_sys::os::Termination;

use super::agent_folder::{AgentFolder, LOG, Running};
use super::error::{MachineError, step};
use super::job;
use super::os::Login;
use super::waiting::{FOR_AGENT, patiently};

/// The agent of one folder of vaults.
pub(crate) struct OwnAgent {
    home: PathBuf,
    folder: AgentFolder,
    pub(super) login: Login,
}

/// The program's path. If that file was deleted, Linux still has the running one.
pub(crate) fn usable(program: &Path) -> PathBuf {
    if program.exists() { program.into() } else { format!("/proc/{}/exe", std::process::id()).into() }
}

/// The options that make a command work for the agent on a vault.
pub(crate) fn options(vault: &VaultFolder) -> [PathBuf; 4] {
    ["--json".into(), "--home".into(), vault.path().with_file_name(""), format!("--vault={}", vault.name()).into()]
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
    // Thinning that was switched off here must not go on from another computer.
    if Settings::read(vault).ok().flatten().is_some_and(|old| old.thin != settings.thin) {
        Choices::change(vault, |choices| choices.keeps_all = !settings.thin).map_err(step(FAILED))?;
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
        let mut profile = Profile::nightly(old).map_err(step(FAILED))?;
        profile.path = new.nightly_profile();
        profile.point_at(&unattended(new)?).and_then(|()| profile.save()).map_err(step(FAILED))?;
        entrust(new, &settings, now_ms)?;
    }
    settings.enabled = false;
    settings.write(old).map_err(step(FAILED))
}

/// Fails unless the agent may delete backups on this computer, which retention requires.
pub(crate) fn require_right_to_thin(vault: &VaultFolder) -> Result<(), MachineError> {
    if vault.prunes_unasked()? {
        return Ok(());
    }
    Err(MachineError::Refused(if vault.needs_passphrase()? == Some(true) {
        Message::new(
            "This computer cannot thin out backups, because deleting needs your passphrase. Nothing was changed.",
            "this computer cannot thin out backups, because deleting needs your passphrase. Nothing was changed. Run \
             'potluck vault lock', which gives it a key without one, or switch thinning on at another computer",
        )
    } else {
        Message::new(
            "This computer cannot thin out backups, because its key may not delete. Nothing was changed.",
            "this computer cannot thin out backups, because its key may not delete. Nothing was changed. Give it a \
             key that may with 'potluck join --new-key' and your 24 words. Or leave it to another of your computers \
             with '--thin elsewhere'",
        )
    }))
}

/// Fails while a timer of an earlier version makes a vault's nightly backup.
pub(crate) fn refuse_timer(vault: &VaultFolder) -> Result<(), MachineError> {
    match job::installed_timer(&std::path::absolute(vault.nightly_profile())?) {
        Some(timer) if timer.starts_with("potluck-nightly") => Err(MachineError::HasTimer),
        _ => Ok(()),
    }
}

impl OwnAgent {
    pub(crate) fn of(home: &Home) -> Result<Self, MachineError> {
        let folder = AgentFolder::of(home);
        let home = std::path::absolute(home.path())?.components().collect::<PathBuf>();
        Ok(Self { login: Login::of(&home), home, folder })
    }

    /// Starts it unless it runs, and waits for it. Also returns why its service could not be used.
    pub(crate) fn start(&self, program: &Path) -> Result<(Running, Option<MachineError>), MachineError> {
        let settled = || self.folder.running().map(Some).or_else(|| self.folder.is_vacant().then_some(None));
        if let Some(running) = patiently(FOR_AGENT, settled).flatten() {
            return Ok((running, None));
        }
        let served = self.login.start();
        if !matches!(served, Some(Ok(()))) {
            let log = self.folder.open(LOG)?;
            let mut agent = Command::new(program);
            log.set_len(0)?;
            // A service would have none of these. Above all, the agent must not keep a passphrase.
            std::env::vars_os()
                .filter(|(name, _)| name.to_string_lossy().starts_with("POTLUCK_") && name != BOOTSTRAP_VARIABLE)
                .for_each(|(name, _)| _ = agent.env_remove(name));
            crate::os::detach(&mut agent).args(["agent", "--home"]).arg(&self.home);
            agent
                .stdin(Stdio::null())
                .stdout(Stdio::null())
                .stderr(log)
                .spawn()
                .map_err(step("cannot start the agent"))?;
        }
        let running = patiently(FOR_AGENT, || self.folder.running()).ok_or_else(|| {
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
        let mut asked = Ok(());
        // It asks at every look, as an agent that renews itself forgets the request.
        let stopped = patiently(FOR_AGENT, || {
            if let Some(Running { pid, .. }) = self.folder.running() {
                asked = Termination::ask(pid);
            }
            self.folder.is_vacant().then_some(())
        });
        if stopped.is_none() {
            asked.map_err(step("cannot stop the agent"))?;
        }
        stopped.ok_or(MachineError::Process("the agent does not stop".into()))
    }
}

impl OwnAgent {
    /// Ends its care for these vaults, and removes it if it has no other.
    pub(crate) fn release(&self, vaults: &[VaultFolder]) -> Result<(), MachineError> {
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
        self.login.remove()?;
        // The page still needs the agent, which ends by itself once that is closed. A container would end with
        // its agent, and take this command along.
        if std::env::var_os(super::FOR_PAGE).is_some() || super::container::is_for_agent() {
            Ok(())
        } else {
            self.stop()
        }
    }
}
