//! The platform-specific code for running the node as a system service, and the agent in the user's session.
//!
//! Each platform provides the same functions, under the aliases `service` and `session`. The Linux modules (`systemd`
//! and `freedesktop`) document them.

#[cfg(all(unix, not(target_os = "macos")))]
mod freedesktop;
#[cfg_attr(windows, path = "os/windows_inhibitor.rs")]
pub(super) mod inhibitor;
#[cfg(target_os = "macos")]
mod launchd;
#[cfg(target_os = "macos")]
pub(crate) mod launchd_node;
#[cfg_attr(windows, path = "os/windows_power.rs")]
pub(crate) mod power;
#[cfg(all(unix, not(target_os = "macos")))]
pub(crate) mod systemd;
#[cfg(windows)]
mod windows_host;
#[cfg(windows)]
mod windows_logon;
#[cfg(windows)]
pub(crate) mod windows_node;

#[cfg(all(unix, not(target_os = "macos")))]
use self::freedesktop as session;
#[cfg(target_os = "macos")]
use self::launchd as session;
#[cfg(target_os = "macos")]
pub(crate) use self::launchd_node as service;
pub(super) use self::session::AgentAutostart;
pub(crate) use self::session::{service_data, service_log};
#[cfg(all(unix, not(target_os = "macos")))]
pub(crate) use self::systemd as service;
#[cfg(windows)]
use self::windows_logon as session;
#[cfg(windows)]
pub(crate) use self::windows_node as service;

/// The charge in percent below which a battery counts as low.
const LOW: u8 = 30;
