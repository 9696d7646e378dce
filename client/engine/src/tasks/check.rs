//! Maps the report of `potluck check`, or of the agent's weekly sample, to an exit code.

use crate::exit::ExitCode;
use crate::session::{CheckReport, DegradedStripe};

/// Returns the exit code for a check. Missing data counts as unavailable while offline nodes may hold it, and as
/// damaged otherwise. Corrupt data always counts as damaged.
#[must_use]
pub fn severity(report: &CheckReport) -> ExitCode {
    // `Some(None)` means that some stripe has too few shards to be read.
    let min_tolerance = report.degraded.iter().map(DegradedStripe::tolerated_losses).min();
    let has_lost_stripe = min_tolerance == Some(None) && report.unavailable_nodes == 0;
    let has_corrupt_data = report.unreadable_parts.iter().any(|part| part.error.exit() == ExitCode::Damaged);
    let lacks_redundancy = matches!(min_tolerance, Some(None | Some(0)));

    if has_lost_stripe || has_corrupt_data || report.losses.appear_permanent() {
        ExitCode::Damaged
    } else if lacks_redundancy || !report.unreadable_parts.is_empty() || !report.losses.all.is_empty() {
        ExitCode::Unavailable
    } else {
        ExitCode::Success
    }
}

#[cfg(test)]
mod tests {
    use potluck_proto::id::StripeId;

    use super::*;

    #[test]
    fn an_unreadable_stripe_is_damage_only_if_all_nodes_are_online() {
        let scheme = "4+2".parse().ok();
        let stripe = |proved| DegradedStripe { stripe: StripeId([0; 32]), proved, scheme };
        for (proved, unavailable_nodes, code) in [
            (5, 1, ExitCode::Success),
            (4, 1, ExitCode::Unavailable),
            (4, 0, ExitCode::Unavailable),
            (3, 1, ExitCode::Unavailable),
            (3, 0, ExitCode::Damaged),
        ] {
            let report =
                CheckReport { degraded: vec![stripe(5), stripe(proved)], unavailable_nodes, ..CheckReport::default() };
            assert_eq!(severity(&report), code, "{proved} {unavailable_nodes}");
        }
    }
}
