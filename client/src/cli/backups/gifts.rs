//! `potluck give` and `potluck receive`. The web UI uses the same functions.
//!
//! A *gift* lets another member read some stored files, without a new upload. The giver sends that member a *code*,
//! which opens a list of the files' locations and keys. The *live files* are those that `put` or a mount has stored, as
//! opposed to snapshots.

use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};
use std::time::Instant;

use anyhow::ensure;
use bytes::Bytes;
use clap::Args;
use potluck_engine::archive::RestoreStats;
use potluck_engine::archive::paths::{absolute, as_stored};
use potluck_engine::local::home::expanded;
use potluck_engine::message::Message;
use potluck_engine::session::gifts::{CreatedGift, GiftCode, GiftError, ReceivedGift, Recipient, giving, record};
use potluck_engine::session::{Reader, Session, SessionError, State};
use potluck_engine::tasks::browse::LIVE_FILES_ID;
use potluck_engine::tasks::lookup::{find, find_local_path, has_sqlite_journal};
use potluck_engine::tasks::selection::pick_for_paths;
use potluck_engine::tasks::waiting;
use potluck_engine::vault::entry::{Entry, EntryKind};
use potluck_engine::{ExitCode, human};
use potluck_proto::text::same_name;
use potluck_sys::os::canonical;
use serde::Serialize;

use super::gaps;
use crate::cli::context::CommandContext;
use crate::cli::failure;
use crate::cli::failure::NotFoundError;
use crate::cli::files::restored::{existing_file_counts, report_omissions, restore_error};
use crate::cli::options::CommonOptions;
use crate::cli::terminal::console::{JobKind, JobReporter};
use crate::cli::terminal::prompt;
use crate::os::{NameBytes, names};

pub(crate) const IRREVOCABLE_NOTE: &str = "What you have given cannot be taken back.";

#[derive(Debug, Args)]
#[command(after_help = "Prints a code that works for 30 days, also while this computer is off. The files are not \
uploaded again. The code opens exactly these files, as they are stored now. What you have given cannot be taken back.")]
pub(crate) struct GiveArgs {
    /// A file or folder, as the latest backup has it. One that 'put' or a mount has stored comes first
    path: OsString,
    /// The member who gets it, as 'potluck status' names it
    #[arg(long, value_name = "NAME")]
    to: String,
    /// Take it from this backup: the first digits of its id, or 'latest'
    #[arg(long, value_name = "ID")]
    snapshot: Option<String>,
    /// End that gift before its 30 days, so that a prune can free its data
    #[arg(long, conflicts_with = "snapshot")]
    end: bool,
    #[command(flatten)]
    pub(crate) options: CommonOptions,
}

#[derive(Debug, Args)]
#[command(after_help = "Nothing is overwritten. After an interruption, the same command fetches the rest.")]
pub(crate) struct ReceiveArgs {
    /// The code that 'potluck give' has printed; - is standard input
    code: String,
    /// The folder into which the given file or folder goes
    #[arg(long, short, value_name = "DIR")]
    target: PathBuf,
    #[command(flatten)]
    pub(crate) options: CommonOptions,
}

/// The output of `give --json`.
#[derive(Serialize)]
struct GivenObject<'a> {
    code: String,
    to: &'a str,
    files: u64,
    bytes: u64,
    left_out: u64,
    list_bytes: u64,
    until_ms: u64,
}

/// The output of `receive --json`.
#[derive(Serialize)]
struct ReceivedObject<'a> {
    from: &'a str,
    files: u64,
    bytes: u64,
    as_they_were: u64,
    kept: u64,
    left_out: u64,
    path: &'a str,
}

/// The file or folder to give, and the state of the vault in which it was found.
struct GiftSource {
    reader: Reader,
    /// Its path in the tree.
    key: Bytes,
    entry: Entry,
    /// Describes that state for the user, such as "the present files".
    origin: String,
}

