//! Queries on the footprint of trees (the stripe ranges that they reference): their stored size, their stripes, and the
//! stripes that still hold erased data. Each fails if a part of a tree cannot be read.

use std::collections::BTreeSet;

use potluck_proto::id::StripeId;

use super::StripeLiveness;
use crate::session::read::footprint::Footprint;
use crate::session::read::traversal::{LabeledRoots, TreeLabel, all_trees};
use crate::session::{Progress, Reader, SessionError, State, Writer};
use crate::vault::tree::Root;

async fn complete_footprint(reader: &Reader, trees: LabeledRoots) -> Result<Footprint, SessionError> {
    let survey = reader.survey(trees).await;
    match survey.unreadable.into_iter().next() {
        Some(broken) => Err(broken.error),
        None => Ok(survey.footprint),
    }
}

impl StripeLiveness<'_> {
    /// Returns the stored bytes that these trees of a state need together: compressed, deduplicated, and without
    /// parity.
    pub(crate) async fn stored_bytes(self, state: &State, roots: Vec<Root>) -> Result<u64, SessionError> {
        let trees = roots.into_iter().map(|root| (TreeLabel::Files, root)).collect();
        Ok(complete_footprint(&self.session.reader(state).with_catalog(), trees)
            .await?
            .iter()
            .map(|(_, used)| used.bytes())
            .sum())
    }

    /// Returns the stripes that a state and its snapshots reference.
    pub(crate) async fn needed_stripes(self, state: &State) -> Result<BTreeSet<StripeId>, SessionError> {
        let trees = all_trees(&state.root, &state.snapshots);
        Ok(complete_footprint(&self.session.reader(state).with_catalog(), trees).await?.stripes().collect())
    }
}

/// Returns the stripes that must be repacked after an erase: those that the writer's next commit references, and that
/// may also hold contents or file names which the writer has removed. Any stripe with tree nodes counts, since it may
/// have an obsolete node with such a name.
pub(crate) async fn stripes_with_dropped_data(writer: &mut Writer) -> Result<Vec<StripeId>, SessionError> {
    let base = writer.session.reader(&writer.base).with_catalog();
    let before = complete_footprint(&base, all_trees(&writer.base.root, &writer.base.snapshots)).await?;
    let (reader, trees) = writer.stored_trees(&Progress::default()).await?;
    let after = complete_footprint(&reader, trees).await?;
    let tainted = after.iter().filter(|(stripe, used)| used.has_metadata || used.bytes() < before.bytes_in(stripe));
    Ok(tainted.map(|(stripe, _)| *stripe).collect())
}
