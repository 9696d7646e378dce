//! Reads a [file group](crate::file_group) as a reader or a writer has it.

use crate::file_group::FileGroup;
use crate::session::{Reader, SessionError, Writer};
use crate::vault::tree::GroupState;

impl Reader {
    pub(crate) async fn group_state(&self, group: &FileGroup) -> Result<GroupState, SessionError> {
        Ok(GroupState::load(self, self.keys(), &self.root, group).await?)
    }
}

/// The group with this writer's uncommitted changes.
pub(crate) async fn group_state(writer: &Writer, group: &FileGroup) -> Result<GroupState, SessionError> {
    let mut state = GroupState::load(&writer.upload, &writer.session.inner.keys, &writer.joined.files, group).await?;
    for (key, change) in group.members_in(&writer.changes) {
        match change {
            Some(entry) => state.members.insert(key.clone(), entry.clone()),
            None => state.members.remove(key),
        };
    }
    Ok(state)
}
