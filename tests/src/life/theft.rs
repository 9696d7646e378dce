//! Events that simulate theft: a stolen laptop abuses its rights against a locked vault, or a stolen node invites a
//! majority of the thief's machines. In both cases the data that was stored before must survive.

use std::fs;
use std::time::Duration;

use anyhow::{Context, ensure};
use potluck::cli::Exit;
use potluck_engine::local::home::Home;
use rand::rngs::StdRng;

use super::Life;
use super::machines::FOUNDER;
use super::members::path_string;
use super::processes::{field, objects};
use super::script::{LifeEvent, MachineFailure, MachineSelector, SimDeviceRole};
use crate::sim;

/// The deletion grace period. It is short enough for prunes to take effect within a life.
const GRACE_PERIOD: &str = "10d";

/// How long the thief goes unnoticed: longer than the trash would keep anything.
const UNNOTICED_DAYS: usize = 9;

/// How many machines a thief invites. They are a majority.
const INVITED: usize = 5;

impl Life {
    /// Lets a thief invite machines through the stolen delegate `inviter`. The thief lacks the cluster's recovery
    /// phrase.
    pub(super) async fn overrun(&mut self, inviter: usize) -> anyhow::Result<()> {
        self.machines.cluster.delegate(inviter).await?;
        self.machines.all[inviter].belongs_to_thief = true;
        for _ in 0..INVITED {
            self.machines.admit_thief_machine(inviter).await?;
            self.note_machine_change();
        }
        Ok(())
    }

    /// Checks that no stripe depends on the thief's machines, and then kills them. A stolen founder is excluded from
    /// the check too, but keeps running, because a life needs it.
    pub(super) async fn abandon(&mut self, rng: &mut StdRng) -> anyhow::Result<()> {
        self.oracle.check_independent_of_thief(&self.machines);
        self.machines.all[FOUNDER].belongs_to_thief = false;
        self.inject_failure(MachineSelector::OwnedByThief, MachineFailure::Die, rng).await
    }

    /// Sets the clocks of just under half of the machines back by two days.
    pub(super) fn slow_clocks_down(&self) {
        let count = self.machines.all.len();
        (count / 2 + 1..count).for_each(|number| self.machines.cluster.set_clock(number, -2 * 86_400_000));
    }

    /// Runs a command on the owner's computer, and passes it the recovery sheet.
    pub(super) async fn run_with_words(&mut self, member: usize, words: &[&str]) -> anyhow::Result<Exit> {
        let owner = self.members[member].devices[&SimDeviceRole::Owner].clone();
        let sheet = path_string(&self.members[member].sheet);
        self.run(&owner, &[words, &["--words", &sheet]].concat()).await
    }

    /// Locks the vault and sets its grace period. While machines are down, either step may fail, and the life
    /// continues.
    pub(super) async fn lock(&mut self, member: usize) -> anyhow::Result<()> {
        if self.run_with_words(member, &["vault", "lock"]).await?.code == 0 {
            self.run_with_words(member, &["vault", "delay", GRACE_PERIOD]).await?;
        }
        self.oracle.update_tolerance(member);
        Ok(())
    }

    /// Lets a thief delete everything and fill the quota from the member's laptop. The owner recovers days later. The
    /// oracle's model is not updated, so everything that was acknowledged before must still be restorable.
    pub(super) async fn steal_laptop(&mut self, member: usize, rng: &mut StdRng) -> anyhow::Result<()> {
        let thief = self.members[member].devices.get(&SimDeviceRole::Laptop).context("no laptop")?.clone();
        let vault = Home::at(thief.home.clone()).vault("default")?.settings()?.vault;
        self.machines.cluster.set_quota(vault, 20 << 20).await?;
        let junk = path_string(&self.files.join("junk"));
        fs::write(&junk, "pay")?;
        let mut deeds: Vec<Vec<String>> = Vec::new();
        let line = |words: &[&str]| Vec::from_iter(words.iter().map(ToString::to_string));
        for (list, name, verb) in [("snapshots", "id", "forget"), ("ls", "path", "rm")] {
            let rows = objects(&self.run(&thief, &[list]).await?);
            ensure!(!rows.is_empty(), "{list} shows nothing to steal");
            deeds.extend(rows.iter().map(|row| line(&[verb, row[name].as_str().unwrap_or_default()])));
        }
        deeds.push(line(&["backup", &junk, "--time", "2001-01-01"]));
        for _ in 0..10 {
            deeds.extend([line(&["put", &junk, "junk/note"]), line(&["rm", "junk/note"]), line(&["prune"])]);
        }
        for deed in deeds {
            let exit = self.run(&thief, &Vec::from_iter(deed.iter().map(String::as_str))).await?;
            ensure!(exit.code == 0, "{deed:?}: {}", exit.err);
        }
        let mut bytes = vec![0; 4 << 20];
        while bytes.len() > 100_000 {
            sim::fill(rng, &mut bytes);
            fs::write(&junk, &bytes)?;
            if self.run(&thief, &["put", &junk, "junk/film"]).await?.code != 0 {
                bytes.truncate(bytes.len() / 2);
            }
        }
        for _ in 0..UNNOTICED_DAYS {
            Box::pin(self.apply_event(LifeEvent::SkipTime(Duration::from_secs(86_400)), rng)).await?;
            self.until_calm().await?;
        }

        let status = self.run_with_words(member, &["status"]).await?;
        ensure!(field(&status, "guard")["large_deletions"][0].is_object(), "status says nothing: {}", status.out);
        self.members[member].revoked.insert(SimDeviceRole::Laptop);
        for words in [&["vault", "recover", "--stolen", "--yes"][..], &["rm", "-r", "junk"], &["prune", "--now"]] {
            let exit = self.run_with_words(member, words).await?;
            ensure!(exit.code == 0, "{words:?}: {}", exit.err);
        }
        ensure!(self.run(&thief, &["ls"]).await?.code == 4, "the thief is still admitted");
        Ok(())
    }
}
