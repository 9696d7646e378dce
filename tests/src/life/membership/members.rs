//! The routine of each member (a `ClusterMember`) in the cluster simulation: adding files, backing up, and applying the
//! *remedies* that `status` proposes for problems. `at` is an index into `friends`.

use std::fs;
use std::path::PathBuf;

use anyhow::Context;
use potluck::cli::Exit;
use potluck_engine::nightly::{AgentFile, AgentJournal, RunOutcome};
use potluck_proto::stripe::Scheme;
use potluck_proto::wire::admin;
use rand::RngExt;
use serde_json::Value;

use super::MembershipLife;
use crate::life::desk::{Computer, write_dated};
use crate::life::members::path_string;
use crate::life::processes::{field, objects};
use crate::vaults::noise;

/// The size of a day's new file, and roughly the most that one backup adds, in bytes. Backups are kept small because
/// a real stripe is a tiny fraction of a disk.
const NOTE: u64 = 3000;
const ALBUM: u64 = 600_000;

/// The number of remedies that a member can apply in one day.
const REMEDIES: usize = 4;

/// A member of the cluster, with one node and one computer.
pub(super) struct ClusterMember {
    pub(super) name: String,
    pub(super) machine: usize,
    pub(super) capacity: u64,
    computer: Computer,
    pub(super) sheet: String,
    files: PathBuf,
    /// The total size of the member's files. `recoded` counts the file bytes that were uploaded again.
    pub(super) bytes: u64,
    pub(super) recoded: u64,
    /// Whether the member's machine has been off or full, so that the share may still be changing.
    pub(super) has_been_unreliable: bool,
}

impl MembershipLife {
    /// Registers the computer on the desk as that of a new member.
    pub(super) fn enrol(&mut self, name: &str, machine: usize, capacity: u64, sheet: String) -> anyhow::Result<()> {
        let files = self.desk.top.join(name);
        fs::create_dir(&files)?;
        fs::write(self.desk.vault.nightly_profile(), format!("[backup]\npaths = [{:?}]\n", path_string(&files)))?;
        let computer = self.desk.computer();
        let name = name.into();
        let bytes = 0;
        let recoded = 0;
        let has_been_unreliable = false;
        self.members.push(ClusterMember {
            name,
            machine,
            capacity,
            computer,
            sheet,
            files,
            bytes,
            recoded,
            has_been_unreliable,
        });
        Ok(())
    }

    /// Puts a member's computer on the desk, so that commands run on it.
    pub(super) fn switch_to(&mut self, at: usize) {
        self.desk.swap(&mut self.members[at].computer.clone());
    }

    fn add_file(&mut self, at: usize, bytes: u64) -> std::io::Result<()> {
        let friend = &mut self.members[at];
        friend.bytes += bytes;
        write_dated(&friend.files.join(friend.bytes.to_string()), &noise(self.rng.random(), bytes as usize), 1)
    }

    pub(super) async fn status(&mut self, at: usize) -> anyhow::Result<Exit> {
        self.switch_to(at);
        let status = self.desk.try_run(&["status"]).await?;
        let safety = field(&status, "safety");
        if safety["answer"] == "no" {
            self.fault("data is lost", safety.to_string());
        }
        Ok(status)
    }

    /// Returns the first problem in a member's status that has one of these kinds.
    pub(super) async fn problem(&mut self, at: usize, kinds: &[&str]) -> anyhow::Result<Option<Value>> {
        let problems = field(&self.status(at).await?, "problems");
        Ok(problems.as_array().into_iter().flatten().find(|it| kinds.iter().any(|kind| it["kind"] == *kind)).cloned())
    }

    /// Returns whether `status` reports that the cluster tolerates a failure.
    pub(super) async fn tolerates_a_failure(&mut self) -> anyhow::Result<bool> {
        Ok(field(&self.status(self.host()).await?, "safety")["may_fail"].as_u64() >= Some(1))
    }

    pub(super) async fn fill_half_of_each_share(&mut self) -> anyhow::Result<()> {
        let rooms = self.usable_capacities().await?;
        let accounts = field(&self.status(self.host()).await?, "shares");
        let spares_founder = self.is_plain && self.members.len() > 1;
        for at in usize::from(spares_founder)..self.members.len() {
            let name = &self.members[at].name;
            let account =
                accounts.as_array().into_iter().flatten().find(|it| it["name"] == **name).context("no account")?;
            let share = account["share_bytes"].as_f64().unwrap_or(f64::MAX);
            let wanted = ((0.5 - account["taken_bytes"].as_f64().unwrap_or(0.0) / share) * rooms[name] as f64) as u64;
            let albums = (wanted + ALBUM * 3 / 4) / ALBUM;
            self.switch_to(at);
            for _ in 0..albums {
                self.add_file(at, wanted / albums)?;
                let exit = self.desk.try_run(&["backup", &path_string(&self.members[at].files)]).await?;
                if exit.code != 0 {
                    self.fault("half of a share cannot be used", exit.err);
                }
            }
        }
        Ok(())
    }

