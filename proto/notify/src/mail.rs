//! Notices by mail. Only a server on this machine is used without TLS.

use std::net::IpAddr;

use lettre::message::header::ContentType;
use lettre::message::{Mailbox, MessageBuilder};
use lettre::{Message, SmtpTransport, Transport};
use potluck_proto::notice::{Notice, Targets};
use ureq::http::Uri;

const SERVER_FORM: &str = "name the mail server as smtps://USER:PASSWORD@HOST, or with smtp:// for STARTTLS. In a \
                           password, write / ? # % and a space as %2F %3F %23 %25 and %20";

pub(crate) fn check(targets: &Targets) -> Result<(), String> {
    envelope(targets).and(server(&targets.smtp)).map(drop)
}

pub(crate) fn send(targets: &Targets, notice: &Notice) -> Result<(), String> {
    let letter = envelope(targets)?.subject(&notice.title).message_id(None).header(ContentType::TEXT_PLAIN);
    let letter = letter.body(notice.text.clone()).map_err(|error| error.to_string())?;
    server(&targets.smtp)?.send(&letter).map(drop).map_err(|error| error.to_string())
}

fn envelope(Targets { mail, mail_from, .. }: &Targets) -> Result<MessageBuilder, String> {
    let mailbox = |text: &String| text.parse::<Mailbox>().map_err(|_| format!("{text:?} is no mail address"));
    Ok(Message::builder().to(mailbox(mail)?).from(mailbox(if mail_from.is_empty() { mail } else { mail_from })?))
}

fn server(address: &str) -> Result<SmtpTransport, String> {
    let uri = address.parse::<Uri>().ok().filter(|_| !address.contains(['?', '#'])).ok_or(SERVER_FORM)?;
    let host = uri.host().unwrap_or_default().trim_matches(['[', ']']);
    let is_here = host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback());
    let tls = if uri.scheme_str() == Some("smtp") && !is_here { "?tls=required" } else { "" };
    let server = SmtpTransport::from_url(&format!("{address}{tls}")).map_err(|_| SERVER_FORM)?;
    Ok(server.timeout(Some(crate::DEADLINE)).build())
}
