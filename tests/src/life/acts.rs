//! Runs a member's acts (backup, put, rename, prune and so on), and records each result in the oracle's model.
//!
//! An `UserAction` is the script's instruction, and a `Act` is an act whose process is running. Data whose write has
//! been acknowledged is *owed*: the vault must be able to return it.

use std::fs;
use std::path::Path;

use anyhow::Context as _;
use potluck::cli::Exit;
use potluck::mount::{Staging, Volume, VolumeSettings};
use potluck_engine::local::home::Home;
use potluck_engine::session::objects::ObjectStore;
use potluck_engine::session::{Environment, Session, SessionError};
use potluck_proto::stripe::Scheme;
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use serde_json::json;
use tokio::task::Id;
use tokio::time::Instant;

use super::machines::MachineStatus;
use super::members::{LiveFile, path_string};
use super::oracle::{BackupAttempt, ItemState, VaultItem};
use super::processes::{field, objects};
use super::script::{SimDeviceRole, UserAction};
use super::{Life, ProcessPurpose};

/// The maximum number of files in a folder that is backed up.
const FOLDER_FILES: usize = 4;

/// An act whose process is running.
pub(super) struct RunningAct {
    pub(super) member: usize,
    pub(super) role: SimDeviceRole,
    /// The start time, as an instant and as wall-clock milliseconds.
    began: (Instant, u64),
    /// The number of machines on the ring at the start.
    ring: usize,
    pub(super) what: ActEffect,
}

/// The details that the oracle needs when an act ends. `file` is an index into the member's list of files.
pub(super) enum ActEffect {
    /// Holds an index into the vault's `attempts`.
    Backup(usize),
    Put {
        name: String,
        size: u64,
    },
    Rename {
        file: usize,
        name: String,
    },
    Remove {
        file: usize,
    },
    Forget {
        keep: usize,
    },
    Choose(Option<Scheme>),
    Edit {
        name: String,
        bytes: bytes::Bytes,
    },
    Flush,
    Revoke(SimDeviceRole),
    /// An act that does not affect what the vault owes.
    Other,
}

impl ActEffect {
    fn removes(&self) -> bool {
        matches!(self, Self::Remove { .. } | Self::Forget { .. })
    }
}

fn exit_of(who: &str, result: anyhow::Result<serde_json::Value>) -> Exit {
    match result {
        Ok(out) => Exit { code: 0, out: out.to_string(), err: String::new() },
        Err(error) => Exit { code: 1, out: String::new(), err: format!("{who}: {error:#}") },
    }
}

/// Depending on `step`, deletes, corrupts, saves or rolls back the catalog of the owner and its nightly device.
fn damage_catalog(home: &Path, step: usize) -> std::io::Result<()> {
    let folder = home.join("default/catalog");
    let image = home.join("default/catalog-image");
    let copy = |from: &Path, to: &Path| {
        let _ = fs::remove_dir_all(to);
        fs::create_dir(to)?;
        fs::read_dir(from)?.flatten().try_for_each(|file| fs::copy(file.path(), to.join(file.file_name())).map(drop))
    };
    match step % 11 {
        _ if !folder.exists() => Ok(()),
        0 => fs::remove_dir_all(folder),
        1 => fs::write(folder.join("1.db"), [7; 5000]),
        2 | 3 => copy(&folder, &image),
        4 | 5 if image.exists() => copy(&image, &folder),
        _ => Ok(()),
    }
}

/// Stores a file as a gateway does for a slow client, with a pause between the upload and the commit.
async fn upload(environment: Environment, home: Home, name: String, bytes: Vec<u8>) -> anyhow::Result<()> {
    let objects = ObjectStore::new(Session::open(&environment, home.vault("default")?, None).await?);
    let stored = async {
        let mut file = objects.upload();
        file.write(&bytes).await?;
        let file = file.finish().await?;
        tokio::time::sleep(std::time::Duration::from_secs(5)).await;
        crate::vaults::name(&objects, &name, file).await
    }
    .await;
    objects.session().clone().close().await;
    Ok(stored?)
}

