//! A computer's retention preference: whether its old backups may be deleted automatically, and which ones to keep.
//!
//! Where two preferences conflict, the one that keeps more wins.

use serde::{Deserialize, Serialize};

use crate::local::choices::UserChoices;
use crate::vault::setup::ComputerSetup;

/// How many daily, weekly, monthly and yearly snapshots are kept.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[expect(missing_docs, reason = "each counts what it is named for")]
pub struct RetentionPeriods {
    pub days: u16,
    pub weeks: u16,
    pub months: u16,
    pub years: u16,
}

impl Default for RetentionPeriods {
    fn default() -> Self {
        Self { days: 7, weeks: 4, months: 12, years: 999 }
    }
}

impl RetentionPeriods {
    /// Returns the periods that keep everything that either of the two keeps.
    #[must_use]
    pub fn longer(self, other: Self) -> Self {
        Self {
            days: self.days.max(other.days),
            weeks: self.weeks.max(other.weeks),
            months: self.months.max(other.months),
            years: self.years.max(other.years),
        }
    }
}

/// Whether the user has agreed to automatic retention on one computer. The variant that keeps most sorts first.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum RetentionConsent {
    /// `--thin off` was given, or the profile forgets by a rule of its own.
    Refused,
    /// Retention is off, but only by default.
    #[default]
    #[serde(rename = "unsaid")]
    Undecided,
    /// Retention is on.
    Given,
}

impl RetentionConsent {
    /// `thins` means that the agent's retention is turned on, as by `--thin on`.
    pub(crate) fn of(thins: bool, choices: &UserChoices) -> Self {
        match (thins, choices.forbids_retention) {
            (true, _) => Self::Given,
            (false, true) => Self::Refused,
            (false, false) => Self::Undecided,
        }
    }
}

/// Whether retention is applied to a computer's backups, and with which periods.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RetentionPreference {
    /// Whether retention is applied.
    #[serde(rename = "thinning")]
    pub(crate) consent: RetentionConsent,
    /// Which snapshots are kept if it is.
    pub(crate) keep: RetentionPeriods,
}

/// The keys of `agent.toml` that matter here. A newer program on another computer may have added others.
#[derive(Default, Deserialize)]
#[serde(default)]
struct RetentionSettings {
    /// Whether retention is on.
    thin: bool,
    keep: RetentionPeriods,
}

impl RetentionPreference {
    /// Reads the preference from the copy of a computer's settings in its backup. Settings that cannot be parsed keep
    /// everything.
    #[must_use]
    pub fn of(setup: &ComputerSetup) -> Self {
        let settings = toml::from_str::<RetentionSettings>(setup.agent_toml.as_deref().unwrap_or_default());
        let choices = serde_json::from_str::<UserChoices>(setup.choices_json.as_deref().unwrap_or("{}"));
        let (Ok(settings), Ok(choices)) = (settings, choices) else {
            return Self { consent: RetentionConsent::Refused, ..Self::default() };
        };
        let has_own_rule =
            |profile: &str| profile.parse::<toml::Table>().ok().is_none_or(|it| it.contains_key("forget"));
        let consent = match RetentionConsent::of(settings.thin, &choices) {
            RetentionConsent::Undecided if setup.profile_toml.as_deref().is_some_and(has_own_rule) => {
                RetentionConsent::Refused
            }
            consent => consent,
        };
        Self { consent, keep: settings.keep }
    }

    /// Returns the preference that keeps everything that either of the two keeps.
    pub(crate) fn longer(self, other: Self) -> Self {
        Self { consent: self.consent.min(other.consent), keep: self.keep.longer(other.keep) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_choice_or_a_rule_that_is_not_understood_refuses() {
        let wish = |agent: &str, choices: &str| {
            RetentionPreference::of(&ComputerSetup {
                agent_toml: Some(agent.into()),
                choices_json: Some(choices.into()),
                ..ComputerSetup::default()
            })
        };
        assert_eq!(RetentionPreference::of(&ComputerSetup::default()), RetentionPreference::default());
        assert_eq!(wish("thin = false", "{}").consent, RetentionConsent::Undecided);
        assert_eq!(wish("thin = false", r#"{"keeps_all":true}"#).consent, RetentionConsent::Refused);
        assert_eq!(wish("thin = true\n[keep]\nhours = 3", "{}").consent, RetentionConsent::Refused);
        let forgets =
            ComputerSetup { profile_toml: Some("[forget]\nkeep-monthly = 60".into()), ..ComputerSetup::default() };
        assert_eq!(RetentionPreference::of(&forgets).consent, RetentionConsent::Refused);
        let keep = RetentionPeriods { days: 30, ..RetentionPeriods::default() };
        assert_eq!(
            wish("thin = true\nlater = 1\n[keep]\ndays = 30", "{}"),
            RetentionPreference { consent: RetentionConsent::Given, keep }
        );
    }
}
