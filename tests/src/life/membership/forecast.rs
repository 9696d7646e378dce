//! Compares the preview of a membership change (a *forecast*) with what `status` reports after the change.
//!
//! The scheme is compared, and each member's *room*: the number of file bytes that the member's share can hold.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
pub(super) use potluck_proto::capacity::cluster::ClusterChange;
use potluck_proto::capacity::cluster::{CapacityModel, ChangePreview};
use potluck_proto::member::{AgedNodes, Arrivals, MemberTable};
use potluck_proto::stripe::Scheme;
use potluck_proto::wire::admin;

use super::{MONTH, MembershipLife};
use crate::life::processes::field;

impl MembershipLife {
    pub(super) fn table(&self) -> anyhow::Result<Arc<MemberTable>> {
        let node = self.desk.cluster.node(self.members[self.host()].machine).context("no machine runs")?;
        Ok(node.membership().view().table.clone())
    }

    fn aged_for(&self, machine: usize) -> anyhow::Result<AgedNodes> {
        let node = self.desk.cluster.node(machine).context("the machine does not run")?;
        let file = potluck_sys::durable::read(&node.identity().folder.join("arrivals"))?;
        let arrivals = file.map(|bytes| Arrivals::decode(&bytes)).transpose()?.unwrap_or_default();
        Ok(arrivals.aged_by_wall_clock(node.context().now_ms()))
    }

    /// Returns whether any node is still vetting another. A preview describes the state after vetting.
    fn is_vetting(&self) -> anyhow::Result<bool> {
        let table = self.table()?;
        let all: anyhow::Result<Vec<AgedNodes>> =
            self.members.iter().map(|friend| self.aged_for(friend.machine)).collect();
        Ok(all?.iter().any(|aged| aged.vetted_count_if_sufficient(&table).is_some()))
    }

    pub(super) async fn scheme(&mut self) -> anyhow::Result<Scheme> {
        self.switch_to(self.host());
        let shown = field(&self.desk.run(&["vault", "scheme"]).await?, "scheme");
        Ok(shown.as_str().context("no scheme")?.parse()?)
    }

    /// Returns each member's room, by name.
    pub(super) async fn usable_capacities(&mut self) -> anyhow::Result<BTreeMap<String, u64>> {
        let accounts = field(&self.status(self.host()).await?, "shares");
        let scheme = self.scheme().await?;
        let room = |account: &serde_json::Value| {
            let share = account["share_bytes"].as_u64().or(account["given_bytes"].as_u64())?;
            Some((account["name"].as_str()?.into(), share / scheme.n() as u64 * scheme.k() as u64))
        };
        Ok(accounts.as_array().context("status has no shares")?.iter().filter_map(room).collect())
    }

    pub(super) async fn choose(&mut self, scheme: Scheme) -> anyhow::Result<()> {
        let forecast = self.preview(&[ClusterChange::ChooseScheme(scheme)]).await?;
        self.chosen = Some(scheme);
        self.admin_call(admin::Kind::Scheme(admin::Scheme { k: scheme.k() as u32, m: scheme.m() as u32 })).await?;
        self.settle().await;
        self.check_preview(forecast).await.map(drop)
    }

    pub(super) async fn preview(&mut self, changes: &[ClusterChange]) -> anyhow::Result<ChangePreview> {
        Ok(self.capacity_model().await?.preview(changes))
    }

    pub(super) async fn capacity_model(&mut self) -> anyhow::Result<CapacityModel> {
        self.switch_to(self.host());
        let (environment, sockets) = self.desk.processes.environments(&self.desk.cluster, self.desk.device.ip);
        let session = potluck_engine::session::Session::open(&environment(), self.desk.vault.clone(), None).await?;
        session.cluster().refresh().await?;
        let nodes = session.cluster().reports().status_for_verdict().await;
        session.close().await;
        sockets.close();
        let table = self.table()?;
        let reports = nodes.iter().filter_map(|node| Some((node.node, node.reply()?)));
        let club = CapacityModel::of(&table, &self.aged_for(self.members[self.host()].machine)?)
            .with_status_replies(&table, reports);
        tracing::info!(?club);
        Ok(club)
    }

    /// Checks a preview against the current state, and returns the actual rooms.
    pub(super) async fn check_preview(&mut self, forecast: ChangePreview) -> anyhow::Result<BTreeMap<String, u64>> {
        if self.scheme().await?.to_string() != forecast.scheme {
            if self.is_vetting()? {
                self.pass_days(MONTH).await;
            }
            // The nodes read the usage reports once an hour.
            self.desk.advance_clock(Duration::from_secs(2 * 3600)).await;
            tokio::time::sleep(Duration::from_secs(120)).await;
        }
        let rooms = self.usable_capacities().await?;
        let scheme = self.scheme().await?;
        self.report
            .chronicle
            .events
            .get_mut(&self.step)
            .into_iter()
            .for_each(|change| *change += &format!(": {scheme}"));
        if [&forecast.scheme_if_conditions_improve, &forecast.scheme_if_more_data].contains(&&Some(scheme.to_string()))
        {
            // The preview has no figures for that scheme.
            return Ok(rooms);
        }
        if scheme.to_string() != forecast.scheme {
            let due = self.preview(&[]).await?.scheme;
            self.fault("a forecast has the wrong scheme", format!("{} for {scheme}; {due} is due", forecast.scheme));
            return Ok(rooms);
        }
        for member in forecast.members {
            let room = rooms.get(&member.name).copied().unwrap_or(0);
            self.report.capacities_compared += 1;
            let is_steady = self.members.iter().any(|friend| friend.name == member.name && !friend.has_been_unreliable);
            // The share of a member with an unreliable machine moves from one figure to the other day by day.
            let at_first = if is_steady { member.capacity } else { member.initial_capacity };
            let foreseen = room.clamp(member.capacity.min(at_first), member.capacity.max(at_first));
            if room.abs_diff(foreseen) > room / if is_steady { 20 } else { 10 } {
                self.fault("a forecast has the wrong room", format!("{room} after {member:?}"));
                self.capacity_model().await?;
            }
        }
        Ok(rooms)
    }
}
