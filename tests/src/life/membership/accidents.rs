//! Failures of a member's machine in the cluster simulation: it is switched off, its disk fills, it dies, or it is
//! stolen.
//!
//! Each method injects one failure and checks the rules in `club.rs`. `at` is an index into `friends`.

use std::time::Duration;

use anyhow::Context;
use potluck_engine::vault::sheet::RecoverySheet;
use potluck_proto::human::ByteSize;
use potluck_proto::invite::Invitation;
use potluck_proto::member::{LossKind, MemberStatus};
use potluck_proto::stripe::Scheme;
use potluck_proto::wire::admin;
use rand::RngExt;

use super::forecast::ClusterChange;
use super::{MONTH, MembershipLife};
use crate::shards::listed_indices;

const HOUR: Duration = Duration::from_secs(3600);

impl MembershipLife {
    /// Switches a member's machine off for a holiday of 3 to 21 days, or for two months.
    pub(super) async fn go_away(&mut self, at: usize) -> anyhow::Result<()> {
        let is_holiday = self.rng.random_ratio(2, 3);
        let days = if is_holiday { self.rng.random_range(3..=21) } else { 2 * MONTH };
        let machine = self.members[at].machine;
        let name = self.members[at].name.clone();
        self.log_event(format!("{name} is away for {days} days"));
        let scheme = self.scheme().await?;
        let rooms_before = self.usable_capacities().await?;
        self.chosen = None;
        self.members[at].has_been_unreliable = true;
        self.desk.cluster.stop(machine).await;
        self.pass_days(1).await;
        self.settle().await;
        self.pass_days(days - 1).await;
        if is_holiday {
            let meanwhile = self.scheme().await?;
            if meanwhile.m() < scheme.m() {
                self.fault("a holiday weakens the scheme", format!("{scheme} has become {meanwhile}"));
            }
            // Only members who can invite are asked about an absence. The founder certainly can, on its first machine.
            if at > 0 && self.members[0].machine == 0 && days != 7 {
                let is_asked = self.problem(0, &["absent"]).await?.is_some();
                if is_asked != (days > 7) {
                    self.fault("the question about an absence is not on time", format!("{days} days"));
                }
            }
            let rooms = self.usable_capacities().await?;
            for (other, before) in self.of_present_members(rooms_before) {
                if other != name && rooms[&other] < before / 100 * 95 {
                    self.fault("a holiday cuts a room", format!("{other} has {} of {before}", rooms[&other]));
                }
            }
        }
        if is_holiday {
            self.enlarge_disk_filled_by_repair(at).await?;
        }
        for why in self.night().await?.into_iter().filter(|_| is_holiday) {
            self.fault("a holiday stops a backup", format!("{why}{}", self.describe_shards(machine)));
        }
        self.desk.cluster.start(machine).await?;
        self.settle().await;
        self.pass_days(1).await;
        self.check_scheme_is_kept(scheme, "a scheme does not return with its machine").await?;
        self.night().await.map(drop)
    }

    /// Handles the one case in which the absence of the member `away` may stop backups: the cluster keeps two copies,
    /// repair has filled a disk so that only one node has room, and some data still has one copy. Checks that every
    /// member's `status` names the cause and a capacity, and gives the disk exactly that capacity.
    async fn enlarge_disk_filled_by_repair(&mut self, away: usize) -> anyhow::Result<()> {
        let cluster = &self.desk.cluster;
        let is_full = |at: &usize| cluster.node(self.members[*at].machine).is_some_and(|node| node.status().full);
        let count_with_room = cluster.running().filter(|node| !node.status().full).count();
        let smallest_full = (0..self.members.len()).filter(is_full).min_by_key(|at| self.members[*at].capacity);
        let Some(full) = smallest_full else { return Ok(()) };
        let has_repaired = cluster.running().any(|node| node.status().repaired_shards > 0);
        let is_repair_unfinished = cluster
            .running()
            .flat_map(|node| node.store().stripes(None, usize::MAX))
            .any(|stripe| listed_indices(cluster, &stripe).len() == 1);
        if count_with_room != 1 || !has_repaired || !is_repair_unfinished || self.scheme().await?.n() != 2 {
            return Ok(());
        }

        let labels = self.table()?.names().labels();
        let label = |at: usize| labels[&self.desk.cluster.id(self.members[at].machine)].clone();
        let cause = format!("{} is full: without {}, repair needs all of that disk", label(full), label(away));
        let remedy = format!("have {} offer at least ", label(full));
        let mut capacity = None;
        for at in 0..self.members.len() {
            let problem = self.problem(at, &["room"]).await?.unwrap_or_default();
            let advice = problem["advice"].as_str().unwrap_or_default();
            let size = advice.split_once(&remedy).and_then(|(_, rest)| rest.split_once(" ("));
            match size {
                Some((size, _)) if problem["text"].as_str().is_some_and(|text| text.contains(&cause)) => {
                    capacity = Some(size.parse::<ByteSize>()?.0);
                }
                _ => self.fault("the status does not name the disk that stops backups", problem.to_string()),
            }
        }
        if let Some(capacity) = capacity {
            self.report.remedies.insert("disk-for-repair".into());
            self.set_capacity(full, capacity).await?;
        }
        Ok(())
    }