/// Looks `path` up in `source`, which names a snapshot or is [`LIVE_FILES_ID`]. Without a source, the live files are
/// tried first, then the latest backup.
async fn find_source(
    context: &CommandContext<'_>,
    session: &Session,
    state: &State,
    source: Option<&str>,
    path: &OsStr,
) -> anyhow::Result<GiftSource> {
    let is_absent = |error: &SessionError| matches!(error, SessionError::NotFound(_) | SessionError::Path(_));
    let missing = |origin: &str| {
        let path = human::path(path.as_ref());
        NotFoundError(format!("{path} is not in {origin}. Back it up first, or look for it with 'potluck find NAME'"))
    };
    if source.is_none_or(|source| source == LIVE_FILES_ID) {
        let reader = session.reader(state);
        match find(&reader, path).await {
            Err(error) if source.is_none() && is_absent(&error) => {}
            result => {
                let (key, entry) = result?;
                return Ok(GiftSource { reader, key, entry, origin: "the present files".into() });
            }
        }
    }
    let name = source.unwrap_or("latest");
    let all = context.list_snapshots(session, state).await?;
    ensure!(!all.is_empty(), missing("the vault"));
    let snapshot = &pick_for_paths(context.screen, session, &all, name, &[path.into()])?.snapshot;
    let origin =
        format!("the backup of {} on {}", human::name(snapshot.host.as_bytes()), human::date(snapshot.time_ms));
    let reader = session.reader(&state.at(snapshot));
    let (key, entry) = match find_local_path(&reader, path).await {
        Err(error) if is_absent(&error) => return Err(missing(&origin).into()),
        result => result?,
    };
    let gift_path = super::restore::gap_path(&key);
    for gap in session.snapshot_list().gaps(state, snapshot).await.all().iter().filter(|gap| gap.touches(&gift_path)) {
        let plain = format!("That backup has a gap at {}.", human::name(gap.path.as_bytes()));
        context.screen.warn_message(Message::new(plain, format!("that backup has a gap at {}", gaps::format_gap(gap))));
    }
    if same_name(&snapshot.host, session.host()) {
        warn_of_changes(context, &reader, &key).await?;
    }
    Ok(GiftSource { reader, key, entry, origin })
}

/// Warns if the backup has files that were since deleted or changed locally. Users often clean up a folder just before
/// they give it.
async fn warn_of_changes(context: &CommandContext<'_>, reader: &Reader, gift_key: &Bytes) -> Result<(), SessionError> {
    let mut scan = reader.scan(gift_key.clone());
    while let Some((key, entry)) = scan.next().await?.filter(|(key, _)| key == gift_key || gift_key.ends_with(b"/")) {
        let local_size = names::local(&key).and_then(|path| path.metadata().ok()).map(|metadata| metadata.len());
        if entry.kind == EntryKind::File && local_size != Some(entry.size) {
            context.screen.warn_message(Message::plain(format!(
                "the gift has files that you have since deleted or changed, such as /{}. If your friend should not \
                 get them, do not send this code: back up, and give again",
                human::name(&key)
            )));
            break;
        }
    }
    Ok(())
}

/// Creates a gift of `path` for the member `to`. `source` is as for `find_source`. Returns the gift with the sentences
/// to show to the giver.
pub(crate) async fn create_gift(
    context: &CommandContext<'_>,
    session: &Session,
    source: Option<&str>,
    path: &OsStr,
    to: &Recipient,
) -> anyhow::Result<(CreatedGift, Vec<String>)> {
    session.may_remove().map_err(|_| GiftError::NoRight)?;
    let writer = context.begin_transaction(session).await?;
    let GiftSource { reader, key, entry, origin } = find_source(context, session, writer.base(), source, path).await?;
    // Refuse an SQLite database whose journal is beside it, as it would be incomplete alone.
    ensure!(!has_sqlite_journal(&reader, &key, &entry).await?, GiftError::HasLog);
    let what = human::name(&key);
    let gift =
        waiting(context.screen, "the list of the files", Box::pin(giving::give(writer, &reader, (key, entry), to)))
            .await?;
    let mut sentences = vec![format!(
        "{} can receive /{what} until {}: {}, {}, from {origin}.",
        human::name(to.name.as_bytes()),
        human::date(gift.code.until_ms()),
        human::count(gift.files, "file"),
        human::size(gift.bytes),
    )];
    if gift.left_out > 0 {
        sentences.push(format!("Links and special files are left out: {}.", gift.left_out));
    }
    if let Some(needed) = ReceivedGift::obstacle(session).await {
        sentences.push(format!("Some of it may have to wait until {needed}."));
    }
    sentences.push(format!("Send the code in a private message. {IRREVOCABLE_NOTE}"));
    Ok((gift, sentences))
}

