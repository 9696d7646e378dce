//! Formats the *overview*, the state of the whole cluster as combined from all members' statuses, as Prometheus metrics
//! for `/metrics/cluster`.
//!
//! One scrape of any node thus describes the whole cluster. All names begin with `potluck_cluster_`.

mod machines;
mod repair;

use std::time::Duration;

use potluck_proto::capacity::shares::{MemberAccount, Shares};
use potluck_proto::cert::VaultCert;
use potluck_proto::id::{ClusterId, VaultId};
use potluck_proto::member::MemberTable;
use potluck_proto::text::gauges::{Gauges, label};
use potluck_proto::verdict::shortfall::Reason;
use potluck_proto::verdict::{ClusterOverview, MemberSummary, SafetyAnswer, Verdict};

use crate::monitoring::Monitor;
use crate::monitoring::overview::ClusterSnapshot;

/// The maximum number of vaults that have series about their backups.
const MAX_VAULTS_WITH_SERIES: usize = 256;

impl Monitor {
    /// Returns the body of `/metrics/cluster`. Call `await_overview` first.
    #[must_use]
    pub fn cluster_metrics(&self) -> String {
        let last = self.latest_overview();
        let table = &last.view.table;
        text(table.cluster(), &last.overview, last.vaults_without_quorum, last.at.elapsed())
            + &headline(&last)
            + &shares(table, &last.shares)
            + &backups(&last)
            + &machines::text(&last)
            + &repair::text(table.cluster(), &last.overview)
    }
}

/// Returns the metric that carries the verdict's text.
fn headline(last: &ClusterSnapshot) -> String {
    let mut gauges = Gauges::new("potluck_cluster_", label("cluster", &last.view.table.cluster().short()));
    let verdict = last.wording.clone().map_or_else(|| last.overview.verdict.clone(), Verdict::from);
    let words = label("text", &single_line(&verdict.text))
        .and("advice", &single_line(verdict.advice.as_deref().unwrap_or_default()));
    gauges.add("verdict_info", "The verdict in words, and what to do.", [(words, 1)]);
    gauges.into_text()
}

fn single_line(text: &str) -> String {
    text.replace(char::is_control, " ")
}

/// Returns the metrics of each vault's backups. It omits vaults that were ended, or whose members have left.
fn backups(last: &ClusterSnapshot) -> String {
    let table = &last.view.table;
    let mut gauges = Gauges::new("potluck_cluster_", label("cluster", &table.cluster().short()));
    let has_machine = |zone: &str| last.overview.members.iter().any(|machine| machine.zone == zone);
    let has_left = |vault| {
        table.admin_records().has_departed(vault)
            && table.admin_records().owner(vault).is_some_and(|it| !has_machine(&it.zone))
    };
    let vaults = || {
        last.by_vault.iter().filter(|(vault, _)| !has_left(vault)).take(MAX_VAULTS_WITH_SERIES).map(
            |(vault, verdict)| {
                let name = table
                    .admin_records()
                    .owner_name(vault)
                    .map_or_else(|| format!("vault {}", vault.short()), String::from);
                (label("vault", &vault.short()).and("member", &single_line(&name)), vault, verdict)
            },
        )
    };
    let times = vaults().map(|(named, vault, _)| (named, last.backed_up_ms.get(vault).map_or(0, |ms| ms / 1000)));
    gauges.add("vault_backup_time_seconds", "When its last backup was made; 0 if none is known.", times);
    let answers = vaults().map(|(named, _, verdict)| (named.and("answer", verdict.answer.name()), 1));
    gauges.add("vault_verdict", "Whether a vault's data is safe.", answers);
    let spares = vaults().filter_map(|(named, _, verdict)| Some((named, verdict.may_fail?)));
    gauges.add("vault_may_fail", "Machines that a vault's data can still do without.", spares);

    let (_, room) = &last.planned;
    let is_full = |vault: &VaultId| {
        let share = last.shares.of_vault(vault).and_then(|it| Some((it.taken_bytes, it.allowed_bytes?)));
        let own = last.overview.vaults.iter().find(|it| it.vault == *vault);
        let limit = share.or_else(|| Some((own?.used_bytes, own?.quota_bytes?)));
        room.bytes == 0 || limit.is_some_and(|(taken, allowed)| taken >= allowed - allowed / 20)
    };
    let full = vaults().map(|(named, vault, _)| (named, u64::from(is_full(vault))));
    gauges.add("vault_full", "1 if it takes 95 % of what it may, or the disks are full.", full);
    gauges.one("room_bytes", "Files that still fit, with all their parity.", room.bytes);
    gauges.into_text()
}

/// Returns the metrics of each vault's owner and each member's *share*: the space that it contributes, uses and may
/// use. A share is labelled by its first vault, as names need not differ.
fn shares(table: &MemberTable, shares: &Shares) -> String {
    let mut gauges = Gauges::new("potluck_cluster_", label("cluster", &table.cluster().short()));
    let named = |vault: &VaultId, name: &str| label("vault", &vault.short()).and("member", &single_line(name));
    let owned = table
        .vaults()
        .map(VaultCert::vault)
        .map(|vault| (named(&vault, table.admin_records().owner_name(&vault).unwrap_or_default()), 1));
    gauges.add("vault_info", "A vault and its member.", owned);
    let each = |figure: fn(&MemberAccount) -> Option<u64>| {
        shares.accounts().iter().filter_map(move |it| Some((named(it.vaults.first()?, &it.name), figure(it)?)))
    };
    gauges.add("share_given_bytes", "Space that a member's machines offer.", each(|it| Some(it.given_bytes)));
    gauges.add("share_taken_bytes", "Space that a member's vaults take.", each(|it| Some(it.taken_bytes)));
    gauges.add("share_allowed_bytes", "Space that they may take now.", each(|it| it.allowed_bytes));
    gauges.into_text()
}

