//! What a session does with copies, and with the folders of stopped nodes.

pub mod open;
pub mod update;

use futures_util::future::BoxFuture;

use super::{Environment, Freshness, Opener, Progress, Session, SessionError, UpdateError, UpdateOptions, Updated};
use crate::copy::{CopyFolder, Sources};

/// Updates and reads copies of the vault in local folders.
#[derive(Clone, Copy)]
pub struct VaultCopies<'a> {
    pub(in crate::session) session: &'a Session,
}

impl Session {
    /// Updates and reads copies of the vault in local folders.
    #[must_use]
    pub fn copies(&self) -> VaultCopies<'_> {
        VaultCopies { session: self }
    }
}

impl Session {
    /// Opens a vault from folders alone, to read it. The session has no nodes.
    pub fn from_folders<'a>(
        env: &'a Environment,
        sources: Sources,
        opener: Opener<'a>,
    ) -> BoxFuture<'a, Result<Session, UpdateError>> {
        Box::pin(self::open::open(env, sources, opener))
    }
}

impl<'a> VaultCopies<'a> {
    /// Whether it comes from [`Session::from_folders`].
    #[must_use]
    pub fn has_only_folders(self) -> bool {
        self.session.inner.cluster.is_folders()
    }

    /// A warning for the user, if it reads an earlier state of its folders because the newest is incomplete.
    #[must_use]
    pub fn fallback_warning(self) -> Option<&'a str> {
        self.session.inner.fallback.get().map(String::as_str)
    }

    /// When the newest head was made, a guest's too, in milliseconds since 1970 by its writer's clock.
    pub async fn last_commit_ms(self) -> Result<u64, SessionError> {
        Ok(self.session.history().read_heads().await?.heads.iter().map(|head| head.created_ms).max().unwrap_or(0))
    }

    /// Reads what these folders have from them, and only the rest from the nodes.
    pub fn read_from(self, sources: Sources) {
        self.session.inner.cluster.read_from(sources);
    }

    /// The same, and how fresh the cluster's state is. It fails if that is unreadable or older than the folders' own.
    pub fn read_beside(self, sources: Sources) -> BoxFuture<'a, Result<Freshness, UpdateError>> {
        Box::pin(self::update::reading::read_beside(self.session, sources))
    }

    /// Brings a copy up to date, and gives the cluster back what that has lost. It reads a sample of the copy, and
    /// mends what is damaged. An interrupted update goes on where it was.
    pub fn update_copy(
        self,
        copy: &'a CopyFolder,
        options: UpdateOptions,
        progress: &'a Progress,
    ) -> BoxFuture<'a, Result<Updated, UpdateError>> {
        Box::pin(self::update::update(self.session, copy, options, progress))
    }

    /// Reads from those of the copies that this computer looks after that are there, and returns them.
    pub fn read_from_chosen(self) -> BoxFuture<'a, Vec<CopyFolder>> {
        Box::pin(self::update::reading::read_from_chosen(self.session))
    }

    /// Gives the cluster back what that has lost of a copy's last state, unless the cluster has a newer one. It does
    /// not write to the copy. Returns whether the state itself had to go back.
    pub fn take_back(self, copy: &'a CopyFolder) -> BoxFuture<'a, Result<bool, UpdateError>> {
        Box::pin(self::update::giving_back::take_back(self.session, copy))
    }
}
