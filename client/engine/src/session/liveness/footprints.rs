//! Says which stripes some trees need, and how much of them.

use std::collections::BTreeSet;

use potluck_proto::id::StripeId;

use super::Liveness;
use crate::session::read::footprint::Footprint;
use crate::session::read::traversal::{Trees, Whose, all_trees};
use crate::session::{Progress, Reader, SessionError, State, Writer};
use crate::vault::tree::Root;

async fn whole(reader: &Reader, trees: Trees) -> Result<Footprint, SessionError> {
    let survey = reader.survey(trees).await;
    survey.broken.into_iter().next().map_or(Ok(survey.footprint), |broken| Err(broken.why))
}

impl Liveness<'_> {
    /// The stored bytes that these trees of a state need together: compressed, deduplicated, and without parity.
    pub(crate) async fn stored_bytes(self, state: &State, roots: Vec<Root>) -> Result<u64, SessionError> {
        let trees = roots.into_iter().map(|root| (Whose::Files, root)).collect();
        Ok(whole(&self.session.reader(state).with_catalog(), trees).await?.iter().map(|(_, used)| used.bytes()).sum())
    }

    pub(crate) async fn needed_stripes(self, state: &State) -> Result<BTreeSet<StripeId>, SessionError> {
        let trees = all_trees(&state.root, &state.snapshots);
        Ok(whole(&self.session.reader(state).with_catalog(), trees).await?.stripes().collect())
    }
}

/// The stripes that the next commit needs, and that may hold bytes or names which it has dropped from the base.
/// Any stripe with tree nodes may have a dead one with such a name.
pub(crate) async fn stripes_with_dropped_data(writer: &mut Writer) -> Result<Vec<StripeId>, SessionError> {
    let base = writer.session.reader(&writer.base).with_catalog();
    let before = whole(&base, all_trees(&writer.base.root, &writer.base.snapshots)).await?;
    let (reader, trees) = writer.stored_trees(&Progress::default()).await?;
    let after = whole(&reader, trees).await?;
    let tainted = after.iter().filter(|(stripe, used)| used.has_objects || used.bytes() < before.bytes_in(stripe));
    Ok(tainted.map(|(stripe, _)| *stripe).collect())
}
