//! The ways in at a terminal: their questions, and the papers with the words.

use std::path::{Path, PathBuf};
use std::time::Duration;

use potluck_engine::human;
use potluck_engine::message::capital;
use potluck_engine::session::VaultFolder;
use potluck_engine::vault::keys::VaultSecret;
use potluck_engine::vault::sheet::RecoverySheet;
use potluck_proto::human::ByteSize;
use potluck_proto::text::phrase::{self, PhraseError};
use zeroize::Zeroizing;

use crate::cli::context::Context;
use crate::cli::failure::{Interrupted, Usage};
use crate::cli::machine::node_command;
use crate::cli::sheet::{self, NewSheet};
use crate::cli::terminal::words::words_or_sheet;
use crate::cli::terminal::{passphrase, prompt};
use crate::operations::setup::{Answer, Choice, Guide, Listed, ListedBackup, Outlook, Plan, Question};
use crate::system::MachineError;
use crate::system::host::Passphrase;
use crate::system::join::PassphraseUse;
use crate::system::node::OwnNode;

const WAYS: [(Choice, &str); 5] = [
    (Choice::Invited, "I have an invitation."),
    (Choice::Another, "This is another computer of mine."),
    (Choice::Lost, "I have lost my computer, and want my files back."),
    (Choice::Found, "I start a club."),
    (Choice::Replaces, "This computer replaces my old one, which still works."),
];

/// The guide, with the flags that say how it presents things.
pub(super) struct Terminal<'a> {
    pub(super) context: &'a Context<'a>,
    pub(super) yes: bool,
    /// The file with the words of a vault that exists, and the one for a new vault's sheet.
    pub(super) words: Option<&'a Path>,
    pub(super) sheet: Option<&'a Path>,
    /// A founder gets the cluster's key in a file beside the sheet.
    pub(super) writes_key: bool,
    pub(super) no_passphrase: bool,
}

/// The answer to a question, or the default for an empty one.
fn line(question: &str, default: &str) -> anyhow::Result<String> {
    let shown = if default.is_empty() { String::new() } else { format!(" [{default}]") };
    let answer = prompt::ask(&format!("{question}{shown}: "))?.ok_or(Interrupted)?;
    Ok(if answer.is_empty() { default.into() } else { answer.to_string() })
}

/// Asks for one of the numbers from `first` to `last`. Enter means 1, if it `has_default`.
fn number(question: &str, (first, last): (usize, usize), has_default: bool) -> anyhow::Result<usize> {
    loop {
        match line(question, if has_default { "1" } else { "" })?.trim_end_matches('.').parse() {
            Ok(number) if (first..=last).contains(&number) => return Ok(number),
            _ => eprintln!("Type a number from {first} to {last}."),
        }
    }
}

fn way(answer: &mut Answer) -> anyhow::Result<()> {
    (1..).zip(WAYS).for_each(|(number, (_, text))| eprintln!("  {number}  {text}"));
    let way = WAYS[number("Which is it?", (1, WAYS.len()), true)? - 1].0;
    *answer.text = match way {
        Choice::Invited => line("Paste the invitation", "")?,
        Choice::Another => line("Paste the code from your first computer, or press Enter to type your 24 words", "")?,
        Choice::Lost | Choice::Replaces | Choice::Found => String::new(),
    };
    answer.way = Some(way);
    Ok(())
}

fn computer(
    answer: &mut Answer,
    computers: &[Listed],
    (asks_which, asks_theft): (bool, bool),
    replaces: bool,
) -> anyhow::Result<()> {
    if asks_which {
        eprintln!("\nThese computers have backups:");
        for (number, Listed { name, time_ms, bytes, folders, remark, .. }) in (1..).zip(computers) {
            let date = human::date(*time_ms);
            let size = human::size(*bytes);
            let folders = folders.join(", ");
            let remark = remark.map(|remark| format!(" ({remark})")).unwrap_or_default();
            eprintln!("  {number}  {name}{remark}: last on {date}, {size} in {}", human::within(&folders, 200));
        }
        eprintln!("  0  None: this is another computer of mine.");
        let question = if replaces { "Which one does this computer replace?" } else { "Which one is lost?" };
        answer.computer = number(question, (0, computers.len()), computers.len() == 1)?.checked_sub(1);
    }
    let is_lost = !replaces && (!asks_which || answer.computer.is_some());
    answer.yes =
        is_lost && (!asks_theft || prompt::yes("Was it stolen, or infected? Then it is shut out at once.", false)?);
    if answer.yes {
        *answer.text =
            line("When was it last safe? Type a time like 2026-12-19 10:30, or Enter if you do not know", "")?;
    }
    Ok(())
}