impl Life {
    /// Starts an act and returns its process. Returns `None` if the act needs no process, or if its device is missing
    /// or busy.
    pub(super) async fn act(&mut self, member: usize, act: UserAction, rng: &mut StdRng) -> anyhow::Result<Option<Id>> {
        let role = match act {
            UserAction::Backup(role, _) => role,
            UserAction::LeaveSheet => SimDeviceRole::Nightly,
            UserAction::Edit | UserAction::Flush | UserAction::CloseLid => SimDeviceRole::Laptop,
            UserAction::Interrupt | UserAction::Kill => {
                let is_deed = |purpose: &ProcessPurpose| {
                    purpose.running_act().is_some_and(|deed| deed.role != SimDeviceRole::Laptop)
                };
                if matches!(act, UserAction::Kill) {
                    self.processes.kill(is_deed)
                } else {
                    self.processes.interrupt(is_deed)
                }
                return Ok(None);
            }
            _ => SimDeviceRole::Owner,
        };
        let is_busy = self
            .processes
            .purposes()
            .flat_map(ProcessPurpose::running_act)
            .any(|deed| (deed.member, deed.role) == (member, role));
        let Some(device) = self.members[member].devices.get(&role).cloned().filter(|_| !is_busy) else {
            return Ok(None);
        };
        let Some((what, words)) = self.prepare(member, act, rng).await? else { return Ok(None) };
        if !self.processes.purposes().flat_map(ProcessPurpose::running_act).any(|deed| deed.member == member) {
            damage_catalog(&self.members[member].devices[&SimDeviceRole::Owner].home, self.oracle.step)?;
        }
        self.oracle.vaults[member].removing += usize::from(what.removes());
        let deed = RunningAct { member, role, began: (Instant::now(), self.now_ms()), ring: self.ring_size(), what };
        if role == SimDeviceRole::Laptop {
            return Ok(Some(self.use_mount(deed, words.concat())));
        }
        if let (UserAction::Upload, [_, path, name]) = (act, &words[..]) {
            let (environment, sockets) = self.processes.environments(&self.machines.cluster, device.ip);
            let work = upload(environment(), Home::at(device.home), name.clone(), fs::read(path)?);
            let work = async { exit_of("the gateway", work.await.map(|()| json!({}))) };
            return Ok(Some(self.processes.spawn_with(&device.host, sockets, work, ProcessPurpose::Act(deed))));
        }
        // The nightly profile is in the owner's folder, and refers to the nightly device's folder.
        let device =
            if role == SimDeviceRole::Nightly { &self.members[member].devices[&SimDeviceRole::Owner] } else { &device };
        let words: Vec<&str> = words.iter().map(String::as_str).collect();
        Ok(Some(self.processes.command(&self.machines.cluster, device, &words, ProcessPurpose::Act(deed))))
    }

