//! Judges what a check has found.

use crate::exit::ExitCode;
use crate::session::{Checked, Lacking};

/// How a check ends. Absent nodes explain unreadable data, but data that is present and wrong is damage.
#[must_use]
pub fn severity(checked: &Checked) -> ExitCode {
    let spare = checked.lacking.iter().map(Lacking::spare).min();
    let lost = spare == Some(None) && checked.away == 0;
    match () {
        () if lost
            || checked.losses.are_final()
            || checked.wrong.iter().any(|part| part.why.exit() == ExitCode::Damaged) =>
        {
            ExitCode::Damaged
        }
        () if matches!(spare, Some(None | Some(0))) || !checked.wrong.is_empty() => ExitCode::Unavailable,
        () if !checked.losses.all.is_empty() => ExitCode::Unavailable,
        () => ExitCode::Success,
    }
}

#[cfg(test)]
mod tests {
    use potluck_proto::id::StripeId;

    use super::*;

    #[test]
    fn what_nobody_can_bring_back_is_damage() {
        let scheme = "4+2".parse().ok();
        let stripe = |proved| Lacking { stripe: StripeId([0; 32]), proved, scheme };
        for (proved, away, code) in [
            (5, 1, ExitCode::Success),
            (4, 1, ExitCode::Unavailable),
            (4, 0, ExitCode::Unavailable),
            (3, 1, ExitCode::Unavailable),
            (3, 0, ExitCode::Damaged),
        ] {
            let checked = Checked { lacking: vec![stripe(5), stripe(proved)], away, ..Checked::default() };
            assert_eq!(severity(&checked), code, "{proved} {away}");
        }
    }
}
