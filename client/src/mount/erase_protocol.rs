//! The messages with which an erasing process directs the process that holds a staging, and that process's part.

use std::error::Error;
use std::io;
use std::pin::pin;
use std::time::Duration;

use potluck_engine::erase::LivePath;
use potluck_engine::volume::Volume;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use super::control::{Line, PACE};

/// Longest pause of a mount's uploads, in case the erasing process is suspended.
const PAUSE_LIMIT: Duration = Duration::from_secs(6 * 3600);

/// What a caller sends after `Request::Erase`. Uploads stay paused until it removes a path or hangs up.
#[derive(Serialize, Deserialize)]
pub(super) enum Step {
    Find(Vec<u8>),
    Pause,
    Remove(Vec<u8>),
}

#[derive(Serialize, Deserialize)]
pub(super) enum Outcome {
    /// The step goes on.
    Working,
    Found {
        has_changes: bool,
    },
    Paused,
    Removed(Removal),
    Failed(String),
}

/// How a path was removed from a staging.
#[derive(Serialize, Deserialize)]
pub(super) struct Removal {
    /// Any changes were waiting, to this path or to others.
    pub(super) had_changes: bool,
    /// Why the upload that frees the journal has failed.
    pub(super) upload_failure: Option<String>,
}

/// Serves the steps of one caller.
pub(super) async fn serve(mut line: Line, volume: &Volume) -> io::Result<()> {
    let mut pause = None;
    loop {
        let step = line.receive_within(PAUSE_LIMIT).await?;
        let work = async {
            Ok(match step {
                Step::Find(path) => Outcome::Found { has_changes: volume.has_changes_to(&LivePath::new(&path)?) },
                Step::Pause => {
                    pause = None;
                    pause = Some(volume.pause_uploads().await);
                    Outcome::Paused
                }
                Step::Remove(path) => {
                    let had_changes = volume.waiting().changes > 0;
                    volume.remove_erased(&LivePath::new(&path)?).await?;
                    pause = None;
                    let upload_failure = volume.purge_journal().await.err().map(|error| error.to_string());
                    Outcome::Removed(Removal { had_changes, upload_failure })
                }
            })
        };
        let outcome = with_keep_alive(&mut line, work).await;
        line.send(&outcome.unwrap_or_else(|error: Box<dyn Error + Send + Sync>| Outcome::Failed(error.to_string())))
            .await?;
    }
}

/// The work goes on if the caller has left.
async fn with_keep_alive<T>(line: &mut Line, work: impl Future<Output = T>) -> T {
    let mut work = pin!(work);
    loop {
        match timeout(PACE, &mut work).await {
            Ok(done) => return done,
            Err(_) if line.send(&Outcome::Working).await.is_err() => return work.await,
            Err(_) => {}
        }
    }
}

pub(super) async fn call(line: &mut Line, step: &Step) -> io::Result<Outcome> {
    line.send(step).await?;
    loop {
        match line.receive().await? {
            Outcome::Working => {}
            Outcome::Failed(why) => return Err(io::Error::other(why)),
            outcome => return Ok(outcome),
        }
    }
}
