//! What happens to a club's machines and members.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{bail, ensure};
use potluck_proto::wire::{AdminReply, admin};
use rand::RngExt;

use super::forecast::Change;
use super::{ClubLife, MB, MONTH};
use crate::life::members::text;
use crate::life::processes::field;

impl ClubLife {
    pub(super) fn state_of(&self, machine: usize) -> admin::State {
        admin::State { node: self.desk.cluster.id(machine).0.to_vec().into() }
    }

    /// The oldest member whose machine runs.
    pub(super) fn host(&self) -> usize {
        self.friends.iter().position(|friend| self.desk.cluster.node(friend.machine).is_some()).unwrap_or(0)
    }

    /// A call with the words of the club's key.
    pub(super) async fn govern(&mut self, kind: admin::Kind) -> anyhow::Result<AdminReply> {
        self.desk.cluster.operate_with_paper(self.friends[self.host()].machine, 0, kind).await
    }

    /// As `potluck node restore-key` does.
    pub(super) async fn take_over(&mut self) -> anyhow::Result<()> {
        self.govern(admin::Kind::Delegate(self.state_of(self.friends[self.host()].machine))).await.map(drop)
    }

    /// Returns the new machine, and the token that also admits a vault.
    async fn bring_machine(&mut self, invite: admin::Invite, capacity: u64) -> anyhow::Result<(usize, String)> {
        let invite = admin::Kind::Invite(admin::Invite { both: true, valid_for_s: 86_400, ..invite });
        let reply = match self.govern(invite.clone()).await {
            Err(why) if format!("{why:#}").contains("restore-key") => {
                self.take_over().await?;
                self.govern(invite).await?
            }
            reply => reply?,
        };
        let machine = self.desk.cluster.admit_with(reply.token.parse()?, 0, None).await?;
        self.desk.cluster.offer(machine, capacity);
        self.desk.cluster.start(machine).await?;
        self.settle().await;
        Ok((machine, reply.token))
    }

    /// As `potluck join --space` does.
    pub(super) async fn give(&mut self, at: usize, capacity: u64) -> anyhow::Result<()> {
        let machine = self.friends[at].machine;
        self.friends[at].capacity = capacity;
        self.desk.cluster.stop(machine).await;
        self.desk.cluster.offer(machine, capacity);
        self.desk.cluster.start(machine).await?;
        self.settle().await;
        Ok(())
    }

    /// The member with the smallest running machine gives twice as much, unless it is the one that is `leaving`.
    pub(super) async fn double_smallest_disk(&mut self, leaving: Option<usize>) -> anyhow::Result<()> {
        let runs = |at: &usize| Some(*at) != leaving && self.desk.cluster.node(self.friends[*at].machine).is_some();
        let at = (0..self.friends.len()).filter(runs).min_by_key(|at| self.friends[*at].capacity).unwrap_or(0);
        self.give(at, 2 * self.friends[at].capacity).await
    }

    fn tell(&mut self, what: String) {
        self.report.chronicle.event(self.step, what);
    }

    pub(super) async fn join(&mut self) -> anyhow::Result<()> {
        let capacity = self.draw_disk();
        let name = format!("friend-{}", self.desk.cluster.len());
        self.tell(format!("{name} joins with {} MB", capacity / MB));
        let rooms_before = self.rooms().await?;
        let forecast = self.foresee(&[Change::Join { zone: name.clone(), capacity }]).await?;
        let invite = admin::Invite { zone: name.clone(), ..Default::default() };
        let (machine, token) = self.bring_machine(invite, capacity).await?;
        let mut computer = self.desk.buy(&name)?;
        self.desk.swap(&mut computer);
        let sheet = text(&self.desk.top.join(format!("sheet-{name}")));
        self.desk.create_vault(&token, &sheet).await?;
        self.enrol(&name, machine, capacity, sheet)?;
        if self.rng.random() {
            self.govern(admin::Kind::Confirm(self.state_of(machine))).await?;
            self.pass_days(1).await;
        } else {
            self.night_after_join().await?;
            self.pass_days(MONTH).await;
        }
        let rooms = self.check_forecast(forecast).await?;
        for (name, before) in self.of_present_members(rooms_before) {
            // The founder alone has counted on friends with equal disks.
            if self.friends.len() > 2 && rooms[&name] < before / 3 {
                self.fault(
                    "a join takes over two thirds of a room",
                    format!("{name} has {} of {before}", rooms[&name]),
                );
            }
        }
        self.night_after_join().await?;
        self.look_after_club().await
    }

