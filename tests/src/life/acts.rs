//! Runs a member's acts (backup, put, rename, prune and so on), and records each result in the oracle's model.
//!
//! An `Act` is the script's instruction, and a `Deed` is an act whose process is running. Data whose write has been
//! acknowledged is *owed*: the vault must be able to return it.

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

use super::machines::Fate;
use super::members::{Present, text};
use super::oracle::{Attempt, Item, State};
use super::processes::{field, objects};
use super::script::{Act, Role};
use super::{Life, Purpose};

/// The maximum number of files in a folder that is backed up.
const FOLDER_FILES: usize = 4;

/// An act whose process is running.
pub(super) struct Deed {
    pub(super) member: usize,
    pub(super) role: Role,
    /// The start time, as an instant and as wall-clock milliseconds.
    began: (Instant, u64),
    /// The number of machines on the ring at the start.
    ring: usize,
    pub(super) what: What,
}

/// The details that the oracle needs when an act ends. `file` is an index into the member's list of files.
pub(super) enum What {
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
    Revoke(Role),
    /// An act that does not affect what the vault owes.
    Other,
}

impl What {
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
fn harm_catalog(home: &Path, step: usize) -> std::io::Result<()> {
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
    pub(super) async fn act(&mut self, member: usize, act: Act, rng: &mut StdRng) -> anyhow::Result<Option<Id>> {
        let role = match act {
            Act::Backup(role, _) => role,
            Act::LeaveSheet => Role::Nightly,
            Act::Edit | Act::Flush | Act::CloseLid => Role::Laptop,
            Act::Interrupt | Act::Kill => {
                let is_deed = |purpose: &Purpose| purpose.deed().is_some_and(|deed| deed.role != Role::Laptop);
                if matches!(act, Act::Kill) {
                    self.processes.kill(is_deed)
                } else {
                    self.processes.interrupt(is_deed)
                }
                return Ok(None);
            }
            _ => Role::Owner,
        };
        let is_busy =
            self.processes.purposes().flat_map(Purpose::deed).any(|deed| (deed.member, deed.role) == (member, role));
        let Some(device) = self.members[member].devices.get(&role).cloned().filter(|_| !is_busy) else {
            return Ok(None);
        };
        let Some((what, words)) = self.prepare(member, act, rng).await? else { return Ok(None) };
        if !self.processes.purposes().flat_map(Purpose::deed).any(|deed| deed.member == member) {
            harm_catalog(&self.members[member].devices[&Role::Owner].home, self.oracle.step)?;
        }
        self.oracle.vaults[member].removing += usize::from(what.removes());
        let deed = Deed { member, role, began: (Instant::now(), self.now_ms()), ring: self.ring(), what };
        if role == Role::Laptop {
            return Ok(Some(self.use_mount(deed, words.concat())));
        }
        if let (Act::Upload, [_, path, name]) = (act, &words[..]) {
            let (environment, sockets) = self.processes.environments(&self.machines.cluster, device.ip);
            let work = upload(environment(), Home::at(device.home), name.clone(), fs::read(path)?);
            let work = async { exit_of("the gateway", work.await.map(|()| json!({}))) };
            return Ok(Some(self.processes.spawn_with(&device.host, sockets, work, Purpose::Deed(deed))));
        }
        // The nightly profile is in the owner's folder, and refers to the nightly device's folder.
        let device = if role == Role::Nightly { &self.members[member].devices[&Role::Owner] } else { &device };
        let words: Vec<&str> = words.iter().map(String::as_str).collect();
        Ok(Some(self.processes.command(&self.machines.cluster, device, &words, Purpose::Deed(deed))))
    }

    /// Performs the local part of an act. Returns the command line to run, if there is one.
    async fn prepare(
        &mut self,
        member: usize,
        act: Act,
        rng: &mut StdRng,
    ) -> anyhow::Result<Option<(What, Vec<String>)>> {
        let line = |what, line: &str| Ok(Some((what, line.split(' ').map(String::from).collect())));
        let fresh_name = format!("file-{}", self.oracle.step);
        let named =
            self.members[member].files.iter().enumerate().filter_map(|(at, file)| Some((at, file.name.clone()?)));
        let some_file = Vec::from_iter(named).choose(rng).cloned();
        match (act, some_file) {
            (Act::Backup(role, is_slow), _) => self.prepare_backup(member, role, is_slow, rng).map(Some),
            (Act::Put | Act::Upload, _) => {
                let path = self.files.join("put").join(&fresh_name);
                let size = self.write_file(member, &path, rng)?;
                let words = vec!["put".into(), text(&path), fresh_name.clone()];
                Ok(Some((What::Put { name: fresh_name, size }, words)))
            }
            (Act::Rename, Some((file, old))) => {
                line(What::Rename { file, name: fresh_name.clone() }, &format!("mv {old} {fresh_name}"))
            }
            (Act::Remove, Some((file, name))) => {
                self.members[member].files[file].is_removed = true;
                line(What::Remove { file }, &format!("rm {name}"))
            }
            (Act::Forget(keep, prune), _) => line(
                What::Forget { keep },
                &format!("forget --keep-last {keep}{}", if prune { " --prune" } else { "" }),
            ),
            (Act::Prune, _) => line(What::Other, "prune"),
            (Act::Recode, _) => line(What::Other, "vault recode --prune"),
            (Act::Check, _) => line(What::Other, "check --read-data"),
            (Act::Choose(scheme), _) => {
                self.members[member].scheme = (None, None);
                line(
                    What::Choose(scheme),
                    &format!("vault scheme {}", scheme.map_or("auto".into(), |it| it.to_string())),
                )
            }
            (Act::Add(role), _) if !self.members[member].devices.contains_key(&role) => {
                self.add_device(member, role).await.map(|()| None)
            }
            (Act::Revoke(role), _) if self.members[member].devices.contains_key(&role) => {
                self.members[member].revoked.insert(role);
                self.members[member].half_revoked.insert(role);
                line(
                    What::Revoke(role),
                    &format!("device revoke {role:?}-{member} --words {}", text(&self.members[member].sheet)),
                )
            }
            (Act::LeaveSheet, _) if self.folder(member, Role::Nightly).exists() => {
                let copy = self.folder(member, Role::Nightly).join("to print.txt");
                fs::copy(&self.members[member].sheet, &copy)?;
                Ok(self.settle(&copy).map(|()| None)?)
            }
            (Act::Edit, file) => {
                let name = file.filter(|_| rng.random_bool(0.7)).map_or(fresh_name, |(_, name)| name);
                line(What::Edit { name: name.clone(), bytes: self.fresh_bytes(member, rng) }, &name)
            }
            (Act::Flush, _) => line(What::Flush, ""),
            (Act::CloseLid, _) => {
                self.members[member].mount.end();
                Ok(None)
            }
            (Act::RenewNightly, _) => {
                self.until_calm().await?;
                if self.is_calm() && !self.oracle.vaults[member].is_scarred {
                    let owner = self.members[member].devices[&Role::Owner].clone();
                    match self.renew_nightly(&owner).await {
                        Err(error) if self.is_truly_too_small(&error) => {}
                        other => other.context("renewing the nightly device")?,
                    }
                    self.oracle.look(&self.machines);
                    self.oracle.weigh(member);
                }
                Ok(None)
            }
            _ => Ok(None),
        }
    }

    /// Returns whether `error` rejects a scheme as too wide for the ring, and the ring really is that small.
    fn is_truly_too_small(&self, error: &anyhow::Error) -> bool {
        matches!(error.downcast_ref(), Some(SessionError::TooSmall(refusal)) if refusal.scheme.n() > self.ring())
    }

    /// Returns the number of machines on the ring. The other nodes vote a machine off after days of absence.
    fn ring(&self) -> usize {
        let members = self.machines.those(|_, machine| matches!(machine.fate, Fate::Member | Fate::Dead));
        members.into_iter().filter(|number| !self.machines.is_lost(*number)).count()
    }

    fn prepare_backup(
        &mut self,
        member: usize,
        role: Role,
        is_slow: bool,
        rng: &mut StdRng,
    ) -> anyhow::Result<(What, Vec<String>)> {
        let folder = self.folder(member, role);
        let name = format!("photo-{}", rng.random_range(0..FOLDER_FILES));
        let size = self.write_file(member, &folder.join(&name), rng)?;
        let files = self.members[member].folders.entry(role).or_default();
        files.insert(name, size);
        let attempts = &mut self.oracle.vaults[member].attempts;
        attempts.push(Attempt { role, files: files.clone(), id: None });
        let mut words = match role {
            Role::Nightly => {
                self.members[member].last_night = Instant::now();
                let vault = Home::at(self.members[member].devices[&Role::Owner].home.clone()).vault("default")?;
                vec!["run".into(), text(&vault.nightly_profile())]
            }
            _ => vec!["backup".into(), text(&folder)],
        };
        words.extend(is_slow.then(|| "--limit-upload=20kB".into()));
        Ok((What::Backup(attempts.len() - 1), words))
    }

    /// Edits or flushes the laptop's volume, mounting it first if necessary.
    fn use_mount(&mut self, deed: Deed, name: String) -> Id {
        let member = &mut self.members[deed.member];
        let device = member.devices[&Role::Laptop].clone();
        let mounted = member.mount.volume.clone();
        let (environment, sockets) = self.processes.environments(&self.machines.cluster, device.ip);
        if mounted.borrow().is_none() {
            member.mount.sockets.replace(sockets).iter().for_each(|sockets| sockets.close());
        }
        let appended = if let What::Edit { bytes, .. } = &deed.what { Some(bytes.clone()) } else { None };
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
        self.processes.spawn("laptop", work, Purpose::Deed(deed))
    }

    /// Records the result of an act in the model.
    pub(super) fn conclude(&mut self, deed: Deed, exit: &Exit) {
        let member = &mut self.members[deed.member];
        let vault = &mut self.oracle.vaults[deed.member];
        vault.removing -= usize::from(deed.what.removes());
        match &deed.what {
            What::Backup(attempt) => {
                if let (Some(id), Some(true)) = (field(exit, "snapshot").as_str(), field(exit, "complete").as_bool()) {
                    vault.attempts[*attempt].id = Some(id.into());
                    self.acknowledged(&deed, Item::Snapshot(id.into()), exit);
                }
            }
            What::Put { name, size } if exit.code == 0 => {
                member.files.push(Present { name: Some(name.clone()), versions: vec![*size], ..Present::default() });
                self.acknowledged(&deed, Item::File(*size), exit);
                self.members[deed.member].scheme.1.get_or_insert_with(Instant::now);
            }
            What::Rename { file, name } => member.files[*file].name = (exit.code == 0).then(|| name.clone()),
            What::Remove { file } => {
                let file = &mut member.files[*file];
                let is_certain = exit.code == 0 && file.versions.len() == 1;
                let state = if is_certain { State::Removed } else { State::Doubtful };
                file.name = None;
                file.versions.iter().for_each(|size| vault.set(&Item::File(*size), state));
            }
            What::Forget { keep } => self.forgotten(deed.member, *keep, exit),
            What::Choose(scheme) if exit.code == 0 => member.scheme = (*scheme, None),
            What::Edit { name, bytes } => {
                if let Some(former) = field(exit, "former").as_u64() {
                    // A mount that has not seen the file yet makes another. Its upload turns the first into a
                    // conflict copy.
                    for unseen in member.files.iter_mut().filter(|file| !file.versions.contains(&former)) {
                        unseen.name.take_if(|known| known == name);
                    }
                    self.staged(deed.member, former, bytes);
                }
            }
            What::Revoke(role) if exit.code == 0 => _ = member.half_revoked.remove(role),
            What::Flush if exit.code == 0 => self.uploaded(deed.member),
            _ => {}
        }
        self.oracle.weigh(deed.member);
    }

    /// Check 2: the redundancy that a command reports for its new data is real, and the data uses the vault's scheme.
    fn acknowledged(&mut self, deed: &Deed, item: Item, exit: &Exit) {
        let (chosen, recorded) = self.members[deed.member].scheme;
        // A loss beyond the guaranteed redundancy may have destroyed the record of the chosen scheme.
        let is_kept = !self.oracle.vaults[deed.member].is_scarred;
        let chosen = chosen.filter(|_| is_kept && recorded.is_some_and(|at| at < deed.began.0));
        // A device keeps its former scheme while the ring is too small for the chosen one.
        let chosen = chosen.filter(|chosen| chosen.n() <= self.ring().min(deed.ring));
        // A recode or prune later in the nightly run rewrites the stripes. The backup's report does not cover those.
        let is_rewritten = !field(exit, "moved_chunks").is_null() || !field(exit, "weak").is_null();
        let said = field(exit, "losses_survived").as_i64().filter(|_| !is_rewritten).unwrap_or(0);
        for (scheme, spare) in self.oracle.written(deed.member, &item, deed.began) {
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
    fn forgotten(&mut self, member: usize, keep: usize, exit: &Exit) {
        let vault = &mut self.oracle.vaults[member];
        let rows = objects(exit);
        let is_removed = |id: &String| vault.state(&Item::Snapshot(id.clone())) == Some(State::Removed);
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
                vault.set(&Item::Snapshot(id), State::Removed);
            } else if rows.is_empty() && exit.code != 0 && newer >= keep {
                vault.set(&Item::Snapshot(id), State::Doubtful);
            }
        }
        wrong.into_iter().for_each(|text| self.oracle.fault("the wrong snapshot is forgotten", text));
    }

    /// Records that the mount has appended `bytes` to the file version whose size is `former`.
    fn staged(&mut self, member: usize, former: u64, bytes: &[u8]) {
        let files = &mut self.members[member].files;
        let vault = &mut self.oracle.vaults[member];
        let content = [vault.contents.get(&former).map_or(&[][..], |old| old), bytes].concat();
        let size = content.len() as u64;
        vault.contents.insert(size, content.into());
        vault.set(&Item::File(former), State::Doubtful);
        let at = files.iter().position(|file| file.versions.contains(&former)).unwrap_or_else(|| {
            files.push(Present::default());
            files.len() - 1
        });
        files[at].versions.push(size);
        files[at].staged = Some(size);
    }

    /// Records the mount's staged changes as acknowledged, except for changes to files that were removed.
    pub(super) fn uploaded(&mut self, member: usize) {
        for file in self.members[member].files.iter_mut().filter(|file| !file.is_removed) {
            if let Some(size) = file.staged.take() {
                self.oracle.tally.acknowledged += 1;
                self.oracle.vaults[member].acknowledge(Item::File(size));
            }
        }
    }
}