    /// Runs a member's agent. Returns the reason if the backup did not complete.
    async fn back_up(&mut self, at: usize) -> anyhow::Result<Option<String>> {
        self.switch_to(at);
        let exit = self.desk.run(&["agent", "work"]).await?;
        tracing::debug!(member = self.members[at].name, exit.out, exit.err);
        for recoded in objects(&exit).iter().filter(|object| object["weak"].is_u64()) {
            let scheme: Scheme = recoded["scheme"].as_str().context("no scheme")?.parse()?;
            self.members[at].recoded +=
                recoded["stored_bytes"].as_u64().unwrap_or(0) * scheme.k() as u64 / scheme.n() as u64;
        }
        let outcome = AgentJournal::read(&self.desk.vault).runs.last().context("no run")?.outcome;
        Ok((outcome != RunOutcome::Done).then(|| format!("{}: {outcome:?}: {}", self.members[at].name, exit.err)))
    }

    /// Lets each member add a file and back up, applying remedies if necessary. Returns why first attempts failed.
    pub(super) async fn night(&mut self) -> anyhow::Result<Vec<String>> {
        let mut stopped = Vec::new();
        for at in 0..self.members.len() {
            self.add_file(at, NOTE)?;
            for remedies in 0.. {
                let Some(why) = self.back_up(at).await? else { break };
                if remedies == 0 {
                    tracing::info!(self.step, why);
                    stopped.push(why.clone());
                    // This logs the usage reports on which the refusal was based.
                    self.capacity_model().await?;
                }
                let problems = field(&self.status(at).await?, "problems");
                let has = |kind: &str| problems.as_array().into_iter().flatten().any(|it| it["kind"] == kind);
                // The remedy is to switch the machine on, which ends an absence.
                if has("spaceless") && self.desk.cluster.node(self.members[at].machine).is_none() {
                    break;
                }
                if remedies == REMEDIES {
                    self.fault("a backup does not go on within a day", format!("{why} {problems}"));
                    break;
                }
                // Retiring a machine invalidates the advice about capacity.
                self.apply_remedies(at, &problems, &[if has("quorum") { "quorum" } else { "room" }]).await?;
            }
        }
        Ok(stopped)
    }

    /// Lets the oldest member fix cluster-wide problems. An offer of a safer scheme is accepted half of the time.
    pub(super) async fn fix_cluster_problems(&mut self) -> anyhow::Result<()> {
        let at = self.host();
        let problems = field(&self.status(at).await?, "problems");
        let kinds = ["scheme", "inviter", "departed"];
        let first = self.rng.random_range(0..2);
        self.apply_remedies(at, &problems, &kinds[first..]).await?;
        if problems.as_array().into_iter().flatten().any(|problem| problem["kind"] == "behind") {
            for at in 0..self.members.len() {
                let problems = field(&self.status(at).await?, "problems");
                self.apply_remedies(at, &problems, &["behind"]).await?;
            }
        }
        Ok(())
    }

    /// Applies the remedies of those `problems` that have one of these kinds.
    async fn apply_remedies(&mut self, at: usize, problems: &Value, kinds: &[&str]) -> anyhow::Result<()> {
        for problem in
            problems.as_array().into_iter().flatten().filter(|it| kinds.iter().any(|kind| it["kind"] == *kind))
        {
            let words = problem["remedy"]["command"].as_array().into_iter().flatten().filter_map(Value::as_str);
            let host = self.members[self.host()].machine;
            let cluster = &mut self.desk.cluster;
            match Vec::from_iter(words)[..] {
                ["node", "lost", id] => {
                    let lost =
                        (0..cluster.len()).find(|it| cluster.id(*it).short() == id).context("no such machine")?;
                    let call = admin::Kind::Lost(self.state_of(lost));
                    self.desk.cluster.operate_at(host, call).await?;
                    self.settle().await;
                }
                ["node", "vaults", "end", id] => {
                    let view = cluster.node(host).context("no machine runs")?.membership().view();
                    let cert = view.table.vaults().find(|cert| cert.vault().short() == id).context("no such vault")?;
                    self.admin_call(admin::Kind::End(admin::Vault { vault: cert.vault().0.to_vec().into() })).await?;
                }
                ["node", "scheme", scheme] => self.choose(scheme.parse()?).await?,
                ["node", "restore-key"] => self.take_over().await?,
                ["join", "--space", _] if cluster.node(self.members[at].machine).is_some() => {
                    self.set_capacity(at, 2 * self.members[at].capacity).await?;
                }
                ["prune", flag] => _ = self.desk.run(&["prune", flag, "--words", &self.members[at].sheet]).await?,
                [] if problem["advice"].to_string().contains("smallest disks") => {
                    self.double_smallest_disk(None).await?
                }
                _ => continue,
            }
            self.report.remedies.insert(problem["remedy"]["action"].as_str().unwrap_or("smallest-disk").into());
        }
        Ok(())
    }

    pub(super) async fn compare_files(&mut self, at: usize) -> anyhow::Result<()> {
        self.switch_to(at);
        let target = self.desk.top.join("restored");
        fs::create_dir(&target)?;
        let exit = self.desk.try_run(&["restore", "latest", "--target", &path_string(&target)]).await?;
        for file in fs::read_dir(&self.members[at].files)? {
            let path = file?.path();
            self.report.files_compared += 1;
            if fs::read(target.join(path.strip_prefix("/")?)).ok() != Some(fs::read(&path)?) {
                self.fault("a file does not come back", format!("{}: {}", path_string(&path), exit.err));
            }
        }
        Ok(fs::remove_dir_all(target)?)
    }
}
