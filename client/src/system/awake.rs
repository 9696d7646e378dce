//! Keeps the machine from idle sleep during a job, while it is on the mains.
//!
//! A thread of its own asks the system, so no job waits for an answer. It never asks that a closed lid be ignored.

use std::sync::mpsc::{self, Receiver, RecvTimeoutError, SyncSender};
use std::time::Duration;

use super::os::inhibitor::{FIRST_LOOK, Inhibitor};
use super::os::power;

/// The time between two looks at the power supply and at the request.
const LOOK_INTERVAL: Duration = Duration::from_secs(3);

/// The machine stays awake until this is dropped, or the process ends.
pub(crate) struct StayAwake {
    _alive: SyncSender<()>,
}

impl StayAwake {
    pub(crate) fn begin() -> Self {
        let (_alive, dropped) = mpsc::sync_channel(0);
        if let Err(error) = std::thread::Builder::new().name("awake".into()).spawn(move || keep_until(&dropped)) {
            tracing::warn!(%error, "the machine may fall asleep meanwhile");
        }
        Self { _alive }
    }
}

fn keep_until(dropped: &Receiver<()>) {
    let mut inhibitor: Option<Inhibitor> = None;
    let mut pause = FIRST_LOOK;
    while dropped.recv_timeout(pause) == Err(RecvTimeoutError::Timeout) {
        pause = LOOK_INTERVAL;
        match &mut inhibitor {
            _ if power::on_battery() => inhibitor = None,
            Some(inhibitor) => inhibitor.renew(),
            None => inhibitor = Some(Inhibitor::take()),
        }
    }
}
