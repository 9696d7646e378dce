//! `potluck status`: the verdict, the last backup, the room left and what waits, on one screen.
//!
//! The nodes judge what is stored, and `concerns` adds what they cannot know about this person's files.
//!
//! A part that cannot be found out hides no other. The command prints what it knows, and then the error.

mod backups;
mod concerns;
mod jobs;
mod waits;

use std::time::Duration;

use potluck_proto::id::Digest;
use potluck_proto::verdict::{Answer, Overview, State, Verdict};
use serde_json::{Value, json};
use tokio::time::Instant;

use self::backups::Backups;
use self::concerns::{Concern, Nightly};
use super::context::{Context, doubts};
use super::failure::{self, Failure, NotCertain};
use super::meter::waiting;
use super::reports::{Reports, StatusOptions};
use super::table::Table;
use super::{snapshots, verdict};
use crate::exit::ExitCode;
use crate::human;
use crate::session::{self, ListedSnapshot, Quota, Session, SessionError, VaultFolder, room_on_nodes};

/// How long the vault's state and its list of snapshots may take.
const READ_DEADLINE: Duration = Duration::from_secs(30);

/// The same while absent machines put data at risk, and while they may make it unreadable. The verdict matters most
/// then, and a read would wait for them.
const RISK_READ_DEADLINE: Duration = Duration::from_secs(4);
const OUTAGE_READ_DEADLINE: Duration = Duration::from_secs(2);

/// How long the search for forgotten snapshots may take. It reads a week's commits one after the other.
const DELETIONS_DEADLINE: Duration = Duration::from_secs(3);

/// After a longer read the nodes are asked again, as their verdict may have changed.
const REPORTS_LAST: Duration = Duration::from_secs(2);

/// What was found out.
#[derive(Default)]
struct Status {
    vault: Option<VaultFolder>,
    reports: Option<Reports>,
    quota: Option<Quota>,
    backups: Option<Backups>,
    nightlies: Vec<Nightly>,
    /// The number of snapshots that were forgotten recently.
    forgotten: Option<u64>,
    concerns: Vec<Concern>,
    /// What waits, for a person or for the cluster.
    waits: Vec<String>,
    rolled_back: bool,
}

pub(super) async fn status(context: &Context<'_>, args: &StatusOptions) -> anyhow::Result<ExitCode> {
    let (screen, mut status) = (context.screen, Status::default());
    let asked = if let Some(data) = args.node_folder(context)? {
        Reports::through_node(screen, &data).await.map(|reports| status.reports = Some(reports))
    } else {
        let staged = super::mount::staged::waits(screen, status.vault.insert(context.folder()?)).await;
        status.concerns.extend(staged.iter().any(|(_, is_stuck)| *is_stuck).then(concerns::of_staging));
        status.waits = staged.into_iter().map(|(line, _)| line).collect();
        status.ask_as_vault(context).await
    };
    if let Some(vault) = &status.vault {
        let jobs = jobs::of(vault, &context.environment, &mut status.waits).await;
        status.concerns.extend(concerns::of_backups(&status.nightlies, &jobs, (context.environment.clock)()));
        status.concerns.sort_by_key(|concern| concern.kind);
    }
    status.waits.extend(waits::of_room(status.reports.as_ref().map(room), status.room_by_quota()));
    status.waits.extend(status.reports.iter().flat_map(|reports| waits::of_cluster(&reports.overview.stripes)));
    let absence = status.reports.as_ref().and_then(|reports| waits::of_absence(&reports.overview));
    #[cfg(feature = "embedded")]
    let absence = status.may_miss_a_node().then(|| super::setup::node_doubt(context)).flatten().or(absence);
    status.waits.extend(absence);
    let (verdict, error) = (status.verdict(), asked.as_ref().err().map(failure::text));
    if screen.json {
        screen.object(&status.object(error.as_deref()))?;
    } else {
        verdict::print(screen, &verdict, &[status.table((context.environment.clock)())])?;
    }
    let code = match (verdict.answer, &asked) {
        (Answer::Unknown, Err(error)) => Failure::of(error).code,
        (Answer::Unknown, Ok(())) if status.rolled_back => ExitCode::Damaged,
        (Answer::Unknown, Ok(())) if verdict.counting && !status.concerns.is_empty() => ExitCode::Careful,
        _ => verdict::exit_code(&verdict),
    };
    if let Some(error) = error {
        screen.error(&error, code);
    }
    Ok(code)
}

