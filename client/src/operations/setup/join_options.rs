//! Asks the setup wizard's remaining questions, in this order: name and folders, space, recovery phrase, passphrase and
//! reachability. A question is skipped if a flag has answered it. The computer is not changed yet.
//!
//! The inputs are the flags (`SetupOptions`), the answers so far (`EarlyAnswers`), and what was found on this computer
//! (`LocalSetup`). The output is the final choices (`JoinOptions`).
//!
//! To *lock* a vault is to remove its recovery phrase from this computer. The *sheet* is the paper with that phrase. A
//! *passphrase* is something else: it encrypts the local key file.

use std::path::PathBuf;

use potluck_node::admin::Setting;
use potluck_proto::human::ByteSize;

use super::folders::{FolderChoice, ProfileKind};
use super::prompter::{Prompter, Wizard};
use super::{EarlyAnswers, SetupOptions, folders, reachability, space};
use crate::system::error::SystemError;
use crate::system::join::{JoinOptions, LocalSetup, Locking, NewDisks, PassphraseUse};

/// Asks for everything that the options leave open, and returns the final choices.
pub(super) fn complete_options<P: Prompter>(
    wizard: &Wizard<'_, P>,
    options: &SetupOptions,
    local_setup: &LocalSetup<'_>,
    answers: &mut EarlyAnswers,
) -> Result<JoinOptions, P::Error> {
    let mut disks: Vec<PathBuf> =
        options.disks.iter().map(|disk| folders::resolve_disk(disk)).collect::<Result<_, _>>()?;
    let FolderChoice { name, folders, excluded } = choose_name_and_folders(wizard, options, local_setup, answers)?;
    answers.name = name;
    let excluded_paths = [&options.secret_files[..], &excluded].concat();
    let folders = review_folders(wizard, options, local_setup, folders, &excluded_paths)?;

    // A founder whose node would share a disk with the files may choose to back up only once a second node has joined.
    // The founder may also choose another disk, which is added to `disks`.
    let awaits_second_node = space::resolve_shared_disk(wizard, local_setup, &folders, &mut disks)?;
    let new_disks = NewDisks { folders: &disks, moves_shards: options.moves_shards };
    let space = match options.space {
        Some(flag_value) => check_space_flag(local_setup, new_disks, flag_value)?,
        None if local_setup.may_have_node() => {
            space::choose(wizard, local_setup, new_disks, &folders, &excluded, answers)?
        }
        None => ByteSize(0),
    };
    space::confirm_change(wizard, local_setup, space)?;

    // This run shows the phrase if the sheet is still to be delivered, and there is a user or a file to receive it.
    let shows_phrase = local_setup.shows_sheet()? && (wizard.is_interactive || options.writes_sheet);
    obtain_recovery_phrase(wizard, options, local_setup, shows_phrase)?;
    let locking = choose_locking(options, local_setup, shows_phrase);
    let passphrase = choose_passphrase(wizard, local_setup, answers, &folders, locking)?;

    let mut settings = options.settings.clone();
    // A member's name is stored as the zone of their nodes.
    settings.extend(answers.name.clone().map(|name| (Setting::Zone, name)));
    settings.extend(reachability::ask_port_mapping(wizard, local_setup, options)?);
    settings.extend(reachability::ask_founder_about_dht(wizard, local_setup, options)?);
    let SetupOptions { moves_shards, time, .. } = *options;
    Ok(JoinOptions {
        space,
        disks,
        moves_shards,
        settings,
        folders,
        time,
        passphrase,
        locking,
        excluded_paths,
        awaits_second_node,
    })
}

/// Validates the value of `--space`.
fn check_space_flag(
    local_setup: &LocalSetup<'_>,
    disks: NewDisks<'_>,
    offer: ByteSize,
) -> Result<ByteSize, SystemError> {
    match offer {
        ByteSize(0) if local_setup.is_founding() => Err(SystemError::FounderGivesNothing),
        ByteSize(1..) if !local_setup.may_have_node() => Err(SystemError::SpaceNeedsInvite),
        _ => space::accept_from_flag(local_setup, disks, offer),
    }
}