/// Offers the backups from before each large loss. `None` stays with the last backup.
fn backup_before_loss(plan: &Plan) -> anyhow::Result<Option<String>> {
    let offers = Vec::from_iter(plan.backups.iter().filter(|backup| backup.lost_after.is_some()));
    eprintln!("\n  1  The last backup, of {}: those files went on purpose.", human::date(plan.time_ms));
    for (number, ListedBackup { time_ms, lost_after, .. }) in (2..).zip(&offers) {
        let files = human::count(lost_after.unwrap_or_default(), "file");
        eprintln!("  {number}  The backup of {}, before the loss of {files}.", human::date(*time_ms));
    }
    // Each choice lacks something that the other has, so Enter chooses none.
    let chosen = number("Which backup do you want?", (1, offers.len() + 1), false)?;
    Ok(chosen.checked_sub(2).map(|at| offers[at].id.clone()))
}

fn plan_text(Plan { name, time_ms, moves, aside, bytes, notes, settings, .. }: &Plan) -> String {
    let moves = String::from_iter(moves.iter().map(|(old, new)| format!("\n  {old}  ->  {new}")));
    format!(
        "\n{} come back from {name}, as they were on {}:{moves}\nNothing here is overwritten. If a file's place is taken, it \
         goes into {aside}.\n{}",
        human::size(*bytes),
        human::date(*time_ms),
        Vec::from_iter(notes.iter().chain(settings).map(ToString::to_string)).join("\n")
    )
}

fn outlook_text(Outlook { need, is_measured, seconds, prospects, premise, .. }: &Outlook) -> String {
    let [slow, fast] = seconds.map(|seconds| human::span(Duration::from_secs(seconds.max(1))));
    let mut text = match need {
        0 => String::new(),
        _ => format!(
            "\nYour folders have {}{}. The first backup takes about {slow} on a line that sends 10 Mbit/s, and {fast} at \
             40.\n",
            if *is_measured { "" } else { "more than " },
            human::size(*need)
        ),
    };
    for prospect in prospects {
        let given = if prospect.given == 0 { "nothing".into() } else { human::size(prospect.given) };
        let files = match prospect.files {
            0 => "only what the others lend you".into(),
            files => format!(
                "about {}, safe from the loss of {}",
                human::size(files),
                human::count(prospect.losses as u64, "machine")
            ),
        };
        let limit = prospect.limit.as_ref().map(|limit| format!("; {} limit that", human::name(limit.as_bytes())));
        text += &format!("  Give {given}, and you can keep {files}{}.\n", limit.unwrap_or_default());
    }
    if premise.is_empty() { text } else { format!("{text}{premise}\n") }
}

fn alone(answer: &mut Answer) -> anyhow::Result<()> {
    eprintln!(
        "\nUntil a friend joins, your backups would lie on the same disk as your files. That protects little: if the disk \
         fails, both are gone.\n  1  Back up now all the same. That helps if you delete a file by mistake.\n  2  Wait for the \
         first friend.\n  3  Give space on another disk."
    );
    match number("What should happen until then?", (1, 3), true)? {
        3 => *answer.text = line("A folder on that disk", "")?,
        chosen => answer.yes = chosen == 2,
    }
    Ok(())
}

/// Reads words until there are 24, or until an empty line.
fn ask_for_cluster_key() -> anyhow::Result<Zeroizing<String>> {
    eprintln!(
        "\nNo other machine can invite this one. To give space and to invite again, type the 24 words of the cluster's \
         key, from your second paper. Or press Enter to do that later:"
    );
    let mut text = Zeroizing::new(String::new());
    while matches!(phrase::read(&text), Err(PhraseError::Count { .. } | PhraseError::Missing(_))) {
        let line = prompt::ask("")?.ok_or(Interrupted)?;
        if line.is_empty() {
            break;
        }
        text = Zeroizing::new(format!("{}{}\n", *text, *line));
    }
    Ok(text)
}

