//! All output of a command goes through `Screen`, which applies `--json` and `--quiet`.
//!
//! Results go to standard output; warnings, notes, errors and progress go to standard error. Only terminals get
//! colours.

use std::fmt::Display;
use std::io::{self, IsTerminal};
use std::sync::Arc;

use owo_colors::{OwoColorize, Style};
use potluck_engine::cluster::members::AbsentMembers;
use potluck_engine::message::Message;
use potluck_engine::{ExitCode, human};
use potluck_proto::sync::Mutex;
use serde::Serialize;

use super::qr;
use crate::child;
use crate::cli::options::CommonOptions;
use crate::cli::{os, process};

/// The longest warning or error, in columns, however long the input that it quotes.
const MAX_MESSAGE_COLUMNS: usize = 2000;

/// The most offline nodes that a message names.
const MAX_NAMED_NODES: usize = 8;

/// A command's standard output and standard error, with the settings that decide what is printed and how.
#[derive(Debug, Clone)]
pub(crate) struct Screen {
    /// Print one JSON object per line instead of text.
    pub(crate) json: bool,
    /// Print only the requested output, warnings and errors.
    pub(crate) quiet: bool,
    /// How wide standard output is, if it is a terminal.
    pub(crate) columns: Option<usize>,
    out_colour: bool,
    err_colour: bool,
    err_terminal: bool,
    /// The offline nodes, as seen by the session that was opened last.
    absentees: Arc<Mutex<Option<AbsentMembers>>>,
}

impl Screen {
    /// Creates a screen for the process's own streams, detecting terminals and colour support.
    pub(crate) fn real(options: CommonOptions) -> Self {
        let set = |name: &str| std::env::var_os(name).is_some_and(|value| !value.is_empty());
        let plain = set("NO_COLOR") || std::env::var_os("TERM").is_some_and(|term| term == "dumb");
        let out = io::stdout().is_terminal();
        let err = io::stderr().is_terminal();
        Self {
            json: options.json,
            quiet: options.quiet,
            columns: os::columns(io::stdout()),
            out_colour: out && !plain && os::shows_colour(io::stdout()),
            err_colour: err && !plain && os::shows_colour(io::stderr()),
            err_terminal: err,
            absentees: Arc::default(),
        }
    }

    /// Creates a screen that never uses colours or progress bars.
    pub(crate) fn plain(options: &CommonOptions) -> Self {
        let CommonOptions { json, quiet, .. } = *options;
        Self {
            json,
            quiet,
            columns: None,
            out_colour: false,
            err_colour: false,
            err_terminal: false,
            absentees: Arc::default(),
        }
    }

    /// Returns whether `RUST_LOG` asks for a log.
    pub(crate) fn logs_wanted(&self) -> bool {
        std::env::var_os("RUST_LOG").is_some_and(|filter| !filter.is_empty())
    }

    /// Returns whether standard error gets colours: it is a terminal that shows them, and `NO_COLOR` is not set.
    pub(crate) fn has_stderr_colour(&self) -> bool {
        self.err_colour
    }

    /// Returns whether a progress bar may be drawn on standard error.
    pub(crate) fn draws_progress(&self) -> bool {
        self.err_terminal && !self.json && !self.quiet
    }

    /// Returns whether progress is shown at all, as a bar or as JSON.
    pub(crate) fn shows_progress(&self) -> bool {
        self.draws_progress() || self.prints_json_progress()
    }

    /// Returns whether progress is shown as JSON on standard error.
    pub(crate) fn prints_json_progress(&self) -> bool {
        self.json && !self.quiet
    }

    /// Prints JSON on standard error.
    pub(crate) fn object_to_stderr(&self, value: &serde_json::Value) {
        process::err(value);
    }

    /// Prints a warning or an error as JSON. If the web UI has started this process, the full `message` is included.
    fn print_json_message(&self, mut line: serde_json::Value, message: &Message) {
        if child::sends_messages() {
            line["message"] = serde_json::json!(message);
        }
        self.object_to_stderr(&line);
    }

    /// Applies `style` to `text` if standard output has colours.
    pub(crate) fn paint(&self, text: impl Display, style: Style) -> String {
        if self.out_colour { text.style(style).to_string() } else { text.to_string() }
    }

    /// Prints a line on standard output. With `--json`, text that is not an object itself becomes the field `text` of
    /// one, so that no command can break the rule of one object per line.
    pub(crate) fn line(&self, text: impl Display) -> io::Result<()> {
        if !self.json {
            return process::out(|out| writeln!(out, "{text}"));
        }
        let text = text.to_string();
        match serde_json::from_str(&text) {
            Ok(object @ serde_json::Value::Object(_)) => self.object(&object),
            _ if text.trim().is_empty() => Ok(()),
            _ => self.object(&serde_json::json!({ "text": text })),
        }
    }

    /// Prints a result on standard output: `fields` with `--json`, and otherwise `text`.
    pub(crate) fn result(&self, fields: impl Serialize, text: impl Display) -> io::Result<()> {
        if self.json { self.object(&serde_json::to_value(fields)?) } else { self.line(text) }
    }