    /// Performs the local part of an act. Returns the command line to run, if there is one.
    async fn prepare(
        &mut self,
        member: usize,
        act: UserAction,
        rng: &mut StdRng,
    ) -> anyhow::Result<Option<(ActEffect, Vec<String>)>> {
        let line = |what, line: &str| Ok(Some((what, line.split(' ').map(String::from).collect())));
        let fresh_name = format!("file-{}", self.oracle.step);
        let named =
            self.members[member].files.iter().enumerate().filter_map(|(at, file)| Some((at, file.name.clone()?)));
        let some_file = Vec::from_iter(named).choose(rng).cloned();
        match (act, some_file) {
            (UserAction::Backup(role, is_slow), _) => self.prepare_backup(member, role, is_slow, rng).map(Some),
            (UserAction::Put | UserAction::Upload, _) => {
                let path = self.files.join("put").join(&fresh_name);
                let size = self.write_file(member, &path, rng)?;
                let words = vec!["put".into(), path_string(&path), fresh_name.clone()];
                Ok(Some((ActEffect::Put { name: fresh_name, size }, words)))
            }
            (UserAction::Rename, Some((file, old))) => {
                line(ActEffect::Rename { file, name: fresh_name.clone() }, &format!("mv {old} {fresh_name}"))
            }
            (UserAction::Remove, Some((file, name))) => {
                self.members[member].files[file].is_removed = true;
                line(ActEffect::Remove { file }, &format!("rm {name}"))
            }
            (UserAction::Forget(keep, prune), _) => line(
                ActEffect::Forget { keep },
                &format!("forget --keep-last {keep}{}", if prune { " --prune" } else { "" }),
            ),
            (UserAction::Prune, _) => line(ActEffect::Other, "prune"),
            (UserAction::Recode, _) => line(ActEffect::Other, "vault recode --prune"),
            (UserAction::Check, _) => line(ActEffect::Other, "check --read-data"),
            (UserAction::Choose(scheme), _) => {
                self.members[member].scheme = (None, None);
                line(
                    ActEffect::Choose(scheme),
                    &format!("vault scheme {}", scheme.map_or("auto".into(), |it| it.to_string())),
                )
            }
            (UserAction::Add(role), _) if !self.members[member].devices.contains_key(&role) => {
                self.add_device(member, role).await.map(|()| None)
            }
            (UserAction::Revoke(role), _) if self.members[member].devices.contains_key(&role) => {
                self.members[member].revoked.insert(role);
                self.members[member].half_revoked.insert(role);
                line(
                    ActEffect::Revoke(role),
                    &format!("device revoke {role:?}-{member} --words {}", path_string(&self.members[member].sheet)),
                )
            }
            (UserAction::LeaveSheet, _) if self.folder(member, SimDeviceRole::Nightly).exists() => {
                let copy = self.folder(member, SimDeviceRole::Nightly).join("to print.txt");
                fs::copy(&self.members[member].sheet, &copy)?;
                Ok(self.normalize_metadata(&copy).map(|()| None)?)
            }
            (UserAction::Edit, file) => {
                let name = file.filter(|_| rng.random_bool(0.7)).map_or(fresh_name, |(_, name)| name);
                line(ActEffect::Edit { name: name.clone(), bytes: self.fresh_bytes(member, rng) }, &name)
            }
            (UserAction::Flush, _) => line(ActEffect::Flush, ""),
            (UserAction::CloseLid, _) => {
                self.members[member].mount.end();
                Ok(None)
            }
            (UserAction::RenewNightly, _) => {
                self.until_calm().await?;
                if self.is_calm() && !self.oracle.vaults[member].has_exceeded_tolerance {
                    let owner = self.members[member].devices[&SimDeviceRole::Owner].clone();
                    match self.renew_nightly(&owner).await {
                        Err(error) if self.is_truly_too_small(&error) => {}
                        other => other.context("renewing the nightly device")?,
                    }
                    self.oracle.scan_disks(&self.machines);
                    self.oracle.update_tolerance(member);
                }
                Ok(None)
            }
            _ => Ok(None),
        }
    }

    /// Returns whether `error` rejects a scheme as too wide for the ring, and the ring really is that small.
    fn is_truly_too_small(&self, error: &anyhow::Error) -> bool {
        matches!(error.downcast_ref(), Some(SessionError::TooSmall(refusal)) if refusal.scheme.n() > self.ring_size())
    }

    /// Returns the number of machines on the ring. The other nodes vote a machine off after days of absence.
    fn ring_size(&self) -> usize {
        let members =
            self.machines.matching(|_, machine| matches!(machine.status, MachineStatus::Member | MachineStatus::Dead));
        members.into_iter().filter(|number| !self.machines.is_lost(*number)).count()
    }

    fn prepare_backup(
        &mut self,
        member: usize,
        role: SimDeviceRole,
        is_slow: bool,
        rng: &mut StdRng,
    ) -> anyhow::Result<(ActEffect, Vec<String>)> {
        let folder = self.folder(member, role);
        let name = format!("photo-{}", rng.random_range(0..FOLDER_FILES));
        let size = self.write_file(member, &folder.join(&name), rng)?;
        let files = self.members[member].folders.entry(role).or_default();
        files.insert(name, size);
        let attempts = &mut self.oracle.vaults[member].attempts;
        attempts.push(BackupAttempt { role, files: files.clone(), id: None });
        let mut words = match role {
            SimDeviceRole::Nightly => {
                self.members[member].last_night = Instant::now();
                let vault =
                    Home::at(self.members[member].devices[&SimDeviceRole::Owner].home.clone()).vault("default")?;
                vec!["run".into(), path_string(&vault.nightly_profile())]
            }
            _ => vec!["backup".into(), path_string(&folder)],
        };
        words.extend(is_slow.then(|| "--limit-upload=20kB".into()));
        Ok((ActEffect::Backup(attempts.len() - 1), words))
    }