impl Terminal<'_> {
    fn recovery(&self, answer: &mut Answer, plan: &Plan) -> anyhow::Result<()> {
        let screen = self.context.screen;
        let is_short = plan.bytes > plan.free;
        if self.yes {
            screen.remark(plan_text(plan))?
        } else {
            eprintln!("{}", plan_text(plan))
        }
        if !self.yes && plan.asks_backup {
            answer.backup = backup_before_loss(plan)?;
            if answer.backup.is_some() {
                return Ok(());
            }
        }
        if is_short {
            screen.warn(format!("only {} are free there, so the disk will be full first", human::size(plan.free)));
        }
        if !self.yes && is_short {
            *answer.text = line("Type a folder on a larger disk, or press Enter to stay", "")?;
        }
        if !self.yes && answer.text.is_empty() && !plan.commands.is_empty() {
            eprintln!(
                "\nThat computer's nightly backup also had these lines. They can run programs, or delete backups:"
            );
            plan.commands.lines().for_each(|line| eprintln!("    {line}"));
            answer.commands = prompt::yes("Did you write them, and may they run here?", false)?;
        }
        let question =
            if plan.is_shut_out || plan.replaces { "Begin?" } else { "Begin, and shut the lost computer out?" };
        answer.yes = self.yes || !answer.text.is_empty() || prompt::yes(question, true)?;
        Ok(())
    }

    /// Where the cluster's key is written, unless it is shown or stays on this machine.
    fn key_file(&self) -> Option<PathBuf> {
        if !self.writes_key {
            return None;
        }
        let mut name = self.sheet?.as_os_str().to_owned();
        name.push(".cluster");
        Some(name.into())
    }
}

