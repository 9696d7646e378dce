//! Finds out whether the machine runs on battery.

use std::path::{Path, PathBuf};
use std::process::Command;

const SUPPLIES: &str = "/sys/class/power_supply";

/// Whether the machine is known to run on battery.
pub(crate) fn on_battery() -> bool {
    if cfg!(target_os = "macos") {
        let told = Command::new("pmset").args(["-g", "batt"]).output();
        return told.is_ok_and(|told| String::from_utf8_lossy(&told.stdout).contains("'Battery Power'"));
    }
    is_discharging(Path::new(SUPPLIES))
}

/// Whether it runs on batteries that are all low.
pub(crate) fn is_battery_low() -> bool {
    let by_pmset = || {
        let told = String::from_utf8(Command::new("pmset").args(["-g", "batt"]).output().ok()?.stdout).ok()?;
        told.split_once('%')?.0.split_whitespace().last()?.parse().ok()
    };
    let of = |supply: std::fs::DirEntry| {
        let read = |file| std::fs::read_to_string(supply.path().join(file)).unwrap_or_default();
        read("capacity").trim().parse::<u8>().ok().filter(|_| read("scope").trim() != "Device")
    };
    on_battery()
        && std::fs::read_dir(SUPPLIES)
            .map_or_else(|_| by_pmset(), |all| all.flatten().filter_map(of).max())
            .is_some_and(|charge| charge < super::LOW)
}

/// Whether a battery is discharging and no adapter is plugged in. See the kernel's `sysfs-class-power` documentation.
fn is_discharging(supplies: &Path) -> bool {
    let supplies: Vec<PathBuf> =
        std::fs::read_dir(supplies).into_iter().flatten().flatten().map(|entry| entry.path()).collect();
    let says = |supply: &Path, file: &str, word: &str| {
        std::fs::read_to_string(supply.join(file)).is_ok_and(|text| text.trim() == word)
    };
    let is_plugged_in = |supply: &PathBuf| {
        let online = ["1", "2"].iter().any(|online| says(supply, "online", online));
        online && !says(supply, "type", "Battery")
    };
    // A mouse has a battery too.
    let is_emptied = |supply: &PathBuf| says(supply, "status", "Discharging") && !says(supply, "scope", "Device");
    supplies.iter().any(is_emptied) && !supplies.iter().any(is_plugged_in)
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
