//! Explains why the nodes have no space for a backup, in the words that `status` and `cluster status` use.

use potluck_engine::health::NodeReports;
use potluck_engine::message::Message;
use potluck_engine::session::{Session, SessionError};
use potluck_proto::verdict::node_problems::storage_fault;
use potluck_proto::wire::{OldCopies, StatusReply};

use crate::cli::terminal::screen::Screen;

/// Returns whether a backup has failed because the nodes refused its data as full.
pub(super) fn is_cause_of(error: &anyhow::Error) -> bool {
    error.chain().any(|cause| matches!(cause.downcast_ref(), Some(SessionError::Put(put)) if put.is_out_of_space()))
}

/// Asks the nodes, and warns of the causes that need no more space: failing disks, and old copies of moved shards.
pub(super) async fn warn_of_causes(screen: &Screen, session: &Session) {
    // The shortage itself is reported in any case.
    let Ok(reports) = Box::pin(NodeReports::query(screen, session)).await else { return };
    let replies = Vec::from_iter(reports.replies().map(|(node, status)| (reports.label(node), status)));
    for cause in describe_causes(&replies) {
        screen.warn_message(cause);
    }
}

/// Describes the causes that `replies` show. Each reply comes with its node's label.
fn describe_causes(replies: &[(String, &StatusReply)]) -> Vec<Message> {
    let mut causes = Vec::new();
    for (label, status) in replies {
        if let Some(fault) = storage_fault(status) {
            causes.push(Message::new("A machine cannot write to its disk.", fault.message_about(label)));
        }
    }
    if let Some(copies) = OldCopies::of_nodes(replies.iter().map(|(_, status)| *status)) {
        causes.push(Message::new(copies.ui_text(), copies.to_string()));
    }
    causes
}

#[cfg(test)]
mod tests {
    use potluck_engine::archive::StoreError;
    use potluck_engine::cluster::PutError;
    use potluck_proto::time_units::HOUR_MS;
    use potluck_proto::wire::{self, Code, StoreStatus};

    use super::*;

    #[test]
    fn a_backup_names_failing_disks_and_how_long_old_copies_hold_space() {
        let full = StatusReply { full: true, ..StatusReply::default() };
        assert!(describe_causes(&[("barn".into(), &full)]).is_empty());

        let old_copies = Some(OldCopies { bytes: 45_000_000, left_ms: HOUR_MS, awaits_vetting: false });
        let holding = StatusReply { old_copies, ..full.clone() };
        let store = Some(StoreStatus { unwritable: Some(true), ..StoreStatus::default() });
        let failing = StatusReply { store, ..full };
        let causes = describe_causes(&[("attic".into(), &failing), ("barn".into(), &holding)]);
        assert!(causes[0].text.starts_with("attic cannot write to its disk"), "{causes:?}");
        assert!(causes[1].text.starts_with("45 MB are held by old copies") && causes[1].text.ends_with("about 1h"));
    }

    #[test]
    fn only_a_refusal_for_lack_of_space_counts_as_a_shortage() {
        for (code, is_shortage) in [(Code::Full, true), (Code::Overloaded, false)] {
            let refusal = Some(wire::Error::new(code, "refused"));
            let put = PutError::TooFew { needed: 2, reachable: 0, away: 0, scheme: "1+1".parse().unwrap(), refusal };
            assert_eq!(is_cause_of(&StoreError::from(SessionError::Put(put)).into()), is_shortage);
        }
    }
}
