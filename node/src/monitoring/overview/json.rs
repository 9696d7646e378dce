//! Formats the *overview*, the state of the whole cluster as combined from all members' statuses, as JSON: for the HTTP
//! API, and as the list of targets for Prometheus' HTTP discovery.

use std::net::{IpAddr, SocketAddr};

use potluck_proto::records::advertisement::is_global;
use potluck_proto::verdict::MemberState;
use serde_json::{Value, json};

use super::gauges::plain_name;
use crate::monitoring::Monitor;

impl Monitor {
    /// The object `verdict` of `/api/v1/status`. See [`Monitor::await_overview`].
    #[must_use]
    pub fn verdict_json(&self) -> Value {
        json!(self.latest_overview().overview.verdict)
    }

    /// The body of `/api/v1/cluster`. See [`Monitor::await_overview`].
    #[must_use]
    pub fn cluster_json(&self) -> Value {
        let last = self.latest_overview();
        let overview = &last.overview;
        let (scheme, room) = &last.planned;
        let reasons = overview.stripes.shortfalls.iter().map(|short| {
            json!({
                "reason": short.reason().name(),
                "stripes": short.stripes,
                "bytes": short.bytes,
                "text": short.message(),
                "predicate": short.predicate(),
            })
        });
        let vaults = overview.vaults.iter().map(|vault| {
            let id = vault.vault.to_string();
            let member = last.view.table.admin_records().owner_name(&vault.vault);
            json!({
                "vault": id,
                "member": member,
                "used_bytes": vault.used_bytes,
                "quota_bytes": vault.quota_bytes,
                "verdict": last.by_vault.get(&vault.vault),
            })
        });
        let members = overview.members.iter().map(|member| {
            json!({
                "id": member.id.to_string(),
                "name": member.name,
                "label": member.label,
                "zone": member.zone,
                "state": member.state.name(),
                "used_bytes": member.used_bytes,
                "capacity_bytes": member.capacity_bytes,
                "reached": member.reachability,
                "software": member.software,
            })
        });
        json!({
            "cluster": last.view.table.cluster().to_string(),
            "node": last.view.me.to_string(),
            "age_ms": last.at.elapsed().as_millis() as u64,
            "verdict": overview.verdict,
            "headline": last.wording.as_ref().map(|wording| json!({ "lead": wording.lead(), "reason": wording.reason })),
            "majority": overview.majority,
            "capacity_bytes": overview.capacity_bytes,
            "used_bytes": overview.used_bytes,
            "room": { "scheme": scheme.to_string(), "bytes": room.bytes, "limit": room.limit },
            "stripes_by_spare": overview.stripes.by_spare,
            "at_risk_bytes": overview.at_risk_bytes,
            "unreadable_bytes": overview.unreadable_bytes,
            "repair": { "left_ms": overview.stripes.repairing_ms, "reasons": Value::from_iter(reasons) },
            "vaults": Value::from_iter(vaults),
            "shares": last.shares,
            "members": Value::from_iter(members),
        })
    }

    /// The body of `/sd`. A member that is away stays listed. See [`Monitor::await_overview`].
    #[must_use]
    pub(crate) fn discovery_json(&self) -> Value {
        let last = self.latest_overview();
        let table = &last.view.table;
        let ips = |node| Vec::from_iter(table.record(node).iter().flat_map(|it| &it.addresses).map(SocketAddr::ip));
        let own = ips(&last.view.me);
        let is_local = self.http.is_some_and(|page| page.ip().is_loopback());
        let members = last.overview.members.iter().filter(|member| member.state != MemberState::Lost);
        let groups = members.filter_map(|member| {
            let target = target(*last.pages.get(&member.id)?, &ips(&member.id), &own, is_local)?;
            let cluster = table.cluster().short();
            let id = member.id.short();
            let name = &member.label;
            let machine = plain_name(member);
            let labels = json!({ "cluster": cluster, "id": id, "name": name, "machine": machine, "zone": member.zone });
            Some(json!({ "targets": [target.to_string()], "labels": labels }))
        });
        groups.collect()
    }
}

/// Returns the address at which a scraper reaches a member's HTTP server, which listens on `page`.
///
/// `theirs` and `own` are the addresses in the member's and this node's records. A scraper that `is_local` runs on this
/// machine, and so also reaches the loopback addresses of other members here.
fn target(page: SocketAddr, theirs: &[IpAddr], own: &[IpAddr], is_local: bool) -> Option<SocketAddr> {
    let is_here = !theirs.is_empty() && theirs.iter().all(|ip| own.contains(ip));
    if page.ip().is_loopback() {
        return (is_local && is_here).then_some(page);
    }
    let listens = |ip: &IpAddr| *ip == page.ip() || (page.ip().is_unspecified() && (page.is_ipv6() || ip.is_ipv4()));
    // A private address leads to the member only from behind the same router.
    let outside = |ips: &[IpAddr]| ips.iter().copied().find(|ip| ip.is_ipv4() && is_global(*ip));
    let is_near = outside(theirs).is_none_or(|ip| own.contains(&ip));
    let is_usable = |ip: &IpAddr| match ip.to_canonical() {
        ip if ip.is_loopback() => is_here,
        ip if ip.is_unspecified() || ip.is_multicast() => false,
        IpAddr::V4(ip) if ip.is_link_local() => false,
        IpAddr::V6(ip) if ip.is_unicast_link_local() => false,
        ip => is_near || is_global(ip),
    };
    let ip = theirs.iter().copied().filter(listens).filter(is_usable).min_by_key(|ip| is_global(*ip))?;
    Some(SocketAddr::new(ip, page.port()))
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
            let found = target(page.parse().unwrap(), &ips(theirs), &ips("11.0.0.1 10.0.0.1"), is_local);
            assert_eq!(found.map(|it| it.to_string()).as_deref(), expected, "{page} of {theirs}");
        }
    }
}
