//! A `Problem` is one thing that is wrong, with what to do about it. The rules create problems with the builder methods
//! here. Each problem is worded three ways. For example:
//!
//! - For the terminal, `text` and `advice`: "the agent's settings cannot be read: FILE: …. Correct that file."
//! - For the web UI, `summary`: "Potluck's settings cannot be read. Until they are corrected, …"
//! - For a notification, which never names a file: "The agent's settings cannot be read."
//!
//! A problem's *remedy* is the action that fixes it. The terminal shows it as a command, and the web UI as a button.

use serde::{Deserialize, Serialize};

use super::policy::{Effect, OFFLINE_NOTIFICATION_DELAY_MS, ProblemKind};
use crate::message::{Remedy, RenderedRemedy, capital};
use crate::nightly::NotificationCause;

/// Something that is wrong, or that a member should know. Times are milliseconds since 1970.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Problem {
    /// The kind, which selects the policy.
    pub kind: ProblemKind,
    /// The profile, computer, copy or member that it is about. Empty for this computer and its vault.
    pub subject: String,
    /// When it began or, if that is unknown, when it was first seen.
    pub(crate) since_ms: u64,
    /// What is wrong, as a clause for the terminal.
    pub(crate) text: String,
    /// Further explanation for the terminal, in full sentences.
    pub(crate) advice: String,
    /// The headline and the advice for the web UI, in full sentences.
    pub(super) summary: UiSummary,
    /// The token that dismisses it, if it can be dismissed.
    pub(super) dismissal: Option<String>,
    /// What to do.
    #[serde(skip)]
    pub remedy: Remedy,
    /// The remedy's label and command line; `None` if it has no command.
    #[serde(rename = "remedy")]
    pub(super) remedy_command: Option<RenderedRemedy>,
    /// The vault that commands must name, if it is not the default one.
    #[serde(skip)]
    vault: Option<String>,
    /// How it affects the answer to "is the data safe?".
    pub effect: Effect,
    /// The topic of its notification.
    pub(crate) cause: NotificationCause,
    /// How long it must have lasted before that notification is sent.
    #[serde(rename = "wait_ms")]
    pub(crate) notification_delay_ms: u64,
    /// Increases with each new occurrence, which triggers a new notification. It is 0 for an ongoing condition.
    #[serde(skip)]
    pub(super) event: u64,
    /// The text for a notification, if the normal text contains a file name. Notifications leave this computer.
    #[serde(skip)]
    text_without_paths: Option<String>,
    #[serde(skip)]
    pub(super) source: FactSource,
}

/// A problem's wording for the web UI. The JSON has it as an array of two strings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct UiSummary {
    pub(super) headline: String,
    pub(super) advice: String,
}

impl Serialize for UiSummary {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        [&self.headline, &self.advice].serialize(serializer)
    }
}

/// Where the facts behind a problem come from, ordered from the easiest to reach to the hardest. Only a check that has
/// reached that source can resolve the problem.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum FactSource {
    /// This computer's own files and processes.
    Computer,
    /// The nodes' status replies.
    Nodes,
    /// The vault's newest state.
    Vault,
    /// The search of the vault's history for signs of theft.
    History,
}

impl Problem {
    /// Creates a problem with the defaults of its kind. `vault` is the vault's name, unless it is the default vault.
    pub(super) fn new(kind: ProblemKind, text: String, source: FactSource, since_ms: u64, vault: Option<&str>) -> Self {
        let policy = kind.policy();
        let [headline, advice] = kind.summary().map(String::from);
        Self {
            kind,
            subject: String::new(),
            since_ms,
            text,
            advice: String::new(),
            summary: UiSummary { headline, advice },
            dismissal: None,
            remedy: Remedy::ByHand,
            remedy_command: None,
            vault: vault.map(String::from),
            effect: policy.effect,
            cause: policy.cause,
            notification_delay_ms: policy.notification_delay_ms,
            event: 0,
            text_without_paths: None,
            source,
        }
    }

