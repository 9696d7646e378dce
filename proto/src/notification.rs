//! Notifications for people, and the channels that deliver them. The crate `potluck-notify` does the sending.

use serde::{Deserialize, Serialize};

/// A message for a person. It never names one of the user's files.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Notification {
    /// One word for scripts, such as "overdue".
    pub cause: String,
    /// A summary in one line.
    pub title: String,
    /// What has happened, and what to do.
    pub text: String,
    /// Whether the notification reports that all is well.
    pub is_good: bool,
}

/// The priority of a notification.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Urgency {
    /// The problem can wait for some days.
    Normal,
    /// Backups have stopped, or are incomplete.
    High,
    /// Data is lost, or will be unless somebody acts.
    Urgent,
}

/// A way to deliver notifications.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[expect(missing_docs, reason = "the fields of `NotificationTargets` describe them")]
pub enum NotificationChannel {
    Desktop,
    Mail,
    Ntfy,
    Webhook,
    Ping,
}

impl NotificationChannel {
    /// Returns the name that flags and files use.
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

/// The configured destinations of notifications. An empty text disables that channel.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub struct NotificationTargets {
    /// Whether to notify the desktop of the user who is logged in.
    pub desktop: bool,
    /// The recipient's mail address.
    pub mail: String,
    /// The sender's address. It defaults to the recipient's.
    pub mail_from: String,
    /// The mail server: `smtp://USER:PASSWORD@HOST:PORT`. `smtps://` selects implicit TLS on a non-standard port.
    pub smtp: String,
    /// The URL of an ntfy topic.
    pub ntfy: String,
    /// A URL that receives each notification as JSON.
    pub webhook: String,
    /// A URL that is requested when all is well, and with `/fail` appended otherwise.
    pub ping: String,
}

impl NotificationTargets {
    /// Returns the enabled channels.
    #[must_use]
    pub fn channels(&self) -> Vec<NotificationChannel> {
        let all = [
            (NotificationChannel::Desktop, self.desktop),
            (NotificationChannel::Mail, !self.mail.is_empty()),
            (NotificationChannel::Ntfy, !self.ntfy.is_empty()),
            (NotificationChannel::Webhook, !self.webhook.is_empty()),
            (NotificationChannel::Ping, !self.ping.is_empty()),
        ];
        all.into_iter().filter_map(|(channel, is_on)| is_on.then_some(channel)).collect()
    }
}