    /// Like `line`, but silent with `--quiet` or `--json`.
    pub(crate) fn remark(&self, text: impl Display) -> io::Result<()> {
        if self.json || self.quiet { Ok(()) } else { self.line(text) }
    }

    /// Returns whether standard output is a terminal, and neither `--json` nor `--quiet` is given.
    pub(crate) fn is_interactive(&self) -> bool {
        io::stdout().is_terminal() && !self.json && !self.quiet
    }

    /// Draws a QR code, black on white, if the output is interactive.
    pub(crate) fn qr_code(&self, text: &str) -> io::Result<()> {
        if self.is_interactive() {
            for line in qr::lines(text) {
                self.line(self.paint(line, Style::new().black().on_bright_white()))?;
            }
        }
        Ok(())
    }

    /// Prints JSON on standard output.
    pub(crate) fn object(&self, value: &serde_json::Value) -> io::Result<()> {
        process::out(|out| writeln!(out, "{value}"))
    }

    /// Writes bytes to standard output and flushes it.
    pub(crate) fn raw(&self, bytes: &[u8]) -> io::Result<()> {
        process::out(|out| out.write_all(bytes).and_then(|()| out.flush()))
    }

    /// Prints a warning on standard error, even with `--quiet`.
    pub(crate) fn warn(&self, text: impl Display) {
        self.warn_message(Message::details_only(text.to_string()));
    }

    /// Like `warn`, for a warning that also has a wording for the web UI.
    pub(crate) fn warn_message(&self, mut warning: Message) {
        warning.text = sanitize(&warning.text);
        let text = &warning.text;
        if self.json {
            return self.print_json_message(serde_json::json!({ "warning": text }), &warning);
        }
        let label = if self.err_colour { "warning:".yellow().bold().to_string() } else { "warning:".into() };
        process::err(format_args!("{label} {text}"));
    }

    /// Prints a hint on standard error, except with `--quiet` or `--json`.
    pub(crate) fn note(&self, text: impl Display) {
        if !self.json && !self.quiet {
            process::err(format_args!("note: {}", sanitize(&text.to_string())));
        }
    }

    /// Prints a preview or a progress report on standard error, without a label. With `--json` it is the field `note`.
    pub(crate) fn inform(&self, text: impl Display) {
        if self.json {
            self.object_to_stderr(&serde_json::json!({ "note": text.to_string() }));
        } else {
            process::err(text);
        }
    }

    /// Repeats the standard error of a child process, so that its lines too become objects with `--json`.
    pub(crate) fn relay(&self, standard_error: &str) {
        for line in standard_error.lines() {
            match line.split_once(": ") {
                Some(("warning", text)) => self.warn(text),
                Some(("note", text)) if self.json => self.inform(text),
                _ => self.inform(line),
            }
        }
    }

    /// Sets the source from which later messages name the offline nodes.
    pub(crate) fn track_offline_nodes(&self, absentees: AbsentMembers) {
        *self.absentees.lock() = Some(absentees);
    }

    /// Returns a suffix for a message that names the offline nodes and says how to declare one lost. It is empty if
    /// there are none.
    pub(crate) fn offline_nodes_hint(&self) -> String {
        let absent = self.absentees.lock().as_ref().map(AbsentMembers::list).unwrap_or_default();
        let which = match &absent[..] {
            [] => return String::new(),
            [(only, _)] => only.short(),
            _ => "NAME".into(),
        };
        let more = (absent.len() > MAX_NAMED_NODES).then(|| format!("{} more", absent.len() - MAX_NAMED_NODES));
        let names: Vec<String> = absent.into_iter().take(MAX_NAMED_NODES).map(|(_, label)| label).chain(more).collect();
        format!(
            ". Offline: {}. If one is permanently lost or was reinstalled, the founder ends the wait with 'potluck \
             node lost {which}'. In a cluster of two, either member can",
            names.join(", ")
        )
    }

    /// Prints the error that ends the command.
    pub(crate) fn error(&self, text: &str, code: ExitCode) {
        self.error_message(Message::details_only(text), code);
    }

    /// Like `error`, for an error that also has a wording for the web UI.
    pub(crate) fn error_message(&self, mut error: Message, code: ExitCode) {
        let absence = if code == ExitCode::Unavailable { self.offline_nodes_hint() } else { String::new() };
        error.text = sanitize(&format!("{}{absence}", error.text));
        let text = &error.text;
        if self.json {
            return self.print_json_message(serde_json::json!({ "error": text, "code": code.number() }), &error);
        }
        let label = if self.err_colour { "potluck:".red().bold().to_string() } else { "potluck:".into() };
        process::err(format_args!("{label} {text}"));
    }
}

/// Limits a message's length and escapes all control characters except newlines.
fn sanitize(text: &str) -> String {
    let lines: Vec<String> = text.split('\n').map(|line| human::name(line.as_bytes())).collect();
    human::truncate_middle(&lines.join("\n"), MAX_MESSAGE_COLUMNS).into_owned()
}
