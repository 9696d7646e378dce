//! Membership changes in the cluster simulation: members join, resize their offers, leave, or vanish without notice.
//!
//! Each change is compared with its preview. `at` is an index into `friends`, and `machine` is a node's number.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{bail, ensure};
use potluck_node::store::ShardState;
use potluck_proto::capacity::cluster::ChangePreview;
use potluck_proto::invite::Invitation;
use potluck_proto::wire::{AdminReply, StatusReply, admin};
use rand::RngExt;

use super::forecast::ClusterChange;
use super::{MB, MONTH, MembershipLife};
use crate::life::members::path_string;

impl MembershipLife {
    pub(super) fn state_of(&self, machine: usize) -> admin::State {
        admin::State { node: self.desk.cluster.id(machine).0.to_vec().into() }
    }

    /// Returns the oldest member whose machine is running.
    pub(super) fn host(&self) -> usize {
        self.members.iter().position(|friend| self.desk.cluster.node(friend.machine).is_some()).unwrap_or(0)
    }

    /// Sends an admin request that is authorized with the cluster's key.
    pub(super) async fn admin_call(&mut self, kind: admin::Kind) -> anyhow::Result<AdminReply> {
        self.desk.cluster.operate_with_cluster_key(self.members[self.host()].machine, 0, kind).await
    }

    /// Makes the host's machine a delegate, as `potluck node restore-key` does.
    pub(super) async fn take_over(&mut self) -> anyhow::Result<()> {
        self.admin_call(admin::Kind::Delegate(self.state_of(self.members[self.host()].machine))).await.map(drop)
    }

    /// Invites and starts a machine. Returns its number and the token, which also admits a vault.
    pub(super) async fn invite_machine(
        &mut self,
        invite: admin::Invite,
        capacity: u64,
    ) -> anyhow::Result<(usize, String)> {
        let invite = admin::Kind::Invite(admin::Invite { both: true, valid_for_s: 86_400, ..invite });
        let reply = match self.admin_call(invite.clone()).await {
            Err(why) if format!("{why:#}").contains("restore-key") => {
                self.take_over().await?;
                self.admin_call(invite).await?
            }
            reply => reply?,
        };
        Ok((self.start_machine(reply.token.parse()?, capacity).await?, reply.token))
    }

    pub(super) async fn start_machine(&mut self, token: Invitation, capacity: u64) -> anyhow::Result<usize> {
        let machine = self.desk.cluster.admit_with(token, 0, None).await?;
        self.desk.cluster.offer(machine, capacity);
        self.desk.cluster.start(machine).await?;
        self.settle().await;
        Ok(machine)
    }

    /// Changes the capacity that a member offers, as `potluck join --space` does.
    pub(super) async fn set_capacity(&mut self, at: usize, capacity: u64) -> anyhow::Result<()> {
        let machine = self.members[at].machine;
        self.members[at].capacity = capacity;
        if !self.desk.cluster.offer_while_running(machine, capacity).await {
            self.desk.cluster.stop(machine).await;
            self.desk.cluster.offer(machine, capacity);
            self.desk.cluster.start(machine).await?;
        }
        self.settle().await;
        Ok(())
    }

    /// Doubles the capacity of the smallest running machine, not counting that of the `leaving` member.
    pub(super) async fn double_smallest_disk(&mut self, leaving: Option<usize>) -> anyhow::Result<()> {
        let runs = |at: &usize| Some(*at) != leaving && self.desk.cluster.node(self.members[*at].machine).is_some();
        let at = (0..self.members.len()).filter(runs).min_by_key(|at| self.members[*at].capacity).unwrap_or(0);
        self.set_capacity(at, 2 * self.members[at].capacity).await
    }

    /// Records the current step's event in the chronicle.
    pub(super) fn log_event(&mut self, what: String) {
        self.report.chronicle.event(self.step, what);
    }