    /// Lets other files occupy part of a member's disk for some days. The node may be left with no free space at all.
    pub(super) async fn fill_disk(&mut self, at: usize) -> anyhow::Result<()> {
        let machine = self.members[at].machine;
        let offered = self.members[at].capacity;
        self.log_event(format!("the disk of {} fills", self.members[at].name));
        let scheme = self.scheme().await?;
        self.members[at].has_been_unreliable = true;
        self.chosen = None;
        self.desk.cluster.limit_disk(machine, Some(offered / 4 * 3));
        self.settle().await;
        if self.announced_after(HOUR, machine).await? != offered {
            self.fault("a disk that was full for an hour moves shards", String::new());
        }
        // The node's existing shards count as usable space, so the disk may still be large enough.
        let shortage = |life: &Self| life.desk.cluster.node(machine).and_then(|node| node.status().disk_holds);
        let was_short = shortage(self).is_some();
        let announced = self.announced_after(4 * HOUR, machine).await?;
        if let Some(holds) = shortage(self).filter(|_| was_short) {
            let is_told = self.problem(at, &["node-space"]).await?.is_some();
            if announced == offered || !is_told {
                self.fault(
                    "a filled disk counts in full, or is not told",
                    format!("{announced} on {holds}; {is_told}"),
                );
            }
        }
        self.pass_days(2).await;
        self.desk.cluster.limit_disk(machine, None);
        if self.announced_after(HOUR, machine).await? != offered {
            self.fault("a freed disk does not count again", String::new());
        }
        self.pass_days(1).await;
        self.check_scheme_is_kept(scheme, "a filled disk weakens the scheme").await?;
        self.night().await.map(drop)
    }

    /// Waits for `time`, and returns the capacity in the machine's member record.
    async fn announced_after(&mut self, time: Duration, machine: usize) -> anyhow::Result<u64> {
        self.desk.advance_clock(time).await;
        tokio::time::sleep(Duration::from_secs(65)).await;
        self.settle().await;
        Ok(self.table()?.record(&self.desk.cluster.id(machine)).context("no record")?.capacity)
    }

    async fn check_scheme_is_kept(&mut self, before: Scheme, fault: &'static str) -> anyhow::Result<()> {
        let now = self.scheme().await?;
        if now.m() < self.chosen.unwrap_or(before).m() {
            self.fault(fault, format!("{before} has become {now}"));
        }
        Ok(())
    }

    pub(super) async fn die_and_replace(&mut self, at: usize) -> anyhow::Result<()> {
        let dead = self.members[at].machine;
        let capacity = self.members[at].capacity;
        let zone = self.members[at].name.clone();
        let has_words = self.rng.random();
        self.log_event(format!(
            "the machine of {zone} dies, and is replaced{}",
            if has_words { " by words" } else { "" }
        ));
        self.members[at].has_been_unreliable = true;
        self.desk.cluster.destroy(dead).await;
        self.settle().await;
        self.pass_days(1).await;
        self.night().await?;
        let node = self.desk.cluster.id(dead);
        let forecast =
            self.preview(&[ClusterChange::Join { zone, capacity }, ClusterChange::DeclareLostOrEvict(node)]).await?;
        if !(has_words && self.replace_with_phrase(at, LossKind::Lost).await?) {
            if has_words && self.table()?.status(&node) != Some(MemberStatus::Lost) {
                self.fault("the words do not retire a dead machine", String::new());
            }
            let invite = admin::Invite { replaces: self.state_of(dead).node, ..Default::default() };
            self.members[at].machine = self.invite_machine(invite, capacity).await?.0;
        }
        self.pass_days(MONTH).await;
        self.check_preview(forecast).await?;
        self.night().await?;
        self.fix_cluster_problems().await
    }

