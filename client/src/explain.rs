//! Converts errors to `Message`s, which pair the technical text with a *plain* sentence for the web UI.
//!
//! The plain sentence is chosen by the error's type, never by its text. An error of an unknown type gets none; the web
//! UI then shows a generic failure and collapses the text. Code that wants a specific wording fails with a `Message`.

use std::error::Error;
use std::io::{self, ErrorKind};

use potluck_engine::archive::{FileError, PatternError};
use potluck_engine::cluster::join::JoinError;
use potluck_engine::copy::CopyError;
use potluck_engine::local::home::HomeError;
use potluck_engine::message::{Message, sentence};
use potluck_engine::nightly::ProfileError;
use potluck_engine::session::SessionError;
use potluck_engine::session::gifts::GiftError;
use potluck_engine::tasks::TaskError;
use potluck_engine::{ExitCode, human};
use potluck_proto::text::phrase::PhraseError;

use crate::system::{LeaveObstacle, SystemError};

const NO_INVITER: &str = "The club does not answer. Most likely the machine that has invited you is off, or its router \
                          lets nobody in. Your invitation is still good: ask your friend, and try again.";

const STOPPED: &str = "This machine does not serve the club now. Start it first, under Overview.";

/// Formats an error and its causes on one line. Omits a cause that an outer error already quotes.
pub(crate) fn text(error: &(dyn Error + 'static)) -> String {
    let texts = causes(error).map(ToString::to_string);
    texts.reduce(|all, text| if all.contains(&text) { all } else { format!("{all}: {text}") }).unwrap_or_default()
}

/// Returns the message for an `anyhow` error, including a `Message` that was attached as context.
pub(crate) fn failure(error: &anyhow::Error) -> Message {
    let mut sentences = Vec::from_iter(error.downcast_ref::<Message>().map(|context| context.plain.clone()));
    sentences.extend(first_plain(error.as_ref()));
    sentences.dedup();
    build_message(sentences.join(" "), text(error.as_ref()))
}

/// Returns the message for any other error.
pub(crate) fn error(error: &(dyn Error + 'static)) -> Message {
    build_message(first_plain(error).unwrap_or_default(), text(error))
}

fn build_message(plain: String, text: String) -> Message {
    if plain == sentence(&text) { Message::plain(text) } else { Message::new(plain.trim(), text) }
}

fn causes<'a>(error: &'a (dyn Error + 'static)) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    std::iter::successors(Some(error), |&error| error.source())
}

/// Returns the plain sentence of the outermost cause that has one.
fn first_plain(error: &(dyn Error + 'static)) -> Option<String> {
    causes(error).find_map(|cause| {
        // The texts of these errors never contain a command or an id, so they are plain already.
        if cause.is::<PhraseError>() || cause.is::<PatternError>() {
            return own_text(cause);
        }
        (cause.downcast_ref().map(|message: &Message| message.plain.clone()))
            .or_else(|| cause.downcast_ref().and_then(of_setup))
            .or_else(|| cause.downcast_ref().and_then(of_session))
            .or_else(|| cause.downcast_ref().and_then(|error: &TaskError| of_exit(error.exit())))
            .or_else(|| cause.downcast_ref().and_then(of_copy))
            .or_else(|| cause.downcast_ref().and_then(of_gift))
            .or_else(|| cause.downcast_ref().and_then(of_file))
            .or_else(|| cause.downcast_ref().and_then(of_profile))
            .or_else(|| cause.downcast_ref().and_then(of_io))
    })
}

/// Uses the error's own text as its plain sentence.
fn own_text(error: &dyn Error) -> Option<String> {
    Some(sentence(&error.to_string()))
}

/// Returns `what`, followed by the plain sentence of `cause` if it has one.
fn because(what: &str, cause: &(dyn Error + 'static)) -> Option<String> {
    Some(format!("{what} {}", first_plain(cause).unwrap_or_default()).trim().into())
}

/// Returns a generic plain sentence for a class of errors. Each `of_` function below does that for one error type.
fn of_exit(code: ExitCode) -> Option<String> {
    let plain = match code {
        ExitCode::Unavailable => "The machines that answer now are not enough. Try again when more are switched on.",
        ExitCode::Busy => "Potluck is busy with other work on your backups. Try again after it.",
        ExitCode::Damaged => "A part of your backups is damaged, or older than it should be.",
        ExitCode::Keys => "This computer may not do that.",
        ExitCode::Missing => "That is not there.",
        _ => return None,
    };
    Some(plain.into())
}

fn of_io(error: &io::Error) -> Option<String> {
    let plain = match error.kind() {
        ErrorKind::PermissionDenied => "Your user lacks the permission.",
        ErrorKind::ReadOnlyFilesystem => "The disk is read-only.",
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded => "The disk is full.",
        ErrorKind::NotFound => "A file or a folder is missing.",
        ErrorKind::NotADirectory => "A file stands where a folder should be.",
        _ => return None,
    };
    Some(plain.into())
}

fn of_profile(error: &ProfileError) -> Option<String> {
    matches!(error, ProfileError::Invalid(..))
        .then(|| "The file with the nightly backup's settings has a mistake.".into())
}

fn of_file(error: &FileError) -> Option<String> {
    let (FileError::Write(path, why) | FileError::NoSpaceForBoth(path, why)) = error else { return None };
    because(&format!("Potluck cannot write {}.", human::path(path)), why)
}

fn of_gift(error: &GiftError) -> Option<String> {
    match error {
        GiftError::Session(error) => of_session(error),
        GiftError::NoNode => Some("Only a member who gives space to the club can receive a gift.".into()),
        _ => own_text(error),
    }
}

fn of_copy(error: &CopyError) -> Option<String> {
    match error {
        CopyError::Io(path, why) => because(&format!("Potluck cannot write to {}.", human::path(path)), why)
            .map(|it| it + " Choose another place."),
        CopyError::OtherVault(path) => Some(format!("{} holds a copy of other backups.", human::path(path))),
        CopyError::Full(path) | CopyError::TooSmall(path, _) => {
            Some(format!("The disk with {} has too little room.", human::path(path)))
        }
        CopyError::Absent(_) | CopyError::NotEmpty(_) | CopyError::Unknown(_) | CopyError::Busy(_) => own_text(error),
        CopyError::DiskUnresponsive(_) | CopyError::SourceUnresponsive => Some("That disk does not answer.".into()),
        _ => of_exit(error.exit()),
    }
}

fn of_join(error: &JoinError) -> Option<String> {
    let plain = match error {
        JoinError::Unreachable { .. } => NO_INVITER,
        JoinError::ExpiredInvite(_) => return own_text(error),
        JoinError::UsedInvite => "This invitation has been used already. Ask your friend for a new one.",
        JoinError::UnknownInvite | JoinError::NodeInvite => {
            "The club does not know this invitation. Ask your friend for a new one."
        }
        JoinError::ForeignCluster => "The machine at that address belongs to another club.",
        JoinError::UnknownVault => {
            "This club has no backups with these words. Check that they are from your recovery sheet, and not from the \
             paper with the club's key."
        }
        JoinError::Unconfirmed => {
            "The machine at that address cannot prove that it has your backups. Try another member's address, or try \
             again when more machines are on."
        }
        JoinError::Revoked => "This computer was shut out of your backups.",
        JoinError::Refused(_) | JoinError::BadAnswer(_) => "A machine of the club has refused that.",
    };
    Some(plain.into())
}

fn of_session(error: &SessionError) -> Option<String> {
    let plain = match error {
        SessionError::Join(error) => return of_join(error),
        SessionError::Home(HomeError::Io { path, source }) => {
            return because(&format!("Potluck cannot use {}.", human::path(path)), source);
        }
        SessionError::DeviceName { .. } => return own_text(error),
        SessionError::Disconnected(error) if error.revoked => "This computer was shut out of your backups.",
        SessionError::Disconnected(_) => "No machine of your club answers. Check this computer's connection.",
        SessionError::Put(error) if error.is_for_space() => "The disks of the club are full.",
        SessionError::OverQuota(_) | SessionError::TooLarge { .. } => "Your room is too small for that.",
        SessionError::Ended(_) => "The club's founder has ended your backups, so they can only be read.",
        SessionError::NotOwner => "That needs the 24 words of your recovery sheet.",
        SessionError::WrongPhrase => {
            "These are not the words of your recovery sheet. Is it the paper with the club's key?"
        }
        SessionError::KeysUnchanged(_) => "The computer is shut out, but the keys have not changed yet. Do this again.",
        SessionError::NotFound(_) => "Your backups do not have that.",
        _ => return of_exit(error.exit()),
    };
    Some(plain.into())
}

fn of_obstacle(obstacle: &LeaveObstacle) -> &'static str {
    match obstacle {
        LeaveObstacle::Stopped => {
            "This machine does not serve the club now, so it cannot hand its data over. Start it first."
        }
        LeaveObstacle::Alone => "This is the club's only machine.",
        LeaveObstacle::Isolated => "This machine reaches no other one, so it cannot hand its data over.",
        LeaveObstacle::OnlyReachableNode => {
            "No other machine can be reached from outside. Another member must choose “Set the address” first."
        }
        LeaveObstacle::Needed { up, all, .. } if up < all => {
            "Too few machines with room would remain to keep all spare copies apart. Have all of them switched on first."
        }
        LeaveObstacle::Needed { .. } => {
            "Too few machines with room would remain to keep all spare copies apart. Have one more invited first."
        }
    }
}

fn of_node(failure: potluck_node::admin::FailureKind) -> Option<&'static str> {
    use potluck_node::admin::FailureKind;
    Some(match failure {
        FailureKind::NoAnswer => STOPPED,
        FailureKind::TooFewNodes => "Too few machines are on for that. Try again when more than half of them are.",
        FailureKind::OutdatedNodes => "Some machines run too old a Potluck for that. Ask their owners to upgrade.",
        FailureKind::WrongKey => "These are not the words of the club's key.",
        FailureKind::NoChoice => "This club cannot choose, as it has too many machines, or some with an old Potluck.",
        FailureKind::InviterUnreachable => NO_INVITER,
        FailureKind::InviteRefused => {
            "This invitation has run out, was cancelled, or has been used. Ask for a new one."
        }
        FailureKind::UnusableDisk => "Potluck cannot use that disk.",
        FailureKind::SmallDisk => "That disk is too small for what this machine holds. Nothing was moved.",
        FailureKind::Other => return None,
    })
}

fn of_setup(error: &SystemError) -> Option<String> {
    let plain = match error {
        // Their causes follow in the chain. A child process provides only text.
        SystemError::Session(_) | SystemError::Io(_) | SystemError::Profile(_) | SystemError::Process(_) => {
            return None;
        }
        SystemError::Node(error) => of_node(error.kind)?,
        SystemError::Step(what, cause) => return because(&what.plain, cause.as_ref()),
        SystemError::Refused(message) | SystemError::Unparsable(message) | SystemError::Unreachable(message) => {
            &message.plain
        }
        SystemError::CannotLeave(obstacle) => return Some(format!("{} Nothing was changed.", of_obstacle(obstacle))),
        SystemError::NoAddress
        | SystemError::NoBackupBefore
        | SystemError::NotBegun
        | SystemError::FounderGivesNothing
        | SystemError::NothingSetUp
        | SystemError::UnreadBackup => return own_text(error),
        SystemError::WhichComputer(_) | SystemError::WhichBackup(_) => "That backup is not there any more.",
        SystemError::RecoveryBegun => "A recovery was begun here, and must go on first.",
        SystemError::RecoveryRuns => "Your files are still coming back. Pause that first.",
        SystemError::NoRights(_) | SystemError::NoSudo(_) => {
            "Giving space needs an administrator's password, and the system has not got it. Try again, or give no space \
             for now."
        }
        SystemError::HasTimer => "An older Potluck's timer still makes the backups on this computer.",
        SystemError::NoHome | SystemError::UnderSudo => "Start Potluck as the user whose files it is to keep.",
        SystemError::NodeOfOtherCluster | SystemError::VaultOfOtherCluster(_) => {
            "This computer belongs to another club. Nothing was changed."
        }
        SystemError::Joined | SystemError::OtherNode(_) => "This computer is in a club already.",
        SystemError::NotInvited | SystemError::SpaceWithoutInvitation | SystemError::NoVaultYet => {
            "That needs an invitation. Ask the club's founder for one."
        }
        SystemError::SpaceWithoutClusterKey => "That needs the 24 words of the club's key.",
        SystemError::NoContainer => "The container “node” does not run. Start it, and try again.",
        SystemError::NoNode => "This computer gives no space.",
        SystemError::Stopped => STOPPED,
        SystemError::DoesNotStart(_) | SystemError::ServiceDoesNotStart => {
            "The part of Potluck that serves the club does not start."
        }
        SystemError::DoesNotStop(_) | SystemError::StartedOtherwise(_) => {
            "The part of Potluck that serves the club cannot be stopped from here."
        }
        SystemError::Leaving(_) => "This machine is leaving the club, or has left it.",
        SystemError::NoVaultChosen => "This computer has backups in several clubs, and none is chosen.",
        SystemError::VaultRemains => "Not all backups are deleted yet, so this machine stays. Try again.",
        SystemError::NotLeft => "This machine has not handed all its data over yet. Leave it on, and try again.",
    };
    Some(plain.into())
}

#[cfg(test)]
mod tests {
    use anyhow::Context;

    use super::*;

    #[test]
    fn a_folder_that_cannot_be_written_is_named_with_its_cause() {
        let denied = CopyError::Io("/mnt/My Passport".into(), ErrorKind::PermissionDenied.into());
        let message = failure(&denied.into());
        let plain = "Potluck cannot write to /mnt/My Passport. Your user lacks the permission. Choose another place.";
        assert_eq!((&message.plain[..], message.has_details), (plain, true));
    }

    #[test]
    fn a_message_is_kept_and_an_unknown_error_gets_no_plain_sentence() {
        let refusal = Message::plain("there is no folder Wedding 20240714");
        assert_eq!(failure(&refusal.clone().into()), refusal);
        assert_eq!(failure(&None::<()>.context(refusal.clone()).unwrap_err()), refusal);
        let with_cause =
            Err::<(), _>(io::Error::from(ErrorKind::StorageFull)).context(Message::plain("it is not saved"));
        assert_eq!(failure(&with_cause.unwrap_err()).plain, "It is not saved. The disk is full.");
        assert_eq!(failure(&anyhow::anyhow!("run 'potluck check'")), Message::details_only("run 'potluck check'"));
    }
}
