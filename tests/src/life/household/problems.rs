//! Checks the problems that `status` lists, their notifications and their remedies in the household simulation.
//!
//! A problem's *wait* is how long it must last before a notification is sent. A *look* is one check by the agent, and a
//! *remedy* is the command that `status` proposes. The rules are numbered after those in `judge`:
//!
//! 4. `status` and the notifications agree. A problem is notified once its wait is over, and only while it exists.
//! 5. Applying a remedy resolves its problem.

use std::collections::BTreeMap;

use anyhow::Context;
use potluck::cli::Exit;
use potluck_engine::health::ProblemKind;
use potluck_proto::notification::Notification;
use rand::RngExt;
use serde_json::Value;

use super::folder::GapCause;
use super::judge::BackupChecker;
use super::{DAY_MS, HouseholdUser};
use crate::life::desk::ComputerFixture;
use crate::life::processes::field;

/// According to the manual, at most this much of the time between two checks counts towards a problem's wait.
const COUNTED_MS: u64 = DAY_MS as u64 / 2;

/// One of the `problems` of a status.
#[derive(Debug, Clone)]
struct ShownProblem {
    kind: ProblemKind,
    object: Value,
}

impl ShownProblem {
    fn all(status: &Exit) -> anyhow::Result<Vec<Self>> {
        let objects = field(status, "problems");
        let read =
            |object: &Value| Ok(Self { kind: serde_json::from_value(object["kind"].clone())?, object: object.clone() });
        objects.as_array().with_context(|| format!("status has no list: {status:?}"))?.iter().map(read).collect()
    }

    fn cause(&self) -> &str {
        self.object["cause"].as_str().unwrap_or_default()
    }

    /// Returns whether the manual allows this problem to disappear and return between two reminders without a
    /// notification.
    fn is_lesser(&self) -> bool {
        self.object["effect"] == "none"
            || ["full", "left-out", "stopped", "replaced"].contains(&self.kind.policy().name)
    }
}

#[derive(Clone, Copy)]
struct ProblemAge {
    first_day: u32,
    lasted_ms: u64,
}

/// The problems that one computer has shown, and the notifications that it has sent.
#[derive(Default)]
pub(super) struct NotificationChecker {
    shown: Vec<ShownProblem>,
    checked_on: u32,
    sightings: BTreeMap<ProblemKind, ProblemAge>,
    /// The day of the last notification for each cause.
    pub(super) notified_on: BTreeMap<String, u32>,
}

impl NotificationChecker {
    /// Compares the notifications of one check with the status directly after it, and returns that status.
    pub(super) async fn compare(
        &mut self,
        desk: &mut ComputerFixture,
        notices: &[Notification],
        judge: &mut BackupChecker,
    ) -> anyhow::Result<Exit> {
        let status = desk.try_run(&["status"]).await?;
        let host = &desk.device.host;
        let day = judge.day;
        self.shown = ShownProblem::all(&status)?;
        for Notification { cause, text, is_good, .. } in notices {
            let agrees = match is_good {
                true => self.shown.iter().all(ShownProblem::is_lesser),
                false => self.shown.iter().any(|problem| problem.cause() == cause),
            };
            if !agrees {
                judge.fault("status does not bear a notice out", format!("{host}: {text} But: {:?}", self.shown));
            }
            self.notified_on.insert(cause.clone(), day);
        }
        self.sightings.retain(|kind, _| self.shown.iter().any(|problem| problem.kind == *kind));
        if std::mem::replace(&mut self.checked_on, day) < day {
            self.sightings.values_mut().for_each(|sighting| sighting.lasted_ms += COUNTED_MS);
        }
        for problem in &self.shown {
            let sighting = *self.sightings.entry(problem.kind).or_insert(ProblemAge { first_day: day, lasted_ms: 0 });
            let reminder_days = (problem.kind.policy().reminder_ms / DAY_MS as u64) as u32;
            let is_fresh = |on: &u32| day <= on + reminder_days && (problem.is_lesser() || *on >= sighting.first_day);
            let is_due = Some(sighting.lasted_ms) >= problem.object["wait_ms"].as_u64();
            if is_due && !self.notified_on.get(problem.cause()).is_some_and(is_fresh) {
                judge.fault("a problem has outlasted its wait without a notice", format!("{host}: {}", problem.object));
            }
        }
        Ok(status)
    }
}

impl HouseholdUser {
    /// Applies the remedy for one of today's notifications: always the first time for a kind, then half of the time.
    pub(super) async fn try_a_remedy(&mut self) -> anyhow::Result<()> {
        let is_news = |problem: &ShownProblem| self.inbox.notified_on.get(problem.cause()) == Some(&self.day);
        let offers = self.inbox.shown.iter().filter(|it| is_news(it) && it.object["remedy"]["ends"] == true);
        for problem in offers.cloned().collect::<Vec<_>>() {
            let kind = problem.kind.policy().name;
            if self.judge.year.remedied.contains(kind) && self.rng.random() {
                continue;
            }
            let Some(exit) = self.carry_out(&problem.object["remedy"]).await? else {
                self.judge.year.untried.insert(kind.into());
                continue;
            };
            self.judge.year.remedied.insert(kind.into());
            let status = self.desk.try_run(&["status"]).await?;
            let is_same =
                |it: &&ShownProblem| it.kind == problem.kind && it.object["subject"] == problem.object["subject"];
            if let Some(left) = ShownProblem::all(&status)?.iter().find(is_same) {
                self.judge.fault("a remedy does not end its problem", format!("{} after {}", left.object, exit.err));
            }
            return self.night(None).await;
        }
        Ok(())
    }

    /// Runs a remedy. Returns `None` for one that would start or stop real processes.
    async fn carry_out(&mut self, remedy: &Value) -> anyhow::Result<Option<Exit>> {
        let sheet = self.desk.sheet();
        let mut words = Vec::from_iter(remedy["command"].as_array().into_iter().flatten().filter_map(Value::as_str));
        match words[..] {
            // The advice is to fix the cause first. The clock has already been corrected.
            ["run", ..] => self.folder.end_troubles(|trouble| trouble == GapCause::AbsentDisk)?,
            ["agent", "now"] => words[1] = "work",
            ["join" | "leave" | "recover" | "agent", ..] => return Ok(None),
            _ => words.extend(["--words", &sheet]),
        }
        if remedy["action"] == "retire" {
            self.judge.laptop_on = None;
        }
        self.desk.try_run(&words).await.map(Some)
    }
}
