//! `potluck run` and `schedule`: the nightly routine, written down once in a profile.
//!
//! A profile's sections are commands and their keys are the commands' options, so it can do all that they can.

mod leftovers;
mod metrics;
mod reading;
mod record;
pub(super) mod recovering;
mod step;

use std::path::{Path, PathBuf};
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use anyhow::Context as _;
use clap::Args;
use potluck_proto::human::Span;

use self::reading::Profile;
use self::step::{Results, Step};
use super::context::Context;
use super::options::Options;
use super::terminal::screen::Screen;
use super::{failure, signalled};
use crate::dates::time_of_day;
use crate::machine::job::{Job, program};
use crate::machine::power::on_battery;
use crate::session::home::expanded;
use crate::session::{Home, SessionError, Speed};
use crate::tasks::routine::{Done, Ending, Halt, News, Routine, StepId, StepKind, nightly_vault, to_spread};
use crate::vault::gaps::Gap;
use crate::{ExitCode, human};

/// The default profile.
const FILE: &str = "potluck.toml";

const EXAMPLE: &str = r#"# What 'potluck run' does, in this order. Each section is a command, each key one of its options:
# see 'potluck backup --help'.

passphrase-file = "/etc/potluck/passphrase"
limit-upload = "2MB"

# Commands of your own. If the first fails, nothing else is done; the second gets POTLUCK_EXIT_CODE.
before = "umask 077; pg_dumpall -U postgres > /srv/dump.sql"
after = "rm -f /srv/dump.sql"

# For node_exporter's textfile collector. The metrics carry this file's name, unless you add name = "other".
metrics = "/var/lib/prometheus/node-exporter/potluck.prom"

[backup]
paths = ["/srv", "/etc"]
exclude = ["*.tmp", "node_modules"]
exclude-caches = true

# Applies to the snapshots of all machines; add host = "name" to limit it to one.
[forget]
keep-daily = 7
keep-weekly = 4
keep-monthly = 12

[prune]

[check]
read-data-subset = "1%"
"#;

#[derive(Debug, Args)]
#[command(
    after_help = "'potluck run --example' prints an example profile. Snapshots are forgotten only after a successful \
backup."
)]
pub(super) struct Run {
    /// Profile; by default potluck.toml in the folder of this machine's vaults
    #[arg(value_name = "FILE")]
    file: Option<PathBuf>,
    /// Print an example profile and exit
    #[arg(long)]
    example: bool,
    /// Do nothing while the machine runs on battery
    #[arg(long)]
    on_mains: bool,
    /// How long to retry if too few nodes can be reached, as after waking from sleep, e.g. 2h
    #[arg(long, value_name = "TIME", default_value = "0s")]
    retry: Span,
    /// The disk that was mounted here is gone for good: the backups stop keeping its files; may be repeated
    #[arg(long, value_name = "PATH")]
    disk_gone: Vec<PathBuf>,
    #[arg(skip)]
    is_agents: bool,
    #[command(flatten)]
    pub(super) options: Options,
}

#[derive(Debug, Args)]
pub(super) struct Schedule {
    /// Profile; by default potluck.toml in the folder of this machine's vaults
    #[arg(value_name = "FILE")]
    file: Option<PathBuf>,
    /// Time of day
    #[arg(long, value_name = "HH:MM", default_value = "03:00", value_parser = time_of_day)]
    at: (u8, u8),
    /// Print a crontab line instead of systemd units
    #[arg(long, conflicts_with = "install")]
    cron: bool,
    /// Print a property list for macOS's launchd instead of systemd units
    #[arg(long, conflicts_with_all = ["install", "cron"])]
    launchd: bool,
    /// Skip the run while the machine is on battery
    #[arg(long)]
    on_mains: bool,
    /// Write the units into your systemd folder
    #[arg(long)]
    install: bool,
    #[command(flatten)]
    pub(super) options: Options,
}

fn file(named: Option<PathBuf>, options: &Options) -> anyhow::Result<PathBuf> {
    let path = match named {
        Some(path) => expanded(path),
        None => Home::find(options.home.clone())?.path().join(FILE),
    };
    std::path::absolute(&path).with_context(|| path.display().to_string())
}

