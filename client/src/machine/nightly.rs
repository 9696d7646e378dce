//! The nightly backup: a profile for the agent, and a device of its own.
//!
//! Nobody types a passphrase at night, so that device has none. In return it can add and read, but not delete. A
//! locked machine without a passphrase needs no such device: its own key serves.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use potluck_engine::agent::Settings;
use potluck_proto::durable;
use potluck_proto::human::ByteSize;
use potluck_proto::text::toml::set;
use potluck_proto::text::{Text, complaint};
use serde::Deserialize;
use toml::{Table, Value};

use super::error::{MachineError, at, step, unwritten};
use super::host::{Host, Notice};
use super::job::{self, Job};
use super::retiring::Retiring;
use super::service;
use crate::dates::time_of_day;
use crate::session::home::{DEFAULT_VAULT, expanded};
use crate::session::{Session, SessionError, Speed, VaultFolder};
use crate::tasks::routine::{News, Record};
use crate::tasks::waiting;
use crate::vault::keyfile::Protection;

/// Longest profile that is read, in bytes.
const PROFILE_LIMIT: u64 = 2 << 20;

const PREFACE: &str = "# The nightly backup. 'potluck join' changes its paths, and keeps what else you write here: each key \
under\n# [backup] is an option of 'potluck backup'. [forget] and [prune] work only on a locked machine.\n";

pub(super) struct Nightly {
    profile: PathBuf,
    /// The home of the nightly device.
    home: PathBuf,
    /// The job's name.
    name: String,
    device: VaultFolder,
    vault: VaultFolder,
    /// Its former devices that are not revoked yet.
    pub(super) retiring: Retiring,
}

/// The part of the profile that `join` looks after.
#[derive(Deserialize)]
struct Written {
    backup: Lists,
}

#[derive(Deserialize)]
struct Lists {
    paths: Vec<String>,
    #[serde(rename = "exclude-path", alias = "exclude_path")]
    exclude: Option<Vec<String>>,
}

/// The path without links. Its last parts need not exist yet.
fn real(path: &Path) -> Option<PathBuf> {
    let path = std::path::absolute(path).ok()?;
    path.canonicalize().ok().or_else(|| Some(real(path.parent()?)?.join(path.file_name()?)))
}

/// The `paths` that lie inside one of the `folders` and in no other of them, spelled as a backup meets them.
fn outermost(paths: &[PathBuf], folders: &[PathBuf]) -> BTreeSet<PathBuf> {
    let real: Vec<PathBuf> = paths.iter().filter_map(|path| real(path)).collect();
    let within = |path: &PathBuf, folder: &PathBuf| {
        let below = path.strip_prefix(folder.canonicalize().ok()?).ok()?;
        (below != Path::new("")).then(|| folder.join(below))
    };
    let all: BTreeSet<PathBuf> =
        real.iter().flat_map(|path| folders.iter().filter_map(|folder| within(path, folder))).collect();
    all.iter().filter(|path| !all.iter().any(|other| other != *path && path.starts_with(other))).cloned().collect()
}

fn systemctl(words: &[&str]) -> Result<(), MachineError> {
    service::run(job::systemctl().args(words), "")
}

impl Nightly {
    pub(super) fn of(vault: &VaultFolder) -> Result<Self, MachineError> {
        let home = std::path::absolute(vault.nightly_home().path())?;
        let profile = std::path::absolute(vault.nightly_profile())?;
        let device = vault.nightly_home().vault(DEFAULT_VAULT)?;
        let name = match vault.name() {
            DEFAULT_VAULT => "potluck-nightly".into(),
            other => format!("potluck-nightly-{other}"),
        };
        Ok(Self { profile, home, name, device, vault: vault.clone(), retiring: Retiring::of(vault) })
    }

    pub(super) fn profile(&self) -> PathBuf {
        self.profile.clone()
    }

    pub(super) fn has_device(&self) -> bool {
        self.device.is_set_up()
    }

    /// Whether the backup is scheduled with the machine's own key.
    pub(super) fn has_own_key(&self) -> bool {
        Record::exists(&self.vault, &self.profile)
    }

    /// Whether it has ever made a backup.
    pub(super) fn has_run(&self) -> bool {
        let records = [&self.vault, &self.device].into_iter().flat_map(Record::all).flatten();
        records.into_iter().any(|record| record.profile == self.profile && record.succeeded_ms.is_some())
    }

    /// Writes a profile with these keys and folders, in place of one that has never run.
    pub(super) fn begin_with(&self, mut keys: Table, folders: &[PathBuf]) -> Result<(), MachineError> {
        keys.insert("home".into(), self.home.to_string_lossy().into_owned().into());
        keys.insert("vault".into(), DEFAULT_VAULT.into());
        if let Value::Table(backup) = keys.entry("backup").or_insert(Table::new().into()) {
            let paths = folders.iter().map(|path| path.to_string_lossy().into_owned().into());
            backup.insert("paths".into(), Value::Array(paths.collect()));
            backup.entry("exclude-caches").or_insert(true.into());
        }
        durable::replace(&self.profile, format!("{PREFACE}{keys}").as_bytes()).map_err(unwritten(&self.profile))
    }

