//! Changes of computer in the household simulation: a laptop is used for a while, and the main computer is first
//! replaced and later lost.
//!
//! All computers share one real file system, so one computer's folders are moved aside while another uses their paths.

use std::fs;
use std::ops::Range;

use anyhow::Context;
use potluck_engine::nightly::{AgentFile, AgentJournal, RunOutcome};
use potluck_engine::recovery::Recovery;

use super::HouseholdUser;
use super::problems::NotificationChecker;
use crate::life::desk::{Computer, write_dated};
use crate::life::members::path_string;
use crate::life::processes::objects;
use crate::vaults::noise;

/// The second computer, with its own files. Its agent also runs maintenance.
pub(super) struct Laptop {
    computer: Computer,
    inbox: NotificationChecker,
}

impl HouseholdUser {
    /// Joins the laptop on the first of these days, and backs it up on the others. It is revoked afterwards only in a
    /// run without troubles.
    pub(super) async fn use_laptop(&mut self, days: &Range<u32>, has_trouble: bool) -> anyhow::Result<()> {
        let Self { desk, judge, day, .. } = self;
        let sheet = desk.sheet();
        if *day == days.end && !has_trouble {
            let devices = objects(&desk.run(&["device", "list"]).await?);
            let name = devices.iter().filter_map(|it| it["name"].as_str()).find(|name| name.contains("laptop"));
            desk.run(&["device", "revoke", name.context("the laptop is not listed")?, "--words", &sheet]).await?;
            judge.laptop_on = None;
        }
        if !days.contains(day) {
            return Ok(());
        }
        let work = desk.top.join("work");
        fs::create_dir_all(&work)?;
        write_dated(&work.join(format!("note-{day}")), &noise((*day).into(), 300), (*day).into())?;
        let laptop = match &mut self.laptop {
            Some(laptop) => laptop,
            none => {
                none.insert(Laptop { computer: desk.new_computer("laptop")?, inbox: NotificationChecker::default() })
            }
        };
        desk.swap(&mut laptop.computer);
        if *day == days.start {
            desk.run(&[
                "join",
                "--yes",
                "--no-service",
                "--no-backup",
                "--words",
                &sheet,
                "--folder",
                &path_string(&work),
            ])
            .await?;
        } else {
            let notices = desk.run_agent().await?;
            laptop.inbox.compare(desk, &notices, judge).await?;
        }
        desk.swap(&mut laptop.computer);
        judge.laptop_on = Some(*day);
        Ok(())
    }

    /// Hands over to a new computer while the old one still has a file that is in no backup.
    pub(super) async fn replace_computer(&mut self) -> anyhow::Result<()> {
        self.folder.add("home/Letters", 300)?;
        let mut other = self.recover_on("successor", &["--replace"]).await?;

        self.swap(&mut other)?;
        let before = self.folder.expected();
        self.desk.run(&["agent", "work"]).await?;
        // A backup with a gap does not count as the final one, so the member frees space first.
        if AgentJournal::read(&self.desk.vault).runs.last().is_some_and(|run| run.outcome == RunOutcome::OutOfSpace) {
            self.desk.run(&["prune", "--now", "--words", &self.desk.sheet()]).await?;
            self.desk.run(&["agent", "work"]).await?;
        }
        self.desk.run(&["agent", "look"]).await?;
        let notices = self.desk.run_agent().await?;
        self.inbox.compare(&mut self.desk, &notices, &mut self.judge).await?;
        if !self.inbox.notified_on.contains_key("replaced") {
            self.judge.fault("a replaced computer does not say so", format!("{notices:?}"));
        }
        self.judge.stored.extend(before.files.into_iter().max_by_key(|(_, version)| version.number));

        self.swap(&mut other)?;
        self.desk.run(&["agent", "work"]).await?;
        self.move_in(other).await
    }

    pub(super) async fn lose_computer(&mut self) -> anyhow::Result<()> {
        let lost = self.recover_on("heir", &[]).await?;
        let notes = Recovery::read(&self.desk.vault)?.context("no recovery")?.plan.notes;
        if self.inbox.notified_on.get("shrunk") == Some(&self.day) && !notes.iter().any(|it| it.contains("--backup")) {
            self.judge.fault("a recovery does not name a large loss", format!("{notes:?}"));
        }
        if !self.judge.has_had_loss_lately() && notes.iter().any(|it| it.contains("--backup")) {
            self.judge.fault("a recovery names a loss that has not happened", format!("{notes:?}"));
        }
        self.move_in(lost).await
    }

    /// Puts a new computer on the desk, and lets it fetch the files. Returns the old one.
    async fn recover_on(&mut self, host: &str, flags: &[&str]) -> anyhow::Result<Computer> {
        let mut other = self.desk.new_computer(host)?;
        self.swap(&mut other)?;
        self.desk.recover(&other.device.host, &self.desk.top.join(host), flags).await?;
        self.desk.run(&["agent", "work"]).await?;
        Ok(other)
    }

    fn swap(&mut self, other: &mut Computer) -> std::io::Result<()> {
        self.desk.swap(other);
        self.swap_disks()
    }

    fn swap_disks(&self) -> std::io::Result<()> {
        let top = &self.desk.top;
        for name in ["home", "disk", "music"] {
            let away = top.join("away").join(name);
            fs::create_dir_all(&away)?;
            fs::rename(&away, top.join("moving"))?;
            fs::rename(top.join(name), away)?;
            fs::rename(top.join("moving"), top.join(name))?;
        }
        Ok(())
    }

    /// Checks that the new computer has all files, and that the `old` one is revoked.
    async fn move_in(&mut self, mut old: Computer) -> anyhow::Result<()> {
        let Self { desk, judge, .. } = self;
        judge.year.moved += judge.stored.len() as u64;
        if let Some((path, _)) =
            judge.stored.iter().find(|(path, version)| fs::read(path).ok() != Some(version.bytes()))
        {
            judge.fault("a file has not come over to the new computer", path_string(path));
        }
        desk.swap(&mut old);
        if desk.try_run(&["snapshots"]).await?.code == 0 {
            judge.fault("the old computer is not shut out", desk.device.host.clone());
        }
        desk.swap(&mut old);
        // The simulation continues with the original files, because the mail program still has its databases open.
        self.swap_disks()?;
        fs::remove_dir_all(self.desk.top.join("away"))?;
        self.inbox = NotificationChecker::default();
        Ok(())
    }
}