impl Run {
    /// A plain run of one profile.
    pub(super) fn of(file: PathBuf) -> Self {
        Self {
            file: Some(file),
            example: false,
            on_mains: false,
            retry: Span(std::time::Duration::ZERO),
            disk_gone: Vec::new(),
            is_agents: false,
            options: Options::default(),
        }
    }

    /// The same for the agent. It goes on after an interruption, so that is no failure.
    pub(super) fn of_agent(file: PathBuf) -> Self {
        Self { is_agents: true, ..Self::of(file) }
    }
}

/// What a run has done.
#[derive(Default)]
pub(super) struct Ran {
    pub(super) done: Vec<Done>,
    /// The ids of its snapshots.
    pub(super) made: Vec<String>,
    /// What they lack.
    pub(super) gaps: Vec<Gap>,
    /// Why a backup has failed, as a sentence that names no file.
    pub(super) cause: Option<&'static str>,
    pub(super) speed: Speed,
}

/// How a step went, for the last line.
fn words(Done { step, ending, took }: &Done) -> String {
    match ending.code {
        ExitCode::Success => format!("{step} {}", human::span(*took)),
        _ if ending.lacks_room() => format!("{step} done except for what has no room"),
        _ if ending.is_finished && ending.left_out > 0 => {
            format!("{step} done except for {}", human::count(ending.left_out, "unreadable path"))
        }
        _ if ending.is_finished => format!("{step} done except for unreadable files"),
        code => format!("{step} failed with code {code}"),
    }
}

pub(super) async fn run_profile(args: Run, options: &Options, screen: &Screen) -> anyhow::Result<ExitCode> {
    if args.example {
        screen.raw(EXAMPLE.as_bytes())?;
        return Ok(ExitCode::Success);
    }
    if args.on_mains && on_battery() {
        screen.remark("nothing done: the machine runs on battery")?;
        return Ok(ExitCode::Success);
    }
    let ran = run_steps(args, options, screen).await?;
    Ok(ran.done.iter().map(|done| done.ending.code).max().unwrap_or(ExitCode::Success))
}

pub(super) async fn run_steps(args: Run, options: &Options, screen: &Screen) -> anyhow::Result<Ran> {
    let (path, mut results) = (file(args.file, options)?, Results::default());
    if let Some((done, cause)) = Box::pin(recovering::carry_on(&path, args.is_agents, options, screen)).await {
        return Ok(Ran { done: vec![done], cause: Some(cause), ..Ran::default() });
    }
    let (mut profile, setup) = (Profile::load(&path)?, recovering::setup(&path, screen));
    for step in &mut profile.steps {
        if let Step::Backup(backup) = step {
            backup.disk_gone.extend_from_slice(&args.disk_gone);
            backup.setup.clone_from(&setup);
        }
    }
    // Every job that `schedule` and `join` print retries.
    let is_scheduled = !args.retry.0.is_zero() || nightly_vault(&path).is_some();
    let keep_results = |done: &[Done], Results { errors, gaps, .. }: &Results| {
        record::keep(&path, &profile.steps, News::Met { done, is_scheduled, errors }, options, screen);
        let stem = path.file_stem().unwrap_or_default().to_string_lossy();
        let now_s = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
        if let Some(metrics) = &profile.metrics
            && let Err(error) = metrics::write(metrics, profile.name.as_deref().unwrap_or(&stem), done, gaps, now_s)
        {
            screen.warn(format!("cannot write {}: {error}", metrics.display()));
        }
    };
    if let Some(before) = &profile.before {
        let begun = Instant::now();
        let ended = hook(before, ExitCode::Success)?;
        if !ended.success() {
            let step = StepId { kind: StepKind::Before, number: 1 };
            keep_results(&[Done { step, ending: Ending::of_error(ExitCode::Fault), took: begun.elapsed() }], &results);
            anyhow::bail!("the command before the run failed ({ended}): nothing was done");
        }
    }
    let mut routine = Routine::new(args.retry.0);
    for step in leftovers::steps(&profile.steps, options, screen).await.iter().chain(&profile.steps) {
        match run_step(step, &mut routine, &mut results, options, screen).await {
            Ok(()) => {}
            Err(Halt::LackedRoom) => screen.warn("some files had no room, so no snapshot is forgotten"),
            Err(Halt::BackupFailed) => {
                screen.warn("a backup failed, so the other steps are skipped: no snapshot is forgotten or pruned");
                break;
            }
            Err(_) => break,
        }
    }
    if let Some(like) = profile.steps.first().filter(|_| routine.is_finished()) {
        match spreading(&path, like.options()) {
            // Nothing halts a routine whose steps have all finished.
            Ok(Some(step)) => _ = run_step(&step, &mut routine, &mut results, options, screen).await,
            Ok(None) => {}
            Err(error) => screen.warn(format!("cannot tell whether older data has a spare copy: {error}")),
        }
    }
    if !(args.is_agents && routine.exit() == ExitCode::Interrupted) {
        keep_results(routine.done(), &results);
    }
    if let Some(after) = &profile.after
        && let Err(error) = hook(after, routine.exit())
    {
        screen.warn(format!("the command after the run cannot be started: {error:#}"));
    }
    let _ = screen.remark(format!("== {}", routine.done().iter().map(words).collect::<Vec<_>>().join(", ")));
    let like = profile.steps.first().map_or(options, Step::options);
    let [upload, download] = [like.limit_upload, like.limit_download].map(|limit| limit.map(|size| size.0));
    let Results { made, gaps, cause, .. } = results;
    Ok(Ran { done: routine.done().into(), made, gaps, cause, speed: Speed { upload, download } })
}

