//! Lets a mount start without the cluster, from the last state that this machine has read.
//!
//! That state's heads lie beside the cache on disk, which has its commits and the tree nodes that were in use. They
//! are part of the cache: losing them loses nothing. Layout: FORMAT.md, "Disk cache".

use std::io::Write;
use std::path::PathBuf;

use bytes::Bytes;
use potluck_proto::durable;
use potluck_proto::encoding::{Decoder, Encoder};
use potluck_proto::head::SignedHead;

use crate::cluster::Stale;
use crate::session::history::state::Heads;
use crate::session::read::fetch::Source;
use crate::session::{Freshness, Session, SessionError, State};

/// The reason why a recalled state may be stale.
const RECALLED: &str = "it is the last that this machine has read";

impl State {
    /// Whether it comes from this machine, and not from the cluster.
    pub fn is_recalled(&self) -> bool {
        matches!(&self.freshness, Freshness::PossiblyStale(why) if why == RECALLED)
    }
}

pub(in crate::session) async fn last_state(session: &Session) -> Option<State> {
    let bytes = std::fs::read(session.heads_path()).ok()?;
    let (mut input, mut heads) = (Decoder::new(&bytes), Vec::new());
    while input.left() > 0 {
        let head = SignedHead::decode(Bytes::copy_from_slice(input.bytes("head", bytes.len()).ok()?)).ok()?;
        heads.push(Some(head).filter(|head| head.vault() == session.vault_id())?);
    }
    session.recalled(heads, Source::Cluster).await.ok().filter(|state| state.heads > 0)
}

pub(in crate::session) async fn blank_state(session: &Session) -> Result<State, SessionError> {
    session.recalled(Vec::new(), Source::Cluster).await
}

impl Session {
    fn heads_path(&self) -> PathBuf {
        self.inner.folder.path().join("cache/heads")
    }

    /// Keeps the heads of a state that was just read, if this session has a cache on disk.
    pub(in crate::session) fn keep_heads(&self, heads: &Heads) {
        if !self.inner.fetcher.has_disk() || heads.rollback.is_some() {
            return;
        }
        let mut sorted: Vec<&Bytes> = heads.heads.iter().map(SignedHead::bytes).collect();
        sorted.sort();
        let mut all = Encoder::new();
        sorted.into_iter().for_each(|head| _ = all.bytes(head));
        let (path, draft) = (self.heads_path(), self.heads_path().with_extension("new"));
        if std::fs::read(&path).is_ok_and(|kept| kept == all.as_slice()) {
            return;
        }
        // A sync would slow each commit. Heads are signed, so damage shows.
        let written = durable::open_empty(&draft).and_then(|mut file| file.write_all(all.as_slice()));
        if let Err(error) = written.and_then(|()| std::fs::rename(draft, path)) {
            tracing::debug!(%error, "cannot keep the heads for a start without the cluster");
        }
    }

    /// The state of these heads alone.
    pub(in crate::session) async fn recalled(
        &self,
        heads: Vec<SignedHead>,
        source: Source,
    ) -> Result<State, SessionError> {
        // No replica was asked, and none is to be.
        let stale = Some(Stale::TooFew { answered: 0, needed: 1, replicas: 0, down: 0 });
        let heads = Heads { heads, stale, behind: false, rollback: None, salvages: false };
        let (state, _) = Box::pin(self.state_and_origin(&heads, source)).await?;
        Ok(State { freshness: Freshness::PossiblyStale(RECALLED.into()), ..state })
    }
}
