//! Collects facts about this computer's scheduled backups and their systemd timers. `potluck status` evaluates them.
//!
//! A *job* is a scheduled run of a *profile*, which is a backup's configuration file. A `ProfileRecord` holds the
//! results of its runs. The *nightly device* is a separate key without a passphrase that the agent's backup may use.

use std::io::{ErrorKind, Write};
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use potluck_engine::health::ScheduledBackup;
use potluck_engine::human;
use potluck_engine::local::home::{DEFAULT_VAULT, VaultFolder};
use potluck_engine::nightly::{AgentSettings, ProfileRecord};
use potluck_engine::recovery::Recovery;
use potluck_engine::session::Environment;

use super::agent_folder::AgentFolder;
use super::job;

/// How long systemd may take to answer.
const SYSTEMD_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns the jobs that back up into `vault`. `flaw` returns the reason why a profile cannot run, if any. Facts that
/// cannot be determined are described in `warnings`.
pub(crate) async fn of(
    vault: &VaultFolder,
    environment: &Environment,
    flaw: fn(&Path) -> Option<String>,
    warnings: &mut Vec<String>,
) -> Vec<ScheduledBackup> {
    let nightly = vault.nightly_home().vault(DEFAULT_VAULT).ok().filter(VaultFolder::is_set_up);
    // Each job is a profile's path, the device that runs it, and its record.
    let mut jobs = Vec::new();
    for folder in [vault].into_iter().chain(&nightly) {
        for record in ProfileRecord::all(folder) {
            match record {
                Ok(record) => jobs.push((record.profile.clone(), folder.device().ok(), Some(record))),
                Err(error) => warnings.push(format!("how a backup has fared is not known: {error}")),
            }
        }
    }
    // A nightly backup that has never run has no record yet.
    if let (Some(nightly), Ok(profile)) = (nightly, std::path::absolute(vault.nightly_profile()))
        && !jobs.iter().any(|(known, ..)| known.canonicalize().ok() == profile.canonicalize().ok())
    {
        jobs.push((profile, nightly.device().ok(), None));
    }

    let mut found = Vec::new();
    // Report a nightly backup that is still enabled, but whose profile was deleted.
    if !vault.nightly_profile().exists()
        && had_nightly(vault)
        && AgentSettings::read(vault).ok().flatten().is_some_and(|it| it.enabled)
    {
        let job = ScheduledBackup {
            profile: vault.nightly_profile(),
            profile_error: Some("nightly.toml is gone, and 'potluck join' writes a new one".into()),
            is_nightly: true,
            ..ScheduledBackup::default()
        };
        found.push(job);
    }

    // For any other profile, deleting the file is the way to end its job.
    for (profile, device, record) in jobs.into_iter().filter(|(profile, ..)| profile.exists()) {
        let dead_timer = dead_timer(&profile, environment).await.unwrap_or_else(|warning| {
            warnings.push(warning);
            None
        });
        let mut job = ScheduledBackup {
            profile_error: flaw(&profile).or_else(|| disk_full_error(vault.path())),
            ..ScheduledBackup::default()
        };
        if profile.canonicalize().ok() == vault.nightly_profile().canonicalize().ok() {
            let has_agent = AgentSettings::read(vault).ok().flatten().is_some_and(|it| it.enabled);
            job.is_nightly = true;
            job.lacks_agent = has_agent && AgentFolder::beside(vault).has_died();
            job.awaits_recovery = Recovery::is_pending(vault);
        }
        job.profile = profile;
        job.device = device;
        job.record = record;
        job.dead_timer = dead_timer;
        let nightly_device = device.filter(|_| device != vault.device().ok());
        job.is_revoked = nightly_device.map_or(Ok(false), |device| vault.has_revoked(device)).unwrap_or_else(|error| {
            warnings.push(format!("whether a backup's device is revoked is not known: {error}"));
            false
        });
        found.push(job);
    }
    found
}

/// Returns whether a nightly backup was set up and has not been ended.
pub(crate) fn had_nightly(vault: &VaultFolder) -> bool {
    let is_nightly = |record: &ProfileRecord| record.profile.ends_with(Path::new(vault.name()).join("nightly.toml"));
    vault.nightly_home().path().exists() || ProfileRecord::all(vault).iter().flatten().any(is_nightly)
}

/// Probes whether the disk is full, because a run that fails on a full disk cannot record its failure.
fn disk_full_error(folder: &Path) -> Option<String> {
    let error = tempfile::tempfile_in(folder).and_then(|mut file| file.write_all(&[1; 4096])).err()?;
    let is_full = matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded);
    is_full.then(|| format!("there is no room in {}", human::path(folder)))
}

/// Returns the name of the profile's systemd timer, if one is installed but inactive.
async fn dead_timer(profile: &Path, environment: &Environment) -> Result<Option<String>, String> {
    let Some(timer) = job::installed_timer(profile) else { return Ok(None) };
    let mut command = job::systemctl();
    command.args(["is-active", &timer]).stdin(Stdio::null());
    let query = environment.executor.run(move || command.output());
    match tokio::time::timeout(SYSTEMD_TIMEOUT, query).await {
        Ok(Ok(Ok(output))) if output.status.success() => Ok(None),
        // If systemctl prints a state, the timer is inactive. Without a user manager, it prints nothing.
        Ok(Ok(Ok(output))) if !output.stdout.is_empty() => Ok(Some(timer)),
        _ => Err(format!("systemd does not say whether {timer} runs: try 'systemctl --user status {timer}'")),
    }
}
