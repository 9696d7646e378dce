//! Brings forgotten snapshots back, while the nodes still have their data.

use super::observer::NEWEST_STATE;
use super::selection::pick_forgotten;
use super::{Notice, Observer, TaskError, waiting};
use crate::session::{ListedSnapshot, Session};

/// Lists snapshots of [`Session::forgotten`] again, in one commit. If one of them is no longer whole, none returns.
pub async fn undelete(
    session: &Session,
    forgotten: &[ListedSnapshot],
    ids: &[String],
    observer: &dyn Observer,
) -> Result<Vec<ListedSnapshot>, TaskError> {
    let mut writer = waiting(observer, NEWEST_STATE, session.writer()).await?;
    let mut back = Vec::new();
    for id in ids {
        let one = pick_forgotten(forgotten, id, session.now_ms())?;
        waiting(observer, "nodes to tell what is left of it", writer.check_left(one)).await?;
        back.push(writer.bring_back(one).await?);
    }
    observer.notice(Notice::Conflicts(&writer.commit().await?.conflicts));
    Ok(back)
}
