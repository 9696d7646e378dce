//! The step of `potluck leave` that deals with mounts. A computer must not leave the cluster while it has the only copy
//! of changes that were made in a mount.

use anyhow::Context as _;
use potluck_engine::human;
use potluck_engine::local::home::VaultFolder;
use potluck_engine::message::Message;

use super::flush::upload;
use crate::cli::context::CommandContext;
use crate::mount::{ControlRequest, StagingFolder};
use crate::operations::leave::{MountOutcome, StagedChanges};

/// Uploads the staged changes if `changes` asks for that. Fails if that fails, or if a writable mount is running.
pub(crate) async fn settle(
    context: &CommandContext<'_>,
    vault: &VaultFolder,
    changes: StagedChanges,
) -> anyhow::Result<MountOutcome> {
    let places = StagingFolder::all(vault)?;
    for place in &places {
        // Programs could continue to write to a running mount after the upload.
        let report = place.ask(ControlRequest::Status, |_| {}).await?;
        if let Some(mounted) = report.and_then(|report| report.mounted) {
            let path = human::path(mounted.as_ref());
            anyhow::bail!(Message::new(
                format!("Your files are still mounted at {path}. Unmount that folder, and try again."),
                format!(
                    "the vault is still mounted at {path}: run 'potluck umount {}', and then leave again",
                    human::shell_word(&mounted)
                ),
            ));
        }
    }
    let mut session = None;
    let settled = async {
        for place in &places {
            if changes == StagedChanges::Upload {
                let uploaded = upload(context, (vault, &mut session), place, ControlRequest::Flush).await;
                uploaded.with_context(|| not_uploaded(place))?;
            }
            if let Some(remains) = place.remains_warning() {
                anyhow::bail!(Message::plain(format!("this computer cannot leave yet, because {remains}")));
            }
        }
        Ok(())
    };
    let settled = Box::pin(settled).await;
    let Some(session) = session else { return settled.map(|()| MountOutcome::NothingUploaded) };
    session.close().await;
    settled.map(|()| MountOutcome::Uploaded)
}

fn not_uploaded(place: &StagingFolder) -> Message {
    let path = human::path(place.mountpoint());
    let folder = human::path(place.folder());
    Message::new(
        format!(
            "Changes made in {path} are only on this computer, and cannot be uploaded now. So it cannot leave yet."
        ),
        format!(
            "cannot leave, as changes made in {path} are only on this machine. Try again when they can be uploaded. \
             Or mount the vault there, copy them out, unmount it, and delete {folder}. The upload has failed"
        ),
    )
}
