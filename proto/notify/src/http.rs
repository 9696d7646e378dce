//! Notices over HTTP: ntfy, a webhook and a ping. No part of a notice goes into a header, and no redirect is followed.

use std::sync::Arc;

use potluck_proto::notice::{Channel, Notice, Targets};
use serde_json::json;
use ureq::Agent;
use ureq::http::Uri;
use ureq::tls::{Certificate, RootCerts, TlsConfig};

pub(crate) fn address(targets: &Targets, channel: Channel) -> Result<&str, String> {
    let text = match channel {
        Channel::Ntfy => &targets.ntfy,
        Channel::Webhook => &targets.webhook,
        Channel::Ping => &targets.ping,
        _ => return Err("this version cannot send that way".into()),
    };
    match text.parse::<Uri>().ok().filter(|uri| matches!(uri.scheme_str(), Some("http" | "https"))) {
        None => Err("write an address that begins with https:// or http://".into()),
        Some(uri) if channel == Channel::Ntfy && uri.path() == "/" => Err("the address must end in the topic".into()),
        Some(_) => Ok(text),
    }
}

pub(crate) fn send(targets: &Targets, channel: Channel, notice: &Notice) -> Result<(), String> {
    let (Notice { cause, title, text, is_good }, address) = (notice, address(targets, channel)?);
    let answer = match channel {
        Channel::Ntfy => {
            let priority = if *is_good { "default" } else { "high" };
            client().post(address).query("title", title).query("priority", priority).send(text)
        }
        Channel::Webhook => {
            let body = json!({ "cause": cause, "good": is_good, "title": title, "text": text });
            client().post(address).content_type("application/json").send(body.to_string())
        }
        _ if *is_good => client().get(address).call(),
        _ => {
            let (path, query) = address.split_at(address.find('?').unwrap_or(address.len()));
            client().get(format!("{}/fail{query}", path.trim_end_matches('/'))).call()
        }
    };
    let status = answer.map_err(|error| error.to_string())?.status();
    if status.is_success() { Ok(()) } else { Err(format!("the server answers {status}")) }
}

fn client() -> Agent {
    let roots = rustls_native_certs::load_native_certs().certs;
    let roots = RootCerts::from(roots.iter().map(|root| Certificate::from_der(root).to_owned()));
    let ciphers = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let tls = TlsConfig::builder().root_certs(roots).unversioned_rustls_crypto_provider(ciphers).build();
    let config = Agent::config_builder().tls_config(tls).timeout_global(Some(crate::DEADLINE)).user_agent("potluck");
    config.max_redirects(0).http_status_as_error(false).build().into()
}
