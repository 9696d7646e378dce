//! Protects a file from deletion while a WebDAV client is overwriting it, and for a minute after that has failed.
//!
//! After a failed upload rclone deletes the file, because it expects a partial one. Here the old version is still
//! intact, and would be lost.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use axum::http::StatusCode;
use bytes::Bytes;
use potluck_proto::sync::Mutex;

use crate::error::{GatewayError, GatewayResult};

/// How long a failure is remembered. rclone's deletion comes a second after the error, which may wait half a minute for
/// the rest of the body.
const FAILURE_MEMORY: Duration = Duration::from_secs(60);

/// Above this many records, failures are forgotten early.
const MAX_RECORDS: usize = 10_000;

/// The running and recently failed overwrites, by access key id and file.
#[derive(Default)]
pub(super) struct OverwriteTracker(Mutex<HashMap<(String, Bytes), OverwriteRecord>>);

#[derive(Default)]
struct OverwriteRecord {
    running: usize,
    failed_at: Option<Instant>,
}

impl OverwriteRecord {
    fn blocks_deletion(&self) -> bool {
        self.running > 0 || self.failed_at.is_some_and(|at| at.elapsed() < FAILURE_MEMORY)
    }
}

impl OverwriteTracker {
    /// Records that an access key begins to overwrite `file`.
    pub(super) fn begin(&self, access_key_id: &str, file: &Bytes) -> OverwriteGuard<'_> {
        let record_key = (access_key_id.to_owned(), file.clone());
        let mut records = self.0.lock();
        // Drop the records of expired failures, and of all failures if there are too many records.
        let is_below_limit = records.len() < MAX_RECORDS;
        records.retain(|_, record| record.running > 0 || (is_below_limit && record.blocks_deletion()));
        records.entry(record_key.clone()).or_default().running += 1;
        OverwriteGuard { tracker: self, record_key, is_released: false }
    }

    /// Fails if the access key is overwriting `file`, or has just failed to.
    pub(super) fn check_deletion(&self, access_key_id: &str, file: &Bytes) -> GatewayResult {
        let why = "this file is whole, although its update has failed. To delete it all the same, wait a minute";
        if self.0.lock().get(&(access_key_id.to_owned(), file.clone())).is_some_and(OverwriteRecord::blocks_deletion) {
            return Err(GatewayError::new(StatusCode::CONFLICT, why));
        }
        Ok(())
    }
}

/// A running overwrite. Dropping it records a failure, so that a client that disconnects counts too.
pub(super) struct OverwriteGuard<'a> {
    tracker: &'a OverwriteTracker,
    record_key: (String, Bytes),
    is_released: bool,
}

impl OverwriteGuard<'_> {
    /// Ends the overwrite without recording a failure: it has succeeded, or there is no old file to lose.
    pub(super) fn release(mut self) {
        self.is_released = true;
    }
}

impl Drop for OverwriteGuard<'_> {
    fn drop(&mut self) {
        if let Some(record) = self.tracker.0.lock().get_mut(&self.record_key) {
            *record =
                OverwriteRecord { running: record.running - 1, failed_at: (!self.is_released).then(Instant::now) };
        }
    }
}
