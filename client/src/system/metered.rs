//! Asks NetworkManager whether the internet connection is metered, so that the agent can postpone backups.

use std::process::Stdio;
use std::time::Duration;

use tokio::process::Command;

const MANAGER: &str = "org.freedesktop.NetworkManager";
const OBJECT: &str = "/org/freedesktop/NetworkManager";
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns whether the connection is known or guessed to be metered. Returns false without NetworkManager.
pub(crate) async fn is_metered() -> bool {
    let destination = format!("--dest={MANAGER}");
    let interface = format!("string:{MANAGER}");
    let get = "org.freedesktop.DBus.Properties.Get";
    let commands: [(_, &[&str]); 2] = [
        ("busctl", &["--auto-start=no", "get-property", MANAGER, OBJECT, MANAGER, "Metered"]),
        ("dbus-send", &["--system", "--print-reply", &destination, OBJECT, get, &interface, "string:Metered"]),
    ];
    for (program, args) in commands {
        let query = Command::new(program).args(args).stdin(Stdio::null()).kill_on_drop(true).output();
        if let Ok(Ok(output)) = tokio::time::timeout(QUERY_TIMEOUT, query).await {
            // NMMetered: 1 is yes, and 3 is a guess of yes.
            return matches!(String::from_utf8_lossy(&output.stdout).split_whitespace().last(), Some("1" | "3"));
        }
    }
    false
}
