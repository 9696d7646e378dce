//! Output: results go to standard output, everything else to standard error. Only terminals get colours.

use std::fmt::Display;
use std::io::{self, IsTerminal};
use std::sync::Arc;

use owo_colors::{OwoColorize, Style};
use potluck_engine::cluster::members::Absentees;
use potluck_engine::message::Message;
use potluck_engine::{ExitCode, human};
use potluck_proto::sync::Mutex;

use super::qr;
use crate::child;
use crate::cli::options::Options;
use crate::cli::{os, process};

/// Most columns of a warning or an error, however long the input that it quotes.
const MESSAGE_COLUMNS: usize = 2000;

/// Most absent machines that a message names.
const NAMED: usize = 8;

/// How to print.
#[derive(Debug, Clone)]
pub(crate) struct Screen {
    /// One JSON object a line instead of text.
    pub(crate) json: bool,
    /// Only what was asked for, and errors.
    pub(crate) quiet: bool,
    /// How wide standard output is, if it is a terminal.
    pub(crate) columns: Option<usize>,
    out_colour: bool,
    err_colour: bool,
    err_terminal: bool,
    /// Those of the session that was opened last.
    absentees: Arc<Mutex<Option<Absentees>>>,
}

impl Screen {
    pub(crate) fn real(options: Options) -> Self {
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

    /// A screen that is no terminal.
    pub(crate) fn plain(options: &Options) -> Self {
        let Options { json, quiet, .. } = *options;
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

    /// Whether the user asked for the log.
    pub(crate) fn logs_wanted(&self) -> bool {
        std::env::var_os("RUST_LOG").is_some_and(|filter| !filter.is_empty())
    }

    /// Whether progress may be drawn on standard error.
    pub(crate) fn draws(&self) -> bool {
        self.err_terminal && !self.json && !self.quiet
    }

    /// Whether progress is shown at all, as a bar or as JSON.
    pub(crate) fn measures(&self) -> bool {
        self.draws() || self.reports()
    }

    /// Whether progress is shown as JSON on standard error.
    pub(crate) fn reports(&self) -> bool {
        self.json && !self.quiet
    }

    /// Prints JSON on standard error.
    pub(crate) fn side_object(&self, value: &serde_json::Value) {
        process::err(value);
    }

    fn side_message(&self, mut line: serde_json::Value, message: &Message) {
        if child::sends_messages() {
            line["message"] = serde_json::json!(message);
        }
        self.side_object(&line);
    }

    /// `text` in a style, for standard output.
    pub(crate) fn paint(&self, text: impl Display, style: Style) -> String {
        if self.out_colour { text.style(style).to_string() } else { text.to_string() }
    }

    /// Prints a line on standard output.
    pub(crate) fn line(&self, text: impl Display) -> io::Result<()> {
        process::out(|out| writeln!(out, "{text}"))
    }

    /// Like `line`, but silent with `--quiet` or `--json`.
    pub(crate) fn remark(&self, text: impl Display) -> io::Result<()> {
        if self.json || self.quiet { Ok(()) } else { self.line(text) }
    }

    /// Whether a person reads standard output, and wants more than the bare result.
    pub(crate) fn is_watched(&self) -> bool {
        io::stdout().is_terminal() && !self.json && !self.quiet
    }

    /// Draws a QR code, black on white, if a person is watching.
    pub(crate) fn code(&self, text: &str) -> io::Result<()> {
        let lines = if self.is_watched() { qr::lines(text) } else { Vec::new() };
        lines.iter().try_for_each(|line| self.line(self.paint(line, Style::new().black().on_bright_white())))
    }

    /// Prints JSON on standard output.
    pub(crate) fn object(&self, value: &serde_json::Value) -> io::Result<()> {
        self.line(value)
    }

    /// Writes bytes to standard output and flushes it.
    pub(crate) fn raw(&self, bytes: &[u8]) -> io::Result<()> {
        process::out(|out| out.write_all(bytes).and_then(|()| out.flush()))
    }

    /// Prints a warning on standard error, even with `--quiet`.
    pub(crate) fn warn(&self, text: impl Display) {
        self.tell(Message::folded(text.to_string()));
    }

    /// The same for a warning that also has words for the page.
    pub(crate) fn tell(&self, mut warning: Message) {
        warning.text = message(&warning.text);
        let text = &warning.text;
        if self.json {
            return self.side_message(serde_json::json!({ "warning": text }), &warning);
        }
        let label = if self.err_colour { "warning:".yellow().bold().to_string() } else { "warning:".into() };
        process::err(format_args!("{label} {text}"));
    }

    /// Prints a hint on standard error, except with `--quiet` or `--json`.
    pub(crate) fn note(&self, text: impl Display) {
        if !self.json && !self.quiet {
            process::err(format_args!("note: {}", message(&text.to_string())));
        }
    }

    /// Lets messages name the machines that a session misses.
    pub(crate) fn watch(&self, absentees: Absentees) {
        *self.absentees.lock() = Some(absentees);
    }

    /// Those machines, and what ends the wait for them, to follow a message. It is empty if there are none.
    pub(crate) fn absence(&self) -> String {
        let absent = self.absentees.lock().as_ref().map(Absentees::list).unwrap_or_default();
        let which = match &absent[..] {
            [] => return String::new(),
            [(only, _)] => only.short(),
            _ => "NAME".into(),
        };
        let more = (absent.len() > NAMED).then(|| format!("{} more", absent.len() - NAMED));
        let names: Vec<String> = absent.into_iter().take(NAMED).map(|(_, label)| label).chain(more).collect();
        format!(
            ". Absent: {}. If one is gone for good, or was set up anew, the founder ends the wait with 'potluck node \
             lost {which}'. In a club of two, either member can",
            names.join(", ")
        )
    }

    /// Prints the error that ends the command.
    pub(crate) fn error(&self, text: &str, code: ExitCode) {
        self.fail(Message::folded(text), code);
    }

    /// The same for an error that also has words for the page.
    pub(crate) fn fail(&self, mut error: Message, code: ExitCode) {
        let absence = if code == ExitCode::Unavailable { self.absence() } else { String::new() };
        error.text = message(&format!("{}{absence}", error.text));
        let text = &error.text;
        if self.json {
            return self.side_message(serde_json::json!({ "error": text, "code": code.number() }), &error);
        }
        let label = if self.err_colour { "potluck:".red().bold().to_string() } else { "potluck:".into() };
        process::err(format_args!("{label} {text}"));
    }
}

/// Limits a message's length and escapes all control characters except newlines.
fn message(text: &str) -> String {
    let lines: Vec<String> = text.split('\n').map(|line| human::name(line.as_bytes())).collect();
    human::within(&lines.join("\n"), MESSAGE_COLUMNS).into_owned()
}
