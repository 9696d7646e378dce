//! Chooses the version vector entry for a writer's next head.
//!
//! A writer owns one entry of the version vector. The entry is identified by a random `writer_number`, and its
//! `counter` grows by one with each commit. Both are saved in the device's folder, through `writer.seat`. While a
//! writer is open, its `unsaved_counter` may be newer than that.
//!
//! A counter claims that a head includes all earlier heads of its writer number. So the number may be used again only
//! if every head sent under it was acknowledged. Otherwise the writer picks a new number. A guest is the exception,
//! since its certificate fixes its number. The claim can also fail if a computer was *cloned*, for example from a disk
//! image, because both copies then count up the same entry.

use potluck_proto::head::{ABANDONED_DATA_SLOT, ACCEPTED_LOSSES_SLOT, SignedHead, VersionVector};
use rand::Rng;

use crate::local::home::WriterCounter;
use crate::session::SessionError;
use crate::session::history::state::Heads;
use crate::session::write::writer::Writer;

/// Returns the version vector entry for this writer's next head. Its `is_all_acknowledged` is set, which is the value
/// to save once that head has been acknowledged.
pub(super) fn next_counter(writer: &Writer) -> Result<WriterCounter, SessionError> {
    let inner = &writer.session.inner;
    let saved = match writer.unsaved_counter {
        Some(counter) => Some(counter),
        None => writer.seat.counter()?,
    };
    if let Some(writer_number) = inner.cert.guest_number() {
        // A guest never changes its number. The vault may know a higher count than a restored machine does.
        let last_sent = saved.filter(|saved| saved.writer_number == writer_number).map_or(0, |saved| saved.counter);
        let last_in_vault = writer.working.vector.get(writer_number).max(writer.base.vector.get(writer_number));
        let counter = last_sent.max(last_in_vault).saturating_add(1);
        return Ok(WriterCounter { writer_number, counter, is_all_acknowledged: true });
    }
    Ok(counter_after(saved, &writer.working.vector, || inner.with_rng(Rng::next_u64)))
}

/// Makes the next head supersede our earlier head, if most replicas refused that one for not knowing the newest prune.
/// A replica that had missed the prune may have accepted it, and would otherwise keep it.
pub(super) fn supersede_refused_head(writer: &mut Writer, newest: &Heads) {
    let Some(refused) = writer.refused_counter.take() else { return };
    // A clone may have used the same counter for an acknowledged head, which would be superseded too. So do this only
    // if the list of heads is complete, since such a head has then been merged.
    let are_heads_complete = newest.stale.is_none();
    if are_heads_complete && writer.working.vector.get(refused.writer_number) < refused.counter {
        writer.working.vector.set(refused.writer_number, refused.counter);
    }
}

/// Finds an owner's head whose entry for this writer is exactly `counter`, so that it includes the head sent under that
/// counter. A higher count does not qualify: it comes from a clone of this machine, whose head need not include ours.
pub(super) fn head_including(heads: &[SignedHead], counter: WriterCounter) -> Option<&SignedHead> {
    heads.iter().find(|head| !head.is_from_guest() && head.vector.get(counter.writer_number) == counter.counter)
}

/// Returns the counter for a head built on the state with the version vector `merged`. The saved writer number is kept
/// if all its heads were acknowledged, and `merged` has exactly the saved count. Otherwise `random_number` supplies a
/// new writer number. The counts differ in two cases:
///
/// - `merged` is behind: too few replicas accepted one of our heads, or the user accepted a rollback. If we kept the
///   number and that head reappeared, a merge would treat it as an ancestor and its files as deleted.
/// - `merged` is ahead: this computer was restored from an older image.
fn counter_after(
    saved: Option<WriterCounter>,
    merged: &VersionVector,
    random_number: impl FnMut() -> u64,
) -> WriterCounter {
    if let Some(saved) = saved
        && saved.is_all_acknowledged
        && merged.get(saved.writer_number) == saved.counter
        && saved.counter < u64::MAX
    {
        return WriterCounter { counter: saved.counter + 1, ..saved };
    }
    // A collision of 64 random bits is very unlikely, but free to rule out.
    let reserved_numbers = [ACCEPTED_LOSSES_SLOT, ABANDONED_DATA_SLOT];
    let is_unused = |writer_number: &u64| !reserved_numbers.contains(writer_number) && merged.get(*writer_number) == 0;
    let writer_number = std::iter::repeat_with(random_number).find(is_unused).unwrap_or_default();
    WriterCounter { writer_number, counter: 1, is_all_acknowledged: true }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_number_is_reused_only_if_the_state_includes_all_its_heads() {
        let next = |writer_number: u64, counter, is_all_acknowledged, seen| {
            let mut merged = VersionVector::default();
            merged.set(5, 1);
            if seen > 0 {
                merged.set(writer_number, seen);
            }
            let mut drawn = [5, 9].into_iter();
            let after =
                counter_after(Some(WriterCounter { writer_number, counter, is_all_acknowledged }), &merged, || {
                    drawn.next().unwrap()
                });
            (after.writer_number, after.counter)
        };
        assert_eq!(next(7, 3, true, 3), (7, 4));
        assert_eq!(next(7, 3, true, 2), (9, 1), "the state lacks the last head of this device");
        assert_eq!(next(7, 3, true, 0), (9, 1));
        assert_eq!(next(7, 3, true, 4), (9, 1), "another machine uses the number");
        assert_eq!(next(7, 3, false, 3), (9, 1), "the last head was not acknowledged");
        assert_eq!(next(7, u64::MAX, true, u64::MAX), (9, 1));
        assert_eq!(
            counter_after(None, &VersionVector::default(), || 4),
            WriterCounter { writer_number: 4, counter: 1, is_all_acknowledged: true }
        );
    }
}
