//! A verdict in its parts, so that no front end has to take its text apart.

use super::{Answer, Verdict};

/// What a reader can do about a verdict, where a front end may have a button for it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cure {
    /// Add a machine.
    Invite,
    /// Let other homes reach one.
    OpenPort,
    /// Offer more.
    GiveSpace,
}

/// What to do.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Advice {
    /// In whole sentences.
    pub text: String,
    /// The same for a program.
    pub cure: Option<Cure>,
}

impl Advice {
    pub(super) fn by(self, cure: Cure) -> Self {
        Self { cure: Some(cure), ..self }
    }
}

/// The parts of a [`Verdict`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Wording {
    /// The answer.
    pub answer: Answer,
    /// What follows the [lead](Self::lead). It goes on with the lead's sentence, unless that has ended.
    pub reason: String,
    /// What to do, if anything.
    pub advice: Option<Advice>,
    /// The reason begins by qualifying a Yes.
    pub is_qualified: bool,
    /// The answer is unknown only because the nodes are still counting.
    pub is_counting: bool,
    may_fail: Option<u64>,
}

impl Wording {
    pub(super) fn new(answer: Answer, reason: String, advice: Option<Advice>, spare: Option<i64>) -> Self {
        let may_fail = spare.and_then(|spare| spare.try_into().ok());
        Self { answer, reason, advice, is_qualified: false, is_counting: false, may_fail }
    }

    /// No answer yet, for a `reason` that passes by itself.
    pub(super) fn pending(reason: &str, advice: Advice) -> Self {
        Self { is_counting: true, ..Self::new(Answer::Unknown, format!("{reason}."), Some(advice), None) }
    }

    pub(super) fn qualified(self, clause: &str) -> Self {
        Self { reason: format!("{clause}. {}", self.reason), is_qualified: true, ..self }
    }

    /// The first words of the verdict, with their punctuation.
    #[must_use]
    pub fn lead(&self) -> &'static str {
        match self.answer {
            Answer::Yes if self.is_qualified => "Yes,",
            Answer::Yes => "Yes.",
            Answer::Careful => "Careful:",
            Answer::No => "No:",
            Answer::Unknown if self.is_counting => "Not known yet:",
            Answer::Unknown => "Not known:",
        }
    }
}

impl From<Wording> for Verdict {
    fn from(wording: Wording) -> Self {
        Self {
            answer: wording.answer,
            text: format!("{} {}", wording.lead(), wording.reason),
            advice: wording.advice.map(|advice| advice.text),
            may_fail: wording.may_fail,
            counting: wording.is_counting,
        }
    }
}