/// Decides whether to lock the vault. Without a flag, that is done only if this run shows the recovery phrase.
fn choose_locking(options: &SetupOptions, local_setup: &LocalSetup<'_>, shows_phrase: bool) -> Locking {
    match options.lock {
        Some(true) => Locking::Yes,
        // Locking a vault that was set up without this wizard could shut out other programs that use it.
        None if shows_phrase && !local_setup.has_vault_set_up_without_wizard() => Locking::IfPhraseSaved,
        _ => Locking::No,
    }
}

/// Asks for the passphrase if the setup needs one, unless it was already given to open an existing vault.
fn choose_passphrase<P: Prompter>(
    wizard: &Wizard<'_, P>,
    local_setup: &LocalSetup<'_>,
    answers: &EarlyAnswers,
    backup_folders: &[PathBuf],
    locking: Locking,
) -> Result<crate::system::host::Passphrase, P::Error> {
    let purpose = local_setup.passphrase_use(backup_folders, locking)?;
    if let Some(opened_vault) = &answers.opened_vault {
        return Ok(opened_vault.passphrase.clone());
    }
    if matches!(purpose, PassphraseUse::Nothing) {
        return Ok(None);
    }
    let may_choose_new = wizard.is_interactive && locking == Locking::No;
    wizard.prompter.passphrase(purpose, &local_setup.vault, may_choose_new)
}

/// Asks for the member's name unless an invite or a flag has it, and for the folders unless a flag or a recovered
/// computer names them.
fn choose_name_and_folders<P: Prompter>(
    wizard: &Wizard<'_, P>,
    options: &SetupOptions,
    local_setup: &LocalSetup<'_>,
    answers: &mut EarlyAnswers,
) -> Result<FolderChoice, P::Error> {
    // An invite's zone is the name of the invited member.
    let is_invite_anonymous = answers.cluster.as_ref().is_some_and(|cluster| cluster.zone.is_empty());
    let has_name_flag = options.settings.iter().any(|(setting, _)| *setting == Setting::Name);
    let asks_name = (local_setup.is_founding() || is_invite_anonymous) && !has_name_flag;
    let preset_folders = match &options.folders {
        Some(paths) => Some(paths.iter().map(|path| folders::resolve_folder(path)).collect::<Result<Vec<_>, _>>()?),
        None => answers.opened_vault.as_mut().and_then(|vault| vault.folders.take()),
    };
    folders::choose(wizard, asks_name, preset_folders, local_setup.current_folders()?)
}

/// Checks that the chosen `folders` can be saved, and offers to add the targets of their symlinks. Returns all folders.
fn review_folders<P: Prompter>(
    wizard: &Wizard<'_, P>,
    options: &SetupOptions,
    local_setup: &LocalSetup<'_>,
    folders: Vec<PathBuf>,
    excluded_paths: &[PathBuf],
) -> Result<Vec<PathBuf>, P::Error> {
    // Only `--no-folders` may end a hand-written backup. An empty answer to the question must not.
    if folders.is_empty() && options.folders.is_none() {
        folders::refuse_to_end_custom_backup(&local_setup.vault)?;
    }
    if folders::check_profile(&local_setup.vault, &folders, excluded_paths)? == ProfileKind::HandEdited {
        return Ok(folders);
    }
    let folders = folders::with_link_targets(local_setup.host(), wizard, folders)?;
    folders::report_default_exclusions(local_setup.host(), &local_setup.vault, &folders)?;
    Ok(folders)
}

/// Obtains the recovery phrase if this run needs it, and keeps it for the later steps. `shows_phrase` is set if this
/// run will display the phrase, so that locking does not need the user to enter it.
fn obtain_recovery_phrase<P: Prompter>(
    wizard: &Wizard<'_, P>,
    options: &SetupOptions,
    local_setup: &LocalSetup<'_>,
    shows_phrase: bool,
) -> Result<(), P::Error> {
    let is_needed_for_locking = options.lock == Some(true)
        && !shows_phrase
        && !local_setup.vault.is_locked_without_passphrase().map_err(SystemError::from)?;
    let entered_phrase = local_setup.host().recovery_phrase;
    if entered_phrase.get().is_some() {
        return Ok(());
    }
    if is_needed_for_locking
        || options.has_phrase
        || (wizard.is_interactive && local_setup.needs_phrase_for_new_node()?)
    {
        let phrase = wizard.prompter.ask_phrase_of_local_vault(is_needed_for_locking)?;
        entered_phrase.get_or_init(|| phrase);
    }
    Ok(())
}
