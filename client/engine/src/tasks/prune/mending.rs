//! The step before a prune or a sample that mends what a loss has damaged, and the words for its result.

use std::sync::Arc;

use crate::human;
use crate::session::maintenance::mending;
use crate::session::{Mended, SessionError, Writer};
use crate::tasks::Observer;

/// What [`Observer::working_on`] hears.
pub(in crate::tasks) const MENDING: &str = "mending";

/// Most damaged snapshots that a sentence names.
const NAMED: usize = 10;

pub(in crate::tasks) async fn mend(writer: &mut Writer, observer: &dyn Observer) -> Result<Mended, SessionError> {
    let progress = Arc::default();
    let _shown = observer.working_on(MENDING, &progress, writer.session());
    mending::mend(writer, &progress).await
}

/// What was mended and what was not, in sentences. `None` if nothing was lost.
pub(in crate::tasks) fn told(mended: &Mended) -> Option<String> {
    let mut sentences = Vec::new();
    if mended.bytes > 0 {
        sentences.push(format!("Mended {} of lost data from other copies of it.", human::size(mended.bytes)));
    }
    if !mended.damaged.is_empty() {
        let mut names = Vec::from_iter(mended.damaged.iter().take(NAMED).map(ToString::to_string));
        names.extend((mended.damaged.len() > NAMED).then(|| format!("and {} more", mended.damaged.len() - NAMED)));
        sentences.push(format!(
            "Data is still lost in {}. 'potluck check' names the files: store them again, or remove what is damaged.",
            names.join(", ")
        ));
    }
    (!sentences.is_empty()).then(|| sentences.join(" "))
}