/// The step that stores weak data again, if that is due. It has the speed limits of `like`.
fn spreading(profile: &Path, like: &Options) -> Result<Option<Step>, SessionError> {
    let Options { limit_upload, limit_download, .. } = *like;
    Ok(to_spread(profile)?.map(|(home, vault)| {
        let (home, vault) = (Some(home.path().into()), Some(vault.name().into()));
        Step::Recode(Options { home, vault, limit_upload, limit_download, ..Options::default() })
    }))
}

/// Runs a step, and again for as long as the routine says.
async fn run_step(
    step: &Step,
    routine: &mut Routine,
    results: &mut Results,
    options: &Options,
    screen: &Screen,
) -> Result<(), Halt> {
    let (id, begun) = (routine.begin(step.kind())?, Instant::now());
    // Carry on even if standard output is closed.
    let _ = screen.remark(format!("== {id}"));
    let ending = loop {
        let ending = step.run(id, results, options, screen).await;
        let Some(pause) = routine.retry(&ending) else { break ending };
        screen.warn(format!("trying again in {}", human::span(pause)));
        tokio::select! {
            () = tokio::time::sleep(pause) => {}
            () = signalled() => break Ending::of_error(ExitCode::Interrupted),
        }
    };
    routine.end(Done { step: id, ending, took: begun.elapsed() });
    Ok(())
}

/// Why a profile cannot be run, if it cannot.
pub(super) fn flaw(profile: &Path) -> Option<String> {
    Profile::load(profile).err().map(|error| failure::text(&error))
}

fn hook(command: &str, code: ExitCode) -> anyhow::Result<std::process::ExitStatus> {
    let mut shell = crate::os::shell(command);
    shell.env("POTLUCK_EXIT_CODE", code.to_string());
    tokio::task::block_in_place(|| shell.status()).context("cannot start a shell")
}