    /// Edits or flushes the laptop's volume, mounting it first if necessary.
    fn use_mount(&mut self, deed: RunningAct, name: String) -> Id {
        let member = &mut self.members[deed.member];
        let device = member.devices[&SimDeviceRole::Laptop].clone();
        let mounted = member.mount.volume.clone();
        let (environment, sockets) = self.processes.environments(&self.machines.cluster, device.ip);
        if mounted.borrow().is_none() {
            member.mount.sockets.replace(sockets).iter().for_each(|sockets| sockets.close());
        }
        let appended = if let ActEffect::Edit { bytes, .. } = &deed.what { Some(bytes.clone()) } else { None };
        let work = async move {
            let running = mounted.borrow().clone();
            let volume = match running {
                Some(volume) => volume,
                None => {
                    let session =
                        Session::open(&environment(), Home::at(device.home.clone()).vault("default")?, None).await?;
                    let state = session.state().await?;
                    let staging = Staging::open(&session.folder().path().join("staged"))?;
                    let settings = VolumeSettings { owner: (0, 0), ..VolumeSettings::default() };
                    Volume::open(&session, &state, settings, Some(staging), tokio::sync::mpsc::channel(1).0).await
                }
            };
            mounted.replace(Some(volume.clone()));
            anyhow::Ok(match appended {
                Some(bytes) => json!({ "former": volume.append(&name, &bytes).await? }),
                None => volume.flush().await.map(|()| json!({}))?,
            })
        };
        let work = async { exit_of("the mount", work.await) };
        self.processes.spawn("laptop", work, ProcessPurpose::Act(deed))
    }

    /// Records the result of an act in the model.
    pub(super) fn record_result(&mut self, deed: RunningAct, exit: &Exit) {
        let member = &mut self.members[deed.member];
        let vault = &mut self.oracle.vaults[deed.member];
        vault.removing -= usize::from(deed.what.removes());
        match &deed.what {
            ActEffect::Backup(attempt) => {
                if let (Some(id), Some(true)) = (field(exit, "snapshot").as_str(), field(exit, "complete").as_bool()) {
                    vault.attempts[*attempt].id = Some(id.into());
                    self.check_acknowledged(&deed, VaultItem::Snapshot(id.into()), exit);
                }
            }
            ActEffect::Put { name, size } if exit.code == 0 => {
                member.files.push(LiveFile { name: Some(name.clone()), versions: vec![*size], ..LiveFile::default() });
                self.check_acknowledged(&deed, VaultItem::File(*size), exit);
                self.members[deed.member].scheme.1.get_or_insert_with(Instant::now);
            }
            ActEffect::Rename { file, name } => member.files[*file].name = (exit.code == 0).then(|| name.clone()),
            ActEffect::Remove { file } => {
                let file = &mut member.files[*file];
                let is_certain = exit.code == 0 && file.versions.len() == 1;
                let state = if is_certain { ItemState::Removed } else { ItemState::Uncertain };
                file.name = None;
                file.versions.iter().for_each(|size| vault.set(&VaultItem::File(*size), state));
            }
            ActEffect::Forget { keep } => self.check_forgotten(deed.member, *keep, exit),
            ActEffect::Choose(scheme) if exit.code == 0 => member.scheme = (*scheme, None),
            ActEffect::Edit { name, bytes } => {
                if let Some(former) = field(exit, "former").as_u64() {
                    // A mount that has not seen the file yet makes another. Its upload turns the first into a
                    // conflict copy.
                    for unseen in member.files.iter_mut().filter(|file| !file.versions.contains(&former)) {
                        unseen.name.take_if(|known| known == name);
                    }
                    self.record_staged(deed.member, former, bytes);
                }
            }
            ActEffect::Revoke(role) if exit.code == 0 => _ = member.half_revoked.remove(role),
            ActEffect::Flush if exit.code == 0 => self.record_uploaded(deed.member),
            _ => {}
        }
        self.oracle.update_tolerance(deed.member);
    }

