//! Asks NetworkManager whether the line is paid by the byte.

use std::process::Stdio;
use std::time::Duration;

use tokio::process::Command;

const MANAGER: &str = "org.freedesktop.NetworkManager";
const OBJECT: &str = "/org/freedesktop/NetworkManager";
const DEADLINE: Duration = Duration::from_secs(2);

/// Whether the line is known or guessed to be metered. Without NetworkManager it is not.
pub(crate) async fn is_metered() -> bool {
    let destination = format!("--dest={MANAGER}");
    let interface = format!("string:{MANAGER}");
    let get = "org.freedesktop.DBus.Properties.Get";
    let ways: [(_, &[&str]); 2] = [
        ("busctl", &["--auto-start=no", "get-property", MANAGER, OBJECT, MANAGER, "Metered"]),
        ("dbus-send", &["--system", "--print-reply", &destination, OBJECT, get, &interface, "string:Metered"]),
    ];
    for (program, words) in ways {
        let asked = Command::new(program).args(words).stdin(Stdio::null()).kill_on_drop(true).output();
        if let Ok(Ok(told)) = tokio::time::timeout(DEADLINE, asked).await {
            // NMMetered: 1 is yes, and 3 is a guess of yes.
            return matches!(String::from_utf8_lossy(&told.stdout).split_whitespace().last(), Some("1" | "3"));
        }
    }
    false
}
