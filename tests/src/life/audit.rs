//! Runs the commands with which a member inspects a vault, and compares their output with the oracle's model.
//!
//! `audit_when_calm` does so after a minute without changes to machines, and `final_audit` is the final audit of a
//! life. An *answer* is a verdict from `potluck status` or a node's web UI. It is *exact* if it reports all the
//! redundancy that exists.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;
use std::time::Duration;

use potluck::cli::Exit;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use serde_json::json;
use tokio::task::Id;
use tokio::time::Instant;

use super::machines::MachineStatus;
use super::members::path_string;
use super::oracle::{ItemState, ReportedVerdict, VaultItem, VerdictSource};
use super::processes::{SimInstallation, field, objects};
use super::script::{SimDeviceRole, UserAction};
use super::{CALM_PERIOD, Life, ProcessPurpose};

/// How long repair may take once all machines are back.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(20 * 60);

impl Life {
    /// Starts `potluck status` for a random member, and requests the verdict in a random node's web UI.
    pub(super) fn request_verdicts(&mut self, rng: &mut StdRng) -> Vec<(VerdictSource, Id)> {
        let mut asked = Vec::new();
        if let Some(&member) = Vec::from_iter(0..self.members.len()).choose(rng) {
            let asker = VerdictSource::Member(member);
            let owner = &self.members[member].devices[&SimDeviceRole::Owner];
            asked.push((
                asker,
                self.processes.command(&self.machines.cluster, owner, &["status"], ProcessPurpose::Ask(asker)),
            ));
        }
        let running = self.machines.matching(|number, _| self.machines.runs(number));
        if let Some((number, node)) = running.choose(rng).and_then(|at| Some((*at, self.machines.cluster.node(*at)?))) {
            let asker = VerdictSource::WebUi(number);
            let monitor = node.monitor().clone();
            let look = async move {
                monitor.await_overview().await;
                Exit { code: 0, out: json!({ "safety": monitor.verdict_json() }).to_string(), err: String::new() }
            };
            asked.push((asker, self.processes.spawn("browser", look, ProcessPurpose::Ask(asker))));
        }
        asked
    }

    /// Waits for a minute without changes, and then requests verdicts. Returns a description of each inexact one.
    async fn check_verdicts_exact(&mut self, rng: &mut StdRng, is_tallied: bool) -> anyhow::Result<Vec<String>> {
        self.until_calm().await?;
        self.oracle.scan_disks(&self.machines);
        let mut inexact = Vec::new();
        let asked = Instant::now();
        for (asker, process) in self.request_verdicts(rng) {
            let exit = self.until_ended(process).await?;
            let Some(answer) = ReportedVerdict::of(&exit) else { continue };
            // A vault that has lost its newest state can only report that loss.
            if matches!(asker, VerdictSource::Member(member) if self.oracle.vaults[member].has_exceeded_tolerance) {
                continue;
            }
            // A device cannot reach the cluster while every publicly reachable machine is off.
            if matches!(asker, VerdictSource::Member(_)) && answer.is_unknown() && !self.machines.has_public_node() {
                self.oracle.tally.unreachable += u64::from(is_tallied);
                continue;
            }
            let why = self.oracle.is_exact(&self.machines, asked, &answer).err();
            self.oracle.tally.calm += u64::from(is_tallied);
            self.oracle.tally.exact += u64::from(is_tallied && why.is_none());
            inexact.extend(why.map(|why| format!("{asker:?} hears {why}")));
        }
        inexact.iter().for_each(|why| tracing::warn!(why, "an answer is not exact"));
        Ok(inexact)
    }

    /// Checks the verdicts and every member's listings after a minute without changes.
    pub(super) async fn audit_when_calm(&mut self, rng: &mut StdRng) -> anyhow::Result<()> {
        self.check_verdicts_exact(rng, true).await?;
        for member in 0..self.members.len() {
            let owner = self.members[member].devices[&SimDeviceRole::Owner].clone();
            self.check_listings(member, &owner).await?;
        }
        if self.is_calm() {
            self.oracle.reset_failures();
        }
        Ok(())
    }

