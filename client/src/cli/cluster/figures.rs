//! The derived figures that `cluster status` shows both in its tables and in JSON.

use std::collections::BTreeMap;

use potluck_engine::health::NodeReports;
use potluck_proto::id::NodeId;
use potluck_proto::verdict::confirmed_absences_ms;

/// Since when nodes have been away, in milliseconds since 1970.
pub(super) type AwaySince = BTreeMap<NodeId, u64>;

/// Returns since when each node that has not replied has been away. A node is included only once most of the other
/// nodes agree that it is away, which takes about two minutes.
pub(super) fn away_since_ms(reports: &NodeReports, now_ms: u64) -> AwaySince {
    let mut absences_ms = confirmed_absences_ms(reports.replies().map(|(_, status)| status));
    for (node, _) in reports.replies() {
        absences_ms.remove(&node);
    }
    absences_ms.into_iter().filter(|(_, ms)| *ms > 0).map(|(node, ms)| (node, now_ms.saturating_sub(ms))).collect()
}

/// Returns the used part of a capacity in percent, rounded up as `df` does; `None` if there is no capacity.
pub(super) fn used_percent(used_bytes: u64, capacity_bytes: u64) -> Option<u64> {
    (capacity_bytes > 0).then(|| used_bytes.saturating_mul(100).div_ceil(capacity_bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn use_is_rounded_up() {
        let percents = [0, 1, 500, 991, 1000].map(|used_bytes| used_percent(used_bytes, 1000));
        assert_eq!(percents, [0, 1, 50, 100, 100].map(Some));
        assert_eq!(used_percent(5, 0), None);
    }
}
