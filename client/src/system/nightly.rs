//! The nightly backup: a profile for the agent, and a device of its own.
//!
//! Nobody types a passphrase at night, so that device has none. In return it can add and read, but not delete. A
//! locked machine without a passphrase needs no such device: its own key serves.

use std::fs;
use std::path::PathBuf;

use potluck_engine::dates::time_of_day;
use potluck_engine::nightly::{News, Profile, ProfileError, Record, SelectionLog, Settings};
use potluck_engine::session::home::DEFAULT_VAULT;
use potluck_engine::session::{Session, SessionError, Speed, VaultFolder};
use potluck_engine::tasks::waiting;
use potluck_engine::vault::keyfile::Protection;
use potluck_proto::human::ByteSize;
use toml::Table;

use super::error::{MachineError, at, step};
use super::host::{Host, Notice};
use super::job::{self, Job};
use super::retiring::Retiring;
use super::service;

pub(crate) struct Nightly {
    profile: PathBuf,
    /// The home of the nightly device.
    home: PathBuf,
    /// The job's name.
    name: String,
    device: VaultFolder,
    vault: VaultFolder,
    /// Its former devices that are not revoked yet.
    pub(crate) retiring: Retiring,
}

fn systemctl(words: &[&str]) -> Result<(), MachineError> {
    service::run(job::systemctl().args(words), "")
}

fn set_folders(profile: &mut Profile, folders: &[PathBuf], secrets: &[PathBuf]) -> Result<(), ProfileError> {
    profile.set_paths("paths", folders)?;
    // A folder that the member has named is kept, also inside a cache.
    let holds_folder = |path: &PathBuf| folders.iter().any(|kept| kept.starts_with(path));
    let mut unwanted = [&crate::os::caches(), secrets].concat();
    let mut excluded = profile.paths("exclude-path")?;
    excluded.retain(|path| !(unwanted.contains(path) && holds_folder(path)));
    profile.set_paths("exclude-path", &excluded)?;
    unwanted.retain(|path| secrets.contains(path) || !holds_folder(path));
    profile.leave_out(&unwanted, folders)
}

impl Nightly {
    pub(crate) fn of(vault: &VaultFolder) -> Result<Self, MachineError> {
        let home = std::path::absolute(vault.nightly_home().path())?;
        let profile = std::path::absolute(vault.nightly_profile())?;
        let device = vault.nightly_home().vault(DEFAULT_VAULT)?;
        let name = match vault.name() {
            DEFAULT_VAULT => "potluck-nightly".into(),
            other => format!("potluck-nightly-{other}"),
        };
        Ok(Self { profile, home, name, device, vault: vault.clone(), retiring: Retiring::of(vault) })
    }

    pub(crate) fn profile(&self) -> PathBuf {
        self.profile.clone()
    }

    pub(crate) fn has_device(&self) -> bool {
        self.device.is_set_up()
    }

    /// Whether the backup is scheduled with the machine's own key.
    pub(super) fn has_own_key(&self) -> bool {
        Record::exists(&self.vault, &self.profile)
    }

    /// Whether it has ever made a backup.
    pub(crate) fn has_run(&self) -> bool {
        let records = [&self.vault, &self.device].into_iter().flat_map(Record::all).flatten();
        records.into_iter().any(|record| record.profile == self.profile && record.succeeded_ms.is_some())
    }

    /// Writes a profile with these keys and folders, in place of one that has never run.
    pub(crate) fn begin_with(&self, keys: Table, folders: &[PathBuf]) -> Result<(), MachineError> {
        let mut profile = Profile::new(&self.vault, keys)?;
        profile.set_paths("paths", folders)?;
        Ok(profile.save()?)
    }

    /// Lets the profile name the device in this folder.
    fn point_at(&self, device: &VaultFolder) -> Result<(), MachineError> {
        let Some(mut profile) = self.read()? else { return Ok(()) };
        profile.point_at(device)?;
        Ok(profile.save()?)
    }

    /// Lets the machine's own key make the backup, and notes that a nightly device is to be revoked.
    pub(super) fn use_own_key(&self, host: Host<'_>) -> Result<(), MachineError> {
        self.point_at(&self.vault)?;
        Record::hand_over(&self.device, &self.vault, &self.profile)
            .and_then(|()| Record::update(&self.vault, &self.profile, News::Installed, &[], (host.environment.clock)()))
            .map_err(step("the nightly backup is not set up yet"))?;
        self.remove_device(host)
    }

    /// Whether a device has to be set up: there is none, or the `vault` has revoked it.
    pub(super) fn lacks_device(&self, vault: &VaultFolder) -> Result<bool, MachineError> {
        match self.has_device().then(|| self.device.device()) {
            None => Ok(true),
            Some(Ok(device)) => Ok(vault.is_set_up() && vault.has_revoked(device)?),
            // Its next run names the damage.
            Some(Err(_)) => Ok(false),
        }
    }

    fn read(&self) -> Result<Option<Profile>, MachineError> {
        Ok(self.profile.exists().then(|| Profile::load(&self.profile)).transpose()?)
    }

    /// The folders that are kept now; `None` if that was never asked.
    pub(crate) fn folders(&self) -> Result<Option<Vec<PathBuf>>, MachineError> {
        Ok(self.read()?.map(|profile| profile.folders()).transpose()?)
    }

