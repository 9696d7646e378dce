//! Parses and formats a mail server's address, `[smtp[s]://][USER:PASSWORD@]HOST[:PORT][/GREETING]`, and derives its
//! port and kind of TLS.

use std::fmt;
use std::net::{IpAddr, Ipv6Addr};
use std::str::FromStr;

use percent_encoding::{NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};

const SYNTAX_HINT: &str = "name the mail server as HOST or HOST:PORT, with its user and its password";

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct SmtpServer {
    /// Whether the address began with `smtps://`.
    asks_for_tls: bool,
    /// The user and the password.
    pub(crate) login: Option<(String, String)>,
    pub(crate) host: String,
    port: Option<u16>,
    /// The name to send in EHLO.
    pub(crate) greeting: Option<String>,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Security {
    /// Implicit TLS, from the first byte.
    Tls,
    /// STARTTLS is required.
    StartTls,
    /// STARTTLS is used if the server offers it.
    IfOffered,
}

impl SmtpServer {
    fn is_local(&self) -> bool {
        self.host == "localhost" || self.host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
    }

    pub(crate) fn port(&self) -> u16 {
        match self.port {
            Some(port) => port,
            None if self.asks_for_tls => 465,
            None if self.is_local() => 25,
            None => 587,
        }
    }

    /// Returns the kind of TLS. A well-known port takes precedence over the scheme.
    pub(crate) fn security(&self) -> Security {
        match self.port() {
            465 => Security::Tls,
            port if self.asks_for_tls && port != 587 && port != 25 => Security::Tls,
            _ if self.is_local() => Security::IfOffered,
            _ => Security::StartTls,
        }
    }
}

/// Splits `USER:PASSWORD@REST`. The password may contain any character. Escapes such as `%2F` are decoded.
pub(crate) fn split_login(text: &str) -> (Option<(String, String)>, &str) {
    let Some((login, rest)) = text.rsplit_once('@') else { return (None, text) };
    let (user, password) = login.split_once(':').unwrap_or((login, ""));
    let decoded = |text| percent_decode_str(text).decode_utf8().map_or_else(|_| text.into(), String::from);
    (Some((decoded(user), decoded(password))), rest)
}

impl FromStr for SmtpServer {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let strip_scheme = |scheme: &str| {
            let (prefix, rest) = text.split_at_checked(scheme.len())?;
            prefix.eq_ignore_ascii_case(scheme).then_some(rest)
        };
        let after_scheme = strip_scheme("smtps://").or(strip_scheme("smtp://"));
        let (login, rest) = split_login(after_scheme.unwrap_or(text));
        let (authority, greeting) = rest.split_once('/').unwrap_or((rest, ""));
        // In an IPv6 address without a port, such as `[::1]`, the last colon does not start a port.
        let (host, port) = match authority.rsplit_once(':').filter(|_| !authority.ends_with(']')) {
            Some((host, port)) => (host, Some(port.parse().map_err(|_| SYNTAX_HINT)?)),
            None => (authority, None),
        };
        let is_name = |name: &str| name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(&byte));
        let bracketed_host = host.strip_prefix('[').and_then(|host| host.strip_suffix(']'));
        let ipv6 = bracketed_host.filter(|address| address.parse::<Ipv6Addr>().is_ok());
        let greeting = greeting.trim_matches('/');
        // `http://user@host` would otherwise pass as the user `http` with the password `//user`.
        let is_other_scheme = login
            .as_ref()
            .is_some_and(|(user, password)| password.starts_with("//") && after_scheme.is_none() && is_name(user));
        let is_valid_host = !host.is_empty() && (ipv6.is_some() || is_name(host));
        if !is_valid_host || !is_name(greeting) || is_other_scheme {
            return Err(SYNTAX_HINT.into());
        }
        Ok(Self {
            asks_for_tls: strip_scheme("smtps://").is_some(),
            login: login.filter(|(_, password)| !password.is_empty()),
            host: ipv6.unwrap_or(host).to_lowercase(),
            port,
            greeting: (!greeting.is_empty()).then(|| greeting.into()),
        })
    }
}

/// Formats the address as the settings store it, including the password.
impl fmt::Display for SmtpServer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.asks_for_tls { "smtps://" } else { "smtp://" })?;
        if let Some((user, password)) = &self.login {
            let [user, password] = [user, password].map(|text| utf8_percent_encode(text, NON_ALPHANUMERIC));
            write!(f, "{user}:{password}@")?;
        }
        if self.host.contains(':') {
            write!(f, "[{}]", self.host)?
        } else {
            f.write_str(&self.host)?
        }
        if let Some(port) = self.port {
            write!(f, ":{port}")?;
        }
        if let Some(name) = &self.greeting {
            write!(f, "/{name}")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn the_port_decides_the_kind_of_tls() {
        for (text, port, security) in [
            ("mail.test", 587, Security::StartTls),
            ("mail.test:465", 465, Security::Tls),
            ("smtp://a:b@mail.test:465", 465, Security::Tls),
            ("SMTPS://a:b@mail.test", 465, Security::Tls),
            ("smtps://a:b@mail.test:587", 587, Security::StartTls),
            ("smtps://mail.test:2465/me.test", 2465, Security::Tls),
            ("[::1]", 25, Security::IfOffered),
            ("smtp://a:b@127.0.0.1:1025", 1025, Security::IfOffered),
            ("127.0.0.1:x@mail.test:25", 25, Security::StartTls),
        ] {
            let server: SmtpServer = text.parse().unwrap();
            assert_eq!((server.port(), server.security()), (port, security), "{text}");
        }
        for text in ["", "https://mail.test", "imap://a:b@mail.test", "mail.test:x", "mail.test?tls=no", "a/b%0D"] {
            assert!(text.parse::<SmtpServer>().is_err(), "{text}");
        }
    }

    proptest! {
        #[test]
        fn any_login_is_kept(user in ".*", password in ".+") {
            let server = SmtpServer { login: Some((user, password)), ..SmtpServer::from_str("[::1]:25/me.test").unwrap() };
            prop_assert_eq!(server.to_string().parse(), Ok(server));
        }

        #[test]
        fn a_password_needs_no_escapes(password in "[^%]+", other in ".*") {
            let server: SmtpServer = format!("smtp://ann@mail.test:{password}@mail.test").parse().unwrap();
            prop_assert_eq!(server.login, Some(("ann@mail.test".into(), password)));
            if let Ok(server) = other.parse::<SmtpServer>() {
                prop_assert_eq!(server.to_string().parse(), Ok(server));
            }
        }
    }
}
