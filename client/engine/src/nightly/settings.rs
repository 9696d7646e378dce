//! The agent's settings for one vault, in `agent.toml`: the schedule, retention and notifications. What is backed up,
//! and how fast, is in the nightly profile instead.

use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use potluck_proto::human::Span;
use potluck_proto::notification::NotificationTargets;
use potluck_proto::text::format_parse_error;
use potluck_proto::text::toml::set;
use potluck_proto::time_units::{DAY_MS, HOUR_MS};
use potluck_sys::durable;
use serde::{Deserialize, Serialize};

use super::files::{self, AgentError, error_at};
use crate::dates::parse_time_of_day;
use crate::local::home::VaultFolder;
use crate::tasks::auto_maintenance::RetentionPeriods;

const FILE: &str = "agent.toml";
const PREFACE: &str =
    "# How the agent looks after this vault: see 'potluck agent set --help' and 'potluck notify --help'.\n";

/// The agent's settings for one vault. By default it deletes nothing.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub struct AgentSettings {
    /// Whether the agent manages this vault.
    pub enabled: bool,
    /// The time between two backups: from an hour to a day.
    #[serde(with = "interval")]
    pub every: Duration,
    /// The hour and minute of one of the day's backups.
    #[serde(with = "clock")]
    pub time: (u8, u8),
    /// The hours in which the agent may work.
    pub hours: WorkingHours,
    /// Whether the agent also works on a metered connection.
    pub metered: bool,
    /// A file for node_exporter's textfile collector; empty for none.
    pub metrics: PathBuf,
    /// Whether the agent applies retention and prunes.
    pub thin: bool,
    /// The retention policy.
    pub keep: RetentionPeriods,
    /// Where notifications are sent.
    pub notify: NotificationTargets,
}

impl Default for AgentSettings {
    fn default() -> Self {
        let notify = NotificationTargets { desktop: true, ..NotificationTargets::default() };
        Self {
            enabled: true,
            every: Duration::from_millis(DAY_MS),
            time: (3, 0),
            hours: WorkingHours::default(),
            metered: false,
            metrics: PathBuf::new(),
            thin: false,
            keep: RetentionPeriods::default(),
            notify,
        }
    }
}

impl AgentSettings {
    /// Reads a vault's settings. Returns `None` if the agent was never set up for it.
    pub fn read(vault: &VaultFolder) -> Result<Option<Self>, AgentError> {
        let path = vault.path().join(FILE);
        files::read_text(&path)?.map(|text| text.parse().map_err(error_at(&path))).transpose()
    }

    /// Saves the settings, preserving the comments in an existing file.
    pub fn write(&self, vault: &VaultFolder) -> Result<(), AgentError> {
        let path = vault.path().join(FILE);
        let text = match files::read_text(&path)? {
            Some(old) => self.edited(old).map_err(error_at(&path))?,
            None => PREFACE.to_owned() + &toml::to_string(self).map_err(error_at(&path))?,
        };
        text.parse::<Self>().map_err(error_at(&path))?;
        durable::replace(&path, text.as_bytes()).map_err(error_at(&path))
    }

    /// Returns the old file's `text` with every value set to that of these settings.
    fn edited(&self, mut text: String) -> Result<String, Box<dyn std::error::Error>> {
        let old: toml::Table = text.parse()?;
        for (key, value) in toml::Table::try_from(self)? {
            let Some(section) = value.as_table() else {
                text = set(&text, None, &key, &value.to_string())?;
                continue;
            };
            if !old.contains_key(&key) {
                text += &format!("\n[{key}]\n");
            }
            for (inner, value) in section {
                text = set(&text, Some(&key), inner, &value.to_string())?;
            }
        }
        Ok(text)
    }

    /// Parses the interval between backups.
    pub fn parse_interval(text: &str) -> Result<Duration, String> {
        let Span(time) = text.parse::<Span>().map_err(|error| error.to_string())?;
        let fits = (HOUR_MS.into()..=DAY_MS.into()).contains(&time.as_millis());
        if fits { Ok(time) } else { Err("backups can be from 1h to 1d apart".into()) }
    }
}

/// What stands between the user and the host of an SMTP URL whose password is hidden.
const MASKED_PASSWORD: &str = ":***@";

/// Returns whether `mask_password` has removed the password from this SMTP URL.
#[must_use]
pub fn has_masked_password(smtp: &str) -> bool {
    smtp.contains(MASKED_PASSWORD)
}

/// Returns an SMTP URL with its password replaced by `***`.
#[must_use]
pub fn mask_password(smtp: &str) -> String {
    let has_scheme = ["smtp://", "smtps://"].iter().any(|scheme| smtp.to_ascii_lowercase().starts_with(scheme));
    // The password follows the first colon, not counting the scheme's.
    let scheme_colon_count = usize::from(has_scheme);
    let colon = |login: &str| login.match_indices(':').nth(scheme_colon_count).map(|(index, _)| index);
    let parts = smtp.rsplit_once('@').and_then(|(login, host)| Some((colon(login)?, host)));
    parts.map_or(smtp.into(), |(colon, host)| format!("{}{MASKED_PASSWORD}{host}", &smtp[..colon]))
}

impl FromStr for AgentSettings {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        toml::from_str(text)
            .map_err(|error| format_parse_error(text, error.span().map(|span| span.start), error.message()))
    }
}

/// A daily time window, such as 22:00-06:00, or `any`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct WorkingHours {
    from: (u8, u8),
    to: (u8, u8),
}

impl WorkingHours {
    /// Whether the window contains this hour and minute. It may span midnight, and equal ends mean the whole day.
    pub(super) fn contain(self, time: (u8, u8)) -> bool {
        if self.from < self.to { (self.from..self.to).contains(&time) } else { !(self.to..self.from).contains(&time) }
    }
}

impl FromStr for WorkingHours {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text.trim().is_empty() || text.trim().eq_ignore_ascii_case("any") {
            return Ok(Self::default());
        }
        let (from, to) = text.split_once(['-', '–']).ok_or("write hours like 22:00-06:00, or any")?;
        Ok(Self { from: parse_time_of_day(from.trim())?, to: parse_time_of_day(&to.trim().replace("24:00", "00:00"))? })
    }
}

impl fmt::Display for WorkingHours {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { from, to } = self;
        if from == to { f.write_str("any") } else { write!(f, "{:02}:{:02}-{:02}:{:02}", from.0, from.1, to.0, to.1) }
    }
}

impl TryFrom<String> for WorkingHours {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

impl From<WorkingHours> for String {
    fn from(hours: WorkingHours) -> Self {
        hours.to_string()
    }
}

/// Serializes the interval between backups as text, such as `1d`.
mod interval {
    use std::time::Duration;

    use serde::de::Error;
    use serde::{Deserialize, Deserializer, Serializer};

    pub(super) fn serialize<S: Serializer>(time: &Duration, to: S) -> Result<S::Ok, S::Error> {
        to.collect_str(&super::Span(*time))
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Duration, D::Error> {
        super::AgentSettings::parse_interval(&String::deserialize(from)?).map_err(D::Error::custom)
    }
}

/// Serializes an hour and a minute as text, such as `03:00`.
mod clock {
    use serde::de::Error;
    use serde::{Deserialize, Deserializer, Serializer};

    pub(super) fn serialize<S: Serializer>((hour, minute): &(u8, u8), to: S) -> Result<S::Ok, S::Error> {
        to.collect_str(&format_args!("{hour:02}:{minute:02}"))
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<(u8, u8), D::Error> {
        super::parse_time_of_day(&String::deserialize(from)?).map_err(D::Error::custom)
    }
}
