//! Starts and stops the agent process, and saves the settings that tell it which vaults to back up.
//!
//! The agent runs under the session's service manager if possible, and otherwise as a background process.
//!
//! A *home* is the folder that holds a user's vaults, and has one agent. The setting `thin` says whether the agent
//! applies retention, which deletes old backups.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use potluck_engine::health::NotificationState;
use potluck_engine::local::choices::UserChoices;
use potluck_engine::local::home::{Home, VaultFolder};
use potluck_engine::message::Message;
use potluck_engine::nightly::{AgentFile, AgentJournal, AgentSettings, Profile, unattended_key_folder};
use potluck_net::dht::BOOTSTRAP_VARIABLE;
use potluck_sys::os::Termination;

use super::agent_folder::{AgentFolder, LOG, RunningAgent};
use super::error::{SystemError, step};
use super::os::AgentAutostart;
use super::polling::{AGENT_TIMEOUT, poll_until};

/// Controls the agent of one home, which is the folder that holds a user's vaults.
pub(crate) struct LocalAgent {
    home: PathBuf,
    folder: AgentFolder,
    /// The files that start the agent at login.
    pub(super) login: AgentAutostart,
}

/// Returns a path by which `program` can be started. If the file was deleted, Linux still has the running executable.
pub(crate) fn executable_path(program: &Path) -> PathBuf {
    if program.exists() { program.into() } else { format!("/proc/{}/exe", std::process::id()).into() }
}

/// Returns the command-line options for a child process that works on `vault` for the agent.
pub(crate) fn child_options(vault: &VaultFolder) -> [PathBuf; 4] {
    ["--json".into(), "--home".into(), vault.path().with_file_name(""), format!("--vault={}", vault.name()).into()]
}

/// Returns the agent's settings for `vault`, or the defaults if it has none yet.
pub(crate) fn settings(vault: &VaultFolder) -> Result<AgentSettings, SystemError> {
    Ok(AgentSettings::read(vault).map_err(step("the agent's settings cannot be read"))?.unwrap_or_default())
}

/// Saves the agent's settings for `vault`. This starts no backup: the first one runs at its scheduled time.
pub(crate) fn save_settings(vault: &VaultFolder, settings: &AgentSettings, now_ms: u64) -> Result<(), SystemError> {
    const FAILED: &str = "the agent's settings are not saved";
    let mut journal = AgentJournal::read(vault);
    if journal.set_up_ms == 0 {
        journal.set_up_ms = now_ms;
        journal.write(vault).map_err(step(FAILED))?;
    }
    // If retention is switched off here, other computers must not apply it to this computer's backups either.
    if AgentSettings::read(vault).ok().flatten().is_some_and(|old| old.thin != settings.thin) {
        UserChoices::change(vault, |choices| choices.keeps_all = !settings.thin).map_err(step(FAILED))?;
    }
    settings.write(vault).map_err(step(FAILED))?;
    let mut told = NotificationState::read(vault);
    told.set_targets(settings.notify.clone());
    told.write(vault).map_err(step(FAILED))
}

/// Moves the nightly backup from the `old` vault to the `new` one.
pub(crate) fn move_to_vault(old: &VaultFolder, new: &VaultFolder, now_ms: u64) -> Result<(), SystemError> {
    const FAILED: &str = "the agent still backs up into the old vault";
    let Some(mut settings) = AgentSettings::read(old).map_err(step(FAILED))?.filter(|it| it.enabled) else {
        return Ok(());
    };
    if !new.nightly_profile().exists() {
        let mut profile = Profile::nightly(old).map_err(step(FAILED))?;
        profile.path = new.nightly_profile();
        profile.use_device(&unattended_key_folder(new)?).and_then(|()| profile.save()).map_err(step(FAILED))?;
        save_settings(new, &settings, now_ms)?;
    }
    settings.enabled = false;
    settings.write(old).map_err(step(FAILED))
}

