//! Sets up and removes a vault's nightly backup, which consists of a profile for the agent and a *nightly device*.
//!
//! The *profile* is the backup's TOML configuration file. Nobody can type a passphrase at night, so the nightly device
//! has a key without one, which can add and read but not delete. A *locked* computer, from which the recovery phrase
//! was removed, uses its own key instead if that has no passphrase. A `ProfileRecord` holds the results of a profile's
//! runs, in the folder of the device that makes them.

use std::fs;
use std::path::PathBuf;

use potluck_engine::local::home::{DEFAULT_VAULT, VaultFolder};
use potluck_engine::nightly::{AgentSettings, Profile, ProfileError, ProfileEvent, ProfileRecord, SelectionLog};
use potluck_engine::session::{RateLimits, Session, SessionError};
use potluck_engine::tasks::waiting;
use potluck_engine::vault::keyfile::Protection;
use potluck_proto::human::ByteSize;
use toml::Table;

use super::error::{SystemError, at, step};
use super::host::{HostContext, SetupEvent};
use super::migrate::LegacyTimer;
use super::revocation_queue::RevocationQueue;

/// The nightly backup of one vault on this computer.
pub(crate) struct NightlyBackup {
    profile: PathBuf,
    /// The folder that holds the nightly device's keys.
    home: PathBuf,
    /// The nightly device's vault folder, inside `home`.
    device: VaultFolder,
    vault: VaultFolder,
    /// Former nightly devices that are not revoked yet.
    pub(crate) revocations: RevocationQueue,
}

/// Makes `profile` back up `folders`, and exclude Potluck's caches and the paths in `secrets`.
fn set_folders(profile: &mut Profile, folders: &[PathBuf], secrets: &[PathBuf]) -> Result<(), ProfileError> {
    profile.set_paths("paths", folders)?;
    // A folder that the member has selected is backed up, even if it is inside a cache.
    let holds_folder = |path: &PathBuf| folders.iter().any(|kept| kept.starts_with(path));
    let mut unwanted = [&crate::os::caches(), secrets].concat();
    let mut excluded = profile.paths("exclude-path")?;
    excluded.retain(|path| !(unwanted.contains(path) && holds_folder(path)));
    profile.set_paths("exclude-path", &excluded)?;
    unwanted.retain(|path| secrets.contains(path) || !holds_folder(path));
    profile.exclude(&unwanted, folders)
}

impl NightlyBackup {
    pub(crate) fn of(vault: &VaultFolder) -> Result<Self, SystemError> {
        let home = std::path::absolute(vault.nightly_home().path())?;
        let profile = std::path::absolute(vault.nightly_profile())?;
        let device = vault.nightly_home().vault(DEFAULT_VAULT)?;
        Ok(Self { profile, home, device, vault: vault.clone(), revocations: RevocationQueue::of(vault) })
    }

    pub(crate) fn profile(&self) -> PathBuf {
        self.profile.clone()
    }

    pub(crate) fn has_device(&self) -> bool {
        self.device.is_set_up()
    }

    /// Returns whether the backup is scheduled with the computer's own key.
    pub(super) fn has_own_key(&self) -> bool {
        ProfileRecord::exists(&self.vault, &self.profile)
    }

    /// Returns whether the backup has ever succeeded.
    pub(crate) fn has_run(&self) -> bool {
        let records = [&self.vault, &self.device].into_iter().flat_map(ProfileRecord::all).flatten();
        records.into_iter().any(|record| record.profile == self.profile && record.succeeded_ms.is_some())
    }

    /// Writes a profile with these keys and folders, replacing one that has never run.
    pub(crate) fn initialize_profile(&self, keys: Table, folders: &[PathBuf]) -> Result<(), SystemError> {
        let mut profile = Profile::new(&self.vault, keys)?;
        profile.set_paths("paths", folders)?;
        Ok(profile.save()?)
    }

    /// Makes the profile, if there is one, use the key in the folder `device`.
    fn point_at(&self, device: &VaultFolder) -> Result<(), SystemError> {
        let Some(mut profile) = self.read()? else { return Ok(()) };
        profile.use_device(device)?;
        Ok(profile.save()?)
    }

    /// Switches the backup to the computer's own key, and queues any nightly device for revocation.
    pub(super) fn use_own_key(&self, host: HostContext<'_>) -> Result<(), SystemError> {
        self.point_at(&self.vault)?;
        ProfileRecord::hand_over(&self.device, &self.vault, &self.profile)
            .and_then(|()| {
                ProfileRecord::update(
                    &self.vault,
                    &self.profile,
                    ProfileEvent::Installed,
                    &[],
                    (host.environment.clock)(),
                )
            })
            .map_err(step("the nightly backup is not set up yet"))?;
        self.remove_device(host)
    }

