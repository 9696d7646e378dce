//! Finds out whether a machine falls asleep when nobody uses it, although it is plugged in.

use std::process::{Command, Stdio};
use std::time::Duration;

use potluck_proto::human::Span;

/// What to tell somebody who gives space on this machine, if it is known to sleep.
#[must_use]
pub fn sleep_warning() -> Option<String> {
    let (seconds, place) = if cfg!(windows) {
        let told = ask("powercfg", &["/query", "SCHEME_CURRENT", "SUB_SLEEP", "STANDBYIDLE"])?;
        (by_powercfg(&told)?, "Settings, System, Power")
    } else if cfg!(target_os = "macos") {
        (by_pmset(&ask("/usr/bin/pmset", &["-g", "custom"])?)?, "System Settings, Energy or Battery")
    } else {
        std::env::var("XDG_CURRENT_DESKTOP").ok().filter(|desktop| desktop.contains("GNOME"))?;
        let get = |key| ask("gsettings", &["get", "org.gnome.settings-daemon.plugins.power", key]);
        get("sleep-inactive-ac-type").filter(|kind| kind.contains("suspend") || kind.contains("hibernate"))?;
        (get("sleep-inactive-ac-timeout")?.trim().parse().ok()?, "Settings, Power")
    };
    (seconds > 0).then(|| {
        format!(
            "this machine sleeps after {} without use, and the others cannot reach their data on it then. To keep it \
             awake, see {place}",
            Span(Duration::from_secs(seconds.into()))
        )
    })
}

fn ask(program: &str, words: &[&str]) -> Option<String> {
    let told = Command::new(program).args(words).stdin(Stdio::null()).output().ok()?;
    told.status.success().then(|| String::from_utf8_lossy(&told.stdout).into())
}

/// Its words are in the user's language. The last two numbers are the seconds on the mains, and on battery.
fn by_powercfg(told: &str) -> Option<u32> {
    let mut numbers = told.split_whitespace().rev().filter_map(|word| word.strip_prefix("0x"));
    u32::from_str_radix(numbers.nth(1)?, 16).ok()
}

fn by_pmset(told: &str) -> Option<u32> {
    let minutes = told.split_once("AC Power:")?.1.lines().find_map(|line| line.trim().strip_prefix("sleep "))?;
    minutes.split_whitespace().next()?.parse::<u32>().ok()?.checked_mul(60)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_time_on_the_mains_counts() {
        let powercfg =
            "Minimum: 0x00000000\r\nMaximum: 0xffffffff\r\nWechselstrom: 0x00000708\r\nGleichstrom: 0x00000384\r\n";
        assert_eq!([by_powercfg(powercfg), by_powercfg("")], [Some(1800), None]);
        let pmset = "Battery Power:\n sleep 1\nAC Power:\n displaysleep 5\n sleep   10 (sleep prevented by x)\n";
        assert_eq!([by_pmset(pmset), by_pmset("Battery Power:\n sleep 1\n")], [Some(600), None]);
    }
}