    /// Returns whether a command succeeded. A failure is a fault if the cluster is calm and the vault has not lost more
    /// than it was guaranteed to survive.
    fn must_work(&mut self, member: usize, what: &str, exit: &Exit) -> bool {
        if exit.code != 0 && self.is_calm() && !self.oracle.vaults[member].has_exceeded_tolerance {
            let text = format!("{what} ends with {} while all machines are up: {}", exit.code, exit.err);
            self.oracle.fault("a command fails without a reason", text);
        }
        exit.code == 0
    }

    /// Checks 1 and 2: a listing without a warning contains everything that is owed, in order, and nothing that was
    /// removed.
    async fn check_listings(&mut self, member: usize, device: &SimInstallation) -> anyhow::Result<()> {
        let snapshots = self.run(device, &["snapshots"]).await?;
        let files = self.run(device, &["ls", "-R"]).await?;
        let lists = [("snapshots", &snapshots), ("ls", &files)];
        if !lists
            .map(|(what, exit)| self.must_work(member, what, exit) && (exit.err.is_empty() || self.is_calm()))
            .iter()
            .all(|is| *is)
        {
            return Ok(());
        }
        let ids: Vec<String> = objects(&snapshots).iter().filter_map(|row| Some(row["id"].as_str()?.into())).collect();
        let sizes = objects(&files).into_iter().filter_map(|row| Some(VaultItem::File(row["size"].as_u64()?)));
        let listed: BTreeSet<VaultItem> = ids.iter().cloned().map(VaultItem::Snapshot).chain(sizes).collect();
        let vault = &self.oracle.vaults[member];
        let warnings = format!("{}{}", snapshots.err, files.err);
        let missing = vault.items_in(ItemState::Guaranteed).into_iter().find(|item| !listed.contains(item));
        let back = vault
            .items_in(ItemState::Removed)
            .into_iter()
            .find(|item| listed.contains(item) && !vault.has_exceeded_tolerance);
        let order: Vec<_> =
            ids.iter().filter_map(|id| vault.attempts.iter().position(|it| it.id.as_ref() == Some(id))).collect();
        let is_before = |at: usize, later: &usize| {
            *later < order[at] && vault.attempts[*later].role == vault.attempts[order[at]].role
        };
        let is_disordered = (0..order.len()).any(|at| order[at + 1..].iter().any(|later| is_before(at, later)));
        if let Some(item) = missing {
            self.oracle
                .fault("something acknowledged is not listed", format!("{item:?} of member {member}. {warnings}"));
        }
        if let Some(item) = back {
            self.oracle.fault("something removed is back", format!("{item:?} of member {member}. {warnings}"));
        }
        if is_disordered {
            self.oracle
                .fault("snapshots are out of order", format!("the backups of member {member} are listed as {order:?}"));
        }
        Ok(())
    }

    /// Checks 1, 4 and 5: once all machines are back, data is repaired, commands work, and the recovery sheet alone
    /// restores everything.
    pub(super) async fn final_audit(&mut self, rng: &mut StdRng) -> anyhow::Result<()> {
        for _ in 0..3 {
            self.until_idle().await?;
            self.restore_machines().await?;
            self.until(self.last_machine_change + CALM_PERIOD).await?;
        }
        if !self.machines.are_all_up() {
            self.oracle.fault("a dead machine cannot be declared lost", "the founder refuses it for minutes".into());
        }
        self.wait_for_repair(rng).await?;
        for member in 0..self.members.len() {
            self.finish_revoking(member).await?;
            if self.oracle.vaults[member].has_exceeded_tolerance {
                self.accept_loss(member).await?;
            }
            self.check_commands_work(member, rng).await?;
            match self.recover(member).await? {
                Ok(device) => self.read_back(member, &device).await?,
                Err(why) => _ = self.must_work(member, "recover", &Exit { code: 1, out: String::new(), err: why }),
            }
        }
        Ok(())
    }

