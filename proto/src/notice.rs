//! A notice to a person, and the places that it can go to. The crate `potluck-notify` sends it.

use serde::{Deserialize, Serialize};

/// What a person is told. It names no file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Notice {
    /// One word for scripts, such as "overdue".
    pub cause: String,
    /// One line.
    pub title: String,
    /// What has happened, and what to do.
    pub text: String,
    /// Whether it says that all is well.
    pub is_good: bool,
}

/// How much a notice may disturb.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Urgency {
    /// It can wait for some days.
    Normal,
    /// Backups have stopped, or lack something.
    High,
    /// Data is lost, or will be unless somebody acts.
    Urgent,
}

/// One way to reach a person.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[expect(missing_docs, reason = "the fields of `Targets` describe them")]
pub enum Channel {
    Desktop,
    Mail,
    Ntfy,
    Webhook,
    Ping,
}

impl Channel {
    /// Its name in flags and files.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Desktop => "desktop",
            Self::Mail => "mail",
            Self::Ntfy => "ntfy",
            Self::Webhook => "webhook",
            Self::Ping => "ping",
        }
    }
}

/// Where notices go. An empty text means that they do not go that way.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub struct Targets {
    /// The desktop of the user who is logged in.
    pub desktop: bool,
    /// A mail address.
    pub mail: String,
    /// The sender's address. Default: the same.
    pub mail_from: String,
    /// The mail server: `smtp://USER:PASSWORD@HOST:PORT`. With `smtps://`, an unusual port speaks TLS at once.
    pub smtp: String,
    /// The address of an ntfy topic.
    pub ntfy: String,
    /// An address that gets each notice as JSON.
    pub webhook: String,
    /// An address that is called when all is well, and with `/fail` when it is not.
    pub ping: String,
}

impl Targets {
    /// The ways that are set up.
    #[must_use]
    pub fn channels(&self) -> Vec<Channel> {
        let all = [
            (Channel::Desktop, self.desktop),
            (Channel::Mail, !self.mail.is_empty()),
            (Channel::Ntfy, !self.ntfy.is_empty()),
            (Channel::Webhook, !self.webhook.is_empty()),
            (Channel::Ping, !self.ping.is_empty()),
        ];
        all.into_iter().filter_map(|(channel, is_on)| is_on.then_some(channel)).collect()
    }
}
