//! `potluck vault recover`: gets a vault back from its sheet, and locks a thief out.

use std::io::IsTerminal;
use std::path::PathBuf;

use anyhow::Context as _;
use clap::Args;
use potluck_engine::cluster::address::NodeAddress;
use potluck_engine::cluster::join::JoinError;
use potluck_engine::local::home::VaultFolder;
use potluck_engine::message::{Message, Remedy};
use potluck_engine::session::{Session, SessionError, State};
use potluck_engine::tasks::theft::{Exposure, LockedOut, Theft};
use potluck_engine::tasks::waiting;
use potluck_engine::{ExitCode, dates, human};
use serde_json::json;

use super::{Keeping, named_folder, new_folder, protection, show_found};
use crate::cli::backups::undelete::tell_undone;
use crate::cli::context::Context;
use crate::cli::failure::Usage;
use crate::cli::mount::staged;
use crate::cli::options::Options;
use crate::cli::sheet::Paper;
use crate::cli::terminal::exposure::tell_of_search;
use crate::cli::terminal::screen::Screen;
use crate::cli::terminal::words::read_words;
use crate::cli::terminal::{passphrase, prompt};

#[derive(Debug, Args)]
pub(crate) struct Recover {
    /// File with the recovery sheet; omit it or give - to type or paste the sheet
    #[arg(long, value_name = "FILE")]
    sheet: Option<PathBuf>,
    /// The present address or name of any member. With it, the sheet's 24 words are enough
    #[arg(long, value_name = "ADDRESS")]
    pub(super) at: Option<NodeAddress>,
    /// The old machine was stolen or infected: revoke it, change the keys, and bring back what was deleted. This also
    /// works on another machine that has the vault already
    #[arg(long)]
    stolen: bool,
    /// When that machine was last safe. Default: all that was deleted in the last 30 days comes back
    #[arg(long, value_name = "TIME", value_parser = dates::parse, requires = "stolen")]
    since: Option<u64>,
    /// A device of that machine, as 'potluck device list' shows it; may be repeated. Default with --yes: those of all
    /// your other machines
    #[arg(long, value_name = "NAME", requires = "stolen")]
    device: Vec<String>,
    /// Ask nothing about a theft
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    keeping: Keeping,
    #[command(flatten)]
    pub(super) options: Options,
}

pub(super) async fn recover(context: &Context<'_>, args: Recover) -> anyhow::Result<ExitCode> {
    let screen = context.screen;
    let asks = !args.yes && std::io::stdin().is_terminal();
    if args.stolen && !args.yes && !asks {
        return Err(Usage("there is no terminal for the questions: add --yes. Nothing was changed".into()).into());
    }
    let folder = named_folder(context, &args.keeping)?;
    let file = args.sheet.as_deref().or(context.options.words.as_deref());
    let (session, passphrase, found) = if args.stolen && folder.is_set_up() {
        let own = Context { vault: Some(folder.name().into()), ..context.at(None) };
        let passphrase = own.passphrase()?;
        let session = own.open_with(passphrase.clone()).await?;
        session.access().unlock(read_words(file)?)?;
        (session, passphrase, None)
    } else {
        let folder = new_folder(context, &args.keeping)?;
        let paper = Paper::read(context, file)?;
        // A slip here must not cost the 24 words that were just typed.
        let passphrase =
            if args.keeping.no_passphrase { None } else { passphrase::offer(&context.options, !args.yes)? };
        let found = paper.recover(context, folder, protection(&passphrase)).await;
        if matches!(found, Err(SessionError::Join(JoinError::Unreachable { .. }))) {
            context.screen.warn(
                "a machine that has moved or was set up anew is found with --at ADDRESS. That needs a member whose \
                 port is open, or a machine in this house. On a friend's machine, 'potluck cluster status' lists \
                 them as 'open'",
            );
        }
        let (session, recovered) = found?;
        staged::rescue_stranded(context, &session).await;
        (session, passphrase, Some(recovered.state))
    };
    let is_stolen = args.stolen || (asks && prompt::yes("Was the old machine stolen, or infected?", false)?);
    if is_stolen || session.access().guard().was_locked {
        match waiting(screen, "nodes to list this machine", session.access().lock(protection(&passphrase))).await {
            Ok(()) => screen.remark("This machine is locked: it does not keep the words.")?,
            // Without a quorum, the nodes that are up can still take the revocations.
            Err(SessionError::NoQuorum(_)) if is_stolen && session.access().guard().was_locked => {
                screen.warn("this machine has the words until this command succeeds")
            }
            Err(why) if is_stolen => return Err(anyhow::Error::new(why).context(NOT_OUT)),
            Err(why) => screen.warn(format!("this machine has the words until 'potluck vault lock' succeeds ({why})")),
        }
    }
    let out = if is_stolen { Some(lock_out(context, &session, &args, asks).await?) } else { None };
    let state: State = match found {
        Some(state) if !is_stolen => state,
        _ => context.state(&session, false).await?,
    };
    show_found(context, &session, &state).await?;
    if !out.as_ref().is_some_and(|out| out.secret_exposed) {
        screen.remark(
            "'potluck recover' puts a lost computer's files and settings here. 'potluck join' only sets up backups.",
        )?;
    }
    let code = out.map_or(Ok(ExitCode::Success), |out| tell_of_theft(screen, session.folder(), &out))?;
    session.close().await;
    Ok(code)
}

