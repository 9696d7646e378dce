//! The help: one screen for everyday commands, `--help all` for the rest, and the manual pages.

use std::ffi::OsString;
use std::fmt::Write as _;
use std::path::Path;

use anyhow::Context as _;
use clap::Command;
use clap::error::{ContextKind, ContextValue};
use potluck_engine::ExitCode;

/// The first screen's commands, with words for a newcomer.
const EVERYDAY: [(&str, &str); 15] = [
    ("join", "Set this computer up: with an invitation, or as another of yours"),
    ("found", "Start a new cluster on this machine"),
    ("recover", "Lost your computer? Get its files back with your 24 words"),
    ("invite", "Print a token for a friend"),
    ("status", "Is the data safe? When was the last backup?"),
    ("open", "Your page: find files, put them back, change the settings"),
    ("pause", "Let backups wait for a while"),
    ("backup", "Back up folders now"),
    ("snapshots", "List the backups"),
    ("find", "Search all backups for a file"),
    ("restore", "Get files back"),
    ("mount", "Use the vault and its backups as a folder"),
    ("drill", "Prove that files come back"),
    ("leave", "Take this machine out of its cluster"),
    ("demo", "See it work, on this machine alone"),
];

/// All commands by subject, for `--help all`.
const GROUPS: [(&str, &str); 8] = [
    ("Setting up", "join found recover invite leave agent notify pause resume"),
    ("Looking", "status gaps open stats cluster dashboard"),
    ("Backups", "backup snapshots find diff restore copy dump drill tag run schedule"),
    ("Between members", "give receive"),
    ("Space and health", "forget prune undelete check"),
    ("Present files", "put get cat ls stat cp mv rm mount umount serve"),
    ("Keys and devices", "vault device"),
    ("Other", "node demo completions"),
];

/// The heading of the options that [`super::options::Options`] gives to every command.
pub(super) const COMMON: &str = "Options of all commands";

const SEE_COMMON: &str = "'potluck --help all' lists the options that all commands take.";

const PATHS: &str = "Paths in the vault are written like photos/2026/cat.jpg, with or without a slash in front.";

/// The command line with everything on its first page.
pub(super) fn whole(command: Command) -> Command {
    command.after_help(format!("{}\n\n{PATHS}", ExitCode::help())).mut_subcommands(without_common)
}

/// The page of `--help all`.
pub(super) fn all(command: Command) -> String {
    let mut page =
        format!("{}\n\nUsage: potluck [OPTIONS] <COMMAND>\n\n", command.get_about().cloned().unwrap_or_default());
    for (heading, names) in GROUPS {
        let group = Command::new("potluck").disable_help_subcommand(true).help_template("{subcommands}");
        let members = names.split(' ').filter_map(|name| command.find_subcommand(name).cloned());
        let mut group = group.subcommands(members.zip(0..).map(|(member, place)| member.display_order(place)));
        page += &format!("{heading}:\n  {}\n\n", group.render_help().to_string().trim());
    }
    let mut rest = whole(command).mut_subcommands(|command| command.hide(true)).disable_help_subcommand(true);
    rest = rest.help_template("{all-args}{after-help}");
    page + &rest.render_help().to_string()
}

/// The command line as it is parsed.
pub(super) fn brief(command: Command) -> Command {
    let mut page = "Potluck: backups on your friends' machines, encrypted and self-repairing\n\n".to_string();
    page.push_str("Usage: potluck [OPTIONS] <COMMAND>\n\n");
    for (name, what) in EVERYDAY.iter().filter(|(name, _)| command.find_subcommand(name).is_some()) {
        // Writing to a String cannot fail.
        let _ = writeln!(page, "  {name:<11}{what}");
    }
    page.push_str("\n'potluck COMMAND --help' explains a command.\n");
    page.push_str("'potluck --help all' lists all commands, their common options and exit codes.");
    whole(command).override_help(page)
}

fn without_common(command: Command) -> Command {
    let is_common = |argument: &clap::Arg| argument.get_help_heading() == Some(COMMON);
    if !command.get_arguments().any(is_common) {
        return command.mut_subcommands(without_common);
    }
    let after = command.get_after_help().map_or(SEE_COMMON.into(), |own| format!("{own}\n\n{SEE_COMMON}"));
    command.mut_args(|argument| if is_common(&argument) { argument.hide(true) } else { argument }).after_help(after)
}

/// Words that people try, for the command that they mean.
const MEANT: [(&str, &str); 8] = [
    ("setup install init start login", "join"),
    ("uninstall quit", "leave"),
    ("search", "find"),
    ("list backups history versions", "snapshots"),
    ("page ui gui web settings config", "open"),
    ("stop", "pause"),
    ("verify test", "check"),
    ("version", "--version"),
];

/// Lets the error for an unknown command name the commands that have this name further down, or this meaning.
pub(super) fn with_tip(mut error: clap::Error, command: &Command) -> clap::Error {
    let Some(typed) = error.get(ContextKind::InvalidSubcommand).map(|typed| typed.to_string().to_lowercase()) else {
        return error;
    };
    let is_it = |command: &&Command| !command.is_hide_set() && command.get_name() == typed;
    let groups = command.get_subcommands().filter(|it| !it.is_hide_set() && it.get_subcommands().any(|it| is_it(&it)));
    let mut meant = Vec::from_iter(command.get_subcommands().filter(is_it).map(|_| typed.clone()));
    meant.extend(MEANT.iter().filter(|(words, _)| words.split(' ').any(|word| word == typed)).map(|it| it.1.into()));
    if meant.is_empty() {
        meant.extend(groups.map(|group| format!("{} {typed}", group.get_name())));
    }
    if !meant.is_empty() {
        error.remove(ContextKind::SuggestedSubcommand);
        let tips = meant.iter().map(|words| format!("you may mean 'potluck {words}'").into());
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(tips.collect()));
    }
    error
}

/// Whether these arguments, without the program's name, ask for the whole help.
pub(super) fn wants_all(arguments: &[OsString]) -> bool {
    matches!(arguments, [help, all] if ["--help", "-h", "help"].iter().any(|word| help == word) && all == "all")
}

/// Writes a manual page for each command.
pub(super) fn write_pages(command: Command, folder: &Path) -> anyhow::Result<()> {
    let written = std::fs::create_dir_all(folder).and_then(|()| clap_mangen::generate_to(whole(command), folder));
    written.with_context(|| format!("cannot write the manual pages into {}", folder.display()))
}