    /// Check 2: the redundancy that a command reports for its new data is real, and the data uses the vault's scheme.
    fn check_acknowledged(&mut self, deed: &RunningAct, item: VaultItem, exit: &Exit) {
        let (chosen, recorded) = self.members[deed.member].scheme;
        // A loss beyond the guaranteed redundancy may have destroyed the record of the chosen scheme.
        let is_kept = !self.oracle.vaults[deed.member].has_exceeded_tolerance;
        let chosen = chosen.filter(|_| is_kept && recorded.is_some_and(|at| at < deed.began.0));
        // A device keeps its former scheme while the ring is too small for the chosen one.
        let chosen = chosen.filter(|chosen| chosen.n() <= self.ring_size().min(deed.ring));
        // A recode or prune later in the nightly run rewrites the stripes. The backup's report does not cover those.
        let is_rewritten = !field(exit, "moved_chunks").is_null() || !field(exit, "weak").is_null();
        let said = field(exit, "losses_survived").as_i64().filter(|_| !is_rewritten).unwrap_or(0);
        for (scheme, spare) in self.oracle.new_stripe_redundancy(deed.member, &item, deed.began) {
            if let Some(chosen) = chosen.filter(|chosen| chosen.n() != scheme.n()) {
                self.oracle.fault("the scheme is ignored", format!("{:?} writes {scheme}, not {chosen}", deed.role));
            }
            if said > spare {
                self.oracle
                    .fault("a write overstates", format!("{item:?} is said to survive {said} losses, not {spare}"));
            }
        }
        self.oracle.tally.acknowledged += 1;
        self.oracle.vaults[deed.member].acknowledge(item);
    }

    /// Check 2: `--keep-last` forgets only snapshots that have at least `keep` newer ones.
    fn check_forgotten(&mut self, member: usize, keep: usize, exit: &Exit) {
        let vault = &mut self.oracle.vaults[member];
        let rows = objects(exit);
        let is_removed = |id: &String| vault.state(&VaultItem::Snapshot(id.clone())) == Some(ItemState::Removed);
        let newer = |at: usize| {
            let later = vault.attempts[at + 1..].iter().filter(|later| later.role == vault.attempts[at].role);
            later.filter(|later| !later.id.as_ref().is_some_and(is_removed)).count()
        };
        let ids = vault.attempts.iter().enumerate().filter_map(|(at, attempt)| Some((attempt.id.clone()?, newer(at))));
        let mut wrong = None;
        for (id, newer) in Vec::from_iter(ids) {
            let row = rows.iter().find(|row| row["id"] == id[..]);
            if row.is_some_and(|row| row["forgotten"] == true) {
                wrong =
                    wrong.or((newer < keep).then(|| format!("{id} has {newer} newer ones, and {keep} were to stay")));
                vault.set(&VaultItem::Snapshot(id), ItemState::Removed);
            } else if rows.is_empty() && exit.code != 0 && newer >= keep {
                vault.set(&VaultItem::Snapshot(id), ItemState::Uncertain);
            }
        }
        wrong.into_iter().for_each(|text| self.oracle.fault("the wrong snapshot is forgotten", text));
    }

    /// Records that the mount has appended `bytes` to the file version whose size is `former`.
    fn record_staged(&mut self, member: usize, former: u64, bytes: &[u8]) {
        let files = &mut self.members[member].files;
        let vault = &mut self.oracle.vaults[member];
        let content = [vault.contents.get(&former).map_or(&[][..], |old| old), bytes].concat();
        let size = content.len() as u64;
        vault.contents.insert(size, content.into());
        vault.set(&VaultItem::File(former), ItemState::Uncertain);
        let at = files.iter().position(|file| file.versions.contains(&former)).unwrap_or_else(|| {
            files.push(LiveFile::default());
            files.len() - 1
        });
        files[at].versions.push(size);
        files[at].staged = Some(size);
    }

    /// Records the mount's staged changes as acknowledged, except for changes to files that were removed.
    pub(super) fn record_uploaded(&mut self, member: usize) {
        for file in self.members[member].files.iter_mut().filter(|file| !file.is_removed) {
            if let Some(size) = file.staged.take() {
                self.oracle.tally.acknowledged += 1;
                self.oracle.vaults[member].acknowledge(VaultItem::File(size));
            }
        }
    }
}
