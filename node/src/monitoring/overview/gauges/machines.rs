//! The cluster metrics for each member: its part of the ring and its work. Prometheus then needs to reach only one
//! node.

use std::collections::BTreeMap;

use potluck_proto::text::gauges::{Gauges, Labels, label};
use potluck_proto::verdict::{MemberState, MemberSummary};
use potluck_proto::wire::Work;

use super::plain_name;
use crate::monitoring::overview::ClusterSnapshot;

/// Returns a member's labels. Graphs group by `machine`, so that gets the id added if several members (`namesakes`)
/// share the name.
fn labels(member: &MemberSummary, namesakes: usize) -> Labels {
    let name = plain_name(member).replace(char::is_control, " ");
    let id = member.id.short();
    label("id", &id).and("machine", &if namesakes > 1 { format!("{name} ({id})") } else { name })
}

/// Formats the metrics from the `last` overview of the cluster.
pub(super) fn text(last: &ClusterSnapshot) -> String {
    let mut gauges = Gauges::new("potluck_cluster_member_", label("cluster", &last.view.table.cluster().short()));
    let members = || last.overview.members.iter();
    let mut namesakes = BTreeMap::<_, usize>::new();
    for member in members() {
        *namesakes.entry(&member.name).or_default() += usize::from(member.name.is_some());
    }
    let labels = |member: &MemberSummary| labels(member, namesakes[&member.name]);
    let gone = members()
        .map(|member| (labels(member), u8::from(matches!(member.state, MemberState::Away | MemberState::Lost))));
    gauges.add("away", "1 while a member is away or lost.", gone);
    let parts = members().map(|member| (labels(member), format!("{:.6}", last.view.ring.share(&member.id))));
    gauges.add("ring_ratio", "A member's part of the ring, from 0 to 1.", parts);
    let since_s = |member: &MemberSummary| last.away_since_ms.get(&member.id).map_or(0, |ms| ms / 1000);
    let help = "Since when a member has been away, in seconds since 1970; 0 if it is not.";
    gauges.add("away_since_seconds", help, members().map(|member| (labels(member), since_s(member))));

    let repaired = members().filter_map(|member| Some((labels(member), last.work.get(&member.id)?.repaired_bytes)));
    gauges.counter("repaired_bytes_total", "Shards that a member has rebuilt.", repaired);
    let each = |figure: fn(&Work) -> u64| {
        members().filter_map(move |member| Some((labels(member), figure(&last.work.get(&member.id)?.rest?))))
    };
    gauges.counter("received_bytes_total", "Requests and replies to a member.", each(|it| it.received_bytes));
    gauges.counter("sent_bytes_total", "Requests and replies from a member.", each(|it| it.sent_bytes));
    let help = "Calls that a member could not serve: for damage, space, load or a fault of its own.";
    gauges.counter("failed_requests_total", help, each(|it| it.failed_requests));
    gauges.counter(
        "scrubbed_bytes_total",
        "Own shards that a member has read and checked.",
        each(|it| it.scrubbed_bytes),
    );
    let with = |result: &'static str| move |(labels, count): (Labels, u64)| (labels.and("result", result), count);
    let audits = each(|it| it.audits_passed)
        .map(with("passed"))
        .chain(each(|it| it.audits_failed).map(with("failed")))
        .chain(each(|it| it.audits_unanswered).map(with("unanswered")));
    gauges.counter("audits_total", "A member's audits of the others.", audits);
    gauges.into_text()
}