    pub(super) async fn join(&mut self) -> anyhow::Result<()> {
        let capacity = self.pick_disk_size();
        let name = format!("friend-{}", self.desk.cluster.len());
        self.log_event(format!("{name} joins with {} MB", capacity / MB));
        let rooms_before = self.usable_capacities().await?;
        let forecast = self.preview(&[ClusterChange::Join { zone: name.clone(), capacity }]).await?;
        let invite = admin::Invite { zone: name.clone(), ..Default::default() };
        let (machine, token) = self.invite_machine(invite, capacity).await?;
        let mut computer = self.desk.new_computer(&name)?;
        self.desk.swap(&mut computer);
        let sheet = path_string(&self.desk.top.join(format!("sheet-{name}")));
        self.desk.create_vault(&token, &sheet).await?;
        self.enrol(&name, machine, capacity, sheet)?;
        if self.rng.random() {
            self.admin_call(admin::Kind::Confirm(self.state_of(machine))).await?;
            self.pass_days(1).await;
        } else {
            self.night_after_join().await?;
            self.pass_days(MONTH).await;
        }
        let rooms = self.check_preview(forecast).await?;
        for (name, before) in self.of_present_members(rooms_before) {
            // While the founder was alone, its room was estimated for future members with equal disks.
            if self.members.len() > 2 && rooms[&name] < before / 3 {
                self.fault(
                    "a join takes over two thirds of a room",
                    format!("{name} has {} of {before}", rooms[&name]),
                );
            }
        }
        self.night_after_join().await?;
        self.fix_cluster_problems().await
    }

    pub(super) fn of_present_members(&self, mut rooms: BTreeMap<String, u64>) -> BTreeMap<String, u64> {
        rooms.retain(|name, _| self.members.iter().any(|friend| friend.name == *name));
        rooms
    }

    async fn night_after_join(&mut self) -> anyhow::Result<()> {
        for why in self.night().await? {
            self.fault("a join stops a backup", why);
        }
        Ok(())
    }

    pub(super) async fn resize(&mut self, at: usize) -> anyhow::Result<()> {
        let capacity = self.members[at].capacity / 4 * if self.rng.random() { 3 } else { 8 };
        self.log_event(format!("{} gives {} MB", self.members[at].name, capacity / MB));
        let node = self.desk.cluster.id(self.members[at].machine);
        let forecast = self.preview(&[ClusterChange::Resize { node, capacity }]).await?;
        self.set_capacity(at, capacity).await?;
        self.check_preview(forecast).await?;
        self.night().await.map(drop)
    }

    /// Removes a member's machine permanently, without announcing it.
    pub(super) async fn vanish(&mut self, at: usize) -> anyhow::Result<()> {
        self.compare_files(at).await?;
        let friend = self.members.remove(at);
        self.log_event(format!("{} vanishes", friend.name));
        self.desk.cluster.destroy(friend.machine).await;
        self.settle().await;
        self.pass_days(1).await;
        self.night().await?;
        let forecast = self.preview(&[ClusterChange::DeclareLostOrEvict(self.desk.cluster.id(friend.machine))]).await?;
        self.pass_days(MONTH).await;
        self.check_preview(forecast.clone()).await?;
        self.after_departure(&forecast).await
    }

