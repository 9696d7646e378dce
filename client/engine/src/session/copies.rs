//! Reads and updates *copies*: complete, encrypted replicas of a vault in a local folder. The data directories of
//! stopped nodes can be read in the same way. The format is in `crate::copy`.
//!
//! Each update of a copy saves a *state*, which is the vault's heads at that time. Earlier states stay for a while.

pub mod open;
pub mod update;

use futures_util::future::BoxFuture;

use super::{
    CopyUpdateError, CopyUpdateOptions, CopyUpdateReport, Environment, FolderCredentials, Freshness, Progress, Session,
    SessionError,
};
use crate::copy::{CopyFolder, FolderSources};

/// A handle for updating and reading copies of the vault.
#[derive(Clone, Copy)]
pub struct VaultCopies<'a> {
    pub(in crate::session) session: &'a Session,
}

impl Session {
    /// Returns the handle for the vault's copies.
    #[must_use]
    pub fn copies(&self) -> VaultCopies<'_> {
        VaultCopies { session: self }
    }

    /// Opens a vault for reading from local folders alone. The session contacts no node.
    pub fn from_folders<'a>(
        env: &'a Environment,
        sources: FolderSources,
        credentials: FolderCredentials<'a>,
    ) -> BoxFuture<'a, Result<Session, CopyUpdateError>> {
        Box::pin(open::open(env, sources, credentials))
    }
}

impl<'a> VaultCopies<'a> {
    /// Returns whether the session was opened with [`Session::from_folders`].
    #[must_use]
    pub fn has_only_folders(self) -> bool {
        self.session.inner.cluster.is_local_only()
    }

    /// Returns a warning for the user if the session reads an earlier state, because the newest one in its folders is
    /// incomplete.
    #[must_use]
    pub fn fallback_warning(self) -> Option<&'a str> {
        self.session.inner.fallback_warning.get().map(String::as_str)
    }

    /// Returns when the newest head was written, including guests' heads, in milliseconds since 1970 by its writer's
    /// clock.
    pub async fn last_commit_ms(self) -> Result<u64, SessionError> {
        Ok(self.session.history().read_heads().await?.heads.iter().map(|head| head.created_ms).max().unwrap_or(0))
    }

    /// Makes the session read from these folders first, and from the nodes only what the folders lack.
    pub fn read_from(self, sources: FolderSources) {
        self.session.inner.cluster.add_local_sources(sources);
    }

    /// Like `read_from`, and returns how fresh the cluster's state is. Fails if that state is unreadable or older than
    /// the one in the folders.
    pub fn read_from_if_not_ahead(self, sources: FolderSources) -> BoxFuture<'a, Result<Freshness, CopyUpdateError>> {
        Box::pin(update::reading::read_beside(self.session, sources))
    }

    /// Brings a copy up to date, and restores to the cluster what the cluster has lost. Also verifies a sample of the
    /// copy and repairs any damage. An interrupted update resumes where it stopped.
    pub fn update_copy(
        self,
        copy: &'a CopyFolder,
        options: CopyUpdateOptions,
        progress: &'a Progress,
    ) -> BoxFuture<'a, Result<CopyUpdateReport, CopyUpdateError>> {
        Box::pin(update::update(self.session, copy, options, progress))
    }

    /// Makes the session read from the copies that are registered on this computer and currently available, and returns
    /// them.
    pub fn read_from_registered(self) -> BoxFuture<'a, Vec<CopyFolder>> {
        Box::pin(update::reading::read_from_registered(self.session))
    }

    /// Restores to the cluster what it has lost of a copy's last state, unless the cluster has a newer state. Does not
    /// write to the copy. Returns whether the state itself had to be restored.
    pub fn restore_cluster_from(self, copy: &'a CopyFolder) -> BoxFuture<'a, Result<bool, CopyUpdateError>> {
        Box::pin(update::restore_cluster::restore_cluster_from(self.session, copy))
    }
}
