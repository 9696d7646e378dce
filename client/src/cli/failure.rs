//! Turns the error that ends a command into an exit code and a message.
//!
//! `explain` has the exit codes of the layers below. The types here are for errors that the command line detects
//! itself: each selects one exit code.

use potluck_engine::ExitCode;
use potluck_engine::message::Message;

use crate::explain;

/// The arguments are invalid.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(super) struct UsageError(pub(super) String);

/// A token or recovery phrase is missing or invalid.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(super) struct KeyError(pub(super) String);

/// No usable passphrase was given.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(super) struct PassphraseError(pub(super) String);

/// Something that the user named does not exist.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(super) struct NotFoundError(pub(super) String);

/// The command needs a definite answer from the cluster and did not get one.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(super) struct UncertainError(pub(super) String);

/// A prompt was interrupted by a signal or by the end of the input.
#[derive(Debug, thiserror::Error)]
#[error("interrupted")]
pub(super) struct Interrupted;

/// Returns the exit code of the outermost cause that has one, or else `ExitCode::Fault`.
pub(super) fn exit_code(error: &anyhow::Error) -> ExitCode {
    error.chain().find_map(code_of).unwrap_or(ExitCode::Fault)
}

/// Returns the exit code for one cause, or `None` if its type does not determine one. `explain` knows the types of the
/// layers below.
fn code_of(cause: &(dyn std::error::Error + 'static)) -> Option<ExitCode> {
    if cause.is::<UsageError>() {
        Some(ExitCode::Usage)
    } else if cause.is::<PassphraseError>() || cause.is::<KeyError>() {
        Some(ExitCode::Keys)
    } else if cause.is::<Interrupted>() {
        Some(ExitCode::Interrupted)
    } else if cause.is::<NotFoundError>() {
        Some(ExitCode::Missing)
    } else if cause.is::<UncertainError>() {
        Some(ExitCode::Unavailable)
    } else {
        explain::own_exit_code(cause)
    }
}

/// Formats an error with its causes, followed by advice. Skips a cause that the message already includes.
pub(super) fn text(error: &anyhow::Error) -> String {
    explain::terminal_text(error)
}

/// Like `text`, but also with the plain wording that the web UI shows.
pub(super) fn message(error: &anyhow::Error) -> Message {
    let mut message = explain::message_for_anyhow(error);
    let text = text(error);
    // The terminal's text may add causes or advice, which the web UI then offers as details.
    message.has_details |= text != message.text;
    message.text = text;
    message
}

/// Returns a `UsageError` whose text is also suitable for the web UI.
pub(super) fn plain_usage_error(text: &str) -> anyhow::Error {
    anyhow::Error::new(UsageError(text.into())).context(Message::plain(text))
}

#[cfg(test)]
mod tests {
    use std::io::ErrorKind;

    use anyhow::Context;
    use potluck_engine::session::SessionError;
    use potluck_engine::vault::VaultError;

    use super::*;

    #[test]
    fn each_cause_is_printed_once() {
        let cause = || std::io::Error::from(ErrorKind::IsADirectory);
        let home = potluck_engine::local::home::HomeError::Io { path: "/x/seen".into(), source: cause() };
        let text = text(&anyhow::Error::from(SessionError::from(home)).context("while putting"));
        assert_eq!(text, format!("while putting: /x/seen: {}", cause()));
    }

    #[test]
    fn the_cause_decides_the_code() {
        let code = |error: anyhow::Error| exit_code(&error).number();
        assert_eq!(code(UsageError("no".into()).into()), 2);
        assert_eq!(code(anyhow::anyhow!("no")), 1);
        let missing: Result<(), _> = Err(SessionError::NotFound("x".into()));
        assert_eq!(code(missing.context("while reading").unwrap_err()), 3);
        let path = potluck_engine::vault::path::file("../x").map_err(VaultError::from).map_err(SessionError::from);
        assert_eq!(code(path.unwrap_err().into()), 2);
        let no_file: Result<(), _> = Err(std::io::Error::from(ErrorKind::NotFound));
        assert_eq!(code(no_file.context("cannot read x").unwrap_err()), 3);
        assert_eq!(code(KeyError("garbled".into()).into()), 4);
        // Writing to standard output never returns this error, so it comes from the pipe of a child process.
        assert_eq!(code(std::io::Error::from(ErrorKind::BrokenPipe).into()), 1);
    }
}