    /// Waits until the verdicts are exact and all stripes are repaired. Reports faults if that exceeds
    /// `REPAIR_TIMEOUT`.
    async fn wait_for_repair(&mut self, rng: &mut StdRng) -> anyhow::Result<()> {
        let deadline = Instant::now() + REPAIR_TIMEOUT;
        let mut is_first = true;
        loop {
            let inexact = self.check_verdicts_exact(rng, std::mem::take(&mut is_first)).await?;
            let members = self.machines.matching(|_, machine| machine.status == MachineStatus::Member).len();
            let unhealed = self.oracle.unhealed(members);
            if (inexact.is_empty() && unhealed.is_none()) || Instant::now() >= deadline {
                inexact.into_iter().for_each(|why| self.oracle.fault("an answer stays inexact", why));
                unhealed.into_iter().for_each(|stripe| self.oracle.fault("data does not heal", stripe));
                return Ok(());
            }

            self.until(Instant::now() + 2 * CALM_PERIOD).await?;
        }
    }

    /// Check 5: an interrupted revocation blocks all writes, and repeating the command unblocks them.
    async fn finish_revoking(&mut self, member: usize) -> anyhow::Result<()> {
        let owner = self.members[member].devices[&SimDeviceRole::Owner].clone();
        let sheet = path_string(&self.members[member].sheet);
        for role in std::mem::take(&mut self.members[member].half_revoked) {
            let exit =
                self.run(&owner, &["device", "revoke", &format!("{role:?}-{member}"), "--words", &sheet]).await?;
            self.must_work(member, "device revoke", &exit);
        }
        Ok(())
    }

    /// Check 5: after data loss, an owner who follows the advice in the messages can prune and back up again.
    async fn accept_loss(&mut self, member: usize) -> anyhow::Result<()> {
        let owner = self.members[member].devices[&SimDeviceRole::Owner].clone();
        let vault = &mut self.oracle.vaults[member];
        vault.items_in(ItemState::MayBeLost).iter().for_each(|item| vault.set(item, ItemState::Uncertain));
        self.run(&owner, &["vault", "accept-rollback", "--yes"]).await?;
        self.run(&owner, &["vault", "scheme", "auto"]).await?;
        self.members[member].scheme = (None, None);
        let mut accepted = String::from("commits");
        let mut said = String::new();
        for _ in 0..4 {
            let exit = self.run(&owner, &["prune", "--accept-loss", &accepted]).await?;
            // A prune that has completed still exits with 5 while a file that it keeps lacks chunks.
            if exit.code == 0 || field(&exit, "done") == true {
                self.run(&owner, &["vault", "accept-rollback", "--yes"]).await?;
                // Corruption is detected only when the data is read.
                self.run(&owner, &["check", "--read-data"]).await?;
                self.until(Instant::now() + CALM_PERIOD).await?;
                self.members[member].has_accepted_loss = true;
                return Ok(());
            }
            let advised = exit.err.rsplit_once("--accept-loss ").and_then(|(_, rest)| rest.split_once('\''));
            accepted.extend(advised.map(|(names, _)| format!(",{names}")));
            said = exit.err;
        }
        self.oracle.fault("a loss cannot be accepted", said);
        Ok(())
    }

    /// Checks that a member's usual commands all work again.
    async fn check_commands_work(&mut self, member: usize, rng: &mut StdRng) -> anyhow::Result<()> {
        self.oracle.step += 1;
        if self.members[member].revoked.contains(&SimDeviceRole::Laptop) {
            let exit = self.rejoin_laptop(member).await?;
            if self.must_work(member, "vault join with a new token", &exit) {
                self.members[member].revoked.remove(&SimDeviceRole::Laptop);
            }
        }
        for act in [
            UserAction::Choose(None),
            UserAction::Put,
            UserAction::Backup(SimDeviceRole::Nightly, false),
            UserAction::Prune,
            UserAction::Flush,
        ] {
            let Some(process) = self.act(member, act, rng).await? else { continue };
            let exit = self.until_ended(process).await?;
            let it = &self.members[member];
            let is_stored = exit.code == 0 || field(&exit, "complete") == true;
            match act {
                UserAction::Flush if it.revoked.contains(&SimDeviceRole::Laptop) => {}
                // A removed file that cannot be uploaded must not block the other files.
                UserAction::Flush if it.files.iter().any(|file| file.is_removed && file.staged.is_some()) => {
                    self.record_uploaded(member)
                }
                // The lost head replicas may have held commits, even though all data has survived.
                UserAction::Prune
                    if exit.err.contains("too many nodes were lost at once") && self.oracle.has_lost_disks() =>
                {
                    let owner = it.devices[&SimDeviceRole::Owner].clone();
                    let exit = self.run(&owner, &["prune", "--accept-loss"]).await?;
                    self.must_work(member, "prune --accept-loss", &exit);
                }
                UserAction::Put | UserAction::Backup(..) if it.has_accepted_loss && !is_stored && self.is_calm() => {
                    self.oracle.fault("a vault stays unusable after a loss", format!("{act:?}: {}", exit.err));
                }
                // Data that is backed up after an accepted loss is owed again.
                UserAction::Backup(..) if it.has_accepted_loss && is_stored && self.is_calm() => {
                    let id = field(&exit, "snapshot").as_str().unwrap_or_default().into();
                    self.oracle.vaults[member].set(&VaultItem::Snapshot(id), ItemState::Guaranteed);
                }
                _ => _ = self.must_work(member, &format!("{act:?}"), &exit),
            }
        }
        Ok(())
    }

