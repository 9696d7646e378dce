//! Remembers the files whose update runs or has just failed. rclone deletes such a file, as it expects a torn one.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use axum::http::StatusCode;
use bytes::Bytes;
use potluck_proto::sync::Mutex;

use crate::fault::{Fault, Outcome};

/// How long a failure is remembered, and how many at most. rclone's deletion comes a second after the
/// refusal, which may wait half a minute for the rest of the body.
const MEMORY: (Duration, usize) = (Duration::from_secs(60), 10_000);

/// By the id of a gateway's key and the file: how many updates run, and when the last one has failed.
#[derive(Default)]
pub(super) struct Updates(Mutex<HashMap<(String, Bytes), Mark>>);

#[derive(Default)]
struct Mark {
    running: usize,
    failed: Option<Instant>,
}

impl Mark {
    fn holds(&self) -> bool {
        self.running > 0 || self.failed.is_some_and(|at| at.elapsed() < MEMORY.0)
    }
}

impl Updates {
    pub(super) fn begin(&self, id: &str, file: &Bytes) -> Update<'_> {
        let name = (id.to_owned(), file.clone());
        let mut marks = self.0.lock();
        let has_room = marks.len() < MEMORY.1;
        marks.retain(|_, mark| mark.running > 0 || (has_room && mark.holds()));
        marks.entry(name.clone()).or_default().running += 1;
        Update { updates: self, name, is_harmless: false }
    }

    pub(super) fn may_delete(&self, id: &str, file: &Bytes) -> Outcome {
        let why = "this file is whole, although its update has failed. To delete it all the same, wait a minute";
        match self.0.lock().get(&(id.to_owned(), file.clone())).is_some_and(Mark::holds) {
            true => Err(Fault::new(StatusCode::CONFLICT, why)),
            false => Ok(()),
        }
    }
}

/// An update that runs. It counts as failed if it is dropped, as when its client hangs up.
pub(super) struct Update<'a> {
    updates: &'a Updates,
    name: (String, Bytes),
    is_harmless: bool,
}

impl Update<'_> {
    /// It has succeeded, or there is no old file to lose.
    pub(super) fn forget(mut self) {
        self.is_harmless = true;
    }
}

impl Drop for Update<'_> {
    fn drop(&mut self) {
        if let Some(mark) = self.updates.0.lock().get_mut(&self.name) {
            *mark = Mark { running: mark.running - 1, failed: (!self.is_harmless).then(Instant::now) };
        }
    }
}
