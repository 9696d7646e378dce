//! Formats the *overview*, the state of the whole cluster as combined from all members' statuses, as JSON: for the HTTP
//! API, and as the list of targets for Prometheus' HTTP discovery.
//!
//! These methods return the cached overview at once. Callers first await `Monitor::await_overview`, which refreshes it.

use std::net::{IpAddr, SocketAddr};

use potluck_proto::records::advertisement::is_global;
use potluck_proto::verdict::node_problems::NodeProblemKind;
use potluck_proto::verdict::{MemberState, MemberSummary};
use serde_json::{Value, json};

use super::GatheredOverview;
use super::gauges::machine_labels;
use crate::monitoring::Monitor;

impl Monitor {
    /// Returns the object `verdict` of `/api/v1/status`. Await [`Monitor::await_overview`] first, for current data.
    #[must_use]
    pub fn verdict_json(&self) -> Value {
        json!(self.latest_overview().summary.verdict)
    }

    /// Returns the body of `/api/v1/cluster`. Await [`Monitor::await_overview`] first, for current data.
    #[must_use]
    pub fn cluster_json(&self) -> Value {
        let overview = self.latest_overview();
        let GatheredOverview { summary, view, scheme, free_capacity, .. } = &*overview;
        // The lead is the verdict's first words.
        let headline =
            overview.dashboard_verdict.as_ref().map(|text| json!({ "lead": text.lead(), "reason": text.reason }));
        json!({
            "cluster": view.table.cluster().to_string(),
            "node": view.me.to_string(),
            "age_ms": overview.started_at.elapsed().as_millis() as u64,
            "verdict": summary.verdict,
            "headline": headline,
            "majority": summary.has_majority,
            "capacity_bytes": summary.capacity_bytes,
            "used_bytes": summary.used_bytes,
            "room": { "scheme": scheme.to_string(), "bytes": free_capacity.bytes, "limit": free_capacity.bottleneck_message },
            "stripes_by_spare": summary.stripes.by_spare,
            "at_risk_bytes": summary.at_risk_bytes,
            "unreadable_bytes": summary.unreadable_bytes,
            "repair": { "left_ms": summary.stripes.unblocked_repair_left_ms, "reasons": shortfalls_json(&overview) },
            "spare_nodes": {
                "count": summary.spare_nodes.count(*scheme),
                "repair_blocked": summary.spare_nodes.blocked_repair().is_some(),
                "note": summary.spare_nodes.note().map(|note| format!("{} {}", note.message(), note.advice())),
            },
            "vaults": vaults_json(&overview),
            "shares": overview.shares,
            "members": Value::from_iter(summary.members.iter().map(member_json)),
        })
    }

    /// Returns the body of `/sd`: one scrape target for each member whose HTTP server can be reached. A member that is
    /// away stays listed, and a lost one does not.
    #[must_use]
    pub(crate) fn discovery_json(&self) -> Value {
        let overview = self.latest_overview();
        let table = &overview.view.table;
        let ips_of =
            |node| Vec::from_iter(table.record(node).iter().flat_map(|record| &record.addresses).map(SocketAddr::ip));
        let scraper = Scraper {
            local_node_ips: ips_of(&overview.view.me),
            // If this node's server listens on loopback, only a process on this machine can have made the request.
            is_on_this_machine: self.http.is_some_and(|address| address.ip().is_loopback()),
        };

        let machines = machine_labels(&overview.summary.members);
        let mut target_groups = Vec::new();
        for member in overview.summary.members.iter().filter(|member| member.state != MemberState::Lost) {
            let Some(&http_address) = overview.http_addresses.get(&member.id) else { continue };
            let Some(target) = scraper.scrape_address(http_address, &ips_of(&member.id)) else { continue };
            let labels = json!({
                "cluster": table.cluster().short(),
                "id": member.id.short(),
                "name": member.label,
                "machine": machines[&member.id],
                "zone": member.zone,
            });
            target_groups.push(json!({ "targets": [target.to_string()], "labels": labels }));
        }
        Value::Array(target_groups)
    }
}

/// Lists the reasons why stripes lack shards, each with the number of such stripes. The text is a whole sentence, and
/// the predicate is that sentence without the number, such as "are being repaired".
fn shortfalls_json(overview: &GatheredOverview) -> Value {
    let stripes = &overview.summary.stripes;
    let shortfalls = stripes.shortfalls.iter().map(|shortfall| {
        json!({
            "reason": shortfall.reason().name(),
            "stripes": shortfall.stripes,
            "bytes": shortfall.bytes,
            "text": stripes.shortfall_message(shortfall),
            "predicate": stripes.shortfall_predicate(shortfall),
        })
    });
    shortfalls.collect()
}

