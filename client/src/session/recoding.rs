//! Coding anew: a stripe keeps the scheme of its day, so what was stored while the cluster was small is lost with few nodes,
//! however many there are by now. Here it moves to stripes of the vault's present scheme.

use std::collections::{BTreeMap, HashSet};

use futures_util::stream::{self, BoxStream, StreamExt};
use potluck_proto::id::StripeId;
use potluck_proto::stripe::{Scheme, SignedHeader};

use super::traversal::Traversal;
use super::writer::Writer;
use super::{Broken, Moved, Progress, Session, SessionError, State, home};
use crate::cluster::ReadError;
use crate::vault::pointer::PendingPointer;

/// Headers that are asked for at once.
const HEADERS: usize = 32;

/// What bears fewer losses than the scheme of new data.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Weak {
    /// The stripes.
    stripes: HashSet<StripeId>,
    /// Bytes in them that files and snapshots need, as they are stored: compressed, each once.
    pub bytes: u64,
    /// Parts of the trees that cannot be read: what they lead to may be as weak.
    pub unread: u64,
}

impl Weak {
    /// How many stripes do.
    #[must_use]
    pub fn stripes(&self) -> u64 {
        self.stripes.len() as u64
    }

    /// Whether there are none.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.stripes.is_empty()
    }
}

impl Session {
    /// How many bytes of which stripe a state needs, its snapshots included, and what of its trees cannot be read.
    pub(super) async fn needed(&self, state: &State) -> Result<(BTreeMap<StripeId, u64>, Vec<Broken>), SessionError> {
        let traversal = Traversal::of(&self.inner.keys, state.root.clone(), state.snapshots.clone());
        let mut broken = Vec::new();
        // What is merged in memory is on no node yet.
        let sealed = |pointer: &PendingPointer| Ok(pointer.sealed().ok().map(|pointer| pointer.stripe));
        let note = |part| {
            broken.push(part);
            Ok(())
        };
        let needed = traversal.stripes_but(&self.reader(state), sealed, note).await?;
        Ok((needed, broken))
    }

    /// The headers of stripes, as they come: all of a large vault's together would fill the memory.
    pub(super) fn headers(&self, stripes: Vec<StripeId>) -> BoxStream<'_, (StripeId, Result<SignedHeader, ReadError>)> {
        let cluster = &self.inner.cluster;
        let headers = stream::iter(stripes).map(move |stripe| async move { (stripe, cluster.header(stripe).await) });
        headers.buffer_unordered(HEADERS).boxed()
    }

    /// What of a state, and of its snapshots, bears fewer losses than the scheme of new data. Looks at all of their trees.
    pub async fn weak(&self, state: &State) -> Result<Weak, SessionError> {
        let ((needed, broken), goal) = (self.needed(state).await?, self.scheme());
        let (mut headers, mut stripes) = (self.headers(needed.keys().copied().collect()), HashSet::new());
        while let Some((stripe, header)) = headers.next().await {
            // A stripe that nobody knows is weak: it is moved, or named as what it is.
            if !header.is_ok_and(|header| header.scheme.m() >= goal.m()) {
                stripes.insert(stripe);
            }
        }
        let bytes = stripes.iter().filter_map(|stripe| needed.get(stripe)).sum();
        Ok(Weak { bytes, stripes, unread: broken.len() as u64 })
    }

    /// Why what was stored long ago is in danger, as far as this device knows, and what to do.
    #[must_use]
    pub fn coding_doubt(&self) -> Option<String> {
        let (coded, scheme) = (self.inner.profile().coded?, self.scheme());
        (coded.m() < scheme.m()).then(|| {
            let bears = match coded.m() {
                0 => "is lost with any node that holds a part of it".to_string(),
                1 => "bears the loss of one node only".to_string(),
                losses => format!("bears the loss of {losses} nodes only"),
            };
            format!(
                "some of what was stored before is coded {coded} and {bears}: 'potluck vault recode' codes it {scheme}, as new data is"
            )
        })
    }

    /// The scheme of what of a state, and of its snapshots, bears the fewest losses; `None` if there is nothing or nobody knows. Looks at all of their
    /// trees.
    pub(super) async fn weakest(&self, state: &State) -> Result<Option<Scheme>, SessionError> {
        let (needed, mut broken) = self.needed(state).await?;
        if let Some(part) = broken.pop() {
            return Err(part.why);
        }
        let (mut headers, mut weakest) = (self.headers(needed.into_keys().collect()), None);
        while let Some((_, header)) = headers.next().await {
            weakest = weakest.into_iter().chain(header.map(|header| header.scheme)).min_by_key(|scheme| scheme.m());
        }
        Ok(weakest)
    }

    /// Fewest shards that a stripe of the vault has, as far as this device knows.
    #[must_use]
    pub fn fewest_shards(&self) -> usize {
        let coded = self.inner.profile().coded.unwrap_or(self.scheme());
        coded.n().min(self.scheme().n())
    }

    /// Remembers that all that the vault holds has this scheme, or a better one.
    pub fn set_coded(&self, scheme: Scheme) -> Result<(), SessionError> {
        self.change_profile(|profile| home::Profile { coded: Some(scheme), ..profile })
    }
}

impl Writer {
    /// Moves what is weak to stripes of the present scheme; [`Writer::commit`] makes it count, and long work is committed now and then.
    ///
    /// What another device commits meanwhile may bring old places back: [`Session::weak`] tells.
    pub async fn recode(&mut self, weak: &Weak, progress: &Progress) -> Result<Moved, SessionError> {
        self.session.may_remove()?;
        self.forget_chunks();
        self.vacate(&weak.stripes, &HashSet::new(), progress).await
    }
}