/// Returns the value of the label `machine`, for use in selectors. The label `name` is for sentences, and has quotes.
pub(super) fn plain_name(member: &MemberSummary) -> String {
    member.name.clone().unwrap_or_else(|| member.id.short())
}

/// Returns the main metrics: the verdict, the stripes, and the space of each vault and member. `age` is the overview's.
fn text(cluster: ClusterId, overview: &ClusterOverview, vaults_without_quorum: usize, age: Duration) -> String {
    let ClusterOverview { verdict, stripes, vaults, members, .. } = overview;
    let mut gauges = Gauges::new("potluck_cluster_", label("cluster", &cluster.short()));
    let answers = SafetyAnswer::ALL.map(|answer| (label("answer", answer.name()), u64::from(answer == verdict.answer)));
    gauges.add("verdict", "Whether the data is safe: 1 for the answer that holds.", answers);
    gauges.one("spare_shards_min", "Shards that the weakest stripe may still lose.", verdict.may_fail);
    gauges.one("majority", "1 if more than half of the ring answers.", u64::from(overview.majority));
    let help = "Vaults that can save no backup, because too few of their head replicas answer.";
    gauges.one("vaults_without_quorum", help, vaults_without_quorum as u64);
    gauges.one("age_seconds", "Time since the members were asked.", age.as_secs());
    gauges.one("capacity_bytes", "Space that the members offer.", overview.capacity_bytes);
    gauges.one("used_bytes", "Space that their shards take.", overview.used_bytes);
    let help = "Data that bears no further failure, or only one while repair is stuck.";
    gauges.one("at_risk_bytes", help, overview.at_risk_bytes);
    gauges.one("unreadable_bytes", "Data that cannot be read now.", overview.unreadable_bytes);
    let conditions = stripes.conditions().map(|(name, count)| (label("condition", name), count));
    gauges.add(
        "stripes",
        "Stripes by condition; at_risk ones are repaired first, and may still bear a failure.",
        conditions,
    );
    gauges.one("repair_left_seconds", "Due repairs of the busiest node.", stripes.repairing_ms.div_ceil(1000));

    let short = Reason::ALL.map(|reason| {
        let short = stripes.shortfalls.iter().find(|short| short.reason() == reason);
        (label("reason", reason.name()), short.copied().unwrap_or_default())
    });
    gauges.add("short_stripes", "Stripes that lack shards.", short.clone().map(|(why, short)| (why, short.stripes)));
    gauges.add("short_bytes", "Size of the missing shards.", short.map(|(why, short)| (why, short.bytes)));

    let vaults = || vaults.iter().map(|vault| (label("vault", &vault.vault.short()), vault));
    let used = vaults().map(|(id, vault)| (id, vault.used_bytes));
    gauges.add("vault_used_bytes", "A vault's shards; estimated on silent members.", used);
    let quotas = vaults().filter_map(|(id, vault)| Some((id, vault.quota_bytes?)));
    gauges.add("vault_quota_bytes", "A vault's quota.", quotas);

    let members = || members.iter().map(|member| (label("id", &member.id.short()), member));
    let infos = members().map(|(id, member)| {
        let named = id.and("name", &single_line(&member.label)).and("machine", &single_line(&plain_name(member)));
        let placed = named.and("zone", &single_line(&member.zone)).and("state", member.state.name());
        (placed.and("reached", &single_line(member.reachability.as_deref().unwrap_or_default())), 1)
    });
    gauges.add("member_info", "A member and its state.", infos);
    let used = members().map(|(id, member)| (id, member.used_bytes));
    gauges.add("member_used_bytes", "Space that a member's shards take.", used);
    let offered = members().map(|(id, member)| (id, member.capacity_bytes));
    gauges.add("member_capacity_bytes", "Space that a member offers.", offered);
    gauges.into_text()
}

#[cfg(test)]
mod tests {
    use potluck_proto::id::{Digest, NodeId, VaultId};
    use potluck_proto::member::MemberTable;
    use potluck_proto::verdict::{MemberState, VaultUsageSummary};

    use super::*;

    #[test]
    fn three_hundred_members_and_vaults_fit_300_kb_and_their_text_stays_text() {
        let cluster = ClusterId([1; 32]);
        let mut overview = ClusterOverview::of(&MemberTable::new(cluster), [], None);
        for Digest(id) in (0..300u32).map(|number| Digest::of(&number.to_le_bytes())) {
            overview.vaults.push(VaultUsageSummary {
                vault: VaultId(id),
                used_bytes: u64::MAX,
                quota_bytes: Some(u64::MAX),
            });
            overview.members.push(MemberSummary {
                id: NodeId(id),
                name: None,
                label: format!("\"{}\" (12345678)", "🏠".repeat(32)),
                zone: format!("\\\"}} 1\nup{}", "z".repeat(56)),
                state: MemberState::Excluded,
                used_bytes: u64::MAX,
                capacity_bytes: u64::MAX,
                reachability: Some("relayed".into()),
                software: String::new(),
            });
        }
        let began = std::time::Instant::now();
        let text = text(cluster, &overview, 0, Duration::ZERO);
        println!("{} bytes in {:?}", text.len(), began.elapsed());
        assert!(text.len() <= 300_000);
        assert_eq!(text.matches(r#",zone="\\\"} 1 upz"#).count(), 300);
        assert!(
            text.lines()
                .all(|single_line| single_line.starts_with("# ") || single_line.starts_with("potluck_cluster_"))
        );
    }
}