    /// Lets the profile name the device in this folder.
    fn point_at(&self, device: &VaultFolder) -> Result<(), MachineError> {
        let Some((mut text, _)) = self.read()? else { return Ok(()) };
        let mut home = std::path::absolute(device.path())?;
        home.pop();
        for (key, value) in [("home", &*home.to_string_lossy()), ("vault", device.name())] {
            text = set(&text, None, key, &Value::from(value).to_string()).map_err(at(&self.profile))?;
        }
        durable::replace(&self.profile, text.as_bytes()).map_err(unwritten(&self.profile))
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

    /// The profile's text and lists; `None` if there is none.
    fn read(&self) -> Result<Option<(String, Lists)>, MachineError> {
        let path = self.profile();
        if !path.exists() {
            return Ok(None);
        }
        let text = Text::read(fs::File::open(&path)?, PROFILE_LIMIT).map_err(at(&path))?;
        let text = text.as_str().map_err(at(&path))?;
        match toml::from_str(text) {
            Ok(Written { backup }) => Ok(Some((text.into(), backup))),
            Err(error) => {
                let why = complaint(text, error.span().map(|span| span.start), error.message());
                Err(MachineError::BadProfile(path, why))
            }
        }
    }

    /// The folders that are kept now; `None` if that was never asked.
    pub(super) fn folders(&self) -> Result<Option<Vec<PathBuf>>, MachineError> {
        let paths = self.read()?.map(|(_, lists)| lists.paths);
        Ok(paths.map(|paths| paths.into_iter().map(|path| expanded(path.into())).collect()))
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

    /// The profile's text with these folders. The cache and the `secrets` inside them are left out, because this
    /// device reads its snapshots without a passphrase.
    fn text(&self, folders: &[PathBuf], secrets: &[PathBuf]) -> Result<String, MachineError> {
        let shown = |path: &Path| path.to_string_lossy().into_owned();
        let own: Vec<PathBuf> = [&crate::os::caches(), secrets].concat();
        let is_unwanted = |own: &&PathBuf| secrets.contains(own) || !folders.iter().any(|kept| kept.starts_with(own));
        let unwanted = Vec::from_iter(own.iter().filter(is_unwanted).cloned());
        let mut exclude: Vec<String> = outermost(&unwanted, folders).iter().map(|path| shown(path)).collect();
        let paths = Value::from(folders.iter().map(|path| shown(path)).collect::<Vec<_>>());
        let Some((mut text, lists)) = self.read()? else {
            let (home, exclude) = (Value::from(shown(&self.home)), Value::from(exclude));
            return Ok(format!(
                "{PREFACE}home = {home}\nvault = \"{DEFAULT_VAULT}\"\n\n[backup]\npaths = {paths}\nexclude-path = {exclude}\nexclude-caches = true\n"
            ));
        };
        let old = lists.exclude.unwrap_or_default();
        exclude.extend(
            old.iter()
                .filter(|old| !own.iter().any(|own| shown(own) == **old) && !exclude.contains(old))
                .cloned()
                .collect::<Vec<_>>(),
        );
        if !lists.paths.iter().map(|path| expanded(path.into())).eq(folders.iter().cloned()) {
            text = set(&text, Some("backup"), "paths", &paths.to_string()).map_err(at(&self.profile))?;
        }
        if BTreeSet::from_iter(&exclude) != BTreeSet::from_iter(&old) {
            text = set(&text, Some("backup"), "exclude-path", &Value::from(exclude).to_string())
                .map_err(at(&self.profile))?;
        }
        Ok(text)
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
    pub(super) fn time(&self) -> Option<(u8, u8)> {
        let [_, (timer, _)] = self.job().units().ok()?;
        let text = fs::read_to_string(timer).ok()?;
        time_of_day(text.lines().find_map(|line| line.strip_prefix("OnCalendar=*-*-* "))?).ok()
    }

    /// Writes the profile. Its folders are also the default of the next `join`.
    pub(super) fn keep(&self, folders: &[PathBuf], secrets: &[PathBuf], speed: Speed) -> Result<(), MachineError> {
        let (path, mut text) = (self.profile(), self.text(folders, secrets)?);
        for (key, limit) in [("limit-upload", speed.upload), ("limit-download", speed.download)] {
            if let Some(limit) = limit {
                text = set(&text, None, key, &format!("\"{}\"", ByteSize(limit))).map_err(at(&path))?;
            }
        }
        durable::replace(&path, text.as_bytes()).map_err(unwritten(&path))
    }

    /// Removes the timer, if there is one.
    pub(super) fn stop(&self) -> Result<(), MachineError> {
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
    pub(super) fn has_device_to_revoke(&self) -> bool {
        self.has_device() || self.retiring.is_any()
    }

    /// Removes the timer and the device's keys, and notes that the device is to be revoked. The profile stays as the
    /// default of a later `join`.
    pub(super) fn remove(&self, host: Host<'_>) -> Result<(), MachineError> {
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

#[cfg(test)]
mod tests {
    use super::*;

    /// The list is replaced in either spelling, so an unread one would be lost.
    #[test]
    fn exclusions_are_read_in_both_spellings() {
        for key in ["exclude-path", "exclude_path"] {
            let Written { backup } = toml::from_str(&format!("[backup]\npaths = []\n{key} = ['/private']")).unwrap();
            assert_eq!(backup.exclude.unwrap(), ["/private"]);
        }
    }
}