    /// Checks 1 and 2: everything that is owed is restored intact, and `latest` selects the newest snapshot.
    async fn read_back(&mut self, member: usize, device: &SimInstallation) -> anyhow::Result<()> {
        self.check_listings(member, device).await?;
        let vault = &self.oracle.vaults[member];
        let owed = vault.attempts.iter().filter(|it| {
            it.id.clone().and_then(|id| vault.state(&VaultItem::Snapshot(id))) == Some(ItemState::Guaranteed)
        });
        let mut restores: Vec<_> = owed.filter_map(|it| Some((it.id.clone()?, it.role, it.files.clone()))).collect();
        if let Some(last) =
            restores.last().filter(|last| vault.attempts.last().is_some_and(|it| it.id.as_ref() == Some(&last.0)))
        {
            restores.push(("latest".into(), last.1, last.2.clone()));
        }
        for (id, role, files) in restores {
            let target = self.machines.cluster.new_folder()?;
            let exit = self.run(device, &["restore", &id, "--target", &path_string(&target), "--wait", "0s"]).await?;
            let found = self.sizes(member, &target.join(self.folder(member, role).strip_prefix("/")?))?;
            if (self.must_work(member, "restore", &exit) || self.is_calm()) && found != files {
                let text = format!("{id} has {found:?}, not {files:?}. {}", exit.err);
                self.oracle.fault("a restore brings other files", text);
            }
            self.oracle.tally.compared += 1;
        }
        let owed = self.oracle.vaults[member].items_in(ItemState::Guaranteed).into_iter();
        let owed: Vec<u64> =
            owed.filter_map(|item| if let VaultItem::File(size) = item { Some(size) } else { None }).collect();
        if !owed.is_empty() {
            let target = self.machines.cluster.new_folder()?;
            let exit = self.run(device, &["get", "-r", "/", &path_string(&target)]).await?;
            let found: BTreeSet<u64> = self.sizes(member, &target)?.into_values().collect();
            if let Some(size) = owed.iter().find(|size| !found.contains(size)) {
                self.oracle.fault("a file does not come back", format!("that of {size} bytes. {}", exit.err));
            }
            self.oracle.tally.compared += owed.len() as u64;
        }
        Ok(())
    }

    /// Returns the sizes of a folder's files, by name. Each file must match the model's unique content of that size.
    fn sizes(&mut self, member: usize, folder: &Path) -> anyhow::Result<BTreeMap<String, u64>> {
        let mut sizes = BTreeMap::new();
        for file in fs::read_dir(folder).into_iter().flatten() {
            let (name, bytes) =
                file.and_then(|file| Ok((path_string(file.file_name().as_ref()), fs::read(file.path())?)))?;
            if bytes == fs::read(&self.members[member].sheet)? {
                self.oracle.fault("the recovery sheet is in a snapshot", name);
                continue;
            }
            if self.oracle.vaults[member].contents.get(&(bytes.len() as u64)).is_none_or(|known| *known != bytes) {
                self.oracle.fault("wrong bytes", format!("{name} has {} bytes that nobody wrote", bytes.len()));
            }
            sizes.insert(name, bytes.len() as u64);
        }
        Ok(sizes)
    }
}
