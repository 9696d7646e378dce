//! The flags that say where notices go.

use clap::Args;
use potluck_proto::notice::Targets;
use potluck_proto::text::trimmed;

use crate::NotifyError;

/// Changes to the targets. The value `off` removes one.
#[derive(Debug, Args)]
pub struct TargetFlags {
    /// Send mail to this address, or off. It needs --smtp
    #[arg(long, value_name = "ADDRESS")]
    mail: Option<String>,
    /// The sender's address, if the server wants another than that of --mail
    #[arg(long, value_name = "ADDRESS")]
    mail_from: Option<String>,
    /// The mail server: smtps://USER:PASSWORD@HOST, or smtp://... for STARTTLS. Other users of this machine can see a
    /// flag, but not the variable
    #[arg(long, value_name = "URL", env = "POTLUCK_SMTP", hide_env_values = true)]
    smtp: Option<String>,
    /// The address of an ntfy topic, or off
    #[arg(long, value_name = "URL")]
    ntfy: Option<String>,
    /// An address that gets each notice as JSON, or off
    #[arg(long, value_name = "URL")]
    webhook: Option<String>,
    /// An address to call after each backup, as Healthchecks wants it, or off
    #[arg(long, value_name = "URL")]
    ping: Option<String>,
}

impl TargetFlags {
    /// The targets with these changes, if all addresses are well formed.
    pub fn over(&self, mut targets: Targets) -> Result<Targets, NotifyError> {
        let Targets { mail, mail_from, smtp, ntfy, webhook, ping, .. } = &mut targets;
        let given = [&self.mail, &self.mail_from, &self.smtp, &self.ntfy, &self.webhook, &self.ping];
        for (field, given) in [mail, mail_from, smtp, ntfy, webhook, ping].into_iter().zip(given) {
            if let Some(given) = given.as_deref().map(trimmed) {
                *field = if given.eq_ignore_ascii_case("off") { String::new() } else { given.into() };
            }
        }
        crate::check(&targets).map(|()| targets)
    }
}
