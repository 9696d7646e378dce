//! Lets a mount work without the cluster, from the *offline state*: the newest one whose names are on this machine.
//!
//! That state's heads lie beside the cache on disk. The catalog has its commits, tree nodes and chunk lists, and
//! spares them when it follows a sweep. All of it is a cache: losing it loses nothing.
//! Layout: LOCAL-STATE.md, "Disk cache".

use std::collections::{BTreeSet, HashMap};
use std::io::{self, Write};
use std::path::PathBuf;

use bytes::Bytes;
use futures_util::stream::{self, StreamExt};
use potluck_proto::durable;
use potluck_proto::encoding::{Decoder, Encoder};
use potluck_proto::head::{Causality, SignedHead};
use potluck_proto::id::StripeId;

use crate::cluster::Stale;
use crate::session::history::state::{Heads, Origin, joined};
use crate::session::read::fetch::Source;
use crate::session::read::survey::Survey;
use crate::session::read::traversal::{Traversal, Visit, Whose, mark_node};
use crate::session::{Freshness, Reader, Session, SessionError, State, is_loss};
use crate::vault::tree::Subtree;

/// Parts of a tree that are fetched at once. A few fill a slow line, and leave programs their turn.
const PARTS: usize = 4;

/// The reason why a recalled state may be stale.
const RECALLED: &str = "it is the last that this machine has read";

impl State {
    /// Whether it comes from this machine, and not from the cluster.
    pub fn is_recalled(&self) -> bool {
        self.is_recalled
    }

    /// The bytes from which [`Session::files_of_heads`] gets its files again.
    pub(crate) fn encoded_heads(&self) -> Bytes {
        encode_heads(&self.file_heads).into()
    }
}

/// Fetches the names of all present files, and then advances the offline state. Its work follows what has changed.
#[derive(Default)]
pub(crate) struct NameKeeper {
    /// The [parts](crate::session::read::survey) that the catalog has whole, each with the stripes of its objects.
    parts: HashMap<u128, BTreeSet<StripeId>>,
    /// The heads of the last state that was fetched whole.
    kept: Vec<SignedHead>,
}

impl NameKeeper {
    /// Makes a state that was read from the cluster the offline one. After an error, the next call goes on from there.
    pub(crate) async fn keep(&mut self, session: &Session, state: &State) -> Result<(), SessionError> {
        let heads = state.newest_heads.to_vec();
        let fetcher = &session.inner.fetcher;
        let is_kept = heads.iter().map(SignedHead::id).eq(self.kept.iter().map(SignedHead::id));
        if is_kept || heads.is_empty() || !fetcher.has_disk() {
            return Ok(());
        }
        let (state, Origin { mut stripes, .. }) = session.recalled_with_origin(heads.clone(), Source::Catalog).await?;
        let reader = &session.reader(&state);
        let mut upper = Traversal::over(reader.keys(), vec![(Whose::Files, state.root.clone())]).above_parts();
        while let Some(visit) = upper.next(reader).await {
            match visit {
                Visit::Wrong(part) => unless_lost(session, part.why)?,
                visit => stripes.extend(visit.place().map(|at| at.stripe)),
            }
        }

        let parts = HashMap::<_, _>::from_iter(upper.into_parts().into_iter().map(|(_, it)| (mark_node(&it), it)));
        self.parts.retain(|mark, _| parts.contains_key(mark));
        let lacking = parts.into_iter().filter(|(mark, _)| !self.parts.contains_key(mark));
        let fetches = Vec::from_iter(lacking.map(|(_, part)| fetch_part(session, reader, part)));
        let mut fetched = stream::iter(fetches).buffer_unordered(PARTS);
        let mut failure = None;
        while let Some(part) = fetched.next().await {
            match part {
                Ok((mark, stripes)) => _ = self.parts.insert(mark, stripes),
                Err(error) => failure = Some(error),
            }
        }
        failure.map_or(Ok(()), Err)?;

        if session.keep_heads(&heads) {
            stripes.extend(self.parts.values().flatten());
            fetcher.catalog().spare(&stripes);
        }
        self.kept = heads;
        Ok(())
    }
}

fn encode_heads(heads: &[SignedHead]) -> Vec<u8> {
    let mut sorted: Vec<&Bytes> = heads.iter().map(SignedHead::bytes).collect();
    sorted.sort();
    let mut all = Encoder::new();
    for head in sorted {
        all.bytes(head);
    }
    all.into_bytes()
}

async fn fetch_part(
    session: &Session,
    reader: &Reader,
    part: Subtree,
) -> Result<(u128, BTreeSet<StripeId>), SessionError> {
    // The catalog gets a part's footprint only after its objects, so a later mount need not walk that part again.
    let (mark, Survey { footprint, broken, .. }) = reader.survey_part((Whose::Files, part)).await;
    broken.into_iter().try_for_each(|part| unless_lost(session, part.why))?;
    Ok((mark, footprint.iter().filter(|(_, used)| used.has_objects).map(|(stripe, _)| *stripe).collect()))
}

