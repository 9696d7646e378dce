//! Maps errors to exit codes and messages.

use std::io::ErrorKind;

use potluck_engine::copy::CopyError;
use potluck_engine::message::Message;
use potluck_engine::nightly::ProfileError;
use potluck_gateway::SetupError;

use super::advice;
use crate::archive::PatternError;
use crate::machine::MachineError;
use crate::session::gifts::GiftError;
use crate::session::{SessionError, UpdateError};
use crate::tasks::TaskError;
use crate::vault::VaultError;
use crate::{ExitCode, explain};

/// The arguments are invalid.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(super) struct Usage(pub(super) String);

/// A token or recovery sheet is garbled.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(super) struct NoKey(pub(super) String);

/// No usable passphrase was given.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(super) struct NoPassphrase(pub(super) String);

/// Something that the user named does not exist.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(super) struct Missing(pub(super) String);

/// The command needs a definite answer from the cluster and did not get one.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(super) struct NotCertain(pub(super) String);

/// The user pressed Ctrl-C at a prompt.
#[derive(Debug, thiserror::Error)]
#[error("interrupted")]
pub(super) struct Interrupted;

/// How the program ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Failure {
    /// The exit code.
    pub(super) code: ExitCode,
    /// The reader closed the pipe, as `head` does, so no error is printed.
    pub(super) silent: bool,
}

impl Failure {
    pub(super) fn of(error: &anyhow::Error) -> Self {
        for cause in error.chain() {
            // An invalid vault path is a usage error, wherever it was noticed.
            if let Some(SessionError::Vault(VaultError::Path(_))) = cause.downcast_ref::<SessionError>() {
                return Self { code: ExitCode::Usage, silent: false };
            }
            if let Some(error) = cause.downcast_ref::<SessionError>() {
                return Self { code: error.exit(), silent: false };
            }
            match cause.downcast_ref::<TaskError>() {
                Some(TaskError::Io(error) | TaskError::ArchiveUnwritten(error))
                    if error.kind() == ErrorKind::BrokenPipe =>
                {
                    return Self { code: ExitCode::Success, silent: true };
                }
                Some(error) => return Self { code: error.exit(), silent: false },
                None => {}
            }
            if let Some(code) =
                cause.downcast_ref().map(UpdateError::exit).or(cause.downcast_ref().map(CopyError::exit))
            {
                return Self { code, silent: false };
            }
            if let Some(code) = cause.downcast_ref().map(GiftError::exit) {
                return Self { code, silent: false };
            }
            if let Some(code) = crate::os::exit_of_mount(cause) {
                return Self { code, silent: false };
            }
            if let Some(code) = cause.downcast_ref().and_then(MachineError::exit) {
                return Self { code, silent: false };
            }
            if cause.is::<Usage>()
                || cause.is::<PatternError>()
                || matches!(cause.downcast_ref(), Some(ProfileError::Invalid(..)))
                || matches!(cause.downcast_ref(), Some(SetupError::Usage(_)))
            {
                return Self { code: ExitCode::Usage, silent: false };
            }
            if cause.is::<NoPassphrase>() || cause.is::<NoKey>() {
                return Self { code: ExitCode::Keys, silent: false };
            }
            if cause.is::<Interrupted>() {
                return Self { code: ExitCode::Interrupted, silent: false };
            }
            if cause.is::<Missing>() {
                return Self { code: ExitCode::Missing, silent: false };
            }
            if cause.is::<NotCertain>() {
                return Self { code: ExitCode::Unavailable, silent: false };
            }
            match cause.downcast_ref::<std::io::Error>().map(std::io::Error::kind) {
                Some(ErrorKind::BrokenPipe) => return Self { code: ExitCode::Success, silent: true },
                Some(ErrorKind::NotFound) => return Self { code: ExitCode::Missing, silent: false },
                _ => {}
            }
        }
        Self { code: ExitCode::Fault, silent: false }
    }
}

/// Formats an error with its causes. Skips a cause that the message already includes.
pub(super) fn text(error: &anyhow::Error) -> String {
    explain::text(error.as_ref()) + &advice::after(error)
}

/// The same for both front ends.
pub(super) fn message(error: &anyhow::Error) -> Message {
    let mut message = explain::failure(error);
    let text = text(error);
    message.has_details |= text != message.text;
    message.text = text;
    message
}

/// A [`Usage`] error whose words also suit the page.
pub(super) fn refusal(text: &str) -> anyhow::Error {
    anyhow::Error::new(Usage(text.into())).context(Message::plain(text))
}

#[cfg(test)]
mod tests {
    use anyhow::Context;

    use super::*;

    #[test]
    fn each_cause_is_told_once() {
        let cause = || std::io::Error::from(ErrorKind::IsADirectory);
        let home = crate::session::HomeError::Io { path: "/x/seen".into(), source: cause() };
        let text = text(&anyhow::Error::from(SessionError::from(home)).context("while putting"));
        assert_eq!(text, format!("while putting: /x/seen: {}", cause()));
    }

    #[test]
    fn the_cause_decides_the_code() {
        let code = |error: anyhow::Error| Failure::of(&error).code.number();
        assert_eq!(code(Usage("no".into()).into()), 2);
        assert_eq!(code(anyhow::anyhow!("no")), 1);
        let missing: Result<(), _> = Err(SessionError::NotFound("x".into()));
        assert_eq!(code(missing.context("while reading").unwrap_err()), 3);
        let path = crate::vault::path::file("../x").map_err(VaultError::from).map_err(SessionError::from);
        assert_eq!(code(path.unwrap_err().into()), 2);
        let no_file: Result<(), _> = Err(std::io::Error::from(ErrorKind::NotFound));
        assert_eq!(code(no_file.context("cannot read x").unwrap_err()), 3);
        assert_eq!(code(NoKey("garbled".into()).into()), 4);
        let closed = anyhow::Error::from(std::io::Error::from(ErrorKind::BrokenPipe));
        assert!(Failure::of(&closed).silent);
    }
}