impl Guide for Terminal<'_> {
    type Error = anyhow::Error;

    fn ask(&self, question: &Question<'_>, trouble: Option<&MachineError>) -> anyhow::Result<Answer> {
        let mut answer = Answer::default();
        if let Some(trouble) = trouble {
            eprintln!("{}.", capital(&trouble.to_string()));
        }
        match *question {
            Question::Way => way(&mut answer)?,
            Question::Earlier { name } => {
                eprintln!("{} has backups in this club already.", human::name(name.as_bytes()));
                answer.yes =
                    prompt::yes("Are they yours, and do you have their 24 words? No starts new backups.", true)?;
            }
            Question::Words { .. } => answer.text = words_or_sheet(self.words.filter(|_| trouble.is_none()))?,
            Question::Address if trouble.is_some() => {
                answer.address = line("Another address, or Enter to try again", "")?
            }
            Question::Address => answer.address = line("An address from your sheet (what stands behind the @)", "")?,
            Question::SearchDht { terms } => answer.yes = prompt::yes(&format!("\n{terms}\nSearch there?"), false)?,
            Question::Computer { computers, asks_which, asks_theft, replaces } => {
                computer(&mut answer, computers, (asks_which, asks_theft), replaces)?;
            }
            Question::Recovery(plan) => self.recovery(&mut answer, plan)?,
            Question::Folders { name, folders } => {
                if let Some(name) = name {
                    *answer.text = line("What is your name? The other members see it", name)?;
                }
                if let Some(folders) = folders {
                    let shown = Vec::from_iter(folders.iter().map(|path| human::path(path))).join(", ");
                    let shown = if shown.is_empty() { "none".into() } else { shown };
                    answer.folders = match line("Which folders do you want to keep? Put commas between them", &shown)? {
                        typed if typed == shown => folders.iter().map(|it| it.to_string_lossy().into()).collect(),
                        typed => vec![typed],
                    };
                }
            }
            Question::Link { link, target } => {
                let question =
                    format!("{link} is a link to {target}, outside the folders that you keep. Keep that too?");
                answer.yes = prompt::yes(&question, true)?;
            }
            Question::Disk { folder, bytes, is_likely } => {
                eprintln!("\n{folder} ({}) lay on a disk of its own.", human::size(bytes));
                answer.yes =
                    prompt::yes("Do you still have that disk, unharmed? If not, its files are fetched.", is_likely)?;
            }
            Question::Alone => alone(&mut answer)?,
            Question::Harm { consequences } => answer.yes = prompt::yes(&format!("{consequences}\nGo on?"), false)?,
            Question::Space(outlook) => {
                eprint!("{}", if trouble.is_none() { outlook_text(outlook) } else { String::new() });
                let none = if outlook.may_give_nothing { ", or none" } else { "" };
                let question = format!("How much space do you give? Up to {}{none}", human::size(outlook.free));
                *answer.text = line(&question, &ByteSize(outlook.default).to_string())?;
            }
            Question::ClusterKey => answer.text = ask_for_cluster_key()?,
            Question::Seen => {
                answer.yes = prompt::yes("Potluck has just sent you a test notice. Did you see it?", true)?
            }
            Question::Router => {
                let question = "Friends must reach this machine from outside. May Potluck ask your router for its address \
                                and a port?";
                answer.yes = prompt::yes(question, true)?;
            }
            Question::Dht { terms } => answer.yes = prompt::yes(&format!("\n{terms}\nPublish it?"), false)?,
            Question::Door { forward, has_refused } => {
                if trouble.is_none() {
                    eprintln!(
                        "{}For friends in other houses, {forward}.\nA name from a dynamic DNS service is better than an \
                         address: it still works after your provider has changed that.\nIn a private network such as \
                         Tailscale, forward nothing, and give this machine's address there.",
                        if has_refused { "The router has opened no port. " } else { "" }
                    );
                }
                answer.address = line("Your home's outside name or address [none: only this house]", "")?;
            }
        }
        Ok(answer)
    }

    fn prepare(&self, vault: &VaultFolder) -> anyhow::Result<()> {
        match self.sheet {
            _ if vault.is_set_up() => Ok(()),
            Some(file) => NewSheet::at(file).map(drop),
            None if self.yes => {
                Err(Usage("--yes needs --sheet FILE for the recovery sheet. Nothing was changed".into()).into())
            }
            None => Ok(()),
        }
    }

    fn words(&self, for_locking: bool) -> anyhow::Result<VaultSecret> {
        if for_locking { sheet::ask_for_paper(self.context) } else { self.context.ask_words() }
    }

    fn passphrase(&self, need: PassphraseUse, vault: &VaultFolder, may_ask: bool) -> anyhow::Result<Passphrase> {
        match need {
            PassphraseUse::Opening => passphrase::ask(&self.context.options, vault).map(Some),
            PassphraseUse::Revoking => super::passphrase_if_any(self.context, vault),
            PassphraseUse::Protecting if !self.no_passphrase => passphrase::offer(&self.context.options, may_ask),
            PassphraseUse::Protecting | PassphraseUse::Nothing => Ok(None),
        }
    }

    fn hand_over(&self, sheet: &RecoverySheet, is_new: bool) -> anyhow::Result<bool> {
        let screen = self.context.screen;
        if !is_new && !self.yes {
            screen.remark("\nThe vault's words are the same as before. If you have them, compare your paper.")?;
        }
        match self.sheet {
            Some(file) if holds(file, sheet) => {}
            Some(file) => {
                NewSheet::at(file)?.write(sheet)?;
                screen
                    .remark(format!("The recovery sheet is in {}: print it, and delete the file.", file.display()))?;
            }
            None if self.yes => return Ok(false),
            None => {
                screen.line("")?;
                sheet::show(screen, sheet)?;
                return sheet::ask_for_a_word(screen, sheet);
            }
        }
        Ok(true)
    }

    fn hand_over_key(&self, node: &OwnNode<'_>) -> anyhow::Result<Option<Zeroizing<String>>> {
        let screen = self.context.screen;
        let file = self.key_file();
        if self.yes && file.is_none() {
            screen.remark(format!("Write the cluster's key down too: {}", node_command("show-key", node.data())))?;
            return Ok(None);
        }
        let words = Zeroizing::new(node.cluster_key()?);
        let Some(file) = file else {
            eprintln!(
                "\nThese other 24 words are the cluster's key. They bring back no files, but the right to evict and to \
                 invite. Write them down too.\n{}",
                *words
            );
            return Ok(sheet::is_on_paper(screen, &VaultSecret::from_words(&words)?)?.then_some(words));
        };
        if !std::fs::read(&file).is_ok_and(|earlier| earlier == words.as_bytes()) {
            NewSheet::at(&file)?.write_text(&words)?;
        }
        screen.remark(format!("The cluster's key is in {}: print it too, and delete the file.", file.display()))?;
        Ok(Some(words))
    }
}

/// Whether an earlier run has written this sheet there.
fn holds(file: &Path, sheet: &RecoverySheet) -> bool {
    let text = std::fs::File::open(file).ok().and_then(|file| prompt::read_bounded(file).ok());
    text.and_then(|text| text.parse::<RecoverySheet>().ok()).is_some_and(|found| found.secret == sheet.secret)
}
