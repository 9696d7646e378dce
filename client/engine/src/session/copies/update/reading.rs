//! Lets a session that has its cluster read from copies first.

use std::time::Duration;

use super::UpdateError;
use super::giving_back::join;
use crate::copy::{CopyError, CopyFolder, Sources};
use crate::local::copies::Copies;
use crate::session::{Freshness, Session};

/// How long a copy may take to show that it is there. That is enough for a disk to spin up.
const LOOK_DEADLINE: Duration = Duration::from_secs(30);

/// Reads from these folders too. Fails if they are better read without the cluster.
pub(crate) async fn read_beside(session: &Session, sources: Sources) -> Result<Freshness, UpdateError> {
    let theirs = sources.heads(&session.cluster().members().table());
    session.cluster().read_from(sources);
    let read = session.history().read_heads().await?;
    if !join(session, &read.heads, &theirs).1.is_empty() {
        return Err(CopyError::Behind.into());
    }
    Ok(session.history().state_of(&read).await?.freshness)
}

pub(crate) async fn read_from_chosen(session: &Session) -> Vec<CopyFolder> {
    let vault = session.vault_id();
    let mut copies = Vec::new();
    for path in Copies::of(session.folder()).all.into_keys() {
        let open = move || {
            let copy = CopyFolder::open(&path)?;
            let mut sources = Sources::new(vault);
            sources.add_copy(copy.clone()).map(|_| (copy, sources))
        };
        match tokio::time::timeout(LOOK_DEADLINE, session.inner.executor.apart(1).run(open)).await {
            Ok(Ok(Ok((copy, sources)))) => {
                session.cluster().read_from(sources);
                copies.push(copy);
            }
            other => tracing::debug!(why = ?other.map(|it| it.map(Result::err)), "the nodes stand in for a copy"),
        }
    }
    copies
}
