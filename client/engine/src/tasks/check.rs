//! Maps the report of `potluck check`, or of the agent's weekly sample, to an exit code.

use crate::exit::ExitCode;
use crate::session::{Checked, Lacking};

/// Returns the exit code for a check. Missing data counts as unavailable while offline nodes may hold it, and as
/// damaged otherwise. Corrupt data always counts as damaged.
#[must_use]
pub fn severity(report: &Checked) -> ExitCode {
    // `Some(None)` means that some stripe has too few shards to be read.
    let min_tolerance = report.lacking.iter().map(Lacking::spare).min();
    let has_lost_stripe = min_tolerance == Some(None) && report.away == 0;
    let has_corrupt_data = report.wrong.iter().any(|part| part.why.exit() == ExitCode::Damaged);
    let lacks_redundancy = matches!(min_tolerance, Some(None | Some(0)));

    if has_lost_stripe || has_corrupt_data || report.losses.are_final() {
        ExitCode::Damaged
    } else if lacks_redundancy || !report.wrong.is_empty() || !report.losses.all.is_empty() {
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
        let stripe = |proved| Lacking { stripe: StripeId([0; 32]), proved, scheme };
        for (proved, away, code) in [
            (5, 1, ExitCode::Success),
            (4, 1, ExitCode::Unavailable),
            (4, 0, ExitCode::Unavailable),
            (3, 1, ExitCode::Unavailable),
            (3, 0, ExitCode::Damaged),
        ] {
            let report = Checked { lacking: vec![stripe(5), stripe(proved)], away, ..Checked::default() };
            assert_eq!(severity(&report), code, "{proved} {away}");
        }
    }
}