    /// Lets a thief keep a member's machine running, and checks that the theft is reported until the machine is
    /// evicted.
    pub(super) async fn steal(&mut self, at: usize) -> anyhow::Result<()> {
        let stolen = self.members[at].machine;
        let capacity = self.members[at].capacity;
        let zone = self.members[at].name.clone();
        let node = self.desk.cluster.id(stolen);
        self.log_event(format!("the machine of {zone} is stolen"));
        self.members[at].has_been_unreliable = true;
        let forecast = self
            .preview(&[ClusterChange::Join { zone: zone.clone(), capacity }, ClusterChange::DeclareLostOrEvict(node)])
            .await?;
        let has_successor = self.replace_with_phrase(at, LossKind::Stolen).await?;
        for told in [at].into_iter().chain(self.inviter()?) {
            let step = self.problem(told, &["stolen"]).await?.map(|problem| problem["remedy"]["line"].clone());
            if step != Some(format!("potluck node evict {}", node.short()).into()) {
                self.fault("a stolen machine is not told of", format!("{step:?}"));
            }
        }
        // The cluster's key is used on an honest machine.
        let honest = self.members.iter().map(|friend| friend.machine).find(|machine| *machine != stolen);
        let honest = honest.context("no other machine")?;
        let evict = admin::Kind::Evict(self.state_of(stolen));
        self.desk.cluster.operate_with_cluster_key(honest, 0, evict).await?;
        self.desk.cluster.destroy(stolen).await;
        self.settle().await;
        if !has_successor {
            let invite = admin::Invite { zone, ..Default::default() };
            self.members[at].machine = self.invite_machine(invite, capacity).await?.0;
        }
        self.pass_days(MONTH).await;
        if let Some(problem) = self.problem(at, &["stolen"]).await? {
            self.fault("an eviction does not end the problem", problem.to_string());
        }
        self.check_preview(forecast).await?;
        self.night().await?;
        self.fix_cluster_problems().await
    }

    /// Returns a member whose machine is running, may invite, and is not stolen.
    fn inviter(&self) -> anyhow::Result<Option<usize>> {
        let cluster = &self.desk.cluster;
        let table = self.table()?;
        Ok(self.members.iter().position(|friend| {
            let node = cluster.id(friend.machine);
            cluster.node(friend.machine).is_some()
                && table.delegations().permission(&node).is_some()
                && !table.losses().is_stolen(&node)
        }))
    }

    /// Reports the member's machine as lost or stolen and replaces it, as a recovery does. Returns whether it was
    /// replaced.
    async fn replace_with_phrase(&mut self, at: usize, fate: LossKind) -> anyhow::Result<bool> {
        let former = self.desk.cluster.id(self.members[at].machine);
        let sheet: RecoverySheet = std::fs::read_to_string(&self.members[at].sheet)?.parse()?;
        self.switch_to(at);
        let (environment, sockets) = self.desk.processes.environments(&self.desk.cluster, self.desk.device.ip);
        let session = potluck_engine::session::Session::open(&environment(), self.desk.vault.clone(), None).await?;
        session.access().provide_phrase(sheet.secret)?;
        anyhow::ensure!(session.own_node().report_node(former, fate).await?, "there is nothing to report");
        self.settle().await;
        let is_first_loss = self.table()?.records().filter(|it| it.cert.zone() == self.members[at].name).count() == 1;
        let token = session.own_node().invite_replacement().await;
        match &token {
            Ok(token) => {
                self.members[at].machine =
                    self.start_machine(Invitation::Short(token.clone()), self.members[at].capacity).await?;
                session.own_node().claim_replacement(&environment(), token.clone()).await?;
                self.report.remedies.insert("succeed".into());
            }
            Err(why) if is_first_loss && self.inviter()?.is_some() => {
                self.fault("the words bring no successor", why.to_string());
            }
            Err(_) => {}
        }
        session.close().await;
        sockets.close();
        Ok(token.is_ok())
    }
}