const NOT_OUT: &str = "the vault is on this machine, but this is NOT finished. If the stolen node is missed, the \
                       founder runs 'potluck node lost NAME'. Then run 'potluck vault recover --stolen' again";

async fn lock_out(context: &Context<'_>, session: &Session, args: &Recover, asks: bool) -> anyhow::Result<LockedOut> {
    let theft = Theft::survey(session).await?;
    let mut stolen = args.device.clone();
    for device in theft.devices().filter(|_| args.device.is_empty()) {
        let question =
            format!("Was the device {}, set up {}, on it?", device.name, human::date(device.cert.issued_ms()));
        let is_likely = Theft::suspects(device);
        if if asks { prompt::yes(&question, is_likely)? } else { is_likely } {
            stolen.push(device.name.clone());
        }
    }
    let question = "When was it last safe? Type a time like 2026-12-19 10:30, or Enter if you do not know: ";
    let since = match args.since {
        None if asks => prompt::until(question, None, |answer| dates::parse(answer).map(Some))?,
        given => given,
    };
    let mut out = Box::pin(theft.lock_out(stolen, since, context.screen)).await.context(NOT_OUT)?;
    let found =
        waiting(context.screen, "a search of the vault for its words", Box::pin(Exposure::search(session))).await;
    out.secret_exposed |= found.as_ref().is_ok_and(|found| !found.files.is_empty());
    tell_of_search(context.screen, found, since.is_some());
    Ok(out)
}

pub(crate) fn tell_of_theft(screen: &Screen, vault: &VaultFolder, out: &LockedOut) -> anyhow::Result<ExitCode> {
    if screen.json {
        screen.object(&json!(out))?;
    }
    screen.remark(match &out.revoked[..] {
        [] => "\nNo device was left to revoke.".into(),
        names => format!("\nRevoked: {}. What is stored from now on has new keys.", names.join(", ")),
    })?;
    if !out.remaining.is_empty() {
        screen.remark(format!(
            "These keep their access, until 'potluck device revoke NAME': {}.",
            out.remaining.join(", ")
        ))?;
    }
    let code = match &out.undone {
        Some(undone) => tell_undone(screen, undone)?,
        None => {
            screen.warn("no machine that is up keeps a history, so nothing was brought back: try 'potluck undelete'");
            ExitCode::LeftOut
        }
    };
    let [evict, words, missing] = theft_advice(vault, out);
    screen.remark(evict)?;
    if out.secret_exposed {
        screen.warn(words)
    } else {
        screen.remark(words)?
    }
    screen.remark(missing)?;
    Ok(code)
}

/// The steps that remain after a theft, in their order: the stolen machine's node, the words, and what is missing.
pub(crate) fn theft_advice(vault: &VaultFolder, out: &LockedOut) -> [Message; 3] {
    [eviction(vault, out), new_words(vault, out), still_missing(out)]
}