impl Status {
    async fn ask_as_vault(&mut self, context: &Context<'_>) -> anyhow::Result<()> {
        let session = context.open().await?;
        self.concerns.extend(session.ended().as_ref().map(concerns::of_end));
        let (reports, quota) = tokio::join!(Reports::through_vault(context.screen, &session), session.quota());
        self.quota = quota;
        let Overview { verdict, stripes, .. } = &self.reports.insert(reports?).overview;
        let deadline = match verdict.answer {
            Answer::Careful if stripes.silent > 0 => RISK_READ_DEADLINE,
            Answer::No | Answer::Unknown if stripes.silent > 0 && !verdict.counting => OUTAGE_READ_DEADLINE,
            _ => READ_DEADLINE,
        };
        let begun = Instant::now();
        let read = tokio::time::timeout(deadline, self.read_vault(context, &session));
        let read = waiting(context.screen, "the vault's newest state", read).await;
        if let Ok(Ok(state)) = &read {
            self.find_deletions(&session, state).await;
        }
        if begun.elapsed() >= REPORTS_LAST {
            self.reports = Reports::through_vault(context.screen, &session).await.ok();
        }
        self.waits.extend(session.coding_doubt().into_iter().chain(session.sheet_doubt()));
        session.close().await;
        let late = format!("the vault was not read within {}: 'potluck snapshots' waits longer", human::span(deadline));
        read.map_err(|_| NotCertain(late))?.map(drop)
    }

    async fn read_vault(&mut self, context: &Context<'_>, session: &Session) -> anyhow::Result<session::State> {
        let (state, of_night) = tokio::join!(session.state(), session.nightly_rollback());
        let all_answer = self.reports.as_ref().is_some_and(|reports| reports.overview.stripes.silent == 0);
        if all_answer && matches!(state, Err(SessionError::Read(_))) {
            self.concerns.extend(session.lost_state().await?.filter(|it| it.away == 0).map(|_| concerns::of_state()));
        }
        let mut state = state?;
        state.rollback = state.rollback.or(of_night);
        self.rolled_back = state.rollback.is_some();
        self.waits.extend(doubts(&state));
        if state.lacks_commits() {
            self.concerns.push(concerns::of_commits(session.lost_commits(&state).await?.are_final()));
        }
        let kept = match context.snapshots(session, &state).await? {
            // The strict listing fails if the snapshots are only out of reach.
            none if none.is_empty() => session.snapshots(&state).await?,
            kept => kept,
        };
        let backups = Backups::among(&kept, |kept| session.owns(kept), session.now_ms());
        self.waits.extend(backups.unfinished());
        self.waits.extend(backups::time_to_prune(&kept).filter(|_| session.may_remove().is_ok()));
        self.nightlies = Nightly::among(session.devices(&state).await?, &kept, session.now_ms());
        self.backups = Some(backups);
        Ok(state)
    }

    async fn find_deletions(&mut self, session: &Session, state: &session::State) {
        if let Ok(Ok(forgotten)) = tokio::time::timeout(DELETIONS_DEADLINE, session.forgotten_recently(state)).await {
            // A backup replaces its own incomplete snapshots.
            self.forgotten = Some(forgotten.iter().filter(|kept| kept.snapshot.complete).count() as u64);
        }
        // A new vault is empty too, but has never been pruned.
        let had_data = self.forgotten > Some(0) || state.sweep != Some(Digest::default());
        if had_data && state.files == 0 && !state.lacks_commits() && self.last_backup().is_none() {
            self.concerns.push(concerns::of_deletion(self.forgotten != Some(0)));
        }
    }

    fn verdict(&self) -> Verdict {
        concerns::verdict(self.verdict_on_stored(), &self.concerns)
    }

    fn verdict_on_stored(&self) -> Verdict {
        let is_unread = self.vault.is_some() && (self.backups.is_none() || self.rolled_back);
        let why = match self.reports.as_ref().map(|reports| &reports.overview.verdict) {
            None => "the cluster cannot be asked from here",
            // Nodes do not miss data that all its holders have lost.
            Some(verdict) if verdict.answer == Answer::Yes && is_unread => {
                "the machines miss nothing, but this vault's newest state cannot be read"
            }
            Some(verdict) => return verdict.clone(),
        };
        let text = format!("Not known: {why}.");
        Verdict { answer: Answer::Unknown, text, advice: None, may_fail: None, counting: false }
    }