/// Fails unless the agent may delete backups on this computer, which retention requires.
pub(crate) fn require_right_to_prune(vault: &VaultFolder) -> Result<(), SystemError> {
    if vault.can_prune_unattended()? {
        return Ok(());
    }
    Err(SystemError::Refused(if vault.needs_passphrase()? == Some(true) {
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

impl LocalAgent {
    pub(crate) fn of(home: &Home) -> Result<Self, SystemError> {
        let folder = AgentFolder::of(home);
        let home = std::path::absolute(home.path())?.components().collect::<PathBuf>();
        Ok(Self { login: AgentAutostart::of(&home), home, folder })
    }

    /// Starts the agent unless it is running, and waits for it. Also returns the error, if starting it as a service
    /// failed.
    pub(crate) fn start(&self, program: &Path) -> Result<(RunningAgent, Option<SystemError>), SystemError> {
        // Yields `Some(Some(_))` if an agent runs, `Some(None)` if none does, and `None` while one is re-executing
        // itself.
        let settled = || self.folder.running().map(Some).or_else(|| self.folder.is_absent().then_some(None));
        if let Some(running) = poll_until(AGENT_TIMEOUT, settled).flatten() {
            return Ok((running, None));
        }
        let service_result = self.login.start();
        if !matches!(service_result, Some(Ok(()))) {
            let log = self.folder.open(LOG)?;
            let mut agent = Command::new(program);
            log.set_len(0)?;
            // Remove Potluck's variables, which a service would not inherit either. Above all, the agent must not keep
            // a passphrase.
            for (name, _) in std::env::vars_os() {
                if name.to_string_lossy().starts_with("POTLUCK_") && name != BOOTSTRAP_VARIABLE {
                    agent.env_remove(name);
                }
            }
            crate::os::detach(&mut agent).args(["agent", "--home"]).arg(&self.home);
            agent
                .stdin(Stdio::null())
                .stdout(Stdio::null())
                .stderr(log)
                .spawn()
                .map_err(step("cannot start the agent"))?;
        }
        let running = poll_until(AGENT_TIMEOUT, || self.folder.running()).ok_or_else(|| {
            let log =
                fs::read_to_string(self.folder.path(LOG)).ok().and_then(|log| log.lines().last().map(String::from));
            SystemError::Process(format!(
                "the agent does not start: {}",
                log.as_deref().unwrap_or("'potluck agent' says why")
            ))
        })?;
        Ok((running, service_result.and_then(Result::err)))
    }

    /// Asks the agent to stop, and waits until it has.
    pub(crate) fn stop(&self) -> Result<(), SystemError> {
        let mut stop_request = Ok(());
        // Repeat the request at every poll, because an agent that re-executes itself forgets it.
        let stopped = poll_until(AGENT_TIMEOUT, || {
            if let Some(RunningAgent { pid, .. }) = self.folder.running() {
                stop_request = Termination::ask(pid);
            }
            self.folder.is_absent().then_some(())
        });
        if stopped.is_none() {
            stop_request.map_err(step("cannot stop the agent"))?;
        }
        stopped.ok_or(SystemError::Process("the agent does not stop".into()))
    }

    /// Disables the agent's backups and gateways for `vaults`, and uninstalls the agent if no other vault needs it.
    pub(crate) fn release(&self, vaults: &[VaultFolder]) -> Result<(), SystemError> {
        let has_gateway = |vault: &VaultFolder| matches!(potluck_gateway::GatewaySettings::read(vault), Ok(Some(_)));
        for vault in vaults {
            if has_gateway(vault) {
                potluck_gateway::GatewaySettings::default()
                    .write(vault)
                    .map_err(step("the agent still runs a gateway"))?;
            }
            if let Some(mut settings) =
                AgentSettings::read(vault).map_err(step("the agent's settings cannot be read"))?
            {
                settings.enabled = false;
                settings.write(vault).map_err(step("the agent still looks after the vault"))?;
            }
        }
        let home = Home::at(self.home.clone());
        let needs_agent = |vault| {
            AgentSettings::read(&vault).map_or(true, |settings| settings.is_some_and(|it| it.enabled))
                || has_gateway(&vault)
        };
        if home.vaults()?.iter().flat_map(|name| home.vault(name)).any(needs_agent) {
            return Ok(());
        }
        self.login.remove()?;
        // Leave the agent running for the web UI; it exits by itself once the UI is closed. Also leave it in a
        // container, which would stop with the agent, and take this command with it.
        if std::env::var_os(super::WEB_UI_VARIABLE).is_some() || super::container::is_for_agent() {
            Ok(())
        } else {
            self.stop()
        }
    }
}