/// Lists the vaults, each with its owner, its space and its own verdict.
fn vaults_json(overview: &GatheredOverview) -> Value {
    let vaults = overview.summary.vaults.iter().map(|usage| {
        json!({
            "vault": usage.vault.to_string(),
            "member": overview.view.table.admin_records().owner_name(&usage.vault),
            "used_bytes": usage.used_bytes,
            "quota_bytes": usage.quota_bytes,
            "verdict": overview.vault_verdicts.get(&usage.vault),
        })
    });
    vaults.collect()
}

/// Describes a node. Its name is optional, whereas its label, by which messages refer to it, always exists.
fn member_json(member: &MemberSummary) -> Value {
    json!({
        "id": member.id.to_string(),
        "name": member.name,
        "label": member.label,
        "zone": member.zone,
        "state": member.state.name(),
        "storage_fault": member.storage_fault.map(NodeProblemKind::name),
        "used_bytes": member.used_bytes,
        "capacity_bytes": member.capacity_bytes,
        "reached": member.reachability,
        "software": member.software,
    })
}

/// The Prometheus server that asks for the targets. It is assumed to be on the same LAN as this node.
struct Scraper {
    /// The IP addresses in this node's member record.
    local_node_ips: Vec<IpAddr>,
    /// Whether the scraper runs on this machine, so that it also reaches the loopback addresses of other nodes here.
    is_on_this_machine: bool,
}

impl Scraper {
    /// Returns the address at which the scraper reaches a member's HTTP server, which listens on `http_address`.
    /// `member_ips` are the addresses in that member's record.
    fn scrape_address(&self, http_address: SocketAddr, member_ips: &[IpAddr]) -> Option<SocketAddr> {
        let is_member_on_this_machine =
            !member_ips.is_empty() && member_ips.iter().all(|ip| self.local_node_ips.contains(ip));
        if http_address.ip().is_loopback() {
            return (self.is_on_this_machine && is_member_on_this_machine).then_some(http_address);
        }

        // A private address leads to the member only from behind the same router.
        let public_ipv4 = member_ips.iter().find(|ip| ip.is_ipv4() && is_global(**ip));
        let is_behind_same_router = public_ipv4.is_none_or(|ip| self.local_node_ips.contains(ip));
        let is_reachable = |ip: IpAddr| match ip.to_canonical() {
            ip if ip.is_loopback() => is_member_on_this_machine,
            ip if ip.is_unspecified() || ip.is_multicast() => false,
            IpAddr::V4(ip) if ip.is_link_local() => false,
            IpAddr::V6(ip) if ip.is_unicast_link_local() => false,
            ip => is_behind_same_router || is_global(ip),
        };
        let candidates = member_ips.iter().copied().filter(|ip| listens_on(http_address, *ip) && is_reachable(*ip));
        // Prefer a private address to a global one.
        let ip = candidates.min_by_key(|ip| is_global(*ip))?;
        Some(SocketAddr::new(ip, http_address.port()))
    }
}

/// Returns whether a server that is bound to `bound_address` accepts connections to `ip`. The wildcard `[::]` covers
/// both IP versions, and `0.0.0.0` only IPv4.
fn listens_on(bound_address: SocketAddr, ip: IpAddr) -> bool {
    let is_covered_by_wildcard = bound_address.ip().is_unspecified() && (bound_address.is_ipv6() || ip.is_ipv4());
    ip == bound_address.ip() || is_covered_by_wildcard
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_target_is_an_address_of_the_member_that_leads_to_its_page() {
        let ips = |text: &str| text.split(' ').map(|ip| ip.parse().unwrap()).collect::<Vec<IpAddr>>();
        for (page, theirs, is_local, expected) in [
            ("0.0.0.0:1", "11.0.0.1 10.0.0.2", false, Some("10.0.0.2:1")),
            ("0.0.0.0:1", "10.0.0.2 11.0.0.9", false, Some("11.0.0.9:1")),
            ("10.0.0.3:1", "10.0.0.2", false, None),
            ("0.0.0.0:1", "169.254.0.7 127.0.0.1 fd00::2", true, None),
            ("127.0.0.1:1", "10.0.0.2", true, None),
            ("127.0.0.1:1", "10.0.0.1", true, Some("127.0.0.1:1")),
            ("127.0.0.1:1", "10.0.0.1", false, None),
        ] {
            let scraper = Scraper { local_node_ips: ips("11.0.0.1 10.0.0.1"), is_on_this_machine: is_local };
            let found = scraper.scrape_address(page.parse().unwrap(), &ips(theirs));
            assert_eq!(found.map(|it| it.to_string()).as_deref(), expected, "{page} of {theirs}");
        }
    }
}
