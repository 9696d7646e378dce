//! The protocol by which a command that erases a path (`--erase`) makes a running mount drop that path too. The module
//! `erasing` is the client, and `serve` here is the mount's side.
//!
//! A mount *stages* its uncommitted changes in a *journal* in its staging folder. The protocol runs over the Unix
//! socket in that folder. A `LivePath` is the erased path as it applies to the vault's live files.

use std::error::Error;
use std::io;
use std::pin::pin;
use std::time::Duration;

use potluck_engine::erase::LivePath;
use potluck_engine::volume::Volume;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use super::control::{ControlConnection, REPORT_INTERVAL};

/// The longest time that a mount's uploads stay paused, in case the erasing process is suspended.
const MAX_PAUSE: Duration = Duration::from_secs(6 * 3600);

/// A request that follows `ControlRequest::Erase`. After `Pause`, uploads stay paused until the caller removes a path
/// or disconnects.
#[derive(Serialize, Deserialize)]
pub(super) enum EraseRequest {
    /// Report whether a change to this path is staged.
    Find(Vec<u8>),
    /// Wait for a running upload, and start no other.
    Pause,
    /// Remove this path, upload the other changes, and delete the journal.
    Remove(Vec<u8>),
}

/// The reply to a request.
#[derive(Serialize, Deserialize)]
pub(super) enum EraseReply {
    /// A keep-alive message: the request is still being processed.
    Working,
    Found {
        has_changes: bool,
    },
    Paused,
    Removed(Removal),
    Failed(String),
}

/// The result of removing a path from a staging folder.
#[derive(Serialize, Deserialize)]
pub(super) struct Removal {
    /// Changes were staged, to this path or to others.
    pub(super) had_changes: bool,
    /// Why the upload that frees the journal has failed, if it has.
    pub(super) upload_failure: Option<String>,
}

/// Serves the requests of one caller, until it disconnects.
pub(super) async fn serve(mut connection: ControlConnection, volume: &Volume) -> io::Result<()> {
    // Uploads are paused while this holds a guard.
    let mut pause = None;
    loop {
        let request = connection.receive_within(MAX_PAUSE).await?;
        let work = async {
            Ok(match request {
                EraseRequest::Find(path) => {
                    EraseReply::Found { has_changes: volume.has_changes_to(&LivePath::new(&path)?) }
                }
                EraseRequest::Pause => {
                    // Release an earlier pause first, or this would wait for itself.
                    pause = None;
                    pause = Some(volume.pause_uploads().await);
                    EraseReply::Paused
                }
                EraseRequest::Remove(path) => {
                    let had_changes = volume.pending_changes().changes > 0;
                    volume.remove_erased(&LivePath::new(&path)?).await?;
                    pause = None;
                    let upload_failure = volume.purge_journal().await.err().map(|error| error.to_string());
                    EraseReply::Removed(Removal { had_changes, upload_failure })
                }
            })
        };
        let outcome = with_keep_alive(&mut connection, work).await;
        connection
            .send(&outcome.unwrap_or_else(|error: Box<dyn Error + Send + Sync>| EraseReply::Failed(error.to_string())))
            .await?;
    }
}

/// Runs `work` and sends keep-alive messages meanwhile. The work continues if the caller has disconnected.
async fn with_keep_alive<T>(connection: &mut ControlConnection, work: impl Future<Output = T>) -> T {
    let mut work = pin!(work);
    loop {
        match timeout(REPORT_INTERVAL, &mut work).await {
            Ok(done) => return done,
            Err(_) if connection.send(&EraseReply::Working).await.is_err() => return work.await,
            Err(_) => {}
        }
    }
}

/// Sends a request and waits for its reply.
pub(super) async fn call(connection: &mut ControlConnection, request: &EraseRequest) -> io::Result<EraseReply> {
    connection.send(request).await?;
    loop {
        match connection.receive().await? {
            EraseReply::Working => {}
            EraseReply::Failed(why) => return Err(io::Error::other(why)),
            outcome => return Ok(outcome),
        }
    }
}