    /// The same, but it refuses a profile with several backups, which must not be replaced.
    pub(crate) fn changeable_folders(&self) -> Result<Option<Vec<PathBuf>>, MachineError> {
        Ok(self.read()?.map(|profile| profile.paths("paths")).transpose()?)
    }

    /// Sets the nightly device up, with the `owner`'s leave.
    pub(super) async fn add_device(&self, host: Host<'_>, owner: &Session) -> Result<(), MachineError> {
        self.point_at(&self.device)?;
        if self.has_own_key() {
            Record::end(&self.vault, &self.profile).map_err(step("the nightly backup is not set up yet"))?;
        }
        let added = Box::pin(async {
            // These are the keys of a revoked device, or of one that an interrupted run has left.
            let _ = fs::remove_dir_all(self.device.path());
            let token = owner.add_nightly().await?;
            let (session, _) =
                Session::join_vault(host.environment, self.device.clone(), &token, Protection::Bare).await?;
            session.close().await;
            Ok::<_, SessionError>(())
        });
        waiting(host.observer, "the nightly backup's device", added)
            .await
            .map_err(step("the nightly backup is not set up yet"))
    }

    fn job(&self) -> Job {
        Job {
            name: self.name.clone(),
            program: PathBuf::new(),
            profile: self.profile(),
            lasting: Vec::new(),
            at: (0, 0),
            on_mains: false,
        }
    }

    /// The time of the timer that an earlier version has installed.
    pub(crate) fn time(&self) -> Option<(u8, u8)> {
        let [_, (timer, _)] = self.job().units().ok()?;
        let text = fs::read_to_string(timer).ok()?;
        time_of_day(text.lines().find_map(|line| line.strip_prefix("OnCalendar=*-*-* "))?).ok()
    }

    /// Writes the profile. Its folders are also the default of the next `join`. The caches and the `secrets` inside
    /// them are left out, because this device reads its snapshots without a passphrase. A profile with several backups
    /// keeps its folders: the set-up has refused others.
    ///
    /// The set-up decides whether a backup follows, so the agent starts none because of this change.
    pub(crate) fn keep(&self, folders: &[PathBuf], secrets: &[PathBuf], speed: Speed) -> Result<(), MachineError> {
        const UNNOTED: &str = "the selected folders cannot be noted";
        let mut profile = Profile::nightly(&self.vault)?;
        SelectionLog::ensure_baseline(&self.vault, super::now_ms()).map_err(step(UNNOTED))?;
        if !profile.is_changed_by_hand() {
            set_folders(&mut profile, folders, secrets)?;
        }
        for (key, limit) in [("limit-upload", speed.upload), ("limit-download", speed.download)] {
            if let Some(limit) = limit {
                profile.set_option(key, &ByteSize(limit).to_string())?;
            }
        }
        SelectionLog::note_started(&self.vault, &profile).map_err(step(UNNOTED))?;
        Ok(profile.save()?)
    }

    /// Removes the timer, if there is one.
    pub(crate) fn stop(&self) -> Result<(), MachineError> {
        let units = self.job().units()?.map(|(path, _)| path);
        if units.iter().any(|path| path.exists()) {
            // Without a manager nothing runs, and without its files the timer cannot start again.
            let _ = systemctl(&["disable", "--now", &format!("{}.timer", self.name)]);
            let _ = systemctl(&["stop", &format!("{}.service", self.name)]);
            units.iter().filter(|path| path.exists()).try_for_each(fs::remove_file)?;
            let _ = systemctl(&["daemon-reload"]);
        }
        Ok(())
    }

    /// Whether an earlier version has left it to the user to schedule the backup.
    pub(super) fn may_have_foreign_job(&self) -> bool {
        (self.has_device() || self.has_own_key())
            && self.time().is_none()
            && matches!(Settings::read(&self.vault), Ok(None))
    }

    /// Whether ending the nightly backup means revoking a device.
    pub(crate) fn has_device_to_revoke(&self) -> bool {
        self.has_device() || self.retiring.is_any()
    }

    /// Removes the timer and the device's keys, and notes that the device is to be revoked. The profile stays as the
    /// default of a later `join`.
    pub(crate) fn remove(&self, host: Host<'_>) -> Result<(), MachineError> {
        if self.may_have_foreign_job() {
            host.listener.tell(Notice::ForeignScheduler);
        }
        self.stop().map_err(step("cannot remove the nightly timer"))?;
        if self.has_own_key() {
            Record::end(&self.vault, &self.profile).map_err(step("cannot end the nightly backup"))?;
        }
        self.remove_device(host)
    }

    fn remove_device(&self, host: Host<'_>) -> Result<(), MachineError> {
        // The keys go even if the folder is too damaged to name its device.
        match self.has_device().then(|| self.device.device()) {
            Some(Ok(device)) => self.retiring.add(device)?,
            Some(Err(error)) => host.listener.tell(Notice::UnknownDevice(error)),
            None => {}
        }
        if self.home.exists() { fs::remove_dir_all(&self.home).map_err(at(&self.home)) } else { Ok(()) }
    }
}
