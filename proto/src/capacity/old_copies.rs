//! Sums and describes the nodes' reports of *old copies*: shards that have moved to another node, and whose space on
//! their former holder cannot be used yet.

use std::fmt;
use std::time::Duration;

use crate::human::{Span, format_size};
use crate::wire::{OldCopies, StatusReply};

const HOUR_MS: u64 = 3_600_000;

impl OldCopies {
    /// Sums the old copies of these nodes. Returns `None` if they report none, as nodes before 0.7 never do.
    #[must_use]
    pub fn of_nodes<'a>(reports: impl IntoIterator<Item = &'a StatusReply>) -> Option<Self> {
        reports.into_iter().filter_map(|status| status.old_copies).reduce(|sum, more| Self {
            bytes: sum.bytes.saturating_add(more.bytes),
            left_ms: sum.left_ms.max(more.left_ms),
            awaits_vetting: sum.awaits_vetting || more.awaits_vetting,
        })
    }

    /// Describes the copies for the web UI, in whole sentences without technical terms or commands.
    #[must_use]
    pub fn ui_text(&self) -> String {
        let size = format_size(self.bytes);
        let left = self.time_left();
        let condition = if self.awaits_vetting { ", once a new machine is confirmed" } else { "" };
        format!(
            "{size} are held by old copies of data that has moved. That space returns within about {left}{condition}."
        )
    }

    /// Returns the time until the space returns, rounded up to whole hours.
    fn time_left(&self) -> Span {
        let hours = self.left_ms.div_ceil(HOUR_MS).max(1);
        Span(Duration::from_millis(hours.saturating_mul(HOUR_MS)))
    }
}

impl fmt::Display for OldCopies {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let size = format_size(self.bytes);
        let left = self.time_left();
        write!(f, "{size} are held by old copies of shards that have moved. That space returns within about {left}")?;
        if self.awaits_vetting {
            write!(f, ", after the vetting of a new node, which 'potluck node confirm NAME' ends at once")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(bytes: u64, left_ms: u64, awaits_vetting: bool) -> StatusReply {
        StatusReply { old_copies: Some(OldCopies { bytes, left_ms, awaits_vetting }), ..StatusReply::default() }
    }

    #[test]
    fn the_sum_names_all_bytes_and_the_longest_wait() {
        assert_eq!(OldCopies::of_nodes([&StatusReply::default()]), None);
        let reports =
            [report(30_000_000, 49 * HOUR_MS + 1, true), StatusReply::default(), report(15_000_000, 5, false)];
        let text = OldCopies::of_nodes(&reports).unwrap().to_string();
        assert!(text.starts_with("45 MB") && text.contains("within about 2d2h, after the vetting"), "{text}");
        assert!(OldCopies::of_nodes(&reports[2..]).unwrap().to_string().ends_with("within about 1h"));
        let ui_text = OldCopies::of_nodes(&reports).unwrap().ui_text();
        assert!(
            ui_text.starts_with("45 MB") && ui_text.ends_with("2d2h, once a new machine is confirmed."),
            "{ui_text}"
        );
    }
}
