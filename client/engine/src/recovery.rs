//! Brings a lost computer's files onto this one: over days, and across restarts.
//!
//! A [`Recovery`] is a plan and its progress, in a file of the vault's folder. While one is pending, the nightly run
//! carries it on, and makes no backup. It overwrites nothing. Layout: FORMAT.md, "Recovery".

mod computers;
mod places;
mod plan;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use potluck_proto::durable;
use potluck_proto::sync::Mutex;
use serde::{Deserialize, Serialize};

pub use self::computers::{LostComputer, setup_here};
pub use self::places::Places;
use self::plan::Part;
pub use self::plan::Plan;
use crate::archive::{Event, FileError, Reporter, Restore, RestoreError, RestoreOptions, RestoreStats, WAVES, Wave};
use crate::human;
use crate::session::{Home, Session, SessionError, State, VaultFolder, is_loss};
use crate::vault::path;
use crate::vault::snapshot::Snapshot;

const FILE: &str = "recovery.json";

/// How long one wave waits for absent machines. The next run tries its files again.
const WAIT: Duration = Duration::from_secs(30);

/// Files that absent machines may have hold the backups up until they were tried on so many days, and none came.
const PATIENCE_DAYS: usize = 7;
const DAY_MS: u64 = 86_400_000;

/// Most files that are named as left out.
const NAMED: usize = 10;

/// What has come back, or has not.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Tally {
    /// Bytes that are dealt with.
    pub bytes: u64,
    /// Files that are in their places.
    pub files: u64,
    /// Files whose places were taken.
    pub put_aside: u64,
    /// Files that have not come back.
    pub left_out: u64,
    /// The first of those, each with its reason.
    pub reasons: Vec<String>,
}

/// The way of one lost computer's files onto this one. Times are milliseconds since 1970.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Recovery {
    /// What is to be done.
    pub plan: Plan,
    /// What the finished waves have done.
    pub tally: Tally,
    /// When it ended.
    pub ended_ms: Option<u64>,
    /// The days since 1970 on which files have waited for absent machines, since the last one came.
    waited: BTreeSet<u64>,
    /// Each finished wave, with the number of its part.
    finished: BTreeSet<(usize, usize)>,
}

impl Recovery {
    /// One that has not begun.
    #[must_use]
    pub fn new(plan: Plan) -> Self {
        Self { plan, tally: Tally::default(), ended_ms: None, waited: BTreeSet::new(), finished: BTreeSet::new() }
    }

    /// Whether some files wait for absent machines.
    #[must_use]
    pub fn waits(&self) -> bool {
        !self.waited.is_empty()
    }

    /// This computer's last one. A file that cannot be read is an error, as a backup must not begin then.
    pub fn read(vault: &VaultFolder) -> std::io::Result<Option<Self>> {
        let path = vault.path().join(FILE);
        let unreadable = |why| {
            let advice = "'potluck recover' begins anew, and keeps the files that are back";
            std::io::Error::other(format!("{} cannot be read ({why}): {advice}", human::path(&path)))
        };
        durable::read(&path)?.map(|bytes| serde_json::from_slice(&bytes).map_err(unreadable)).transpose()
    }

    /// Whether files may still be on their way.
    #[must_use]
    pub fn is_pending(vault: &VaultFolder) -> bool {
        !Self::read(vault).is_ok_and(|recovery| recovery.is_none_or(|it| it.ended_ms.is_some()))
    }

    /// Saves it, in place of an earlier one.
    pub fn write(&self, vault: &VaultFolder) -> std::io::Result<()> {
        durable::replace(&vault.path().join(FILE), &serde_json::to_vec(self)?)
    }

    /// Gives up what has not come back yet, so that backups begin.
    pub fn call_off(vault: &VaultFolder) -> std::io::Result<()> {
        if Self::is_pending(vault) { std::fs::remove_file(vault.path().join(FILE)) } else { Ok(()) }
    }