    /// Returns whether a nightly device must be created, because there is none or `vault` has revoked it.
    pub(super) fn lacks_device(&self, vault: &VaultFolder) -> Result<bool, SystemError> {
        if !self.has_device() {
            return Ok(true);
        }
        match self.device.device() {
            Ok(device) => Ok(vault.is_set_up() && vault.has_revoked(device)?),
            // The next backup reports the damaged folder.
            Err(_) => Ok(false),
        }
    }

    fn read(&self) -> Result<Option<Profile>, SystemError> {
        Ok(self.profile.exists().then(|| Profile::load(&self.profile)).transpose()?)
    }

    /// Returns the backed-up folders, or `None` if there is no profile yet.
    pub(crate) fn folders(&self) -> Result<Option<Vec<PathBuf>>, SystemError> {
        Ok(self.read()?.map(|profile| profile.folders()).transpose()?)
    }

    /// Like `folders`, but fails for a profile with several backups, which must not be replaced.
    pub(crate) fn changeable_folders(&self) -> Result<Option<Vec<PathBuf>>, SystemError> {
        Ok(self.read()?.map(|profile| profile.paths("paths")).transpose()?)
    }

    /// Creates the nightly device, authorized by the `owner` session.
    pub(super) async fn add_device(&self, host: HostContext<'_>, owner: &Session) -> Result<(), SystemError> {
        self.point_at(&self.device)?;
        if self.has_own_key() {
            ProfileRecord::delete(&self.vault, &self.profile).map_err(step("the nightly backup is not set up yet"))?;
        }
        let added = Box::pin(async {
            // Remove the keys of a revoked device, or of one that an interrupted run has left behind.
            let _ = fs::remove_dir_all(self.device.path());
            let token = owner.devices().add_nightly().await?;
            let (session, _) =
                Session::join_vault(host.environment, self.device.clone(), &token, Protection::Bare).await?;
            session.close().await;
            Ok::<_, SessionError>(())
        });
        waiting(host.observer, "the nightly backup's device", added)
            .await
            .map_err(step("the nightly backup is not set up yet"))
    }

    /// Writes the profile, whose folders also become the default of the next join. Caches and `secrets` are excluded,
    /// because the nightly device can read its snapshots without a passphrase. A profile with several backups keeps its
    /// folders; the wizard has already rejected any others.
    ///
    /// The setup decides whether a backup follows, so this change does not make the agent start one.
    pub(crate) fn write_profile(
        &self,
        folders: &[PathBuf],
        secrets: &[PathBuf],
        speed: RateLimits,
    ) -> Result<(), SystemError> {
        const FAILED: &str = "the selected folders cannot be noted";
        let mut profile = Profile::nightly(&self.vault)?;
        SelectionLog::ensure_baseline(&self.vault, super::now_ms()).map_err(step(FAILED))?;
        if !profile.needs_manual_editing() {
            set_folders(&mut profile, folders, secrets)?;
        }
        for (key, limit) in [("limit-upload", speed.upload), ("limit-download", speed.download)] {
            if let Some(limit) = limit {
                profile.set_option(key, &ByteSize(limit).to_string())?;
            }
        }
        SelectionLog::note_started(&self.vault, &profile).map_err(step(FAILED))?;
        Ok(profile.save()?)
    }

    /// Returns whether the backup was set up before 0.3 without a timer, so that the user may have scheduled it by
    /// hand.
    pub(super) fn may_have_foreign_job(&self) -> bool {
        (self.has_device() || self.has_own_key())
            && LegacyTimer::of(&self.vault).time().is_none()
            && matches!(AgentSettings::read(&self.vault), Ok(None))
    }

    /// Returns whether ending the nightly backup involves revoking a device.
    pub(crate) fn has_device_to_revoke(&self) -> bool {
        self.has_device() || self.revocations.has_pending()
    }

    /// Deletes the nightly device's keys, queues the device for revocation, and removes any legacy timer. The profile
    /// stays, as the default for a later join.
    pub(crate) fn remove(&self, host: HostContext<'_>) -> Result<(), SystemError> {
        if self.may_have_foreign_job() {
            host.listener.report(SetupEvent::ForeignScheduler);
        }
        LegacyTimer::of(&self.vault).remove()?;
        if self.has_own_key() {
            ProfileRecord::delete(&self.vault, &self.profile).map_err(step("cannot end the nightly backup"))?;
        }
        self.remove_device(host)
    }

    /// Queues the nightly device for revocation, and deletes its keys.
    fn remove_device(&self, host: HostContext<'_>) -> Result<(), SystemError> {
        // Delete the keys even if the folder is too damaged to identify its device.
        match self.has_device().then(|| self.device.device()) {
            Some(Ok(device)) => self.revocations.add(device)?,
            Some(Err(error)) => host.listener.report(SetupEvent::UnknownDevice(error)),
            None => {}
        }
        if self.home.exists() { fs::remove_dir_all(&self.home).map_err(at(&self.home)) } else { Ok(()) }
    }
}