    #[cfg(feature = "embedded")]
    fn may_miss_a_node(&self) -> bool {
        let is_away = |reports: &Reports| reports.overview.members.iter().any(|member| member.state == State::Away);
        self.reports.as_ref().is_none_or(|reports| reports.overview.stripes.silent > 0 || is_away(reports))
    }

    fn room_by_quota(&self) -> Option<u64> {
        Some(self.quota?.room(self.reports.as_ref()?.scheme))
    }

    /// The time of the newest change that this device has seen. It needs neither a node nor the passphrase.
    fn changed_ms(&self) -> Option<u64> {
        Some(self.vault.as_ref()?.seen().ok()?.committed_ms).filter(|ms| *ms > 0)
    }

    fn table(&self, now_ms: u64) -> Table {
        let mut table = Table::new(0, &[]);
        table.fact("vault", self.vault.as_ref().map_or("none: this is the view of a node", VaultFolder::name));
        if let Some(backups) = &self.backups {
            backups.add_to(&mut table, now_ms);
        } else if self.vault.is_some() {
            table.fact("last backup", "not known: the vault cannot be read now");
        }
        if let Some(ms) = self.changed_ms().filter(|_| self.last_backup().is_none()) {
            table.fact("last change", format!("{}, as far as this device has seen", backups::when(ms, now_ms)));
        }
        self.add_concerns(&mut table);
        if let Some(reports) = &self.reports {
            self.add_cluster(&mut table, reports);
        }
        for wait in &self.waits {
            table.fact("waiting", human::name(wait.as_bytes()));
        }
        table
    }

    fn add_concerns(&self, table: &mut Table) {
        match self.forgotten {
            Some(0) => {}
            Some(count) => {
                let snapshots = human::count(count, "snapshot");
                table.fact("deleted", format!("{snapshots} in the last days: 'potluck undelete' may bring them back"));
            }
            None if self.backups.is_some() => table.fact("deleted", "not known: 'potluck undelete' searches longer"),
            None => {}
        }
        let stored = self.verdict_on_stored();
        let is_in_verdict = self.verdict() != stored;
        for Concern { text, advice, .. } in self.concerns.iter().skip(is_in_verdict.into()) {
            table.fact("careful", human::name(format!("{text}. {advice}").as_bytes()));
        }
        if is_in_verdict {
            table.fact("stored data", stored.text.strip_prefix("Yes. ").unwrap_or(&stored.text));
        }
    }

    fn add_cluster(&self, table: &mut Table, reports: &Reports) {
        let states = machines(reports).filter(|(_, count)| *count > 0).map(|(state, count)| format!("{count} {state}"));
        table.fact(
            "machines",
            format!("{} ('potluck cluster status' lists them)", states.collect::<Vec<_>>().join(", ")),
        );
        let by_quota = self.room_by_quota().map(|room| format!(", {} by this vault's quota", human::size(room)));
        table.fact(
            "room for files",
            format!("about {} on the cluster{}", human::size(room(reports)), by_quota.unwrap_or_default()),
        );
    }

    fn last_backup(&self) -> Option<&ListedSnapshot> {
        self.backups.as_ref()?.last.as_ref()
    }

    fn object(&self, error: Option<&str>) -> Value {
        let (reports, backups) = (self.reports.as_ref(), self.backups.as_ref());
        json!({
            "safety": self.verdict(),
            "concerns": self.concerns,
            "deleted_snapshots": self.forgotten,
            "name": self.vault.as_ref().map(VaultFolder::name),
            "cluster": reports.map(|reports| reports.cluster.to_string()),
            "last_backup": self.last_backup().map(snapshots::object),
            "other_backups": backups.map(|backups| backups.others.iter().map(snapshots::object).collect::<Value>()),
            "changed_ms": self.changed_ms(),
            "machines": reports.map(|reports| machines(reports).collect::<Value>()),
            "room": { "cluster_bytes": reports.map(room), "quota_bytes": self.room_by_quota() },
            "waiting": self.waits,
            "error": error,
        })
    }
}

fn room(reports: &Reports) -> u64 {
    room_on_nodes(&reports.nodes, reports.scheme)
}

/// How many machines are in each state.
fn machines(reports: &Reports) -> impl Iterator<Item = (&'static str, usize)> {
    let states = [State::Up, State::Full, State::Leaving, State::Away, State::Excluded, State::Lost].into_iter();
    states.map(|state| (state.name(), reports.overview.members.iter().filter(|member| member.state == state).count()))
}
