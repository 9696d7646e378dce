//! The end of a vault: its owner deletes all that is in it, or whoever runs the cluster ends it.

use potluck_proto::ending::Ending;

use super::{Ended, Session, SessionError, Writer};

impl Session {
    /// Whether whoever runs the cluster has ended the vault: then it can only be read.
    #[must_use]
    pub fn ended(&self) -> Option<Ended> {
        let table = self.inner.cluster.members().view().table;
        let ending = table.ending(&self.vault_id()).filter(|ending| ending.ends());
        ending.map(Ending::issued_ms).map(|since_ms| Ended { since_ms })
    }

    /// An error if the vault has ended.
    pub(super) fn takes_changes(&self) -> Result<(), SessionError> {
        self.ended().map_or(Ok(()), |ended| Err(SessionError::Ended(ended)))
    }
}

impl Writer {
    /// Removes all files, all snapshots and the list of devices, from the next commit on. A prune then gives their
    /// space back.
    pub fn remove_all(&mut self) -> Result<(), SessionError> {
        self.session.may_remove()?;
        self.changes.clear();
        (self.joined.files, self.joined.snapshots, self.dirty) = (None, None, true);
        Ok(())
    }
}
