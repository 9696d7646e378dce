//! A client for systemd-logind: asks whether the computer is about to suspend, and delays that briefly. `suspend` uses
//! it to end the calls that wait in a mount. All calls block.

use std::io;
use std::process::{Child, Command, Stdio};

use crate::os::dbus::Argument::Text;
use crate::os::dbus::{BusConnection, BusObject};

const PROPERTIES: BusObject = BusObject {
    service: "org.freedesktop.login1",
    path: "/org/freedesktop/login1",
    interface: "org.freedesktop.DBus.Properties",
};

const INHIBIT_REASON: &str = "Programs are waiting in a mount";

pub(super) struct Logind(BusConnection);

impl Logind {
    pub(super) fn connect() -> io::Result<Self> {
        BusConnection::to_system().map(Self)
    }

    /// Returns true from the request to suspend until the computer has resumed.
    pub(super) fn is_preparing_for_sleep(&mut self) -> io::Result<bool> {
        let property = [Text("org.freedesktop.login1.Manager"), Text("PreparingForSleep")];
        // A variant with a boolean: its signature, padding, and a 32-bit number.
        match self.0.call(&PROPERTIES, "Get", &property)?[..] {
            [1, b'b', 0, _, ref value @ ..] => Ok(value.iter().any(|byte| *byte != 0)),
            _ => Err(io::ErrorKind::InvalidData.into()),
        }
    }
}

/// A delay inhibitor lock. logind postpones a suspend until it is dropped, but only for a few seconds.
pub(super) struct SleepDelay(Option<Child>);

impl SleepDelay {
    /// Takes the lock. If that fails, a suspend is simply not delayed.
    pub(super) fn take() -> Self {
        let mut command = Command::new("systemd-inhibit");
        // `cat` exits when its input is closed, so the lock ends with this process.
        command.args(["--what=sleep", "--mode=delay", "--who", "Potluck", "--why", INHIBIT_REASON, "cat"]);
        command.current_dir("/").stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
        Self(command.spawn().inspect_err(|error| tracing::debug!(%error, "no delay lock")).ok())
    }
}

impl Drop for SleepDelay {
    fn drop(&mut self) {
        if let Some(holder) = &mut self.0 {
            let _ = holder.kill().and_then(|()| holder.wait());
        }
    }
}