/// What is lost for good must not hold the other names back.
fn unless_lost(session: &Session, why: SessionError) -> Result<(), SessionError> {
    if is_loss(&why) && session.cluster().silent().is_empty() { Ok(()) } else { Err(why) }
}

pub(in crate::session) async fn last_state(session: &Session) -> Option<State> {
    session.recalled(session.kept_heads()?, Source::Cluster).await.ok().filter(|state| state.heads > 0)
}

pub(in crate::session) async fn blank_state(session: &Session) -> Result<State, SessionError> {
    session.recalled(Vec::new(), Source::Cluster).await
}

impl Session {
    fn heads_path(&self) -> PathBuf {
        self.inner.folder.path().join("cache/heads")
    }

    fn kept_heads(&self) -> Option<Vec<SignedHead>> {
        self.decode_heads(&std::fs::read(self.heads_path()).ok()?)
    }

    /// The state with the files of [`State::encoded_heads`]; `None` if these are not heads of this vault.
    pub(crate) async fn files_of_heads(&self, encoded: &[u8]) -> Result<Option<State>, SessionError> {
        let Some(heads) = self.decode_heads(encoded) else { return Ok(None) };
        Ok(Some(self.recalled(heads, Source::Cluster).await?))
    }

    fn decode_heads(&self, bytes: &[u8]) -> Option<Vec<SignedHead>> {
        let mut input = Decoder::new(bytes);
        let mut heads = Vec::new();
        while input.left() > 0 {
            let head = SignedHead::decode(Bytes::copy_from_slice(input.bytes("head", bytes.len()).ok()?)).ok()?;
            heads.push(Some(head).filter(|head| head.vault() == self.vault_id())?);
        }
        Some(heads)
    }

    /// Without any offline state, one that lacks some names is better than none.
    pub(in crate::session) fn keep_first_heads(&self, state: &State) {
        if self.inner.fetcher.has_disk() && !self.heads_path().exists() {
            self.keep_heads(&state.newest_heads);
        }
    }

    /// Makes a state with a commit of this mount the offline one, even if it lacks names of other devices so far. The
    /// staging is about to forget those changes, and an older state would hide them.
    pub(crate) fn keep_own_commit(&self, state: &State) {
        self.keep_heads(&state.newest_heads);
    }

    /// Empties the cache on disk and the previews, as they may hold erased files. The offline state goes too if it
    /// `names_them`.
    pub(crate) fn forget_cached(&self, names_them: bool) -> io::Result<()> {
        let unless_absent = |done: io::Result<()>| match done {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            done => done,
        };
        let folder = self.inner.folder.owners_or_own();
        // A running mount keeps the file open.
        let data = std::fs::File::options().write(true).open(folder.path().join("cache/data"));
        unless_absent(data.and_then(|file| file.set_len(0)))?;
        for folder in [&folder, &self.inner.folder] {
            unless_absent(std::fs::remove_dir_all(folder.path().join("previews")))?;
        }
        if names_them {
            unless_absent(std::fs::remove_file(folder.path().join("cache/heads")))?;
            self.inner.fetcher.catalog().spare(&BTreeSet::new());
        }
        Ok(())
    }

    /// Saves the heads of the offline state, unless it has newer ones. Returns whether it has these now.
    fn keep_heads(&self, heads: &[SignedHead]) -> bool {
        let is_newer = |kept: Vec<SignedHead>| joined(&kept).compare(&joined(heads)) == Causality::After;
        if heads.is_empty() || !self.inner.fetcher.has_disk() || self.kept_heads().is_some_and(is_newer) {
            return false;
        }
        let all = encode_heads(heads);
        let (path, draft) = (self.heads_path(), self.heads_path().with_extension("new"));
        if std::fs::read(&path).is_ok_and(|kept| kept == all) {
            return true;
        }
        // A sync would slow each commit. Heads are signed, so damage shows.
        let written = durable::open_empty(&draft).and_then(|mut file| file.write_all(&all));
        let kept = written.and_then(|()| std::fs::rename(draft, path));
        kept.inspect_err(|error| tracing::debug!(%error, "cannot keep the heads of the offline state")).is_ok()
    }

    /// The state of these heads alone.
    pub(in crate::session) async fn recalled(
        &self,
        heads: Vec<SignedHead>,
        source: Source,
    ) -> Result<State, SessionError> {
        Ok(self.recalled_with_origin(heads, source).await?.0)
    }

    async fn recalled_with_origin(
        &self,
        heads: Vec<SignedHead>,
        source: Source,
    ) -> Result<(State, Origin), SessionError> {
        // No replica was asked, and none is to be.
        let stale = Some(Stale::TooFew { answered: 0, needed: 1, replicas: 0, down: 0 });
        let heads = Heads { heads, stale, behind: false, rollback: None, salvages: false };
        let (state, origin) = Box::pin(self.state_and_origin(&heads, source)).await?;
        Ok((State { freshness: Freshness::PossiblyStale(RECALLED.into()), is_recalled: true, ..state }, origin))
    }
}
