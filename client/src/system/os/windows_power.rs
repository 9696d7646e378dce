//! Finds out whether a Windows machine runs on battery.

use crate::os::windows::calls::battery;

pub(crate) fn on_battery() -> bool {
    battery().is_some()
}

pub(crate) fn is_battery_low() -> bool {
    battery().is_some_and(|charge| charge < super::LOW)
}