fn eviction(vault: &VaultFolder, out: &LockedOut) -> Message {
    let (label, id) = out.node.clone().unwrap_or_else(|| ("a node".into(), "NAME".into()));
    let mut text = format!(
        "If {} ran on that machine, the founder now runs 'potluck node evict {id}' on the founder's machine. If that is \
         the stolen one, follow \"A stolen founder\" in the manual's page on theft. It needs the cluster's 24 words.",
        human::name(label.as_bytes())
    );
    let mut guests = String::new();
    if !out.admitted.is_empty() {
        let names = human::name(out.admitted.join(", ").as_bytes());
        guests = format!("It has admitted {names}. Is any of them the thief's?");
        text += &format!("\n{guests}");
    }
    let table = vault.known_members().ok();
    let node = table.iter().flat_map(|table| table.names().labels().into_keys()).find(|it| it.short() == id);
    let Some((node, table)) = node.zip(table.as_ref()) else {
        return Message::new(
            "If the stolen computer gave space, ask the founder to remove its machine from the club.",
            text,
        );
    };
    let name = table.names().plain_label(&node);
    let step = match table.losses().is_stolen(&node) {
        true => {
            format!(
                "{name} can no longer open your backups. But it is still one of the club's machines, so Potluck has \
                 asked the founder to shut it out of the club too."
            )
        }
        false => format!("If your machine {name} was the stolen computer, ask the founder to remove it from the club."),
    };
    let plain =
        format!("{step} If you have the founder's paper with the club's key, you can do that here yourself. {guests}");
    Message::new(plain.trim_end(), text).offering(&Remedy::EvictMachine { node })
}

fn new_words(vault: &VaultFolder, out: &LockedOut) -> Message {
    const DANGER: &str = "the thief has your 24 words, and can still read and delete everything";
    let advice = format!(
        "{DANGER}. Then move into a vault with new words, with a token from the founder: 'potluck vault create TOKEN \
         --name new', then 'potluck vault move --vault {} --to new'",
        vault.name()
    );
    let cure = "In that case, move your backups to new words.";
    let message = match out.secret_exposed {
        true => Message::new(
            format!(
                "One of your computers seems to have stored the words. If that is the stolen one, {DANGER}. {cure}"
            ),
            format!(
                "it seems that a machine of this vault was never locked, or could read the words. If that is the stolen \
                 one, {advice}"
            ),
        ),
        false => Message::new(
            format!(
                "If your recovery sheet was stolen too, or you kept it as a file on that computer, {DANGER}. {cure}"
            ),
            format!("If your 24 words were stored on the stolen computer, {advice}."),
        ),
    };
    message.offering(&Remedy::NewWords)
}

fn still_missing(out: &LockedOut) -> Message {
    let (Some(undone), Some(snapshots)) = (&out.undone, out.still_missing) else {
        let doubt = "It is not known whether anything is still missing";
        let plain = format!("{doubt}. Look at the deleted files when more machines are on.");
        return Message::new(plain, format!("{doubt}: run this again when more machines are up."))
            .offering(&Remedy::FindDeleted);
    };
    let mut missing = Vec::from_iter(out.still_lost.iter().map(|large| large.text()));
    missing
        .extend((undone.unreadable > 0).then(|| format!("{} of the history", human::count(undone.unreadable, "part"))));
    missing.extend((snapshots > 0).then(|| {
        format!("{} from before that time, which 'potluck undelete' lists", human::count(snapshots, "snapshot"))
    }));
    match missing.is_empty() {
        true if undone.snapshots + undone.files > 0 => Message::new(
            "The recovery has undone recent removals from your backups, as they may have been the thief's. If one was \
             yours, you can repeat it under “Find files”.",
            "No backup is missing now. All recent deletions are undone, as they may have been the thief's. If one was \
             yours, repeat it.",
        ),
        true => Message::new("The thief has deleted none of your backups.", "No backup is missing now."),
        false => Message::new(
            "Some of what was deleted has not come back.",
            format!("Still missing: {}.", missing.join("; ")),
        )
        .offering(&Remedy::FindDeleted),
    }
}