    fn of_present_members(&self, mut rooms: BTreeMap<String, u64>) -> BTreeMap<String, u64> {
        rooms.retain(|name, _| self.friends.iter().any(|friend| friend.name == *name));
        rooms
    }

    /// A member's machine is off for a holiday, or for months.
    pub(super) async fn go_away(&mut self, at: usize) -> anyhow::Result<()> {
        let is_holiday = self.rng.random_ratio(2, 3);
        let days = if is_holiday { self.rng.random_range(3..=21) } else { 2 * MONTH };
        let machine = self.friends[at].machine;
        let name = self.friends[at].name.clone();
        self.tell(format!("{name} is away for {days} days"));
        let scheme = self.scheme().await?;
        let rooms_before = self.rooms().await?;
        self.chosen = None;
        self.desk.cluster.stop(machine).await;
        self.pass_days(1).await;
        self.settle().await;
        self.pass_days(days - 1).await;
        if is_holiday {
            let meanwhile = self.scheme().await?;
            if meanwhile.m() < scheme.m() {
                self.fault("a holiday weakens the scheme", format!("{scheme} has become {meanwhile}"));
            }
            // Only those who invite are asked, and the founder does so for certain on its first machine.
            if at > 0 && self.friends[0].machine == 0 && days != 7 {
                let problems = field(&self.status(0).await?, "problems");
                let is_asked = problems.as_array().into_iter().flatten().any(|problem| problem["kind"] == "absent");
                if is_asked != (days > 7) {
                    self.fault("the question about an absence is not on time", format!("{days} days: {problems}"));
                }
            }
            let rooms = self.rooms().await?;
            for (other, before) in self.of_present_members(rooms_before) {
                if other != name && rooms[&other] < before / 100 * 95 {
                    self.fault("a holiday cuts a room", format!("{other} has {} of {before}", rooms[&other]));
                }
            }
        }
        for why in self.night().await?.into_iter().filter(|_| is_holiday) {
            self.fault("a holiday stops a backup", why);
        }
        self.desk.cluster.start(machine).await?;
        self.settle().await;
        self.pass_days(1).await;
        let afterwards = self.scheme().await?;
        if afterwards.m() < self.chosen.unwrap_or(scheme).m() {
            self.fault("a scheme does not return with its machine", format!("{scheme} has become {afterwards}"));
        }
        self.night().await.map(drop)
    }

    async fn night_after_join(&mut self) -> anyhow::Result<()> {
        for why in self.night().await? {
            self.fault("a join stops a backup", why);
        }
        Ok(())
    }

    pub(super) async fn resize(&mut self, at: usize) -> anyhow::Result<()> {
        let capacity = self.friends[at].capacity / 4 * if self.rng.random() { 3 } else { 8 };
        self.tell(format!("{} gives {} MB", self.friends[at].name, capacity / MB));
        let node = self.desk.cluster.id(self.friends[at].machine);
        let forecast = self.foresee(&[Change::Resize { node, capacity }]).await?;
        self.give(at, capacity).await?;
        self.check_forecast(forecast).await?;
        self.night().await.map(drop)
    }

