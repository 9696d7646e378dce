//! Lets a session that is connected to its cluster read from local copies first, which is faster than fetching from the
//! nodes.

use std::time::Duration;

use super::UpdateError;
use super::giving_back::join;
use crate::copy::{CopyError, CopyFolder, Sources};
use crate::local::copies::Copies;
use crate::session::{Freshness, Session};

/// How long opening a copy may take. This is enough for a disk to spin up.
const OPEN_TIMEOUT: Duration = Duration::from_secs(30);

/// Implements `VaultCopies::read_beside`.
pub(crate) async fn read_beside(session: &Session, sources: Sources) -> Result<Freshness, UpdateError> {
    let copy_heads = sources.heads(&session.cluster().members().table());
    session.cluster().read_from(sources);
    let read = session.history().read_heads().await?;
    if !join(session, &read.heads, &copy_heads).1.is_empty() {
        return Err(CopyError::Behind.into());
    }
    Ok(session.history().state_of(&read).await?.freshness)
}

/// Implements `VaultCopies::read_from_registered`.
pub(crate) async fn read_from_chosen(session: &Session) -> Vec<CopyFolder> {
    let vault = session.vault_id();
    let mut copies = Vec::new();
    for path in Copies::of(session.folder()).all.into_keys() {
        let open = move || {
            let copy = CopyFolder::open(&path)?;
            let mut sources = Sources::new(vault);
            sources.add_copy(copy.clone()).map(|_| (copy, sources))
        };
        match tokio::time::timeout(OPEN_TIMEOUT, session.inner.executor.apart(1).run(open)).await {
            Ok(Ok(Ok((copy, sources)))) => {
                session.cluster().read_from(sources);
                copies.push(copy);
            }
            other => tracing::debug!(why = ?other.map(|it| it.map(Result::err)), "the nodes stand in for a copy"),
        }
    }
    copies
}
