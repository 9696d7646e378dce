//! Loads the members of a *file group*: files that are valid only together, such as a SQLite database and its journals.
//! Restores and the mount compare these versions of a group in order to take all its files from one moment.

use crate::file_group::FileGroup;
use crate::session::{Reader, SessionError, Writer};
use crate::vault::tree::GroupVersion;

impl Reader {
    /// Returns the group's members in this reader's state.
    pub(crate) async fn group_state(&self, group: &FileGroup) -> Result<GroupVersion, SessionError> {
        Ok(GroupVersion::load(self, self.keys(), &self.root, group).await?)
    }
}

/// Returns the group's members, including the writer's uncommitted changes.
pub(crate) async fn group_state(writer: &Writer, group: &FileGroup) -> Result<GroupVersion, SessionError> {
    let mut state =
        GroupVersion::load(&writer.upload, &writer.session.inner.keys, &writer.working.files, group).await?;
    for (key, change) in group.members_in(&writer.changes) {
        match change {
            Some(entry) => state.members.insert(key.clone(), entry.clone()),
            None => state.members.remove(key),
        };
    }
    Ok(state)
}
