//! The machines of a life, and what can happen to them.

use futures_util::FutureExt;
use potluck_net::EndpointLimits;
use potluck_node::config::{HttpAddress, Settings};
use potluck_node::store::segments::disk::Disk;
use potluck_node::store::segments::log::segment_number;
use potluck_node::throttle::PAUSE;
use potluck_proto::human::ByteSize;
use potluck_proto::member::MemberStatus;

use super::script::{Blow, Newcomer, Script};
use crate::cluster::{Copied, SimCluster};
use crate::sim::{NetConfig, Network, Ports};

/// The founder's machine. It has an open port and the cluster's key, and it stays.
pub(super) const FOUNDER: usize = 0;

/// Bytes of a disk that is not full.
const DISK: u64 = 1 << 40;

/// What has become of a machine, apart from whether it runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fate {
    Member,
    Leaving,
    /// It is gone, and the founder has not said so yet.
    Dead,
    /// It has left, or was declared lost.
    Gone,
}

pub(super) struct Machine {
    pub(super) zone: usize,
    pub(super) is_open: bool,
    pub(super) fate: Fate,
    pub(super) is_full: bool,
    pub(super) is_paused: bool,
    /// A thief has stolen it, or has invited it.
    pub(super) is_thiefs: bool,
    image: Option<Copied>,
}

impl Machine {
    fn new(zone: usize, is_open: bool) -> Self {
        Self { zone, is_open, fate: Fate::Member, is_full: false, is_paused: false, is_thiefs: false, image: None }
    }

    pub(super) fn exists(&self) -> bool {
        matches!(self.fate, Fate::Member | Fate::Leaving)
    }
}

pub(super) struct Machines {
    pub(super) cluster: SimCluster,
    pub(super) all: Vec<Machine>,
}

impl Machines {
    /// Founds a cluster with the default settings.
    pub(super) async fn found(network: Network, script: &Script) -> anyhow::Result<Self> {
        let settings = Settings {
            http: Some(HttpAddress::Off),
            background_budget: script.slow_repair.then_some(ByteSize(100_000)),
            ..Settings::default()
        };
        // The search for larger packets would take most of a life's processor time.
        let limits = EndpointLimits { largest_packet: 1200, ..EndpointLimits::node() };
        let mut cluster = SimCluster::found_within(network, script.seed, settings, limits).await?;
        cluster.stop(FOUNDER).await;
        cluster.offer(FOUNDER, 500_000_000);
        cluster.start(FOUNDER).await?;
        Ok(Self { cluster, all: vec![Machine::new(0, true)] })
    }

    pub(super) fn runs(&self, number: usize) -> bool {
        self.cluster.node(number).is_some()
    }

    pub(super) fn can_invite(&self) -> bool {
        self.runs(FOUNDER) && !self.all[FOUNDER].is_full
    }

    /// Whether a machine with an open port runs.
    pub(super) fn has_entrance(&self) -> bool {
        !self.those(|number, machine| machine.is_open && self.runs(number)).is_empty()
    }

    /// The numbers of the machines that `fit`.
    pub(super) fn those(&self, fit: impl Fn(usize, &Machine) -> bool) -> Vec<usize> {
        (0..self.all.len()).filter(|number| fit(*number, &self.all[*number])).collect()
    }

    /// Whether every machine runs that the cluster counts on.
    pub(super) fn are_all_up(&self) -> bool {
        let is_awaited = |number, machine: &Machine| machine.fate != Fate::Gone || self.is_end_forgotten(number);
        self.those(|number, machine| !self.runs(number) && is_awaited(number, machine)).is_empty()
    }

    /// Whether a running node takes that machine for lost.
    pub(super) fn is_lost(&self, number: usize) -> bool {
        let mut views = self.cluster.running().map(|node| node.membership().view());
        views.any(|view| view.table.status(&self.cluster.id(number)) == Some(MemberStatus::Lost))
    }

    /// Whether all nodes that knew of a machine's end have gone back to older images.
    fn is_end_forgotten(&self, number: usize) -> bool {
        let nodes = (0..self.all.len()).filter_map(|other| self.cluster.node(other));
        let known: Vec<_> =
            nodes.filter_map(|node| node.membership().view().table.status(&self.cluster.id(number))).collect();
        !known.is_empty() && known.iter().all(|standing| *standing == MemberStatus::Member)
    }

    pub(super) async fn join(&mut self, newcomer: Newcomer) -> anyhow::Result<()> {
        let zone = if newcomer.shares_zone { 0 } else { self.all.len() };
        let number = self.cluster.admit(zone, newcomer.router).await?;
        self.all.push(Machine::new(zone, newcomer.router.is_none()));
        if newcomer.shares_zone {
            self.cluster.network.set_way(self.cluster.ip(number), self.cluster.ip(FOUNDER), NetConfig::perfect());
        }
        self.cluster.offer(number, newcomer.capacity);
        self.cluster.start(number).await
    }

    /// Adds a large machine by a delegate's invite.
    pub(super) async fn smuggle_in(&mut self, delegate: usize) -> anyhow::Result<()> {
        let number = self.cluster.admit_by(delegate, self.all.len()).await?;
        self.all.push(Machine { is_thiefs: true, ..Machine::new(number, true) });
        self.cluster.offer(number, 4 << 30);
        self.cluster.start(number).await
    }

