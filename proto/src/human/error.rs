//! Formats an error for a log, a terminal or a reply.

use std::error::Error;

/// Formats an error and its causes on one line. Omits a cause that an outer error already quotes.
#[must_use]
pub fn error_line(error: &dyn Error) -> String {
    let mut line = error.to_string();
    for cause in std::iter::successors(error.source(), |&cause| cause.source()) {
        let text = cause.to_string();
        if !line.contains(&text) {
            line = format!("{line}: {text}");
        }
    }
    line
}