    /// Sets the subject, which distinguishes this problem from others of its kind.
    pub(super) fn about(&mut self, subject: impl Into<String>) -> &mut Self {
        self.subject = subject.into();
        self
    }

    /// Sets when the problem began.
    pub(super) fn since(&mut self, ms: u64) -> &mut Self {
        self.since_ms = ms;
        self
    }

    /// Sets the event number. A higher number than before triggers a new notification.
    pub(super) fn event(&mut self, event: u64) -> &mut Self {
        self.event = event;
        self
    }

    /// Sets the advice for the terminal.
    pub(super) fn advise(&mut self, advice: impl Into<String>) -> &mut Self {
        self.advice = advice.into();
        self
    }

    /// Sets the web UI's headline, instead of the kind's generic one.
    pub(super) fn ui_headline(&mut self, sentence: impl Into<String>) -> &mut Self {
        self.summary.headline = sentence.into();
        self
    }

    /// Sets the web UI's advice, instead of the kind's generic one.
    pub(super) fn ui_advice(&mut self, sentences: impl Into<String>) -> &mut Self {
        self.summary.advice = sentences.into();
        self
    }

    /// Replaces the label of the remedy that has been offered.
    pub(super) fn remedy_label(&mut self, label: impl Into<String>) -> &mut Self {
        if let Some(step) = &mut self.remedy_command {
            step.label = label.into();
        }
        self
    }

    /// Sets the remedy.
    pub(super) fn offer_remedy(&mut self, remedy: Remedy) -> &mut Self {
        self.remedy_command = remedy.render(self.vault.as_deref());
        self.remedy = remedy;
        self
    }

    /// Sets the text for notifications, which must not contain a file name.
    pub(super) fn notification_text(&mut self, sentences: impl Into<String>) -> &mut Self {
        self.text_without_paths = Some(sentences.into());
        self
    }

    /// Lengthens the notification delay if nodes are down, since they may only be asleep.
    pub(super) fn delay_if_nodes_down(&mut self, are_nodes_down: bool) -> &mut Self {
        if are_nodes_down { self.with_long_delay() } else { self }
    }

    /// Lengthens the notification delay to what a node or a computer may plausibly be switched off for.
    pub(super) fn with_long_delay(&mut self) -> &mut Self {
        self.notification_delay_ms = OFFLINE_NOTIFICATION_DELAY_MS;
        self
    }

    /// Returns the advice, followed by the remedy as a command.
    #[must_use]
    pub fn terminal_advice(&self) -> String {
        let command = self.remedy_command.as_ref().map(|step| format!("{}: '{}'.", step.label, step.line));
        format!("{} {}", self.advice, command.unwrap_or_default()).trim().into()
    }

    /// Returns the remedy's action name, its label, and its command's arguments after `potluck`.
    #[must_use]
    pub fn command(&self) -> Option<(&str, &str, &[String])> {
        self.remedy_command.as_ref().map(|step| (&step.action[..], &step.label[..], &step.command[..]))
    }

    /// Returns the full text for a terminal.
    #[must_use]
    pub fn terminal_text(&self) -> String {
        format!("{}. {}", self.text, self.terminal_advice()).trim_end().into()
    }

    /// Returns the headline and the advice for the web UI.
    #[must_use]
    pub fn ui_text(&self) -> String {
        format!("{} {}", self.summary.headline, self.summary.advice).trim_end().into()
    }

    /// Returns the web UI's headline, followed by the remedy as a command.
    #[must_use]
    pub fn headline_with_command(&self) -> String {
        let command = self.remedy_command.as_ref().map(|step| format!(" {}: '{}'.", step.label, step.line));
        self.summary.headline.clone() + &command.unwrap_or_default()
    }

    /// Returns the text for a notification: full sentences without any file name.
    pub(super) fn notification(&self) -> String {
        match &self.text_without_paths {
            Some(text) => capital(&format!("{text} 'potluck open' says more.")),
            None => capital(&self.terminal_text()),
        }
    }
}
