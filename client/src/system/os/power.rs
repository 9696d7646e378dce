//! Detects whether a Linux or macOS computer runs on battery, so that the agent can postpone backups.

use std::path::{Path, PathBuf};
use std::process::Command;

const SUPPLIES: &str = "/sys/class/power_supply";

/// Returns whether the computer is known to run on battery.
pub(crate) fn on_battery() -> bool {
    if cfg!(target_os = "macos") {
        let output = Command::new("pmset").args(["-g", "batt"]).output();
        return output.is_ok_and(|output| String::from_utf8_lossy(&output.stdout).contains("'Battery Power'"));
    }
    is_discharging(Path::new(SUPPLIES))
}

/// Returns whether the computer runs on batteries that are all low.
pub(crate) fn is_battery_low() -> bool {
    on_battery() && highest_charge().is_some_and(|percent| percent < super::LOW)
}

/// Returns the charge of the fullest battery, in percent.
fn highest_charge() -> Option<u8> {
    match std::fs::read_dir(SUPPLIES) {
        Ok(supplies) => supplies.flatten().filter_map(|supply| charge_of(&supply.path())).max(),
        Err(_) => charge_on_macos(),
    }
}

/// Returns the charge of one Linux power supply in percent, unless it belongs to a peripheral.
fn charge_of(supply: &Path) -> Option<u8> {
    let read = |file| std::fs::read_to_string(supply.join(file)).unwrap_or_default();
    let percent: u8 = read("capacity").trim().parse().ok()?;
    let is_peripheral = read("scope").trim() == "Device";
    if is_peripheral { None } else { Some(percent) }
}

/// Returns the number before the first `%` in the output of `pmset`.
fn charge_on_macos() -> Option<u8> {
    let output = String::from_utf8(Command::new("pmset").args(["-g", "batt"]).output().ok()?.stdout).ok()?;
    output.split_once('%')?.0.split_whitespace().last()?.parse().ok()
}

/// Returns whether a battery is discharging and no adapter is plugged in. See the kernel's `sysfs-class-power`.
fn is_discharging(supplies: &Path) -> bool {
    let supplies: Vec<PathBuf> =
        std::fs::read_dir(supplies).into_iter().flatten().flatten().map(|entry| entry.path()).collect();
    let has_value = |supply: &Path, file: &str, word: &str| {
        std::fs::read_to_string(supply.join(file)).is_ok_and(|text| text.trim() == word)
    };
    let is_plugged_in = |supply: &PathBuf| {
        // The kernel reports 1 for a supply with a fixed voltage, and 2 for a programmable one.
        let online = ["1", "2"].iter().any(|online| has_value(supply, "online", online));
        online && !has_value(supply, "type", "Battery")
    };
    // Ignore the batteries of peripherals, such as a mouse.
    let is_draining =
        |supply: &PathBuf| has_value(supply, "status", "Discharging") && !has_value(supply, "scope", "Device");
    supplies.iter().any(is_draining) && !supplies.iter().any(is_plugged_in)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_laptop_runs_on_battery_unless_it_is_plugged_in() {
        let folder = tempfile::tempdir().unwrap();
        let supply = |name: &str, files: &[(&str, &str)]| {
            std::fs::create_dir_all(folder.path().join(name)).unwrap();
            files.iter().for_each(|(file, text)| {
                std::fs::write(folder.path().join(name).join(file), format!("{text}\n")).unwrap();
            });
            is_discharging(folder.path())
        };
        assert!(!is_discharging(&folder.path().join("none")));
        assert!(!supply("mouse", &[("type", "Battery"), ("scope", "Device"), ("status", "Discharging")]));
        assert!(!supply("BAT0", &[("type", "Battery"), ("status", "Full")]));
        assert!(supply("BAT0", &[("status", "Discharging")]));
        assert!(supply("AC", &[("type", "Mains"), ("online", "0")]));
        assert!(!supply("AC", &[("online", "1")]));
    }
}
