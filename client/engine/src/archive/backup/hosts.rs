//! Remembers the host names under which this device has backed up on request.
//!
//! Such a snapshot names no device, so only this note makes it count as this computer's. The next backup renews it.

use std::path::PathBuf;

use potluck_sys::durable;

use crate::session::Session;

/// An empty file.
fn file(session: &Session, host: &str) -> PathBuf {
    session.folder().path().join(format!("host-{}", &blake3::hash(host.as_bytes()).to_hex()[..16]))
}

pub(super) fn note(session: &Session, host: &str) {
    if !is_noted(session, host)
        && let Err(error) = durable::replace(&file(session, host), b"")
    {
        tracing::warn!(%error, "cannot note that this computer has made a backup");
    }
}

pub(crate) fn is_noted(session: &Session, host: &str) -> bool {
    file(session, host).exists()
}
