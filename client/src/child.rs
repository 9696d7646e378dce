//! What a child process of this program tells the agent or the page: one line of JSON for each event.
//!
//! Questions come on standard output, and all else on standard error. The lines are those of `--json`. A parent that
//! asks for it also gets each warning and error as a [`Message`]. An agent of 0.5.0 may start a newer program, and does
//! not ask.

use potluck_engine::message::Message;
use serde::Deserialize;
use serde_json::Value;
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, BufReader};
use zeroize::Zeroizing;

use crate::system::FOR_PAGE;

/// The value of [`FOR_PAGE`] with which a parent asks for messages.
pub(crate) const WITH_MESSAGES: &str = "2";

/// Whether this process is a child whose parent has asked for messages.
pub(crate) fn sends_messages() -> bool {
    std::env::var_os(FOR_PAGE).is_some_and(|value| value == WITH_MESSAGES)
}

/// Puts its text in the place of each message, for a parent that has not asked for messages.
pub(crate) fn flatten_messages(value: &mut Value) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(flatten_messages),
        Value::Object(_) => match Message::deserialize(&*value) {
            Ok(message) => *value = message.text.into(),
            Err(_) => value.as_object_mut().into_iter().flat_map(|it| it.values_mut()).for_each(flatten_messages),
        },
        _ => {}
    }
}

/// One line of a child.
#[derive(Debug, PartialEq)]
pub(crate) enum ChildEvent {
    /// It waits for one line on its standard input.
    Question(Value),
    /// As `--json` prints it.
    Progress(Value),
    Warning(Message),
    /// It ends for this reason.
    Failure(Message),
    /// A result, which is for a script.
    Other,
}

impl ChildEvent {
    pub(crate) fn read(line: &[u8]) -> Self {
        let Ok(value @ Value::Object(_)) = serde_json::from_slice(line) else {
            // The log, the node's commands and a user's own commands write prose.
            return match String::from_utf8_lossy(line).trim() {
                "" => Self::Other,
                prose => Self::Warning(Message::folded(prose)),
            };
        };
        let message = |text: &str| Message::deserialize(&value["message"]).unwrap_or_else(|_| Message::folded(text));
        match (value["error"].as_str(), value["warning"].as_str()) {
            _ if value.get("question").is_some() => Self::Question(value),
            _ if value.get("progress").is_some() => Self::Progress(value),
            (Some(text), _) => Self::Failure(message(text)),
            (None, Some(text)) => Self::Warning(message(text)),
            (None, None) => Self::Other,
        }
    }
}

/// Reads a pipe to its end. A line of more than `limit` bytes comes as several pieces of prose.
pub(crate) async fn each_event(pipe: impl AsyncRead + Unpin, limit: u64, take: impl Fn(ChildEvent)) {
    let mut pipe = BufReader::new(pipe);
    // A question may hold the words of a new sheet.
    let mut line = Zeroizing::new(Vec::new());
    while (&mut pipe).take(limit).read_until(b'\n', &mut line).await.is_ok_and(|length| length > 0) {
        take(ChildEvent::read(&line));
        line.clear();
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_message_is_shown_unfolded() {
        let message = Message::new("It is full.", "full: run 'potluck prune'");
        let read = |value: Value| ChildEvent::read(value.to_string().as_bytes());
        assert_eq!(read(json!({ "error": message.text, "message": message })), ChildEvent::Failure(message));
        assert_eq!(read(json!({ "warning": "w", "message": 7 })), ChildEvent::Warning(Message::folded("w")));
        assert_eq!(ChildEvent::read(b"note: \xff\n"), ChildEvent::Warning(Message::folded("note: \u{fffd}")));
        assert_eq!([read(json!({ "files": 1 })), ChildEvent::read(b"\n")], [ChildEvent::Other, ChildEvent::Other]);
    }

    #[test]
    fn a_released_page_gets_texts() {
        let message = Message::plain("it is full");
        let mut asked = json!({ "question": { "notes": [message], "text": "x" }, "trouble": message });
        flatten_messages(&mut asked);
        assert_eq!(asked, json!({ "question": { "notes": ["it is full"], "text": "x" }, "trouble": "it is full" }));
    }
}
