//! One thing that is wrong, in plain words, and what to do about it.

use serde::{Deserialize, Serialize};

use super::policy::{ABSENCE_MS, Effect, ProblemKind};
use crate::message::{Remedy, RemedyStep, capital};
use crate::nightly::Cause;

/// Something that a member should know. Times are milliseconds since 1970.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Problem {
    /// Its row in the table.
    pub kind: ProblemKind,
    /// The profile, computer, copy or member that it is about. Empty for this computer and its vault.
    pub subject: String,
    /// When it began. If no fact says that, when it was first seen.
    pub since_ms: u64,
    /// What is the matter, as a part of a sentence.
    pub text: String,
    /// What else to know, in whole sentences.
    pub advice: String,
    /// What is the matter and what follows, in whole sentences for the page.
    pub(super) summary: [String; 2],
    /// What dismisses it, if it can be dismissed.
    pub(super) dismissal: Option<String>,
    /// What to do.
    #[serde(skip)]
    pub remedy: Remedy,
    #[serde(rename = "remedy")]
    pub(super) step: Option<RemedyStep>,
    /// The vault that commands must name, as it is not the default one.
    #[serde(skip)]
    vault: Option<String>,
    /// What it does to the answer.
    pub effect: Effect,
    /// The cause of its notice.
    pub cause: Cause,
    /// For how long it must have been seen before that notice.
    pub wait_ms: u64,
    /// Grows with each new event, which is then told at once.
    #[serde(skip)]
    pub(super) event: u64,
    /// What a notice says instead, because the other words name a file.
    #[serde(skip)]
    discreet: Option<String>,
    #[serde(skip)]
    pub(super) witness: Witness,
}

/// Where the facts behind a problem come from. Only a look that has heard that witness can end the problem.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Witness {
    Computer,
    Nodes,
    Vault,
    /// The search for signs of a thief.
    History,
}

impl Problem {
    pub(super) fn new(kind: ProblemKind, text: String, witness: Witness, since_ms: u64, vault: Option<&str>) -> Self {
        let policy = kind.policy();
        Self {
            kind,
            subject: String::new(),
            since_ms,
            text,
            advice: String::new(),
            summary: kind.summary().map(String::from),
            dismissal: None,
            remedy: Remedy::ByHand,
            step: None,
            vault: vault.map(String::from),
            effect: policy.effect,
            cause: policy.cause,
            wait_ms: policy.wait_ms,
            event: 0,
            discreet: None,
            witness,
        }
    }

    pub(super) fn about(&mut self, subject: impl Into<String>) -> &mut Self {
        self.subject = subject.into();
        self
    }

    pub(super) fn since(&mut self, ms: u64) -> &mut Self {
        self.since_ms = ms;
        self
    }

    pub(super) fn event(&mut self, event: u64) -> &mut Self {
        self.event = event;
        self
    }

    pub(super) fn advise(&mut self, advice: impl Into<String>) -> &mut Self {
        self.advice = advice.into();
        self
    }

    /// Says on the page what is the matter, in place of the kind's general sentence.
    pub(super) fn plainly(&mut self, sentence: impl Into<String>) -> &mut Self {
        self.summary[0] = sentence.into();
        self
    }

    /// The same for what follows.
    pub(super) fn then(&mut self, sentences: impl Into<String>) -> &mut Self {
        self.summary[1] = sentences.into();
        self
    }

    /// Gives the remedy that was offered a label for this reader.
    pub(super) fn labelled(&mut self, label: impl Into<String>) -> &mut Self {
        if let Some(step) = &mut self.step {
            step.label = label.into();
        }
        self
    }

    pub(super) fn offer(&mut self, remedy: Remedy) -> &mut Self {
        self.step = remedy.step(self.vault.as_deref());
        self.remedy = remedy;
        self
    }

    pub(super) fn discreetly(&mut self, sentences: impl Into<String>) -> &mut Self {
        self.discreet = Some(sentences.into());
        self
    }

    pub(super) fn by_absence(&mut self, are_some_away: bool) -> &mut Self {
        if are_some_away {
            self.wait_ms = ABSENCE_MS;
        }
        self
    }

    /// The advice, and the remedy as a command to type.
    #[must_use]
    pub fn guidance(&self) -> String {
        let command = self.step.as_ref().map(|step| format!("{}: '{}'.", step.label, step.line));
        format!("{} {}", self.advice, command.unwrap_or_default()).trim().into()
    }

    /// The name of its remedy, that remedy's label, and the words of its command after `potluck`.
    #[must_use]
    pub fn command(&self) -> Option<(&str, &str, &[String])> {
        self.step.as_ref().map(|step| (&step.action[..], &step.label[..], &step.command[..]))
    }

    /// All of it, for a terminal.
    #[must_use]
    pub fn line(&self) -> String {
        format!("{}. {}", self.text, self.guidance()).trim_end().into()
    }

    /// What is the matter and what follows, for the page.
    #[must_use]
    pub fn plain(&self) -> String {
        self.summary.join(" ").trim_end().into()
    }

    /// What is the matter, in plain sentences, and the remedy as a command to type.
    #[must_use]
    pub fn short_line(&self) -> String {
        let command = self.step.as_ref().map(|step| format!(" {}: '{}'.", step.label, step.line));
        self.summary[0].clone() + &command.unwrap_or_default()
    }

    /// All of it in whole sentences that name no file.
    pub(super) fn notice(&self) -> String {
        capital(&self.discreet.as_ref().map_or_else(|| self.line(), |it| format!("{it} 'potluck open' says more.")))
    }
}