pub(crate) async fn give(context: &CommandContext<'_>, args: GiveArgs) -> anyhow::Result<ExitCode> {
    let session = context.open().await?;
    let path = expanded(args.path.into());
    if args.end {
        return end(context, session, &path, &args.to).await;
    }
    let to = Recipient::named(&session, &args.to)?;
    let (gift, sentences) = create_gift(context, &session, args.snapshot.as_deref(), path.as_os_str(), &to).await?;
    let CreatedGift { code, files, bytes, left_out, list_bytes } = gift;
    if context.screen.json {
        let until_ms = code.until_ms();
        let object = GivenObject { code: code.to_string(), to: &to.name, files, bytes, left_out, list_bytes, until_ms };
        context.screen.object(&serde_json::to_value(object)?)?;
    } else {
        context.screen.line(code)?;
        for sentence in &sentences {
            context.screen.note(sentence);
        }
        context.screen.note("Your friend runs: potluck receive CODE --target FOLDER");
    }
    session.close().await;
    Ok(ExitCode::Success)
}

/// Runs `give --end`.
async fn end(context: &CommandContext<'_>, session: Session, path: &Path, to: &str) -> anyhow::Result<ExitCode> {
    let [_, resolved_path] = absolute(path);
    let ended = record::end_gifts(
        &session,
        &[path.as_os_str().as_bytes(), as_stored(&resolved_path).as_os_str().as_bytes()],
        to,
    )
    .await?;
    session.close().await;
    for gift in ended {
        if context.screen.json {
            context.screen.object(&serde_json::json!({ "ended": gift }))?;
        } else {
            context.screen.remark(format!("The next 'potluck prune' ends {gift}. What was received stays."))?;
        }
    }
    Ok(ExitCode::Success)
}

/// Refuses the home folder and its ancestors as a gift's target. The giver chooses the names, and could otherwise add
/// `.ssh` or a program that starts at login.
pub(crate) fn check_target(target: &Path) -> anyhow::Result<()> {
    let mut missing = target.ancestors().take_while(|above| !above.exists());
    ensure!(!missing.any(|part| part.ends_with("..")), failure::plain_usage_error("name the folder without '..'"));
    let home = std::env::home_dir().and_then(|home| canonical(&home).ok());
    let holds_home = home.zip(canonical(target).ok()).is_some_and(|(home, target)| home.starts_with(target));
    let refusal = "a gift does not go straight into your home folder, or above it. Name a folder such as ~/Gifts";
    ensure!(!holds_home, failure::plain_usage_error(refusal));
    Ok(())
}

/// Downloads a gift, showing a progress bar. Returns the statistics and the gift's local path.
pub(crate) async fn fetch(
    context: &CommandContext<'_>,
    session: &Session,
    gift: &ReceivedGift,
    target: &Path,
) -> anyhow::Result<(RestoreStats, PathBuf)> {
    let console = JobReporter::new(context.screen, JobKind::Restore { dry_run: false }, gift.bytes);
    let stats = gift.receive(session, &context.home, target, &console).await.map_err(restore_error)?;
    drop(console);
    if stats.kept > 0 {
        let count = human::count(stats.kept, "file");
        context
            .screen
            .warn(format!("the names of {count} are taken by yours, which stay. To get all, choose an empty folder"));
    }
    if stats.left_out > 0 {
        let when = ReceivedGift::obstacle(session).await.map(|needed| format!(" when {needed}")).unwrap_or_default();
        context.screen.warn(format!("try again{when}. If that does not help, ask {} to give it again", gift.from));
    }
    Ok((stats, target.join(names::to_safe_name(&gift.name))))
}

pub(crate) async fn receive(context: &CommandContext<'_>, args: ReceiveArgs) -> anyhow::Result<ExitCode> {
    let code: GiftCode = match args.code.as_str() {
        "-" => prompt::read_bounded(std::io::stdin().lock())?.parse()?,
        typed => typed.parse()?,
    };
    let target = expanded(args.target);
    check_target(&target)?;
    let session = context.open().await?;
    let start_time = Instant::now();
    let gift =
        waiting(context.screen, "the gift's list of files", Box::pin(ReceivedGift::open(&session, &code))).await?;
    let (stats, local_path) = fetch(context, &session, &gift, &target).await?;
    let RestoreStats { files, bytes, same, kept, left_out, .. } = stats;
    if context.screen.json {
        let path = &local_path.to_string_lossy();
        let object = ReceivedObject { from: &gift.from, files, bytes, as_they_were: same, kept, left_out, path };
        context.screen.object(&serde_json::to_value(object)?)?;
    } else {
        context.screen.remark(format!(
            "received {}{} from {}, {} in {}: {}",
            human::count(files, "file"),
            existing_file_counts(&stats),
            gift.from,
            human::size(bytes),
            human::duration_and_speed(bytes, start_time.elapsed()),
            human::path(&local_path)
        ))?;
    }
    session.close().await;
    Ok(report_omissions(&RestoreStats { left_out: left_out + kept, ..stats }, context.screen))
}
