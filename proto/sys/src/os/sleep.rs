//! Detects whether this machine suspends when idle even on mains power, which would take its node offline. It asks
//! `powercfg`, `pmset` or GNOME's settings.

use std::time::Duration;

use potluck_proto::human::Span;

use super::command::command_output;

/// Returns a warning for the owner of a node, if this machine is known to suspend when idle.
#[must_use]
pub fn sleep_warning() -> Option<String> {
    let (seconds, settings_page) = if cfg!(windows) {
        let output = command_output("powercfg", &["/query", "SCHEME_CURRENT", "SUB_SLEEP", "STANDBYIDLE"])?;
        (parse_powercfg(&output)?, "Settings, System, Power")
    } else if cfg!(target_os = "macos") {
        (parse_pmset(&command_output("/usr/bin/pmset", &["-g", "custom"])?)?, "System Settings, Energy or Battery")
    } else {
        if !std::env::var("XDG_CURRENT_DESKTOP").ok()?.contains("GNOME") {
            return None;
        }
        let get = |key| command_output("gsettings", &["get", "org.gnome.settings-daemon.plugins.power", key]);
        // Return `None` unless the action on idleness is to sleep.
        get("sleep-inactive-ac-type").filter(|kind| kind.contains("suspend") || kind.contains("hibernate"))?;
        (get("sleep-inactive-ac-timeout")?.trim().parse().ok()?, "Settings, Power")
    };
    (seconds > 0).then(|| {
        format!(
            "this machine sleeps after {} without use, and the others cannot reach their data on it then. To keep it \
             awake, see {settings_page}",
            Span(Duration::from_secs(seconds.into()))
        )
    })
}

/// Parses the idle timeout in seconds. The output is localised, but its last two numbers are the timeouts on mains and
/// on battery.
fn parse_powercfg(output: &str) -> Option<u32> {
    let mut numbers = output.split_whitespace().rev().filter_map(|word| word.strip_prefix("0x"));
    u32::from_str_radix(numbers.nth(1)?, 16).ok()
}

fn parse_pmset(output: &str) -> Option<u32> {
    let minutes = output.split_once("AC Power:")?.1.lines().find_map(|line| line.trim().strip_prefix("sleep "))?;
    minutes.split_whitespace().next()?.parse::<u32>().ok()?.checked_mul(60)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_time_on_the_mains_counts() {
        let powercfg =
            "Minimum: 0x00000000\r\nMaximum: 0xffffffff\r\nWechselstrom: 0x00000708\r\nGleichstrom: 0x00000384\r\n";
        assert_eq!([parse_powercfg(powercfg), parse_powercfg("")], [Some(1800), None]);
        let pmset = "Battery Power:\n sleep 1\nAC Power:\n displaysleep 5\n sleep   10 (sleep prevented by x)\n";
        assert_eq!([parse_pmset(pmset), parse_pmset("Battery Power:\n sleep 1\n")], [Some(600), None]);
    }
}
