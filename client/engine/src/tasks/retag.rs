//! Implements `potluck tag`: adds tags to snapshots and removes them.
//!
//! A snapshot's id is derived from its record, which includes the tags, so a retagged snapshot gets a new id.

use super::observer::NEWEST_STATE;
use super::selection::pick;
use super::tags::{each_tag, has_tag, normalized};
use super::{Notice, Observer, TaskError, waiting};
use crate::archive::readable_snapshots;
use crate::session::{ListedSnapshot, Session};
use crate::vault::snapshot::Snapshot;

/// Which snapshots gain and lose which tags.
#[derive(Debug, Clone, Default)]
pub struct RetagOptions {
    /// The first digits of each snapshot's id, or "latest".
    pub ids: Vec<String>,
    /// The tags to add.
    pub add: Vec<String>,
    /// The tags to remove.
    pub remove: Vec<String>,
}

/// One snapshot before and after.
#[derive(Debug, Clone)]
pub struct RetaggedSnapshot {
    /// The snapshot before the change, which is no longer listed.
    pub old: ListedSnapshot,
    /// The snapshot with its new tags and id.
    pub new: ListedSnapshot,
}

/// Changes the tags of all named snapshots in one commit.
pub async fn retag(
    session: &Session,
    RetagOptions { ids, add, remove }: &RetagOptions,
    observer: &dyn Observer,
) -> Result<Vec<RetaggedSnapshot>, TaskError> {
    let mut writer = waiting(observer, NEWEST_STATE, session.writer()).await?;
    let all = readable_snapshots(session, writer.base(), observer).await?;
    let mut changed = Vec::new();
    for id in ids {
        let old = pick(observer, session, &all, id)?;
        for unknown in each_tag(remove).filter(|tag| !has_tag(&old.snapshot.tags, tag)) {
            observer.notice(Notice::NotTagged(old, unknown));
        }
        let staying = each_tag(&old.snapshot.tags).filter(|tag| !tag.is_empty() && !has_tag(remove, tag));
        let tags = normalized(staying.chain(each_tag(add)))?;
        let new = writer.replace_snapshot(old, Snapshot { tags, ..old.snapshot.clone() }).await?;
        changed.push(RetaggedSnapshot { old: old.clone(), new });
    }
    observer.notice(Notice::Conflicts(&writer.commit().await?.conflicts));
    Ok(changed)
}