    /// Lets a blow hit a running machine. Returns whether it did. The oracle causes rot, as it must know the shard.
    pub(super) async fn hit(&mut self, number: usize, blow: Blow) -> anyhow::Result<bool> {
        let cluster = &mut self.cluster;
        let machine = &mut self.all[number];
        let Some(node) = cluster.node(number) else { return Ok(false) };
        match blow {
            Blow::Leave | Blow::Die if number == FOUNDER => return Ok(false),
            Blow::Sleep => cluster.stop(number).await,
            Blow::Kill | Blow::Reboot => cluster.kill(number).await,
            Blow::Wipe => cluster.destroy(number).await,
            Blow::Image => machine.image = Some(cluster.copy_of(number)?),
            Blow::Revert => {
                let Some(image) = machine.image.take() else { return Ok(false) };
                cluster.kill(number).await;
                cluster.restore(number, image)?;
            }
            Blow::DeleteSegments => {
                let disk = cluster.disk(number);
                disk.list()?
                    .iter()
                    .filter(|name| segment_number(name).is_some())
                    .try_for_each(|name| disk.unlink(name))?;
                disk.sync_folder()?;
            }
            Blow::Rot => {}
            Blow::Pause => {
                machine.is_paused = true;
                let until_ms = node.context().now_ms() + potluck_node::throttle::LONGEST_PAUSE_MS;
                std::fs::write(node.identity().folder.join(PAUSE), until_ms.to_string())?;
            }
            Blow::Fill => {
                cluster.fill(number);
                machine.is_full = true;
            }
            Blow::Leave if node.leave().await.is_err() => return Ok(false),
            Blow::Leave => machine.fate = Fate::Leaving,
            Blow::Stay if machine.fate == Fate::Leaving && node.stay().await.is_ok_and(|stays| stays) => {
                machine.fate = Fate::Member;
            }
            Blow::Stay => return Ok(false),
            Blow::Die => {
                cluster.kill(number).await;
                machine.fate = Fate::Dead;
            }
        }
        Ok(true)
    }

    /// Starts a machine that has stopped. A node whose files have gone under it ends by itself, and its service starts
    /// it again.
    pub(super) async fn start(&mut self, number: usize) -> anyhow::Result<()> {
        if self.all[number].exists() && !self.runs(number) {
            self.cluster.disk(number).resize(DISK);
            self.all[number].is_full = false;
            self.cluster.start(number).await?;
            // An image from the time of a leave takes that up again.
            if self.cluster.node(number).is_some_and(|node| node.is_leaving()) {
                self.all[number].fate = Fate::Leaving;
            }
        }
        Ok(())
    }

    /// Wakes all machines, makes room on their disks, and declares the dead ones lost.
    pub(super) async fn morning(&mut self) -> anyhow::Result<()> {
        for number in 0..self.all.len() {
            self.cluster.disk(number).resize(DISK);
            (self.all[number].is_full, self.all[number].is_paused) = (false, false);
            self.start(number).await?;
        }
        self.cluster.running().try_for_each(|node| std::fs::write(node.identity().folder.join(PAUSE), "0"))?;
        for number in self.those(|number, machine| machine.fate == Fate::Dead && number % 2 == 0) {
            self.replace(number).await?;
        }
        let is_counted = |number, machine: &Machine| machine.fate == Fate::Dead || self.is_end_forgotten(number);
        for number in self.those(|number, machine| !machine.exists() && is_counted(number, machine)) {
            // The founder refuses while it still takes the node for up. After an older image it may not know the node.
            let declared = self.cluster.declare_lost(number).await;
            let id = self.cluster.id(number);
            let founder = self.cluster.node(FOUNDER).map(|node| node.membership().view());
            if declared.is_ok() || founder.is_some_and(|view| view.table.status(&id).is_none()) {
                self.all[number].fate = Fate::Gone;
            }
        }
        Ok(())
    }

    /// A new machine joins in place of a dead one, unless the founder still takes that for up or does not know it.
    async fn replace(&mut self, former: usize) -> anyhow::Result<()> {
        let Machine { zone, is_open, .. } = self.all[former];
        let Ok(number) = self.cluster.replace(former, (!is_open).then_some(Ports::Kept)).await else { return Ok(()) };
        self.all.push(Machine::new(zone, is_open));
        self.all[former].fate = Fate::Gone;
        self.cluster.offer(number, 200_000_000);
        self.cluster.start(number).await
    }

    /// Does what services and operators do: restarts nodes that have ended, and switches off those that have left.
    /// Returns whether there was any.
    pub(super) async fn tend(&mut self) -> anyhow::Result<bool> {
        let mut changed = false;
        for number in 0..self.all.len() {
            let Some(node) = self.cluster.node(number) else { continue };
            let has_left = node.has_left();
            if has_left || node.failed().now_or_never().is_some() {
                self.cluster.stop(number).await;
                if has_left {
                    self.all[number].fate = Fate::Gone;
                }
                self.start(number).await?;
                changed = true;
            }
        }
        Ok(changed)
    }
}