    pub(super) async fn die_and_replace(&mut self, at: usize) -> anyhow::Result<()> {
        let dead = self.friends[at].machine;
        let capacity = self.friends[at].capacity;
        let zone = self.friends[at].name.clone();
        self.tell(format!("the machine of {zone} dies, and is replaced"));
        self.desk.cluster.destroy(dead).await;
        self.settle().await;
        self.pass_days(1).await;
        self.night().await?;
        let forecast =
            self.foresee(&[Change::Join { zone, capacity }, Change::Retire(self.desk.cluster.id(dead))]).await?;
        let invite = admin::Invite { replaces: self.state_of(dead).node, ..Default::default() };
        self.friends[at].machine = self.bring_machine(invite, capacity).await?.0;
        self.pass_days(MONTH).await;
        self.check_forecast(forecast).await?;
        self.night().await?;
        self.look_after_club().await
    }

    /// A member switches its machine off for good, and tells nobody.
    pub(super) async fn vanish(&mut self, at: usize) -> anyhow::Result<()> {
        self.compare_files(at).await?;
        let friend = self.friends.remove(at);
        self.tell(format!("{} vanishes", friend.name));
        self.desk.cluster.destroy(friend.machine).await;
        self.settle().await;
        self.pass_days(1).await;
        self.night().await?;
        let forecast = self.foresee(&[Change::Retire(self.desk.cluster.id(friend.machine))]).await?;
        self.pass_days(MONTH).await;
        self.check_forecast(forecast).await?;
        self.after_departure().await
    }

    /// A member hands its machine's data over, and leaves its own backups behind.
    pub(super) async fn leave(&mut self, at: usize) -> anyhow::Result<()> {
        self.compare_files(at).await?;
        let machine = self.friends[at].machine;
        self.tell(format!("{} leaves", self.friends[at].name));
        for tries in 0.. {
            let why = self.desk.cluster.operate_at(machine, admin::Kind::Weigh(admin::Leave {})).await?.text;
            if why.is_empty() {
                break;
            }
            tracing::info!(why);
            ensure!(tries < 8, "no advice lets a member leave: {why}");
            self.report.remedies.insert("room-to-leave".into());
            // A share that is too small for a recode may be limited by the leaving member's own disk.
            let has_room = self.recode_those_named_in(&why).await?;
            self.double_smallest_disk(has_room.then_some(at)).await?;
            self.night().await?;
            self.pass_days(MONTH).await;
        }
        let forecast = self.foresee(&[Change::Leave(self.desk.cluster.id(machine))]).await?;
        self.friends.remove(at);
        let cluster = &mut self.desk.cluster;
        cluster.operate_at(machine, admin::Kind::Leave(admin::Leave {})).await?;
        let has_left = |it: &crate::cluster::SimCluster| it.node(machine).is_some_and(|node| node.core().left());
        if let Err(error) = cluster.until("the machine has left", Duration::from_secs(1800), has_left).await {
            let why = cluster.operate_at(machine, admin::Kind::Weigh(admin::Leave {})).await?.text;
            bail!("{error}; it says {why:?}");
        }
        cluster.stop(machine).await;
        self.pass_days(1).await;
        self.check_forecast(forecast).await?;
        self.after_departure().await
    }

    /// Returns whether all have succeeded.
    async fn recode_those_named_in(&mut self, advice: &str) -> anyhow::Result<bool> {
        let mut have_succeeded = true;
        for at in 0..self.friends.len() {
            if advice.contains(&format!("{:?} can follow a narrower scheme", self.friends[at].name)) {
                self.seat(at);
                self.report.remedies.insert("recode".into());
                have_succeeded &= self.desk.attempt(&["vault", "recode"]).await?.code == 0;
                self.desk.attempt(&["prune", "--now", "--words", &self.friends[at].sheet]).await?;
            }
        }
        Ok(have_succeeded)
    }

    async fn after_departure(&mut self) -> anyhow::Result<()> {
        self.night().await?;
        self.look_after_club().await?;
        self.settle().await;
        let months = self.rng.random_range(1..=4);
        self.pass_days(months * MONTH).await;
        Ok(())
    }
}