    /// Lets a member leave gracefully. The machine hands its shards over, and the member's vault stays in the cluster.
    pub(super) async fn leave(&mut self, at: usize) -> anyhow::Result<()> {
        self.compare_files(at).await?;
        let machine = self.members[at].machine;
        self.log_event(format!("{} leaves", self.members[at].name));
        for tries in 0.. {
            let why = self.desk.cluster.operate_at(machine, admin::Kind::Weigh(admin::Leave {})).await?.text;
            if why.is_empty() {
                break;
            }
            tracing::info!(why);
            let mut named = why.split('"').skip(1).step_by(2);
            if named.any(|name| self.members.iter().all(|friend| friend.name != name)) {
                self.fault("a departed member's data blocks a leave", why.clone());
            }
            ensure!(tries < 8, "no advice lets a member leave: {why}");
            self.report.remedies.insert("room-to-leave".into());
            // A share that is too small for a recode may be limited by the leaving member's own disk.
            let has_room = self.recode_those_named_in(&why).await?;
            self.double_smallest_disk(has_room.then_some(at)).await?;
            self.night().await?;
            self.pass_days(MONTH).await;
        }
        let forecast = self.preview(&[ClusterChange::Leave(self.desk.cluster.id(machine))]).await?;
        self.members.remove(at);
        let cluster = &mut self.desk.cluster;
        cluster.operate_at(machine, admin::Kind::Leave(admin::Leave {})).await?;
        let has_left = |it: &crate::cluster::SimCluster| it.node(machine).is_some_and(|node| node.has_left());
        let mut has_waited = false;
        while let Err(error) =
            self.desk.cluster.until("the machine has left", Duration::from_secs(1800), has_left).await
        {
            let why = self.desk.cluster.operate_at(machine, admin::Kind::Weigh(admin::Leave {})).await?.text;
            // The member follows the advice to wait, but only once.
            if has_waited || !why.contains("emptied within a week") {
                bail!("{error}; it says {why:?}{}", self.describe_shards(machine));
            }
            self.report.remedies.insert("wait-for-trash".into());
            self.pass_days(7).await;
            has_waited = true;
        }
        self.desk.cluster.stop(machine).await;
        self.pass_days(1).await;
        self.check_preview(forecast.clone()).await?;
        self.after_departure(&forecast).await
    }

    /// Describes, for error messages, how full the nodes are and where the shards of some of `machine`'s stripes are.
    pub(super) fn describe_shards(&self, machine: usize) -> String {
        let cluster = &self.desk.cluster;
        let own = cluster.store(machine);
        let is_live = |stripe: &_| own.shards_of(stripe).iter().any(|it| it.state == ShardState::Live);
        let stripes = Vec::from_iter(own.stripes(None, usize::MAX).into_iter().filter(is_live).take(4));
        let line = |node: &potluck_node::node::Node| {
            let status = node.status();
            let store = node.store();
            let held = Vec::from_iter(stripes.iter().map(|stripe| {
                Vec::from_iter(
                    store.shards_of(stripe).iter().map(|it| (it.scheme.to_string(), it.len, it.index, it.state)),
                )
            }));
            let StatusReply { zone, used, trash, capacity, full, suspect, .. } = status;
            format!("\n    {zone}: {used} and {trash} of {capacity}, full: {full}, doubts {}, {held:?}", suspect.len())
        };
        cluster.running().map(line).collect()
    }

    /// Recodes and prunes the vault of each member whom `advice` names. Returns whether all recodes succeeded.
    async fn recode_those_named_in(&mut self, advice: &str) -> anyhow::Result<bool> {
        let mut have_succeeded = true;
        for at in 0..self.members.len() {
            if advice.contains(&format!("{:?} can follow a narrower scheme", self.members[at].name)) {
                self.switch_to(at);
                self.report.remedies.insert("recode".into());
                have_succeeded &= self.desk.try_run(&["vault", "recode"]).await?.code == 0;
                self.desk.try_run(&["prune", "--now", "--words", &self.members[at].sheet]).await?;
            }
        }
        Ok(have_succeeded)
    }

    /// Checks rule 3: after a departure, only members who were warned have their backups stopped.
    async fn after_departure(&mut self, forecast: &ChangePreview) -> anyhow::Result<()> {
        let mut unwarned = Vec::new();
        for at in 0..self.members.len() {
            let name = self.members[at].name.clone();
            let is_named = forecast.members.iter().any(|member| member.name == name && member.is_crowded_out);
            if !(is_named || forecast.overfills || self.problem(at, &["room", "less-room"]).await?.is_some()) {
                unwarned.push(format!("{name}:"));
            }
        }
        let mut stopped = self.night().await?;
        self.fix_cluster_problems().await?;
        self.settle().await;
        let months = self.rng.random_range(1..=4);
        self.pass_days(months * MONTH).await;
        // In an overfull cluster, the smaller shares may take effect only after repair has placed all shards.
        stopped.extend(self.night().await?);
        for why in stopped.into_iter().filter(|why| unwarned.iter().any(|name| why.starts_with(name))) {
            self.fault("an exit stops a backup without a warning", why);
        }
        Ok(())
    }
}