pub(super) fn schedule(args: Schedule, options: &Options, screen: &Screen) -> anyhow::Result<ExitCode> {
    if !crate::os::HAS_TIMERS {
        let why = "on Windows the agent makes the nightly backup ('potluck join'). For another, give 'potluck run \
                   PROFILE' to the Task Scheduler";
        return Err(failure::Usage(why.into()).into());
    }
    let path = file(args.file, options)?;
    let program = program()?;
    // The scheduled run inherits neither this command's options nor its environment.
    let lasting = options.lasting()?;
    match Profile::load(&path) {
        Err(error) => screen.warn(format!("the profile is not usable: {}", failure::text(&error))),
        Ok(profile) if asks_for_passphrase(&profile, options, screen) => {
            let what = "nobody will be there to type the vault's passphrase: name a file or a command for it";
            screen.warn(format!("{what} in {}, as in 'potluck run --example'", path.display()));
        }
        Ok(_) => {}
    }
    let job = Job { name: job(&path, &lasting), program, profile: path, lasting, at: args.at, on_mains: args.on_mains };
    let name = &job.name;
    if args.launchd {
        screen.line(job.property_list()?)?;
        screen.remark(format!(
            "<!-- To begin: save it as ~/Library/LaunchAgents/{name}.plist, then launchctl load that file -->"
        ))?;
        return Ok(ExitCode::Success);
    }
    if args.cron {
        screen.line(job.cron_line())?;
        return Ok(ExitCode::Success);
    }
    if args.install {
        job.install()?;
        if let Ok(profile) = Profile::load(&job.profile) {
            record::keep(&job.profile, &profile.steps, News::Installed, options, screen);
        }
    }
    for (place, unit) in job.units()? {
        match args.install {
            true => screen.remark(format!("wrote {}", place.display()))?,
            false => screen.line(format!("# {}\n{unit}", place.display()))?,
        }
    }
    screen
        .remark(format!("# To begin: systemctl --user daemon-reload && systemctl --user enable --now {name}.timer"))?;
    screen.remark("# To run it even while you are not logged in: loginctl enable-linger")?;
    Ok(ExitCode::Success)
}

/// A job name that is unique per profile and vault.
fn job(profile: &Path, lasting: &[(&str, String)]) -> String {
    let vault: Vec<_> = lasting.iter().filter(|(name, _)| matches!(*name, "home" | "vault")).collect();
    if profile.file_name() == Some(FILE.as_ref()) && vault.is_empty() {
        return "potluck".into();
    }
    let plain = |letter: &char| letter.is_ascii_alphanumeric();
    let stem: String = profile.file_stem().unwrap_or_default().to_string_lossy().chars().filter(plain).collect();
    let all = format!("{}{vault:?}", profile.display());
    let name = if stem == "potluck" { stem } else { format!("potluck-{stem}") };
    format!("{name}-{}", &blake3::hash(all.as_bytes()).to_hex()[..6])
}

/// Whether the profile would stop at a passphrase prompt. False if there is no vault yet.
fn asks_for_passphrase(profile: &Profile, options: &Options, screen: &Screen) -> bool {
    let is_given = |options: &Options| options.passphrase_file.is_some() || options.passphrase_command.is_some();
    let folder = Context::new(options.clone(), screen).and_then(|context| context.folder());
    let is_wanted = folder.and_then(|folder| folder.needs_passphrase()).is_ok_and(|needed| needed == Some(true));
    let asks = |step: &Step| !is_given(step.options());
    is_wanted && !is_given(options) && profile.steps.iter().any(asks)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn no_job_takes_the_place_of_another() {
        let of = |path, lasting: &[(&str, &str)]| {
            let lasting: Vec<_> = lasting.iter().map(|(name, value)| (*name, (*value).to_string())).collect();
            job(Path::new(path), &lasting)
        };
        assert_eq!(of("/a/potluck.toml", &[("passphrase-file", "/p")]), "potluck");
        assert!(of("/a/home.toml", &[]).starts_with("potluck-home-"));
        let others = [of("/b/home.toml", &[]), of("/a/фото.toml", &[]), of("/a/дача.toml", &[])];
        let vaults = ["a", "b"].map(|vault| of("/a/potluck.toml", &[("vault", vault)]));
        let all = BTreeSet::from_iter(others.into_iter().chain(vaults).chain([of("/a/home.toml", &[])]));
        assert_eq!(all.len(), 6, "{all:?}");
    }

    #[test]
    fn times_of_day_are_read_as_people_write_them() {
        assert_eq!((time_of_day("03:00"), time_of_day("23:59")), (Ok((3, 0)), Ok((23, 59))));
        assert_eq!(
            ["3:30 PM", " 15.30", "15:30:00", "12am"].map(time_of_day),
            [(15, 30), (15, 30), (15, 30), (0, 0)].map(Ok)
        );
        assert!(["", "3", "3.5", "3:00 UTC", "24:00", "12:60", "a:b"].iter().all(|wrong| time_of_day(wrong).is_err()));
    }
}