    /// Restores what is still missing, and saves its progress. It has not ended if files wait for absent machines.
    pub async fn carry_on(
        &mut self,
        session: &Session,
        (home, vault): (&Home, &VaultFolder),
        reporter: &dyn Reporter,
    ) -> Result<(), RestoreError> {
        let failed = |source| RestoreError { restored: 0, key: None, source };
        let saved =
            |it: &Self| it.write(vault).map_err(|error| failed(FileError::Write(vault.path().join(FILE), error)));
        let (state, snapshots) = self.snapshots(session).await.map_err(|error| failed(error.into()))?;
        let mut waits = false;
        let steps =
            Vec::from_iter((0..WAVES).flat_map(|wave| (0..self.plan.parts.len()).map(move |part| (wave, part))));
        for step @ (wave, part) in steps {
            if self.finished.contains(&step) {
                continue;
            }
            let (base, bytes, reasons) = (self.tally.bytes, AtomicU64::new(0), Mutex::new(Vec::new()));
            let reporter = &|event: Event<'_>| match event {
                Event::PassStarted => {
                    bytes.store(0, Ordering::Relaxed);
                    [Event::PassStarted, Event::Advanced(base)].into_iter().for_each(|it| reporter.report(it));
                }
                event => {
                    match &event {
                        Event::Advanced(more) => _ = bytes.fetch_add(*more, Ordering::Relaxed),
                        Event::LeftOut { path, reason, nth } if *nth <= NAMED as u64 => {
                            reasons.lock().push(format!("/{}: {reason}", human::path(path)));
                        }
                        _ => {}
                    }
                    reporter.report(event);
                }
            };
            let stats = match &snapshots[part] {
                Some(snapshot) => self.wave(step, (session, &state, snapshot), home, reporter).await?,
                None if wave == 0 => {
                    reasons.lock().push(format!("{}: its backup is gone", human::name(&self.plan.parts[part].path)));
                    [RestoreStats { left_out: 1, ..RestoreStats::default() }, RestoreStats::default()]
                }
                None => Default::default(),
            };
            if stats.iter().any(|it| it.files > 0) && !waits {
                self.waited.clear();
            }
            if stats.iter().any(|it| it.waiting > 0) && self.waited.len() < PATIENCE_DAYS {
                self.waited.insert(session.now_ms() / DAY_MS);
                waits = true;
            } else {
                self.tally.add(&stats, bytes.load(Ordering::Relaxed), std::mem::take(&mut *reasons.lock()));
                self.finished.insert(step);
            }
            saved(self)?;
        }
        if !waits {
            (self.ended_ms, self.waited) = (Some(session.now_ms()), BTreeSet::new());
        }
        saved(self)
    }

    /// The vault's state, and each part's snapshot unless that is gone.
    async fn snapshots(&self, session: &Session) -> Result<(State, Vec<Option<Snapshot>>), SessionError> {
        let state = session.state().await?;
        let (mut all, unlisted) = session.snapshots_that_are_listed(&state).await?;
        if self.plan.parts.iter().any(|part| all.iter().all(|kept| kept.id != part.snapshot)) {
            if unlisted.lost > 0 {
                // This says which part of the list cannot be read now.
                all = session.snapshots(&state).await?;
            }
            all.extend(session.past().await.forgotten(&state).await?);
        }
        let of = |part: &Part| Some(all.iter().find(|kept| kept.id == part.snapshot)?.snapshot.clone());
        Ok((state, self.plan.parts.iter().map(of).collect()))
    }

    async fn wave(
        &self,
        (number, part): (usize, usize),
        (session, state, snapshot): (&Session, &State, &Snapshot),
        home: &Home,
        reporter: &dyn Reporter,
    ) -> Result<[RestoreStats; 2], RestoreError> {
        let (part, reader) = (&self.plan.parts[part], &session.reader(&state.at(snapshot)));
        let left_out = async |reason: FileError| {
            let waiting = matches!(reason, FileError::Session(_)) && !session.nodes_away().await.is_empty();
            let path = PathBuf::from(human::name(part.path.strip_prefix(b"/").unwrap_or(&part.path)));
            reporter.report(Event::LeftOut { path: &path, reason, nth: 1 });
            Ok([
                RestoreStats { left_out: 1, waiting: waiting.into(), ..RestoreStats::default() },
                RestoreStats::default(),
            ])
        };
        let root = match reader.lookup(&part.path).await {
            Ok(Some(root)) => root,
            Ok(None) => return Ok(Default::default()),
            Err(error) if is_loss(&error) => return left_out(error.into()).await,
            Err(error) => return Err(RestoreError { restored: 0, key: None, source: error.into() }),
        };
        let keys =
            |paths: &[Vec<u8>]| Vec::from_iter(paths.iter().flat_map(|it| [path::file(it), path::dir(it)]).flatten());
        let (without, newer, places) = (&keys(&part.without), &keys(&part.newer), &self.plan.places);
        let (place, aside, diverts) =
            (&places.of(&part.path), places.aside_of(&part.path), &|key: &[u8]| places.diverts(key));
        let options = RestoreOptions { preserve_all: true, keep: true, wait: WAIT, ..RestoreOptions::default() };
        let wave = Wave { number, time_ms: snapshot.time_ms, root, place, without, diverts, newer, aside };
        match Box::pin(Restore { session, reader, home, options, reporter }.wave(wave)).await {
            // A single file that fails must not hold the others up.
            Err(RestoreError { key: Some(_), source, .. }) => left_out(source).await,
            done => done,
        }
    }
}

impl Tally {
    fn add(&mut self, [placed, aside]: &[RestoreStats; 2], bytes: u64, reasons: Vec<String>) {
        self.bytes += bytes;
        self.files += placed.files + placed.same;
        self.put_aside += aside.files + aside.same;
        self.left_out += placed.left_out + aside.left_out + aside.kept;
        self.reasons.extend(
            (aside.kept > 0).then(|| "the folder for files that are put aside has others of those names".into()),
        );
        self.reasons.extend(reasons.into_iter().map(|reason| reason.chars().take(500).collect()));
        self.reasons.truncate(NAMED);
    }
}
